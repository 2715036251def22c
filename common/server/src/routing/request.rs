//! Sends one request to a group until it is answered, fails with a final error, or its deadline passes.
//!
//! [`Attempts`] decides each step without I/O. [`RoutedRequestRef::run_from`] performs the steps: it sends, pauses or
//! fails. Before it sends a read, it obtains an [`Allowance`], which is the memory for the response.

use super::backends::{Attempt, Backends, OnSilence, Outcome};
use super::{AttemptError, Attempts, Next, RequestKind, RoutingTable, RoutingView, has_moved};
use crate::pools::{Account, Allowance};
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_types::{
    Answered, GroupRequest, MapVersion, NodeId, Operation, Participant, Query, ReadRequest, RequestError, TraceContext,
};
use std::time::Duration;
use tokio::time::Instant;

/// First timeout of an attempt of a request that is safe to retry. It limits the wait for a paused or partitioned node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// The same for a large request. It may be queued behind others of its size, and each retry would lengthen that queue.
const LARGE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);

/// A borrowed request to a group, with its deadline and the means to reach the group.
#[derive(Clone, Copy)]
pub struct RoutedRequestRef<'a> {
    /// The cluster map and the known primaries.
    pub table: &'a RoutingTable,
    /// The connections to the nodes.
    pub backends: &'a Backends,
    /// The group that receives the request.
    pub to: Participant,
    /// The operation to perform.
    pub operation: &'a Operation,
    /// Determines which replicas can serve the request and whether it can be repeated.
    pub kind: RequestKind,
    /// The deadline of the request.
    pub until: Instant,
    /// Whether the shard-node should encode the response as a message of the public API. The router then forwards it to
    /// the client unchanged.
    pub passthrough: bool,
    /// The span that runs the request, if the trace is recorded.
    pub trace: Option<TraceContext>,
}

impl<'a> RoutedRequestRef<'a> {
    /// Creates the next attempt, which starts at `now` and uses the cluster map of the given version.
    #[must_use]
    pub(super) fn attempt(
        &self,
        attempts: &Attempts,
        map_version: MapVersion,
        is_leaderless: bool,
        now: Instant,
    ) -> Attempt<'a> {
        let mut deadline = self.until.saturating_duration_since(now);
        if self.is_retried_after_timeout() {
            let is_large = self.operation.bytes() >= LARGE_BYTES;
            let first_timeout = if is_large { LARGE_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT };
            deadline = deadline.min(attempts.timeout(first_timeout));
        }

        let needs_this_node = !is_leaderless && !self.is_read_at_any_replica();
        let on_silence = if needs_this_node {
            OnSilence::Wait
        } else if self.is_retried_after_timeout() {
            OnSilence::Leave
        } else {
            OnSilence::Suspect
        };

        let Participant { keyspace, group } = self.to;
        let request = GroupRequest { keyspace, group, map_version, deadline, operation: self.operation };
        Attempt { request, passthrough: self.passthrough, give_up: now + deadline, on_silence, trace: self.trace }
    }

    /// Whether an attempt may end before the deadline of the request, so that another one can follow.
    fn is_retried_after_timeout(&self) -> bool {
        // A step of a move can be large, and repeating it would only add load.
        self.kind.may_repeat() && !matches!(self.operation, Operation::Move(_))
    }

    /// Whether this is a get or scan that any replica can serve. The poll of a watch waits on purpose, so its silence
    /// shows no fault.
    fn is_read_at_any_replica(&self) -> bool {
        matches!(self.kind, RequestKind::Read(_))
            && matches!(self.operation, Operation::Read(ReadRequest { query: Query::Get { .. } | Query::Scan(_), .. }))
    }

    /// Tells `attempts` which replicas are suspected or too stale now.
    fn avoid_bad_replicas(&self, view: &RoutingView, attempts: &mut Attempts) {
        if matches!(self.kind, RequestKind::Read(_)) || view.map.is_leaderless(self.to.group) {
            attempts.avoid(self.backends.suspects(view.map.replicas(self.to.group)));
            attempts.avoid_stale(self.table);
        }
    }

    /// Returns the first step, or the step after a pause.
    pub fn next_step(&self, view: &RoutingView, attempts: &mut Attempts) -> Next {
        self.avoid_bad_replicas(view, attempts);
        attempts.next(view)
    }

    /// Returns the step after a failed attempt, and records what the failure shows about the replica.
    pub(super) fn step_after_failure(
        &self,
        attempts: &mut Attempts,
        node: NodeId,
        failure: AttemptError,
        spent: Duration,
    ) -> Next {
        if let AttemptError::Rejected(error) = &failure {
            self.table.learn_staleness(self.to.group, node, error);
        }

        // Retries would use up the time in which the client can still ask another router.
        if let AttemptError::NotSent(reason) = &failure
            && self.backends.contact().is_cut_off()
        {
            let effect = if attempts.is_in_doubt() { "" } else { "; the request was not applied" };
            let reason = format!("{reason}; no other node responds{effect}; see `fulcrum status`");
            return Next::Fail(attempts.finally(RequestError::Unreachable { reason }));
        }

        let view = self.table.view();
        self.avoid_bad_replicas(&view, attempts);
        attempts.after(&view, node, failure, spent)
    }

    /// Sends and retries the request until it succeeds, fails with a final error or reaches its deadline. The current
    /// [`Account`] pays for the response.
    ///
    /// # Errors
    /// The request failed with an error that is not retried, or its deadline passed. `WrongGroup` means that the
    /// request [has moved](has_moved). An earlier attempt may then have been applied: check [`Attempts::is_in_doubt`].
    pub async fn run(&self, attempts: &mut Attempts, started: Instant) -> Result<Reply, RequestError> {
        let first = self.next_step(&self.table.view(), attempts);
        self.run_from(first, attempts, started, |_| {}).await
    }

    /// Like [`Self::run`], but starts with the step `next`, and shows each failed attempt to `on_failure`.
    ///
    /// # Errors
    /// See [`Self::run`].
    pub async fn run_from(
        &self,
        mut next: Next,
        attempts: &mut Attempts,
        started: Instant,
        on_failure: impl Fn(&AttemptError),
    ) -> Result<Reply, RequestError> {
        let mut changes = self.table.changes();
        let account = Account::current();

        loop {
            // Do this before the view is read, so that every later change ends the next pause.
            changes.mark_unchanged();
            if !matches!(next, Next::Fail(_)) {
                self.check_owner()?;
            }

            next = match next {
                Next::Send(_) if Instant::now() >= self.until || account.is_evicted() => {
                    return Err(attempts.out_of_time());
                }
                Next::Send(node) => {
                    let allowance = self.allowance(&account, attempts).await?;
                    match self.send(attempts, node, allowance).await {
                        Ok(reply) => {
                            self.table.learn_primary(&reply);
                            return Ok(reply);
                        }
                        Err(failure) => {
                            on_failure(&failure);
                            self.step_after_failure(attempts, node, failure, started.elapsed())
                        }
                    }
                }
                Next::Pause(pause) if Instant::now() + pause >= self.until => return Err(attempts.out_of_time()),
                Next::Pause(pause) => {
                    // A new map or primary ends the pause early.
                    let _ = tokio::time::timeout(pause, changes.changed()).await;
                    self.next_step(&self.table.view(), attempts)
                }
                Next::Fail(error) => return Err(error),
            };
        }
    }

    /// Fails if the current map assigns a slot of the request to another group.
    fn check_owner(&self) -> Result<(), RequestError> {
        let map = &self.table.view().map;
        if has_moved(map, self.to, self.operation) {
            return Err(RequestError::WrongGroup { map_version: map.version() });
        }
        Ok(())
    }

    /// Returns the allowance for the next attempt. Waits for it if a node has named the size of the response.
    async fn allowance(&self, account: &Account, attempts: &Attempts) -> Result<Option<Allowance>, RequestError> {
        let Some(bytes) = attempts.needed_bytes() else {
            return Ok(account.guess_allowance(self.operation));
        };
        let reserved = tokio::time::timeout_at(self.until, account.allowance(self.operation, bytes)).await;
        reserved.unwrap_or(Err(RequestError::Overloaded))
    }

    /// Makes one attempt.
    async fn send(&self, attempts: &Attempts, node: NodeId, allowance: Option<Allowance>) -> Outcome {
        let view = self.table.view();
        let address = view.map.address(node).ok_or_else(|| not_in_map(node))?;
        let is_leaderless = view.map.is_leaderless(self.to.group);
        let attempt = self.attempt(attempts, view.map.version(), is_leaderless, Instant::now());
        self.backends.call(node, address, attempt, allowance).await
    }
}

/// Creates the error for a node that is not in the cluster map. The request was not sent.
#[must_use]
pub fn not_in_map(node: NodeId) -> AttemptError {
    AttemptError::NotSent(format!("{node} is not in the cluster map"))
}

/// Returns the decoded response.
///
/// # Errors
/// The response is encoded for passthrough to a client, so this server cannot use it.
pub fn into_answer(reply: Reply) -> Result<Answered, RequestError> {
    match reply {
        Reply::Answered(answered) => Ok(*answered),
        Reply::Passthrough { .. } | Reply::PassthroughMany { .. } => Err(RequestError::Unknown {
            reason: "internal error: the shard-node encoded its response for a client, not for this server".into(),
        }),
    }
}
