//! Reads in the transaction protocol: versioned values, read validation, transaction lookups, and lists of pending
//! transactions.
//!
//! A transaction usually reads without locks. It *observes* values with their versions, and these are checked later. A
//! *validation* makes that check without a log entry. A lookup asks the home group, which stores the decision, how a
//! transaction has ended.

use super::read_table::TransactionRead;
use super::replica::{LocalReplica, invalid};
use super::state_machine::{ApplyRejection, StateMachine, TransactionReadError};
use super::transaction_tasks::TransactionTasks;
use bytes::Bytes;
use fulcrum_cluster::key::LimitError;
use fulcrum_cluster::limits::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{
    IntentSeen, Mono, Observations, Pending, RangeCheck, RangeQuery, ReadCheck, RequestError, Slot, TransactionAnswer,
    TransactionId, TransactionInfo, TransactionState, Validation,
};
use std::collections::BTreeSet;
use std::time::Duration;

impl TransactionRead {
    /// Evaluates the read on the applied state.
    pub(super) fn evaluate(
        &self,
        replica: &mut LocalReplica,
        store: &Store,
        tasks: &TransactionTasks,
        now: Mono,
    ) -> Result<TransactionAnswer, TransactionReadError> {
        let machine = &mut replica.machine;
        match self {
            Self::LookUp(id, slot) => look_up(machine, store, *id, *slot),
            Self::Observe { begun_at_ms, .. } | Self::Validate { begun_at_ms, .. }
                if is_too_old(machine, *begun_at_ms) =>
            {
                Err(TransactionReadError::Rejected(RequestError::OutcomeExpired))
            }
            Self::Observe { keys, ranges, .. } => observe(machine, store, keys, ranges),
            Self::Validate { reads, ranges, .. } => {
                validate(machine, store, reads, ranges).map(TransactionAnswer::Validation)
            }
            Self::List { limit } => Ok(TransactionAnswer::List(list(replica, tasks, now, *limit))),
        }
    }
}

fn is_too_old(machine: &StateMachine, begun_at_ms: u64) -> bool {
    machine.check_transaction_age(begun_at_ms, machine.time()) == Err(ApplyRejection::OutcomeExpired)
}

/// Reads the state of a transaction. The sender has found this group by `home_slot`, if that is given.
fn look_up(
    machine: &StateMachine,
    store: &Store,
    id: TransactionId,
    home_slot: Option<Slot>,
) -> Result<TransactionAnswer, TransactionReadError> {
    match machine.state_of(store, id)? {
        // A coordinator with another cluster map may have chosen another home group. It will end the transaction.
        Some(TransactionState::Promised { .. }) if home_slot.is_some() && machine.ownership().has_split() => {
            Err(TransactionReadError::Rejected(RequestError::SlotMoving))
        }
        Some(state) => Ok(TransactionAnswer::State(state)),
        None => Err(TransactionReadError::Rejected(not_its_home(id))),
    }
}

/// Reads keys and ranges, with the versions that the commit will check.
fn observe(
    machine: &mut StateMachine,
    store: &Store,
    keys: &[Bytes],
    ranges: &[RangeQuery],
) -> Result<TransactionAnswer, TransactionReadError> {
    let mut observations = Observations::default();
    let mut bytes = 0;

    // The values of keys and ranges share one size limit.
    for key in keys {
        let observed = machine.observe(store, key)?;
        bytes += observed.value.as_ref().map_or(0, |value| value.value.len());
        if bytes > MAX_TRANSACTION_BYTES {
            return Err(LimitError::ReadTooLarge.into());
        }
        observations.observed.push(observed);
    }

    // `met_intents` tells the read path that it must look for intents, and ask for their decisions.
    for query in ranges {
        let observed = machine.observe_range(store, query, &mut bytes)?;
        observations.met_intents |= machine.transactions().writers_in(&observed.check.range).next().is_some();
        observations.ranges.push(observed);
    }

    observations.met_intents |= keys.iter().any(|key| machine.transactions().has_intent(key));
    Ok(TransactionAnswer::Observations(observations))
}

/// Checks that the transaction's earlier reads are still valid and that none of their keys has an intent. An intent
/// prevents validation even if its transaction is already decided.
fn validate(
    machine: &mut StateMachine,
    store: &Store,
    reads: &[ReadCheck],
    ranges: &[RangeCheck],
) -> Result<Validation, TransactionReadError> {
    let intents = intents_seen(machine, store, reads, ranges)?;
    if !intents.is_empty() {
        return Ok(Validation::Intents(intents.into_iter().collect()));
    }

    // The numbers of the ranges follow those of the keys.
    let mut read = 0;
    for check in reads {
        if !machine.is_unchanged(store, check)? {
            return Ok(Validation::Invalidated { read });
        }
        read += 1;
    }
    for check in ranges {
        if !machine.is_range_untouched(store, check)? {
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
    machine: &StateMachine,
    store: &Store,
    reads: &[ReadCheck],
    ranges: &[RangeCheck],
) -> Result<BTreeSet<IntentSeen>, StorageError> {
    let writers = ranges.iter().flat_map(|check| machine.transactions().writers_in(&check.range));
    let mut intents: BTreeSet<_> = writers.map(|(id, prepared)| IntentSeen { id, home: prepared.home }).collect();
    for read in reads {
        if let Some(intent) = machine.intent_on(store, &read.key)? {
            intents.insert(IntentSeen { id: intent.id, home: intent.home });
        }
    }
    Ok(intents)
}

/// Lists the pending transactions: first the in-doubt transactions, then the unresolved commits. Each of the two
/// lists is ordered oldest first.
fn list(replica: &LocalReplica, tasks: &TransactionTasks, now: Mono, limit: u32) -> Vec<TransactionInfo> {
    let machine = &replica.machine;
    let limit = (limit as usize).min(MAX_TRANSACTION_KEYS);

    // The transactions that this group has prepared, and whose decision it lacks.
    let in_doubt = machine.transactions().prepared().take(limit).map(|(id, prepared)| TransactionInfo {
        id,
        pending: Pending::InDoubt,
        fingerprint: prepared.fingerprint,
        home: prepared.home,
        participants: prepared.participants.clone(),
        age: age(machine, prepared.at_ms, tasks.in_doubt.age(id, now)),
        silent: tasks.in_doubt.silent_for(id, now),
        keys: u32::try_from(prepared.keys()).unwrap_or(u32::MAX),
    });

    // The commits that this group has recorded as the home group, and that a participant has not resolved.
    let unresolved = machine.transactions().unresolved().take(limit).map(|(id, committed)| TransactionInfo {
        id,
        pending: Pending::Unresolved,
        fingerprint: committed.fingerprint,
        home: replica.as_participant(),
        participants: committed.parts.iter().map(|part| part.participant).collect(),
        age: age(machine, committed.at_ms, tasks.unresolved.age(id, now)),
        silent: None,
        keys: 0,
    });

    // Merge both lists, and keep the first `limit`.
    let mut all: Vec<TransactionInfo> = in_doubt.chain(unresolved).collect();
    all.sort_by_key(|info| (info.pending != Pending::InDoubt, std::cmp::Reverse(info.age), info.id));
    all.truncate(limit);
    all
}

/// The age of a record. Replicated time does not advance without writes, so the local measurement can be larger.
fn age(machine: &StateMachine, recorded_at_ms: u64, measured: Option<Duration>) -> Duration {
    let replicated = Duration::from_millis(machine.time().0.saturating_sub(recorded_at_ms));
    replicated.max(measured.unwrap_or_default())
}

fn not_its_home(id: TransactionId) -> RequestError {
    invalid(format!(
        "this group is not the home group of transaction {id}; look up the transaction by its first written key"
    ))
}
