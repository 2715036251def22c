//! What one attempt of a transaction has read, and the conditions and writes that it buffers for its commit.
//!
//! The closure sees its own writes, so this module lays them over the values that the servers have returned. It does no
//! I/O.
//!
//! | Buffered write | Value that the closure sees | Needs the stored value |
//! | --- | --- | --- |
//! | none | the stored value | yes |
//! | put | the written value | no |
//! | delete | none | no |
//! | increment | the stored counter plus the amount | yes |
//!
//! A failed read or an invalid write **fails the attempt**. The attempt keeps the first error and never commits,
//! even if the closure ignores that error.

use super::increment;
use super::reader::ReadSet;
use super::scanned::{Rows, ScannedRows};
use crate::requests::outside::PlainReads;
use crate::values::error::Error;
use crate::values::ttl::{check_ttl, check_ttl_of};
use bytes::Bytes;
use fulcrum_types::{
    CommitRequest, Condition, Fence, InKeyspace, KeyCondition, KeyRange, KeyWrite, Mutation, NamedKey, Observed,
    Priority, RangeRead, Receipt, SessionToken, TransactionId, TransactionValues, Version, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The reads, conditions and writes of one attempt.
#[derive(Default)]
pub(super) struct AttemptContents {
    reads: BTreeMap<NamedKey, Observed>,
    /// For each range read, the opaque bytes by which the commit detects a change of the range.
    range_checks: Vec<InKeyspace<Bytes>>,
    /// The request of each range read, which the next attempt can prefetch.
    range_reads: Vec<InKeyspace<RangeRead>>,
    /// The results of the range reads, by keyspace.
    scanned: BTreeMap<String, ScannedRows>,
    receipts: Vec<Receipt>,
    conditions: Vec<InKeyspace<KeyCondition>>,
    fences: Vec<InKeyspace<Fence>>,
    writes: WriteBuffer,
    /// They have no keys yet, so the closure never sees them.
    appends: Vec<InKeyspace<KeyWrite>>,
    /// The error of the first read or increment that failed. The closure may have made decisions without that result,
    /// so the attempt must not commit.
    failure: Option<Error>,
    /// Number of writes, including repeated ones of a key. It shows whether an inner call has written.
    write_count: usize,
    /// Inner calls that are running, were cancelled, or failed after a write. A commit would apply a part of them.
    incomplete_calls: usize,
}

/// An inner transaction that has begun. Unless it is passed to [`AttemptContents::end_inner_call`], it counts as
/// cancelled.
pub(super) struct InnerCall {
    writes_before: usize,
}

/// Reads.
impl AttemptContents {
    /// Returns the keys whose values follow neither from earlier reads nor from buffered writes, without duplicates.
    pub(super) fn unknown_keys(&self, keys: &[NamedKey]) -> Vec<NamedKey> {
        let mut unknown = BTreeSet::new();
        for key in keys {
            let needs_stored_value = self.writes.get(key).is_none_or(Mutation::is_increment);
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

    pub(super) fn scanned(&mut self, keyspace: &str) -> &mut ScannedRows {
        self.scanned.entry(keyspace.to_owned()).or_default()
    }

    /// Returns the value that the transaction sees for a key. Fails the attempt if a buffered increment of the key is
    /// impossible.
    pub(super) fn value_or_fail(&mut self, key: &NamedKey) -> Result<Option<Bytes>, Error> {
        Ok(self.versioned_or_fail(key)?.map(|versioned| versioned.value))
    }

    /// Like [`Self::value_or_fail`], with the version.
    pub(super) fn versioned_or_fail(&mut self, key: &NamedKey) -> Result<Option<VersionedValue>, Error> {
        let stored = self.reads.get(key).and_then(|observed| observed.value.clone());
        self.overlay_or_fail(key, stored)
    }

    /// Returns the rows that the transaction sees in a range that its scans have covered. Fails the attempt as
    /// [`Self::value_or_fail`] does.
    pub(super) fn rows_or_fail(&mut self, keyspace: &str, range: &KeyRange) -> Result<Rows, Error> {
        let mut rows = self.scanned(keyspace).rows_in(range);
        for key in self.writes.keys_in(keyspace, range) {
            let stored = rows.remove(&key.what);
            if let Some(value) = self.overlay_or_fail(&key, stored)? {
                rows.insert(key.what, value);
            }
        }
        Ok(rows.into_iter().collect())
    }

    /// Applies the buffered write of a key to its stored value. A written value has version 0 and no expiry.
    fn overlay_or_fail(
        &mut self,
        key: &NamedKey,
        stored: Option<VersionedValue>,
    ) -> Result<Option<VersionedValue>, Error> {
        let value = match self.writes.get(key) {
            None => return Ok(stored),
            Some(&(Mutation::Increment { by, .. } | Mutation::IncrementUpTo { by, .. })) => {
                match increment::add(stored.as_ref().map(|old| &old.value), by) {
                    Ok(counter) => Some(counter.to_string().into()),
                    Err(error) => {
                        self.fail(&error);
                        return Err(error);
                    }
                }
            }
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

    pub(super) fn add_fence(&mut self, name: NamedKey, token: Version) {
        self.fences.push(InKeyspace { keyspace: name.keyspace, what: Fence { name: name.what, token } });
    }

    /// Buffers a write. A commit has one write per key, so a second write is combined with the first. Fails the attempt
    /// if that is impossible.
    pub(super) fn write(&mut self, key: NamedKey, mutation: Mutation) {
        self.write_count += 1;
        if let Err(error) = check_ttl_of(&mutation) {
            return self.fail(&error);
        }
        if mutation.is_append() {
            return self.appends.push(InKeyspace { keyspace: key.keyspace, what: KeyWrite::new(key.what, mutation) });
        }
        let Some(buffered) = self.writes.get_mut(&key) else {
            return self.writes.push(key, mutation);
        };

        let combined = match increment::combine(buffered, mutation, self.reads.get(&key)) {
            Ok(combined) => combined,
            Err(error) => return self.fail(&error),
        };
        *buffered = combined.mutation;
        if !combined.bounds_hold {
            self.add_impossible_condition(key);
        }
    }

    /// Makes the commit report a failed condition on `key`, for an increment that violates a bound.
    ///
    /// The client cannot report that itself, because the violation may follow from an outdated read. The servers report
    /// a failed condition only after they have validated the reads.
    fn add_impossible_condition(&mut self, key: NamedKey) {
        self.add_condition(key.clone(), Condition::Absent);
        self.add_condition(key, Condition::Exists);
    }

    /// Sets the time to live of a buffered put.
    pub(super) fn set_ttl(&mut self, key: &NamedKey, after: Duration) {
        if let Err(error) = check_ttl(after) {
            return self.fail(&error);
        }
        if let Some(Mutation::Put { ttl, .. }) = self.writes.get_mut(key) {
            *ttl = Some(after);
        }
    }

    pub(super) fn buffered_write(&self, key: &NamedKey) -> Option<&Mutation> {
        self.writes.get(key)
    }

    /// Makes a buffered put keep the expiry that the key had after the `earlier` write, which the put has replaced.
    pub(super) fn keep_expiry(&mut self, key: &NamedKey, earlier: Option<&Mutation>) {
        let Some(put) = self.writes.get_mut(key) else { return };
        let Some(value) = put.value().cloned() else { return };
        match increment::put_keeping_expiry(earlier, value, self.reads.get(key)) {
            Ok(keeping) => *put = keeping,
            Err(error) => self.fail(&error),
        }
    }

    /// Deletes the keys that the scans have found in a range, and those that the attempt has written there. Returns
    /// how many of them had a value.
    pub(super) fn delete_known(&mut self, keyspace: &str, range: &KeyRange) -> u64 {
        let stored = self.scanned(keyspace).rows_in(range).into_keys();
        let mut keys = BTreeSet::from_iter(stored.map(|what| InKeyspace { keyspace: keyspace.to_owned(), what }));
        keys.extend(self.writes.keys_in(keyspace, range));
        keys.retain(|key| self.writes.get(key) != Some(&Mutation::Delete));

        let count = keys.len() as u64;
        keys.into_iter().for_each(|key| self.write(key, Mutation::Delete));
        count
    }

    pub(super) fn written_keys(&self) -> usize {
        self.writes.in_order.len() + self.appends.len()
    }

    /// Whether a range has a buffered write other than a delete.
    pub(super) fn has_values_in(&self, keyspace: &str, range: &KeyRange) -> bool {
        self.writes.keys_in(keyspace, range).iter().any(|key| self.writes.get(key) != Some(&Mutation::Delete))
    }

    /// Counts the buffered deletes in a range.
    pub(super) fn deletes_in(&self, keyspace: &str, range: &KeyRange) -> usize {
        self.writes
            .keys_in(keyspace, range)
            .iter()
            .filter(|key| self.writes.get(key) == Some(&Mutation::Delete))
            .count()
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

    pub(super) fn begin_inner_call(&mut self) -> InnerCall {
        self.incomplete_calls += 1;
        InnerCall { writes_before: self.write_count }
    }

    /// Ends an inner call. One that has failed after a write stays incomplete, because its writes cannot be undone.
    pub(super) fn end_inner_call<T, E>(&mut self, call: InnerCall, result: &Result<T, E>) {
        let has_written = self.write_count != call.writes_before;
        if result.is_ok() || !has_written {
            self.incomplete_calls -= 1;
        }
    }

    /// Fails the attempt if an inner call is incomplete.
    pub(super) fn fail_if_inner_call_is_incomplete(&mut self) {
        if self.incomplete_calls > 0 {
            let reason =
                "an inner transaction was cancelled or failed after a write; nothing was applied; return its error";
            self.fail(&Error::Config { reason: reason.into() });
        }
    }

    /// Fails the attempt if it writes a key that its closure has read only outside the transaction. The commit could
    /// overwrite a change that followed that read.
    pub(super) fn fail_if_write_relies_on(&mut self, plain_reads: &PlainReads) {
        let mut written = self.writes.positions.keys();
        let Some(key) = written.find(|key| plain_reads.contains(key) && !self.commit_checks(key)) else { return };

        let keyspace = &key.keyspace;
        let reason = format!(
            "the transaction writes a key of '{keyspace}' that its closure has read outside it, so it could lose an \
             update; nothing was applied; read through the transaction, as in `t.get(keyspace, key)` or \
             `t.scan(keyspace, range)`, or use `outside_transaction`"
        );
        self.fail(&Error::invalid(&reason));
    }

    /// Whether the commit tests the stored state of a key: by a read, a range, a condition or a bound.
    fn commit_checks(&self, key: &NamedKey) -> bool {
        self.reads.contains_key(key)
            || self.scanned.get(&key.keyspace).is_some_and(|scanned| scanned.covers(&key.what))
            || self.conditions.iter().any(|InKeyspace { keyspace, what }| {
                *keyspace == key.keyspace && what.key == key.what && what.condition != Condition::None
            })
            || self.writes.get(key).is_some_and(Mutation::is_bounded)
    }
}

/// The end of the attempt.
impl AttemptContents {
    pub(super) fn is_read_only(&self) -> bool {
        self.written_keys() == 0 && self.conditions.is_empty() && self.fences.is_empty()
    }

    /// Whether a single read makes up the attempt. Such a read is consistent by itself.
    pub(super) fn has_read_at_most_one_key(&self) -> bool {
        self.range_checks.is_empty() && self.reads.len() <= 1
    }

    pub(super) fn receipts(&self) -> &[Receipt] {
        &self.receipts
    }

    /// Builds the commit: the checks of all reads, the conditions, and the writes.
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
            fences: self.fences.clone(),
            // The first write selects the home group, which must have the appends.
            writes: [&self.appends[..], &self.writes.in_order].concat(),
            session,
        }
    }

    /// Returns what the attempt has read. The next attempt will probably read it again.
    pub(super) fn read_set(&self) -> ReadSet {
        ReadSet { keys: self.reads.keys().cloned().collect(), ranges: self.range_reads.clone() }
    }
}

/// The buffered writes, one for each key.
#[derive(Default)]
struct WriteBuffer {
    /// In the order in which the keys were first written. The group of the first key records the decision.
    in_order: Vec<InKeyspace<KeyWrite>>,
    /// The position of each key in `in_order`.
    positions: BTreeMap<NamedKey, usize>,
}

impl WriteBuffer {
    /// Adds the first write of a key.
    fn push(&mut self, key: NamedKey, mutation: Mutation) {
        self.positions.insert(key.clone(), self.in_order.len());
        self.in_order.push(InKeyspace { keyspace: key.keyspace, what: KeyWrite { key: key.what, mutation } });
    }

    fn get(&self, key: &NamedKey) -> Option<&Mutation> {
        let position = *self.positions.get(key)?;
        Some(&self.in_order[position].what.mutation)
    }

    fn get_mut(&mut self, key: &NamedKey) -> Option<&mut Mutation> {
        let position = *self.positions.get(key)?;
        Some(&mut self.in_order[position].what.mutation)
    }

    /// Returns the written keys of a range, in ascending order.
    fn keys_in(&self, keyspace: &str, range: &KeyRange) -> Vec<NamedKey> {
        let first = InKeyspace { keyspace: keyspace.to_owned(), what: range.start.clone() };
        self.positions
            .range(first..)
            .map(|(key, _)| key)
            .take_while(|key| key.keyspace == keyspace && range.contains(&key.what))
            .cloned()
            .collect()
    }
}
