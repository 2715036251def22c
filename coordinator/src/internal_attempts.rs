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

use crate::coordinator::{Coordinator, unexpected_reply};
use crate::event::ClientOperation;
use crate::lock_rights::LIMITED_LOCKS_FROM;
use crate::timers::REPEAT_MAX;
use fulcrum_os::entropy::random_u64;
use fulcrum_two_phase::{Plan, Reply, Shape, is_final};
use fulcrum_types::{
    AbortCause, Decision, GroupId, Mutation, Operation, Priority, Receipt, RequestError, TraceContext,
    TransactionOperation, TransactionState,
};
use futures::future::try_join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The limit of the random pause between two internal attempts doubles from the first value to the second.
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Most time before the deadline that is reserved for the abort of the client's id.
const SETTLE_RESERVE: Duration = Duration::from_millis(500);

/// Whether a commit spans groups, has an increment, and has no reads. A commit on one group waits for every lock.
pub(crate) fn needs_internal_attempts(plan: &Plan) -> bool {
    let parts = || plan.parts.iter().map(|planned| &planned.part);
    let mut writes = parts().flat_map(|part| &part.writes);
    plan.shape() == Shape::Spanning
        && parts().all(|part| part.reads.is_empty() && part.ranges.is_empty())
        && writes.any(|write| matches!(write.mutation, Mutation::Increment { .. }))
}

impl Coordinator {
    /// Commits `plan` in internal attempts. Returns what the core would return for the client's id.
    pub(crate) async fn run_internal_attempts(
        &self,
        plan: Plan,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        let began = Instant::now();
        let reserve = SETTLE_RESERVE.min(until.saturating_duration_since(began) / 8);
        let attempts_until = (until - reserve).min(began + REPEAT_MAX);

        // All attempts have the same priority, so one of them eventually wins every conflict.
        let mut pause_limit = PAUSE_FIRST;
        let (reply, cause) = loop {
            let id = plan.id.internal_attempt(random_u64() % LIMITED_LOCKS_FROM);
            let attempt = Plan { id, priority: Priority(plan.id), ..plan.clone() };
            let reply = self.ask(ClientOperation::Commit(attempt), attempts_until, trace).await;
            let Some(cause) = cause_of_failure(&reply, plan.home.group) else { return reply };

            let is_lock_conflict = matches!(cause, AbortCause::Conflict { .. } | AbortCause::LockTimeout { .. });
            if !is_lock_conflict || Instant::now() + pause_limit >= attempts_until {
                break (reply, cause);
            }
            sleep(Duration::from_micros(random_u64() % pause_limit.as_micros() as u64)).await;
            pause_limit = PAUSE_MAX.min(pause_limit * 2);
        };

        match self.settle(&plan, cause, until, trace).await {
            // The attempt's own reply has the receipt of the group that tested the condition.
            Ok(Reply::ConditionFailed { .. }) if reply.is_ok() => reply,
            // A refusal says more than the abort that it has caused.
            Err(RequestError::Aborted { .. }) if reply.as_ref().is_err_and(is_final) => reply,
            settled => settled,
        }
    }

    /// Aborts the client's id unless it is decided, and returns its outcome.
    async fn settle(
        &self,
        plan: &Plan,
        cause: AbortCause,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        let Plan { id, home, home_slot, .. } = *plan;
        let abort = ClientOperation::LookUp { id, places: vec![home], home_slot, settle: Some(cause) };
        let (decision, receipt) = match self.ask(abort, until, trace).await.map_err(unknown_outcome)? {
            Reply::State { state: TransactionState::Decided(decision), receipt } => (decision, receipt),
            Reply::State { state: TransactionState::Expired, .. } => return Err(RequestError::OutcomeExpired),
            other => return Err(unexpected_reply(&other)),
        };

        match decision {
            Decision::Committed { fingerprint, parts } if fingerprint == plan.fingerprint => {
                let receipts = self.current_receipts(plan, receipt, until).await.map_err(unknown_outcome)?;
                // The prepares, the refusal of the home group, and the request for the abort.
                let rounds = 3;
                Ok(Reply::Committed { parts, receipts, rounds, as_planned: false })
            }
            Decision::Committed { .. } => Err(RequestError::TransactionIdReused { id }),
            Decision::Aborted(AbortCause::ConditionFailed { group, condition, current }) => {
                Ok(Reply::ConditionFailed { group, condition, current, receipts: vec![receipt] })
            }
            Decision::Aborted(cause) => Err(RequestError::aborted(id, cause)),
        }
    }

    /// Returns receipts that cover the writes of an earlier request. The other participants have no record of the
    /// client's id, so each answers the lookup with a linearizable read.
    async fn current_receipts(
        &self,
        plan: &Plan,
        of_home: Receipt,
        until: Instant,
    ) -> Result<Vec<Receipt>, RequestError> {
        let groups = self.groups();
        let time_left = until.saturating_duration_since(Instant::now());
        let look_up = Operation::Transaction(TransactionOperation::LookUp(plan.id));
        let others = plan.parts.iter().filter(|planned| planned.participant.group != of_home.group);
        let lookups = others.map(|planned| groups.ask(planned.participant, look_up.clone(), time_left));

        let answers = try_join_all(lookups).await?;
        Ok(answers.into_iter().map(|answered| answered.receipt).chain([of_home]).collect())
    }
}

/// Returns the cause with which a failed internal attempt aborts the client's id. Returns `None` after a commit, and
/// after an error that leaves the client's id undecided, such as an overload.
fn cause_of_failure(reply: &Result<Reply, RequestError>, home: GroupId) -> Option<AbortCause> {
    match *reply {
        Ok(Reply::ConditionFailed { group, condition, current, .. }) => {
            Some(AbortCause::ConditionFailed { group, condition, current })
        }
        Err(RequestError::Aborted { cause, .. }) => Some(cause),
        Err(RequestError::NotIncremented { overflow }) => Some(AbortCause::NotIncremented { overflow }),
        Err(RequestError::Unknown { .. } | RequestError::DeadlineExceeded | RequestError::OutcomeExpired) => {
            Some(AbortCause::OutOfTime)
        }
        // The error tells the client that nothing was applied, which holds only once its id is aborted.
        Err(ref error) if is_final(error) => Some(AbortCause::NotPrepared { group: home }),
        _ => None,
    }
}

/// Converts an error after which an internal attempt of any request may have committed.
fn unknown_outcome(error: RequestError) -> RequestError {
    match error {
        RequestError::Unknown { .. } => error,
        other => RequestError::Unknown { reason: format!("cannot confirm the outcome ({})", other.code()) },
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
