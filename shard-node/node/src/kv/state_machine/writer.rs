//! Changes keys on behalf of one log entry: by plain writes, by committed transactions, and by expiry.
//!
//! [`EntryWriter`] keeps the two effects of a change together. It writes the record, and annotates the entry for watches.

use super::annotation::{CommittedWrite, EntryAnnotation};
use super::appends::EntryAppends;
use super::due::DueEntry;
use super::expiry_clock::{ExpiryClock, lease_ms};
use super::moment::Moment;
use super::ownership::Ownership;
use super::value::{Content, NO_EXPIRY, Summary, ValueRecord};
use super::values::Values;
use bytes::Bytes;
use fulcrum_storage::{Space, StorageError, Store, put_annotation};
use fulcrum_types::{
    ClusterVersion, Entry, GroupId, LogPosition, Mutation, TransactionId, Version, WriteOp, WriteOutcome,
};

/// Shortest and longest delay of an expiry whose slot is sealed, in milliseconds.
const POSTPONE_MIN_MS: u64 = 500;
const POSTPONE_MAX_MS: u64 = 10_000;

/// The entry that is being applied, with the parts of the state that all commands borrow.
pub(crate) struct EntryWriter<'a> {
    pub(super) store: &'a mut Store,
    pub(super) values: &'a mut Values,
    pub(super) ownership: &'a mut Ownership,
    pub(super) expiry_clock: &'a mut ExpiryClock,
    pub(super) moment: Moment,
    pub(super) annotation: EntryAnnotation,
    pub(super) appends: EntryAppends,
    /// The old records of the first writes, without their values. The other writes read theirs.
    pub(super) headers: Vec<Summary>,
    cluster_version: ClusterVersion,
    /// The keys in which this entry has made the write of a transaction visible.
    pub(super) transaction_keys: Vec<Bytes>,
}

impl<'a> EntryWriter<'a> {
    pub(super) fn new(
        store: &'a mut Store,
        values: &'a mut Values,
        ownership: &'a mut Ownership,
        expiry_clock: &'a mut ExpiryClock,
        entry: &Entry,
        appends: EntryAppends,
        cluster_version: ClusterVersion,
    ) -> Self {
        let LogPosition { epoch, index } = entry.position;
        let version = ownership.version_bases().version_at(index);
        let moment = Moment { epoch, index, time: entry.time, expiry_time: expiry_clock.now(), version };
        Self {
            store,
            values,
            ownership,
            expiry_clock,
            moment,
            annotation: EntryAnnotation { first_appended: appends.first(), ..EntryAnnotation::default() },
            appends,
            headers: Vec::new(),
            cluster_version,
            transaction_keys: Vec::new(),
        }
    }

    /// Stores the annotation, if the entry needs one. Call it after the last change.
    pub(super) fn stage_annotation(&mut self, group: GroupId) {
        if !self.annotation.is_empty() {
            put_annotation(self.store, group, self.moment.index, &self.annotation.encode());
        }
    }

    pub(super) fn read_summary(&mut self, key: &[u8]) -> Result<Summary, StorageError> {
        self.values.read_summary(self.store, key)
    }

    /// Protects the next `ttl_ms` against jumps of replicated time.
    pub(super) fn note_lease(&mut self, ttl_ms: u64) {
        self.expiry_clock.note_lease(self.store, self.moment.epoch, ttl_ms);
    }

    /// Applies a write. `number` is its index within the entry. The caller has checked its slot and the locks.
    pub(super) fn write(&mut self, number: u32, op: &WriteOp) -> Result<WriteOutcome, StorageError> {
        let Moment { version, expiry_time: now, .. } = self.moment;
        // The writes of a restore name a version that all later versions must exceed.
        if let Some(floor) = WriteOp::restore_floor(&op.context) {
            self.ownership.raise_versions_for_restore(self.store, self.moment, floor);
        }

        // Decide whether the write takes effect.
        let found = match self.headers.get(number as usize) {
            _ if op.is_increment() || op.is_renewal() => self.read_summary(&op.key)?,
            Some(header) => header.clone(),
            None => self.values.read_header(self.store, &op.key)?,
        };
        let current = found.live_version(now);
        if !self.values.holds(self.store, &op.key, &found, &op.condition, now)? {
            self.annotation.unchanged.push(number);
            return Ok(WriteOutcome::ConditionFailed { current });
        }
        if let Some(ttl_ms) = lease_ms(op) {
            self.note_lease(ttl_ms);
        }
        if op.is_renewal() {
            return self.renew(number, op, found);
        }
        let (content, outcome) = match effect_of(&op.mutation, &found, self.moment, self.expiry_clock) {
            Ok(effect) => effect,
            Err(outcome) => {
                self.annotation.unchanged.push(number);
                return Ok(self.with_expiry(outcome, found.due_ms));
            }
        };

        let record = ValueRecord { version, content };
        self.replace(&op.key, &found, &record);

        // Tell watches what the command does not show.
        if let Some(version) = found.expired_version(now) {
            self.annotation.upon_expired.push((number, version));
        }
        if current.is_none() && op.mutation == Mutation::Delete {
            self.annotation.unchanged.push(number);
        }
        if op.mutation.is_put_keeping_expiry() && record.due_ms() != NO_EXPIRY {
            self.annotation.kept_expiries.push((number, record.due_ms()));
        }
        if op.is_increment() {
            let outcome = self.with_expiry(outcome, record.due_ms());
            self.annotation.incremented.push((number, record));
            return Ok(outcome);
        }
        let Some(number) = self.appends.number_of(number) else { return Ok(outcome) };
        debug_assert!(current.is_none(), "an append must not replace a value");
        Ok(WriteOutcome::Appended { version, number })
    }

    /// Adds a counter's expiry to the outcome of an increment, unless an older release may have to decode it.
    fn with_expiry(&self, outcome: WriteOutcome, expires_at_ms: u64) -> WriteOutcome {
        if self.cluster_version >= ClusterVersion::THIRD { outcome.with_expiry(expires_at_ms) } else { outcome }
    }

    /// Extends the expiry of the value `found`.
    fn renew(&mut self, number: u32, op: &WriteOp, found: Summary) -> Result<WriteOutcome, StorageError> {
        let Some(version) = found.live_version(self.moment.expiry_time) else {
            return Ok(WriteOutcome::ConditionFailed { current: None });
        };

        let due_ms = self.expiry_clock.expiry_after(&op.mutation, Some(found.due_ms));
        if due_ms != found.due_ms {
            self.values.renew(self.store, &op.key, found, due_ms);
            self.annotation.renewed.push((number, version, due_ms));
        }
        Ok(WriteOutcome::Applied { version, existed: true })
    }

    /// Makes the intent of a committed transaction the record of its key.
    pub(super) fn commit_intent(
        &mut self,
        transaction: TransactionId,
        key: &Bytes,
        record: ValueRecord,
    ) -> Result<(), StorageError> {
        let now = self.moment.expiry_time;
        let replaced = self.values.read_header(self.store, key)?;
        self.replace(key, &replaced, &record);
        self.transaction_keys.push(key.clone());

        // An increment or a put can keep the expiry time of the old value. If that time has passed, watches must see
        // only the expiry of the new value.
        let is_delete = matches!(record.content, Content::Tombstone { .. });
        let keeps_expiry = !is_delete && record.due_ms() == replaced.due_ms;
        let deletes_nothing = is_delete && replaced.live_version(now).is_none();
        self.annotation.committed.push(CommittedWrite {
            transaction,
            version: record.version,
            key: key.clone(),
            upon_expired: if keeps_expiry { None } else { replaced.expired_version(now) },
            record: if deletes_nothing { None } else { Some(record) },
        });
        Ok(())
    }

    /// Replaces the record of a key.
    fn replace(&mut self, key: &[u8], replaced: &Summary, record: &ValueRecord) {
        debug_assert!(
            self.ownership.serves(self.ownership.slot_of(key)),
            "a group may change only keys that it serves"
        );
        let Moment { time: now, expiry_time, .. } = self.moment;
        match record.content {
            Content::Value { .. } => self.values.put(self.store, key, replaced, record, expiry_time),
            Content::Tombstone { .. } => self.values.put_tombstone(self.store, key, replaced, record.version, now),
        }
    }

    /// Handles up to `limit` due keys: removes expired values and old tombstones.
    pub(super) fn sweep_values(
        &mut self,
        limit: usize,
        has_intent: impl Fn(&[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let now = self.moment.expiry_time;
        for DueEntry { index_key, subject: key, .. } in self.values.take_due(self.store, now, limit)? {
            self.store.delete(Space::State, index_key);

            let found = self.read_summary(&key)?;
            match found.expired_version(now) {
                // Only the group that serves a slot may remove a value, because a watch must see the expiry once.
                Some(_) if !self.ownership.serves_keys([&key].into_iter()) => self.postpone(&key, &found),
                // The expiry waits for the resolve. An increment precedes the expiry if it commits. And a snapshot can
                // include the intent, so a watch that begins there would remove the new value.
                Some(_) if has_intent(&key) => {}
                Some(version) => self.expire(key, &found, version),

                // The key has no expired value. It may have been renewed or overwritten since it was scheduled.
                None if found.is_due_tombstone(now) => self.values.purge(self.store, &key, &found),
                None if found.due_ms > now.0 => self.values.schedule(self.store, found.due_ms, &key, self.moment.time),
                None => {}
            }
        }
        Ok(())
    }

    /// Removes an expired value. Its tombstone keeps the value's version. A reader therefore sees an absent key with
    /// that version both before and after the removal.
    fn expire(&mut self, key: Bytes, expired: &Summary, version: Version) {
        debug_assert!(
            self.ownership.serves(self.ownership.slot_of(&key)),
            "a group may expire only keys that it serves"
        );
        self.values.put_tombstone(self.store, &key, expired, version, self.moment.time);
        self.annotation.expired.push((key, version));
    }

    /// Schedules an expired value of a sealed slot again. Either the child or, after an abort, this group removes it.
    fn postpone(&mut self, key: &[u8], expired: &Summary) {
        // The delay equals the time since the expiry, so it doubles with each postponement, within its limits.
        let now = self.moment.expiry_time;
        let delay_ms = (now.0 - expired.due_ms).clamp(POSTPONE_MIN_MS, POSTPONE_MAX_MS);
        self.values.schedule(self.store, now.0.saturating_add(delay_ms), key, self.moment.time);
    }
}

/// Returns the new content of a key with the record `found`, and the outcome of a put, delete or increment.
///
/// # Errors
/// The outcome of an increment that changes nothing.
pub(super) fn effect_of(
    mutation: &Mutation,
    found: &Summary,
    moment: Moment,
    expiry_clock: &ExpiryClock,
) -> Result<(Content, WriteOutcome), WriteOutcome> {
    let version = moment.version;
    let current = found.live_version(moment.expiry_time);
    let expires_at_ms = expiry_clock.expiry_after(mutation, current.map(|_| found.due_ms));

    // A put or a delete cannot fail. Only an increment depends on the old value.
    let Some(increment) = mutation.as_increment() else {
        let content = match mutation.value() {
            Some(value) => Content::Value { value: value.clone(), expires_at_ms },
            None => Content::Tombstone { until_ms: 0 },
        };
        return Ok((content, WriteOutcome::Applied { version, existed: current.is_some() }));
    };

    // A large value has no `small_value`. It is passed as an empty value, which is not a valid counter either.
    let counter = current.map(|_| found.small_value.as_deref().unwrap_or_default());
    let value = Mutation::add_to_counter(counter, increment.by)?;
    if !increment.allows(value) {
        return Err(WriteOutcome::ConditionFailed { current });
    }
    let content = Content::Value { value: value.to_string().into(), expires_at_ms };
    Ok((content, WriteOutcome::Incremented { version, value }))
}
