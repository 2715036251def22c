//! Requests that wait for locks, in the memory of the primary (rule "lock waits").
//!
//! **Guarantees.** No wake-up is lost, and no request waits forever. The primary proposes a request again when the
//! blocking transaction releases its locks. After `lock_wait`, the request fails with `Locked`, and the sender retries
//! it. The state machine records no outcome for a blocked request. When the replica's role changes, all waiting
//! requests fail with `NOT_PRIMARY`, because they were not ordered.
//!
//! **Protocol.** The state machine detects a conflict when it applies a command. The request then waits for the
//! transaction that holds the lock. When the holder releases its locks, the primary proposes its waiters again in one
//! batch. Plain writes and one-group transactions come first, in order of arrival. Prepares follow, youngest first. If
//! several prepares want the same key, only the first is proposed, and the rest wait for it. If that prepare does not
//! get the lock, the rest are proposed in turn. Each holder is thus older than the previous one, so the oldest prepare
//! eventually gets the lock.
//!
//! **Fairness.** A series of readers with shared locks could starve a writer. A new prepare therefore yields by
//! aborting its own transaction. It yields:
//! - to an older prepare that waits for an exclusive lock on a key that the new one would lock as shared,
//! - to a plain write or one-group transaction that has waited for [`PRECEDENCE_AFTER`] and is blocked by a transaction
//!   older than the new prepare. Wait-die would also abort the new prepare if that prepare wanted an exclusive lock on
//!   the key,
//! - to an older prepare that was still blocked 50 ms after its arrival. A woken prepare enters
//!   the log behind all prepares in flight. If a commit takes long, one of those would always get the lock first.
//!
//! A limited prepare also yields if limited locks have blocked the writers for too long (`lock_turns`).
//!
//! A range counts like a shared lock on each key in it. A prepare that yields aborts instead of waiting for the
//! writer, so these rules cause no deadlock.
//!
//! **Increments and read locks** may wait for any holder ([`waits_for_any_holder`]). They queue behind an older waiter
//! instead of yielding. The primary proposes them after the other prepares, oldest first.

use super::lock_queue::{Claim, LockQueue, LockWaiter, keys_of_writer};
use super::lock_turns::LockTurns;
use crate::context::NodeContext;
use crate::event::{Observation, RequestId};
use crate::kv::replica::LocalReplica;
use crate::kv::requests::Writes;
use crate::kv::state_machine::{ApplyOutcome, Command, LockKeys, Transactions, waits_for_any_holder};
use crate::timers::PRECEDENCE_AFTER;
use bytes::Bytes;
use fulcrum_types::{AbortCause, Mono, Now, PrepareRequest, RequestError, TransactionAnswer, TransactionId, Vote};
use std::time::Duration;

/// Moves requests between the lock queue and the write path, according to the locks in the replica's state.
pub(crate) struct LockWaits<'a> {
    pub(super) queue: &'a mut LockQueue,
    pub(super) turns: &'a mut LockTurns,
    pub(super) replica: &'a LocalReplica,
    pub(super) writes: &'a mut Writes,
}

impl LockWaits<'_> {
    /// Returns the transaction to which a new prepare must yield, if any.
    pub(super) fn gives_way_to(&self, now: Mono, request: &PrepareRequest) -> Option<TransactionId> {
        // A prepare with all other votes decides immediately and keeps no locks, so it cannot delay waiting requests.
        if request.decides() || waits_for_any_holder(request) {
            return None;
        }
        if request.is_limited
            && let Some(blocker) = self.turns.commit_gives_way_to(now)
        {
            return Some(blocker);
        }
        let rival = self.queue.gives_way_to(request)?;

        // A transaction that holds read locks has already waited for its turn, so it does not yield.
        let has_read_locks = self
            .replica
            .transactions()
            .prepared()
            .any(|(_, holder)| holder.priority == request.priority && holder.purpose.is_read_locks());
        if has_read_locks { None } else { Some(rival) }
    }

    /// Records whether a request waits for a limited commit. Such a commit has only shared locks, so a writer waits.
    pub(crate) fn count_blocked_writers(&mut self, now: Mono) {
        let blocker = self.queue.holders().find(|holder| self.is_limited_commit(*holder));
        self.turns.set_blocker(now, blocker);
    }

    /// Records the abort of a writer's prepare, if a limited commit has caused it.
    fn count_aborted_writer(&mut self, now: Mono, command: &Bytes, outcome: &ApplyOutcome) {
        if let ApplyOutcome::Transaction(TransactionAnswer::Vote(Vote::Refused(cause))) = outcome
            && let AbortCause::Conflict { with } = cause
            && self.is_limited_commit(*with)
            && let Ok(Command::Prepare { request, .. }) = Command::decode(command)
            && !request.part.writes.is_empty()
        {
            let age_ms = self.replica.machine.time().0.saturating_sub(request.priority.0.begun_at_ms);
            self.turns.count_abort(now, *with, Duration::from_millis(age_ms));
        }
    }

    fn is_limited_commit(&self, id: TransactionId) -> bool {
        self.replica
            .transactions()
            .find_prepared(id)
            .is_some_and(|holder| holder.is_limited && !holder.purpose.is_read_locks())
    }

    /// Returns the transaction for which a new command must wait before it enters the log, if any.
    pub(super) fn queued_behind(&self, command: &Command) -> Option<TransactionId> {
        let Command::Prepare { request, .. } = command else { return None };
        let is_read_locks = request.purpose.is_read_locks() && self.replica.log.is_primary();
        let may_wait = is_read_locks || (!self.queue.is_empty() && waits_for_any_holder(request));
        if !may_wait || self.replica.transactions().find_prepared(request.id).is_some() {
            return None;
        }

        let claim = Claim::of(request);
        // Read locks wait here without first trying the log. Only a queued request has precedence, so writers could
        // otherwise overtake each of their attempts.
        if is_read_locks
            && let Some(holder) = self.replica.transactions().blockers(&claim.keys, Some(request.priority)).min()
        {
            return Some(holder.id);
        }
        self.queue.queued_behind(&claim)
    }

    /// Queues a request that must wait for the transaction `by`.
    pub(crate) fn wait_for_lock(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        arrived: Mono,
        by: TransactionId,
        command: &Bytes,
    ) {
        let until = arrived + node.settings.lock_wait;
        if until <= now.mono {
            return node.reply(id, Err(RequestError::Locked { by }));
        }
        if self.queue.len() >= node.settings.lock_waiters_max {
            return node.reply(id, Err(RequestError::Overloaded));
        }

        let claim = match Command::decode(command) {
            Ok(Command::Prepare { request, .. }) => Some(Claim::of(&request)),
            _ => None,
        };
        let precedence = LockKeys::default();
        let mut waiter =
            LockWaiter { command: command.clone(), arrived, since: now.mono, until, holder: by, claim, precedence };

        if waiter.claim.is_some() {
            waiter.update_precedence(now.mono);
            self.queue.insert(id, waiter);
        } else if let Some(waiter) = self.enqueue_if_blocked(now, id, waiter) {
            self.writes.queue(id, waiter.arrived, waiter.command);
        }
    }

    /// Queues a plain write or one-group transaction behind the oldest transaction that blocks it. Returns the waiter
    /// instead if its keys are not locked.
    fn enqueue_if_blocked(&mut self, now: Now, id: RequestId, mut waiter: LockWaiter) -> Option<LockWaiter> {
        let Ok(mut command) = Command::decode(&waiter.command) else {
            return Some(waiter);
        };
        // A locked range blocks the keys of appends, and need not contain their prefix.
        command.number_appends(self.replica.machine.next_appended());
        let priority = match &command {
            Command::Transact { request, .. } => Some(request.priority),
            _ => None,
        };
        let keys = keys_of_writer(command);
        let Some(oldest) = self.replica.transactions().blockers(&keys, priority).min() else {
            return Some(waiter);
        };

        if now.mono.since(waiter.arrived) >= PRECEDENCE_AFTER {
            self.queue.insert_with_precedence(id, waiter, keys, oldest);
        } else {
            waiter.holder = oldest.id;
            self.queue.insert(id, waiter);
        }
        None
    }

    /// Proposes again the requests that waited for a transaction.
    pub(super) fn wake(&mut self, node: &mut NodeContext, now: Now, holder: TransactionId) {
        let transactions = self.replica.transactions();
        let blocker_of = |claim: &Claim| remaining_blocker(transactions, claim);

        for (id, waiter) in self.queue.wake(now.mono, holder, blocker_of) {
            let waiter = match waiter.claim {
                Some(_) => Some(waiter),
                // Other transactions may have locked the request's keys in the meantime.
                None => self.enqueue_if_blocked(now, id, waiter),
            };
            let Some(waiter) = waiter else { continue };

            node.observe(Observation::LockWaited {
                group: self.replica.id,
                took: now.mono.since(waiter.since),
                timed_out: false,
            });
            self.writes.queue(id, waiter.arrived, waiter.command);
        }
    }

    /// Handles an applied command. If the command is a prepare that did not get its locks, proposes the requests that
    /// wait for this prepare.
    pub(crate) fn command_applied(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        command: &Bytes,
        outcome: &ApplyOutcome,
    ) {
        self.count_aborted_writer(now.mono, command, outcome);
        if !self.queue.has_woken() {
            return;
        }
        let Ok(Command::Prepare { request, .. }) = Command::decode(command) else {
            return;
        };

        let was_woken = self.queue.remove_woken_transaction(request.id);
        let granted = matches!(outcome, ApplyOutcome::Transaction(TransactionAnswer::Vote(Vote::Prepared { .. })));
        if was_woken && !granted {
            self.wake(node, now, request.id);
        }
    }

    /// Handles a request that will not enter the log. If it is a prepare that had waited for locks, proposes the
    /// requests queued behind it.
    pub(crate) fn will_not_be_ordered(&mut self, node: &mut NodeContext, now: Now, id: RequestId) {
        if let Some(transaction) = self.queue.remove_woken_request(id) {
            self.wake(node, now, transaction);
        }
    }

    /// Fails the requests whose lock wait has timed out. They were not ordered, so their senders retry them.
    pub(super) fn end_overdue(&mut self, node: &mut NodeContext, now: Now) {
        while let Some((id, waiter)) = self.queue.take_overdue(now.mono) {
            node.observe(Observation::LockWaited {
                group: self.replica.id,
                took: now.mono.since(waiter.since),
                timed_out: true,
            });
            node.reply(id, Err(RequestError::Locked { by: waiter.holder }));
        }
    }

    /// Answers all waiting requests with an error, because this replica is no longer primary or is removed.
    pub(crate) fn refuse_all(&mut self, node: &mut NodeContext, error: &RequestError) {
        for id in self.queue.take_all() {
            node.reply(id, Err(error.clone()));
        }
    }

    /// Checks that no wake-up was lost: requests wait only for transactions that hold locks or are about to get them.
    #[cfg(debug_assertions)]
    pub(super) fn check_invariants(&self) {
        for holder in self.queue.holders() {
            assert!(
                self.replica.transactions().find_prepared(holder).is_some(),
                "group {}: a request waits for transaction {holder}, which has no locks here",
                self.replica.id
            );
        }
    }
}

/// Returns the holder for which a waiting prepare must keep waiting. Returns `None` if the state machine would answer
/// the prepare: because its keys are free, because it is a duplicate, or because wait-die aborts it.
fn remaining_blocker(transactions: &Transactions, claim: &Claim) -> Option<TransactionId> {
    let oldest = transactions.blockers(&claim.keys, Some(claim.rank.priority)).min()?;
    let is_duplicate = transactions.find_prepared(claim.rank.id).is_some();
    let may_wait = claim.waits_for_any || claim.rank < oldest;
    (may_wait && !is_duplicate).then_some(oldest.id)
}
