//! The ordered maps of a node.

use serde::{Deserialize, Serialize};

/// One of a node's ordered maps. All groups share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Space {
    /// Metadata of a group: hard state, generation, base of its log, and annotations of its entries.
    Meta,
    /// Log entries.
    Log,
    /// State produced by applying log entries.
    State,
    /// Entries that a failover lost.
    Certificates,
}

impl Space {
    /// All spaces.
    pub const ALL: [Space; 4] = [Space::Meta, Space::Log, Space::State, Space::Certificates];
}
