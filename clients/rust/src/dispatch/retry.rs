//! The decision table for one request: what to do after each failed attempt. It does no I/O.
//!
//! The router already retries within the deadline that it receives. The client retries after failures that a router
//! cannot handle: unreachable routers, broken connections and overload. All attempts of a write carry the same
//! idempotency key.
//!
//! Once an attempt of a write may have been applied, the outcome stays unknown despite later errors. Only a successful
//! response or an abort of the transaction settles the outcome. Before the client repeats such a write, it consults
//! [`crate::dispatch::repeats`].
//!
//! | Failure | Another attempt | A write is then in doubt |
//! | --- | --- | --- |
//! | not sent | yes | no |
//! | response lost | yes | yes |
//! | rejected for a temporary reason | yes | no |
//! | rejected otherwise | no | no |
//!
//! [`crate::connection::routers`] chooses the router of each attempt.

use crate::values::error::Error;
use fulcrum_api::trace::{Span, SpanError};
use fulcrum_types::{AttemptError, ErrorAction, RequestError};

/// An error names at most this many causes of earlier attempts.
const CAUSES_MAX: usize = 3;

/// What to do after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Try again after a pause.
    Again,
    /// Stop and return this result.
    Fail(FinalError),
}

/// The final result of a failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FinalError {
    /// The request was rejected. Nothing was applied.
    Rejected(RequestError),
    /// The request may have been applied.
    Unknown(String),
    /// No router answered.
    Unreachable(String),
}

impl FinalError {
    /// Ends the span of a call that has failed with this error.
    pub(crate) fn end_span(&self, span: Span) {
        let (code, reason) = match self {
            FinalError::Rejected(error) => return span.end(Some(error)),
            FinalError::Unknown(reason) => ("UNKNOWN", reason),
            FinalError::Unreachable(reason) => ("UNREACHABLE", reason),
        };
        let reason = reason.clone();
        span.end_with_error(SpanError { code, reason });
    }
}

impl From<FinalError> for Error {
    fn from(error: FinalError) -> Self {
        match error {
            FinalError::Rejected(error) => Error::Request(error),
            FinalError::Unknown(reason) => Error::Request(RequestError::Unknown { reason }),
            FinalError::Unreachable(reason) => Error::Unreachable { reason },
        }
    }
}

/// The state of one request over all its attempts.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    is_write: bool,
    /// Whether to stop at the first error or lost response. The caller then decides about further attempts.
    is_single_use: bool,
    /// Whether an earlier attempt may have been applied.
    in_doubt: bool,
    failures: u32,
    /// The box keeps the many requests without a failure small.
    last_failure: Option<Box<AttemptError>>,
    /// The first distinct reasons of failures. The last attempt often just times out, which hides the real cause.
    causes: Vec<String>,
}

impl Retries {
    /// Creates the state for a request that changes nothing, or whose repetition has the same effect.
    pub(crate) fn for_read() -> Self {
        Self::default()
    }

    /// Creates the state for a request whose outcome is unknown if its response is lost.
    pub(crate) fn for_write() -> Self {
        Self { is_write: true, ..Self::default() }
    }

    /// Creates the state for a request that is sent at most once, such as a cut request. Each attempt is expensive for
    /// the cluster, and the request's id is single-use. The client retries only attempts that could not be sent.
    pub(crate) fn once() -> Self {
        Self { is_single_use: true, ..Self::default() }
    }

    /// Forgets all failures, after a stream has made progress.
    pub(crate) fn reset(&mut self) {
        *self = Self { is_write: self.is_write, is_single_use: self.is_single_use, ..Self::default() };
    }

    /// The number of failed attempts.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether an earlier attempt of the write may have been applied.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Records a failed attempt, and decides what follows.
    pub(crate) fn record_failure(&mut self, failure: AttemptError) -> RetryDecision {
        self.failures += 1;

        // A router that has lost a node's response reports `Unknown`. For the client, that is a lost response too.
        let failure = match failure {
            AttemptError::Rejected(RequestError::Unknown { reason }) => AttemptError::Lost(reason),
            other => other,
        };

        let decision = match &failure {
            AttemptError::NotSent(_) => RetryDecision::Again,
            AttemptError::Lost(reason) if self.is_single_use => {
                RetryDecision::Fail(FinalError::Unknown(reason.clone()))
            }
            AttemptError::Lost(_) => {
                self.in_doubt |= self.is_write;
                RetryDecision::Again
            }
            AttemptError::Rejected(error) if !self.is_single_use && is_worth_repeating(error) => RetryDecision::Again,
            AttemptError::Rejected(error) => RetryDecision::Fail(self.final_rejection(error)),
        };

        // A final error is reported by itself, so only the retried ones are kept as causes.
        if decision == RetryDecision::Again {
            self.record_cause(&failure);
        }
        self.last_failure = Some(Box::new(failure));
        decision
    }

    /// Records the failure of the last attempt that the deadline allows, and returns the result.
    ///
    /// That attempt can begin too late for a response. A read then reports the rejection that made it try again.
    pub(crate) fn record_last_failure(&mut self, failure: AttemptError) -> FinalError {
        let was_rejected = matches!(self.last_failure.as_deref(), Some(AttemptError::Rejected(_)));
        let has_response = matches!(failure, AttemptError::Rejected(_));
        if was_rejected && !has_response && !self.is_write {
            return self.last_error();
        }

        match self.record_failure(failure) {
            RetryDecision::Fail(error) => error,
            RetryDecision::Again => self.last_error(),
        }
    }

    fn record_cause(&mut self, failure: &AttemptError) {
        let cause = match failure {
            AttemptError::NotSent(reason) | AttemptError::Lost(reason) => reason.clone(),
            AttemptError::Rejected(error) => error.why(),
        };
        if self.causes.len() < CAUSES_MAX && !self.causes.contains(&cause) {
            self.causes.push(cause);
        }
    }

    /// Appends the causes of earlier attempts to the reason of the last one.
    fn with_causes(&self, reason: &str) -> String {
        let earlier = self.causes.iter().filter(|cause| !reason.contains(*cause));
        earlier.fold(reason.to_owned(), |text, cause| format!("{text}; earlier attempt: {cause}"))
    }

    /// The result to return if the client stops retrying, usually because the deadline has passed.
    pub(crate) fn last_error(&self) -> FinalError {
        match self.last_failure.as_deref() {
            Some(AttemptError::Rejected(error)) => self.final_rejection(error),
            Some(AttemptError::Lost(reason) | AttemptError::NotSent(reason)) => {
                let reason = self.with_causes(reason);
                if self.in_doubt { FinalError::Unknown(reason) } else { FinalError::Unreachable(reason) }
            }
            None => FinalError::Rejected(RequestError::DeadlineExceeded),
        }
    }

    /// Converts a rejection that ends the request. It must not claim "not applied" for a write that is in doubt.
    pub(crate) fn final_rejection(&self, error: &RequestError) -> FinalError {
        // These errors are stored outcomes, so they also hold for earlier attempts whose responses were lost.
        let is_outcome = matches!(error, RequestError::Aborted { .. } | RequestError::NotIncremented { .. });
        if self.in_doubt && !is_outcome {
            let reason = format!("an earlier attempt received no response; the last attempt failed: {}", error.why());
            return FinalError::Unknown(self.with_causes(&reason));
        }
        FinalError::Rejected(error.clone())
    }
}

/// Whether to retry after this error. The servers have already waited for missing replicas, so the errors that report
/// them are final.
fn is_worth_repeating(error: &RequestError) -> bool {
    let replicas_missing = matches!(
        error,
        RequestError::NotEnoughReplicas { .. }
            | RequestError::NoMajority { .. }
            | RequestError::AwaitsNodes { .. }
            | RequestError::NoQuorum { .. }
    );
    !replicas_missing && matches!(error.action(), ErrorAction::Retry | ErrorAction::Redirect)
}

/// Describes a failed attempt for the span of its call.
pub(crate) fn describe_failure(failure: &AttemptError) -> String {
    match failure {
        AttemptError::Rejected(error) => format!("attempt failed: {error}"),
        AttemptError::NotSent(reason) => format!("attempt failed: not sent: {reason}"),
        AttemptError::Lost(reason) => format!("attempt failed: no response: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{AbortCause, GroupId, TransactionId};

    const AGAIN: RetryDecision = RetryDecision::Again;

    fn lost() -> AttemptError {
        AttemptError::Lost("reset".into())
    }

    #[test]
    fn an_attempt_that_the_deadline_ends_hides_no_rejection_of_a_read() {
        let result = |mut retries: Retries| {
            assert_eq!(retries.record_failure(AttemptError::Rejected(RequestError::NotReady)), AGAIN);
            retries.record_last_failure(lost())
        };
        assert_eq!(result(Retries::for_read()), FinalError::Rejected(RequestError::NotReady));
        assert!(matches!(result(Retries::for_write()), FinalError::Unknown(_)));
    }

    #[test]
    fn a_single_use_request_is_not_retried_after_it_was_sent() {
        let mut cut = Retries::once();
        assert_eq!(cut.record_failure(AttemptError::NotSent("no route".into())), AGAIN);
        let unknown = FinalError::Unknown("reset".into());
        assert_eq!(cut.record_failure(lost()), RetryDecision::Fail(unknown));
        let mut cut = Retries::once();
        let rejected = FinalError::Rejected(RequestError::NotReady);
        assert_eq!(cut.record_failure(AttemptError::Rejected(RequestError::NotReady)), RetryDecision::Fail(rejected));
    }

    #[test]
    fn a_read_with_a_lost_response_is_not_in_doubt() {
        let mut read = Retries::for_read();
        assert_eq!(read.record_failure(lost()), AGAIN);
        let error = RequestError::UnknownKeyspace { keyspace: "x".into() };
        assert_eq!(
            read.record_failure(AttemptError::Rejected(error.clone())),
            RetryDecision::Fail(FinalError::Rejected(error))
        );
    }

    #[test]
    fn a_write_with_a_lost_response_stays_in_doubt_after_later_errors() {
        let mut write = Retries::for_write();
        assert_eq!(write.record_failure(AttemptError::NotSent("connection refused".into())), AGAIN);
        assert!(!write.in_doubt);
        assert_eq!(write.record_failure(lost()), AGAIN);
        assert_eq!(write.record_failure(AttemptError::Rejected(RequestError::Overloaded)), AGAIN);
        assert!(matches!(write.last_error(), FinalError::Unknown(_)));
        let decision = write.record_failure(AttemptError::Rejected(RequestError::OutcomeExpired));
        assert!(matches!(decision, RetryDecision::Fail(FinalError::Unknown(_))), "{decision:?}");
    }

    #[test]
    fn an_abort_settles_a_transaction_in_doubt() {
        let mut commit = Retries::for_write();
        commit.record_failure(lost());
        let aborted = RequestError::Aborted { id: TransactionId::default(), cause: AbortCause::Abandoned };
        let decision = commit.record_failure(AttemptError::Rejected(aborted.clone()));
        assert_eq!(decision, RetryDecision::Fail(FinalError::Rejected(aborted)));
    }

    #[test]
    fn the_error_action_decides_whether_to_retry() {
        let after = |error| Retries::for_write().record_failure(AttemptError::Rejected(error));
        assert_eq!(after(RequestError::NotReady), AGAIN);
        assert_eq!(after(RequestError::DeadlineExceeded), AGAIN);
        assert_eq!(after(RequestError::Stopped { reason: "r".into() }), AGAIN);
        assert_eq!(after(RequestError::Unknown { reason: "r".into() }), AGAIN);
        for permanent in [
            RequestError::NotEnoughReplicas { have: 1, need: 2 },
            RequestError::NoMajority { group: GroupId(4), have: 1, need: 2 },
            RequestError::NoDataLeft,
            RequestError::Invalid { reason: "r".into() },
        ] {
            assert_eq!(after(permanent.clone()), RetryDecision::Fail(FinalError::Rejected(permanent)));
        }
    }

    #[test]
    fn a_single_use_request_is_retried_only_if_it_was_not_sent() {
        let mut cut = Retries::once();
        assert_eq!(cut.record_failure(AttemptError::NotSent("no route".into())), AGAIN);
        let error = RequestError::Unreachable { reason: "group 1 was not paused".into() };
        let reported = RetryDecision::Fail(FinalError::Rejected(error.clone()));
        assert_eq!(cut.record_failure(AttemptError::Rejected(error)), reported);
    }

    #[test]
    fn an_unknown_outcome_names_the_first_cause() {
        let mut write = Retries::for_write();
        write.record_failure(lost());
        for _ in 0..3 {
            write.record_failure(AttemptError::Lost("no response".into()));
        }
        assert_eq!(write.last_error(), FinalError::Unknown("no response; earlier attempt: reset".into()));
    }

    #[test]
    fn an_expired_deadline_reports_the_last_failure() {
        let mut read = Retries::for_read();
        assert_eq!(read.last_error(), FinalError::Rejected(RequestError::DeadlineExceeded));
        read.record_failure(AttemptError::NotSent("no route".into()));
        assert_eq!(read.last_error(), FinalError::Unreachable("no route".into()));
        read.record_failure(AttemptError::Lost("no response".into()));
        let reported = "no response; earlier attempt: no route";
        assert_eq!(
            read.last_error(),
            FinalError::Unreachable(reported.into()),
            "includes why an earlier attempt could not connect"
        );
        read.record_failure(AttemptError::Rejected(RequestError::Fenced));
        assert_eq!(read.last_error(), FinalError::Rejected(RequestError::Fenced));
    }

    /// All four packages must agree with this table.
    #[tokio::test(start_paused = true)]
    async fn each_error_has_the_effects_in_the_shared_table() {
        use crate::connection::{config::Config, routers::Routers};
        use fulcrum_api::wire::{status, v1};

        let table: Vec<serde_json::Value> = serde_json::from_str(include_str!("../../../retries.json")).unwrap();
        for row in table {
            let action = v1::ErrorAction::from_str_name(&format!("ERROR_ACTION_{}", row["action"].as_str().unwrap()));
            let error = status::error_from_wire(v1::Error {
                code: row["code"].as_str().unwrap().into(),
                action: action.unwrap().into(),
                abort: Some(fulcrum_types::AbortCause::Abandoned.into()),
                ..Default::default()
            });
            assert_eq!(Some(status::error_to_wire(&error).action()), action, "{row}");
            let failure = AttemptError::Rejected(error);

            let mut write = Retries::for_write();
            assert_eq!(row["retried"], write.record_failure(failure.clone()) == RetryDecision::Again, "{row}");
            assert_eq!(row["in_doubt"], write.is_in_doubt(), "{row}");

            let leaves = async |has_other_failed| {
                let routers = Routers::new(&Config::new("127.0.0.1:1").or("127.0.0.1:2")).unwrap();
                let until = tokio::time::Instant::now() + crate::timers::DEFAULT_DEADLINE;
                if has_other_failed {
                    routers.observe_failure(routers.choose(), &AttemptError::NotSent("refused".into()), until);
                    tokio::time::sleep(crate::timers::CONNECTION_AGE_MIN).await;
                }
                let router = routers.choose();
                routers.observe_failure(router, &failure, until);
                routers.choose() != router
            };
            assert_eq!(leaves(false).await, row["leaves"] != "never", "{row}");
            assert_eq!(leaves(true).await, row["leaves"] == "always", "{row}");
        }
    }
}
