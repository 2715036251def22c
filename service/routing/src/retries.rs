//! Sends one request to a group until it is answered, fails with a final error, or its deadline passes.
//!
//! [`Attempts`] decides each step without I/O. [`StreamedGroupClient::run_from`] performs the steps: it sends,
//! pauses or fails. Before it sends a read, it obtains an [`Allowance`], which is the memory for the response.

use crate::backends::{Attempt, Outcome};
use crate::{AttemptError, Attempts, Next, RequestKind, RoutedRequest, RoutingView, StreamedGroupClient};
use fulcrum_api::wire::shard::Reply;
use fulcrum_server::pools::{Account, Allowance};
use fulcrum_types::{GroupId, Level, NodeId, RequestError};
use std::time::Duration;
use tokio::time::Instant;

impl StreamedGroupClient {
    /// Tells `attempts` which replicas are suspected or too stale now.
    fn avoid_bad_replicas(&self, group: GroupId, kind: RequestKind, view: &RoutingView, attempts: &mut Attempts) {
        if matches!(kind, RequestKind::Read(_)) || view.map.is_leaderless(group) {
            attempts.avoid(view.nodes.suspects(view.map.replicas(group)));
            attempts.avoid_stale(|bound| self.table.stale_replicas(group, bound));
        }
    }

    /// Returns the node that a request of this kind would ask first.
    pub fn first_node(&self, view: &RoutingView, group: GroupId, kind: RequestKind, rotation: u64) -> Option<NodeId> {
        // A scan calls this method for every group, so the common case needs no retry state.
        if kind == RequestKind::ReadAtPrimary(Level::Linearizable) {
            return view.primary(group).map(|primary| primary.node);
        }

        let mut attempts = Attempts::new(group, kind, rotation);
        self.avoid_bad_replicas(group, kind, view, &mut attempts);
        if let Next::Send(node) = attempts.next(view) { Some(node) } else { None }
    }

    /// Returns the first step, or the step after a pause.
    pub fn next_step(&self, request: &RoutedRequest, view: &RoutingView, attempts: &mut Attempts) -> Next {
        self.avoid_bad_replicas(request.group, request.kind, view, attempts);
        attempts.next(view)
    }

    /// Returns the step after a failed attempt, and records what the failure shows about the replica.
    pub(crate) fn step_after_failure(
        &self,
        request: &RoutedRequest,
        attempts: &mut Attempts,
        node: NodeId,
        failure: AttemptError,
        spent: Duration,
    ) -> Next {
        // The error of a node scan can belong to any of its groups.
        if let AttemptError::Rejected(error) = &failure
            && request.only_node.is_none()
        {
            self.table.learn_staleness(request.group, node, error);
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
        self.avoid_bad_replicas(request.group, request.kind, &view, attempts);
        attempts.after(&*view, node, failure, spent)
    }

    /// Sends and retries the request until it succeeds, fails with a final error or reaches its deadline. The current
    /// [`Account`] pays for the response.
    ///
    /// # Errors
    /// The request failed with an error that is not retried, or its deadline passed. `WrongGroup` means that the
    /// request [has moved](super::has_moved). An earlier attempt may then have been applied: check
    /// [`Attempts::is_in_doubt`].
    pub async fn run(
        &self,
        request: &RoutedRequest,
        attempts: &mut Attempts,
        started: Instant,
    ) -> Result<Reply, RequestError> {
        let first = self.next_step(request, &self.table.view(), attempts);
        self.run_from(request, first, attempts, started, |_| {}).await
    }

    /// Like [`Self::run`], but starts with the step `next`, and shows each failed attempt to `on_failure`.
    ///
    /// # Errors
    /// See [`Self::run`].
    pub async fn run_from(
        &self,
        request: &RoutedRequest,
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
                self.check_owner(request)?;
            }

            next = match next {
                Next::Send(_) if Instant::now() >= request.until || account.is_evicted() => {
                    return Err(attempts.out_of_time());
                }
                Next::Send(node) => {
                    let allowance = allowance(request, &account, attempts).await?;
                    match self.send(request, attempts, node, allowance).await {
                        Ok(reply) => {
                            self.table.learn_primary(&reply.receipt);
                            return Ok(reply);
                        }
                        Err(failure) => {
                            on_failure(&failure);
                            self.step_after_failure(request, attempts, node, failure, started.elapsed())
                        }
                    }
                }
                Next::Pause(pause) if Instant::now() + pause >= request.until => return Err(attempts.out_of_time()),
                Next::Pause(pause) => {
                    // A new map or primary ends the pause early.
                    let _ = tokio::time::timeout(pause, changes.changed()).await;
                    self.next_step(request, &self.table.view(), attempts)
                }
                Next::Fail(error) => return Err(error),
            };
        }
    }

    /// Fails if the current map assigns a slot of the request to another group.
    fn check_owner(&self, request: &RoutedRequest) -> Result<(), RequestError> {
        let view = self.table.view();
        if request.has_moved(&view) {
            return Err(RequestError::WrongGroup { map_version: view.map.version() });
        }
        Ok(())
    }

    /// Makes one attempt.
    async fn send(
        &self,
        request: &RoutedRequest,
        attempts: &Attempts,
        node: NodeId,
        allowance: Option<Allowance>,
    ) -> Outcome {
        let view = self.table.view();
        let mut attempt = Attempt::new(request, attempts, &view.map, Instant::now());
        if request.only_node.is_none() && view.primary(request.group).is_some_and(|primary| primary.node != node) {
            attempt.leave_on_silence(request);
        }
        self.backends.call(&view, node, request, attempt, allowance).await
    }
}

/// Returns the allowance for the next attempt. Waits for it if a node has named the size of the response.
async fn allowance(
    request: &RoutedRequest,
    account: &Account,
    attempts: &Attempts,
) -> Result<Option<Allowance>, RequestError> {
    let Some(bytes) = attempts.needed_bytes() else {
        return Ok(account.guess_allowance(&request.operation));
    };
    let reserved = tokio::time::timeout_at(request.until, account.allowance(&request.operation, bytes)).await;
    reserved.unwrap_or(Err(RequestError::Overloaded))
}
