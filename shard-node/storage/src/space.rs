//! The ordered maps of a node.

use serde::{Deserialize, Serialize};
use std::fmt;

/// One of a node's ordered maps. All groups share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Space {
    /// Metadata of a group: hard state, generation, and the extent of its log.
    Meta,
    /// Log entries.
    Log,
    /// State produced by applying log entries.
    State,
    /// Entries that a failover lost.
    Certificates,
    /// Annotations of log entries.
    Annotations,
}

impl Space {
    /// All spaces.
    pub const ALL: [Space; 5] = [Space::Meta, Space::Log, Space::State, Space::Certificates, Space::Annotations];
    /// The spaces whose keys are log indexes. They grow at one end, and are cleared from the other.
    pub(super) const SEQUENTIAL: [Space; 2] = [Space::Log, Space::Annotations];

    pub(super) fn is_sequential(self) -> bool {
        Self::SEQUENTIAL.contains(&self)
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Space::Meta => "metadata",
            Space::Log => "log",
            Space::State => "state",
            Space::Certificates => "loss certificates",
            Space::Annotations => "log annotations",
        })
    }
}
