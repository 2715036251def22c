//! Brings a group to the active cluster version, through an entry of its log.
//!
//! The primary compares the group's version with the cluster map at every tick. A new group, a new primary and a group
//! that has lost the entry therefore need no special case. A primary with an old map only delays the upgrade.

use super::KeyValueService;
use crate::context::NodeContext;
use fulcrum_types::{Command, Mono};
use std::time::Duration;

/// Time between two attempts.
const PROPOSE_EVERY: Duration = Duration::from_secs(1);

impl KeyValueService {
    pub(super) fn tick_upgrade(&mut self, node: &mut NodeContext, now: Mono) {
        let active = node.map.as_ref().map(|map| map.cluster_version);
        let Some(version) = active.filter(|active| *active > self.machine.cluster_version()) else { return };
        if self.log.is_primary() && self.log.last_status().ready && now >= self.next_upgrade {
            self.next_upgrade = now + PROPOSE_EVERY;
            self.propose_own(node, &Command::Upgrade(version));
        }
    }
}
