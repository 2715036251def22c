//! Schedules the work on the change history of all replicas. No step resumes a quiescent replica.
//!
//! **Backfills.** A node awaits at most 4 pages, and requests them only on ticks and while its checkpoints keep up.
//! `kv/watches/backfill.rs` has the protocol.
//!
//! `disk_space/reclaim.rs` shortens the history on a filling disk.

use super::disk_space::DiskBudget;
use crate::context::NodeContext;
use crate::event::Observation;
use crate::kv::{BackfillMessage, KeyValueService, MissingEntries};
use crate::replicas::{Replicas, inheritance};
use fulcrum_storage::Fetch;
use fulcrum_types::{GroupId, Index, Mono, NodeId, codec};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Interval at which the node visits all replicas.
const SWEEP_EVERY: Duration = Duration::from_millis(200);
/// Limit of the pages that a node awaits, and of those that it reads in one tick.
const PAGES_MAX: usize = 4;
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The node drops further requests for pages.
const WAITING_REQUESTS_MAX: usize = 64;

/// The node's part of the work on change histories.
#[derive(Default)]
pub(super) struct HistorySchedule {
    next_sweep: Mono,
    /// The replicas that had a source at the last sweep.
    backfilling: Vec<GroupId>,
    /// The source and the deadline of each requested page.
    awaited: BTreeMap<GroupId, (NodeId, Mono)>,
    requests: VecDeque<PageRequest>,
}

/// A peer's request that is not answered yet.
struct PageRequest {
    from: NodeId,
    group: GroupId,
    entries: MissingEntries,
    fetch: Fetch,
}

impl HistorySchedule {
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, budget: &DiskBudget, now: Mono) {
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_EVERY;
            self.sweep(node, replicas, now);
        }
        self.expire_awaited_pages(replicas, now);
        self.request_pages(node, replicas, budget, now);
        self.send_pages(node, replicas);
    }

    pub(super) fn receive(
        &mut self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        now: Mono,
        from: NodeId,
        group: GroupId,
        bytes: &[u8],
    ) {
        let Some(service) = replicas.service_mut(group) else { return };
        let Ok(message) = codec::decode(bytes) else { return };
        if matches!(message, BackfillMessage::Page(_) | BackfillMessage::ProbeReply { has_entry: false, .. }) {
            self.awaited.retain(|awaiting, (source, _)| (*awaiting, *source) != (group, from));
        }

        match message {
            BackfillMessage::Watched { remaining_ms } => {
                service.change_history().count_as_watched(node, now, Duration::from_millis(remaining_ms));
            }
            BackfillMessage::Probe { last } => service.history_transfer().answer_probe(node, from, last),
            BackfillMessage::ProbeReply { last, has_entry } => {
                service.history_transfer().note_probe_reply(from, last, has_entry)
            }
            BackfillMessage::Request(_) if self.requests.len() >= WAITING_REQUESTS_MAX => {}
            BackfillMessage::Request(entries) => {
                self.requests.push_back(PageRequest { from, group, entries, fetch: Fetch::default() });
            }
            BackfillMessage::Page(page) => service.history_transfer().store_page(node, from, page),
            BackfillMessage::Protected(snapshots) => service.change_history().note_snapshots(node, now, &snapshots),
        }
    }

    fn sweep(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Mono) {
        // Parents have lower ids, so one pass also reaches the grandchildren.
        for group in replicas.running_groups() {
            inheritance::inherit_snapshots(replicas, now, group);
        }

        self.backfilling.clear();
        for service in replicas.services_mut() {
            service.change_history().tend(node, now);
            if service.backfill_source().is_some() {
                self.backfilling.push(service.log().id());
            }
        }
    }

    /// Makes all replicas leave a source that has not answered, so that they do not wait for it in turn.
    fn expire_awaited_pages(&mut self, replicas: &mut Replicas, now: Mono) {
        for (_, (source, _)) in self.awaited.extract_if(.., |_, (_, deadline)| now >= *deadline) {
            let services = replicas.services_mut();
            for service in services.filter(|service| service.backfill_source() == Some(source)) {
                service.backfill().restart();
            }
        }
    }

    fn request_pages(&mut self, node: &mut NodeContext, replicas: &mut Replicas, budget: &DiskBudget, now: Mono) {
        if !self.backfilling.is_empty() && !budget.has_room_for_backfills() {
            for group in self.backfilling.drain(..) {
                let Some(service) = replicas.service_mut(group) else { continue };
                service.backfill().pause_for_space(now);
            }
        }
        if self.backfilling.is_empty() || node.io.store.is_checkpoint_due() {
            return;
        }

        let Self { backfilling, awaited, .. } = self;
        for &group in backfilling.iter().take(PAGES_MAX) {
            let Some(service) = replicas.service_mut(group) else { continue };
            if awaited.len() >= PAGES_MAX || awaited.contains_key(&group) {
                continue;
            }
            if let Some(source) = service.history_transfer().request_page(node) {
                awaited.insert(group, (source, now + PAGE_TIMEOUT));
            }
        }
    }

    fn send_pages(&mut self, node: &mut NodeContext, replicas: &mut Replicas) {
        for _ in 0..self.requests.len().min(PAGES_MAX) {
            let Some(mut request) = self.requests.pop_front() else { break };
            let Some(service) = replicas.service_mut(request.group) else { continue };
            if !request.answer(service, node) {
                self.requests.push_back(request);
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

/// Gives up unreadable entries. Returns whether their replica needs no repair.
pub(super) fn discard_history(
    node: &mut NodeContext,
    replicas: &mut Replicas,
    group: GroupId,
    entries: &RangeInclusive<Index>,
) -> bool {
    let Some(service) = replicas.service_mut(group) else { return false };
    let is_intact = service.change_history().discard(node, entries);
    if is_intact {
        node.observe(Observation::HistoryDamaged { group });
    }
    is_intact
}
