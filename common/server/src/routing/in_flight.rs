//! Requests in flight. The first attempt of a request needs no task or timer of its own. If that attempt fails, the
//! request continues in a new task.
//!
//! [`InFlightRequest::submit`] hands the request to the node's stream, whose task calls `answered` with the result. A
//! success goes straight to the [`RequestOwner`]. After a failure, the new task runs the retry loop of
//! [`RoutedRequestRef`].

use super::backends::{Attempt, Backends, Outcome, ResponseHandler};
use super::request::not_in_map;
use super::{AttemptError, Attempts, Next, RoutedRequestRef, RoutingView};
use crate::pools::Account;
use fulcrum_api::wire::shard::Reply;
use fulcrum_types::{MapVersion, NodeId, RequestError};
use std::time::Duration;
use tokio::time::Instant;

/// Owns a request in flight, checks the receipt of its response, and receives the result.
pub trait RequestOwner: Send + Sized + 'static {
    /// Returns the request.
    fn request(&self) -> RoutedRequestRef<'_>;

    /// Returns the account that pays for the response. It is the current one during [`Self::complete`].
    fn account(&self) -> &Account;

    /// Returns the response if its receipt proves the requested guarantees.
    ///
    /// # Errors
    /// The receipt does not prove the requested guarantees.
    fn check(&self, reply: Reply) -> Result<Reply, RequestError> {
        Ok(reply)
    }

    /// Called when the first attempt fails. Does nothing by default.
    fn first_failed(&mut self, _node: NodeId, _failure: &AttemptError) {}

    /// Receives the result. `first` is the node of the first attempt, and `took` is the time since the request was
    /// submitted. Called exactly once.
    fn complete(self, result: Result<Reply, RequestError>, attempts: &Attempts, first: NodeId, took: Duration);
}

/// A request in flight. It completes when its response arrives.
pub struct InFlightRequest<O> {
    owner: O,
    attempts: Attempts,
    started: Instant,
    /// The map version of the first attempt.
    map_version: MapVersion,
    /// The node of the first attempt. It keeps the default id if `submit` sends nothing.
    node: NodeId,
    is_leaderless: bool,
}

impl<O: RequestOwner> ResponseHandler for InFlightRequest<O> {
    fn attempt(&self) -> Attempt<'_> {
        let request = self.owner.request();
        request.attempt(&self.attempts, self.map_version, self.is_leaderless, self.started)
    }

    fn answered(mut self: Box<Self>, outcome: Outcome, now: Instant) {
        let failure = match outcome {
            Ok(reply) => {
                let checked = self.owner.check(reply);
                return self.deliver_result(now, checked);
            }
            Err(failure) => failure,
        };

        self.owner.first_failed(self.node, &failure);
        let spent = now.saturating_duration_since(self.started);
        let next = self.owner.request().step_after_failure(&mut self.attempts, self.node, failure, spent);
        self.continue_in_task(next);
    }
}

impl<O: RequestOwner> InFlightRequest<O> {
    /// Sends a request. Its owner gets the result, at the latest shortly after the deadline.
    pub fn submit(backends: &Backends, view: &RoutingView, now: Instant, mut attempts: Attempts, owner: O) {
        let request = owner.request();
        let is_leaderless = view.map.is_leaderless(request.to.group);
        let is_overdue = now >= request.until;
        let next = request.next_step(view, &mut attempts);
        let mut in_flight = Box::new(Self {
            owner,
            attempts,
            started: now,
            map_version: view.map.version(),
            node: NodeId::default(),
            is_leaderless,
        });

        let Next::Send(node) = next else {
            return in_flight.continue_in_task(next);
        };
        if is_overdue {
            let error = in_flight.attempts.out_of_time();
            return in_flight.deliver_result(now, Err(error));
        }

        // The task of the node's stream completes the request from here on.
        in_flight.node = node;
        let allowance = in_flight.owner.account().guess_allowance(in_flight.owner.request().operation);
        match view.map.address(node) {
            Some(address) => backends.submit(node, address, in_flight, allowance),
            None => in_flight.answered(Err(not_in_map(node)), now),
        }
    }

    /// Continues in a new task after a failed attempt.
    fn continue_in_task(mut self: Box<Self>, next: Next) {
        self.owner.account().clone().spawn(async move {
            let request = self.owner.request();
            let reply = request.run_from(next, &mut self.attempts, self.started, |_| {});
            let result = reply.await.and_then(|reply| self.owner.check(reply));
            self.deliver_result(Instant::now(), result);
        });
    }

    fn deliver_result(self, now: Instant, result: Result<Reply, RequestError>) {
        let took = now.saturating_duration_since(self.started);
        let account = self.owner.account().clone();
        account.enter(|| self.owner.complete(result, &self.attempts, self.node, took));
    }
}
