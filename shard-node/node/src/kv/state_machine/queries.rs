//! Answers the reads of the transaction protocol from the applied state: versioned values and validations.

use super::{StateMachine, TransactionReadError};
use bytes::Bytes;
use fulcrum_cluster::key::LimitError;
use fulcrum_cluster::limits::MAX_TRANSACTION_BYTES;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{IntentSeen, Observations, RangeCheck, RangeQuery, ReadCheck, TransactionAnswer, Validation};
use std::collections::BTreeSet;

/// Reads keys and ranges, with the versions that the commit will check.
pub fn observe(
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
pub fn validate(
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
        if !machine.is_key_untouched(store, check)? {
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
