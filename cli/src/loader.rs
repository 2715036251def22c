//! Writes many records in concurrent batches and retries failed records.
//!
//! The writes are unconditional, so a write with an unknown outcome can be retried safely. If several records have the
//! same key, the last one wins, because a key is never in two concurrent batches. Records arrive through a bounded
//! channel, which applies backpressure to the sender and limits memory.
//!
//! In a leaderless keyspace, a record replaces all values of its key. [`LoadedValues`] describes siblings and counters.

use crate::records::KeyValueRecord;
use crate::render::ProgressDisplay;
use bytes::Bytes;
use fulcrum_client::{BatchWriteResult, Error, Keyspace, KeyspaceOptions};
use fulcrum_types::{Conflicts, ErrorAction, Level, Mutation, RequestError, Version, WriteOp, WriteOutcome};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

/// Maximum number of attempts for a record, including the first.
const ROUNDS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum size of a batch in bytes. It is far below the servers' limit, so that no batch takes long. A single larger
/// record is still sent.
const BATCH_BYTES: u64 = 512 * 1024;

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
    /// Maximum number of records per batch.
    pub batch: usize,
    /// Maximum number of batches in flight.
    pub parallel: usize,
    /// How the records are stored.
    pub values: LoadedValues,
}

/// How the loader stores records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadedValues {
    /// Each key gets one value: that of its last record.
    Single,
    /// Like `Single`, without retries. It is for keyspaces in which an abandoned attempt can replace later writes.
    Unrepeated,
    /// Consecutive records with the same key become siblings.
    Siblings,
    /// The loader reads each counter, and increments it by the difference to the record. It does not retry a failed
    /// increment.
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
    /// Records that could not be written, by line number.
    pub refused: Vec<RejectedRecord>,
}

/// Writes all records from `source`, and counts them in `progress`.
///
/// Unless `keep_going` is true, `load` starts no further batches after a record could not be written. It returns once
/// the batches in flight have completed.
pub async fn load(
    keyspace: &Keyspace,
    source: mpsc::Receiver<NumberedRecord>,
    options: LoadOptions,
    progress: &ProgressDisplay,
    keep_going: bool,
) -> LoadResult {
    let batches = Arc::new(Batches {
        keeps_siblings: options.values == LoadedValues::Siblings,
        ..Batches::new(source, options.batch)
    });
    // A worker writes one batch. It returns `None` at the end of the input.
    let worker = || {
        let (keyspace, batches) = (keyspace.clone(), Arc::clone(&batches));
        async move {
            let batch = batches.next().await;
            let keys: Vec<Bytes> = batch.iter().map(|numbered| numbered.record.key.clone()).collect();
            let result = write_batch(&keyspace, &batch, options.values).await;
            batches.release(&keys);
            (!batch.is_empty()).then_some(result)
        }
    };
    let mut workers: JoinSet<_> = (0..options.parallel).map(|_| worker()).collect();
    let mut loaded = LoadResult::default();
    while let Some(ended) = workers.join_next().await {
        // Workers neither panic nor are cancelled, so this is always `Ok`.
        let Ok(Some((written, refused))) = ended else { continue };
        progress.add(written);
        loaded.written += written;
        loaded.refused.extend(refused);
        if keep_going || loaded.refused.is_empty() {
            workers.spawn(worker());
        }
    }
    loaded.refused.sort_by_key(|refused| refused.line);
    loaded
}

/// Divides the records into batches and keeps their order.
struct Batches {
    source: tokio::sync::Mutex<RecordSource>,
    /// Maximum number of records per batch.
    most: usize,
    /// Whether consecutive records with the same key stay in one batch, even if the batch then exceeds its limits.
    keeps_siblings: bool,
    /// Keys of the batches in flight.
    in_flight: Mutex<HashSet<Bytes>>,
    released: Notify,
}

struct RecordSource {
    records: mpsc::Receiver<NumberedRecord>,
    /// A record that was taken from the channel but held back for the next batch.
    held: Option<NumberedRecord>,
}

impl Batches {
    fn new(records: mpsc::Receiver<NumberedRecord>, most: usize) -> Self {
        Self {
            source: tokio::sync::Mutex::new(RecordSource { records, held: None }),
            most,
            keeps_siblings: false,
            in_flight: Mutex::default(),
            released: Notify::new(),
        }
    }

    /// Returns the next batch, or an empty one at the end of the input.
    ///
    /// A batch ends before the first record whose key is in another batch in flight. If the batch would then be empty,
    /// this method waits for the other batch to complete. One batch can contain a key several times, because a group
    /// applies the writes of a batch in order.
    async fn next(&self) -> Vec<NumberedRecord> {
        let mut source = self.source.lock().await;
        let mut batch: Vec<NumberedRecord> = Vec::with_capacity(self.most);
        let mut bytes = 0;
        while batch.len() < self.most || self.keeps_siblings {
            let next = match source.held.take() {
                Some(held) => Some(held),
                None => source.records.recv().await,
            };
            let Some(next) = next else { break };
            bytes += next.record.bytes();
            let is_full = bytes > BATCH_BYTES || batch.len() >= self.most;
            let is_sibling = self.keeps_siblings && batch.last().is_some_and(|last| last.record.key == next.record.key);
            if !batch.is_empty() && !is_sibling && (is_full || self.is_in_flight(&next.record.key)) {
                source.held = Some(next);
                break;
            }
            if batch.is_empty() {
                self.wait_for(&next.record.key).await;
            }
            batch.push(next);
        }
        let keys = batch.iter().map(|numbered| numbered.record.key.clone());
        self.keys().extend(keys);
        batch
    }

    async fn wait_for(&self, key: &Bytes) {
        loop {
            let released = self.released.notified();
            if !self.is_in_flight(key) {
                return;
            }
            released.await;
        }
    }

    fn is_in_flight(&self, key: &Bytes) -> bool {
        self.keys().contains(key)
    }

    fn release(&self, keys: &[Bytes]) {
        let mut in_flight = self.keys();
        for key in keys {
            in_flight.remove(key);
        }
        drop(in_flight);
        self.released.notify_waiters();
    }

    fn keys(&self) -> MutexGuard<'_, HashSet<Bytes>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a request does with its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    Replace,
    ReplaceOnce,
    AddSiblings,
    SetCounters,
}

/// Divides a batch into requests, which must be sent in this order. Adds invalid counters to `refused`.
///
/// The siblings of a key need separate requests, because a group stores one sibling per idempotency key.
fn requests(
    batch: Vec<NumberedRecord>,
    values: LoadedValues,
    refused: &mut Vec<RejectedRecord>,
) -> Vec<(WriteKind, Vec<NumberedRecord>)> {
    match values {
        LoadedValues::Single => vec![(WriteKind::Replace, batch)],
        LoadedValues::Unrepeated => vec![(WriteKind::ReplaceOnce, batch)],
        LoadedValues::Siblings => {
            let mut requests = vec![(WriteKind::Replace, Vec::new())];
            let mut earlier: HashMap<Bytes, usize> = HashMap::new();
            for numbered in batch {
                let place = earlier.entry(numbered.record.key.clone()).or_default();
                if *place == requests.len() {
                    requests.push((WriteKind::AddSiblings, Vec::new()));
                }
                requests[*place].1.push(numbered);
                *place += 1;
            }
            requests
        }
        LoadedValues::Counters => {
            let is_counter =
                |one: &NumberedRecord| number(&one.record.value).is_some() && one.record.expires_at_ms == 0;
            let (counters, others): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_counter);
            let reason =
                "a counter must be a decimal 64-bit integer without an expiry time; the record was not written";
            let rejected = others.iter().map(|numbered| RejectedRecord {
                line: numbered.line,
                error: Error::Request(RequestError::Invalid { reason: reason.into() }),
            });
            refused.extend(rejected);
            vec![(WriteKind::SetCounters, counters)]
        }
    }
}

fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Increments each counter by the difference between its record and its current value.
async fn set_counters(keyspace: &Keyspace, batch: &[NumberedRecord]) -> Result<BatchWriteResult, Error> {
    let keys = batch.iter().map(|numbered| &numbered.record.key);
    let found = keyspace.batch_get(keys).at(Level::Session).await?;
    let mut current: HashMap<&Bytes, i64> = HashMap::new();
    let mut increments = Vec::new();
    for (NumberedRecord { record, .. }, found) in batch.iter().zip(found.items) {
        let found = found.map_err(Error::Request)?.and_then(|found| number(&found.value));
        let wanted = number(&record.value).unwrap_or(0);
        let before = current.insert(&record.key, wanted).or(found).unwrap_or(0);
        let by = wanted.wrapping_sub(before);
        increments.push(WriteOp::new(record.key.clone(), Mutation::increment(by)));
    }
    keyspace.batch_write(increments).await
}

/// Adds each record as a sibling. The merge of a partition can exceed the sibling limits, so the records beyond them
/// are sent again with a restore context.
async fn add_siblings(keyspace: &Keyspace, batch: &[NumberedRecord]) -> Result<BatchWriteResult, Error> {
    let mut written = keyspace.batch_write(batch.iter().map(put)).blind().await?;
    let all = batch.iter().zip(&mut written.items);
    let beyond: Vec<_> = all.filter(|(_, item)| **item == Err(RequestError::TooManySiblings)).collect();
    if beyond.is_empty() {
        return Ok(written);
    }
    let context = WriteOp::restore_context(Version(0));
    let puts = beyond.iter().map(|(record, _)| put(record).with_context(context.clone()));
    let again = keyspace.batch_write(puts).await;
    for (place, (_, item)) in beyond.into_iter().enumerate() {
        *item = match &again {
            Ok(again) => again.items[place].clone(),
            Err(Error::Request(error)) => Err(error.clone()),
            Err(other) => Err(RequestError::Unknown { reason: other.to_string() }),
        };
    }
    Ok(written)
}

/// Sends the requests of a batch. Returns the number of records written, and the records that failed.
///
/// Repeating one sibling could store it twice. After such a failure, the whole batch starts again, and its first
/// request replaces the siblings that were stored.
async fn write_batch(
    keyspace: &Keyspace,
    batch: &[NumberedRecord],
    values: LoadedValues,
) -> (u64, Vec<RejectedRecord>) {
    let mut round = 1;
    'again: loop {
        let (mut count, mut failed) = (0, Vec::new());
        for (kind, records) in requests(batch.to_vec(), values, &mut failed) {
            let known = failed.len();
            count += write(keyspace, kind, records, &mut failed).await;
            let is_temporary = failed[known..].iter().any(|one| worth_repeating(&one.error));
            if kind == WriteKind::AddSiblings && is_temporary && round < ROUNDS {
                tokio::time::sleep(PAUSE * round).await;
                round += 1;
                continue 'again;
            }
        }
        return (count, failed);
    }
}

/// Sends one request, and retries the failed records that replace a value. Returns the number of records written.
async fn write(
    keyspace: &Keyspace,
    kind: WriteKind,
    mut batch: Vec<NumberedRecord>,
    refused: &mut Vec<RejectedRecord>,
) -> u64 {
    let mut count = 0;
    for round in 1.. {
        if batch.is_empty() {
            break;
        }
        let answer = match kind {
            WriteKind::Replace | WriteKind::ReplaceOnce => keyspace.batch_write(batch.iter().map(put)).await,
            WriteKind::AddSiblings => add_siblings(keyspace, &batch).await,
            WriteKind::SetCounters => set_counters(keyspace, &batch).await,
        };
        let sent = batch.len() as u64;
        let (again, lost) = sort_out(batch, answer, round < ROUNDS && kind == WriteKind::Replace);
        count += sent - (again.len() + lost.len()) as u64;
        refused.extend(lost);
        batch = again;
        if !batch.is_empty() {
            tokio::time::sleep(PAUSE * round).await;
        }
    }
    count
}

fn put(numbered: &NumberedRecord) -> WriteOp {
    let value = numbered.record.value.clone();
    let mutation = match numbered.record.expires_at_ms {
        0 => Mutation::Put { value, ttl: None },
        expires_at_ms => Mutation::PutUntil { value, expires_at_ms },
    };
    WriteOp::new(numbered.record.key.clone(), mutation)
}

/// Returns the records to retry, and the records that have failed permanently.
fn sort_out(
    batch: Vec<NumberedRecord>,
    answer: Result<BatchWriteResult, Error>,
    may_repeat: bool,
) -> (Vec<NumberedRecord>, Vec<RejectedRecord>) {
    let answers: Vec<Result<WriteOutcome, Error>> = match answer {
        Ok(written) => written.items.into_iter().map(|item| item.map_err(Error::Request)).collect(),
        Err(error) => batch.iter().map(|_| Err(error.clone())).collect(),
    };
    let (mut again, mut lost) = (Vec::new(), Vec::new());
    for (numbered, answer) in batch.into_iter().zip(answers) {
        match answer {
            Ok(_) => {}
            Err(error) if may_repeat && worth_repeating(&error) => again.push(numbered),
            Err(error) => lost.push(RejectedRecord { line: numbered.line, error }),
        }
    }
    (again, lost)
}

fn worth_repeating(error: &Error) -> bool {
    // Do not retry if the cluster is unreachable or the group lacks replicas or a quorum. The client has already
    // retried these errors until its deadline.
    !matches!(error, Error::Unreachable { .. })
        && !matches!(
            error.request_error(),
            Some(
                RequestError::NotEnoughReplicas { .. }
                    | RequestError::NoMajority { .. }
                    | RequestError::NoQuorum { .. }
            )
        )
        && matches!(error.action(), ErrorAction::Retry | ErrorAction::Redirect | ErrorAction::CheckOutcome)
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

    #[tokio::test]
    async fn batches_are_bounded_in_records_and_bytes() {
        let (sender, records) = mpsc::channel(100);
        for line in 0..10 {
            sender.send(numbered(line, 1)).await.unwrap();
        }
        for line in 10..13 {
            sender.send(numbered(line, BATCH_BYTES as usize / 2)).await.unwrap();
        }
        drop(sender);
        let batches = Batches::new(records, 8);
        let mut sizes = Vec::new();
        loop {
            let batch = batches.next().await;
            if batch.is_empty() {
                break;
            }
            sizes.push(batch.len());
        }
        assert_eq!(sizes, [8, 3, 1, 1]);
    }

    #[tokio::test]
    async fn a_key_is_in_one_batch_at_a_time() {
        let (sender, records) = mpsc::channel(100);
        for line in [1, 2, 2, 3, 1, 4] {
            sender.send(numbered(line, 1)).await.unwrap();
        }
        drop(sender);
        let batches = Batches::new(records, 3);
        let lines = |batch: &[NumberedRecord]| batch.iter().map(|numbered| numbered.line).collect::<Vec<_>>();
        let keys = |batch: &[NumberedRecord]| batch.iter().map(|n| n.record.key.clone()).collect::<Vec<_>>();
        let (first, second) = (batches.next().await, batches.next().await);
        assert_eq!((lines(&first), lines(&second)), (vec![1, 2, 2], vec![3]));
        let mut third = std::pin::pin!(batches.next());
        assert!(futures::poll!(&mut third).is_pending(), "the first batch is still writing k1");
        batches.release(&keys(&second));
        assert!(futures::poll!(&mut third).is_pending());
        batches.release(&keys(&first));
        assert_eq!(lines(&third.await), [1, 4]);
    }

    #[tokio::test]
    async fn siblings_stay_in_one_batch_and_are_sent_in_separate_requests() {
        let (sender, records) = mpsc::channel(100);
        for line in [1, 2, 2, 2, 3] {
            sender.send(numbered(line, 1)).await.unwrap();
        }
        drop(sender);
        let batches = Batches { keeps_siblings: true, ..Batches::new(records, 2) };
        let sent = requests(batches.next().await, LoadedValues::Siblings, &mut Vec::new());
        let sizes: Vec<_> = sent.iter().map(|(kind, records)| (*kind, records.len())).collect();
        let added = (WriteKind::AddSiblings, 1);
        assert_eq!(sizes, [(WriteKind::Replace, 2), added, added]);
        assert_eq!(batches.next().await.len(), 1);
    }

    #[test]
    fn a_record_without_siblings_is_repeated_only_if_write_quorums_overlap() {
        for (write_quorum, kind) in [(1, WriteKind::ReplaceOnce), (2, WriteKind::Replace)] {
            let options = KeyspaceOptions {
                conflicts: Conflicts::LastWriterWins,
                write_quorum,
                ..KeyspaceOptions::of(fulcrum_types::Mode::Leaderless, 3)
            };
            let values = LoadedValues::without_siblings(&options);
            assert_eq!(requests(vec![numbered(1, 1)], values, &mut Vec::new())[0].0, kind);
        }
    }

    #[test]
    fn retryable_records_are_sent_again_and_the_others_are_reported() {
        let batch = || (1..=4).map(|line| numbered(line, 1)).collect::<Vec<_>>();
        let answer = || {
            Ok(BatchWriteResult {
                items: vec![
                    Ok(WriteOutcome::Applied { version: fulcrum_types::Version(1), existed: false }),
                    Err(RequestError::Overloaded),
                    Err(RequestError::Unknown { reason: "r".into() }),
                    Err(RequestError::Invalid { reason: "too long".into() }),
                ],
                receipts: Vec::new(),
                unfinished: Vec::new(),
            })
        };
        let lines = |list: &[RejectedRecord]| list.iter().map(|refused| refused.line).collect::<Vec<_>>();
        let (again, lost) = sort_out(batch(), answer(), true);
        assert_eq!(again.iter().map(|n| n.line).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(lines(&lost), [4]);
        let (again, lost) = sort_out(batch(), answer(), false);
        assert!(again.is_empty());
        assert_eq!(lines(&lost), [2, 3, 4]);
        let gone = Err(Error::Unreachable { reason: "refused".into() });
        assert_eq!(sort_out(batch(), gone, true).1.len(), 4);
    }
}
