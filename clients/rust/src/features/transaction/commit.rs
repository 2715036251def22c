//! Sends a commit until its outcome is known.
//!
//! Every step of a commit is idempotent. If a response is lost, the client sends the commit again with the same id and
//! contents, to any router. If no response arrives in time, the client looks up the outcome. This lookup settles the
//! transaction: if it is still undecided, it is aborted.

use crate::dispatch::client_inner::ClientInner;
use crate::dispatch::history::CallHistory;
use crate::dispatch::mirrors::WriteNotice;
use crate::dispatch::retry::{FinalError, Retries};
use crate::timers::{LONGEST_PAUSE, SETTLE_RESERVE};
use crate::values::answer::check_count;
use crate::values::error::Error;
use crate::values::session::Session;
use crate::values::unfinished::UnfinishedTransaction;
use fulcrum_api::wire::v1;
use fulcrum_types::{
    AbortCause, ClientId, CommitOutcome, CommitRequest, Committed, CommittedPart, ErrorAction, OutcomeResponse,
    Receipt, RequestError, TransactionOutcome,
};
use tokio::time::Instant;

/// The reason reported when an outcome lookup confirms a commit, but the session lacks the receipts of some groups.
const RECEIPTS_MISSING: &str =
    "the transaction is committed, but receipts from some groups are missing, so the session could read stale data";

/// Why an attempt did not commit.
pub(super) enum CommitError {
    /// Nothing was or will be applied. Another attempt may commit.
    Retryable(RequestError),
    /// The attempt was not applied and could be retried, but no time is left for another attempt.
    TooLate(RequestError),
    /// The client must not run the transaction again on its own.
    Final(Error),
}

impl CommitError {
    fn unknown(transaction: UnfinishedTransaction, reason: String) -> Self {
        CommitError::Final(Error::UnknownTransaction { reason, transaction })
    }

    fn may_be_applied(&self) -> bool {
        matches!(self, CommitError::Final(error) if !error.nothing_applied())
    }
}

impl From<Error> for CommitError {
    fn from(error: Error) -> Self {
        match error {
            Error::Request(error) if may_commit_anew(&error) => CommitError::Retryable(error),
            // Only a transaction without writes gets `OutcomeExpired` here, so a retry is safe. For a transaction with
            // writes, `send_commit` reports an unknown outcome instead.
            Error::Request(error @ RequestError::OutcomeExpired) => CommitError::Retryable(error),
            other => CommitError::Final(other),
        }
    }
}

/// Whether a new attempt may commit after this error. An abort with `AbortCause::Client` counts as retryable. Only this
/// client knows the transaction id, so its own outcome lookup must have caused that abort.
fn may_commit_anew(error: &RequestError) -> bool {
    let is_own_abort = matches!(error, RequestError::Aborted { cause: AbortCause::Client, .. });
    is_own_abort || error.action() == ErrorAction::RestartTransaction
}

impl ClientInner {
    /// Commits a transaction, and settles it if the response is lost.
    pub(super) async fn commit(
        &self,
        request: CommitRequest,
        until: Instant,
        history: &CallHistory,
        session: Option<&Session>,
    ) -> Result<Committed, CommitError> {
        history.use_keyspaces(request.writes.iter().map(|write| &write.keyspace));
        history.use_keyspaces(request.conditions.iter().map(|condition| &condition.keyspace));

        let unfinished = UnfinishedTransaction::of(&request);
        let request = v1::CommitRequest::from(request);
        let notice = WriteNotice::new(|| {
            for v1::commit_request::KeyWrite { keyspace, write } in &request.writes {
                write.iter().for_each(|write| self.mirrors.note_listed_write(keyspace, write));
            }
        });
        let result = self.send_and_settle(&request, unfinished, until, history, session).await;
        notice.end(result.as_ref().err().is_none_or(CommitError::may_be_applied));
        result
    }

    async fn send_and_settle(
        &self,
        request: &v1::CommitRequest,
        unfinished: UnfinishedTransaction,
        until: Instant,
        history: &CallHistory,
        session: Option<&Session>,
    ) -> Result<Committed, CommitError> {
        let send_until = if request.writes.is_empty() { until } else { before_settle_reserve(until) };
        let reason = match self.send_commit(request, send_until, history).await {
            Ok(committed) => return Ok(committed),
            Err(CommitSendError::Rejected(error)) => return Err(error.into()),
            Err(CommitSendError::Unknown(reason)) => reason,
        };

        // The outcome is unknown. The lookup finds the decision, or aborts the transaction.
        let settle = true;
        let Ok(OutcomeResponse { outcome, receipt }) = self.outcome_of(unfinished.request(settle), until).await else {
            return Err(CommitError::unknown(unfinished, reason));
        };

        // The lookup does not return the versions, all receipts, or the key whose condition failed. A repeated commit
        // returns these details.
        let lacks_details = matches!(
            outcome,
            TransactionOutcome::Committed(_) | TransactionOutcome::Aborted(AbortCause::ConditionFailed { .. })
        );
        if lacks_details && let Ok(committed) = self.send_commit(request, until, history).await {
            return Ok(committed);
        }

        match outcome {
            // The lookup has only the home group's receipt, but a session needs those of all groups.
            TransactionOutcome::Committed(parts) if session.is_some() && parts.len() > 1 => {
                Err(CommitError::unknown(unfinished, RECEIPTS_MISSING.into()))
            }
            TransactionOutcome::Committed(parts) => Ok(committed_without_details(&parts, request, receipt)),
            TransactionOutcome::Aborted(cause) => {
                Err(settled_abort(RequestError::aborted(unfinished.id(), cause), send_until))
            }
            TransactionOutcome::Undecided | TransactionOutcome::NotSeen | TransactionOutcome::Expired => {
                Err(CommitError::unknown(unfinished, reason))
            }
        }
    }

    /// Sends a commit, with retries under the same id.
    async fn send_commit(
        &self,
        request: &v1::CommitRequest,
        until: Instant,
        history: &CallHistory,
    ) -> Result<Committed, CommitSendError> {
        let writes = request.writes.len();
        let client = ClientId(request.id.unwrap_or_default().client);
        let retries = if writes > 0 { Retries::for_write() } else { Retries::for_read() };

        let answer = match self.call_with(request, until, retries, history).await {
            Ok(answer) => answer,
            Err(FinalError::Unknown(reason)) => return Err(CommitSendError::Unknown(reason)),
            // For a commit with writes, `OutcomeExpired` does not prove that nothing was applied. The transaction may
            // have committed, and its record may have expired since.
            Err(FinalError::Rejected(error @ RequestError::OutcomeExpired)) if writes > 0 => {
                self.current_id.retire(client);
                return Err(CommitSendError::Unknown(error.to_string()));
            }
            Err(final_error) => return Err(CommitSendError::Rejected(final_error.into())),
        };
        committed_from_wire(answer, writes).map_err(CommitSendError::Rejected)
    }

    /// Looks up the outcome of a transaction. If `request.settle` is set, the lookup aborts a transaction that is still
    /// undecided.
    pub(super) async fn outcome_of(
        &self,
        request: v1::TransactionOutcomeRequest,
        until: Instant,
    ) -> Result<OutcomeResponse, Error> {
        let retries = if request.settle { Retries::for_write() } else { Retries::for_read() };
        let answer = self.call_with(&request, until, retries, &CallHistory::new()).await?;
        Ok(answer.try_into()?)
    }
}

/// Why a commit got no definite response.
enum CommitSendError {
    /// The transaction may have committed.
    Unknown(String),
    /// The commit was rejected, or the response is invalid.
    Rejected(Error),
}

/// Converts an abort that the lookup has found or caused.
///
/// The retries of a commit stop up to one pause before `send_until`. An attempt that begins then would reserve only a
/// quarter of the remaining time for its own lookup, and could turn this certain abort into an unknown outcome.
fn settled_abort(abort: RequestError, send_until: Instant) -> CommitError {
    let is_late = Instant::now() + LONGEST_PAUSE >= send_until;
    match CommitError::from(Error::Request(abort)) {
        CommitError::Retryable(error) if is_late => CommitError::TooLate(error),
        error => error,
    }
}

/// Decodes the response to a commit with this number of writes.
fn committed_from_wire(answer: v1::CommitResponse, writes: usize) -> Result<Committed, Error> {
    let committed = Committed::try_from(answer)?;
    // The response to a repeated commit has no versions if a group has split since the first one.
    if let CommitOutcome::Committed { versions, .. } = &committed.outcome
        && !versions.is_empty()
    {
        check_count("versions", versions.len(), writes)?;
    }
    Ok(committed)
}

/// The result of a commit that only a lookup has confirmed. It has only the home group's receipt, and versions only if
/// no other group took part.
fn committed_without_details(parts: &[CommittedPart], request: &v1::CommitRequest, receipt: Receipt) -> Committed {
    let versions = if let [only] = parts { vec![only.version; request.writes.len()] } else { Vec::new() };
    let appended_keys = CommitRequest::try_from(request.clone()).map(|request| request.appended_keys(parts));
    let appended_keys = appended_keys.expect("the groups have accepted the request");
    let outcome = CommitOutcome::Committed { versions, rounds: 0, appended_keys };
    let receipts = vec![receipt];
    Committed { outcome, receipts }
}

/// Returns the deadline for sending a commit. It leaves time for a lookup before `until`.
fn before_settle_reserve(until: Instant) -> Instant {
    let left = until.saturating_duration_since(Instant::now());
    until - (left / 4).min(SETTLE_RESERVE)
}
