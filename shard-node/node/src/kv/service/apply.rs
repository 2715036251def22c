//! Applies committed entries and delivers their outcomes to the waiting requests.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::event::Observation;
use crate::kv::replica::open_machine;
use crate::kv::state_machine::{ApplyError, ApplyOutcome};
use crate::log::ReplicaFault;
use fulcrum_types::{CutAnswer, Entry, Index, LogPosition, Now, RequestError};

impl From<ApplyError> for ReplicaFault {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Storage(error) => error.into(),
            ApplyError::Command { .. } => ReplicaFault::Damaged(error.to_string()),
            ApplyError::OutOfOrder { .. } => ReplicaFault::Stopped(error.to_string()),
        }
    }
}

impl KeyValueService {
    /// Stages the applied position, so that a fork of the state contains it.
    pub(crate) fn stage_applied(&mut self, node: &mut NodeContext) {
        self.replica.machine.stage_applied(&mut node.io.store);
    }

    /// Loads the first records of an incoming snapshot into memory, by opening its state machine once.
    pub(crate) fn prefetch_snapshot(&self, node: &NodeContext) {
        // The snapshot is still incomplete, so an error means nothing.
        drop(open_machine(node, self.replica.id, self.replica.log.generation().next(), self.replica.keyspace()));
    }

    /// Applies committed entries, up to the limit for one iteration. The state changes need not be durable, because a
    /// restart replays the log. The applied index goes to disk with the next batch.
    pub(crate) fn apply(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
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
    fn on_entry_applied(&mut self, node: &mut NodeContext, now: Now, entry: &Entry, mut outcome: ApplyOutcome) {
        debug_assert!(self.replica.applied() == entry.position, "pins and forks need the state right after the entry");
        match &mut outcome {
            ApplyOutcome::Cut(answer) => {
                if let CutAnswer::Resting(rest) = answer {
                    *rest = self.cuts.least_rest(now.mono).max(*rest);
                }
                self.cuts.on_applied(&self.replica, &mut node.io.store, now.mono, entry, answer);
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
