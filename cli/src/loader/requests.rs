//! Writes one batch of the loader, and retries the keys that have failed.
//!
//! In an ordered keyspace, an attempt is one request of puts. A leaderless keyspace can need more:
//!
//! - A key with several concurrent values (siblings) has one record for each. The first request replaces the stored
//!   values with the first record of each key. Each further request adds one more sibling per key.
//! - A counter cannot be put. The attempt reads it, and increments it by the difference.
//! - There are no conditional writes. To keep newer values, the attempt first reads the keys and omits those records.

use super::conflicts::{self, parse_counter};
use super::{
    AttemptedRecord, LoadOptions, LoadResult, LoadedValues, NumberedRecord, OnDifference, Overwrite, RejectedRecord,
};
use crate::outage::{RETRY_PAUSE, RetryTimer};
use bytes::Bytes;
use fulcrum_client::{BatchWriteResult, Error, Keyspace};
use fulcrum_types::{Condition, Level, Mutation, RequestError, Sibling, Version, WriteOp, WriteOutcome};
use std::collections::{HashMap, HashSet};

/// Writes a batch, and retries its failed keys for [`LoadOptions::retry_for`].
pub(crate) async fn write_batch(
    keyspace: &Keyspace,
    mut batch: Vec<NumberedRecord>,
    options: LoadOptions,
) -> LoadResult {
    let timer = RetryTimer::start(options.retry_for);
    let mut result = LoadResult::default();
    while !batch.is_empty() {
        let mut attempted = attempt(keyspace, std::mem::take(&mut batch), options, &mut result).await;
        let keys = keys_to_repeat(&attempted, options.values);
        if !keys.is_empty() && timer.has_time_left() {
            tokio::time::sleep(RETRY_PAUSE).await;
            let repeated = attempted.extract_if(.., |(numbered, _)| keys.contains(&numbered.record.key));
            batch.extend(repeated.map(|(numbered, _)| numbered));
        }

        // The remaining outcomes are final.
        for (NumberedRecord { line, .. }, outcome) in attempted {
            match outcome {
                Ok(WriteOutcome::ConditionFailed { .. }) => result.kept += 1,
                Ok(_) => result.written += 1,
                Err(error) => result.refused.push(RejectedRecord { line, error, is_conflict: false }),
            }
        }
    }
    result
}

/// Returns the keys whose records must all be sent again. Repeating only a failed sibling could store it twice.
/// Repeating the whole key is safe, because its first record replaces all stored siblings.
pub(super) fn keys_to_repeat(attempted: &[AttemptedRecord], values: LoadedValues) -> HashSet<Bytes> {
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
    // A leaderless keyspace protects newer values by this read. If the read fails, all records fail with it.
    let records = batch.len();
    if let Overwrite::BeforeTime(time_ms) = options.overwrite
        && let Err(error) = drop_superseded(keyspace, &mut batch, time_ms).await
    {
        return batch.into_iter().map(|numbered| (numbered, Err(error.clone()))).collect();
    }
    result.kept += (records - batch.len()) as u64;

    let mut attempted = Vec::with_capacity(batch.len());
    let has_read = matches!(options.overwrite, Overwrite::NothingRead(..));
    if let Overwrite::NothingRead(on_difference, quorum) = options.overwrite {
        if options.values == LoadedValues::Counters {
            batch = valid_counters(batch, &mut result.refused);
        }
        let sorted = conflicts::read_first(keyspace, batch, options.values, quorum, on_difference).await;
        batch = sorted.missing;
        attempted = sorted.settled;
        result.refused.extend(sorted.conflicts);
    }

    // An ordered keyspace protects them by a condition on each put.
    let replace = |record: &NumberedRecord| match options.overwrite {
        Overwrite::UpToVersion(version) => WriteOp { condition: Condition::UnchangedSince(version), ..put_of(record) },
        Overwrite::Nothing(_) => WriteOp { condition: Condition::Absent, ..put_of(record) },
        Overwrite::All | Overwrite::BeforeTime(_) | Overwrite::NothingRead(..) => put_of(record),
    };

    // Send the requests one after another, because the first one replaces what the later ones add to.
    for (kind, records) in split_into_requests(batch, options.values, &mut result.refused) {
        if records.is_empty() {
            continue;
        }
        let answer = match kind {
            // These keys had no other value. A write that replaces nothing keeps what has arrived since the read.
            WriteKind::Replace if has_read => add_siblings(keyspace, &records).await,
            WriteKind::SetCounters if has_read => {
                keyspace.batch_write(records.iter().map(increment_of)).outcomes().await
            }
            WriteKind::Replace => keyspace.batch_write(records.iter().map(replace)).outcomes().await,
            WriteKind::AddSiblings => add_siblings(keyspace, &records).await,
            WriteKind::SetCounters => set_counters(keyspace, &records).await,
        };

        // The error of a whole request is the result of each of its records.
        let records = records.into_iter();
        match answer {
            Ok(answer) => attempted
                .extend(records.zip(answer.items).map(|(numbered, item)| (numbered, item.map_err(Error::Request)))),
            Err(error) => attempted.extend(records.map(|numbered| (numbered, Err(error.clone())))),
        }
    }
    if options.overwrite == Overwrite::Nothing(OnDifference::Reject) {
        return conflicts::compare_kept(keyspace, attempted, &mut result.refused).await;
    }
    attempted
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
        let is_newer_foreign_value =
            |sibling: &Sibling| sibling.written_at_ms >= time_ms && !own_values.contains(&(key, &sibling.value));
        if values.iter().any(is_newer_foreign_value) {
            superseded.insert(key.clone());
        }
    }
    batch.retain(|numbered| !superseded.contains(&numbered.record.key));
    Ok(())
}

/// What a request does with its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// Puts that replace the stored values.
    Replace,
    /// Blind puts, which keep the stored values.
    AddSiblings,
    /// Increments that lead to the values of the records.
    SetCounters,
}

/// Divides a batch into requests, which must be sent in this order. Adds invalid counters to `refused`.
///
/// The siblings of a key need separate requests, because a group stores one sibling per idempotency key.
pub(super) fn split_into_requests(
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
            refused.push(RejectedRecord { line: numbered.line, error, is_conflict: false });
        }
    }
    counters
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
    keyspace.batch_write(increments).outcomes().await
}

/// Adds each record as a sibling. After a network partition, a key can have more siblings than a normal write may
/// create. Records that exceed this limit are sent again with a restore context, which lifts it.
async fn add_siblings(keyspace: &Keyspace, batch: &[NumberedRecord]) -> Result<BatchWriteResult, Error> {
    let mut written = keyspace.batch_write(batch.iter().map(put_of)).blind().outcomes().await?;
    let over_limit: Vec<_> =
        batch.iter().zip(&mut written.items).filter(|(_, item)| **item == Err(RequestError::TooManySiblings)).collect();
    if over_limit.is_empty() {
        return Ok(written);
    }

    // Replace the rejections with the results of the second request.
    let context = WriteOp::restore_context(Version(0));
    let puts = over_limit.iter().map(|(record, _)| put_of(record).with_context(context.clone()));
    let retried = keyspace.batch_write(puts).outcomes().await;
    for (index, (_, item)) in over_limit.into_iter().enumerate() {
        *item = match &retried {
            Ok(retried) => retried.items[index].clone(),
            Err(Error::Request(error)) => Err(error.clone()),
            Err(other) => Err(RequestError::Unknown { reason: other.to_string() }),
        };
    }
    Ok(written)
}

/// Converts a valid counter to the increment that leads to it from 0.
fn increment_of(NumberedRecord { record, .. }: &NumberedRecord) -> WriteOp {
    WriteOp::new(record.key.clone(), Mutation::increment(parse_counter(&record.value).unwrap_or(0)))
}

/// Converts a record to a put. An expiry time of 0 means never.
fn put_of(numbered: &NumberedRecord) -> WriteOp {
    let value = numbered.record.value.clone();
    let mutation = match numbered.record.expires_at_ms {
        0 => Mutation::Put { value, ttl: None },
        expires_at_ms => Mutation::PutUntil { value, expires_at_ms },
    };
    WriteOp::new(numbered.record.key.clone(), mutation)
}
