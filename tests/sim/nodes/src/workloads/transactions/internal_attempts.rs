//! Runs the production [`InternalAttempts`] for commits of increments.
//!
//! Only applications send such commits, and they repeat some after losing the response. Their check of the serial order
//! fails if an increment counts twice, or counts after an abort.
//!
//! The simulation omits the queues of counters, which only avoid conflicts. It also omits the lookups of current
//! receipts after an earlier commit, because applications have no sessions.

use super::TransactionEvent;
use crate::environment::time::Time;
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_two_phase::{AfterAttempt, Input, InternalAttempts, Plan, Reply, RequestId};
use fulcrum_types::{AbortCause, RequestError};
use std::time::Duration;

/// A commit in internal attempts.
pub(super) struct RepeatedCommit {
    attempts: InternalAttempts,
    began: Time,
    /// Set when the attempts have ended without a commit, so that the client's id must be aborted.
    abort_cause: Option<AbortCause>,
}

impl World {
    pub(super) fn begin_internal_attempts(&mut self, number: usize, request: RequestId, plan: Plan) {
        let Some(open) = self.transactions.coordinators[number].requests.get_mut(&request) else { return };
        let attempts = InternalAttempts::new(plan, Duration::from_nanos(open.until - self.now));
        open.repeated = Some(RepeatedCommit { attempts, began: self.now, abort_cause: None });
        self.continue_internal_attempts(number, request);
    }

    /// Passes the next attempt or the abort to the core, as a new request.
    pub(super) fn continue_internal_attempts(&mut self, number: usize, previous: RequestId) {
        let coordinator = &mut self.transactions.coordinators[number];
        let Some(open) = coordinator.requests.remove(&previous) else { return };
        let request = coordinator.register(open);
        let sequence = coordinator.rng.below(1 << 62);
        let open = &coordinator.requests[&request];
        let Some(RepeatedCommit { attempts, began, abort_cause }) = &open.repeated else { return };

        if abort_cause.is_some() {
            let Plan { id, home, home_slot, .. } = *attempts.plan();
            let deadline = coordinator.deadline(self.now, open.until);
            let abort = Input::LookUp { request, id, places: vec![home], home_slot, settle: *abort_cause, deadline };
            return self.step_coordinator(number, abort);
        }

        let plan = attempts.attempt(sequence);
        let deadline = coordinator.deadline(self.now, began + attempts.time_limit().as_nanos() as Time);
        self.track_commit(number, request, &plan);
        self.step_coordinator(number, Input::Commit { request, plan, deadline });
    }

    /// Returns the reply for the client, or `None` if its internal attempts continue. Other replies pass unchanged.
    pub(super) fn reply_after_internal_attempts(
        &mut self,
        number: usize,
        request: RequestId,
        reply: Result<Reply, RequestError>,
    ) -> Option<Result<Reply, RequestError>> {
        let coordinator = &mut self.transactions.coordinators[number];
        let Some(commit) = &mut coordinator.requests.get_mut(&request)?.repeated else { return Some(reply) };
        if commit.abort_cause.is_some() {
            let reply = commit.attempts.after_abort(reply);
            match reply {
                Ok(Reply::Committed { .. }) => self.record.count(Situation::EarlierAttemptCommitted),
                Err(RequestError::Unknown { .. }) => {}
                _ => self.record.count(Situation::InternalAttemptsAborted),
            }
            return Some(reply);
        }

        let elapsed = Duration::from_nanos(self.now - commit.began);
        let pause = match commit.attempts.after_attempt(reply, elapsed, coordinator.rng.next()) {
            AfterAttempt::Reply(reply) => return Some(reply),
            AfterAttempt::Repeat(pause) => {
                self.record.count(Situation::InternalAttemptRepeated);
                pause.as_nanos() as Time
            }
            AfterAttempt::Abort(cause) => {
                commit.abort_cause = Some(cause);
                0
            }
        };
        self.schedule_transaction_event(self.now + pause, TransactionEvent::InternalAttempt(number, request));
        None
    }
}
