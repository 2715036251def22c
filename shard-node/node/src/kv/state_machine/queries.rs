//! Answers the reads of the transaction protocol from the applied state: versioned values and validations.

use super::{RangeWalks, ResponseSize, StateMachine, TransactionReadError};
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
    let mut size = ResponseSize::default();

    // The values of keys and ranges share one size limit.
    for key in keys {
        let observed = machine.observe(store, key)?;
        size.bytes += observed.value.as_ref().map_or(0, |value| value.value.len());
        if size.bytes > MAX_TRANSACTION_BYTES {
            return Err(LimitError::ReadTooLarge.into());
        }
        observations.observed.push(observed);
    }

    // `met_intents` tells the read path that it must look for intents, and ask for their decisions.
    for query in ranges {
        let observed = machine.observe_range(store, query, &mut size)?;
        observations.met_intents |= machine.transactions().writers_in(&observed.covered).next().is_some();
        observations.ranges.push(observed);
    }

    observations.met_intents |= keys.iter().any(|key| machine.transactions().has_intent(key));
    Ok(TransactionAnswer::Observations(observations))
}

/// Checks that the transaction's earlier reads are still valid and that none of their keys has an intent. An intent
/// prevents validation even if its transaction is already decided. After [`TransactionReadError::Unfinished`], another
/// call continues the `walks` over the ranges.
pub fn validate(
    machine: &mut StateMachine,
    store: &Store,
    reads: &[ReadCheck],
    ranges: &[RangeCheck],
    walks: &mut RangeWalks,
) -> Result<Validation, TransactionReadError> {
    let intents = intents_seen(machine, store, reads, ranges)?;
    if !intents.is_empty() {
        return Ok(Validation::Intents(intents.into_iter().collect()));
    }

    // The keys come last, so that only one step reads them.
    let touched_range = machine.first_touched_range(store, ranges, walks)?;
    for (read, check) in (0..).zip(reads) {
        if !machine.is_key_untouched(store, check)? {
            return Ok(Validation::Invalidated { read });
        }
    }

    // The numbers of the ranges follow those of the keys.
    Ok(touched_range.map_or(Validation::Valid, |range| Validation::Invalidated { read: (reads.len() + range) as u32 }))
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
