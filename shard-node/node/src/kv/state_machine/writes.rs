//! Applies the write requests of clients, each at most once.

use super::retry::{Recorded, Seen};
use super::value::{Content, Summary, ValueRecord};
use super::{ApplyOutcome, ApplyRejection, Moment, StateMachine};
use bytes::Bytes;
use fulcrum_cluster::slot_of;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{IdempotencyKey, Mutation, RecordedOutcome, Slot, WriteOp, WriteOutcome};
use std::collections::{BTreeMap, VecDeque};

impl StateMachine {
    /// Applies writes that share one idempotency key and one lock check. A log entry can hold the writes of several
    /// requests. `first` is the number of writes that precede `ops` in the entry.
    pub(super) fn write(
        &mut self,
        store: &mut Store,
        moment: Moment,
        idempotency: Option<&IdempotencyKey>,
        first: u32,
        ops: &[WriteOp],
    ) -> Result<ApplyOutcome, StorageError> {
        if !self.serves_keys(ops.iter().map(|op| &op.key)) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }
        if let Some(key) = idempotency {
            match self.check_retry(store, key, moment.time)? {
                Seen::New => {}
                Seen::Before(recorded) if self.has_moved() => {
                    return self.write_rest(store, moment, key, first, ops, recorded);
                }
                Seen::Before(recorded) => return Ok(ApplyOutcome::Repeated(without_slots(recorded))),
                Seen::Rejected(error) => return Ok(ApplyOutcome::Rejected(error)),
            }
        }
        if let Some(by) = self.writes_blocked_by(ops.iter()) {
            return Ok(ApplyOutcome::Blocked { by });
        }
        let mut outcomes = Vec::with_capacity(ops.len());
        for (number, op) in (first..).zip(ops) {
            outcomes.push(self.write_one(store, moment, number, op)?);
        }
        if let Some(key) = idempotency {
            let partitioning = self.limits.partitioning;
            let slots = ops.iter().map(|op| slot_of(&op.key, partitioning));
            self.record_retry(store, key, moment.time, slots.zip(outcomes.iter().cloned()), true)?;
        }
        Ok(ApplyOutcome::Written(outcomes))
    }

    /// Applies a retry slot by slot. After a move, this group's part of a batch can contain writes that this group
    /// applied, writes that another group applied, and writes that no group has applied.
    fn write_rest(
        &mut self,
        store: &mut Store,
        moment: Moment,
        key: &IdempotencyKey,
        first: u32,
        ops: &[WriteOp],
        mut recorded: Recorded,
    ) -> Result<ApplyOutcome, StorageError> {
        let Some(known) = self.match_outcomes(ops, &recorded) else {
            return Ok(ApplyOutcome::Repeated(without_slots(recorded)));
        };
        if known.iter().all(Option::is_some) {
            return Ok(ApplyOutcome::Repeated(known.into_iter().flatten().collect()));
        }
        let new = ops.iter().zip(&known).filter(|(_, known)| known.is_none());
        if let Some(by) = self.writes_blocked_by(new.map(|(op, _)| op)) {
            return Ok(ApplyOutcome::Blocked { by });
        }
        let mut outcomes = Vec::with_capacity(ops.len());
        for ((number, op), known) in (first..).zip(ops).zip(known) {
            if let Some(outcome) = known {
                self.annotation.unchanged.push(number);
                outcomes.push(outcome);
                continue;
            }
            let outcome = self.write_one(store, moment, number, op)?;
            recorded.push((self.slot_of(&op.key), outcome.clone()));
            outcomes.push(outcome);
        }
        self.record_retry(store, key, moment.time, recorded.into_iter(), false)?;
        Ok(ApplyOutcome::Written(outcomes))
    }

    /// Returns the recorded outcome of each write, or `None` for a write whose slot has no outcomes. The writes of one
    /// slot are always applied together. If a slot has too few outcomes, the idempotency key was used for another
    /// request, and the whole result is `None`.
    fn match_outcomes(&self, ops: &[WriteOp], recorded: &Recorded) -> Option<Vec<Option<WriteOutcome>>> {
        let mut by_slot: BTreeMap<Slot, VecDeque<WriteOutcome>> = BTreeMap::new();
        for (slot, outcome) in recorded {
            by_slot.entry(*slot).or_default().push_back(outcome.clone());
        }
        let next = |op: &WriteOp| match by_slot.get_mut(&self.slot_of(&op.key)) {
            Some(outcomes) => outcomes.pop_front().map(Some),
            None => Some(None),
        };
        ops.iter().map(next).collect()
    }

    pub(super) fn write_one(
        &mut self,
        store: &mut Store,
        moment: Moment,
        number: u32,
        op: &WriteOp,
    ) -> Result<WriteOutcome, StorageError> {
        let Moment { version, time: now, .. } = moment;
        if let Some(floor) = WriteOp::restore_floor(&op.context)
            && self.ownership.bases.raise_for_restore(moment.index.next(), floor, now)
        {
            self.ownership.stage(store, self.place());
        }
        let found = self.read_summary(store, &op.key)?;
        let current = found.current(now);
        if !self.holds(store, &op.key, &found, &op.condition, now)? {
            self.annotation.unchanged.push(number);
            return Ok(WriteOutcome::ConditionFailed { current });
        }
        if op.is_renewal() {
            return self.renew(store, moment, op, found);
        }
        let (content, outcome) = match effect_of(&op.mutation, &found, moment) {
            Ok(effect) => effect,
            Err(outcome) => {
                self.annotation.unchanged.push(number);
                return Ok(outcome);
            }
        };
        if let Some(version) = found.expired(now) {
            // The expired value was not removed yet, and this write replaces it. Record the expiry for watches.
            self.annotation.upon_expired.push((number, version));
        }
        if current.is_none() && op.mutation == Mutation::Delete {
            self.annotation.unchanged.push(number);
        }
        self.touch(store, &op.key, found.version, version);
        let Content::Value { expires_at_ms, .. } = content else {
            self.bury(store, &op.key, &found, version, now);
            return Ok(outcome);
        };
        let record = ValueRecord { version, content };
        self.write_record(store, &op.key, &found, &record);
        self.schedule_unless_earlier(store, &op.key, &found, expires_at_ms, now);
        if op.is_increment() {
            self.annotation.incremented.push((number, record));
        }
        Ok(outcome)
    }

    /// Extends the expiry of the value `found`. It writes only the summary of a large value. The key's entry in the due
    /// index stays, and the sweep moves it to the new expiry.
    fn renew(
        &mut self,
        store: &mut Store,
        moment: Moment,
        op: &WriteOp,
        found: Summary,
    ) -> Result<WriteOutcome, StorageError> {
        let Some(version) = found.current(moment.time) else {
            return Ok(WriteOutcome::ConditionFailed { current: None });
        };
        let due_ms = op.mutation.expires_at_ms(moment.time.0, Some(found.due_ms));
        if due_ms != found.due_ms {
            self.touch_renewed(store, &op.key, moment.version)?;
            self.write_stored(store, &op.key, &Summary { due_ms, ..found });
        }
        Ok(WriteOutcome::Applied { version, existed: true })
    }

    /// Returns the recorded outcome of a request that wrote a key in `slot`, as of the applied position. The outcome
    /// covers the request's writes in this group.
    pub fn outcome(&self, store: &Store, key: &IdempotencyKey, slot: Slot) -> Result<RecordedOutcome, StorageError> {
        let unknown =
            if self.may_have_forgotten(store, key)? { RecordedOutcome::Expired } else { RecordedOutcome::NotSeen };
        let mut recorded = match self.find_retry(store, key)? {
            Seen::Before(recorded) => recorded,
            Seen::New => return Ok(unknown),
            Seen::Rejected(_) => return Ok(RecordedOutcome::Expired),
        };
        if let Some(owned) = self.owned_slots() {
            if recorded.iter().all(|(written, _)| *written != slot) {
                return Ok(unknown);
            }
            recorded.retain(|(written, _)| owned.contains(*written));
        }
        Ok(RecordedOutcome::Known(without_slots(recorded)))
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
) -> Result<(Content, WriteOutcome), WriteOutcome> {
    let (version, current) = (moment.version, found.current(moment.time));
    let expires_at_ms = mutation.expires_at_ms(moment.time.0, current.map(|_| found.due_ms));
    let Mutation::Increment { by, at_least, .. } = *mutation else {
        let put = |value: &Bytes| Content::Value { value: value.clone(), expires_at_ms };
        let content = mutation.value().map_or(Content::Tombstone { until_ms: 0 }, put);
        return Ok((content, WriteOutcome::Applied { version, existed: current.is_some() }));
    };
    // A large value is not a counter, like an empty one.
    let counter = current.map(|_| found.small_value.as_deref().unwrap_or_default());
    let value = Mutation::add_to_counter(counter, by)?;
    if at_least.is_some_and(|bound| value < bound) {
        return Err(WriteOutcome::ConditionFailed { current });
    }
    let content = Content::Value { value: value.to_string().into(), expires_at_ms };
    Ok((content, WriteOutcome::Incremented { version, value }))
}

fn without_slots(recorded: Recorded) -> Vec<WriteOutcome> {
    recorded.into_iter().map(|(_, outcome)| outcome).collect()
}
