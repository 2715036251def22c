//! The account of a client's call. All memory that the call causes is charged to it.
//!
//! The listener makes the account *current* while it polls the call. Code that continues the call in another task or in
//! a callback must carry the account along. Work of the server itself has the default account, which never waits.
//!
//! The methods differ in what they do if the pool is full:
//!
//! | Methods | Result |
//! | --- | --- |
//! | `take`, `charge_response` | exceed the limit, because the bytes are already in memory |
//! | `admit`, `admit_watch` | reject connections that hold much |
//! | `try_reserve_response` | returns `None` |
//! | `reserve_request`, `reserve_response` | wait |

use super::connection::Call;
use super::pool_state::Urgency;
use super::{Admission, Awaits, Charge, ClientConnection, Demand, Pool};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_types::RequestError;
use parking_lot::Mutex;
use std::sync::Arc;

tokio::task_local! {
    static CURRENT: Account;
}

/// The account of a call. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Arc<AccountState>>);

#[derive(Debug)]
struct AccountState {
    call: Arc<Call>,
    response_use: ResponseUse,
    /// See [`Account::keep`].
    kept_charges: Mutex<Vec<Charge>>,
    /// The account that keeps the message in which this call arrived.
    _message: Account,
}

/// What a call does with the responses of shard-nodes.
#[derive(Debug, PartialEq, Eq)]
enum ResponseUse {
    /// It keeps them while it waits for more. Such calls could block each other, so one of them may exceed the pool.
    Gather,
    /// It passes each one on at once.
    Forward,
}

impl Account {
    fn new(call: Arc<Call>, response_use: ResponseUse, message: Account) -> Self {
        Self(Some(Arc::new(AccountState { call, response_use, kept_charges: Mutex::default(), _message: message })))
    }

    /// The call that pays. The default account has none.
    pub(super) fn call(&self) -> Option<&Arc<Call>> {
        self.0.as_ref().map(|state| &state.call)
    }

    /// Opens the account of a new call.
    #[must_use]
    pub fn open(connection: &Arc<ClientConnection>) -> Self {
        let class = 0;
        Self::new(connection.new_call(class), ResponseUse::Gather, Self::default())
    }

    /// Returns an account for the operations of one pipeline message. It charges to the same call.
    #[must_use]
    pub fn for_message(&self) -> Self {
        let Some(call) = self.call() else { return Self::default() };
        Self::new(call.clone(), ResponseUse::Forward, Self::default())
    }

    /// Returns the account of a call that arrived in the message of this account.
    #[must_use]
    pub fn for_nested_call(&self) -> Self {
        let Some(call) = self.call() else { return Self::default() };
        Self::new(call.connection.new_call(call.class()), ResponseUse::Gather, self.clone())
    }

    /// Sets the class of the call's further charges: a hash of method and keyspace. A class that holds little need not
    /// wait for the others.
    pub fn set_class(&self, class: usize) {
        if let Some(call) = self.call() {
            call.set_class(class);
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
        task::spawn(self.scope(work));
    }

    /// Returns whether the server has closed the connection to free its memory.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.call().is_some_and(|call| call.connection.is_evicted())
    }

    /// Returns whether the call holds bytes of a pool. The default account counts as a holder of all.
    #[must_use]
    pub fn holds(&self, pool: Pool) -> bool {
        self.call().is_none_or(|call| call.held(pool) > 0)
    }

    /// Keeps a charge until the last clone of this account is dropped.
    pub fn keep(&self, charge: Charge) {
        if let Some(state) = &self.0 {
            state.kept_charges.lock().push(charge);
        }
    }

    /// Charges bytes that are already in memory, even above the limit.
    #[must_use]
    pub fn take(&self, pool: Pool, bytes: usize) -> Charge {
        let Some(call) = self.call() else { return Charge::default() };
        call.pools().take(call, &Demand::new(pool, bytes, Awaits::Reader))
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
        self.take_or_reject(Demand::new(Pool::Calls, bytes, Awaits::Reader))
    }

    /// Charges bytes of [`Pool::Watches`].
    ///
    /// # Errors
    /// The pool has no room for this connection.
    pub fn admit_watch(&self, bytes: usize) -> Result<Charge, RequestError> {
        self.take_or_reject(Demand::new(Pool::Watches, bytes, Awaits::Cluster))
    }

    fn take_or_reject(&self, demand: Demand) -> Result<Charge, RequestError> {
        let Some(call) = self.call() else {
            return Ok(Charge::default());
        };
        call.pools().try_take(call, &demand, Urgency::Immediate).ok_or(RequestError::Overloaded)
    }

    /// Reserves bytes for a response if the pool has plenty of room.
    #[must_use]
    pub fn try_reserve_response(&self, bytes: usize) -> Option<Charge> {
        let Some(call) = self.call() else {
            return Some(Charge::default());
        };
        let demand = Demand::new(Pool::Responses, bytes, Awaits::Cluster);
        call.pools().try_take(call, &demand, Urgency::Optional)
    }

    /// Waits for bytes for a response.
    ///
    /// # Errors
    /// The connection was evicted.
    pub async fn reserve_response(&self, bytes: usize) -> Result<Charge, RequestError> {
        let demand = Demand {
            may_overdraw: self.0.as_ref().is_some_and(|state| state.response_use == ResponseUse::Gather),
            ..Demand::new(Pool::Responses, bytes, Awaits::Cluster)
        };
        self.reserve(demand).await
    }

    /// Waits for bytes for a request. `is_received` tells that the call already holds the request's encoded bytes.
    pub async fn reserve_request(&self, bytes: usize, is_received: bool) -> Result<Charge, RequestError> {
        let awaits = if is_received { Awaits::Cluster } else { Awaits::Sender };
        let demand = Demand { may_overdraw: is_received, ..Demand::new(Pool::Requests, bytes, awaits) };
        self.reserve(demand).await
    }

    async fn reserve(&self, demand: Demand) -> Result<Charge, RequestError> {
        let Some(call) = self.call() else {
            return Ok(Charge::default());
        };
        if self.is_evicted() {
            return Err(RequestError::Overloaded);
        }

        match call.pools().reserve(call, &demand) {
            Admission::Granted(charge) => Ok(charge),
            Admission::Queued(grant) => grant.await.map_err(|_| RequestError::Overloaded),
        }
    }
}
