//! Limits how fast a replica applies its entries.
//!
//! Applying must not stall the event loop, which all groups of the node share. A replica therefore pauses in two cases,
//! and continues in a later iteration:
//!
//! - It has reached its limit of work. Work is counted as in the store: 1 for a small record, and 1 for each KiB.
//! - The records of the next entry are not in memory. A [`Fetch`] loads them in the background.

use crate::context::NodeContext;
use crate::kv::state_machine::{ApplyError, ApplyOutcome, StateMachine};
use crate::log::ReplicatedLog;
use fulcrum_storage::Fetch;
use fulcrum_types::Entry;

/// A replica stops applying entries after this much work in one iteration of the event loop. A small write counts 2 to
/// 4. After a slow disk or a restart, one commit can cover hundreds of thousands of writes.
const WORK_PER_ITERATION: usize = 8_192;
/// Each entry adds this much towards that limit, for its decoding and its response. Writes of one key are not
/// coalesced, so a burst of them would otherwise delay the heartbeats. The limit still covers more small writes than
/// an iteration admits.
const WORK_PER_ENTRY: usize = 8;
/// A replica ignores that limit while its unapplied entries have more bytes than this. Its acknowledgements then wait,
/// which slows the primary down.
const BACKLOG_BYTES: usize = 32 * 1024 * 1024;

/// Passes entries to the state machine, and counts their work.
#[derive(Default)]
pub(super) struct Applier {
    /// The work of the entries that were applied in this iteration of the event loop.
    work: usize,
    /// Loads the records of the next entry in the background. `None` during the replay at the start, which waits for
    /// the disk instead.
    fetch: Option<Fetch>,
}

impl Applier {
    pub(crate) fn begin_iteration(&mut self) {
        self.work = 0;
    }

    /// Makes later entries load their records in the background.
    pub(super) fn end_replay(&mut self) {
        self.fetch = Some(Fetch::default());
    }

    /// Whether the replica may apply another entry in this iteration of the event loop.
    pub(super) fn may_apply(&self, log: &ReplicatedLog, node: &NodeContext) -> bool {
        let has_budget = node.allows_work(self.work, WORK_PER_ITERATION);
        let is_far_behind = log.unapplied_bytes() > BACKLOG_BYTES;
        (has_budget || is_far_behind) && !self.awaits_records() && !log.awaits_repair()
    }

    /// Whether the next entry waits for the disk.
    pub(super) fn awaits_records(&self) -> bool {
        self.fetch.as_ref().is_some_and(Fetch::is_pending)
    }

    /// Applies an entry, or a part of it. Returns its outcome once it is complete.
    pub(crate) fn step(
        &mut self,
        machine: &mut StateMachine,
        node: &mut NodeContext,
        entry: &Entry,
    ) -> Result<Option<ApplyOutcome>, ApplyError> {
        // Each entry counts at least 1 and its writes, even if the cache has served all its reads.
        let outcome = machine.apply_step(&mut node.io.store, entry, self.fetch.as_mut())?;
        let writes = outcome.as_ref().map_or(0, ApplyOutcome::writes);
        let work = 1 + node.io.store.take_work().max(writes);
        self.work += work + if outcome.is_some() { WORK_PER_ENTRY } else { 0 };
        node.work += work;

        // The walk over a long range takes one step per iteration, so that it hardly delays other groups.
        if outcome.is_none() && !self.awaits_records() {
            self.work = self.work.max(WORK_PER_ITERATION);
        }
        Ok(outcome)
    }
}

pub(super) fn has_entries_to_apply(log: &ReplicatedLog) -> bool {
    log.has_committed() && !log.awaits_repair()
}

/// Whether a replica that cannot apply its entries must drop further ones to bound its memory. That holds if the
/// node has many unapplied bytes, and this replica has more than its share of them.
pub(super) fn is_backlogged(log: &ReplicatedLog, node: &NodeContext) -> bool {
    let own_bytes = log.unapplied_bytes();
    let limit = node.settings.staged_bytes_max / 2;
    let is_backlog_long = own_bytes.max(node.io.logs.unapplied_bytes) > limit;
    let exceeds_share = own_bytes > limit / node.io.logs.behind.max(1);
    is_backlog_long && exceeds_share
}
