//! The ordered maps of a node.

use serde::{Deserialize, Serialize};

/// One of a node's ordered maps. All groups share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display)]
pub enum Space {
    /// Metadata of a group: hard state, generation, and the extent of its log.
    #[strum(to_string = "metadata")]
    Meta,
    /// Log entries.
    #[strum(to_string = "log")]
    Log,
    /// State produced by applying log entries.
    #[strum(to_string = "state")]
    State,
    /// Entries that a failover lost.
    #[strum(to_string = "loss certificates")]
    Certificates,
    /// Annotations of log entries.
    #[strum(to_string = "log annotations")]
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
