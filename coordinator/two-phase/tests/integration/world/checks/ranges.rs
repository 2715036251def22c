//! Compares the ranges of requests with the values at one point of a serial order.

use super::Values;
use bytes::Bytes;
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{KeyRange, Observations, Participant, RangeCheck, RowDigest, VersionedValue};
use std::collections::BTreeMap;

type Rows = BTreeMap<Bytes, VersionedValue>;

fn rows_in(values: &Values, at: Participant, range: &KeyRange) -> Rows {
    let inside = values.iter().filter(|((group, key), _)| *group == at.group.0 && range.contains(key));
    inside.filter_map(|((_, key), all)| Some((key.clone(), all.last()?.clone()))).collect()
}

/// Whether a group has the rows that a commit has read.
pub(super) fn is_unchanged(values: &Values, at: Participant, check: &RangeCheck) -> bool {
    let mut digest = RowDigest::default();
    for (key, row) in rows_in(values, at, &check.range) {
        digest.add_row(&key, row.version);
    }
    digest == check.digest
}

/// Whether each range of a read has returned the first rows of all its groups together.
pub(super) fn has_rows(values: &Values, reads: &[PlannedRead], results: &[Observations]) -> bool {
    let mut ranges = BTreeMap::new();
    for (read, result) in reads.iter().zip(results) {
        for (planned, found) in read.ranges.iter().zip(&result.ranges) {
            let (_, stored, seen) = ranges.entry(planned.number).or_insert((&planned.query, Rows::new(), Rows::new()));
            stored.extend(rows_in(values, read.participant, &planned.query.range));
            seen.extend(found.rows.iter().cloned());
        }
    }
    ranges.values().all(|(query, stored, seen)| {
        query.direction.order(stored.iter()).take(query.limit as usize).eq(query.direction.order(seen.iter()))
    })
}
