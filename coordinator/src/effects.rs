//! Executes the core's effects. No other module performs I/O for the core.
//!
//! The core is the pure state machine of two-phase commit. It asks for three things: a call to a group, a reply to a
//! client, or a record in the metrics and logs. The response to a call returns to the event loop as an [`Event`].

use crate::event::{ClientRequest, Event};
use crate::load::{Load, Work};
use crate::metrics::Metrics;
use crate::traces::Traces;
use foldhash::fast::FixedState;
use fulcrum_api::trace::Span;
use fulcrum_routing::{GroupCall, GroupClient};
use fulcrum_server::pools::Account;
use fulcrum_server::telemetry::in_trace;
use fulcrum_two_phase::{CallId, Effect, Ending, Input, Observation, Reply, RequestId, Status};
use fulcrum_types::{Answered, Mono, Operation, Participant, RequestError, TransactionOperation};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// A client request that waits for its response.
struct WaitingClient {
    reply: oneshot::Sender<Result<Reply, RequestError>>,
    /// Whether the core cancels the request when the client stops waiting.
    ends_with_its_client: bool,
    /// The memory account under which the calls for this request run.
    account: Account,
}

/// Executes effects, and tracks the calls and client requests in flight.
pub(crate) struct Effects {
    groups: Arc<dyn GroupClient>,
    metrics: Arc<Metrics>,
    load: Arc<Load>,
    /// Channel that carries the groups' responses to the event loop. It holds at most one response per call in flight.
    response_sender: mpsc::UnboundedSender<Event>,
    responses: mpsc::UnboundedReceiver<Event>,
    calls_in_flight: usize,
    /// Maximum number of calls in flight. A call to an unresponsive group counts towards this limit until the call's
    /// deadline, even if the core stops waiting earlier.
    calls_max: usize,
    waiters: HashMap<RequestId, WaitingClient, FixedState>,
    traces: Traces,
}

impl Effects {
    pub(crate) fn new(groups: Arc<dyn GroupClient>, metrics: Arc<Metrics>, load: Arc<Load>, calls_max: usize) -> Self {
        let (response_sender, responses) = mpsc::unbounded_channel();
        Self {
            groups,
            metrics,
            load,
            response_sender,
            responses,
            calls_in_flight: 0,
            calls_max,
            waiters: HashMap::default(),
            traces: Traces::default(),
        }
    }

    /// Registers a client that waits for a response, and returns the core's input for its request.
    pub(crate) fn register(&mut self, client_request: ClientRequest) -> Input {
        let ClientRequest { request, operation, deadline, reply, account, trace } = client_request;
        if let Some(trace) = trace {
            self.traces.begin_request(request, &operation, trace);
        }
        let waiter = WaitingClient { reply, ends_with_its_client: operation.ends_with_its_client(), account };
        self.waiters.insert(request, waiter);
        operation.into_input(request, deadline)
    }

    /// Handles a client that stopped waiting. Returns true if the core must cancel the request.
    pub(crate) fn on_client_gone(&mut self, request: RequestId) -> bool {
        let must_cancel = self.waiters.get(&request).is_some_and(|waiter| waiter.ends_with_its_client);
        if must_cancel {
            self.waiters.remove(&request);
            self.traces.cancel_request(request);
        }
        must_cancel
    }

    /// Waits for the next response from a group.
    pub(crate) async fn next_response(&mut self) -> Event {
        match self.responses.recv().await {
            Some(event) => {
                self.calls_in_flight -= 1;
                event
            }
            // The channel cannot close, because `self` holds a sender.
            None => std::future::pending().await,
        }
    }

    /// Updates the metrics of work in flight, and drops expired traces.
    pub(crate) fn report(&mut self, now: Mono, status: Status) {
        self.traces.expire(now);
        let total = self.load.update(Work { status, calls: self.calls_in_flight });
        self.metrics.set_gauges(&total.status, total.calls);
    }

    /// Executes one effect of the core.
    pub(crate) fn run(&mut self, now: Mono, effect: Effect) {
        match effect {
            Effect::Call { call, to, operation, deadline, request } => {
                let span = self.traces.begin_call(to, &operation, request);
                let waiter = request.and_then(|request| self.waiters.get(&request));
                let account = waiter.map(|waiter| waiter.account.clone()).unwrap_or_default();
                account.enter(|| self.call(now, call, to, operation, deadline, span));
            }
            Effect::Reply { request, result } => {
                self.traces.end_request(request, &result);
                if let Some(waiter) = self.waiters.remove(&request) {
                    // Ignore a send error: the client may have stopped waiting.
                    let _ = waiter.reply.send(result);
                }
            }
            Effect::Observed(observation) => self.observe(&observation),
        }
    }

    /// Calls a group in the background. Produces exactly one `Event::Answered`, at the latest shortly after the
    /// deadline.
    fn call(
        &mut self,
        now: Mono,
        call: CallId,
        to: Participant,
        operation: TransactionOperation,
        deadline: Mono,
        span: Span,
    ) {
        let sender = self.response_sender.clone();
        let trace = span.context();
        let respond = move |result: Result<Answered, RequestError>| {
            span.end(result.as_ref().err());
            // Ignore a send error: the event loop may have stopped.
            let _ = sender.send(Event::Answered { call, result });
        };

        self.calls_in_flight += 1;
        if self.calls_in_flight > self.calls_max {
            // The core repeats the call after a pause.
            return respond(Err(RequestError::Overloaded));
        }

        let groups = self.groups.clone();
        let request =
            GroupCall { to, operation: Operation::Transaction(operation), deadline: deadline.since(now), trace };
        groups.submit(request, Box::new(respond));
    }

    /// Records an observation in the metrics, and logs it if it ends a transaction.
    fn observe(&self, observation: &Observation) {
        self.metrics.observe(observation);
        let (Observation::Ended { id, .. } | Observation::TransactionAbandoned { id, .. }) = observation else {
            return;
        };
        in_trace(self.traces.context_of(*id), || log(observation));
    }
}

fn log(observation: &Observation) {
    match observation {
        Observation::Ended { id, how: how @ (Ending::Unknown | Ending::Refused | Ending::Cancelled), .. } => {
            tracing::info!(%id, outcome = how.name(), "commit request failed or was cancelled")
        }
        Observation::Ended { id, how, took, .. } => {
            let cause = if let Ending::Aborted(cause) = how { Some(cause.name()) } else { None };
            let took_us = took.as_micros() as u64;
            tracing::debug!(%id, outcome = how.name(), cause, took_us, "transaction ended");
        }
        Observation::TransactionAbandoned { id, unresolved } => {
            tracing::warn!(%id, unresolved, "abandoned a transaction because participants are not responding; they must resolve it themselves");
        }
        Observation::Passed { .. } | Observation::Committed { .. } | Observation::ReadRestarted { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::FakeGroups;
    use fulcrum_server::metrics::Metrics as Registry;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn a_call_fails_at_its_deadline_and_a_call_above_the_limit_fails_at_once() {
        let metrics = Arc::new(Metrics::new(&Registry::new()));
        let mut effects = Effects::new(FakeGroups::new(false), metrics, Arc::default(), 1);
        for number in 1..=2 {
            let call = Effect::Call {
                call: CallId(number),
                to: Participant::default(),
                operation: TransactionOperation::List { limit: 1 },
                deadline: Mono(0) + Duration::from_secs(1),
                request: None,
            };
            effects.run(Mono(0), call);
        }
        let first = effects.next_response().await;
        let overloaded =
            |event: &Event| matches!(event, Event::Answered { call: CallId(2), result: Err(RequestError::Overloaded) });
        assert!(overloaded(&first), "{first:?}");
        let late = effects.next_response().await;
        let unknown = |event: &Event| {
            matches!(event, Event::Answered { call: CallId(1), result: Err(RequestError::Unknown { .. }) })
        };
        assert!(unknown(&late), "{late:?}");
    }
}
