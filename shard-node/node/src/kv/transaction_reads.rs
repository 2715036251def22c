//! Reads in the transaction protocol: versioned values, read validation, transaction lookups, and lists of pending
//! transactions.

use super::KeyValueService;
use super::read_table::{Read, ReadKind, TransactionRead};
use super::transactions::{Arrival, invalid};
use crate::context::NodeContext;
use crate::kv::state_machine::{ApplyRejection, TransactionReadError};
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::key::{LimitError, validate_key, validate_range_limit};
use fulcrum_cluster::limits::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use fulcrum_storage::StorageError;
use fulcrum_types::{
    Answer, IntentSeen, Level, LogPosition, Mono, Now, Observations, Pending, RangeCheck, RangeQuery, ReadCheck,
    ReplicatedTime, RequestError, TransactionAnswer, TransactionId, TransactionInfo, TransactionOperation,
    TransactionState, Validation,
};
use std::collections::BTreeSet;
use std::time::Duration;

impl KeyValueService {
    pub(super) fn admit_transaction_read(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: TransactionOperation,
    ) -> Result<(), ReplicaFault> {
        let (read, seen) = match self.transaction_read(node, arrival.now, operation) {
            Ok(read) => read,
            Err(error) => {
                node.reply(arrival.id, Err(error));
                return Ok(());
            }
        };
        let level = match &read {
            // A decision never changes, so any replica that knows it may report it.
            TransactionRead::LookUp(id, _) if self.is_decided(node, *id)? => Level::Eventual,
            _ => Level::Linearizable,
        };
        let kind = ReadKind::Transactional(read);
        let mut read = Read::new(arrival.now.mono, arrival.deadline, level, kind);
        read.seen = seen;
        self.admitted_read(node, arrival.now, arrival.id, read)
    }

    fn transaction_read(
        &self,
        node: &NodeContext,
        now: Now,
        operation: TransactionOperation,
    ) -> Result<(TransactionRead, Option<LogPosition>), RequestError> {
        let in_time = |begun_at_ms| {
            let now = self.machine.time().max(ReplicatedTime(now.wall_ms));
            let future = self.machine.out_of_time(begun_at_ms, now);
            match future.filter(|error| *error == ApplyRejection::TransactionOfTheFuture) {
                Some(error) => Err(RequestError::from(error)),
                None => Ok(()),
            }
        };
        let check = |keys: &mut dyn Iterator<Item = &Bytes>, ranges: usize| {
            let mut count = 0;
            for key in keys {
                count += 1;
                validate_key(key)?;
                self.check_owner(node, key)?;
            }
            if count <= MAX_TRANSACTION_KEYS && count + ranges > 0 {
                return Ok(());
            }
            Err(invalid(format!("the read has {count} keys; the allowed range is 1 to {MAX_TRANSACTION_KEYS}")))
        };
        Ok(match operation {
            TransactionOperation::Read { begun_at_ms, seen, keys, ranges } => {
                in_time(begun_at_ms)?;
                check(&mut keys.iter(), ranges.len())?;
                self.check_ranges(node, ranges.iter().map(|query| &query.range))?;
                ranges.iter().try_for_each(validate_range_limit)?;
                (TransactionRead::Observe { begun_at_ms, keys, ranges }, seen)
            }
            TransactionOperation::Validate { begun_at_ms, reads, ranges } => {
                in_time(begun_at_ms)?;
                check(&mut reads.iter().map(|read| &read.key), ranges.len())?;
                self.check_ranges(node, ranges.iter().map(|check| &check.range))?;
                (TransactionRead::Validate { begun_at_ms, reads, ranges }, None)
            }
            TransactionOperation::LookUp(id) => (TransactionRead::LookUp(id, None), None),
            TransactionOperation::LookUpBySlot { id, home_slot } => {
                self.check_slot(node, home_slot)?;
                (TransactionRead::LookUp(id, Some(home_slot)), None)
            }
            TransactionOperation::List { limit } => (TransactionRead::List { limit }, None),
            other => return Err(invalid(format!("internal error: {} is not a read", other.name()))),
        })
    }

    fn is_decided(&self, node: &NodeContext, id: TransactionId) -> Result<bool, ReplicaFault> {
        let state = self.machine.state_of(&node.io.store, id)?;
        Ok(matches!(state, Some(TransactionState::Decided(_))))
    }

    /// Evaluates a read on the current state. Returns `None` if the read has reached its limit of work and must be
    /// evaluated again.
    pub(super) fn read_for_transaction(
        &mut self,
        node: &NodeContext,
        now: Mono,
        read: &TransactionRead,
    ) -> Result<Option<Result<Answer, RequestError>>, ReplicaFault> {
        let answer = match read {
            TransactionRead::LookUp(id, slot) => match self.machine.state_of(&node.io.store, *id)? {
                // The slot may have moved here from the home group. The transaction then ends as an abort there.
                Some(TransactionState::Promised { .. }) if slot.is_some() && self.machine.has_moved() => {
                    Err(TransactionReadError::Rejected(RequestError::SlotMoving))
                }
                Some(state) => Ok(TransactionAnswer::State(state)),
                None => Err(TransactionReadError::Rejected(not_its_home(*id))),
            },
            TransactionRead::Observe { begun_at_ms, .. } | TransactionRead::Validate { begun_at_ms, .. }
                if self.is_past(*begun_at_ms) =>
            {
                Err(TransactionReadError::Rejected(RequestError::OutcomeExpired))
            }
            TransactionRead::Observe { keys, ranges, .. } => self.observe(node, keys, ranges),
            TransactionRead::Validate { reads, ranges, .. } => {
                self.validate(node, reads, ranges).map(TransactionAnswer::Validation)
            }
            TransactionRead::List { limit } => Ok(TransactionAnswer::List(self.list(now, *limit))),
        };
        match answer {
            Ok(answer) => Ok(Some(Ok(Answer::Transaction(answer)))),
            Err(TransactionReadError::Rejected(error)) => Ok(Some(Err(error))),
            Err(TransactionReadError::Unfinished) => Ok(None),
            Err(TransactionReadError::Storage(error)) => Err(error.into()),
        }
    }

    /// Whether a transaction that began at `begun_at_ms` has exceeded the maximum transaction age.
    fn is_past(&self, begun_at_ms: u64) -> bool {
        let out_of_time = self.machine.out_of_time(begun_at_ms, self.machine.time());
        out_of_time == Some(ApplyRejection::OutcomeExpired)
    }

    fn observe(
        &mut self,
        node: &NodeContext,
        keys: &[Bytes],
        ranges: &[RangeQuery],
    ) -> Result<TransactionAnswer, TransactionReadError> {
        let mut observations = Observations::default();
        let mut bytes = 0;
        for key in keys {
            let observed = self.machine.observe(&node.io.store, key)?;
            bytes += observed.value.as_ref().map_or(0, |value| value.value.len());
            if bytes > MAX_TRANSACTION_BYTES {
                return Err(LimitError::ReadTooLarge.into());
            }
            observations.observed.push(observed);
        }
        for query in ranges {
            let observed = self.machine.observe_range(&node.io.store, query, &mut bytes)?;
            observations.met_intents |= self.machine.writers_in(&observed.check.range).next().is_some();
            observations.ranges.push(observed);
        }
        observations.met_intents |= keys.iter().any(|key| self.machine.has_intent(key));
        Ok(TransactionAnswer::Observations(observations))
    }

    /// Checks that the transaction's earlier reads are still valid and that none of their keys has an intent. An intent
    /// prevents validation even if its transaction is already decided.
    fn validate(
        &mut self,
        node: &NodeContext,
        reads: &[ReadCheck],
        ranges: &[RangeCheck],
    ) -> Result<Validation, TransactionReadError> {
        let intents = self.intents_seen(node, reads, ranges)?;
        if !intents.is_empty() {
            return Ok(Validation::Intents(intents.into_iter().collect()));
        }
        let mut read = 0;
        for check in reads {
            if !self.machine.is_unchanged(&node.io.store, check, self.machine.time())? {
                return Ok(Validation::Invalidated { read });
            }
            read += 1;
        }
        for check in ranges {
            if !self.machine.is_range_untouched(&node.io.store, check)? {
                return Ok(Validation::Invalidated { read });
            }
            read += 1;
        }
        Ok(Validation::Valid)
    }

    /// Returns the intents on the keys and in the ranges that the transaction has read. Validation must check intents
    /// before it compares versions. The transaction may have read a value from an intent, and the state shows that
    /// value's version only after the intent is resolved.
    fn intents_seen(
        &self,
        node: &NodeContext,
        reads: &[ReadCheck],
        ranges: &[RangeCheck],
    ) -> Result<BTreeSet<IntentSeen>, StorageError> {
        let writers = ranges.iter().flat_map(|check| self.machine.writers_in(&check.range));
        let mut intents: BTreeSet<_> = writers.map(|(id, prepared)| IntentSeen { id, home: prepared.home }).collect();
        for read in reads {
            if let Some(intent) = self.machine.intent_on(&node.io.store, &read.key)? {
                let (id, home) = (intent.id, intent.home);
                intents.insert(IntentSeen { id, home });
            }
        }
        Ok(intents)
    }

    /// Lists the pending transactions: first the in-doubt transactions, then the unresolved commits. Each of the two
    /// lists is ordered oldest first.
    fn list(&self, now: Mono, limit: u32) -> Vec<TransactionInfo> {
        let age = |at_ms: u64, known: Option<Duration>| {
            let replicated = Duration::from_millis(self.machine.time().0.saturating_sub(at_ms));
            // Replicated time does not advance without writes. Use the larger of the age in replicated time and the
            // locally measured age.
            replicated.max(known.unwrap_or_default())
        };
        let limit = (limit as usize).min(MAX_TRANSACTION_KEYS);
        let tasks = &self.transactions;
        let in_doubt = self.machine.prepared().take(limit);
        let in_doubt = in_doubt.map(|(id, promise)| TransactionInfo {
            id,
            pending: Pending::InDoubt,
            fingerprint: promise.fingerprint,
            home: promise.home,
            participants: promise.participants.clone(),
            age: age(promise.at_ms, tasks.in_doubt.age(id, now)),
            silent: tasks.in_doubt.silent(id, now),
            keys: u32::try_from(promise.keys()).unwrap_or(u32::MAX),
        });
        let unresolved = self.machine.unresolved().take(limit);
        let unresolved = unresolved.map(|(id, committed)| TransactionInfo {
            id,
            pending: Pending::Unresolved,
            fingerprint: committed.fingerprint,
            home: self.as_participant(),
            participants: committed.parts.iter().map(|part| part.participant).collect(),
            age: age(committed.at_ms, tasks.unresolved.age(id, now)),
            silent: None,
            keys: 0,
        });
        let mut all: Vec<TransactionInfo> = in_doubt.chain(unresolved).collect();
        all.sort_by_key(|info| (info.pending != Pending::InDoubt, std::cmp::Reverse(info.age), info.id));
        all.truncate(limit);
        all
    }
}

fn not_its_home(id: TransactionId) -> RequestError {
    invalid(format!(
        "this group is not the home group of transaction {id}; look up the transaction by its first written key"
    ))
}
