//! How routers and shard-nodes name keys and writes when they measure staleness.
//!
//! All modes use dots and version vectors. In an ordered group, the epoch is the actor and the index is the counter.

use fulcrum_types::{DataId, Dot, LogPosition, Receipt, VersionVector};

/// The most questions in one `StalenessRequest`. It limits the work of the node's event loop.
pub const QUESTIONS_MAX: usize = 512;

/// Identifies a key among the recent writes of its group.
#[must_use]
pub fn key_hash(key: &[u8]) -> u32 {
    // The low bits choose the slot, so the keys of a group have them in common.
    (xxhash_rust::xxh3::xxh3_64(key) >> 32) as u32
}

/// Returns the last write of the request with this receipt. A `leaderless` request that changed nothing has none.
#[must_use]
pub fn written_dot(receipt: &Receipt) -> Option<Dot> {
    match &receipt.quorum {
        Some(quorum) => quorum.clock.actors().last(),
        None => Some(dot_of(receipt.position())),
    }
}

/// Returns the vector that covers a log up to `position`, and all earlier epochs.
#[must_use]
pub fn log_through(position: LogPosition) -> VersionVector {
    let dot = dot_of(position);
    let mut vector = VersionVector::new();
    vector.observe(dot);
    vector.retire_below(dot.actor);
    vector
}

fn dot_of(position: LogPosition) -> Dot {
    Dot { actor: DataId(position.epoch.0), counter: position.index.0 }
}
