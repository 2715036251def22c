//! Transactions and locks in the memory of a replica. The locks, intents and decisions themselves are replicated state
//! (`state_machine/transactions`).
//!
//! | modules | job |
//! | --- | --- |
//! | [`admission`], [`checks`], [`reads`] | turn requests into commands and reads, and evaluate those reads |
//! | [`lock_waits`], [`lock_queue`], [`lock_turns`], [`reservations`] | order the requests for contended keys |
//! | [`intents`], [`intent_reads`], [`pending_reads`] | let reads wait for the decisions of intents |
//! | [`in_doubt`], [`unresolved`], [`calls`] | end each transaction, even if its coordinator dies |
//!
//! This module passes the tasks their inputs: ticks, changes of role, and the events of applied entries. Most tasks run
//! only on the primary. A new primary rebuilds them from the replicated state.

mod admission;
mod calls;
mod checks;
mod in_doubt;
mod intent_reads;
mod intents;
mod lock_queue;
mod lock_turns;
mod lock_waits;
mod pending_reads;
mod reads;
mod reservations;
mod unresolved;

pub(super) use admission::{TransactionAdmission, knows_decision};
pub(super) use calls::{EndedCall, Inquiry};
pub(super) use intent_reads::IntentReads;
pub(super) use lock_waits::LockWaits;

use super::replica::LocalReplica;
use super::requests::{Read, Reads, Writes};
use super::state_machine::{Command, TransactionEvent};
use crate::context::NodeContext;
use crate::event::Observation;
use calls::GroupCalls;
use fulcrum_types::{GroupId, Now, RequestError};
use in_doubt::InDoubt;
use lock_queue::LockQueue;
use pending_reads::PendingReads;
use reservations::Reservations;
use unresolved::UnresolvedCommits;

/// The transaction tasks of a replica. Each of them keeps its own state.
pub(crate) struct TransactionTasks {
    /// Requests that wait for locks.
    pub(super) lock_queue: LockQueue,
    /// Contended keys, and the reads that wait for them.
    pub(super) reservations: Reservations<Read>,
    /// Reads that wait for the decisions of other groups.
    pub(super) pending_reads: PendingReads,
    /// Transactions that are prepared here and have no known decision.
    pub(super) in_doubt: InDoubt,
    /// Transactions that were committed here and that some participants may not have resolved.
    pub(super) unresolved: UnresolvedCommits,
    /// Calls to other groups that are in flight.
    pub(super) calls: GroupCalls,
}

impl TransactionTasks {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            lock_queue: LockQueue::default(),
            reservations: Reservations::new(),
            pending_reads: PendingReads::default(),
            in_doubt: InDoubt::default(),
            unresolved: UnresolvedCommits::default(),
            calls: GroupCalls::new(group),
        }
    }

    pub(super) fn lock_waits<'a>(&'a mut self, replica: &'a LocalReplica, writes: &'a mut Writes) -> LockWaits<'a> {
        LockWaits { queue: &mut self.lock_queue, turns: &mut self.in_doubt.turns, replica, writes }
    }

    /// Whether no task is running or waiting.
    pub(super) fn is_empty(&self) -> bool {
        self.lock_queue.is_empty()
            && self.reservations.is_empty()
            && self.pending_reads.is_empty()
            && self.in_doubt.is_idle()
            && self.unresolved.len() == 0
            && self.calls.is_empty()
    }

    /// Queues the commands that the tasks have produced in this iteration of the event loop.
    pub(super) fn queue_commands(&mut self, replica: &LocalReplica, writes: &mut Writes, node: &mut NodeContext) {
        let resolutions = self.in_doubt.take_resolutions();
        if !resolutions.is_empty() {
            writes.queue_resolutions(node, replica.transactions(), resolutions);
        }

        let finished = self.unresolved.take_finished();
        if !finished.is_empty() {
            writes.queue_own(node, &Command::Forget(finished));
        }
    }
}

/// Passes ticks, changes of role and applied entries to the [`TransactionTasks`].
pub(super) struct TransactionDriver<'a> {
    pub(super) replica: &'a mut LocalReplica,
    pub(super) transactions: &'a mut TransactionTasks,
    pub(super) writes: &'a mut Writes,
    pub(super) reads: &'a mut Reads,
}

impl TransactionDriver<'_> {
    fn lock_waits(&mut self) -> LockWaits<'_> {
        self.transactions.lock_waits(self.replica, self.writes)
    }

    /// Restarts the transaction tasks after a change of role or epoch.
    pub(super) fn role_changed(&mut self, node: &mut NodeContext, now: Now) {
        let hint = self.replica.log.hint(&node.io);
        self.drop_tasks(node, &RequestError::NotPrimary { hint });

        // A new primary takes over all open transactions of the replicated state. Those in a fork are its parent's.
        if self.replica.log.is_primary() && !self.replica.machine.ownership().is_fork() {
            for (id, _) in self.replica.transactions().prepared() {
                self.transactions.in_doubt.track(self.replica, &node.settings, now.mono, id);
            }
            for (id, _) in self.replica.transactions().unresolved() {
                self.transactions.unresolved.track(self.replica, now.mono, id);
            }
        }
    }

    /// Ends the transaction tasks of a primary. Requests that wait for locks fail with `error`, because they were not
    /// applied.
    pub(super) fn drop_tasks(&mut self, node: &mut NodeContext, error: &RequestError) {
        self.lock_waits().refuse_all(node, error);
        for id in self.transactions.reservations.take_all() {
            node.reply(id, Err(error.clone()));
        }
        self.transactions.in_doubt = InDoubt::default();
        self.transactions.unresolved = UnresolvedCommits::default();
    }

    /// Runs the transaction tasks that are due: lock wait timeouts, lookup retries, in-doubt checks and commit resends.
    pub(super) fn tick(&mut self, node: &mut NodeContext, now: Now) {
        self.lock_waits().end_overdue(node, now);

        let TransactionTasks { pending_reads, in_doubt, unresolved, calls, .. } = &mut self.transactions;
        pending_reads.retry_lookups(self.replica, calls, node);
        if self.replica.log.is_primary() {
            in_doubt.tick(self.replica, calls, node, now.mono);
            unresolved.tick(self.replica, calls, node, now.mono);
        }

        #[cfg(debug_assertions)]
        self.lock_waits().check_invariants();
    }

    /// Passes an event of an applied entry to the tasks.
    pub(super) fn on_event(&mut self, node: &mut NodeContext, now: Now, event: TransactionEvent) {
        let group = self.replica.id;
        let TransactionTasks { in_doubt, unresolved, reservations, .. } = &mut self.transactions;
        if let TransactionEvent::Committed(id)
        | TransactionEvent::Released { id, .. }
        | TransactionEvent::Refused(id, _) = event
        {
            reservations.end_commit(id);
        }

        let observation = match event {
            TransactionEvent::Prepared(id) => return in_doubt.track(self.replica, &node.settings, now.mono, id),
            TransactionEvent::Unresolved(id) => return unresolved.track(self.replica, now.mono, id),
            TransactionEvent::Forgotten(id) => return unresolved.remove(id),

            TransactionEvent::Released { id, committed } => {
                let took = in_doubt.age(id, now.mono).unwrap_or_default();
                let on_its_own = in_doubt.on_resolved(now.mono, id);
                self.lock_waits().wake(node, now, id);
                for (request, read) in self.transactions.pending_reads.take_resolved(id) {
                    self.reads.ask_permit(&mut self.replica.log, request, read);
                }
                Observation::TransactionResolved { group, took, committed, on_its_own }
            }
            TransactionEvent::Committed(_) => Observation::TransactionCommitted { group },
            TransactionEvent::Refused(_, cause) => Observation::TransactionAborted { group, cause },
            TransactionEvent::InvalidAbort(id) => Observation::InvalidAbort { group, id },
        };

        // Only the primary reports events, so that each counts once.
        if self.replica.log.is_primary() {
            node.observe(observation);
        }
    }
}
