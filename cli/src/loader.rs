//! Writes many records in concurrent batches and retries failed records.
//!
//! If several records have the same key, the last one wins, because a key is never in two concurrent batches. Another
//! thread produces the batches with a [`BatchSender`]. Its channel is bounded, which limits memory.
//!
//! In a leaderless keyspace, a record replaces all values of its key. [`LoadedValues`] describes siblings and counters.

mod batches;

pub use batches::BatchSender;

use crate::outage::{RETRY_PAUSE, RetryTimer, is_temporary};
use crate::records::KeyValueRecord;
use bytes::Bytes;
use fulcrum_client::{BatchWriteResult, Error, Keyspace, KeyspaceOptions};
use fulcrum_types::{Condition, Conflicts, Level, Mutation, RequestError, Version, WriteOp, WriteOutcome};
use futures::stream::{FuturesOrdered, StreamExt};
use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64;

/// A record with its line number in the input.
#[derive(Clone, Debug)]
pub struct NumberedRecord {
    /// Line number, starting at 1.
    pub line: u64,
    /// The record.
    pub record: KeyValueRecord,
}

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
    /// In an ordered keyspace: the keys that were neither set nor deleted after this version.
    UpToVersion(Version),
    /// In a leaderless keyspace: the values from before this time in milliseconds. The loader reads them first, so it
    /// can miss a concurrent write.
    BeforeTime(u64),
}

/// How the loader stores records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadedValues {
    /// Each key gets one value: that of its last record.
    Single,
    /// Like `Single`, but an unknown outcome is final, because the abandoned attempt could replace later writes.
    Unrepeated,
    /// Consecutive records with the same key become siblings.
    Siblings,
    /// The loader reads each counter, and increments it by the difference to the record. An unknown outcome is
    /// final.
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
pub async fn load(
    keyspace: &Keyspace,
    source: mpsc::Receiver<Vec<NumberedRecord>>,
    options: LoadOptions,
    report: impl FnMut(u64, u64),
) -> LoadResult {
    let retry_for = &Cell::new(options.retry_for);
    let send = |batch| async move {
        let result = write_batch(keyspace, batch, LoadOptions { retry_for: retry_for.get(), ..options }).await;

        // With `keep_going`, each further batch would wait for the same group again.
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
    let mut keys_in_flight = HashSet::new();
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

/// Removes the records of the keys to which another client has written since `time_ms`. A value from the batch itself
/// does not count, because an earlier attempt may have written only some siblings of its key.
async fn drop_superseded(keyspace: &Keyspace, batch: &mut Vec<NumberedRecord>, time_ms: u64) -> Result<(), Error> {
    let own_values: HashSet<_> = batch.iter().map(|numbered| (&numbered.record.key, &numbered.record.value)).collect();
    let mut keys: Vec<&Bytes> = batch.iter().map(|numbered| &numbered.record.key).collect();
    keys.dedup();
    let found = keyspace.batch_get(keys.iter().copied()).at(Level::Session).siblings().await?;

    let mut superseded = HashSet::new();
    for (key, found) in keys.into_iter().zip(found.items) {
        let values = found.map_err(Error::Request)?.values;
        if values.iter().any(|sibling| sibling.written_at_ms >= time_ms && !own_values.contains(&(key, &sibling.value)))
        {
            superseded.insert(key.clone());
        }
    }
    batch.retain(|numbered| !superseded.contains(&numbered.record.key));
    Ok(())
}

/// What a request does with its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    Replace,
    AddSiblings,
    SetCounters,
}

/// Divides a batch into requests, which must be sent in this order. Adds invalid counters to `refused`.
///
/// The siblings of a key need separate requests, because a group stores one sibling per idempotency key.
fn split_into_requests(
    batch: Vec<NumberedRecord>,
    values: LoadedValues,
    refused: &mut Vec<RejectedRecord>,
) -> Vec<(WriteKind, Vec<NumberedRecord>)> {
    match values {
        LoadedValues::Single | LoadedValues::Unrepeated => vec![(WriteKind::Replace, batch)],
        LoadedValues::Siblings => sibling_requests(batch),
        LoadedValues::Counters => vec![(WriteKind::SetCounters, valid_counters(batch, refused))],
    }
}

/// Puts the first record of each key into the first request, the second one into the second request, and so on.
fn sibling_requests(batch: Vec<NumberedRecord>) -> Vec<(WriteKind, Vec<NumberedRecord>)> {
    let mut requests = vec![(WriteKind::Replace, Vec::new())];
    let mut next_request: HashMap<Bytes, usize> = HashMap::new();
    for numbered in batch {
        let index = next_request.entry(numbered.record.key.clone()).or_default();
        if *index == requests.len() {
            requests.push((WriteKind::AddSiblings, Vec::new()));
        }

        let (_, records) = &mut requests[*index];
        records.push(numbered);
        *index += 1;
    }
    requests
}

/// Returns the records that are valid counters, and adds the others to `refused`.
fn valid_counters(batch: Vec<NumberedRecord>, refused: &mut Vec<RejectedRecord>) -> Vec<NumberedRecord> {
    let reason = "a counter must be a decimal 64-bit integer without an expiry time; the record was not written";
    let mut counters = Vec::new();
    for numbered in batch {
        if parse_counter(&numbered.record.value).is_some() && numbered.record.expires_at_ms == 0 {
            counters.push(numbered);
        } else {
            let error = Error::Request(RequestError::Invalid { reason: reason.into() });
            refused.push(RejectedRecord { line: numbered.line, error });
        }
    }
    counters
}

fn parse_counter(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Increments each counter by the difference between its record and its current value.
async fn set_counters(keyspace: &Keyspace, batch: &[NumberedRecord]) -> Result<BatchWriteResult, Error> {
    let keys = batch.iter().map(|numbered| &numbered.record.key);
    let found = keyspace.batch_get(keys).at(Level::Session).await?;

    // A second record of a key starts from the value of the first one.
    let mut current: HashMap<&Bytes, i64> = HashMap::new();
    let mut increments = Vec::new();
    for (NumberedRecord { record, .. }, found) in batch.iter().zip(found.items) {
        let found = found.map_err(Error::Request)?.and_then(|found| parse_counter(&found.value));
        let wanted = parse_counter(&record.value).unwrap_or(0);
        let earlier_record = current.insert(&record.key, wanted);
        let before = earlier_record.or(found).unwrap_or(0);
        let by = wanted.wrapping_sub(before);
        increments.push(WriteOp::new(record.key.clone(), Mutation::increment(by)));
    }
    keyspace.batch_write(increments).await
}

/// Adds each record as a sibling. The merge of a partition can exceed the sibling limits, so the records beyond them
/// are sent again with a restore context.
async fn add_siblings(keyspace: &Keyspace, batch: &[NumberedRecord]) -> Result<BatchWriteResult, Error> {
    let mut written = keyspace.batch_write(batch.iter().map(put_of)).blind().await?;
    let over_limit: Vec<_> =
        batch.iter().zip(&mut written.items).filter(|(_, item)| **item == Err(RequestError::TooManySiblings)).collect();
    if over_limit.is_empty() {
        return Ok(written);
    }

    let context = WriteOp::restore_context(Version(0));
    let puts = over_limit.iter().map(|(record, _)| put_of(record).with_context(context.clone()));
    let retried = keyspace.batch_write(puts).await;
    for (index, (_, item)) in over_limit.into_iter().enumerate() {
        *item = match &retried {
            Ok(retried) => retried.items[index].clone(),
            Err(Error::Request(error)) => Err(error.clone()),
            Err(other) => Err(RequestError::Unknown { reason: other.to_string() }),
        };
    }
    Ok(written)
}

/// A record, with the result of its last attempt.
type AttemptedRecord = (NumberedRecord, Result<WriteOutcome, Error>);

/// Writes a batch, and retries its failed keys for [`LoadOptions::retry_for`].
pub async fn write_batch(keyspace: &Keyspace, mut batch: Vec<NumberedRecord>, options: LoadOptions) -> LoadResult {
    let timer = RetryTimer::start(options.retry_for);
    let mut result = LoadResult::default();
    while !batch.is_empty() {
        let mut attempted = attempt(keyspace, std::mem::take(&mut batch), options, &mut result).await;
        let keys = keys_to_repeat(&attempted, options.values);
        if !keys.is_empty() && timer.has_time_left() {
            tokio::time::sleep(RETRY_PAUSE).await;
            batch.extend(
                attempted
                    .extract_if(.., |(numbered, _)| keys.contains(&numbered.record.key))
                    .map(|(numbered, _)| numbered),
            );
        }

        // The remaining outcomes are final.
        for (NumberedRecord { line, .. }, outcome) in attempted {
            match outcome {
                Ok(WriteOutcome::ConditionFailed { .. }) => result.kept += 1,
                Ok(_) => result.written += 1,
                Err(error) => result.refused.push(RejectedRecord { line, error }),
            }
        }
    }
    result
}

/// Returns the keys whose records must all be sent again. Repeating one sibling could store it twice, but the first
/// record of its key replaces the stored siblings.
fn keys_to_repeat(attempted: &[AttemptedRecord], values: LoadedValues) -> HashSet<Bytes> {
    let failed = attempted.iter().filter(|(_, outcome)| outcome.as_ref().is_err_and(|error| values.may_repeat(error)));
    failed.map(|(numbered, _)| numbered.record.key.clone()).collect()
}

/// Sends the requests of a batch once. Counts superseded and invalid records in `result`, and returns the others.
async fn attempt(
    keyspace: &Keyspace,
    mut batch: Vec<NumberedRecord>,
    options: LoadOptions,
    result: &mut LoadResult,
) -> Vec<AttemptedRecord> {
    let records = batch.len();
    if let Overwrite::BeforeTime(time_ms) = options.overwrite
        && let Err(error) = drop_superseded(keyspace, &mut batch, time_ms).await
    {
        return batch.into_iter().map(|numbered| (numbered, Err(error.clone()))).collect();
    }
    result.kept += (records - batch.len()) as u64;

    let replace = |record: &NumberedRecord| match options.overwrite {
        Overwrite::UpToVersion(version) => WriteOp { condition: Condition::UnchangedSince(version), ..put_of(record) },
        Overwrite::All | Overwrite::BeforeTime(_) => put_of(record),
    };
    let mut attempted = Vec::with_capacity(batch.len());
    for (kind, records) in split_into_requests(batch, options.values, &mut result.refused) {
        let answer = match kind {
            _ if records.is_empty() => continue,
            WriteKind::Replace => keyspace.batch_write(records.iter().map(replace)).await,
            WriteKind::AddSiblings => add_siblings(keyspace, &records).await,
            WriteKind::SetCounters => set_counters(keyspace, &records).await,
        };

        let records = records.into_iter();
        match answer {
            Ok(answer) => attempted
                .extend(records.zip(answer.items).map(|(numbered, item)| (numbered, item.map_err(Error::Request)))),
            Err(error) => attempted.extend(records.map(|numbered| (numbered, Err(error.clone())))),
        }
    }
    attempted
}

fn put_of(numbered: &NumberedRecord) -> WriteOp {
    let value = numbered.record.value.clone();
    let mutation = match numbered.record.expires_at_ms {
        0 => Mutation::Put { value, ttl: None },
        expires_at_ms => Mutation::PutUntil { value, expires_at_ms },
    };
    WriteOp::new(numbered.record.key.clone(), mutation)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        finish(2, vec![RejectedRecord { line: 6, error: Error::Request(RequestError::Overloaded) }]);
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
