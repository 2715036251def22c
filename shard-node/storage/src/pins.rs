//! Pins: states of a group that survive a restart. A backup of 100 GB outlasts a rolling restart.

use bytes::Bytes;
use fulcrum_types::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Whether a backend has the memory and the write budget for more pins of snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinRoom {
    /// There is room for more.
    Ample,
    /// There is room only for pins that are already promised. Others wait until older ones are written or released.
    Scarce,
    /// There is no room for any further pin.
    LacksMemory,
}

/// Disk space that one pin holds, or several pins together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldSpace {
    /// What the release of all these pins would free.
    pub bytes: u64,
    /// False for changes in memory, which will take the space when their pin is due.
    pub is_written: bool,
}

/// What the pins cost beyond the live data.
#[derive(Debug, Default)]
pub struct PinCosts {
    /// It includes the space of released pins until that is free.
    pub spaces: Vec<HeldSpace>,
    /// The positions in `spaces` that each pin holds. Pins without a cost are absent.
    pub by_pin: BTreeMap<PinId, Vec<usize>>,
}

impl PinCosts {
    /// The size of the spaces that the disk already lacks.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.spaces.iter().filter(|space| space.is_written).map(|space| space.bytes).sum()
    }

    /// Adds a pin that holds some of the known spaces, and one of its own.
    pub(super) fn add(&mut self, id: PinId, mut spaces: Vec<usize>, own: HeldSpace) {
        if own.bytes > 0 {
            spaces.push(self.spaces.len());
            self.spaces.push(own);
        }
        if !spaces.is_empty() {
            self.by_pin.insert(id, spaces);
        }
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
