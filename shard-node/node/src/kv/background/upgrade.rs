//! Brings a group to the active cluster version, through an entry of its log.
//!
//! The primary compares the group's version with the cluster map at every tick. A new primary and a group that has
//! lost the entry therefore need no special case. A primary with an old map only delays the upgrade.

use crate::context::NodeContext;
use crate::kv::replica::LocalReplica;
use crate::kv::requests::Writes;
use fulcrum_types::{Command, Mono};
use std::time::Duration;

/// Time between two attempts.
const PROPOSE_EVERY: Duration = Duration::from_secs(1);

/// Proposes the upgrades of a group.
#[derive(Default)]
pub(crate) struct UpgradeProposer {
    /// The earliest time of the next attempt.
    next_upgrade: Mono,
}

impl UpgradeProposer {
    /// Proposes an upgrade if the cluster map has a newer version than the group.
    pub(crate) fn tick(&mut self, replica: &LocalReplica, writes: &mut Writes, node: &mut NodeContext, now: Mono) {
        let Some(map) = &node.map else { return };
        let version = map.cluster_version;
        let is_outdated = replica.machine.cluster_version() < version;
        let may_propose = replica.log.is_primary() && replica.log.last_status().ready && now >= self.next_upgrade;

        if is_outdated && may_propose {
            self.next_upgrade = now + PROPOSE_EVERY;
            writes.queue_own(node, &Command::Upgrade(version));
        }
    }
}
