//! Compares records with the values of their keys, for a load that replaces nothing.
//!
//! A **conflict** is a record whose key has a different value. An equal value is none, so a load can be repeated.
//!
//! An ordered keyspace gets puts with the condition `absent`, and only the keys that fail it are read. A leaderless
//! keyspace has no conditions, so all keys are read first.

use super::{AttemptedRecord, LoadedValues, NumberedRecord, OnDifference, RejectedRecord};
use crate::key::show_key;
use crate::records::KeyValueRecord;
use bytes::Bytes;
use fulcrum_client::{Error, Keyspace};
use fulcrum_types::{Level, RequestError, Sibling, WriteOutcome};
use std::collections::HashMap;

/// The outcome of a record that needs no write.
const KEPT: WriteOutcome = WriteOutcome::ConditionFailed { current: None };

/// The values of a key, or why they could not be read.
type StoredValues = Result<Vec<Sibling>, Error>;

/// The records of a batch, by what their keys contain.
#[derive(Default)]
pub(super) struct SortedBatch {
    /// The records to write.
    pub(super) missing: Vec<NumberedRecord>,
    /// The records that need no write, or whose read has failed.
    pub(super) settled: Vec<AttemptedRecord>,
    pub(super) conflicts: Vec<RejectedRecord>,
}

/// Reads the keys whose condition has failed, and moves the records with different values to `refused`.
pub(super) async fn compare_kept(
    keyspace: &Keyspace,
    mut attempted: Vec<AttemptedRecord>,
    refused: &mut Vec<RejectedRecord>,
) -> Vec<AttemptedRecord> {
    let kept = attempted.extract_if(.., |(_, outcome)| matches!(outcome, Ok(WriteOutcome::ConditionFailed { .. })));
    let kept = Vec::from_iter(kept.map(|(numbered, _)| numbered));
    let stored = read(keyspace, &kept, 0).await;
    for (numbered, stored) in kept.into_iter().zip(stored) {
        match stored {
            Ok(values) if values.iter().any(|value| is_equal(&numbered.record, value, LoadedValues::Single)) => {
                attempted.push((numbered, Ok(KEPT)));
            }
            Ok(_) => refused.push(conflict(&numbered)),
            Err(error) => attempted.push((numbered, Err(error))),
        }
    }
    attempted
}

/// Reads the keys of a leaderless keyspace from `quorum` replicas.
pub(super) async fn read_first(
    keyspace: &Keyspace,
    batch: Vec<NumberedRecord>,
    values: LoadedValues,
    quorum: u32,
    on_difference: OnDifference,
) -> SortedBatch {
    let stored = read(keyspace, &batch, quorum).await;
    sort(&batch, stored, values, on_difference)
}

/// Returns the values of the key of each record. A `quorum` of 0 is that of the keyspace.
async fn read(keyspace: &Keyspace, records: &[NumberedRecord], quorum: u32) -> Vec<StoredValues> {
    // Each key is read once, because the siblings of a key could otherwise overfill the response.
    let by_key = Vec::from_iter(records.chunk_by(|one, next| one.record.key == next.record.key));
    if by_key.is_empty() {
        return Vec::new();
    }
    let keys = by_key.iter().map(|records| &records[0].record.key);
    let found = match keyspace.batch_get(keys).at(Level::Session).quorum(quorum).siblings().await {
        Ok(found) => found.items,
        Err(error) => return vec![Err(error); records.len()],
    };
    let values = found.into_iter().map(|item| item.map(|siblings| siblings.values).map_err(Error::Request));
    values.zip(by_key).flat_map(|(values, records)| std::iter::repeat_n(values, records.len())).collect()
}

/// Sorts the records by the `stored` values of their keys, and by the earlier records of the batch.
fn sort(
    batch: &[NumberedRecord],
    stored: Vec<StoredValues>,
    values: LoadedValues,
    on_difference: OnDifference,
) -> SortedBatch {
    let mut sorted = SortedBatch::default();
    let mut planned: HashMap<&Bytes, Vec<&KeyValueRecord>> = HashMap::with_capacity(batch.len());
    let mut stored = stored.into_iter();
    for siblings in batch.chunk_by(|one, next| values == LoadedValues::Siblings && one.record.key == next.record.key) {
        let mut others = match stored.nth(siblings.len() - 1).expect("each record has a result") {
            Ok(others) => others,
            Err(error) => {
                sorted.settled.extend(siblings.iter().map(|numbered| (numbered.clone(), Err(error.clone()))));
                continue;
            }
        };
        let earlier = planned.entry(&siblings[0].record.key).or_default();
        others.extend(earlier.iter().copied().map(sibling_of));
        // A record takes the earliest expiry that fits, which leaves the later ones for its siblings.
        others.sort_by_key(|value| value.expires_at_ms);

        // Each value matches one record. An interrupted load leaves only such values, so the others can follow.
        let (equal, missing): (Vec<_>, Vec<_>) = siblings.iter().partition(|numbered| {
            let position = others.iter().position(|value| is_equal(&numbered.record, value, values));
            position.map(|position| others.remove(position)).is_some()
        });
        sorted.settled.extend(equal.into_iter().map(|numbered| (numbered.clone(), Ok(KEPT))));
        for numbered in missing {
            if others.is_empty() {
                earlier.push(&numbered.record);
                sorted.missing.push(numbered.clone());
            } else if on_difference == OnDifference::Reject {
                sorted.conflicts.push(conflict(numbered));
            } else {
                sorted.settled.push((numbered.clone(), Ok(KEPT)));
            }
        }
    }
    sorted
}

fn sibling_of(record: &KeyValueRecord) -> Sibling {
    Sibling { value: record.value.clone(), written_at_ms: 0, expires_at_ms: record.expires_at_ms }
}

/// A value that expires differs from one that does not. It may outlive the record, because clients renew expiry times.
fn is_equal(record: &KeyValueRecord, stored: &Sibling, values: LoadedValues) -> bool {
    if values == LoadedValues::Counters {
        return parse_counter(&record.value) == parse_counter(&stored.value);
    }
    let expires_alike = (record.expires_at_ms == 0) == (stored.expires_at_ms == 0);
    record.value == stored.value && expires_alike && record.expires_at_ms <= stored.expires_at_ms
}

pub(super) fn parse_counter(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

fn conflict(numbered: &NumberedRecord) -> RejectedRecord {
    let reason = format!("the key {} has a different value or expiry", show_key(&numbered.record.key));
    RejectedRecord { line: numbered.line, error: Error::Request(RequestError::Invalid { reason }), is_conflict: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sorts records such as `k=v`, whose key `k` has the `stored` values. Returns the missing and conflicting lines.
    /// The number of `!` in a value is its expiry time.
    fn sorted(records: &str, stored: &[&str], values: LoadedValues) -> [Vec<u64>; 2] {
        let record = |text: &str| {
            let (key, value) = text.split_once('=').unwrap();
            let expires_at_ms = value.matches('!').count() as u64;
            KeyValueRecord { key: key.to_owned().into(), value: value.replace('!', "").into(), expires_at_ms }
        };
        let numbered = (1..).zip(records.split(' ')).map(|(line, text)| NumberedRecord { line, record: record(text) });
        let batch = Vec::from_iter(numbered);
        let stored = Vec::from_iter(stored.iter().map(|value| sibling_of(&record(&format!("k={value}")))));
        let found = batch.iter().map(|one| Ok(if one.record.key == "k" { stored.clone() } else { Vec::new() }));
        let sorted = sort(&batch, found.collect(), values, OnDifference::Reject);
        assert_eq!(sorted.missing.len() + sorted.settled.len() + sorted.conflicts.len(), batch.len());
        [sorted.missing.iter().map(|one| one.line).collect(), sorted.conflicts.iter().map(|one| one.line).collect()]
    }

    #[test]
    fn only_a_different_value_is_a_conflict() {
        assert_eq!(sorted("k=a k=b k=a! l=c l=c l=d", &["a"], LoadedValues::Single), [vec![4], vec![2, 3, 6]]);
        assert_eq!(sorted("k=007 k=8", &["7"], LoadedValues::Counters), [vec![], vec![2]]);
    }

    #[test]
    fn a_later_expiry_of_an_equal_value_is_a_conflict() {
        assert_eq!(sorted("k=a! k=a!! k=a!!! k=a", &["a!!"], LoadedValues::Single), [vec![], vec![3, 4]]);
        assert_eq!(sorted("k=a! k=a!!", &["a!!", "a!"], LoadedValues::Siblings), [Vec::<u64>::new(), vec![]]);
    }

    #[test]
    fn siblings_are_completed_unless_the_key_has_another_value() {
        for (stored, expected) in [
            (&[][..], [vec![1, 2, 3], vec![]]),
            (&["a"], [vec![2, 3], vec![]]),
            (&["b", "a", "concurrent", "a"], [vec![], vec![]]),
            (&["a", "newer"], [vec![], vec![2, 3]]),
        ] {
            assert_eq!(sorted("k=a k=a k=b", stored, LoadedValues::Siblings), expected, "{stored:?}");
        }
        assert_eq!(sorted("k=a l=b k=c", &[], LoadedValues::Siblings), [vec![1, 2], vec![3]]);
    }
}
