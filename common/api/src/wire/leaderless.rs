//! Conversions of siblings, clocks and the other types that only `leaderless` keyspaces use.

use super::{Malformed, v1};
use bytes::Bytes;
use fulcrum_types::{Conflicts, DataId, Dot, QuorumReceipt, Sibling, Siblings, VersionVector};

/// Converts a clock to the wire.
#[must_use]
pub fn clock_to_wire(clock: &VersionVector) -> Vec<v1::Dot> {
    clock.iter().map(|dot| v1::Dot { actor: dot.actor.0, counter: dot.counter }).collect()
}

/// Converts a clock from the wire. If an actor occurs twice, its higher counter applies.
#[must_use]
pub fn clock_from_wire(wire: &[v1::Dot]) -> VersionVector {
    wire.iter().map(|dot| Dot { actor: DataId(dot.actor), counter: dot.counter }).collect()
}

impl From<QuorumReceipt> for v1::QuorumReceipt {
    fn from(receipt: QuorumReceipt) -> Self {
        Self { required: receipt.required, siblings: receipt.siblings, clock: clock_to_wire(&receipt.clock) }
    }
}

impl From<v1::QuorumReceipt> for QuorumReceipt {
    fn from(wire: v1::QuorumReceipt) -> Self {
        Self { required: wire.required, siblings: wire.siblings, clock: clock_from_wire(&wire.clock) }
    }
}

impl From<Conflicts> for v1::Conflicts {
    fn from(conflicts: Conflicts) -> Self {
        match conflicts {
            Conflicts::Siblings => v1::Conflicts::Siblings,
            Conflicts::LastWriterWins => v1::Conflicts::LastWriterWins,
            Conflicts::Counter => v1::Conflicts::Counter,
        }
    }
}

/// Converts the option `conflicts`. Unspecified means the default.
///
/// # Errors
/// If this release does not know the value.
pub fn conflicts(wire: i32) -> Result<Conflicts, Malformed> {
    match v1::Conflicts::try_from(wire) {
        Ok(v1::Conflicts::Unspecified | v1::Conflicts::Siblings) => Ok(Conflicts::Siblings),
        Ok(v1::Conflicts::LastWriterWins) => Ok(Conflicts::LastWriterWins),
        Ok(v1::Conflicts::Counter) => Ok(Conflicts::Counter),
        Err(_) => Err(Malformed(format!("unknown conflicts {wire}"))),
    }
}

impl From<Sibling> for v1::Value {
    fn from(sibling: Sibling) -> Self {
        Self {
            value: sibling.value,
            version: 0,
            expires_at_ms: sibling.expires_at_ms,
            written_at_ms: sibling.written_at_ms,
        }
    }
}

impl From<v1::Value> for Sibling {
    fn from(wire: v1::Value) -> Self {
        Self { value: wire.value, written_at_ms: wire.written_at_ms, expires_at_ms: wire.expires_at_ms }
    }
}

/// Converts the fields `value`, `siblings` and `context` of a response to the values of the key.
#[must_use]
pub fn siblings_from_wire(value: Option<v1::Value>, siblings: Vec<v1::Value>, context: Bytes) -> Siblings {
    let values = value.into_iter().chain(siblings).map(Into::into).collect();
    Siblings { values, context }
}
