//! Makes the change history give way on a filling disk.
//!
//! The history leaves a *margin* of spare space to writes and snapshots. Below it, histories lose
//! their oldest entries: first those beyond their limits, which any reader can protect, and then those of the largest.

use crate::context::NodeContext;
use crate::kv::KeyValueService;
use crate::node::replicas::Replicas;
use fulcrum_storage::Store;
use fulcrum_types::{GroupId, Mono};
use std::collections::BinaryHeap;
use std::time::Duration;

/// The margin is this many times the reserve of the disk. A backfill leaves one reserve more.
const MARGIN_RESERVES: u64 = 2;
/// The store frees the space of deleted entries within about this time.
const FREED_WITHIN: Duration = Duration::from_secs(5);
/// One sweep deletes at most this many parts of histories.
const DELETIONS_MAX: usize = 512;

/// The spare space that the change history must leave.
#[derive(Default)]
pub(super) struct HistoryMargin {
    shortage: Option<Shortage>,
    /// The size of a snapshot that waits for space, and until when it counts.
    waiting_snapshot: Option<(u64, Mono)>,
}

/// Limits the history until the spare space shows the effect of the last deletions.
struct Shortage {
    history_bytes: u64,
    /// The largest part of the margin that was missing.
    missing_bytes: u64,
    until: Mono,
}

/// The size of a replica's history. The greatest one gives way first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HistorySize {
    has_surplus: bool,
    bytes: u64,
    group: GroupId,
}

impl HistorySize {
    fn of(service: &KeyValueService) -> Self {
        let storage = service.log().storage();
        Self { has_surplus: storage.has_surplus(), bytes: storage.backlog_bytes(), group: service.log().id() }
    }
}

impl HistoryMargin {
    /// Makes the history give way to a snapshot or a copy of this size.
    pub(super) fn make_room(&mut self, now: Mono, bytes: u64) {
        self.waiting_snapshot = Some((bytes, now + FREED_WITHIN));
    }

    pub(super) fn bytes(&self, store: &Store) -> u64 {
        let waiting = self.waiting_snapshot.map_or(0, |(bytes, _)| bytes);
        waiting.saturating_add(MARGIN_RESERVES * store.reserve_bytes())
    }

    /// Shortens histories while the disk lacks its margin.
    pub(super) fn keep(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Mono) {
        self.waiting_snapshot.take_if(|(_, until)| now >= *until);
        let with_history = replicas.services().filter(|service| service.log().storage().backlog_bytes() > 0);
        let mut sizes: BinaryHeap<_> = with_history.map(HistorySize::of).collect();
        if sizes.is_empty() {
            return;
        }

        // A snapshot that cannot fit anyway costs no history.
        let spare_bytes = node.io.store.spare_bytes();
        let mut history_bytes: u64 = sizes.iter().map(|size| size.bytes).sum();
        self.waiting_snapshot.take_if(|(bytes, _)| bytes.saturating_sub(spare_bytes) > history_bytes);

        let missing_bytes = self.bytes(&node.io.store).saturating_sub(spare_bytes);
        self.shortage.take_if(|shortage| missing_bytes == 0 || now >= shortage.until);
        if missing_bytes == 0 {
            return;
        }

        let new = Shortage { history_bytes, missing_bytes, until: now + FREED_WITHIN };
        let shortage = self.shortage.get_or_insert(new);
        shortage.missing_bytes = shortage.missing_bytes.max(missing_bytes);
        let limit = shortage.history_bytes.saturating_sub(shortage.missing_bytes);

        for _ in 0..DELETIONS_MAX {
            if history_bytes <= limit {
                break;
            }
            let Some(greatest) = sizes.pop() else { break };
            let service = replicas.service_mut(greatest.group).expect("no replica stops during a sweep");
            if let Some(freed) = service.change_history().shorten(node, now) {
                node.io.store.want_space();
                history_bytes -= freed;
                sizes.push(HistorySize::of(service));
            }
        }
    }
}
