//! Divides records into batches, in the thread that reads them. A hand-over of each record would wake a thread.

use super::{LoadedValues, NumberedRecord};
use fulcrum_client::KeyspaceOptions;
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use tokio::sync::mpsc;

/// Maximum size of a batch. It fits into a router's HTTP/2 window of 128 KiB, so it needs one round trip. A single
/// larger record is still sent.
pub(super) const BATCH_BYTES: u64 = 120 * 1024;
/// Approximate size of an encoded write without its key and value.
const FRAMING_BYTES: u64 = 32;
/// Records per batch in a leaderless keyspace. Its writes hold the event loop longer.
const LEADERLESS_RECORDS: usize = 256;
/// Number of batches that can wait for the loader.
const BATCHES_AHEAD: usize = 4;

/// Passes records to the loader. Dropping the sender sends the last batch. Sending and dropping block while the
/// loader is behind, so the sender needs a thread of its own.
pub struct BatchSender {
    batches: mpsc::Sender<Vec<NumberedRecord>>,
    /// The batch that is being filled.
    open: Vec<NumberedRecord>,
    open_bytes: u64,
    records_max: usize,
    /// Whether consecutive records with the same key stay in one batch, even if the batch then exceeds its limits.
    keeps_siblings: bool,
}

impl BatchSender {
    /// Returns a sender of batches with at most `records_max` records, and the source for `load`.
    #[must_use]
    pub fn new(records_max: usize, values: LoadedValues) -> (Self, mpsc::Receiver<Vec<NumberedRecord>>) {
        let (batches, source) = mpsc::channel(BATCHES_AHEAD);
        let keeps_siblings = values == LoadedValues::Siblings;
        (Self { batches, open: Vec::new(), open_bytes: 0, records_max, keeps_siblings }, source)
    }

    /// Returns the default number of records per batch.
    #[must_use]
    pub fn records_for(options: &KeyspaceOptions) -> usize {
        if options.mode.is_ordered() { MAX_BATCH_OPS } else { LEADERLESS_RECORDS }
    }

    /// Adds a record. Returns false if the loader has stopped.
    pub fn send(&mut self, next: NumberedRecord) -> bool {
        let bytes = next.record.bytes() + FRAMING_BYTES;
        let is_full = self.open_bytes + bytes > BATCH_BYTES || self.open.len() >= self.records_max;
        let is_sibling = self.keeps_siblings && self.open.last().is_some_and(|last| last.record.key == next.record.key);
        if is_full && !is_sibling {
            let is_loading = self.flush();
            if !is_loading {
                return false;
            }
        }

        self.open_bytes += bytes;
        self.open.push(next);

        // A full batch leaves at once, unless the next record could be a sibling of its last one.
        if self.open.len() >= self.records_max && !self.keeps_siblings {
            return self.flush();
        }
        true
    }

    /// Drops the records that were not sent yet.
    pub fn abandon(mut self) {
        self.open.clear();
    }

    /// Sends the open batch. Returns false if the loader has stopped.
    fn flush(&mut self) -> bool {
        self.open_bytes = 0;
        if self.open.is_empty() {
            return true;
        }
        self.batches.blocking_send(std::mem::take(&mut self.open)).is_ok()
    }
}

impl Drop for BatchSender {
    fn drop(&mut self) {
        self.flush();
    }
}
