//! The client's side of a request, between its admission and its result.
//!
//! [`StreamedGroupClient`] makes the attempts within one group, and reports that group's result to
//! [`RequestOwner::complete`]. The result decides what happens next:
//!
//! | result of the group | next step | counted in the metrics |
//! | --- | --- | --- |
//! | a child now owns the key of a one-key request | resend to the child, with the same idempotency key | later |
//! | a child now owns some keys of a request | return `WrongGroup`; the caller splits | only the parts |
//! | an error that may concern only one coalesced operation | return it; the caller splits | only the parts |
//! | any other error of a local read | resend to the primary | later |
//! | anything else | return it | now |

use super::admission::Permit;
use super::key_issuer::IdempotencyKeyGuard;
use super::levels::LevelReads;
use super::{Dispatch, RequestCallback, RoutedRequest};
use crate::metrics::CompletedRequest;
use fulcrum_api::trace::{self, Span};
use fulcrum_api::wire::shard::Reply;
use fulcrum_routing::{AttemptError, Attempts, Fallback, RequestOwner, RoutingView, StreamedGroupClient};
use fulcrum_server::fair_queue::{Response, answer_cost};
use fulcrum_server::pools::Account;
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_types::{NodeId, Operation, ReadRequest, RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Waits for the result of a request on behalf of a client, and accounts for it.
pub(super) struct Requester<D> {
    /// Counts the request as in flight, and gives access to the [`Dispatch`].
    permit: Permit,
    /// Pays for the memory of the response.
    account: Account,
    span: Span,
    /// The idempotency key that the router issued if the write had none. It counts as in flight until this is dropped.
    _key_guard: Option<Box<IdempotencyKeyGuard>>,
    /// When the router received the request.
    arrived: Instant,
    /// Time spent in the fair queue, and at the groups that have returned a result.
    time_spent: Duration,
    /// Number of attempts at the groups that have returned a result.
    attempts_made: u32,
    /// The node of the first attempt.
    first_node: Option<NodeId>,
    /// Whether the response has a weaker level than the read asked for.
    is_lowered: bool,
    /// Whether a local read has failed, so that the get needs the primary.
    has_left_backup: bool,
    /// Receives the result, exactly once.
    callback: D,
}

impl<D: RequestCallback> Requester<D> {
    /// Starts the span of the request, and gives a write an idempotency key if it has none.
    pub(super) fn new(
        permit: Permit,
        arrived: Instant,
        request: &mut RoutedRequest,
        parent: Option<TraceContext>,
        callback: D,
    ) -> Self {
        let key_guard = permit.dispatch.key_issuer.add_missing_key(&mut request.operation);
        let mut span = trace::follow(trace::SpanSide::Client, "forward", parent);
        span.set_rpc("fulcrum.internal.v1.Shard/Exchange");
        request.trace = span.context();

        Self {
            permit,
            account: Account::current(),
            span,
            _key_guard: key_guard.map(Box::new),
            arrived,
            time_spent: Duration::ZERO,
            attempts_made: request.failed_attempt.is_some().into(),
            first_node: None,
            is_lowered: false,
            has_left_backup: false,
            callback,
        }
    }

    /// Starts the first attempt. Only a read that accepts several levels needs a task for that.
    pub(super) fn send(self, mut request: RoutedRequest, dispatch: &Dispatch, view: &RoutingView, now: Instant) {
        if !self.has_left_backup {
            dispatch.choose_backup(&mut request, view);
        }
        let attempts = dispatch.new_attempts(&request);
        if let Some(fallback) = request.fallback.clone()
            && let Operation::Read(read) = &request.operation
        {
            let read = read.clone();
            self.account.clone().spawn(self.read_at_best_level(request, read, fallback, now));
        } else {
            dispatch.groups.start(view, now, request, attempts, self);
        }
    }

    /// Like [`Self::send`], for a request that has `waited` in the fair queue.
    pub(super) fn send_after_wait(mut self, request: RoutedRequest, now: Instant, waited: Duration) {
        self.time_spent += waited;
        let dispatch = self.permit.dispatch.clone();
        self.send(request, &dispatch, &dispatch.table.view(), now);
    }

    /// Completes the request with the strongest level that arrives in time.
    async fn read_at_best_level(
        mut self,
        request: RoutedRequest,
        read: ReadRequest,
        fallback: Arc<Fallback>,
        started: Instant,
    ) {
        let dispatch = self.permit.dispatch.clone();
        let plain_reads = dispatch.plain_reads(&request, &read, &fallback);
        let target = fallback.within.map(|within| within.saturating_sub(self.time_spent));
        let mut reads = LevelReads::new(&dispatch, &plain_reads, started, target, request.until);

        let best = reads.run(read.level).await;
        self.is_lowered = best.lowered.is_some();
        self.first_node = reads.first_node();
        self.complete(request, best.result, &best.attempts, started.elapsed());

        // The client has its response. The slower reads still improve the latency estimates.
        reads.await_remaining().await;
    }

    /// Handles a group that has rejected the request because it does not own a slot. `Attempts::finally` turns an error
    /// into `Unknown` if an earlier attempt may have been applied.
    fn on_wrong_group(self, mut request: RoutedRequest, wrong_group: RequestError, attempts: &Attempts) {
        // Only a request for one key can follow its slot. Several keys may now belong to several groups.
        let view = self.permit.dispatch.table.view();
        let has_new_owner = request.follow_slot(&view);
        if has_new_owner {
            request.in_doubt = attempts.is_in_doubt();
            match request.adapt_to_mode() {
                Ok(()) => self.resend(request, &view),
                Err(error) => self.count_and_return(request, Err(attempts.finally(error)), attempts),
            }
        } else if request.has_moved(&view) {
            self.return_to_caller(request, Err(wrong_group), attempts);
        } else {
            self.count_and_return(request, Err(attempts.finally(wrong_group)), attempts);
        }
    }

    /// Starts the request again, after [`RoutedRequest::follow_slot`] has addressed it to the new owner of its slot.
    fn resend(mut self, request: RoutedRequest, view: &RoutingView) {
        let group = request.group;
        self.span.event(|| format!("a split gave the slot to {group}").into());
        let dispatch = self.permit.dispatch.clone();
        self.send(request, &dispatch, view, Instant::now());
    }

    /// Sends a get to the primary, after its local read has failed.
    fn resend_to_primary(mut self, mut request: RoutedRequest) {
        self.has_left_backup = true;
        request.set_backup(None);

        let dispatch = self.permit.dispatch.clone();
        let view = dispatch.table.view();
        request.follow_slot(&view);
        self.send(request, &dispatch, &view, Instant::now());
    }

    /// Counts the request in the metrics, and returns its final result.
    fn count_and_return(self, request: RoutedRequest, result: Result<Reply, RequestError>, attempts: &Attempts) {
        let result = result.map_err(|error| request.retryable_after_mode_change(error));

        let dispatch = &self.permit.dispatch;
        if !dispatch.is_counted {
            return self.return_to_caller(request, result, attempts);
        }

        let sample = CompletedRequest {
            left_zone: attempts.last_node().is_some_and(|node| dispatch.table.view().is_outside_zone(node)),
            is_lowered: self.is_lowered,
            ..CompletedRequest::of(&request, self.attempts_made)
        };
        dispatch.metrics.request(&sample, &result);
        if let Ok(reply) = &result {
            dispatch.metrics.usage().request(&request, (!self.is_lowered).then_some(self.time_spent));
            dispatch.sampler.offer(&request, reply, self.arrived, self.is_lowered);
        }

        self.return_to_caller(request, result, attempts);
    }

    /// Ends the span, releases the permit, and passes the result to the callback.
    fn return_to_caller(self, mut request: RoutedRequest, result: Result<Reply, RequestError>, attempts: &Attempts) {
        let Self { permit, span, callback, .. } = self;
        if span.recorded().is_some() {
            span.set("db.operation.name", request.purpose.name());
            span.set("fulcrum.keyspace", request.keyspace.name.clone());
            span.set_number("fulcrum.group", request.group.number());
            span.set_number("fulcrum.first_node", self.first_node.unwrap_or_default().0);
            span.set_number("fulcrum.attempts", u64::from(self.attempts_made));
        }
        span.end(result.as_ref().err());

        // Release the permit first. The callback may resend the operations, which then need permits of their own.
        let node = attempts.last_node();
        permit.release(result.as_ref().ok().map(|reply| Response { cost: answer_cost(&reply.answer), node }));

        request.in_doubt = attempts.is_in_doubt();
        callback(request, result);
    }
}

impl<D> AsMut<Permit> for Requester<D> {
    fn as_mut(&mut self) -> &mut Permit {
        &mut self.permit
    }
}

impl<D: RequestCallback> RequestOwner for Requester<D> {
    fn groups(&self) -> &StreamedGroupClient {
        &self.permit.dispatch.groups
    }

    fn account(&self) -> &Account {
        &self.account
    }

    fn check(&self, request: &RoutedRequest, reply: Reply) -> Result<Reply, RequestError> {
        self.permit.dispatch.check_receipt(request, reply)
    }

    fn first_failed(&mut self, node: NodeId, failure: &AttemptError) {
        self.span.event(|| match failure {
            AttemptError::Rejected(error) => format!("{node} failed: {error}").into(),
            AttemptError::NotSent(reason) => format!("{node} failed: not sent: {reason}").into(),
            AttemptError::Lost(reason) => format!("{node} failed: no response: {reason}").into(),
        });
    }

    fn complete(
        mut self,
        request: RoutedRequest,
        result: Result<Reply, RequestError>,
        attempts: &Attempts,
        took: Duration,
    ) {
        self.first_node = self.first_node.or(attempts.first_node());
        self.time_spent += took;
        self.attempts_made += attempts.count();

        // If the caller splits the request, the metrics count only its parts.
        if request.must_split(&result) {
            return self.return_to_caller(request, result, attempts);
        }
        if request.kind.is_local() && !self.is_lowered {
            self.permit.dispatch.metrics.local_read(&request, result.as_ref().err());
            if result.is_err() {
                // Dirty keys are normal, so the way to the primary does not count as a retry.
                self.attempts_made -= attempts.count();
                return self.resend_to_primary(request);
            }
        }
        let Err(wrong_group @ RequestError::WrongGroup { .. }) = result else {
            return self.count_and_return(request, result, attempts);
        };

        self.on_wrong_group(request, wrong_group, attempts);
    }
}
