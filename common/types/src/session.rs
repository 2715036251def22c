//! Session tokens. A client carries one so that its reads never go backwards.

use crate::causal::VersionVector;
use crate::entry::LogPosition;
use crate::ids::{GroupId, MapVersion};
use crate::receipt::Receipt;
use std::collections::BTreeMap;

/// The newest position that a client has seen in each group, and the newest cluster map version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionToken {
    /// Newest cluster map version seen. A router with an older map refreshes its map before it serves the request.
    pub map_version: MapVersion,
    /// Newest position seen in each group, with the epoch of that entry.
    pub groups: BTreeMap<GroupId, LogPosition>,
    /// The writes seen in each `leaderless` group.
    pub clocks: BTreeMap<GroupId, VersionVector>,
}

impl SessionToken {
    /// Stores a position if it is newer than the known one.
    pub fn observe(&mut self, group: GroupId, position: LogPosition) {
        let known = self.groups.entry(group).or_default();
        if (position.epoch, position.index) > (known.epoch, known.index) {
            *known = position;
        }
    }

    /// Adds writes that the client has seen in a `leaderless` group.
    pub fn observe_clock(&mut self, group: GroupId, clock: &VersionVector) {
        if !clock.is_empty() {
            self.clocks.entry(group).or_default().merge(clock);
        }
    }

    /// Stores what a response has seen: the cluster map version, and the position or the clock of its group.
    pub fn observe_receipt(&mut self, receipt: &Receipt) {
        self.map_version = self.map_version.max(receipt.map_version);
        match &receipt.quorum {
            Some(quorum) => self.observe_clock(receipt.group, &quorum.clock),
            None => self.observe(receipt.group, receipt.position()),
        }
    }

    /// Merges the positions, the clocks and the map version of another token.
    pub fn merge(&mut self, other: &SessionToken) {
        self.map_version = self.map_version.max(other.map_version);
        for (group, position) in &other.groups {
            self.observe(*group, *position);
        }
        for (group, clock) in &other.clocks {
            self.observe_clock(*group, clock);
        }
    }
}
