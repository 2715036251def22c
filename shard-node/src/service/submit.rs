//! Submits requests to the event loop, within limits in bytes.
//!
//! A large request or read result that finds no memory is [throttled](RequestError::Throttled). A router retries it.
//! For a client without a router, the node itself waits and retries.
//!
//! Two kinds of limits apply. In both, dropping the value that stands for the memory releases it.
//!
//! - **Requests** hold a [`Share`] of the node's [`RequestBudgets`] until they are answered.
//! - **Read results** for a client without a router hold a [`Charge`] on the call's [`Account`].

use super::ServiceContext;
use crate::runtime::inbox::Inbox;
use backon::{BackoffBuilder, ExponentialBuilder};
use fulcrum_cluster::limits::{LARGE_BYTES, MAX_VALUE_BYTES};
use fulcrum_node::event::RequestId;
use fulcrum_server::pools::{Account, Charge, UNRESERVED_BYTES};
use fulcrum_types::budget::{Budget, Share};
use fulcrum_types::{Answered, GroupRequest, KeyspaceId, Mono, Operation, RequestError, TraceContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Smaller requests need no budget. The limit on the number of requests bounds their memory.
const COUNTED_BYTES_MIN: usize = 1024;
/// Number and size of the reserves of one size class.
const RESERVES: usize = 16;
const RESERVE_BYTES: usize = 512 * 1024;
const PAUSE_MIN: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The pauses between the attempts of a throttled request. The first retry has no pause.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(PAUSE_MIN).with_max_delay(PAUSE_MAX).without_max_times();

type Outcome = Result<Answered, RequestError>;

/// Limits for the requests that are not answered yet. Large requests have their own, so that they cannot block others.
#[derive(Clone)]
pub(crate) struct RequestBudgets {
    small: Arc<SizeClass>,
    large: Arc<SizeClass>,
}

/// The budgets for either the small or the large requests.
struct SizeClass {
    shared: Budget,
    /// What a keyspace may still hold after others have spent `shared`. The index is its id modulo [`RESERVES`].
    reserves: [Budget; RESERVES],
}

impl SizeClass {
    fn new(bytes: usize) -> Self {
        Self { shared: Budget::new(bytes), reserves: std::array::from_fn(|_| Budget::new(RESERVE_BYTES)) }
    }
}

impl RequestBudgets {
    /// Creates the budgets with `bytes` for each of the two sizes.
    pub(crate) fn new(bytes: usize) -> Self {
        Self { small: Arc::new(SizeClass::new(bytes)), large: Arc::new(SizeClass::new(bytes)) }
    }

    /// Counts a request in the shared budget and in its reserve, until the two shares are dropped. Returns `None` for a
    /// request that is too small to count. Throttles a request that fits neither budget.
    fn admit(&self, keyspace: KeyspaceId, bytes: usize) -> Result<Option<[Share; 2]>, RequestError> {
        if bytes < COUNTED_BYTES_MIN {
            return Ok(None);
        }

        let class = if bytes >= LARGE_BYTES { &self.large } else { &self.small };
        let reserve = &class.reserves[keyspace.0 as usize % RESERVES];
        let fits_reserve = !reserve.is_spent() && bytes <= 2 * MAX_VALUE_BYTES;
        if class.shared.is_spent() && !fits_reserve {
            return Err(RequestError::throttled(bytes));
        }
        Ok(Some([class.shared.take(bytes), reserve.take(bytes)]))
    }
}

/// Returns a result with the charge for its values. Drops the result if neither `reserved` nor `account` has room.
fn charge_for(outcome: Outcome, reserved: Charge, account: &Account) -> (Outcome, Charge) {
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
        one_way: Duration,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) -> Result<RequestId, RequestError> {
        let bytes = request.operation.bytes();
        let share = self.budgets.admit(request.keyspace, bytes)?;

        let reply = move |outcome| {
            // The callback owns the request's shares, so they last until the response or the cancellation.
            drop(share);
            reply(match outcome {
                // The disk or a replica is behind. Throttling makes the sender wait and retry.
                Err(RequestError::Overloaded) if bytes >= LARGE_BYTES => Err(RequestError::throttled(bytes)),
                outcome => outcome,
            });
        };
        self.inbox.submit(request, trace, now, one_way, Box::new(reply))
    }

    /// Runs the request of a client until it has a result that is not `Throttled`. The current account pays for the
    /// result. Dropping the future cancels the request.
    pub(super) async fn ask(&self, mut request: GroupRequest, trace: Option<TraceContext>) -> (Outcome, Charge) {
        let deadline_at = self.clock.now().mono + request.deadline;
        let mut reserved = Charge::default();
        for pause in std::iter::once(Duration::ZERO).chain(BACKOFF.build()) {
            let bytes = match self.attempt(request.clone(), trace, reserved).await {
                (Err(RequestError::Throttled { bytes }), _) => bytes as usize,
                result => return result,
            };

            // A read waits for the memory of its result before the next attempt.
            let is_read = matches!(request.operation, Operation::Read(_));
            let ready = async {
                tokio::time::sleep(pause).await;
                if is_read { Account::current().reserve_response(bytes).await } else { Ok(Charge::default()) }
            };
            let ready = tokio::time::timeout(deadline_at.since(self.clock.now().mono), ready).await;

            // The next attempt gets the time that is left. Without time or memory, the request fails.
            request.deadline = deadline_at.since(self.clock.now().mono);
            reserved = match ready {
                Ok(Ok(reserved)) if !request.deadline.is_zero() => reserved,
                _ => break,
            };
        }
        (Err(RequestError::Overloaded), Charge::default())
    }

    /// Submits a request once, and waits for its result.
    async fn attempt(&self, request: GroupRequest, trace: Option<TraceContext>, reserved: Charge) -> (Outcome, Charge) {
        let is_write = matches!(request.operation, Operation::Write(_));
        let (reply, answer) = oneshot::channel();
        let account = Account::current();
        let deliver = move |outcome| {
            // The send fails if the caller is gone.
            let _ = reply.send(charge_for(outcome, reserved, &account));
        };
        let id = match self.submit(request, trace, self.clock.now().mono, Duration::ZERO, deliver) {
            Ok(id) => id,
            Err(error) => return (Err(error), Charge::default()),
        };

        // The guard acts only if the caller drops this future while it waits.
        let mut cancel = CancelGuard { inbox: &self.inbox, id: Some(id) };
        let result = answer.await;
        cancel.id = None;

        result.unwrap_or_else(|_| {
            let reason = "the node stopped before it answered".to_owned();
            let error = if is_write { RequestError::Unknown { reason } } else { RequestError::Stopped { reason } };
            (Err(error), Charge::default())
        })
    }
}

/// Cancels a request in flight when it is dropped.
struct CancelGuard<'a> {
    inbox: &'a Inbox,
    /// `None` once the request has ended.
    id: Option<RequestId>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.inbox.cancel(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_that_spends_the_budget_throttles_only_its_own_large_requests() {
        let budgets = RequestBudgets::new(4 * MAX_VALUE_BYTES);
        let admit = |keyspace, bytes| budgets.admit(KeyspaceId(keyspace), bytes);
        let held: Vec<_> = (0..100).map_while(|_| admit(1, MAX_VALUE_BYTES).ok()).collect();
        assert_eq!(held.len(), 4);
        assert!(admit(1, COUNTED_BYTES_MIN).is_ok() && admit(2, MAX_VALUE_BYTES).is_ok());
        drop(held);
        assert!(admit(1, MAX_VALUE_BYTES).is_ok());
    }
}
