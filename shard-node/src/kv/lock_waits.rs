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
//! - to an older prepare that was still blocked [`PREPARE_PRECEDENCE_AFTER`] after its arrival. A woken prepare enters
//!   the log behind all prepares in flight. If a commit takes long, one of those would always get the lock first.
//!
//! A range counts like a shared lock on each key in it. A prepare that yields aborts instead of waiting for the
//! writer, so these rules cause no deadlock.

use super::KeyValueService;
use super::lock_queue::{Claim, LockWaiter, keys_of_writer};
use crate::context::NodeContext;
use crate::event::{Observation, RequestId};
use crate::kv::state_machine::{ApplyOutcome, Command};
use bytes::Bytes;
use fulcrum_types::{Mono, Now, RequestError, TransactionAnswer, TransactionId, Vote};
use std::time::Duration;

/// How long a plain write or one-group transaction waits before it gets precedence over new prepares.
const PRECEDENCE_AFTER: Duration = Duration::from_millis(20);
/// The same for a prepare. It exceeds the time of a commit within one zone, where waking in order avoids these aborts.
const PREPARE_PRECEDENCE_AFTER: Duration = Duration::from_millis(50);

impl KeyValueService {
    /// Queues a request that ran into a lock when its command was applied.
    pub(super) fn wait_for_lock(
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
        if self.transactions.lock_queue.len() >= node.settings.lock_waiters_max {
            return node.reply(id, Err(RequestError::Overloaded));
        }
        let claim = match Command::decode(command) {
            Ok(Command::Prepare { request, .. }) => Some(Claim::of(&request)),
            _ => None,
        };
        let is_prepare = claim.is_some();
        let overdue = claim.as_ref().filter(|_| now.mono.since(arrived) >= PREPARE_PRECEDENCE_AFTER);
        let precedence = overdue.map(|claim| claim.keys.clone()).unwrap_or_default();
        let waiter = LockWaiter { command: command.clone(), arrived, since: now.mono, until, by, claim, precedence };
        if is_prepare {
            self.transactions.lock_queue.insert(id, waiter);
        } else if let Some(waiter) = self.wait_without_locks(now, id, waiter) {
            self.queue(id, waiter.arrived, waiter.command, false);
        }
    }

    /// Queues a plain write or one-group transaction behind the oldest transaction that blocks it. Returns the waiter
    /// instead if its keys are not locked.
    fn wait_without_locks(&mut self, now: Now, id: RequestId, mut waiter: LockWaiter) -> Option<LockWaiter> {
        let Ok(command) = Command::decode(&waiter.command) else {
            return Some(waiter);
        };
        let keys = keys_of_writer(command);
        let Some(oldest) = self.machine.oldest_holder(&keys) else {
            return Some(waiter);
        };
        let queue = &mut self.transactions.lock_queue;
        if now.mono.since(waiter.arrived) >= PRECEDENCE_AFTER {
            queue.insert_with_precedence(id, waiter, keys, oldest);
        } else {
            waiter.by = oldest.1;
            queue.insert(id, waiter);
        }
        None
    }

    /// Proposes again the requests that waited for a transaction.
    pub(super) fn wake(&mut self, node: &mut NodeContext, now: Now, holder: TransactionId) {
        for (id, waiter) in self.transactions.lock_queue.wake(holder) {
            let waiter = match waiter.claim {
                Some(_) => Some(waiter),
                // Other transactions may have locked the request's keys in the meantime.
                None => self.wait_without_locks(now, id, waiter),
            };
            let Some(waiter) = waiter else { continue };
            node.observe(Observation::LockWaited {
                group: self.id,
                took: now.mono.since(waiter.since),
                timed_out: false,
            });
            self.queue(id, waiter.arrived, waiter.command, false);
        }
    }

    /// Handles an applied command. If the command is a prepare that did not get its locks, proposes the requests that
    /// wait for this prepare.
    pub(super) fn command_applied(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        command: &Bytes,
        outcome: &ApplyOutcome,
    ) {
        if !self.transactions.lock_queue.has_woken() {
            return;
        }
        let Ok(Command::Prepare { request, .. }) = Command::decode(command) else {
            return;
        };
        let was_woken = self.transactions.lock_queue.woken_applied(request.id);
        let granted = matches!(outcome, ApplyOutcome::Transaction(TransactionAnswer::Vote(Vote::Prepared { .. })));
        if was_woken && !granted {
            self.wake(node, now, request.id);
        }
    }

    /// Handles a request that will not enter the log. If it is a prepare that had waited for locks, proposes the
    /// requests queued behind it.
    pub(super) fn will_not_be_ordered(&mut self, node: &mut NodeContext, now: Now, id: RequestId) {
        if let Some(transaction) = self.transactions.lock_queue.woken_lost(id) {
            self.wake(node, now, transaction);
        }
    }

    /// Fails the requests whose lock wait has timed out. They were not ordered, so their senders retry them.
    pub(super) fn end_overdue_waits(&mut self, node: &mut NodeContext, now: Now) {
        while let Some((id, waiter)) = self.transactions.lock_queue.take_overdue(now.mono) {
            node.observe(Observation::LockWaited {
                group: self.id,
                took: now.mono.since(waiter.since),
                timed_out: true,
            });
            node.reply(id, Err(RequestError::Locked { by: waiter.by }));
        }
    }

    /// Answers all waiting requests with an error, because this replica is no longer primary or is removed.
    pub(super) fn refuse_waiters(&mut self, node: &mut NodeContext, error: &RequestError) {
        for id in self.transactions.lock_queue.take_all() {
            node.reply(id, Err(error.clone()));
        }
    }

    /// Checks that no wake-up was lost: requests wait only for transactions that hold locks or are about to get them.
    #[cfg(debug_assertions)]
    pub(super) fn check_waiting(&self) {
        for (holder, is_woken) in self.transactions.lock_queue.waited_for() {
            assert!(
                is_woken || self.machine.promise_to(holder).is_some(),
                "group {}: a request waits for transaction {holder}, which has no locks here",
                self.id
            );
        }
    }
}
