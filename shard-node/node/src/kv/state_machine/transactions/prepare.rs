//! Applies prepares and one-group transactions. A one-group transaction takes effect immediately. In a cross-group
//! transaction, each participant except the home group takes its locks and keeps them until the decision. The home
//! group prepares last and commits immediately, so it takes no locks.
//!
//! The checks run in the order of the table in `docs/design/transactions.md`. The first one that fails determines
//! the answer.

use super::locks::Mode;
use super::record::{Committed, Prepared, TransactionRecord};
use super::table::TransactionEvent;
use super::{Age, Moment, decided, vote};
use crate::kv::state_machine::{ApplyOutcome, ApplyRejection, StateMachine};
use bytes::Bytes;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::command::writes_of;
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, KeyRange, Mutation, Part, Participant, PrepareRequest, Priority, Transact,
    TransactionId, Vote, WriteOp,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Result of checking a request against the locks.
enum Judged {
    Free,
    Blocked(TransactionId),
    Dies(TransactionId),
}

/// The keys and ranges that a request locks.
#[derive(Clone, Debug, Default)]
pub struct LockKeys {
    /// Keys that the request writes.
    pub exclusive: Vec<Bytes>,
    /// Keys that the request only reads or tests in a condition.
    pub shared: Vec<Bytes>,
    /// Ranges that the request reads.
    pub ranges: Vec<KeyRange>,
}

impl LockKeys {
    /// Returns the keys of a part, without duplicates.
    #[must_use]
    pub fn of(part: &Part) -> Self {
        let exclusive: BTreeSet<&Bytes> = part.writes.iter().map(|write| &write.key).collect();
        let read = part.reads.iter().map(|read| &read.key);
        let tested = part.conditions.iter().map(|condition| &condition.key);
        let shared: BTreeSet<&Bytes> = read.chain(tested).filter(|key| !exclusive.contains(key)).collect();
        Self {
            exclusive: exclusive.into_iter().cloned().collect(),
            shared: shared.into_iter().cloned().collect(),
            ranges: part.ranges.iter().map(|check| check.range.clone()).collect(),
        }
    }

    /// Returns all keys, and for each range a key in its slot.
    fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.exclusive.iter().chain(&self.shared).chain(self.ranges.iter().map(|range| &range.start))
    }

    fn with_modes(&self) -> impl Iterator<Item = (&Bytes, Mode)> {
        let exclusive = self.exclusive.iter().map(|key| (key, Mode::Exclusive));
        exclusive.chain(self.shared.iter().map(|key| (key, Mode::Shared)))
    }
}

/// Whether a prepare also waits for older transactions, instead of following wait-die. Such a wait cannot close a cycle:
///
/// - A transaction in two groups holds no locks before the prepare outside its home group. The wait pays only for
///   increments, because the holder would invalidate a read.
/// - A transaction that holds locks never waits for read locks. It breaks them or is aborted.
#[must_use]
pub fn waits_for_any_holder(request: &PrepareRequest) -> bool {
    let Part { reads, ranges, writes, .. } = &request.part;
    let holds_no_locks = request.participants.len() == 2 && !request.decides();
    let increments = writes.iter().any(|write| matches!(write.mutation, Mutation::Increment { .. }));
    request.only_locks() || (holds_no_locks && increments && reads.is_empty() && ranges.is_empty())
}

impl StateMachine {
    /// Applies a transaction that touches only this group. `at` is this group.
    pub(in crate::kv::state_machine) fn transact(
        &mut self,
        store: &mut Store,
        moment: Moment,
        at: Participant,
        request: &Transact,
    ) -> Result<ApplyOutcome, StorageError> {
        let id = request.id;
        // Annotate the entry as having no effect. A commit clears the flag.
        self.annotation.nothing = true;
        match self.as_home(store, id)? {
            None => {}
            // A coordinator with an older cluster map has split this transaction over two groups.
            Some(TransactionRecord::Prepared(known))
                if known.fingerprint == request.fingerprint && self.has_moved() =>
            {
                return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
            }
            Some(TransactionRecord::Committed(known)) if known.fingerprint == request.fingerprint => {
                return Ok(vote(Vote::Decided(known.decision())));
            }
            Some(TransactionRecord::Refused(cause) | TransactionRecord::Aborted(cause)) => {
                return Ok(vote(Vote::Decided(Decision::Aborted(cause))));
            }
            Some(_) => return Ok(ApplyOutcome::Rejected(ApplyRejection::TransactionIdReused(id))),
        }
        if self.is_paused(moment) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::PausedForBackup));
        }
        if let Some(error) = self.refused_by_age(id, moment) {
            return Ok(ApplyOutcome::Rejected(error));
        }
        let keys = LockKeys::of(&request.part);
        if !self.serves_keys(keys.iter()) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }
        if let Some((_, by)) = self.blockers(&keys, Some(request.priority)).next() {
            return Ok(ApplyOutcome::Blocked { by });
        }
        if let Some(cause) = self.objection(store, moment, &request.part)? {
            self.record_abort(store, moment, id, cause);
            return Ok(vote(Vote::Decided(Decision::Aborted(cause))));
        }
        self.break_read_locks(store, moment, &keys, id)?;
        let version = moment.version;
        self.write_part(store, moment, &request.part)?;
        let committed = Committed {
            fingerprint: request.fingerprint,
            parts: vec![CommittedPart::new(at, version)],
            at_ms: moment.time.0,
            unresolved: false,
        };
        let decision = committed.decision();
        self.record_commit(store, id, committed);
        Ok(vote(Vote::Decided(decision)))
    }

    /// Prepares a transaction. If `give_way` is set, it names an older transaction to which this prepare must yield,
    /// and the prepare is rejected.
    pub(in crate::kv::state_machine) fn prepare(
        &mut self,
        store: &mut Store,
        moment: Moment,
        request: &PrepareRequest,
        give_way: Option<TransactionId>,
    ) -> Result<ApplyOutcome, StorageError> {
        let id = request.id;
        if request.decides() {
            // Annotate the entry as having no effect. A commit clears the flag.
            self.annotation.nothing = true;
        }
        let known = if request.decides() { self.as_home(store, id)? } else { self.as_participant(store, id)? };
        if let Some(known) = known {
            return Ok(repeated(id, known, request, self.has_moved()));
        }
        if self.is_paused(moment) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::PausedForBackup));
        }
        if let Some(error) = self.refused_by_age(id, moment) {
            return Ok(ApplyOutcome::Rejected(error));
        }
        if !request.decides() && self.transactions.prepared.len() >= self.limits.prepared {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::TooManyPrepared));
        }
        let keys = LockKeys::of(&request.part);
        if !self.serves_keys(keys.iter()) || (!request.decides() && self.awaits_seal(moment.time, keys.iter())) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }
        let cause = match self.judge(&keys, request) {
            Judged::Blocked(by) if give_way.is_none() => return Ok(ApplyOutcome::Blocked { by }),
            Judged::Dies(with) | Judged::Blocked(with) => Some(AbortCause::Conflict { with }),
            Judged::Free => match give_way {
                Some(with) => Some(AbortCause::Conflict { with }),
                None if request.only_locks() => None,
                None => self.objection(store, moment, &request.part)?,
            },
        };
        if let Some(cause) = cause {
            self.mark(store, moment, id, cause);
            self.transactions.events.push(TransactionEvent::Refused(id, cause));
            return Ok(vote(Vote::Refused(cause)));
        }
        self.break_read_locks(store, moment, &keys, id)?;
        if request.decides() {
            return self.commit_at_home(store, moment, request);
        }
        let version = moment.version;
        self.promise(store, moment, request, keys)?;
        Ok(vote(Vote::Prepared { version }))
    }

    /// Commits a transaction in its home group. All other participants are prepared, and all checks here have passed.
    /// The home group's writes take effect in this entry, so they never need locks.
    fn commit_at_home(
        &mut self,
        store: &mut Store,
        moment: Moment,
        request: &PrepareRequest,
    ) -> Result<ApplyOutcome, StorageError> {
        let version = moment.version;
        self.write_part(store, moment, &request.part)?;
        let part = |participant: &Participant| {
            let vote = request.votes.iter().find(|vote| vote.participant == *participant);
            vote.copied().unwrap_or(CommittedPart::new(*participant, version))
        };
        let committed = Committed {
            fingerprint: request.fingerprint,
            parts: request.participants.iter().map(part).collect(),
            at_ms: moment.time.0,
            unresolved: true,
        };
        let decision = committed.decision();
        self.record_commit(store, request.id, committed);
        Ok(decided(decision))
    }

    /// Applies the writes of a transaction part directly to the values, without intents.
    fn write_part(&mut self, store: &mut Store, moment: Moment, part: &Part) -> Result<(), StorageError> {
        self.annotation.nothing = false;
        for (number, op) in (0..).zip(writes_of(part)) {
            self.write_one(store, moment, number, &op)?;
        }
        Ok(())
    }

    fn promise(
        &mut self,
        store: &mut Store,
        moment: Moment,
        request: &PrepareRequest,
        keys: LockKeys,
    ) -> Result<(), StorageError> {
        let version = moment.version;
        for write in &request.part.writes {
            self.store_intent(store, request.id, moment, write)?;
        }
        let prepared = Prepared {
            version,
            priority: request.priority,
            fingerprint: request.fingerprint,
            home: request.home,
            participants: request.participants.clone(),
            at_ms: moment.time.0,
            bytes: bytes_of(&request.part),
            exclusive: keys.exclusive,
            shared: keys.shared,
            ranges: keys.ranges,
        };
        self.put_transaction(store, request.id, TransactionRecord::Prepared(prepared.clone()).encode());
        self.index_open(store, request.id, true);
        self.transactions.hold(request.id, Arc::new(prepared));
        self.transactions.events.push(TransactionEvent::Prepared(request.id));
        Ok(())
    }

    /// Checks the `keys` of a prepare for lock conflicts. By wait-die, it waits for younger holders and is rejected if a
    /// holder is older.
    fn judge(&self, keys: &LockKeys, request: &PrepareRequest) -> Judged {
        if self.transactions.locks.is_empty() {
            return Judged::Free;
        }
        let may_die = !waits_for_any_holder(request);
        let mut judged = Judged::Free;
        for (priority, holder) in self.blockers(keys, Some(request.priority)) {
            if may_die && (priority, holder) < (request.priority, request.id) {
                return Judged::Dies(holder);
            }
            if matches!(judged, Judged::Free) {
                judged = Judged::Blocked(holder);
            }
        }
        judged
    }

    /// Returns the transactions that hold a conflicting lock, possibly more than once.
    fn holders(&self, keys: &LockKeys) -> impl Iterator<Item = TransactionId> {
        let locks = &self.transactions.locks;
        let of_keys = keys.with_modes().flat_map(move |(key, mode)| locks.in_the_way(key, mode));
        of_keys.chain(keys.ranges.iter().flat_map(move |range| locks.writers_in(range)))
    }

    /// Returns the holders that block a request. A plain write has no `priority`. A transaction is not blocked by its
    /// own read locks, or by those of a younger one.
    pub fn blockers(
        &self,
        keys: &LockKeys,
        priority: Option<Priority>,
    ) -> impl Iterator<Item = (Priority, TransactionId)> {
        self.holders(keys).filter_map(move |id| {
            let held = self.transactions.prepared.get(&id)?;
            let is_breakable = held.only_locks() && priority.is_some_and(|own| own <= held.priority);
            (!is_breakable).then_some((held.priority, id))
        })
    }

    /// Releases the read locks that conflict with the transaction `with`, which has no blockers.
    fn break_read_locks(
        &mut self,
        store: &mut Store,
        moment: Moment,
        keys: &LockKeys,
        with: TransactionId,
    ) -> Result<(), StorageError> {
        let only_locks = |id: &TransactionId| self.promise_to(*id).is_some_and(|held| held.only_locks());
        let broken: BTreeSet<_> = self.holders(keys).filter(only_locks).collect();
        broken.into_iter().try_for_each(|id| self.abort_prepared(store, moment, id, AbortCause::Conflict { with }))
    }

    /// Returns a transaction that holds a lock on one of the written keys. A shared lock does not block a renewal,
    /// which changes neither value nor version.
    pub(in crate::kv::state_machine) fn writes_blocked_by<'a>(
        &self,
        mut ops: impl Iterator<Item = &'a WriteOp>,
    ) -> Option<TransactionId> {
        let locks = &self.transactions.locks;
        if locks.is_empty() {
            return None;
        }
        let mode = |op: &WriteOp| if op.is_renewal() { Mode::Shared } else { Mode::Exclusive };
        let first = |op: &WriteOp| locks.in_the_way(&op.key, mode(op)).first().copied();
        ops.find_map(first)
    }

    /// Checks the reads, conditions and increments of a transaction part. Returns the abort cause for the first one that
    /// fails.
    fn objection(&mut self, store: &Store, moment: Moment, part: &Part) -> Result<Option<AbortCause>, StorageError> {
        let group = self.group;
        for (read, check) in (0..).zip(&part.reads) {
            if !self.is_unchanged(store, check, moment.time)? {
                return Ok(Some(AbortCause::ReadInvalidated { group, read }));
            }
        }
        if let Some(range) = self.changed_range(&part.ranges) {
            let read = u32::try_from(part.reads.len() + range).unwrap_or(u32::MAX);
            return Ok(Some(AbortCause::ReadInvalidated { group, read }));
        }
        for (condition, test) in (0..).zip(&part.conditions) {
            let found = self.read_summary(store, &test.key)?;
            if !self.holds(store, &test.key, &found, &test.condition, moment.time)? {
                return Ok(Some(AbortCause::ConditionFailed { group, condition, current: found.current(moment.time) }));
            }
        }
        self.objection_to_increments(store, moment, part)
    }

    fn refused_by_age(&self, id: TransactionId, moment: Moment) -> Option<ApplyRejection> {
        match self.age(id, moment.time) {
            Age::Past => Some(ApplyRejection::OutcomeExpired),
            Age::Future => Some(ApplyRejection::TransactionOfTheFuture),
            Age::Now => None,
        }
    }
}

/// Answers a prepare whose transaction already has a record in this group. The record determines the answer.
fn repeated(id: TransactionId, known: TransactionRecord, request: &PrepareRequest, has_moved: bool) -> ApplyOutcome {
    let fingerprint = match &known {
        TransactionRecord::Prepared(prepared) => Some(prepared.fingerprint),
        TransactionRecord::Resolved { fingerprint, .. } => Some(*fingerprint),
        TransactionRecord::Committed(committed) => Some(committed.fingerprint),
        TransactionRecord::Refused(_) | TransactionRecord::Aborted(_) => None,
    };
    if fingerprint.is_some_and(|known| known != request.fingerprint) {
        return ApplyOutcome::Rejected(ApplyRejection::TransactionIdReused(id));
    }
    match known {
        // Coordinators with different cluster maps have split the transaction differently. A yes vote would not cover
        // this part. The sender retries until the prepared attempt is resolved.
        TransactionRecord::Prepared(prepared)
            if (has_moved || !request.decides()) && !is_same_part(&prepared, request) =>
        {
            ApplyOutcome::Rejected(ApplyRejection::SlotMoving)
        }
        // The request names this group as the home group, but the record names another. This can happen when
        // coordinators with different cluster maps split the transaction differently.
        TransactionRecord::Prepared(Prepared { home, .. }) | TransactionRecord::Resolved { home, .. }
            if request.decides() =>
        {
            ApplyOutcome::Rejected(ApplyRejection::NotTheHome { id, home })
        }
        TransactionRecord::Prepared(prepared) => vote(Vote::Prepared { version: prepared.version }),
        TransactionRecord::Refused(cause) | TransactionRecord::Aborted(cause) => vote(Vote::Refused(cause)),
        TransactionRecord::Resolved { version, .. } => vote(Vote::Resolved { version }),
        TransactionRecord::Committed(committed) => decided(committed.decision()),
    }
}

fn is_same_part(prepared: &Prepared, request: &PrepareRequest) -> bool {
    let keys = LockKeys::of(&request.part);
    (prepared.home, &prepared.participants) == (request.home, &request.participants)
        && (&prepared.exclusive, &prepared.shared, &prepared.ranges) == (&keys.exclusive, &keys.shared, &keys.ranges)
}

fn bytes_of(part: &Part) -> u64 {
    let bytes = part.writes.iter().map(|write| {
        let value = write.mutation.value().map_or(0, Bytes::len);
        (write.key.len() + value) as u64
    });
    bytes.sum()
}
