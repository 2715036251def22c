//! What one attempt of a transaction has read, and the conditions and writes that it buffers for its commit.
//!
//! The closure sees its own writes, so this module lays them over the values that the servers have returned. It does no
//! I/O.

use super::increment;
use super::reader::ReadSet;
use crate::error::Error;
use bytes::Bytes;
use fulcrum_types::{
    CommitRequest, Condition, InKeyspace, KeyCondition, KeyRange, KeyWrite, Mutation, NamedKey, Observed, Priority,
    RangeRead, Receipt, SessionToken, TransactionId, TransactionValues, Version, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Keys with their values.
pub(super) type Rows = Vec<(Bytes, VersionedValue)>;

/// The reads, conditions and writes of one attempt.
#[derive(Default)]
pub(super) struct AttemptContents {
    reads: BTreeMap<NamedKey, Observed>,
    /// The check of each range read.
    range_checks: Vec<InKeyspace<Bytes>>,
    /// The request of each range read.
    range_reads: Vec<InKeyspace<RangeRead>>,
    receipts: Vec<Receipt>,
    conditions: Vec<InKeyspace<KeyCondition>>,
    writes: Vec<InKeyspace<KeyWrite>>,
    /// Index in `writes` of each written key.
    write_positions: BTreeMap<NamedKey, usize>,
    /// The error of the first read or increment that failed. The closure may have made decisions without that result,
    /// so the attempt must not commit.
    failure: Option<Error>,
    /// Number of writes, including repeated ones of a key.
    write_count: usize,
    /// Inner calls that are running, were cancelled, or failed after a write. A commit would apply a part of them.
    incomplete_calls: usize,
}

/// Reads.
impl AttemptContents {
    /// Returns the keys whose values follow neither from earlier reads nor from buffered writes, without duplicates.
    pub(super) fn unknown_keys(&self, keys: &[NamedKey]) -> Vec<NamedKey> {
        let mut unknown = BTreeSet::new();
        for key in keys {
            let needs_stored_value = matches!(self.mutation(key), None | Some(Mutation::Increment { .. }));
            if needs_stored_value && !self.reads.contains_key(key) {
                unknown.insert(key);
            }
        }
        unknown.into_iter().cloned().collect()
    }

    /// Stores read results. Two concurrent reads of a key can return different values. The attempt keeps the first
    /// value, and the commit validates it.
    pub(super) fn add_reads(&mut self, keys: Vec<NamedKey>, values: TransactionValues) {
        for (key, observed) in keys.into_iter().zip(values.observed) {
            self.reads.entry(key).or_insert(observed);
        }
        self.receipts.extend(values.receipts);
    }

    /// Stores a range read, with the check by which the commit validates it.
    pub(super) fn add_range_read(&mut self, request: InKeyspace<RangeRead>, check: Bytes, receipts: Vec<Receipt>) {
        self.range_checks.push(InKeyspace { keyspace: request.keyspace.clone(), what: check });
        self.range_reads.push(request);
        self.receipts.extend(receipts);
    }

    /// Returns the value that the transaction sees for a key.
    pub(super) fn value(&mut self, key: &NamedKey) -> Result<Option<Bytes>, Error> {
        Ok(self.versioned(key)?.map(|versioned| versioned.value))
    }

    /// Like [`Self::value`], with the version.
    pub(super) fn versioned(&mut self, key: &NamedKey) -> Result<Option<VersionedValue>, Error> {
        let stored = self.reads.get(key).and_then(|observed| observed.value.clone());
        self.value_over(key, stored)
    }

    /// Returns the rows that the transaction sees in a range whose rows before the transaction are `stored`.
    pub(super) fn rows_over(&mut self, keyspace: &str, range: &KeyRange, stored: Rows) -> Result<Rows, Error> {
        let mut rows: BTreeMap<Bytes, VersionedValue> = stored.into_iter().collect();
        for key in self.written_in(keyspace, range) {
            let stored = rows.remove(&key.what);
            if let Some(value) = self.value_over(&key, stored)? {
                rows.insert(key.what, value);
            }
        }
        Ok(rows.into_iter().collect())
    }

    /// Applies the buffered write of a key to its stored value. A written value has version 0 and no expiry.
    fn value_over(&mut self, key: &NamedKey, stored: Option<VersionedValue>) -> Result<Option<VersionedValue>, Error> {
        let value = match self.mutation(key) {
            None => return Ok(stored),
            Some(&Mutation::Increment { by, .. }) => match increment::add(stored.as_ref().map(|old| &old.value), by) {
                Ok(counter) => Some(counter.to_string().into()),
                Err(error) => {
                    self.fail(&error);
                    return Err(error);
                }
            },
            Some(mutation) => mutation.value().cloned(),
        };
        Ok(value.map(|value| VersionedValue { value, version: Version(0), expires_at_ms: 0 }))
    }
}

/// Conditions and writes.
impl AttemptContents {
    pub(super) fn add_condition(&mut self, key: NamedKey, condition: Condition) {
        self.conditions.push(InKeyspace { keyspace: key.keyspace, what: KeyCondition { key: key.what, condition } });
    }

    pub(super) fn write(&mut self, key: NamedKey, mutation: Mutation) {
        self.write_count += 1;
        if let Some(&position) = self.write_positions.get(&key) {
            return self.write_again(key, position, mutation);
        }

        self.write_positions.insert(key.clone(), self.writes.len());
        self.writes.push(InKeyspace { keyspace: key.keyspace, what: KeyWrite { key: key.what, mutation } });
    }

    /// Combines a write with the buffered write of the same key, which is at `position`.
    fn write_again(&mut self, key: NamedKey, position: usize, mutation: Mutation) {
        let buffered = &mut self.writes[position].what.mutation;
        let combined = match increment::combine(buffered, mutation, self.reads.get(&key)) {
            Ok(combined) => combined,
            Err(error) => return self.fail(&error),
        };
        *buffered = combined.mutation;

        // One of these conditions must fail. The servers report that only after they have validated the reads.
        if !combined.bounds_hold {
            self.add_condition(key.clone(), Condition::Absent);
            self.add_condition(key, Condition::Exists);
        }
    }

    /// Sets the time to live of a buffered put.
    pub(super) fn set_ttl(&mut self, key: &NamedKey, after: Duration) {
        let Some(&position) = self.write_positions.get(key) else { return };
        if let Mutation::Put { ttl, .. } = &mut self.writes[position].what.mutation {
            *ttl = Some(after);
        }
    }

    pub(super) fn deletes_in(&self, keyspace: &str, range: &KeyRange) -> usize {
        self.written_in(keyspace, range).iter().filter(|key| self.mutation(key) == Some(&Mutation::Delete)).count()
    }

    /// Returns the keys of a range that the transaction has written.
    fn written_in(&self, keyspace: &str, range: &KeyRange) -> Vec<NamedKey> {
        let first = InKeyspace { keyspace: keyspace.to_owned(), what: range.start.clone() };
        self.write_positions
            .range(first..)
            .map(|(key, _)| key)
            .take_while(|key| key.keyspace == keyspace && range.contains(&key.what))
            .cloned()
            .collect()
    }

    fn mutation(&self, key: &NamedKey) -> Option<&Mutation> {
        let position = *self.write_positions.get(key)?;
        Some(&self.writes[position].what.mutation)
    }
}

/// Failures, and the calls of [inner transactions](super::nested).
impl AttemptContents {
    /// Keeps the attempt from committing.
    pub(super) fn fail(&mut self, error: &Error) {
        self.failure.get_or_insert_with(|| error.clone());
    }

    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// Returns the number of writes so far.
    pub(super) fn begin_inner_call(&mut self) -> usize {
        self.incomplete_calls += 1;
        self.write_count
    }

    pub(super) fn end_inner_call(&mut self, writes_before: usize, has_succeeded: bool) {
        if has_succeeded || self.write_count == writes_before {
            self.incomplete_calls -= 1;
        }
    }

    /// Fails the attempt if an inner call is incomplete.
    pub(super) fn check_inner_calls(&mut self) {
        if self.incomplete_calls > 0 {
            let reason =
                "an inner transaction was cancelled or failed after a write; nothing was applied; return its error";
            self.fail(&Error::Config { reason: reason.into() });
        }
    }
}

/// The end of the attempt.
impl AttemptContents {
    pub(super) fn is_read_only(&self) -> bool {
        self.writes.is_empty() && self.conditions.is_empty()
    }

    pub(super) fn has_read_at_most_one_key(&self) -> bool {
        self.range_checks.is_empty() && self.reads.len() <= 1
    }

    pub(super) fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    pub(super) fn commit_request(&self, id: TransactionId, priority: Priority, session: SessionToken) -> CommitRequest {
        let read_checks = self.reads.iter().map(|(key, observed)| InKeyspace {
            keyspace: key.keyspace.clone(),
            what: observed.check(key.what.clone()),
        });
        CommitRequest {
            id,
            priority,
            reads: read_checks.collect(),
            ranges: self.range_checks.clone(),
            conditions: self.conditions.clone(),
            writes: self.writes.clone(),
            session,
        }
    }

    /// Returns what the next attempt will probably read again.
    pub(super) fn into_read_set(self) -> ReadSet {
        ReadSet { keys: self.reads.into_keys().collect(), ranges: self.range_reads }
    }
}
