//! Session tokens. A client carries one so that its reads never go backwards.

use crate::entry::LogPosition;
use crate::ids::{GroupId, MapVersion};
use std::collections::BTreeMap;

/// The newest position that a client has seen in each group, and the newest cluster map version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionToken {
    /// Newest cluster map version seen. A router with an older map refreshes its map before it serves the request.
    pub map_version: MapVersion,
    /// Newest position seen in each group, with the epoch of that entry.
    pub groups: BTreeMap<GroupId, LogPosition>,
}

impl SessionToken {
    /// Stores a position if it is newer than the known one.
    pub fn observe(&mut self, group: GroupId, position: LogPosition) {
        let known = self.groups.entry(group).or_default();
        if (position.epoch, position.index) > (known.epoch, known.index) {
            *known = position;
        }
    }

    /// Merges the positions and the map version of another token.
    pub fn merge(&mut self, other: &SessionToken) {
        self.map_version = self.map_version.max(other.map_version);
        for (group, position) in &other.groups {
            self.observe(*group, *position);
        }
    }
}
