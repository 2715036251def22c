//! State of a metadata store as of one revision, and its binary encoding.
//!
//! The encoding starts with a format byte. It is used in the file of the embedded store (`store_file`) and in copies of
//! the metadata (`rollback/copy.rs`).

use super::{KeyValue, LeaseId, Revision};
use fulcrum_types::codec;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// All keys and leases of a store as of one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MetadataSnapshot {
    pub(super) revision: Revision,
    /// Id that the next new lease receives.
    pub(super) next_lease: LeaseId,
    /// Each lease with its full duration.
    pub(super) leases: Vec<(LeaseId, Duration)>,
    pub(super) entries: Vec<KeyValue>,
}

impl MetadataSnapshot {
    pub(super) fn encode(&self) -> Vec<u8> {
        codec::encode_versioned(self).into()
    }

    /// Decodes a snapshot. Returns `None` unless the bytes are exactly one valid snapshot.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode_versioned(bytes).ok()
    }
}
