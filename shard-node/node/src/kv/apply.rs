//! Applies committed entries and delivers their outcomes to the waiting requests.

use super::KeyValueService;
use super::state_machine::{ApplyError, ApplyOutcome, Limits, StateMachine};
use crate::context::NodeContext;
use crate::event::Observation;
use crate::log::ReplicaFault;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_storage::{Generation, StorageError};
use fulcrum_types::{Entry, GroupId, Index, LogPosition, Now, RequestError, SlotSet};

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
    /// Returns whether the replica has the keys of `slots`, and stages its state if so.
    pub(crate) fn prepare_late_fork(&mut self, node: &mut NodeContext, slots: &SlotSet) -> bool {
        let has_keys = self.late_fork_source().has_keys(slots);
        if has_keys {
            self.replica.machine.stage_applied(&mut node.io.store);
        }
        has_keys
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
        self.read_path().evaluate_due(node)
    }

    /// Returns the number of applied entries.
    fn apply_committed(&mut self, node: &mut NodeContext, now: Now) -> Result<usize, ReplicaFault> {
        let mut entries = 0;
        // Reset the store's counter, so that earlier reads do not count as work of these entries.
        node.io.store.take_work();

        while self.applier.may_apply(&self.replica.log, node)
            && let Some(entry) = self.replica.log.next_committed()
        {
            // Without an outcome, the entry needs another step or waits for the disk.
            let Some(outcome) = self.applier.step(&mut self.replica.machine, node, &entry)? else {
                self.replica.log.put_back(entry);
                continue;
            };

            self.on_entry_applied(node, now, &entry, outcome);
            self.scrubber().on_entry_applied(node);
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
                self.change_history().apply_retention(node, now.mono);
                self.write_path().queue_after_pause(now.mono);
            }
            ApplyOutcome::Sealed { child } => self.split_steps().fork(node, now.mono, *child),
            _ => {}
        }
        self.write_path().deliver_outcome(node, now, entry, outcome);
        for event in self.replica.machine.take_events() {
            self.transaction_driver().on_event(node, now, event);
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
        self.write_path().lose_writes(node, Index::ZERO);
        match snapshot {
            Some(position) => node.observe(Observation::SnapshotInstalled { group, position }),
            None => {
                self.read_path().refuse_reads(node, &RequestError::NotPrimary { hint: None });
                let reason = "a failover removed entries that this replica had applied".to_owned();
                node.observe(Observation::Rebuilding { group, reason });
            }
        }

        self.backfill.restart();
        let generation = self.replica.log.generation();
        self.replica.machine = open_machine(node, group, generation, self.replica.keyspace())?;
        self.transaction_driver().drop_tasks(node, &RequestError::NotPrimary { hint: None });
        self.read_path().evaluate_due(node)
    }
}
