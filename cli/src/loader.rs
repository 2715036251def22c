//! Writes many records in concurrent batches and retries failed records.
//!
//! Records with the same key take effect in their order, because a key is never in two concurrent batches. Another
//! thread produces the batches with a [`BatchSender`]. Its channel is bounded, which limits memory.
//!
//! [`Overwrite`] describes which values a record replaces, and [`LoadedValues`] describes siblings and counters.
//!
//! Imports, restores and benchmarks call `load`. It schedules the batches, and `write_batch` writes each of them.

mod batches;
mod conflicts;
mod requests;

pub use batches::BatchSender;
pub(crate) use requests::write_batch;

use crate::outage::is_temporary;
use crate::records::KeyValueRecord;
use foldhash::HashSet;
use fulcrum_client::{Error, Keyspace, KeyspaceOptions};
use fulcrum_types::{Conflicts, Version, WriteOutcome};
use futures::stream::{FuturesOrdered, StreamExt};
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64;

/// A record with its line number in the input.
#[derive(Clone, Debug)]
pub struct NumberedRecord {
    /// Line number in an import, or position in a restore. Both start at 1. Generated records have 0.
    pub line: u64,
    /// The record.
    pub record: KeyValueRecord,
}

/// A record, with the result of its last attempt.
type AttemptedRecord = (NumberedRecord, Result<WriteOutcome, Error>);

/// Options for loading.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Maximum number of batches in flight.
    pub parallel: usize,
    /// How the records are stored.
    pub values: LoadedValues,
    /// Which existing values the records replace.
    pub overwrite: Overwrite,
    /// Whether further batches start after a record could not be written.
    pub keep_going: bool,
    /// How long the loader retries a batch after temporary errors.
    pub retry_for: Duration,
}

/// Which existing values the loader replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overwrite {
    /// Every value.
    All,
    /// In an ordered keyspace: no value. Each write has a condition.
    Nothing(OnDifference),
    /// In an ordered keyspace: the keys that were neither set nor deleted after this version.
    UpToVersion(Version),
    /// In a leaderless keyspace: the values from before this time in milliseconds. The loader reads them first, so it
    /// can miss a concurrent write.
    BeforeTime(u64),
    /// In a leaderless keyspace: no value. The loader first reads the keys from this many replicas.
    NothingRead(OnDifference, u32),
}

impl Overwrite {
    /// Returns the choice that replaces no value in a keyspace with these options.
    #[must_use]
    pub fn nothing(options: &KeyspaceOptions, on_difference: OnDifference) -> Self {
        if options.mode.is_ordered() {
            return Self::Nothing(on_difference);
        }
        Self::NothingRead(on_difference, options.overlapping_read_quorum())
    }
}

/// What happens to a record whose key has a different value, which the loader may not replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDifference {
    /// The record counts as kept.
    Keep,
    /// The record is rejected as a conflict.
    Reject,
}

/// How the loader stores records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadedValues {
    /// Each key gets one value: that of its last record.
    Single,
    /// Like `Single`, but a write with an unknown outcome is not retried. Its first attempt could still arrive after
    /// the retry, and replace a newer value.
    Unrepeated,
    /// Consecutive records with the same key become siblings.
    Siblings,
    /// The loader reads each counter, and increments it by the difference to the record. A write with an
    /// unknown outcome is not retried.
    Counters,
}

impl LoadedValues {
    /// Returns the choice that keeps all records of a keyspace with these options.
    #[must_use]
    pub fn of(options: &KeyspaceOptions) -> Self {
        match options.conflicts {
            Conflicts::Siblings if !options.mode.is_ordered() => Self::Siblings,
            Conflicts::Counter if !options.mode.is_ordered() => Self::Counters,
            _ => Self::Single,
        }
    }

    /// Returns the choice that keeps one record per key, in a keyspace that other clients may be writing to.
    #[must_use]
    pub fn without_siblings(options: &KeyspaceOptions) -> Self {
        match Self::of(options) {
            Self::Counters => Self::Counters,
            _ if options.recognises_late_attempts() => Self::Single,
            _ => Self::Unrepeated,
        }
    }

    /// Whether the loader may send a record again after this error.
    fn may_repeat(self, error: &Error) -> bool {
        is_temporary(error) && (error.nothing_applied() || matches!(self, Self::Single | Self::Siblings))
    }
}

/// A record that could not be written.
#[derive(Clone, Debug)]
pub struct RejectedRecord {
    /// Line number of the record.
    pub line: u64,
    /// The last error.
    pub error: Error,
    /// Whether the reason is that the key has a different value.
    pub is_conflict: bool,
}

/// Result of loading.
#[derive(Clone, Debug, Default)]
pub struct LoadResult {
    /// Number of records written.
    pub written: u64,
    /// Number of records that were not written because of [`LoadOptions::overwrite`].
    pub kept: u64,
    /// Records that could not be written, by line number.
    pub refused: Vec<RejectedRecord>,
}

/// Writes all batches from `source`, and returns once none is in flight.
///
/// After each batch, `report` receives the number of its records that have not failed, and the line up to which all
/// records are done.
pub(crate) async fn load(
    keyspace: &Keyspace,
    source: mpsc::Receiver<Vec<NumberedRecord>>,
    options: LoadOptions,
    report: impl FnMut(u64, u64),
) -> LoadResult {
    let retry_for = &Cell::new(options.retry_for);
    let send = |batch| async move {
        let result = write_batch(keyspace, batch, LoadOptions { retry_for: retry_for.get(), ..options }).await;

        // If a batch has used up its retries, a group is probably down. With `keep_going`, each further batch would
        // wait for it again. Retries therefore stay off until a batch succeeds completely.
        if result.refused.iter().any(|refused| options.values.may_repeat(&refused.error)) {
            retry_for.set(Duration::ZERO);
        } else if result.refused.is_empty() {
            retry_for.set(options.retry_for);
        }
        result
    };
    run_batches(source, options, send, report).await
}

/// A batch that has not started yet.
struct PendingBatch {
    records: Vec<NumberedRecord>,
    /// The hash of each key. A collision only delays a batch.
    keys: Vec<u64>,
}

impl PendingBatch {
    fn new(records: Vec<NumberedRecord>) -> Self {
        let keys = records.iter().map(|numbered| xxh3_64(&numbered.record.key)).collect();
        Self { records, keys }
    }

    fn overlaps(&self, keys: &HashSet<u64>) -> bool {
        self.keys.iter().any(|key| keys.contains(key))
    }
}

/// The result of a batch, with the hashes of its keys and the line of its last record.
struct FinishedBatch {
    keys: Vec<u64>,
    last_line: u64,
    result: LoadResult,
}

/// Starts the batches with `send`, and collects their results. Both happen in the order of `source`.
async fn run_batches<F: Future<Output = LoadResult>>(
    mut source: mpsc::Receiver<Vec<NumberedRecord>>,
    options: LoadOptions,
    send: impl Fn(Vec<NumberedRecord>) -> F,
    mut report: impl FnMut(u64, u64),
) -> LoadResult {
    let mut loaded = LoadResult::default();
    let mut done_line = 0;
    let mut in_flight = FuturesOrdered::new();
    let mut keys_in_flight = HashSet::default();
    let mut next: Option<PendingBatch> = None;

    loop {
        // The next batch waits while an earlier one writes any of its keys.
        let has_stopped = !options.keep_going && !loaded.refused.is_empty();
        let may_start = !has_stopped && in_flight.len() < options.parallel;
        let ready = next.take_if(|batch| may_start && !batch.overlaps(&keys_in_flight));
        if let Some(PendingBatch { records, keys }) = ready {
            keys_in_flight.extend(keys.iter().copied());
            let last_line = records.last().map_or(0, |last| last.line);
            let sending = send(records);
            in_flight.push_back(async move { FinishedBatch { keys, last_line, result: sending.await } });
            continue;
        }

        // Wait for the next batch from the source, or for the oldest batch in flight. The loop ends if neither can
        // come.
        tokio::select! {
            Some(records) = source.recv(), if may_start && next.is_none() => next = Some(PendingBatch::new(records)),
            Some(FinishedBatch { keys, last_line, result }) = in_flight.next() => {
                for key in keys {
                    keys_in_flight.remove(&key);
                }
                loaded.written += result.written;
                loaded.kept += result.kept;
                loaded.refused.extend(result.refused);

                // A continued load starts after this line, so it must not pass a failed record.
                if loaded.refused.is_empty() {
                    done_line = last_line;
                }
                report(result.written + result.kept, done_line);
            }
            else => break,
        }
    }

    loaded.refused.sort_by_key(|refused| refused.line);
    loaded
}

#[cfg(test)]
mod tests {
    use super::requests::{WriteKind, keys_to_repeat, split_into_requests};
    use super::*;
    use fulcrum_types::RequestError;
    use std::collections::HashSet;

    fn numbered(line: u64, size: usize) -> NumberedRecord {
        NumberedRecord {
            line,
            record: KeyValueRecord { key: format!("k{line}").into(), value: vec![0; size].into(), expires_at_ms: 0 },
        }
    }

    fn batches_of(records: Vec<NumberedRecord>, most: usize, values: LoadedValues) -> Vec<Vec<NumberedRecord>> {
        let (mut sender, mut source) = BatchSender::new(most, values);
        std::thread::spawn(move || records.into_iter().all(|record| sender.send(record)));
        std::iter::from_fn(|| source.blocking_recv()).collect()
    }

    #[test]
    fn batches_are_bounded_in_records_and_bytes() {
        let records = (0..13).map(|line| numbered(line, if line < 10 { 1 } else { batches::BATCH_BYTES as usize / 2 }));
        let batches = batches_of(records.collect(), 8, LoadedValues::Single);
        assert_eq!(Vec::from_iter(batches.iter().map(Vec::len)), [8, 3, 1, 1]);
    }

    #[tokio::test]
    async fn a_key_is_in_one_batch_at_a_time_and_the_position_passes_no_unfinished_batch() {
        let (sender, source) = mpsc::channel(4);
        for lines in [[1, 2], [3, 4], [1, 6], [7, 8]] {
            sender.try_send(lines.map(|line| numbered(line, 1)).into()).unwrap();
        }
        drop(sender);
        let started = std::cell::RefCell::new(Vec::new());
        let send = |_| {
            let (finish, finished) = tokio::sync::oneshot::channel();
            started.borrow_mut().push(Some(finish));
            async { LoadResult { refused: finished.await.unwrap(), ..LoadResult::default() } }
        };
        let finish = |batch: usize, refused| started.borrow_mut()[batch].take().unwrap().send(refused).unwrap();
        let position = std::cell::Cell::new(0);
        let options = LoadOptions {
            parallel: 4,
            values: LoadedValues::Single,
            overwrite: Overwrite::All,
            keep_going: false,
            retry_for: Duration::ZERO,
        };
        let mut loading = std::pin::pin!(run_batches(source, options, send, |_, line| position.set(line)));
        assert!(futures::poll!(&mut loading).is_pending());
        finish(1, Vec::new());
        assert!(futures::poll!(&mut loading).is_pending());
        assert_eq!((started.borrow().len(), position.get()), (2, 0), "the first batch is still writing k1");
        finish(0, Vec::new());
        assert!(futures::poll!(&mut loading).is_pending());
        assert_eq!((started.borrow().len(), position.get()), (4, 4));
        finish(
            2,
            vec![RejectedRecord { line: 6, error: Error::Request(RequestError::Overloaded), is_conflict: false }],
        );
        finish(3, Vec::new());
        assert_eq!((loading.await.refused.len(), position.get()), (1, 4));
    }

    #[test]
    fn siblings_stay_in_one_batch_and_are_sent_in_separate_requests() {
        let batches = batches_of([1, 2, 2, 2, 3].map(|line| numbered(line, 1)).into(), 2, LoadedValues::Siblings);
        let sent = split_into_requests(batches[0].clone(), LoadedValues::Siblings, &mut Vec::new());
        let sizes: Vec<_> = sent.iter().map(|(kind, records)| (*kind, records.len())).collect();
        let added = (WriteKind::AddSiblings, 1);
        assert_eq!(sizes, [(WriteKind::Replace, 2), added, added]);
        assert_eq!(batches[1].len(), 1);
    }

    #[test]
    fn a_record_without_siblings_is_repeated_only_if_write_quorums_overlap() {
        for (write_quorum, is_repeated) in [(1, false), (2, true)] {
            let options = KeyspaceOptions {
                conflicts: Conflicts::LastWriterWins,
                write_quorum,
                ..KeyspaceOptions::of(fulcrum_types::Mode::Leaderless, 3)
            };
            let values = LoadedValues::without_siblings(&options);
            assert_eq!(values.may_repeat(&Error::Request(RequestError::Unknown { reason: "r".into() })), is_repeated);
        }
    }

    #[test]
    fn temporary_errors_are_retried_unless_an_increment_may_have_been_applied() {
        let outcomes = [
            Ok(WriteOutcome::Applied { version: Version(1), existed: false }),
            Err(RequestError::NotEnoughReplicas { have: 1, need: 2 }),
            Err(RequestError::Unknown { reason: "r".into() }),
            Err(RequestError::Invalid { reason: "too long".into() }),
        ];
        let records = (1..).map(|line| numbered(line, 1));
        let attempted = Vec::from_iter(records.zip(outcomes.map(|outcome| outcome.map_err(Error::Request))));
        assert_eq!(keys_to_repeat(&attempted, LoadedValues::Single), HashSet::from(["k2".into(), "k3".into()]));
        assert_eq!(keys_to_repeat(&attempted, LoadedValues::Counters), HashSet::from(["k2".into()]));
    }
}
