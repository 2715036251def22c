//! The progress of all peers in the current epoch.
//!
//! The jobs that need no other state extend [`Peers`] in their own files: [`super::quorum`], [`super::retention`],
//! [`super::snapshots`], [`super::full_disks`] and a part of [`super::membership`].

use super::progress::PeerProgress;
use crate::contract::{Effect, PeerStatus};
use crate::ordered::local::LocalState;
use fulcrum_types::{Member, Mono, NodeId, Now};
use std::collections::BTreeMap;
use std::time::Duration;

/// What the primary knows about each other node of the group.
#[derive(Clone, Debug)]
pub(crate) struct Peers(BTreeMap<NodeId, PeerProgress>);

impl Peers {
    /// Each peer starts with a probe at the next entry, because the primary does not know its log yet.
    pub(super) fn new(local: &LocalState, now: Mono) -> Self {
        let next = local.log().last().index.next();
        Self(local.peers().map(|node| (node, PeerProgress::new(node, next, now))).collect())
    }

    /// Drops the peers that have left the group, adds the new ones, and sends the configuration to all.
    pub(super) fn reconfigure(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        let nodes: Vec<NodeId> = local.peers().collect();
        for (_, removed) in self.0.extract_if(.., |node, _| !nodes.contains(node)) {
            removed.release_snapshot(effects);
        }

        let next = local.log().last().index.next();
        for node in nodes {
            let peer = self.0.entry(node).or_insert_with(|| PeerProgress::new(node, next, now.mono));
            peer.send_configuration(local, now, effects);
        }
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&PeerProgress> {
        self.0.get(&node)
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut PeerProgress> {
        self.0.get_mut(&node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PeerProgress> + Clone {
        self.0.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PeerProgress> {
        self.0.values_mut()
    }

    pub(super) fn into_progress(self) -> impl Iterator<Item = PeerProgress> {
        self.0.into_values()
    }

    /// The progress of another member. None unless its node has answered with the member's data id.
    pub(super) fn progress_of(&self, member: Member) -> Option<&PeerProgress> {
        self.get(member.node).filter(|peer| peer.member() == Some(member))
    }

    /// The peers that the in-sync set lists with their current data ids.
    pub(super) fn backups(&self, local: &LocalState) -> impl Iterator<Item = &PeerProgress> {
        self.iter().filter(|peer| peer.is_member(local))
    }

    /// The round-trip time to the farthest member that answers. All backups get this time, so that their promises end
    /// together and they campaign in the order of their ranks.
    pub(crate) fn longest_round_trip(&self, local: &LocalState, now: Mono) -> Duration {
        self.iter()
            .filter(|peer| local.configuration().is_in_sync(peer.node) && peer.is_reachable(now, local.options()))
            .map(PeerProgress::round_trip)
            .max()
            .unwrap_or_default()
    }

    pub(super) fn reset_timers(&mut self, now: Mono) {
        for peer in self.iter_mut() {
            peer.reset_timers(now);
        }
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    pub(crate) fn suspended(&self, local: &LocalState) -> Vec<NodeId> {
        self.iter().filter(|peer| peer.is_suspended(local)).map(|peer| peer.node).collect()
    }

    pub(crate) fn status(&self, local: &LocalState, now: Mono) -> Vec<PeerStatus> {
        self.iter().map(|peer| peer.status(local, now)).collect()
    }
}
