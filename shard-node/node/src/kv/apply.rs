//! Applies committed entries and delivers their outcomes to the waiting requests.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::event::Observation;
use crate::kv::state_machine::{ApplyError, ApplyOutcome, Limits, StateMachine, TransactionEvent};
use crate::log::ReplicaFault;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_storage::{Fetch, Generation, StorageError};
use fulcrum_types::{GroupId, Index, LogPosition, Now, RequestError};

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
    StateMachine::open(&node.io.store, group, generation, limits(keyspace), node.cache_share)
}

/// Returns the limits for a keyspace's state machines. All replicas use the same limits, because they derive them from
/// the same keyspace options.
fn limits(keyspace: &Keyspace) -> Limits {
    Limits {
        retention: keyspace.options.idempotency_retention,
        tombstones: keyspace.options.tombstone_retention,
        partitioning: keyspace.options.partitioning(),
        version_base: keyspace.version_base,
        ..Limits::default()
    }
}

impl KeyValueService {
    /// Whether the replica may apply another entry in this iteration of the event loop.
    pub(super) fn may_apply(&self, node: &NodeContext) -> bool {
        let is_due =
            node.allows_work(self.apply_work, WORK_PER_ITERATION) || self.log.unapplied_bytes() > BACKLOG_BYTES;
        is_due && !self.awaits_records()
    }

    /// Whether the next entry waits for the disk.
    pub(super) fn awaits_records(&self) -> bool {
        self.apply_fetch.as_ref().is_some_and(Fetch::is_pending)
    }

    /// Whether the replica must take no further entries. That holds if it waits for the disk with more than its share of
    /// a long backlog of the node.
    pub(super) fn is_backlogged(&self, node: &NodeContext) -> bool {
        let (own, most) = (self.log.unapplied_bytes(), node.settings.staged_bytes_max / 2);
        self.awaits_records() && own.max(node.io.logs.unapplied_bytes) > most && own > most / node.io.logs.behind.max(1)
    }

    /// Reads what opening the state machine of the incoming snapshot will read.
    pub(crate) fn prefetch_snapshot(&self, node: &NodeContext) {
        // The snapshot is still incomplete, so an error means nothing.
        drop(open_machine(node, self.id, self.log.generation().next(), &self.keyspace));
    }

    /// Applies committed entries, up to the limit for one iteration. The state changes need not be durable, because a
    /// restart replays the log. The applied index goes to disk with the next batch.
    pub(super) fn apply(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        let applied = self.apply_committed(node, now);
        self.machine.stage_applied(&mut node.io.store);
        let entries = applied?;
        let through = self.applied().index;
        self.log.applied(&mut node.io, through);
        node.observe(Observation::Applied { group: self.id, through, entries });
        self.evaluate_due(node)
    }

    fn apply_committed(&mut self, node: &mut NodeContext, now: Now) -> Result<usize, ReplicaFault> {
        let mut entries = 0;
        node.io.store.take_work();
        while self.may_apply(node)
            && let Some(entry) = self.log.next_committed()
        {
            let outcome = self.machine.apply_step(&mut node.io.store, &entry, self.apply_fetch.as_mut())?;
            let work = 1 + node.io.store.take_work().max(outcome.as_ref().map_or(0, ApplyOutcome::writes));
            self.apply_work += work;
            node.work += work;
            let Some(outcome) = outcome else {
                self.log.put_back(entry);
                continue;
            };
            if let ApplyOutcome::Cut(answer) = &outcome {
                self.note_cut(node, now.mono, &entry, answer);
            }
            self.note_move(node, now, &outcome);
            self.applied_one(node, now, &entry, outcome);
            if self.machine.has_events() {
                self.on_transaction_events(node, now);
            }
            entries += 1;
        }
        Ok(entries)
    }

    /// Handles the transaction events of an applied entry. Only the primary reports them, so that each event counts
    /// once.
    fn on_transaction_events(&mut self, node: &mut NodeContext, now: Now) {
        let group = self.id;
        let is_primary = self.log.is_primary();
        for event in self.machine.take_events() {
            let observation = match event {
                TransactionEvent::Prepared(id) => {
                    self.track_doubt(node, now.mono, id);
                    None
                }
                TransactionEvent::Released { id, committed } => {
                    let took = self.transactions.in_doubt.age(id, now.mono).unwrap_or_default();
                    let on_its_own = self.end_doubt(id);
                    self.wake(node, now, id);
                    self.intents_resolved(id);
                    Some(Observation::TransactionResolved { group, took, committed, on_its_own })
                }
                TransactionEvent::Unresolved(id) => {
                    self.track_commit(now.mono, id);
                    None
                }
                TransactionEvent::Forgotten(id) => {
                    self.transactions.unresolved.remove(id);
                    None
                }
                TransactionEvent::Committed(_) => Some(Observation::TransactionCommitted { group }),
                TransactionEvent::Refused(_, cause) | TransactionEvent::Aborted(_, cause) => {
                    Some(Observation::TransactionAborted { group, cause })
                }
                TransactionEvent::InvalidAbort(id) => Some(Observation::InvalidAbort { group, id }),
            };
            if let Some(observation) = observation.filter(|_| is_primary) {
                node.observe(observation);
            }
        }
    }

    /// Reopens the state machine after the state was replaced. `snapshot` is the position of the last entry in the
    /// installed snapshot, or `None` if the new state is empty.
    pub(super) fn state_replaced(
        &mut self,
        node: &mut NodeContext,
        snapshot: Option<LogPosition>,
    ) -> Result<(), ReplicaFault> {
        let group = self.id;
        self.lose_writes(node, Index::ZERO);
        match snapshot {
            Some(position) => node.observe(Observation::SnapshotInstalled { group, position }),
            None => {
                self.refuse_reads(node, &RequestError::NotPrimary { hint: None });
                let reason = "a failover removed entries that this replica had applied".to_owned();
                node.observe(Observation::Rebuilding { group, reason });
            }
        }
        let generation = self.log.generation();
        self.machine = open_machine(node, group, generation, &self.keyspace)?;
        self.drop_transaction_tasks(node, &RequestError::NotPrimary { hint: None });
        self.evaluate_due(node)
    }
}
