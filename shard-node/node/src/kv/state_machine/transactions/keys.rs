//! Transaction ids in keys of the state.

use crate::kv::state_machine::key_numbers;
use fulcrum_types::TransactionId;
use fulcrum_types::codec::Malformed;

/// Length of a transaction id in a key, in bytes.
pub(super) const ID_BYTES: usize = 24;

/// Encodes an id as part of a key. The numbers are big-endian, so that keys sort by age.
pub(super) fn id_key(id: TransactionId) -> [u8; ID_BYTES] {
    let mut key = [0; ID_BYTES];
    key[..8].copy_from_slice(&id.begun_at_ms.to_be_bytes());
    key[8..16].copy_from_slice(&id.client.0.to_be_bytes());
    key[16..].copy_from_slice(&id.sequence.0.to_be_bytes());
    key
}

/// Decodes the output of [`id_key`].
pub(crate) fn id_from_key(encoded: &[u8]) -> Result<TransactionId, Malformed> {
    key_numbers(encoded).map(|[begun_at_ms, client, sequence]| TransactionId::new(begun_at_ms, client, sequence))
}
