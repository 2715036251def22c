//! Sends the reads of one attempt of a transaction.
//!
//! A first attempt reads without locks, and its commit validates the results. Frequent writers could invalidate every
//! such attempt. A retry can therefore **prefetch** in one request everything that the aborted attempt has read:
//!
//! - A read-only transaction prefetches a snapshot. If the closure reads nothing else, it needs no validation.
//! - A transaction that was aborted repeatedly takes read locks, with the prefetch and with all further reads.

use crate::dispatch::history::CallHistory;
use crate::dispatch::retry::Retries;
use crate::handles::client::Client;
use crate::requests::outside::PlainReads;
use crate::values::answer::check_count;
use crate::values::error::Error;
use crate::values::session::Session;
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_types::{
    InKeyspace, Locking, NamedKey, Observed, RangeRead, RangeRows, Receipt, SessionToken, TransactionId,
    TransactionRead, TransactionValues,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Time limit for releasing read locks. They also expire.
const RELEASE_WITHIN: Duration = Duration::from_secs(1);

/// Keys and ranges to read.
#[derive(Clone, Default)]
pub(super) struct ReadSet {
    pub(super) keys: Vec<NamedKey>,
    pub(super) ranges: Vec<InKeyspace<RangeRead>>,
}

impl ReadSet {
    pub(super) fn add_to(&self, plain_reads: &mut PlainReads) {
        for key in &self.keys {
            plain_reads.add_keys(&key.keyspace, std::slice::from_ref(&key.what));
        }
        for range in &self.ranges {
            plain_reads.add_range(&range.keyspace, range.what.range());
        }
    }
}

/// Sends the reads of an attempt. Dropping it releases its read locks.
pub(super) struct Reader {
    client: Client,
    id: TransactionId,
    /// Gives the reads the age of the transaction. `None` in the first attempt.
    first_attempt: Option<TransactionId>,
    until: Instant,
    history: Arc<CallHistory>,
    session: Option<Session>,
    takes_locks: bool,
    state: Mutex<ReaderState>,
}

/// Whether the results of one read request must belong to one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    Snapshot,
    /// The groups answer independently, and the commit validates the results.
    Independent,
}

/// What a [`Reader`] has read.
#[derive(Default)]
struct ReaderState {
    prefetched_keys: BTreeMap<NamedKey, Observed>,
    prefetched_ranges: Vec<(InKeyspace<RangeRead>, RangeRows)>,
    prefetched_receipts: Vec<Receipt>,
    /// Whether the prefetch was a snapshot, and no other read has followed.
    is_snapshot: bool,
    /// The requests that release the read locks.
    releases: Vec<TransactionRead>,
}

impl Reader {
    pub(super) fn new(
        client: Client,
        id: TransactionId,
        first_attempt: Option<TransactionId>,
        until: Instant,
        history: Arc<CallHistory>,
        session: Option<Session>,
    ) -> Self {
        Self { client, id, first_attempt, until, history, session, takes_locks: false, state: Mutex::default() }
    }

    /// Makes all further reads take read locks.
    pub(super) fn enable_locks(&mut self) {
        self.takes_locks = true;
    }

    pub(super) fn id(&self) -> TransactionId {
        self.id
    }

    pub(super) fn belongs_to(&self, client: &Client) -> bool {
        Arc::ptr_eq(&self.client.inner, &client.inner)
    }

    /// Reads what the closure will probably ask for. After a failure, the closure sends its own reads.
    pub(super) async fn prefetch(&self, expected: ReadSet, mode: ReadMode) {
        if expected.keys.is_empty() && expected.ranges.is_empty() {
            return;
        }
        let Ok(values) = self.fetch(expected.clone(), mode).await else { return };

        let mut state = self.state.lock();
        state.prefetched_keys = expected.keys.into_iter().zip(values.observed).collect();
        state.prefetched_ranges = expected.ranges.into_iter().zip(values.ranges).collect();
        state.prefetched_receipts = values.receipts;
        state.is_snapshot = mode == ReadMode::Snapshot;
    }

    /// Whether all results came from one consistent read.
    pub(super) fn is_snapshot(&self) -> bool {
        self.state.lock().is_snapshot
    }

    /// Returns prefetched results if all are present, and otherwise asks the servers.
    pub(super) async fn read(&self, wanted: ReadSet) -> Result<TransactionValues, Error> {
        if let Some(values) = self.state.lock().serve_prefetched(&wanted) {
            return Ok(values);
        }
        self.state.lock().is_snapshot = false;
        self.fetch(wanted, ReadMode::Independent).await
    }

    /// Reads the current values from the servers.
    pub(super) async fn fetch(&self, wanted: ReadSet, mode: ReadMode) -> Result<TransactionValues, Error> {
        let ReadSet { keys, ranges } = wanted;
        self.history.use_keyspaces(keys.iter().map(|key| &key.keyspace));
        self.history.use_keyspaces(ranges.iter().map(|range| &range.keyspace));

        let key_count = keys.len();
        let range_count = ranges.len();
        let mut read = TransactionRead {
            id: self.id,
            keys,
            ranges,
            consistent: mode == ReadMode::Snapshot,
            first_attempt: self.first_attempt,
            locking: Locking::None,
            session: self.session_token(),
        };

        // The id of a read names its locks, so each locking read has its own. Store the release before sending, because
        // a read whose response is lost may have taken its locks.
        if self.takes_locks {
            read.id = self.client.inner.transaction_id(self.until).await?;
            read.locking = Locking::Acquire;
            self.state.lock().releases.push(TransactionRead { locking: Locking::Release, ..read.clone() });
        }

        let request = v1::TransactionReadRequest::from(read);
        let answer = self.client.inner.call_with(&request, self.until, Retries::for_read(), &self.history).await?;
        let values = TransactionValues::try_from(answer)?;
        check_count("values", values.observed.len(), key_count)?;
        check_count("ranges", values.ranges.len(), range_count)?;

        if let Some(session) = &self.session {
            for receipt in &values.receipts {
                session.observe(receipt);
            }
        }
        Ok(values)
    }

    pub(super) fn session_token(&self) -> SessionToken {
        self.session.as_ref().map(Session::token).unwrap_or_default()
    }
}

impl ReaderState {
    /// Returns the results if all were prefetched. Only the first such call gets the receipts.
    fn serve_prefetched(&mut self, wanted: &ReadSet) -> Option<TransactionValues> {
        let observed = wanted.keys.iter().map(|key| self.prefetched_keys.get(key).cloned()).collect::<Option<_>>()?;

        let mut ranges = Vec::new();
        for range in &wanted.ranges {
            let (_, rows) = self.prefetched_ranges.iter().find(|(read, _)| read == range)?;
            ranges.push(rows.clone());
        }

        Some(TransactionValues { observed, ranges, receipts: std::mem::take(&mut self.prefetched_receipts) })
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if Handle::try_current().is_err() {
            return;
        }
        for release in self.state.get_mut().releases.drain(..) {
            let client = self.client.clone();
            task::spawn(async move {
                let request = v1::TransactionReadRequest::from(release);
                // If the release fails, the locks expire.
                let _ = client.inner.call(&request, Instant::now() + RELEASE_WITHIN).await;
            });
        }
    }
}
