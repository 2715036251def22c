//! Checks transaction requests before a command is proposed or a read starts.
//!
//! The keyspace must support transactions, the group must own every key, and the request must be within the limits.

use crate::context::NodeContext;
use crate::kv::replica::{LocalReplica, invalid};
use crate::kv::state_machine::ApplyRejection;
use bytes::Bytes;
use fulcrum_cluster::key::{validate_key, validate_range, validate_range_count, validate_range_rows, validate_value};
use fulcrum_cluster::limits::{MAX_PARTICIPANTS, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS, MAX_TRANSACTION_OPS};
use fulcrum_types::{
    Close, ClusterVersion, Condition, KeyRange, LockPurpose, Mutation, Now, Part, PrepareRequest, RangeCheck,
    ReplicatedTime, RequestError, SlotSet, TransactionId, TransactionOperation,
};
use std::collections::BTreeSet;

/// Whether this is the read of empty ranges by which a range delete learns the group's last version. It returns no
/// value, so every ordered mode serves it. Its begin time tells it from the empty read by which a transaction awaits
/// its turn.
pub(super) fn reads_only_versions(operation: &TransactionOperation) -> bool {
    let TransactionOperation::Read { begun_at_ms, keys, ranges, .. } = operation else { return false };
    let is_empty = keys.is_empty() && !ranges.is_empty() && ranges.iter().all(|query| query.range.is_empty());
    is_empty && *begun_at_ms == TransactionOperation::NEVER_BEGUN_MS
}

impl LocalReplica {
    /// Checks a transaction request. A request that fails was not applied.
    pub(crate) fn check_transaction(
        &self,
        node: &NodeContext,
        now: Now,
        operation: &TransactionOperation,
    ) -> Result<(), RequestError> {
        if !reads_only_versions(operation) {
            self.check_mode(operation)?;
        }

        // Commands, which become log entries.
        match operation {
            TransactionOperation::Transact(request) => {
                self.check_part(node, &request.part)?;
                self.check_seen(node, request.seen)
            }
            TransactionOperation::Prepare(request) => self.check_prepare(node, request),
            TransactionOperation::Close(Close { home_slot: Some(slot), .. }) => self.check_slot(node, *slot),
            TransactionOperation::Resolve(resolutions) => {
                check_ids(resolutions.iter().map(|resolution| &resolution.id))
            }
            TransactionOperation::Forget(ids) => check_ids(ids.iter()),

            // Reads. Their keys must belong to this group.
            TransactionOperation::Read { ranges, .. } if reads_only_versions(operation) => {
                self.check_ranges(node, ranges.iter().map(|query| (&query.range, &query.slots)))
            }
            TransactionOperation::Read { begun_at_ms, keys, ranges, .. } => {
                self.check_begin_time(now, *begun_at_ms)?;
                self.check_read_set(node, keys.iter(), ranges.iter().map(|query| (&query.range, &query.slots)))
            }
            TransactionOperation::Validate { begun_at_ms, reads, ranges, .. } => {
                self.check_begin_time(now, *begun_at_ms)?;
                self.check_read_set(node, reads.iter().map(|read| &read.key), checked_ranges(ranges)?)
            }
            TransactionOperation::LookUpBySlot { home_slot, .. } => self.check_slot(node, *home_slot),

            // These requests name no keys.
            TransactionOperation::Close(_)
            | TransactionOperation::Heartbeat(_)
            | TransactionOperation::LookUp(_)
            | TransactionOperation::List { .. } => Ok(()),
        }
    }

    /// After a change to `async`, transactions in progress can finish, because the core does not lose transaction
    /// commands. Transactional reads are rejected: they are not log entries, so they could return values that a
    /// failover loses.
    fn check_mode(&self, operation: &TransactionOperation) -> Result<(), RequestError> {
        let reads_values =
            matches!(operation, TransactionOperation::Read { .. } | TransactionOperation::Validate { .. });
        let may_have_open_transactions =
            self.keyspace().may_hold_transactions() || self.log.last_status().mode_change > 0;
        if self.mode().may_lose_writes() && (reads_values || !may_have_open_transactions) {
            return Err(RequestError::NoTransactions { keyspace: self.keyspace().name.clone(), mode: self.mode() });
        }
        Ok(())
    }

    /// Rejects a begin time in the future. The evaluation of the read rejects one that is too old.
    fn check_begin_time(&self, now: Now, begun_at_ms: u64) -> Result<(), RequestError> {
        let now = self.machine.time().max(ReplicatedTime(now.wall_ms));
        match self.machine.check_transaction_age(begun_at_ms, now) {
            Err(rejection @ ApplyRejection::TransactionOfTheFuture) => Err(rejection.into()),
            _ => Ok(()),
        }
    }

    /// Checks the keys and ranges of a read or a validation: their number, and that this group owns them.
    fn check_read_set<'a>(
        &self,
        node: &NodeContext,
        keys: impl ExactSizeIterator<Item = &'a Bytes>,
        ranges: impl ExactSizeIterator<Item = (&'a KeyRange, &'a SlotSet)>,
    ) -> Result<(), RequestError> {
        let count = keys.len();
        for key in keys {
            validate_key(key)?;
            self.check_owner(node, key)?;
        }

        if count > MAX_TRANSACTION_KEYS || count + ranges.len() == 0 {
            return Err(invalid(format!(
                "the read has {count} keys; the allowed range is 1 to {MAX_TRANSACTION_KEYS}"
            )));
        }
        self.check_ranges(node, ranges)
    }

    /// Checks this group's part of a transaction.
    fn check_part(&self, node: &NodeContext, part: &Part) -> Result<(), RequestError> {
        // A part has at least one operation or range. The coordinator counts the distinct keys of all parts.
        let operations = part.reads.len() + part.conditions.len() + part.writes.len();
        let is_too_large = operations > MAX_TRANSACTION_OPS || part.writes.len() > MAX_TRANSACTION_KEYS;
        if is_too_large || operations + part.ranges.len() == 0 {
            return Err(invalid(format!(
                "the transaction has {operations} operations (reads, conditions and writes) in this group; the allowed \
                 range is 1 to {MAX_TRANSACTION_OPS}, with at most {MAX_TRANSACTION_KEYS} writes"
            )));
        }
        self.check_ranges(node, checked_ranges(&part.ranges)?)?;

        // Keys and values share one limit.
        let read_keys = part.reads.iter().map(|read| &read.key);
        let tested_keys = part.conditions.iter().map(|test| &test.key);
        let written_keys = part.writes.iter().map(|write| &write.key);
        let mut bytes = 0;
        for key in read_keys.chain(tested_keys).chain(written_keys) {
            validate_key(key)?;
            self.check_owner(node, key)?;
            bytes += key.len();
        }
        bytes += check_values(part)?;
        if bytes > MAX_TRANSACTION_BYTES {
            return Err(invalid(format!(
                "the keys and values exceed the limit of {MAX_TRANSACTION_BYTES} bytes; split the transaction"
            )));
        }

        // A key can have only one intent.
        let mut written = BTreeSet::new();
        for write in &part.writes {
            self.check_mutation(node, &write.key, &write.mutation)?;
            if !write.mutation.is_append() && !written.insert(&write.key) {
                return Err(invalid("the transaction writes a key twice; keep only the last write".into()));
            }
        }
        self.check_room(node, part.writes.iter().map(|write| &write.mutation))
    }

    /// Checks that the ranges are within the limits, and that their slots belong to this group.
    fn check_ranges<'a>(
        &self,
        node: &NodeContext,
        ranges: impl ExactSizeIterator<Item = (&'a KeyRange, &'a SlotSet)>,
    ) -> Result<(), RequestError> {
        validate_range_count(ranges.len())?;
        for (range, slots) in ranges {
            validate_range(range)?;
            self.check_slots(node, slots)?;
            if self.log.is_primary() && !self.machine.ownership().serves_slots(slots) {
                return Err(RequestError::SlotMoving);
            }
        }
        Ok(())
    }

    /// Checks the participants, the votes and this group's part.
    fn check_prepare(&self, node: &NodeContext, request: &PrepareRequest) -> Result<(), RequestError> {
        match request.purpose {
            LockPurpose::VoteByDigest(_) => self.check_digest(node, request)?,
            LockPurpose::ReadLocks(_) | LockPurpose::Vote(_) => self.check_participants(request)?,
        }
        self.check_votes(request)?;
        // An intent would become visible after appends with higher numbers.
        if !request.decides() && request.part.writes.iter().any(|write| write.mutation.is_append()) {
            return Err(invalid("a prepare with an append must contain the votes of all other participants".into()));
        }
        self.check_part(node, &request.part)?;
        self.check_seen(node, request.seen)
    }

    /// Checks that this group may store a digest instead of the participants.
    fn check_digest(&self, node: &NodeContext, request: &PrepareRequest) -> Result<(), RequestError> {
        if request.home == self.as_participant() {
            return Err(invalid("a prepare at the home group must list the participants".into()));
        }

        // The coordinator's map can be ahead of this log. An older release must stop at `Upgrade` before it meets a
        // digest, which it could misread.
        if self.machine.cluster_version() < ClusterVersion::SECOND {
            return Err(if self.log.is_primary() { RequestError::NotReady } else { self.not_primary(node) });
        }
        Ok(())
    }

    fn check_participants(&self, request: &PrepareRequest) -> Result<(), RequestError> {
        let participants = request.purpose.participants();
        if participants.len() > MAX_PARTICIPANTS {
            return Err(invalid(format!(
                "the transaction has {} participants, at most {MAX_PARTICIPANTS} are allowed; split the transaction",
                participants.len()
            )));
        }

        // The list must name this group and the home group.
        for needed in [self.as_participant(), request.home] {
            if !participants.contains(&needed) {
                return Err(invalid(format!("the list of participants lacks group {}", needed.group)));
            }
        }
        Ok(())
    }

    /// Checks that a prepare carries no votes, or that it is the home group's and carries all other votes.
    fn check_votes(&self, request: &PrepareRequest) -> Result<(), RequestError> {
        let here = self.as_participant();
        let voters = request.votes.iter().map(|vote| vote.participant);
        let has_expected_votes = match &request.purpose {
            LockPurpose::ReadLocks(_) => !request.decides() && request.part.writes.is_empty(),
            LockPurpose::VoteByDigest(_) => !request.decides(),
            LockPurpose::Vote(_) if request.home != here => !request.decides(),
            LockPurpose::Vote(all) if request.decides() => {
                voters.eq(all.iter().copied().filter(|other| *other != here))
            }
            LockPurpose::Vote(all) => (2..=PrepareRequest::PARALLEL_MAX).contains(&all.len()),
        };
        if has_expected_votes {
            return Ok(());
        }

        Err(invalid(format!(
            "a prepare at the home group ({}) must contain the votes of all other participants, or none if there are 2 \
             to {} participants; any other prepare must contain none",
            request.home.group,
            PrepareRequest::PARALLEL_MAX
        )))
    }
}

/// Returns the keys and slots of range checks, unless their rows exceed the limit.
fn checked_ranges(checks: &[RangeCheck]) -> Result<impl ExactSizeIterator<Item = (&KeyRange, &SlotSet)>, RequestError> {
    validate_range_rows(checks.iter().map(|check| check.digest.rows as usize).sum())?;
    Ok(checks.iter().map(|check| (&check.range, &check.slots)))
}

/// Checks the values in the conditions and writes of a part. Returns their total size.
fn check_values(part: &Part) -> Result<usize, RequestError> {
    let mut bytes = 0;
    for test in &part.conditions {
        if let Condition::ValueIs(value) = &test.condition {
            validate_value(value)?;
            bytes += value.len();
        }
    }

    for write in &part.writes {
        if matches!(write.mutation, Mutation::Renew { .. }) {
            return Err(invalid("a transaction cannot renew a value; send the renewal in a batch".into()));
        }
        if let Some(value) = write.mutation.value() {
            validate_value(value)?;
            bytes += value.len();
        }
    }
    Ok(bytes)
}

/// Checks that a request names 1 to [`MAX_TRANSACTION_KEYS`] transactions, each once.
fn check_ids<'a>(ids: impl ExactSizeIterator<Item = &'a TransactionId>) -> Result<(), RequestError> {
    let count = ids.len();
    if !(1..=MAX_TRANSACTION_KEYS).contains(&count) {
        return Err(invalid(format!(
            "the request names {count} transactions; the allowed range is 1 to {MAX_TRANSACTION_KEYS}"
        )));
    }

    let distinct: BTreeSet<&TransactionId> = ids.collect();
    if distinct.len() < count {
        return Err(invalid("the request names a transaction twice".into()));
    }
    Ok(())
}
