//! The reads of one attempt. After an abort, they protect the transaction from starving.
//!
//! The attempt then begins with one request for everything that the last attempt has read. That request returns a
//! snapshot, which needs no validation, or takes read locks, or both.

use crate::answer::check_count;
use crate::client::Client;
use crate::error::Error;
use crate::retry::Retries;
use crate::session::Session;
use fulcrum_api::wire::v1;
use fulcrum_types::{
    InKeyspace, Locking, NamedKey, Observed, RangeRead, RangeRows, Receipt, SessionToken, TransactionId,
    TransactionRead, TransactionValues,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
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

/// Sends the reads of an attempt. Dropping it releases its read locks.
pub(super) struct Reader {
    pub(super) client: Client,
    pub(super) id: TransactionId,
    pub(super) first_attempt: Option<TransactionId>,
    pub(super) until: Instant,
    pub(super) session: Option<Session>,
    pub(super) takes_locks: bool,
    pub(super) state: Mutex<ReaderState>,
}

/// What a [`Reader`] has read.
#[derive(Default)]
pub(super) struct ReaderState {
    prefetched_keys: BTreeMap<NamedKey, Observed>,
    prefetched_ranges: Vec<(InKeyspace<RangeRead>, RangeRows)>,
    prefetched_receipts: Vec<Receipt>,
    is_snapshot: bool,
    releases: Vec<TransactionRead>,
}

impl Reader {
    /// Reads what the closure will probably ask for. After a failure, the closure sends its own reads.
    pub(super) async fn prefetch(&self, expected: ReadSet, consistent: bool) {
        if expected.keys.is_empty() && expected.ranges.is_empty() {
            return;
        }
        let Ok(values) = self.send(expected.clone(), consistent).await else { return };
        let mut state = self.state.lock();
        state.prefetched_keys = expected.keys.into_iter().zip(values.observed).collect();
        state.prefetched_ranges = expected.ranges.into_iter().zip(values.ranges).collect();
        state.prefetched_receipts = values.receipts;
        state.is_snapshot = consistent;
    }

    /// Whether all results came from one consistent read.
    pub(super) fn is_snapshot(&self) -> bool {
        self.state.lock().is_snapshot
    }

    /// Returns prefetched results if all are present, and otherwise asks the servers.
    pub(super) async fn read(&self, wanted: ReadSet) -> Result<TransactionValues, Error> {
        if let Some(values) = self.state.lock().prefetched(&wanted) {
            return Ok(values);
        }
        self.state.lock().is_snapshot = false;
        self.send(wanted, false).await
    }

    /// Reads the current values from the servers.
    pub(super) async fn send(&self, wanted: ReadSet, consistent: bool) -> Result<TransactionValues, Error> {
        let ReadSet { keys, ranges } = wanted;
        let asked = (keys.len(), ranges.len());
        let mut read = TransactionRead {
            id: self.id,
            keys,
            ranges,
            consistent,
            first_attempt: self.first_attempt,
            locking: Locking::None,
            session: self.seen(),
        };
        if self.takes_locks {
            read.id = self.client.inner.transaction_id(self.until).await?;
            read.locking = Locking::Acquire;
            self.state.lock().releases.push(TransactionRead { locking: Locking::Release, ..read.clone() });
        }
        let request = v1::TransactionReadRequest::from(read);
        let answer = self.client.inner.call_with(&request, self.until, Retries::for_read()).await?;
        let values = TransactionValues::try_from(answer)?;
        check_count("values", values.observed.len(), asked.0)?;
        check_count("ranges", values.ranges.len(), asked.1)?;
        if let Some(session) = &self.session {
            values.receipts.iter().for_each(|receipt| session.observe(receipt));
        }
        Ok(values)
    }

    pub(super) fn seen(&self) -> SessionToken {
        self.session.as_ref().map(Session::token).unwrap_or_default()
    }
}

impl ReaderState {
    fn prefetched(&mut self, wanted: &ReadSet) -> Option<TransactionValues> {
        let rows_of =
            |range| self.prefetched_ranges.iter().find(|(read, _)| read == range).map(|(_, rows)| rows.clone());
        Some(TransactionValues {
            observed: wanted.keys.iter().map(|key| self.prefetched_keys.get(key).cloned()).collect::<Option<_>>()?,
            ranges: wanted.ranges.iter().map(rows_of).collect::<Option<_>>()?,
            receipts: std::mem::take(&mut self.prefetched_receipts),
        })
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        for release in self.state.get_mut().releases.drain(..) {
            let Ok(runtime) = Handle::try_current() else { return };
            let client = self.client.clone();
            runtime.spawn(async move {
                let request = v1::TransactionReadRequest::from(release);
                let _ = client.inner.call_with(&request, Instant::now() + RELEASE_WITHIN, Retries::for_read()).await;
            });
        }
    }
}
