//! Submits requests to the event loop, within limits in bytes.
//!
//! A large request or read result that finds no memory is [throttled](RequestError::Throttled). A router retries it.
//! For a client without a router, the node itself waits and retries.

use super::ServiceContext;
use crate::event::RequestId;
use crate::inbox::Inbox;
use fulcrum_common::budget::{Account, Budget, Charge, UNRESERVED_BYTES};
use fulcrum_common::limits::LARGE_BYTES;
use fulcrum_types::{Answered, GroupRequest, Mono, Operation, RequestError, TraceContext};
use std::time::Duration;
use tokio::sync::oneshot;

/// The limit on the number of requests bounds the memory of requests below this size.
const COUNTED_BYTES: usize = 1024;
const PAUSE_MIN: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(100);

type Outcome = Result<Answered, RequestError>;

/// Limits for the requests that are not answered yet. Large requests have their own, so that they cannot block others.
#[derive(Clone)]
pub(crate) struct RequestBudgets {
    medium: Budget,
    large: Budget,
}

impl RequestBudgets {
    /// Creates the budgets with `bytes` each.
    pub(crate) fn new(bytes: usize) -> Self {
        let (medium, large) = (Budget::new(bytes), Budget::new(bytes));
        Self { medium, large }
    }

    fn of(&self, bytes: usize) -> Option<&Budget> {
        match bytes {
            ..COUNTED_BYTES => None,
            COUNTED_BYTES..LARGE_BYTES => Some(&self.medium),
            _ => Some(&self.large),
        }
    }
}

/// Returns a result with the charge for its values. Drops the result if neither `reserved` nor `account` has room.
fn charged(outcome: Outcome, reserved: Charge, account: &Account) -> (Outcome, Charge) {
    let bytes = outcome.as_ref().map_or(0, |answered| answered.answer.read_bytes());
    if bytes <= reserved.bytes().max(UNRESERVED_BYTES) {
        return (outcome, reserved);
    }
    match account.try_reserve_response(bytes) {
        Some(charge) => (outcome, charge),
        None => (Err(RequestError::throttled(bytes)), Charge::default()),
    }
}

impl ServiceContext {
    /// Submits a request. `reply` gets its result, unless this method returns an error.
    pub(super) fn submit(
        &self,
        request: GroupRequest,
        trace: Option<TraceContext>,
        now: Mono,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<RequestId, RequestError> {
        let bytes = request.operation.bytes();
        let Some(budget) = self.budgets.of(bytes) else {
            return self.inbox.submit(request, trace, now, Box::new(reply));
        };
        if budget.is_spent() {
            return Err(RequestError::throttled(bytes));
        }
        let share = budget.take(bytes);
        let reply = move |outcome| {
            drop(share);
            reply(match outcome {
                // The disk or a replica is behind.
                Err(RequestError::Overloaded) if bytes >= LARGE_BYTES => Err(RequestError::throttled(bytes)),
                outcome => outcome,
            });
        };
        self.inbox.submit(request, trace, now, Box::new(reply))
    }

    /// Runs the request of a client until it has a result that is not `Throttled`. The current account pays for the
    /// result. Dropping the future cancels the request.
    pub(super) async fn ask(&self, mut request: GroupRequest, trace: Option<TraceContext>) -> (Outcome, Charge) {
        let until = self.clock.now().mono + request.deadline;
        let (mut reserved, mut pause) = (Charge::default(), Duration::ZERO);
        loop {
            let bytes = match self.attempt(request.clone(), trace, reserved).await {
                (Err(RequestError::Throttled { bytes }), _) => bytes as usize,
                result => return result,
            };
            let is_read = matches!(request.operation, Operation::Read(_));
            let ready = async {
                tokio::time::sleep(pause).await;
                match is_read {
                    true => Account::current().reserve_response(bytes).await,
                    false => Ok(Charge::default()),
                }
            };
            let ready = tokio::time::timeout(until.since(self.clock.now().mono), ready).await;
            request.deadline = until.since(self.clock.now().mono);
            reserved = match ready {
                Ok(Ok(reserved)) if !request.deadline.is_zero() => reserved,
                _ => return (Err(RequestError::Overloaded), Charge::default()),
            };
            pause = (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    /// Like [`Self::ask`], but without a task unless the request is throttled. `deliver` gets the result, unless this
    /// method returns an error.
    pub(super) fn ask_then(
        &self,
        request: GroupRequest,
        trace: Option<TraceContext>,
        now: Mono,
        deliver: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<(), RequestError> {
        let (context, account, mut again) = (self.clone(), Account::current(), request.clone());
        let reply = move |outcome| match charged(outcome, Charge::default(), &account) {
            (Err(RequestError::Throttled { .. }), _) => account.spawn(async move {
                again.deadline = again.deadline.saturating_sub(context.clock.now().mono.since(now));
                let (outcome, _charge) = context.ask(again, trace).await;
                deliver(outcome);
            }),
            (outcome, _charge) => deliver(outcome),
        };
        if self.budgets.of(request.operation.bytes()).is_some_and(Budget::is_spent) {
            reply(Err(RequestError::throttled(0)));
            return Ok(());
        }
        self.submit(request, trace, now, reply).map(drop)
    }

    async fn attempt(&self, request: GroupRequest, trace: Option<TraceContext>, reserved: Charge) -> (Outcome, Charge) {
        let writes = matches!(request.operation, Operation::Write(_));
        let ((reply, answer), account) = (oneshot::channel(), Account::current());
        let deliver = move |outcome| {
            // The send fails if the caller is gone.
            let _ = reply.send(charged(outcome, reserved, &account));
        };
        let id = match self.submit(request, trace, self.clock.now().mono, deliver) {
            Ok(id) => Some(id),
            Err(error) => return (Err(error), Charge::default()),
        };
        let inbox = &self.inbox;
        let mut cancel = CancelGuard { inbox, id };
        let result = answer.await;
        cancel.id = None;
        result.unwrap_or_else(|_| {
            let reason = "the node stopped before it answered".to_owned();
            let error = match writes {
                true => RequestError::Unknown { reason },
                false => RequestError::Stopped { reason },
            };
            (Err(error), Charge::default())
        })
    }
}

/// Cancels a request in flight when it is dropped.
struct CancelGuard<'a> {
    inbox: &'a Inbox,
    id: Option<RequestId>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.inbox.cancel(id);
        }
    }
}
