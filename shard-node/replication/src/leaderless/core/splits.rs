//! The core's part in a split. The runner seals the child's slots, and forks the store of each replica.
//!
//! The replicas fork at different moments, while the parent's other keys are written. To the child, that looks like a
//! crash in which each replica has lost its last writes. Repair and retirement handle that, under two conditions:
//!
//! - Each fork has all writes that any replica had at its seal. These include all acknowledged writes of the child.
//! - No replica raises its floor or retires actors after its seal. An earlier fork could lack those writes.
//!
//! Both halves still list the writes of orphaned keys in their clocks, but store no objects for them.

use super::Core;
use crate::leaderless::contract::Slots;
use crate::leaderless::peer::Reading;
use fulcrum_types::{ConfigVersion, DataSize, Mono, NodeId};

/// What a replica knows about the wall clocks of its peers. It is valid only within one process.
#[derive(Debug)]
pub struct PeerTimes(Vec<(NodeId, Reading)>);

impl Core {
    /// Follows a step of a split. The store must hide orphaned objects from the same flush on.
    pub fn set_slots(&mut self, slots: Slots) {
        if slots.kept != self.replica.slots.kept {
            self.replica.state.retain_totals(&slots.kept);
        }
        self.replica.slots = slots;
    }

    /// Whether the replica is ready in the configuration `version`, and no replica is joining or leaving.
    #[must_use]
    pub fn is_stable_in(&self, version: ConfigVersion) -> bool {
        let state = &self.replica.state;
        let membership = &state.membership;
        let are_all_members = membership.in_sync.len() == membership.replicas.len()
            && membership.replicas.iter().all(|node| membership.is_in_sync(*node));
        let is_serving = state.ready && !self.needs_forced_start();
        is_serving && membership.version == version && are_all_members && !state.has_open_removal()
    }

    /// Whether the replica reaches all peers, and lacks at most their latest writes.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        let peers = &self.replica.peers;
        let is_followed = |node: &NodeId| peers.is_reachable(*node) && peers.covered_report(*node).is_some();
        let is_repairing = self.transfer_growth().is_some() || self.replica.state.has_unlisted;
        !is_repairing && peers.configured().iter().all(is_followed)
    }

    /// Looks for missing writes now, instead of in the next round of repair.
    pub fn hurry_repair(&mut self, now: Mono) {
        self.start_probe_round(now);
    }

    /// The readings that [`Self::serve_fork`] needs.
    #[must_use]
    pub fn peer_times(&self) -> PeerTimes {
        let peers = &self.replica.peers;
        let reading = |node: &NodeId| Some((*node, peers.get(*node)?.wall_clock()?));
        PeerTimes(peers.configured().iter().filter_map(reading).collect())
    }

    /// Lets a fork of this process serve without waiting for its peers. It cannot be an old copy of a disk, and the
    /// readings of its parent correct a wrong wall clock.
    pub fn serve_fork(&mut self, times: PeerTimes) {
        for (node, reading) in times.0 {
            self.replica.peers.entry(node).inherit_wall_clock(reading);
        }
        self.replica.state.stop_resuming();
    }

    /// Forgets the configuration of a fork that was made after its split. It can be newer than that of the child.
    pub fn forget_membership(&mut self, now: Mono) {
        let replica = &mut self.replica;
        replica.state.forget_membership();
        replica.peers.configure(now, replica.options.node, &replica.state);
    }

    /// The size of the largest slot, which no split can divide.
    #[must_use]
    pub fn largest_slot(&self) -> DataSize {
        self.replica.state.largest_slot()
    }
}
