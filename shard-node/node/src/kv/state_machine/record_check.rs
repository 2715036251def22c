//! Decodes the records of a state without using them, before a peer relies on that state for its rebuild.

use super::retry::{Client, RequestOutcomes};
use super::transactions::{TransactionRecord, decode_intent};
use super::undecodable;
use super::value::Summary;
use bytes::Bytes;
use fulcrum_storage::{StateKind, StorageError};
use fulcrum_types::codec;
use serde::de::DeserializeOwned;

/// Fails if the record under `key`, which has no prefix, cannot be decoded.
pub(crate) fn check_record(kind: StateKind, key: &[u8], record: &Bytes) -> Result<(), StorageError> {
    use StateKind::*;
    match kind {
        Value => Summary::decode_header(record).map(drop),
        Intent => decode_intent(record.clone()).map(drop),
        Transaction => check::<TransactionRecord>("transaction", record),
        Outcome => check::<RequestOutcomes>("outcome", record),
        Client if !key.is_empty() => check::<self::Client>("client", record),
        // A running replica has decoded these at its start.
        Client | KeptSlots | Applied | Cut | Slots | SlotSizes | ClusterVersion | Leases | Purged | HadTransaction
        | LastAppended => Ok(()),
        // Indexes, and the bytes of users.
        Due | TransactionDue | ClientDue | OpenTransaction | LargeValue => Ok(()),
        // The kinds of `leaderless`.
        Object | Clock | Dot | Task | Mark => Ok(()),
    }
}

fn check<T: DeserializeOwned>(record_name: &str, record: &[u8]) -> Result<(), StorageError> {
    codec::decode::<T>(record).map(drop).map_err(|error| undecodable(record_name, error))
}
