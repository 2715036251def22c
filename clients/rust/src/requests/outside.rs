//! Rejects plain writes inside the closure of a transaction, because each attempt would apply them again.

use crate::values::error::Error;
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static IS_IN_TRANSACTION: bool;
}

/// Lets a request or future write from inside a transaction's closure, without being a part of that transaction.
///
/// Its writes and transactions are applied at once. They are applied again in each attempt, and stay if the transaction
/// fails.
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// let stats = client.keyspace("stats");
/// client
///     .transaction(async |t| -> Result<_, fulcrum_client::Error> {
///         fulcrum_client::outside_transaction(stats.increment("attempts", 1)).await?;
///         t.delete("stock", "apples");
///         Ok(())
///     })
///     .await?;
/// # Ok(()) }
/// ```
pub fn outside_transaction<F: IntoFuture>(work: F) -> TaskLocalFuture<bool, F::IntoFuture> {
    IS_IN_TRANSACTION.scope(false, work.into_future())
}

pub(crate) fn inside_transaction<F: Future>(closure: F) -> TaskLocalFuture<bool, F> {
    IS_IN_TRANSACTION.scope(true, closure)
}

/// Whether this task runs the closure of a transaction, of any client.
pub(crate) fn is_in_transaction() -> bool {
    IS_IN_TRANSACTION.try_with(|is_inside| *is_inside).unwrap_or(false)
}

pub(crate) fn check_outside_transaction() -> Result<(), Error> {
    if !is_in_transaction() {
        return Ok(());
    }
    Err(Error::invalid(
        "a transaction's closure writes outside its transaction, so each attempt would repeat the write; nothing was \
         applied; write through the transaction, as in `t.put(keyspace, key, value)`, or use `outside_transaction`",
    ))
}
