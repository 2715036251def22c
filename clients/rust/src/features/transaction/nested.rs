//! A transaction that starts inside the closure of another one joins it, if both use the same client in the same task.
//! It would otherwise commit alone, once for each attempt of the outer closure.

use super::answer::{PhaseTimes, TransactionResult};
use super::attempt::Attempt;
use super::handle::Transaction;
use crate::handles::client::Client;
use crate::requests::outside::{SharedPlainReads, inside_transaction, is_in_transaction};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static CURRENT: Arc<Scope>;
}

/// A running closure of a transaction.
pub(super) struct Scope {
    attempt: Arc<Attempt>,
    /// Inner calls run one at a time. Two that read and write one key would otherwise lose an update.
    inner_call: Mutex<()>,
    /// The closure that this one runs in. It can belong to another client.
    outer: Option<Arc<Scope>>,
}

impl Scope {
    /// Returns the innermost running closure of this client.
    pub(super) fn current(client: &Client) -> Option<Arc<Self>> {
        let mut scope = Self::innermost()?;
        while !scope.attempt.reader().belongs_to(client) {
            scope = scope.outer.clone()?;
        }
        Some(scope)
    }

    fn innermost() -> Option<Arc<Self>> {
        if is_in_transaction() { CURRENT.try_with(Arc::clone).ok() } else { None }
    }

    /// Runs the future of a closure, so that inner calls find `attempt`.
    pub(super) fn enter<F: Future>(
        attempt: &Arc<Attempt>,
        closure: F,
    ) -> TaskLocalFuture<Arc<Self>, TaskLocalFuture<Option<SharedPlainReads>, F>> {
        let scope = Self { attempt: attempt.clone(), inner_call: Mutex::new(()), outer: Self::innermost() };
        CURRENT.scope(Arc::new(scope), inside_transaction(attempt.plain_reads(), closure))
    }

    pub(super) fn transaction(&self) -> Transaction {
        Transaction::of(&self.attempt)
    }

    /// Runs an inner closure as a part of this transaction.
    pub(super) async fn join<T, E, Fut>(&self, run: impl FnOnce(Transaction) -> Fut) -> Result<TransactionResult<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
    {
        let _one_at_a_time = self.inner_call.lock().await;
        let transaction = self.transaction();
        let id = transaction.id();

        let call = self.attempt.contents().begin_inner_call();
        let result = Self::enter(&self.attempt, run(transaction)).await;
        self.attempt.contents().end_inner_call(call, &result);

        // Nothing is committed yet. Only the result of the outermost call has versions and receipts.
        Ok(TransactionResult {
            outcome: Ok(result?),
            versions: Vec::new(),
            appended_keys: Vec::new(),
            rounds: 0,
            id,
            receipts: Vec::new(),
            attempts: 1,
            retries: BTreeMap::new(),
            took: PhaseTimes::default(),
        })
    }
}
