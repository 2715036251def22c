//! Guards against plain requests inside the closure of a transaction.
//!
//! A plain write is rejected, because each attempt would apply it again. A plain read is noted, because the commit does
//! not validate it: a write that relies on it could overwrite a concurrent change.

use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_types::{InKeyspace, KeyRange, NamedKey};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    /// `None` inside [`outside_transaction`].
    static PLAIN_READS: Option<SharedPlainReads>;
}

/// The keys and ranges that a closure has read without its transaction.
#[derive(Default)]
pub(crate) struct PlainReads {
    keys: BTreeSet<NamedKey>,
    ranges: Vec<InKeyspace<KeyRange>>,
}

pub(crate) type SharedPlainReads = Arc<Mutex<PlainReads>>;

impl PlainReads {
    pub(crate) fn add_keys(&mut self, keyspace: &str, keys: &[Bytes]) {
        self.keys.extend(keys.iter().map(|key| InKeyspace { keyspace: keyspace.to_owned(), what: key.clone() }));
    }

    /// Adds a range. A running scan adds a longer one for each row, which replaces the previous one.
    pub(crate) fn add_range(&mut self, keyspace: &str, range: KeyRange) {
        let is_part = |known: &KeyRange| known.clone().intersect(range.clone()) == *known;
        self.ranges.retain(|known| known.keyspace != keyspace || !is_part(&known.what));
        self.ranges.push(InKeyspace { keyspace: keyspace.to_owned(), what: range });
    }

    pub(crate) fn contains(&self, key: &NamedKey) -> bool {
        self.keys.contains(key)
            || self.ranges.iter().any(|range| range.keyspace == key.keyspace && range.what.contains(&key.what))
    }
}

/// Runs a request or future inside a transaction's closure, without being a part of that transaction.
///
/// Its writes and transactions are applied at once. They are applied again in each attempt, and stay if the transaction
/// fails. The transaction may write the keys that it reads, although the commit does not check them for changes.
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
pub fn outside_transaction<F: IntoFuture>(work: F) -> impl Future<Output = F::Output> {
    PLAIN_READS.scope(None, work.into_future())
}

pub(crate) fn inside_transaction<F: Future>(
    reads: SharedPlainReads,
    closure: F,
) -> TaskLocalFuture<Option<SharedPlainReads>, F> {
    PLAIN_READS.scope(Some(reads), closure)
}

/// Returns the plain reads of the closure that this task runs, for a transaction of any client.
pub(crate) fn current_plain_reads() -> Option<SharedPlainReads> {
    PLAIN_READS.try_with(Clone::clone).ok().flatten()
}

/// Whether this task runs the closure of a transaction, of any client.
pub(crate) fn is_in_transaction() -> bool {
    current_plain_reads().is_some()
}

/// Calls `note` if this task runs the closure of a transaction.
pub(crate) fn note_plain_read(note: impl FnOnce(&mut PlainReads)) {
    if let Some(reads) = current_plain_reads() {
        note(&mut reads.lock());
    }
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
