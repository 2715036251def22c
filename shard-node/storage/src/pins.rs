//! Pins: snapshots of a group's state that survive a restart. A backup of 100 GB outlasts a rolling restart.
//!
//! A pin shares the tables of its group. `maintenance` writes the changes that were only in memory as one more table,
//! and lists the pin in the manifest. It does so before the next checkpoint. After a crash, a replica therefore either
//! finds the pin, or applies the entry that created it again.

use super::batch::Batch;
use super::tables::Trees;
use bytes::Bytes;
use fulcrum_types::GroupId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Names a pin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PinId {
    /// The group whose state is pinned.
    pub group: GroupId,
    /// What the replica must know about the pin after a restart.
    pub label: Bytes,
}

/// The state that a pin holds.
#[derive(Clone)]
pub(super) struct Pin {
    /// The changes above `trees`, newest first. Empty once the pin is durable.
    pub(super) layers: Vec<Arc<Batch>>,
    pub(super) trees: Trees,
}

impl Pin {
    pub(super) fn durable(trees: &Trees) -> Self {
        Self { layers: Vec::new(), trees: trees.clone() }
    }
}
