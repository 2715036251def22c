//! The account of a client's call. All memory that the call causes is charged to it.
//!
//! The listener makes the account *current* while it polls the call. Code that continues the call in another task or in
//! a callback must carry the account along. Work of the server itself has the default account, which never waits.

use super::{Awaits, Call, Charge, ClientConnection, Demand, Pool};
use bytes::Bytes;
use fulcrum_cluster::limits::{LARGE_BYTES, MAX_RANGE_ROWS};
use fulcrum_types::{CutOperation, Operation, Query, RequestError, TransactionOperation};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A response may have this size, and `UNRESERVED_PER_KEY` more for each key, without a reservation.
pub const UNRESERVED_BYTES: usize = 4 * 1024;
const UNRESERVED_PER_KEY: usize = 128;
/// The least size that a guess assumes for the value of a key.
const GUESS_PER_KEY: usize = 1024;
/// Memory of a decoded row, without its key and value.
const ROW_BYTES: usize = 192;
/// Largest reservation for a response whose size is only a guess.
const GUESS_MAX: usize = 10 * 1024 * 1024;

tokio::task_local! {
    static CURRENT: Account;
}

/// The account of a call. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Arc<Inner>>);

#[derive(Debug)]
struct Inner {
    call: Arc<Call>,
    /// Whether the call keeps responses of shard-nodes while it waits for more.
    gathers: bool,
    kept: Mutex<Vec<Charge>>,
    /// The account that keeps the message in which this call arrived.
    _message: Account,
}

/// Bytes that keep charges alive.
struct Charged<C> {
    bytes: Bytes,
    _charge: C,
}

impl<C> AsRef<[u8]> for Charged<C> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Charge {
    /// Returns `bytes` with this charge attached. The charge ends when the last slice of the result is dropped.
    #[must_use]
    pub fn attach(self, bytes: Bytes) -> Bytes {
        match self.bytes() {
            0 => bytes,
            _ => Bytes::from_owner(Charged { bytes, _charge: self }),
        }
    }

    /// Like [`Self::attach`], for a charge that several buffers share.
    pub fn share(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        let _charge = self.clone();
        Bytes::from_owner(Charged { bytes, _charge })
    }
}

fn demand(pool: Pool, bytes: usize, awaits: Awaits) -> Demand {
    Demand { pool, bytes, awaits, may_overdraw: false }
}

impl Account {
    fn of(call: Arc<Call>, gathers: bool, message: Account) -> Self {
        Self(Some(Arc::new(Inner { call, gathers, kept: Mutex::default(), _message: message })))
    }

    /// Opens the account of a new call.
    #[must_use]
    pub fn open(connection: &Arc<ClientConnection>) -> Self {
        Self::of(connection.call(0), true, Self::default())
    }

    /// Returns an account for the operations of one pipeline message. It charges to the same call.
    #[must_use]
    pub fn for_message(&self) -> Self {
        let of = |inner: &Arc<Inner>| Self::of(inner.call.clone(), false, Self::default());
        self.0.as_ref().map(of).unwrap_or_default()
    }

    /// Returns the account of a call that arrived in the message of this account.
    #[must_use]
    pub fn for_nested_call(&self) -> Self {
        let of = |inner: &Arc<Inner>| {
            Self::of(inner.call.connection.call(inner.call.class.load(Relaxed)), true, self.clone())
        };
        self.0.as_ref().map(of).unwrap_or_default()
    }

    /// Sets the class of the call's further charges.
    pub fn set_class(&self, class: usize) {
        if let Some(inner) = &self.0 {
            inner.call.class.store(class, Relaxed);
        }
    }

    /// Returns the account of the call that is being served.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or_default()
    }

    /// Runs `work` with this account as the current one.
    pub fn enter<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// Runs a future with this account as the current one.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Runs a future in a new task, with this account as the current one.
    pub fn spawn(self, work: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.scope(work));
    }

    /// Returns whether the server has closed the connection to free its memory.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.0.as_ref().is_some_and(|inner| inner.call.connection.is_evicted())
    }

    /// Keeps a charge until the last clone of this account is dropped.
    pub fn keep(&self, charge: Charge) {
        if let Some(inner) = &self.0 {
            inner.kept.lock().push(charge);
        }
    }

    /// Charges bytes that are already in memory, even above the limit.
    #[must_use]
    pub fn take(&self, pool: Pool, bytes: usize) -> Charge {
        let take = |inner: &Arc<Inner>| inner.call.pools().take(&inner.call, &demand(pool, bytes, Awaits::Reader));
        self.0.as_ref().map(take).unwrap_or_default()
    }

    /// Charges the bytes of a response until they are dropped.
    #[must_use]
    pub fn charge_response(&self, bytes: Bytes) -> Bytes {
        self.take(Pool::Responses, bytes.len()).attach(bytes)
    }

    /// Charges bytes of [`Pool::Calls`].
    ///
    /// # Errors
    /// The pool is full, and this connection is among its large holders.
    pub fn admit(&self, bytes: usize) -> Result<Charge, RequestError> {
        self.take_if_fair(demand(Pool::Calls, bytes, Awaits::Reader))
    }

    /// Charges bytes of [`Pool::Watches`].
    ///
    /// # Errors
    /// The pool has no room for this connection.
    pub fn admit_watch(&self, bytes: usize) -> Result<Charge, RequestError> {
        self.take_if_fair(demand(Pool::Watches, bytes, Awaits::Cluster))
    }

    fn take_if_fair(&self, demand: Demand) -> Result<Charge, RequestError> {
        let Some(Inner { call, .. }) = self.0.as_deref() else {
            return Ok(Charge::default());
        };
        call.pools().take_if_fair(call, &demand).ok_or(RequestError::Overloaded)
    }

    /// Reserves bytes for a response if the pool has plenty of room.
    #[must_use]
    pub fn try_reserve_response(&self, bytes: usize) -> Option<Charge> {
        let Some(Inner { call, .. }) = self.0.as_deref() else {
            return Some(Charge::default());
        };
        let demand = demand(Pool::Responses, bytes, Awaits::Cluster);
        call.pools().take_if_plenty(call, &demand)
    }

    /// Waits for bytes for a response.
    ///
    /// # Errors
    /// The connection was evicted.
    pub async fn reserve_response(&self, bytes: usize) -> Result<Charge, RequestError> {
        let demand = Demand {
            may_overdraw: self.0.as_ref().is_some_and(|inner| inner.gathers),
            ..demand(Pool::Responses, bytes, Awaits::Cluster)
        };
        self.reserve(demand).await
    }

    /// Waits for bytes for a request. `is_received` tells that the call already holds the request's encoded bytes.
    pub async fn reserve_request(&self, bytes: usize, is_received: bool) -> Result<Charge, RequestError> {
        let awaits = if is_received { Awaits::Cluster } else { Awaits::Sender };
        let demand = Demand { may_overdraw: is_received, ..demand(Pool::Requests, bytes, awaits) };
        self.reserve(demand).await
    }

    async fn reserve(&self, demand: Demand) -> Result<Charge, RequestError> {
        let Some(Inner { call, .. }) = self.0.as_deref() else {
            return Ok(Charge::default());
        };
        if self.is_evicted() {
            return Err(RequestError::Overloaded);
        }
        match call.pools().reserve(call, &demand) {
            Ok(charge) => Ok(charge),
            Err(grant) => grant.await.map_err(|_| RequestError::Overloaded),
        }
    }

    /// Returns an allowance for the response to `operation` without waiting. Its size is a guess from the connection's
    /// recent responses. Returns `None` if the operation reads no values for a client.
    #[must_use]
    pub fn guess_allowance(&self, operation: &Operation) -> Option<Allowance> {
        let recent = self.0.as_ref()?.call.connection.recent_bytes.load(Relaxed);
        let shape = Shape::of(operation)?;
        let unreserved = UNRESERVED_BYTES + shape.keys * UNRESERVED_PER_KEY;
        let guess =
            (shape.page_bytes + shape.keys.saturating_mul(GUESS_PER_KEY.max(recent + recent / 2))).min(GUESS_MAX);
        let charge = (guess > unreserved).then(|| self.try_reserve_response(guess)).flatten();
        Some(Allowance {
            bytes: charge.as_ref().map_or(unreserved, Charge::bytes),
            charge,
            account: self.clone(),
            shape,
        })
    }

    /// Waits for an allowance of `bytes`, which a shard-node has named as the size of its response to `operation`.
    ///
    /// # Errors
    /// The connection was evicted.
    pub async fn allowance(&self, operation: &Operation, bytes: usize) -> Result<Option<Allowance>, RequestError> {
        let Some(shape) = Shape::of(operation).filter(|_| self.0.is_some()) else {
            return Ok(None);
        };
        // The response can grow until the next attempt.
        let bytes = bytes + bytes / 16 + UNRESERVED_BYTES;
        Ok(Some(Allowance { bytes, charge: Some(self.reserve_response(bytes).await?), account: self.clone(), shape }))
    }
}

/// What a read says about the size of its response.
#[derive(Clone, Copy, Debug)]
struct Shape {
    keys: usize,
    /// Size of a full page. A large last row can exceed it.
    page_bytes: usize,
    page_rows: usize,
}

impl Shape {
    fn of(operation: &Operation) -> Option<Self> {
        let page = |rows: u32, bytes: u32| (1, rows as usize * ROW_BYTES + bytes as usize * 5 / 4, rows as usize);
        let (keys, page_bytes, page_rows) = match operation {
            Operation::Read(read) => match &read.query {
                Query::Get { keys, .. } => (keys.len(), 0, 0),
                Query::Scan(scan) | Query::Current(scan) => page(scan.limit, scan.max_bytes),
                // Most polls of a watch wait long and find nothing, so they must not reserve a page.
                Query::Changes(_) => (1, 0, 0),
            },
            Operation::Transaction(TransactionOperation::Read { keys, ranges, .. }) => {
                let rows =
                    ranges.iter().map(|query| if query.limit == 0 { MAX_RANGE_ROWS } else { query.limit as usize });
                (keys.len() + ranges.len(), 0, rows.sum())
            }
            Operation::Cut(CutOperation::Read { max_bytes, .. }) => page(max_bytes / 64, *max_bytes),
            _ => return None,
        };
        Some(Self { keys, page_bytes, page_rows })
    }
}

/// The largest response that the sender of a read has memory for. A shard-node answers with
/// [`RequestError::Throttled`] instead of a larger one.
#[derive(Debug)]
pub struct Allowance {
    bytes: usize,
    charge: Option<Charge>,
    account: Account,
    shape: Shape,
}

impl Allowance {
    /// The size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Turns the allowance into a charge for the response that has arrived.
    #[must_use]
    pub fn settle(self, response: Bytes) -> Bytes {
        if let Some(inner) = &self.account.0 {
            let recent = &inner.call.connection.recent_bytes;
            let per_key = response.len().saturating_sub(self.shape.page_bytes) / self.shape.keys.max(1);
            recent.store(per_key.max(recent.load(Relaxed) / 8 * 7), Relaxed);
        }
        let rows = self.shape.page_rows.min(response.len() / 16);
        if rows == 0 && response.len() <= UNRESERVED_BYTES {
            return response;
        }
        let mut charge = self.charge.unwrap_or_else(|| self.account.take(Pool::Responses, 0));
        // The call may keep the response while it waits for other groups.
        charge.renew(response.len() + rows * ROW_BYTES, Awaits::Cluster);
        // Rows can stay for long, and a slice keeps the whole buffer of the node's stream in memory.
        charge.attach(if rows > 0 && response.len() < LARGE_BYTES {
            Bytes::copy_from_slice(&response)
        } else {
            response
        })
    }
}
