//! Requests in flight. The first attempt of a request needs no task or timer of its own. If that attempt fails, the
//! request continues in a new task.
//!
//! [`StreamedGroupClient::start`] hands the request to the node's stream, whose task calls `answered` with the result.
//! A success goes straight to the [`RequestOwner`]. After a failure, the new task runs
//! [`StreamedGroupClient::run_from`].

use crate::backends::{Attempt, Outcome, ResponseHandler};
use crate::{AttemptError, Attempts, Next, RoutedRequest, RoutingView, StreamedGroupClient};
use fulcrum_api::wire::shard::Reply;
use fulcrum_server::pools::Account;
use fulcrum_types::{NodeId, RequestError};
use std::time::Duration;
use tokio::time::Instant;

/// Waits for the result of a request in flight, and checks the receipt of its response.
pub trait RequestOwner: Send + Sized + 'static {
    /// Returns the client that has started the request.
    fn groups(&self) -> &StreamedGroupClient;

    /// Returns the account that pays for the response. It is the current one during [`Self::complete`].
    fn account(&self) -> &Account;

    /// Returns the response if its receipt proves the requested guarantees.
    ///
    /// # Errors
    /// The receipt does not prove the requested guarantees.
    fn check(&self, _request: &RoutedRequest, reply: Reply) -> Result<Reply, RequestError> {
        Ok(reply)
    }

    /// Called when the first attempt fails. Does nothing by default.
    fn first_failed(&mut self, _node: NodeId, _failure: &AttemptError) {}

    /// Receives the request back, with its result. `took` is the time since its start. Called exactly once.
    fn complete(self, request: RoutedRequest, result: Result<Reply, RequestError>, attempts: &Attempts, took: Duration);
}

/// A request in flight. It completes when its response arrives.
struct InFlightRequest<O> {
    request: RoutedRequest,
    owner: O,
    attempts: Attempts,
    started: Instant,
}

impl StreamedGroupClient {
    /// Sends a request. Its owner gets the result, at the latest shortly after the deadline.
    pub fn start(
        &self,
        view: &RoutingView,
        now: Instant,
        request: RoutedRequest,
        mut attempts: Attempts,
        owner: impl RequestOwner,
    ) {
        let next = self.next_step(&request, view, &mut attempts);
        let in_flight = Box::new(InFlightRequest { request, owner, attempts, started: now });

        let Next::Send(node) = next else {
            return in_flight.continue_in_task(next);
        };
        if now >= in_flight.request.until {
            let error = in_flight.attempts.out_of_time();
            return in_flight.deliver_result(now, Err(error));
        }

        // The task of the node's stream completes the request from here on.
        let attempt = Attempt::new(&in_flight.request, &in_flight.attempts, &view.map, now);
        let allowance = in_flight.owner.account().guess_allowance(&in_flight.request.operation);
        self.backends.submit(view, node, in_flight, attempt, allowance);
    }
}

impl<O: RequestOwner> ResponseHandler for InFlightRequest<O> {
    fn request(&self) -> &RoutedRequest {
        &self.request
    }

    fn answered(mut self: Box<Self>, outcome: Outcome, now: Instant) {
        let failure = match outcome {
            Ok(reply) => {
                let checked = self.owner.check(&self.request, reply);
                return self.deliver_result(now, checked);
            }
            Err(failure) => failure,
        };

        let node = self.attempts.first_node().expect("only a request that has chosen a node gets an outcome");
        self.owner.first_failed(node, &failure);
        let spent = now.saturating_duration_since(self.started);
        let next = self.owner.groups().step_after_failure(&self.request, &mut self.attempts, node, failure, spent);
        self.continue_in_task(next);
    }
}

impl<O: RequestOwner> InFlightRequest<O> {
    /// Continues in a new task after a failed attempt.
    fn continue_in_task(mut self: Box<Self>, next: Next) {
        self.owner.account().clone().spawn(async move {
            let groups = self.owner.groups();
            let reply = groups.run_from(&self.request, next, &mut self.attempts, self.started, |_| {}).await;
            let result = reply.and_then(|reply| self.owner.check(&self.request, reply));
            self.deliver_result(Instant::now(), result);
        });
    }

    fn deliver_result(self, now: Instant, result: Result<Reply, RequestError>) {
        let took = now.saturating_duration_since(self.started);
        let account = self.owner.account().clone();
        account.enter(|| self.owner.complete(self.request, result, &self.attempts, took));
    }
}
