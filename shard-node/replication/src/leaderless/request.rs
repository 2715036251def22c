//! The name of a client's write, and the mark that records it. [`super::marks`] states the rules.

use super::codec::{mix, mix_bytes};
use fulcrum_types::{IdempotencyKey, WriteFingerprint, codec};
use serde::{Deserialize, Serialize};

/// Names the write of one key in one client request. It is the same in all attempts, however a batch is split.
///
/// Another request under the same idempotency key has another name, and is applied. Rejecting it would not be reliable,
/// because two replicas can each accept one of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Request {
    /// A hash of the client, the request's fingerprint and the key.
    #[serde(with = "codec::fixed")]
    pub hash: u64,
    /// The sequence number of the idempotency key.
    pub sequence: u64,
}

impl Request {
    /// `earlier` counts the writes of the same key that precede this one in its batch.
    pub(super) fn new(idempotency: IdempotencyKey, fingerprint: WriteFingerprint, key: &[u8], earlier: u64) -> Self {
        let hash = mix_bytes([idempotency.client.0, fingerprint.0, earlier].into_iter().fold(0, mix), key);
        Self { hash, sequence: idempotency.sequence.0 }
    }

    /// Decodes a key of [`super::Table::Marks`].
    pub(super) fn from_key(key: &[u8]) -> Option<Self> {
        let (hash, sequence) = key.split_first_chunk()?;
        Some(Self { hash: u64::from_be_bytes(*hash), sequence: u64::from_be_bytes(sequence.try_into().ok()?) })
    }

    pub(super) fn table_key(self) -> [u8; 16] {
        (u128::from(self.hash) << 64 | u128::from(self.sequence)).to_be_bytes()
    }
}

/// States that a request was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    pub request: Request,
    /// Whether another write has replaced it.
    pub is_replaced: bool,
    /// The amount, if the write that carries the mark is an increment of this request.
    pub added: Option<i64>,
}

impl Mark {
    pub(super) fn applied(request: Request) -> Self {
        Self { request, is_replaced: false, added: None }
    }

    pub(super) fn replaced(request: Request) -> Self {
        Self { is_replaced: true, ..Self::applied(request) }
    }
}
