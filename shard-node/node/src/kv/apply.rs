//! Applies committed entries and delivers their outcomes to the waiting requests.
//!
//! Applying must not stall the event loop, which all groups of the node share. A replica therefore pauses in two cases,
//! and continues in a later iteration:
//!
//! - It has reached its limit of work. Work is counted as in the store: 1 for a small record, and 1 for each KiB.
//! - The records of the next entry are not in memory. A [`Fetch`] loads them in the background.

use super::KeyValueService;
use super::state_machine::{ApplyError, ApplyOutcome, Limits, StateMachine};
use crate::context::NodeContext;
use crate::event::Observation;
use crate::log::ReplicaFault;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_storage::{Fetch, Generation, StorageError};
use fulcrum_types::{Entry, GroupId, Index, LogPosition, Now, RequestError};

/// A replica stops applying entries after this much work in one iteration of the event loop. A small write counts 2 to
/// 4. After a slow disk or a restart, one commit can cover hundreds of thousands of writes.
const WORK_PER_ITERATION: usize = 8_192;
/// A replica ignores that limit while its unapplied entries have more bytes than this. Its acknowledgements then wait,
/// which slows the primary down.
const BACKLOG_BYTES: usize = 32 * 1024 * 1024;

impl From<ApplyError> for ReplicaFault {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Storage(error) => error.into(),
            other => ReplicaFault::Stopped(other.to_string()),
        }
    }
}

/// Opens a group's state machine, using the given generation of its stored state.
pub(crate) fn open_machine(
    node: &NodeContext,
    group: GroupId,
    generation: Generation,
    keyspace: &Keyspace,
) -> Result<StateMachine, StorageError> {
    StateMachine::open(&node.io.store, group, generation, limits(keyspace, group), node.cache_share)
}

/// Opens a state machine without records. It stands in for one that cannot be opened, and must apply nothing.
pub(crate) fn open_empty_machine(
    node: &NodeContext,
    group: GroupId,
    keyspace: &Keyspace,
) -> Result<StateMachine, StorageError> {
    // No stored state has this generation.
    let unused = Generation(u32::MAX);
    open_machine(node, group, unused, keyspace)
}

/// Returns the limits for a keyspace's state machines. All replicas use the same limits, because they derive them from
/// the same keyspace options.
fn limits(keyspace: &Keyspace, group: GroupId) -> Limits {
    Limits {
        retention: keyspace.options.idempotency_retention,
        tombstones: keyspace.options.tombstone_retention,
        partitioning: keyspace.options.partitioning(),
        version_base: keyspace.version_base,
        ancestors: keyspace.scaling.lineage(group).skip(1).collect(),
        ..Limits::default()
    }
}

impl KeyValueService {
    /// Whether the replica may apply another entry in this iteration of the event loop.
    pub(super) fn may_apply(&self, node: &NodeContext) -> bool {
        let has_budget = node.allows_work(self.apply_work, WORK_PER_ITERATION);
        let is_far_behind = self.replica.log.unapplied_bytes() > BACKLOG_BYTES;
        (has_budget || is_far_behind) && !self.awaits_records() && !self.replica.log.awaits_repair()
    }

    pub(super) fn has_entries_to_apply(&self) -> bool {
        self.replica.log.has_committed() && !self.replica.log.awaits_repair()
    }

    /// Whether the next entry waits for the disk.
    pub(super) fn awaits_records(&self) -> bool {
        self.apply_fetch.as_ref().is_some_and(Fetch::is_pending)
    }

    /// Whether a replica that cannot apply its entries must drop further ones to bound its memory. That holds if the
    /// node has many unapplied bytes, and this replica has more than its share of them.
    pub(super) fn is_backlogged(&self, node: &NodeContext) -> bool {
        let own_bytes = self.replica.log.unapplied_bytes();
        let limit = node.settings.staged_bytes_max / 2;
        let is_backlog_long = own_bytes.max(node.io.logs.unapplied_bytes) > limit;
        let exceeds_share = own_bytes > limit / node.io.logs.behind.max(1);
        is_backlog_long && exceeds_share
    }

    /// Loads the first records of an incoming snapshot into memory, by opening its state machine once.
    pub(crate) fn prefetch_snapshot(&self, node: &NodeContext) {
        // The snapshot is still incomplete, so an error means nothing.
        drop(open_machine(node, self.replica.id, self.replica.log.generation().next(), self.replica.keyspace()));
    }

    /// Applies committed entries, up to the limit for one iteration. The state changes need not be durable, because a
    /// restart replays the log. The applied index goes to disk with the next batch.
    pub(super) fn apply(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        // Stage the position even after an error, because earlier entries were applied.
        let applied = self.apply_committed(node, now);
        self.replica.machine.stage_applied(&mut node.io.store);
        let entries = applied?;

        let through = self.replica.applied().index;
        self.replica.log.note_applied(&mut node.io, through);
        node.observe(Observation::Applied { group: self.replica.id, through, entries });
        self.evaluate_due(node)
    }

    /// Returns the number of applied entries.
    fn apply_committed(&mut self, node: &mut NodeContext, now: Now) -> Result<usize, ReplicaFault> {
        let mut entries = 0;
        // Reset the store's counter, so that earlier reads do not count as work of these entries.
        node.io.store.take_work();

        while self.may_apply(node)
            && let Some(entry) = self.replica.log.next_committed()
        {
            // Each entry counts at least 1 and its writes, even if the cache has served all its reads.
            let outcome = self.replica.machine.apply_step(&mut node.io.store, &entry, self.apply_fetch.as_mut())?;
            let writes = outcome.as_ref().map_or(0, ApplyOutcome::writes);
            let work = 1 + node.io.store.take_work().max(writes);
            self.apply_work += work;
            node.work += work;

            // Without an outcome, the entry needs another step or waits for the disk.
            let Some(outcome) = outcome else {
                self.replica.log.put_back(entry);
                continue;
            };

            self.on_entry_applied(node, now, &entry, outcome);
            self.scrub_applied_entry(node);
            entries += 1;
        }
        Ok(entries)
    }

    /// Passes the effects of an applied entry to the parts of the service that wait for them.
    fn on_entry_applied(&mut self, node: &mut NodeContext, now: Now, entry: &Entry, outcome: ApplyOutcome) {
        debug_assert!(self.replica.applied() == entry.position, "pins and forks need the state right after the entry");
        match &outcome {
            ApplyOutcome::Cut(answer) => {
                self.cuts.on_applied(&self.replica.log, &mut node.io.store, now.mono, entry, answer);
                self.apply_retention(node, now.mono);
                self.queue_after_pause(now.mono);
            }
            ApplyOutcome::Sealed { child } => self.fork(node, now.mono, *child),
            _ => {}
        }
        self.deliver_outcome(node, now, entry, outcome);
        for event in self.replica.machine.take_events() {
            self.on_transaction_event(node, now, event);
        }
    }

    /// Reopens the state machine after the state was replaced. `snapshot` is the position of the last entry in the
    /// installed snapshot, or `None` if the new state is empty.
    pub(super) fn state_replaced(
        &mut self,
        node: &mut NodeContext,
        snapshot: Option<LogPosition>,
    ) -> Result<(), ReplicaFault> {
        // The waiting writes can no longer be matched with their entries. Without any state, reads fail too.
        let group = self.replica.id;
        self.lose_writes(node, Index::ZERO);
        match snapshot {
            Some(position) => node.observe(Observation::SnapshotInstalled { group, position }),
            None => {
                self.refuse_reads(node, &RequestError::NotPrimary { hint: None });
                let reason = "a failover removed entries that this replica had applied".to_owned();
                node.observe(Observation::Rebuilding { group, reason });
            }
        }

        self.backfill.restart();
        let generation = self.replica.log.generation();
        self.replica.machine = open_machine(node, group, generation, self.replica.keyspace())?;
        self.drop_transaction_tasks(node, &RequestError::NotPrimary { hint: None });
        self.evaluate_due(node)
    }
}
