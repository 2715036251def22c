//! Schedules the work on the change history of all replicas. No step resumes a quiescent replica.
//!
//! **Backfills.** A node awaits at most 4 pages, and requests them only on ticks and while its checkpoints keep up.
//! `kv/watches/backfill.rs` has the protocol.
//!
//! **Disk space.** The history leaves a *margin* of spare space to writes and snapshots. Below it, histories lose
//! their oldest entries: first those beyond their limits, which any reader can protect, and then those of the largest.

use super::Node;
use super::hosted::HostedReplica;
use crate::context::NodeContext;
use crate::event::Observation;
use crate::kv::{BackfillMessage, KeyValueService, MissingEntries};
use fulcrum_storage::Fetch;
use fulcrum_types::{GroupId, Index, Mono, NodeId, codec};
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Interval at which the node visits all replicas.
const SWEEP_EVERY: Duration = Duration::from_millis(200);
/// Limit of the pages that a node awaits, and of those that it reads in one tick.
const PAGES_MAX: usize = 4;
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The node drops further requests for pages.
const WAITING_REQUESTS_MAX: usize = 64;
/// The margin is this many times the reserve of the disk. A backfill leaves one reserve more.
const MARGIN_RESERVES: u64 = 2;
/// The store frees the space of deleted entries within about this time.
const FREED_WITHIN: Duration = Duration::from_secs(5);
/// One sweep deletes at most this many parts of histories.
const DELETIONS_MAX: usize = 512;

/// The node's part of the work on change histories.
#[derive(Default)]
pub(super) struct HistorySchedule {
    next_sweep: Mono,
    /// The replicas that had a source at the last sweep.
    backfilling: Vec<GroupId>,
    /// The source and the deadline of each requested page.
    awaited: BTreeMap<GroupId, (NodeId, Mono)>,
    requests: VecDeque<PageRequest>,
    shortage: Option<Shortage>,
    /// The size of a snapshot that waits for space, and until when it counts.
    waiting_snapshot: Option<(u64, Mono)>,
}

/// A peer's request that is not answered yet.
struct PageRequest {
    from: NodeId,
    group: GroupId,
    entries: MissingEntries,
    fetch: Fetch,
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

impl HistorySchedule {
    /// Makes the history give way to a snapshot or a copy of this size.
    pub(super) fn make_room(&mut self, now: Mono, bytes: u64) {
        self.waiting_snapshot = Some((bytes, now + FREED_WITHIN));
    }
}

type Replicas = BTreeMap<GroupId, HostedReplica>;

fn service_mut(replicas: &mut Replicas, group: GroupId) -> Option<&mut KeyValueService> {
    replicas.get_mut(&group)?.ordered_mut()
}

impl Node {
    pub(super) fn tick_history(&mut self, now: Mono) {
        if now >= self.history.next_sweep {
            self.history.next_sweep = now + SWEEP_EVERY;
            self.sweep_histories(now);
        }
        self.expire_awaited_pages(now);
        self.request_pages(now);
        self.send_pages();
    }

    pub(super) fn on_backfill_message(&mut self, now: Mono, from: NodeId, group: GroupId, bytes: &[u8]) {
        let Some(service) = service_mut(&mut self.replicas, group) else { return };
        let Ok(message) = codec::decode(bytes) else { return };
        if matches!(message, BackfillMessage::Page(_) | BackfillMessage::ProbeReply { has_entry: false, .. }) {
            self.history.awaited.retain(|awaiting, (source, _)| (*awaiting, *source) != (group, from));
        }

        let node = &mut self.context;
        match message {
            BackfillMessage::Watched { remaining_ms } => {
                service.change_history().count_as_watched(node, now, Duration::from_millis(remaining_ms));
            }
            BackfillMessage::Probe { last } => service.history_transfer().answer_probe(node, from, last),
            BackfillMessage::ProbeReply { last, has_entry } => {
                service.history_transfer().note_probe_reply(from, last, has_entry)
            }
            BackfillMessage::Request(_) if self.history.requests.len() >= WAITING_REQUESTS_MAX => {}
            BackfillMessage::Request(entries) => {
                self.history.requests.push_back(PageRequest { from, group, entries, fetch: Fetch::default() });
            }
            BackfillMessage::Page(page) => service.history_transfer().store_page(node, from, page),
            BackfillMessage::Protected(snapshots) => service.change_history().note_snapshots(node, now, &snapshots),
        }
    }

    /// Lets a new child count as watched like its parent, whose watches will continue in its log.
    pub(super) fn inherit_watches(&mut self, now: Mono, child: GroupId) {
        self.inherit_snapshots(now, child);
        let parent = self.service(child).and_then(|service| service.keyspace().scaling.parents.get(&child));
        let Some(time) = parent.and_then(|parent| Some(self.service(*parent)?.watched_for(now))) else { return };
        if let Some(service) = service_mut(&mut self.replicas, child)
            && service.machine().ownership().is_fork()
        {
            service.change_history().count_as_watched(&mut self.context, now, time);
        }
    }

    /// A snapshot from before a split pins only the parent, but a watch that begins there also needs the child's log.
    fn inherit_snapshots(&mut self, now: Mono, child: GroupId) {
        let parent = self.service(child).and_then(|service| service.keyspace().scaling.parents.get(&child).copied());
        let Some(parent) = parent else { return };
        let Some(parent) = service_mut(&mut self.replicas, parent) else { return };
        let snapshots = parent.change_history().recent_snapshots(now).clone();
        let Some(service) = service_mut(&mut self.replicas, child) else { return };
        for (time, until) in snapshots {
            service.change_history().protect_snapshot(time, until);
        }
    }

    /// Gives up unreadable entries. Returns whether their replica needs no repair.
    pub(super) fn discard_history(&mut self, group: GroupId, entries: &RangeInclusive<Index>) -> bool {
        let Some(service) = service_mut(&mut self.replicas, group) else { return false };
        let is_intact = service.change_history().discard(&mut self.context, entries);
        if is_intact {
            self.context.observe(Observation::HistoryDamaged { group });
        }
        is_intact
    }

    fn sweep_histories(&mut self, now: Mono) {
        // Parents have lower ids, so one pass also reaches the grandchildren.
        for group in Vec::from_iter(self.replicas.keys().copied()) {
            self.inherit_snapshots(now, group);
        }

        let mut sizes = BinaryHeap::new();
        self.history.backfilling.clear();
        for service in self.replicas.values_mut().filter_map(HostedReplica::ordered_mut) {
            service.change_history().tend(&mut self.context, now);
            if service.log().storage().backlog_bytes() > 0 {
                sizes.push(HistorySize::of(service));
            }
            if service.backfill_source().is_some() {
                self.history.backfilling.push(service.log().id());
            }
        }

        self.history.waiting_snapshot.take_if(|(_, until)| now >= *until);
        if !sizes.is_empty() {
            self.keep_margin(now, sizes);
        }
    }

    fn margin_bytes(&self) -> u64 {
        let waiting = self.history.waiting_snapshot.map_or(0, |(bytes, _)| bytes);
        waiting.saturating_add(MARGIN_RESERVES * self.context.io.store.reserve_bytes())
    }

    /// Shortens histories while the disk lacks its margin.
    fn keep_margin(&mut self, now: Mono, mut sizes: BinaryHeap<HistorySize>) {
        // A snapshot that cannot fit anyway costs no history.
        let spare_bytes = self.context.io.store.spare_bytes();
        let mut history_bytes: u64 = sizes.iter().map(|size| size.bytes).sum();
        self.history.waiting_snapshot.take_if(|(bytes, _)| bytes.saturating_sub(spare_bytes) > history_bytes);

        let missing_bytes = self.margin_bytes().saturating_sub(spare_bytes);
        self.history.shortage.take_if(|shortage| missing_bytes == 0 || now >= shortage.until);
        if missing_bytes == 0 {
            return;
        }

        let new = Shortage { history_bytes, missing_bytes, until: now + FREED_WITHIN };
        let shortage = self.history.shortage.get_or_insert(new);
        shortage.missing_bytes = shortage.missing_bytes.max(missing_bytes);
        let limit = shortage.history_bytes.saturating_sub(shortage.missing_bytes);

        for _ in 0..DELETIONS_MAX {
            if history_bytes <= limit {
                break;
            }
            let Some(greatest) = sizes.pop() else { break };
            let Some(service) = service_mut(&mut self.replicas, greatest.group) else { continue };
            if let Some(freed) = service.change_history().shorten(&mut self.context, now) {
                self.context.io.store.want_space();
                history_bytes -= freed;
                sizes.push(HistorySize::of(service));
            }
        }
    }

    /// Makes all replicas leave a source that has not answered, so that they do not wait for it in turn.
    fn expire_awaited_pages(&mut self, now: Mono) {
        for (_, (source, _)) in self.history.awaited.extract_if(.., |_, (_, deadline)| now >= *deadline) {
            let services = self.replicas.values_mut().filter_map(HostedReplica::ordered_mut);
            for service in services.filter(|service| service.backfill_source() == Some(source)) {
                service.backfill().restart();
            }
        }
    }

    pub(super) fn has_room_for_backfills(&self) -> bool {
        let store = &self.context.io.store;
        store.spare_bytes().saturating_sub(store.reserve_bytes()) > self.margin_bytes()
    }

    fn request_pages(&mut self, now: Mono) {
        if !self.history.backfilling.is_empty() && !self.has_room_for_backfills() {
            for group in self.history.backfilling.drain(..) {
                let Some(service) = service_mut(&mut self.replicas, group) else { continue };
                service.backfill().pause_for_space(now);
            }
        }
        if self.history.backfilling.is_empty() || self.context.io.store.is_checkpoint_due() {
            return;
        }

        let HistorySchedule { backfilling, awaited, .. } = &mut self.history;
        for &group in backfilling.iter().take(PAGES_MAX) {
            let Some(service) = service_mut(&mut self.replicas, group) else { continue };
            if awaited.len() >= PAGES_MAX || awaited.contains_key(&group) {
                continue;
            }
            if let Some(source) = service.history_transfer().request_page(&mut self.context) {
                awaited.insert(group, (source, now + PAGE_TIMEOUT));
            }
        }
    }

    fn send_pages(&mut self) {
        for _ in 0..self.history.requests.len().min(PAGES_MAX) {
            let Some(mut request) = self.history.requests.pop_front() else { break };
            let Some(service) = service_mut(&mut self.replicas, request.group) else { continue };
            if !request.answer(service, &mut self.context) {
                self.history.requests.push_back(request);
            }
        }
    }
}

impl PageRequest {
    /// Returns false if the request must wait for the disk.
    fn answer(&mut self, service: &mut KeyValueService, node: &mut NodeContext) -> bool {
        !self.fetch.is_pending() && service.history_transfer().send_page(node, self.from, self.entries, &mut self.fetch)
    }
}
