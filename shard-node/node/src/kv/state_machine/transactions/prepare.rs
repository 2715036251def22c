//! Applies prepares and one-group transactions. A one-group transaction takes effect immediately. In a cross-group
//! transaction, each participant takes its locks and keeps them until the decision. A prepare that carries all other
//! votes commits immediately, so it takes no locks.
//!
//! The checks run in the order of the table in `internals/transactions.md`. The first one that fails determines
//! the answer.
//!
//! | check | result if it fails | recorded |
//! | --- | --- | --- |
//! | the transaction has no record here | the answer follows from that record | - |
//! | no pause for a cut, valid age, slots served | rejected | no |
//! | the client's attempt is undecided, if this is an internal one | refused | yes |
//! | no conflicting lock | blocked, or a prepare is refused by wait-die | only a refusal |
//! | reads, conditions and increments are valid | aborted or refused | yes |

use super::conflicts::{LockConflict, LockKeys};
use super::record::{CommitRecord, PreparedTransaction, TransactionRecord};
use super::{TransactionEvent, Transactions, decided, vote};
use crate::kv::state_machine::ownership::Ownership;
use crate::kv::state_machine::writer::{EntryWriter, effect_of};
use crate::kv::state_machine::{ApplyOutcome, ApplyRejection};
use bytes::Bytes;
use fulcrum_storage::StorageError;
use fulcrum_types::command::writes_of;
use fulcrum_types::{
    AbortCause, CommittedPart, Decision, GroupId, KeyWrite, Part, Participant, PrepareRequest, Transact, TransactionId,
    Vote, WriteOutcome,
};

impl Transactions {
    /// Applies a transaction that touches only this group, `here`.
    pub(crate) fn transact(
        &mut self,
        writer: &mut EntryWriter<'_>,
        is_paused: bool,
        here: Participant,
        request: &Transact,
    ) -> Result<ApplyOutcome, StorageError> {
        let id = request.id;
        // Watches must ignore the writes in this command, unless `commit` applies them.
        writer.annotation.has_no_effect = true;
        if let Some(record) = self.record(writer.store, id)? {
            return Ok(repeated_transact(record, request, writer.ownership));
        }

        // These checks leave no record, so a later attempt can pass them.
        if let Err(rejection) = self.check_time(writer, is_paused, id) {
            return Ok(ApplyOutcome::Rejected(rejection));
        }
        let keys = LockKeys::of(&request.part);
        if !serves_part(writer.ownership, &keys, &request.part) {
            return Ok(ApplyOutcome::Rejected(ApplyRejection::SlotMoving));
        }
        if let Some(holder) = self.blockers(&keys, Some(request.priority)).next() {
            return Ok(ApplyOutcome::Blocked { by: holder.id });
        }

        // From here on, the decision is final.
        if let Some(cause) = self.validate(writer, here.group, &request.part)? {
            self.vote_no(writer, id, cause);
            return Ok(decided(Decision::Aborted(cause)));
        }
        self.break_read_locks(writer, &keys, id)?;
        let commit = CommitRecord {
            fingerprint: request.fingerprint,
            version: writer.moment.version,
            other_home: None,
            parts: vec![own_part(here, writer)],
            at_ms: writer.moment.time.0,
            unresolved: false,
        };
        self.commit(writer, id, &request.part, commit)
    }

    /// Prepares a transaction in the group `here`. If `give_way` is set, it names an older transaction to which this
    /// prepare must yield, and the prepare is rejected.
    pub(crate) fn prepare(
        &mut self,
        writer: &mut EntryWriter<'_>,
        is_paused: bool,
        here: Participant,
        request: &PrepareRequest,
        give_way: Option<TransactionId>,
    ) -> Result<ApplyOutcome, StorageError> {
        let id = request.id;
        if request.decides() {
            // Watches must ignore the writes in this command, unless `commit` applies them.
            writer.annotation.has_no_effect = true;
        }
        if let Some(record) = self.record(writer.store, id)? {
            return Ok(repeated_prepare(record, request));
        }

        // These checks leave no record, so a later attempt can pass them.
        let keys = match self.admit_prepare(writer, is_paused, request) {
            Ok(keys) => keys,
            Err(rejection) => return Ok(ApplyOutcome::Rejected(rejection)),
        };

        // Vote no after a lost conflict or a failed validation. That vote is final.
        let is_superseded = self.is_client_attempt_decided(writer, request)?;
        let abort_cause = match (self.lock_conflict(&keys, request), give_way) {
            _ if is_superseded => Some(AbortCause::NotPrepared { group: here.group }),
            (Some(LockConflict::Wait(by)), None) => return Ok(ApplyOutcome::Blocked { by }),
            (Some(LockConflict::Wait(with) | LockConflict::Die(with)), _) => Some(AbortCause::Conflict { with }),
            (None, Some(with)) => Some(AbortCause::Conflict { with }),
            (None, None) if request.purpose.is_read_locks() => None,
            (None, None) => self.validate(writer, here.group, &request.part)?,
        };
        if let Some(cause) = abort_cause {
            // Lookups trust the cause in the home group, but a failed condition counts only if all reads are valid.
            let is_unproved = cause.is_caused_by_values() && request.home == here && !request.decides();
            self.vote_no(writer, id, if is_unproved { AbortCause::NotPrepared { group: here.group } } else { cause });
            return Ok(vote(Vote::Refused(cause)));
        }

        // Vote yes. With all other votes, that is the commit.
        self.break_read_locks(writer, &keys, id)?;
        if request.decides() {
            let commit = commit_record(request, writer);
            self.commit_client_attempt(writer, request, &commit);
            return self.commit(writer, id, &request.part, commit);
        }
        self.record_prepare(writer, request, keys)?;
        Ok(vote(Vote::Prepared { version: writer.moment.version }))
    }

    /// Runs the checks of a prepare that leave no record. Returns the keys that it needs.
    fn admit_prepare(
        &self,
        writer: &EntryWriter<'_>,
        is_paused: bool,
        request: &PrepareRequest,
    ) -> Result<LockKeys, ApplyRejection> {
        self.check_time(writer, is_paused, request.id)?;
        let takes_locks = !request.decides();
        if takes_locks && self.open.prepared().len() >= self.limits.prepared {
            return Err(ApplyRejection::TooManyPrepared);
        }

        let keys = LockKeys::of(&request.part);
        let is_served = serves_part(writer.ownership, &keys, &request.part);
        let draining = writer.ownership.draining_slots(writer.moment.time);
        let would_delay_seal =
            takes_locks && draining.is_some_and(|slots| self.locks_slot(keys.iter(), &keys.ranges, slots));
        if !is_served || would_delay_seal {
            return Err(ApplyRejection::SlotMoving);
        }
        Ok(keys)
    }

    /// Checks that the group is not paused for a cut, and that the transaction is neither too old nor too new.
    fn check_time(&self, writer: &EntryWriter<'_>, is_paused: bool, id: TransactionId) -> Result<(), ApplyRejection> {
        if is_paused {
            return Err(ApplyRejection::TransactionsPaused);
        }
        self.check_age(id.begun_at_ms, writer.moment.time)
    }

    /// Checks the reads, conditions and increments of a part. Returns the abort cause for the first one that fails.
    fn validate(
        &self,
        writer: &mut EntryWriter<'_>,
        group: GroupId,
        part: &Part,
    ) -> Result<Option<AbortCause>, StorageError> {
        let now = writer.moment.expiry_time;

        // An abort names the failed read by its number. Keys are numbered first, then ranges.
        for (read, check) in (0..).zip(&part.reads) {
            if !writer.values.is_unchanged(writer.store, check, now)? {
                return Ok(Some(AbortCause::ReadInvalidated { group, read }));
            }
        }
        if let Some(range) = self.entry_ranges.first_changed(&part.ranges) {
            let read = u32::try_from(part.reads.len() + range).unwrap_or(u32::MAX);
            return Ok(Some(AbortCause::ReadInvalidated { group, read }));
        }

        // Conditions count only after all reads have proved valid.
        for (condition, test) in (0..).zip(&part.conditions) {
            let found = writer.read_summary(&test.key)?;
            if !writer.values.holds(writer.store, &test.key, &found, &test.condition, now)? {
                return Ok(Some(AbortCause::ConditionFailed { group, condition, current: found.live_version(now) }));
            }
        }
        self.validate_increments(writer, group, part)
    }

    /// Returns the abort cause for the first increment of a part that cannot take effect.
    fn validate_increments(
        &self,
        writer: &mut EntryWriter<'_>,
        group: GroupId,
        part: &Part,
    ) -> Result<Option<AbortCause>, StorageError> {
        // Each increment with a bound counts as one more condition.
        let mut condition = part.conditions.len() as u32;
        for write in part.writes.iter().filter(|write| write.mutation.is_increment()) {
            match effect_of(&write.mutation, &writer.read_summary(&write.key)?, writer.moment, writer.expiry_clock) {
                Ok(_) if write.mutation.is_bounded() => condition += 1,
                Ok(_) => {}
                Err(WriteOutcome::ConditionFailed { current }) => {
                    return Ok(Some(AbortCause::ConditionFailed { group, condition, current }));
                }
                Err(outcome) => {
                    let overflow = outcome == WriteOutcome::NotIncremented { overflow: true };
                    return Ok(Some(AbortCause::NotIncremented { overflow }));
                }
            }
        }
        Ok(None)
    }

    /// Commits a transaction in its home group. The writes take effect in this entry, so they need no intents or locks.
    fn commit(
        &mut self,
        writer: &mut EntryWriter<'_>,
        id: TransactionId,
        part: &Part,
        commit: CommitRecord,
    ) -> Result<ApplyOutcome, StorageError> {
        writer.annotation.has_no_effect = false;
        for (number, op) in (0..).zip(writes_of(part)) {
            writer.write(number, &op)?;
            writer.transaction_keys.push(op.key);
        }

        let decision = commit.decision();
        self.record_commit(writer, id, commit);
        Ok(decided(decision))
    }

    /// Stores the intents and the record of a transaction, and takes its locks.
    fn record_prepare(
        &mut self,
        writer: &mut EntryWriter<'_>,
        request: &PrepareRequest,
        keys: LockKeys,
    ) -> Result<(), StorageError> {
        debug_assert!(!request.decides(), "the last vote must take no locks");

        // The intents stay invisible until the decision.
        for write in &request.part.writes {
            self.put_intent(writer, request.id, write)?;
        }

        // The record lists the locks, so that a restart or a new primary takes them again.
        let prepared = PreparedTransaction {
            version: writer.moment.version,
            priority: request.priority,
            fingerprint: request.fingerprint,
            home: request.home,
            purpose: request.purpose.clone(),
            at_ms: writer.moment.time.0,
            bytes: request.part.writes.iter().map(bytes_of).sum(),
            exclusive: keys.exclusive,
            shared: keys.shared,
            ranges: keys.ranges,
            is_limited: request.is_limited,
        };
        self.put_record(writer, request.id, &TransactionRecord::Prepared(prepared.clone()));
        self.open.add_prepared(writer.store, request.id, prepared);
        self.events.push(TransactionEvent::Prepared(request.id));
        Ok(())
    }
}

/// Whether the group serves the `keys` of a part, and the slots of its ranges.
fn serves_part(ownership: &Ownership, keys: &LockKeys, part: &Part) -> bool {
    ownership.serves_keys(keys.iter()) && part.ranges.iter().all(|check| ownership.serves_slots(&check.slots))
}

/// Builds the commit record from the home group's prepare, which carries the votes of all other participants.
fn commit_record(request: &PrepareRequest, writer: &EntryWriter<'_>) -> CommitRecord {
    let moment = writer.moment;
    let mut votes = request.votes.iter().copied().peekable();
    let parts = request.purpose.participants().iter().map(|participant| {
        let vote = votes.next_if(|vote| vote.participant == *participant);
        vote.unwrap_or_else(|| own_part(*participant, writer))
    });
    CommitRecord {
        fingerprint: request.fingerprint,
        version: moment.version,
        other_home: None,
        parts: parts.collect(),
        at_ms: moment.time.0,
        unresolved: true,
    }
}

/// Returns the part of the group whose entry commits the transaction.
fn own_part(participant: Participant, writer: &EntryWriter<'_>) -> CommittedPart {
    CommittedPart { participant, version: writer.moment.version, first_appended: writer.appends.first() }
}

/// Answers a one-group transaction that already has a record in this group.
fn repeated_transact(record: TransactionRecord, request: &Transact, ownership: &Ownership) -> ApplyOutcome {
    match record {
        // A coordinator with an older cluster map has split this transaction over two groups.
        TransactionRecord::Prepared(prepared)
            if prepared.fingerprint == request.fingerprint && ownership.has_split() =>
        {
            ApplyOutcome::Rejected(ApplyRejection::SlotMoving)
        }
        TransactionRecord::Committed(commit) if commit.fingerprint == request.fingerprint => repeated_commit(&commit),
        TransactionRecord::Refused(cause) => decided(Decision::Aborted(cause)),
        _ => ApplyOutcome::Rejected(ApplyRejection::TransactionIdReused(request.id)),
    }
}

/// Answers a prepare whose transaction already has a record in this group. The record determines the answer.
fn repeated_prepare(record: TransactionRecord, request: &PrepareRequest) -> ApplyOutcome {
    match record {
        TransactionRecord::Refused(cause) => vote(Vote::Refused(cause)),
        // Another transaction uses the same id.
        TransactionRecord::Prepared(PreparedTransaction { fingerprint, .. })
        | TransactionRecord::Committed(CommitRecord { fingerprint, .. })
            if fingerprint != request.fingerprint =>
        {
            ApplyOutcome::Rejected(ApplyRejection::TransactionIdReused(request.id))
        }
        // Coordinators with different cluster maps have split the transaction differently. A yes vote would not cover
        // this part. The sender retries until the prepared attempt is resolved.
        TransactionRecord::Prepared(prepared) if !is_same_part(&prepared, request) => {
            ApplyOutcome::Rejected(ApplyRejection::SlotMoving)
        }
        // The request can carry the other votes, if an earlier coordinator had the other schedule. Its sender then has
        // all votes, and resolves the commit.
        TransactionRecord::Prepared(prepared) => vote(Vote::Prepared { version: prepared.version }),
        TransactionRecord::Committed(commit) => repeated_commit(&commit),
    }
}

/// Answers a request whose transaction has committed. Only the home group reports the versions of all groups.
fn repeated_commit(commit: &CommitRecord) -> ApplyOutcome {
    match commit.other_home {
        Some(_) => vote(Vote::Resolved { version: commit.version }),
        None => decided(commit.decision()),
    }
}

/// Whether a repeated prepare has the same home group, participants and locks as the recorded one.
fn is_same_part(prepared: &PreparedTransaction, request: &PrepareRequest) -> bool {
    let keys = LockKeys::of(&request.part);
    prepared.home == request.home
        && prepared.purpose.matches(&request.purpose)
        && prepared.exclusive == keys.exclusive
        && prepared.shared == keys.shared
        && prepared.ranges == keys.ranges
}

fn bytes_of(write: &KeyWrite) -> u64 {
    let value_bytes = write.mutation.value().map_or(0, Bytes::len);
    (write.key.len() + value_bytes) as u64
}
