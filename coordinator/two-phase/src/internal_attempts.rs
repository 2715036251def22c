//! Repeats a commit of increments after lock conflicts, so that its client sees no abort.
//!
//! Wait-die aborts a commit whose wait could cause a deadlock, and an aborted id stays aborted. A transaction without
//! reads is still valid then. The coordinator therefore runs it in *internal attempts*, each under a new id. No
//! participant ever prepares the client's id.
//!
//! The home group decides the client's id exactly once, however many coordinators run internal attempts:
//!
//! - It commits an internal attempt only if the client's id has no record. The same entry records that id as committed.
//! - Before the coordinator reports a failure, it asks the home group to abort the client's id. The answer can be the
//!   commit of an earlier request.

use crate::contract::{Ending, Plan, Reply, Shape};
use crate::responses::is_final;
use crate::transaction::abort_response;
use fulcrum_types::{AbortCause, Decision, GroupId, Priority, RequestError, TransactionState};
use std::time::Duration;

/// The limit of the random pause between two internal attempts doubles from the first value to the second.
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Most time before the deadline that is reserved for the abort of the client's id.
const SETTLE_RESERVE: Duration = Duration::from_millis(500);

/// The internal attempts of one request. The caller passes each attempt, and the final abort, to the core.
#[derive(Debug)]
pub struct InternalAttempts {
    plan: Plan,
    time_limit: Duration,
    pause_limit: Duration,
    /// The reply to the last attempt, once the attempts have ended without a commit.
    failure: Option<Result<Reply, RequestError>>,
}

/// What the caller does after an internal attempt.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub enum AfterAttempt {
    /// Answers the client.
    Reply(Result<Reply, RequestError>),
    /// Starts another attempt after this pause.
    Repeat(Duration),
    /// Settles the client's id at its home group with this cause, and calls [`InternalAttempts::after_abort`].
    Abort(AbortCause),
}

impl InternalAttempts {
    /// The attempts end after this time.
    pub const REPEAT_MAX: Duration = Duration::from_secs(15);

    /// Whether a commit spans groups, has an increment, and has no reads. A commit on one group waits for every lock.
    #[must_use]
    pub fn are_needed(plan: &Plan) -> bool {
        let parts = || plan.parts.iter().map(|planned| &planned.part);
        plan.shape() == Shape::Spanning
            && parts().all(|part| part.reads.is_empty() && part.ranges.is_empty())
            && plan.has_increments()
    }

    /// Begins the attempts for a client that waits for `time_left`.
    #[must_use]
    pub fn new(plan: Plan, time_left: Duration) -> Self {
        let time_limit = Self::REPEAT_MAX.min(time_left - SETTLE_RESERVE.min(time_left / 8));
        Self { plan, time_limit, pause_limit: PAUSE_FIRST, failure: None }
    }

    /// The plan with the client's id.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The deadline of all attempts, counted from their begin.
    #[must_use]
    pub fn time_limit(&self) -> Duration {
        self.time_limit
    }

    /// Returns the attempt with a random `sequence`. All attempts have the same priority, so one of them eventually
    /// wins every conflict.
    #[must_use]
    pub fn attempt(&self, sequence: u64) -> Plan {
        Plan { id: self.plan.id.internal_attempt(sequence), priority: Priority(self.plan.id), ..self.plan.clone() }
    }

    /// Handles the core's reply to an attempt. `elapsed` counts from the begin, and `random` selects the pause.
    pub fn after_attempt(
        &mut self,
        reply: Result<Reply, RequestError>,
        elapsed: Duration,
        random: u64,
    ) -> AfterAttempt {
        let Some(cause) = cause_of_failure(&reply, self.plan.home.group) else { return AfterAttempt::Reply(reply) };

        let is_lock_conflict = matches!(cause, AbortCause::Conflict { .. } | AbortCause::LockTimeout { .. });
        if !is_lock_conflict || elapsed + self.pause_limit >= self.time_limit {
            self.failure = Some(reply);
            return AfterAttempt::Abort(cause);
        }

        let pause = Duration::from_micros(random % self.pause_limit.as_micros() as u64);
        self.pause_limit = PAUSE_MAX.min(self.pause_limit * 2);
        AfterAttempt::Repeat(pause)
    }

    /// Handles the core's reply to the abort, and returns the reply for the client. The commit of an earlier request
    /// has only the receipt of the home group.
    ///
    /// # Errors
    /// The client's id is aborted, or its outcome is unknown.
    pub fn after_abort(&mut self, reply: Result<Reply, RequestError>) -> Result<Reply, RequestError> {
        match (self.outcome_of_client_id(reply), self.failure.take()) {
            // The attempt's own reply has the receipt of the group that tested the condition.
            (Ok(Reply::ConditionFailed { .. }), Some(Ok(failure))) => Ok(failure),
            // A refusal says more than the abort that it has caused.
            (Err(RequestError::Aborted { .. }), Some(Err(refusal))) if is_final(&refusal) => Err(refusal),
            (outcome, _) => outcome,
        }
    }

    fn outcome_of_client_id(&self, reply: Result<Reply, RequestError>) -> Result<Reply, RequestError> {
        let id = self.plan.id;
        let (decision, receipt) = match reply.map_err(unknown_outcome)? {
            Reply::State { state: TransactionState::Decided(decision), receipt } => (decision, receipt),
            Reply::State { state: TransactionState::Expired, .. } => return Err(RequestError::OutcomeExpired),
            _ => return Err(RequestError::Unknown { reason: "internal error: the abort returned no decision".into() }),
        };

        match decision {
            Decision::Committed { fingerprint, parts } if fingerprint == self.plan.fingerprint => {
                // The prepares, the refusal of the home group, and the request for the abort.
                let rounds = 3;
                Ok(Reply::Committed { parts, receipts: vec![receipt], rounds })
            }
            Decision::Committed { .. } => Err(RequestError::TransactionIdReused { id }),
            Decision::Aborted(cause) => abort_response(id, cause, &receipt),
        }
    }
}

/// Returns the cause with which a failed internal attempt aborts the client's id. Returns `None` after a commit, and
/// after an error that leaves the client's id undecided, such as an overload.
fn cause_of_failure(reply: &Result<Reply, RequestError>, home: GroupId) -> Option<AbortCause> {
    if let Ending::Aborted(cause) = Ending::of(reply) {
        return Some(cause);
    }
    match *reply {
        Err(RequestError::Unknown { .. } | RequestError::DeadlineExceeded | RequestError::OutcomeExpired) => {
            Some(AbortCause::OutOfTime)
        }
        // The error tells the client that nothing was applied, which holds only once its id is aborted.
        Err(ref error) if is_final(error) => Some(AbortCause::NotPrepared { group: home }),
        _ => None,
    }
}

/// Converts an error after which an internal attempt of any request may have committed.
#[must_use]
pub fn unknown_outcome(error: RequestError) -> RequestError {
    match error {
        RequestError::Unknown { .. } => error,
        other => RequestError::Unknown { reason: format!("cannot confirm the outcome ({})", other.why()) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_aborts_the_clients_id_and_an_overload_leaves_it_open() {
        let group = GroupId(1);
        let refusal = Err(RequestError::Invalid { reason: String::new() });
        assert_eq!(cause_of_failure(&refusal, group), Some(AbortCause::NotPrepared { group }));
        assert_eq!(cause_of_failure(&Err(RequestError::Overloaded), group), None);
    }
}
