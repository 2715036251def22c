//! Pins: states of a group that survive a restart. A backup of 100 GB outlasts a rolling restart.

use bytes::Bytes;
use fulcrum_types::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Whether a backend has the memory for more pins. What they share with the live states does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinRoom {
    /// There is room for more.
    Ample,
    /// There is room only for pins that are already promised. Others wait until older ones are written or released.
    Scarce,
    /// There is no room for any further pin.
    LacksMemory,
}

/// What the pins cost beyond the live data.
#[derive(Debug, Default)]
pub struct PinCosts {
    /// The size of each space that one pin or several hold. It includes those of released pins until they are free.
    pub spaces: Vec<u64>,
    /// The positions in `spaces` that each pin holds. Pins without a cost are absent.
    pub by_pin: BTreeMap<PinId, Vec<usize>>,
}

impl PinCosts {
    /// The size of all spaces.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.spaces.iter().sum()
    }
}

/// Names a pin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PinId {
    /// The group whose state is pinned.
    pub group: GroupId,
    /// What the replica must know about the pin after a restart.
    pub label: Bytes,
}
