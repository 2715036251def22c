//! The write path. Writes are queued, proposed together, ordered by the core, and applied.
//!
//! A write is answered when it is both applied and acknowledged. If this replica is deposed in between, the outcome is
//! unknown. The client can look it up by its idempotency key.
//!
//! In `async`, the lease prevents two primaries from acknowledging writes at the same time. The lease can expire after
//! the core's acknowledgement. Responses to `async` writes therefore wait for `Node::end_iteration`, which checks the
//! lease with a later clock reading.

use super::replica::{LocalReplica, ServedRequest};
use super::requests::{Acknowledgement, CompleteWrite, PendingWrite, Writes};
use super::state_machine::{ApplyOutcome, ApplyRejection};
use super::transactions::{LockWaits, TransactionTasks};
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::timers::PAUSE_MAX;
use fulcrum_replication::ProposalError;
use fulcrum_types::{Answer, Answered, Entry, Index, Mono, Now, Payload, RequestError};

/// Follows the proposed writes of a replica, and answers them.
pub(super) struct WritePath<'a> {
    pub(super) replica: &'a mut LocalReplica,
    pub(super) writes: &'a mut Writes,
    pub(super) transactions: &'a mut TransactionTasks,
}

impl WritePath<'_> {
    fn lock_waits(&mut self) -> LockWaits<'_> {
        self.transactions.lock_waits(self.replica, self.writes)
    }

    /// Queues the commands that have met a pause, once it has ended. A deposed primary then rejects them.
    pub(super) fn queue_after_pause(&mut self, now: Mono) {
        if !self.writes.has_paused() {
            return;
        }
        let time = self.replica.log.replicated_time(now).unwrap_or(self.replica.machine.time());
        // The pause of a drop never ends, so no command waits for it.
        if !self.replica.log.is_primary() || self.replica.machine.pause_left(time).is_none_or(|left| left > PAUSE_MAX) {
            self.writes.queue_paused();
        }
    }

    /// Answers a request whose command will never enter the log.
    pub(super) fn proposal_rejected(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        reason: &ProposalError,
    ) {
        let Some(_arrived) = self.writes.remove_unordered(id) else { return };
        self.lock_waits().will_not_be_ordered(node, now, id);

        let error = match reason {
            ProposalError::NotPrimary => self.replica.not_primary(node),
            ProposalError::NotReady => RequestError::NotReady,
            ProposalError::Fenced => RequestError::Fenced,
            ProposalError::NotEnoughReplicas { have, need } => RequestError::NotEnoughReplicas {
                have: u32::try_from(*have).unwrap_or(u32::MAX),
                need: u32::try_from(*need).unwrap_or(u32::MAX),
            },
            ProposalError::Overloaded => RequestError::Overloaded,
        };
        node.reply(id, Err(error));
    }

    /// Records that the writes through this index are acknowledged.
    pub(super) fn acknowledge(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        through: Index,
        acknowledgement: &Acknowledgement,
    ) {
        let is_any_new = self.writes.acknowledge(Index::ZERO..=through, acknowledgement);
        if !is_any_new {
            return;
        }
        self.replica.log.report_first_acknowledgement(&mut node.io, now.mono);

        // Acknowledgements and outcomes arrive in log order, so the loop can stop at the first incomplete write.
        while let Some(first) = self.writes.first() {
            let was_complete = self.answer_if_complete(node, now.mono, first);
            if !was_complete {
                break;
            }
        }
    }

    /// Records that the writes at these `indexes` are acknowledged. Earlier writes may still be unacknowledged.
    pub(super) fn acknowledge_alone(
        &mut self,
        node: &mut NodeContext,
        now: Mono,
        indexes: &[Index],
        acknowledgement: &Acknowledgement,
    ) {
        for &index in indexes {
            self.writes.acknowledge(index..=index, acknowledgement);
            self.answer_if_complete(node, now, index);
        }
    }

    /// Records the outcome of an applied entry for the request that waits for it, if there is one.
    pub(super) fn deliver_outcome(&mut self, node: &mut NodeContext, now: Now, entry: &Entry, outcome: ApplyOutcome) {
        if let Payload::Command(command) = &entry.payload {
            self.lock_waits().command_applied(node, now, command, &outcome);
        }
        let index = entry.position.index;
        let Some(ordered_position) = self.writes.position_at(index) else { return };

        // Turn the outcome into the response. If another entry has taken the index, the request's own outcome is
        // unknown.
        let result = match (outcome, &entry.payload) {
            _ if ordered_position != entry.position => Err(overwritten()),
            (ApplyOutcome::Noop | ApplyOutcome::Sealed { .. }, _) | (_, Payload::Noop) => {
                Err(RequestError::Unknown { reason: "its log entry is empty".into() })
            }

            // A blocked command has changed nothing. The primary proposes it again when the lock is free.
            (ApplyOutcome::Blocked { by }, Payload::Command(command)) => {
                if let Some(write) = self.writes.take(index) {
                    self.lock_waits().wait_for_lock(node, now, write.id, write.arrived, by, command);
                }
                return;
            }

            // A pause is usually much shorter than a router's backoff. That of a drop never ends.
            (ApplyOutcome::Rejected(ApplyRejection::TransactionsPaused), Payload::Command(command))
                if self.writes.may_pause() && self.replica.machine.pause_left(entry.time) <= Some(PAUSE_MAX) =>
            {
                return self.writes.pause(index, command.clone());
            }

            (ApplyOutcome::Written(outcomes) | ApplyOutcome::Repeated(outcomes), _) => {
                Ok(Answer::Written(vec![Ok(outcomes)]))
            }
            (ApplyOutcome::Several(results), _) => Ok(Answer::Written(results)),
            (ApplyOutcome::Transaction(answer), _) => Ok(Answer::Transaction(answer)),
            (ApplyOutcome::Cut(answer), _) => Ok(Answer::Cut(answer)),
            (ApplyOutcome::Rejected(error), _) => Err(error.into()),
        };

        // The response also needs the core's acknowledgement, which may have come first.
        self.writes.set_outcome(index, result);
        self.answer_if_complete(node, now.mono, index);
    }

    /// Answers a write if it is acknowledged and applied. Returns whether both conditions hold.
    fn answer_if_complete(&mut self, node: &mut NodeContext, now: Mono, index: Index) -> bool {
        let Some(complete) = self.writes.take_complete(index) else {
            return false;
        };
        match complete.acknowledgement.recheck_before {
            None => self.answer_write(node, now, &complete.write, &complete.acknowledgement, complete.outcome),
            Some(_) => self.writes.await_lease_check(complete),
        }
        true
    }

    /// Answers the writes that waited for the lease to be checked again.
    pub(super) fn release_writes(&mut self, node: &mut NodeContext, now: Now) {
        while let Some(CompleteWrite { write, acknowledgement, outcome }) = self.writes.next_for_lease_check() {
            let has_lapsed = acknowledgement.recheck_before.is_some_and(|before| now.mono >= before);
            if has_lapsed && !self.replica.log.leads_under_lease(write.position.epoch, now) {
                let reason = "the primary's lease expired before it could respond".into();
                node.reply(write.id, Err(RequestError::Unknown { reason }));
                continue;
            }
            self.answer_write(node, now.mono, &write, &acknowledgement, outcome);
        }
    }

    /// Sends the response to a complete write, with its receipt.
    fn answer_write(
        &self,
        node: &mut NodeContext,
        now: Mono,
        write: &PendingWrite,
        acknowledgement: &Acknowledgement,
        outcome: Result<Answer, RequestError>,
    ) {
        let result = outcome.map(|answer| {
            let served =
                ServedRequest::Write { acknowledged_by: &acknowledgement.by, has_waited: acknowledgement.has_waited };
            let receipt = self.replica.receipt(node, served, write.position, write.arrived, now);
            Answered { answer, receipt }
        });
        node.reply(write.id, result);
    }

    /// Fails the unacknowledged writes up to and including `through` with an unknown outcome.
    pub(super) fn abandon(&mut self, node: &mut NodeContext, through: Index, reason: &'static str) {
        for id in self.writes.take_unacknowledged(through) {
            node.reply(id, Err(RequestError::Unknown { reason: reason.into() }));
        }
    }

    /// Fails the writes at `from` and later with an unknown outcome. Their log entries were removed before this replica
    /// applied them.
    pub(super) fn lose_writes(&mut self, node: &mut NodeContext, from: Index) {
        for id in self.writes.take_ordered_from(from) {
            node.reply(id, Err(overwritten()));
        }
    }
}

fn overwritten() -> RequestError {
    RequestError::Unknown { reason: "a new primary overwrote the write's log entry".into() }
}
