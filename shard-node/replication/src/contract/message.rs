//! Messages between the replicas of a group.

use super::body::Body;
use fulcrum_types::{BootId, ConfigVersion, DataId, Epoch};
use serde::{Deserialize, Serialize};

/// Header of every message. Identifies the sender's epoch, configuration, incarnation and data, so that outdated
/// messages can be recognised (rule "stale acknowledgements").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The sender's epoch.
    pub epoch: Epoch,
    /// Version of the newest configuration that the sender has accepted.
    pub version: ConfigVersion,
    /// Number of the last mode change in that configuration, or 0.
    pub mode_change: u64,
    /// The sender's incarnation.
    pub boot: BootId,
    /// Identity of the sender's data.
    pub data: DataId,
    /// The sender's wall clock, in milliseconds since the Unix epoch. The recipient uses it to keep replicated time
    /// close to real time and to detect a wrong clock (rule "replicated time").
    pub wall_ms: u64,
}

/// A message between two replicas of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Identifies the sender.
    pub header: Header,
    /// The content, which depends on the protocol.
    pub body: Body,
}
