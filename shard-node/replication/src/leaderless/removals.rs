//! The removals that some members may not know about. Writes wait for them by rule 4 of the module `quorums`.
//!
//! A replica cannot find all removals in its own configurations, because it can be new or skip some. Each replica
//! therefore stores what it knows, and sends that in every header. A removed member has served reads only if N - W + 1
//! members knew about its admission. Each write quorum has one of them, or a replica that has heard from one.
//!
//! A configuration is *confirmed* once all its members have stored it. That ends all earlier removals.

use super::membership::Membership;
use fulcrum_types::{ConfigVersion, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The two configurations between which a member was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Removal {
    present_in: ConfigVersion,
    absent_in: ConfigVersion,
}

/// What a replica knows about the removals of members. No version in it is newer than the replica's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Removals {
    confirmed: ConfigVersion,
    /// The last removal of each node after the confirmed configuration.
    pending: BTreeMap<NodeId, Removal>,
    /// The configurations that members and removed members have on their disks. Empty while no removal is pending.
    stored: BTreeMap<NodeId, ConfigVersion>,
}

impl Removals {
    pub fn are_confirmed(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether a node was removed, and may not know that.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.pending.get(&node).is_some_and(|removal| !self.has_stored(node, removal.absent_in))
    }

    /// Finds at least `size` nodes that may still share a configuration from before a removal. One must be a member,
    /// because removed nodes can be gone for good.
    pub fn outdated_quorum(&self, membership: &Membership, size: usize) -> Option<BTreeSet<NodeId>> {
        self.pending.values().find_map(|removal| {
            let members = membership.in_sync.iter().map(|member| member.node);
            let removed_since = self.pending.iter().filter(|(_, other)| other.absent_in >= removal.absent_in);
            let mut unaware: BTreeSet<NodeId> = members.chain(removed_since.map(|(node, _)| *node)).collect();
            unaware.retain(|node| !self.has_stored(*node, removal.absent_in));

            let has_member = unaware.iter().any(|node| membership.is_in_sync(*node));
            (has_member && unaware.len() >= size).then_some(unaware)
        })
    }

    /// Adds the members of `old` that `new` lacks.
    pub fn add_change(&mut self, old: &Membership, new: &Membership, replication_factor: usize) {
        let mut removed: Vec<NodeId> = old.in_sync.iter().map(|member| member.node).collect();
        removed.retain(|node| !new.is_in_sync(*node));

        // The founders of a group serve before any peer knows about their admission.
        if old.in_sync.len() < replication_factor {
            removed.extend(old.replicas.iter().filter(|node| !new.contains(**node)));
        }
        for node in removed {
            self.add(node, Removal { present_in: old.version, absent_in: new.version });
        }
    }

    /// Adds what a peer knows.
    pub fn merge(&mut self, other: &Self) {
        self.confirmed = self.confirmed.max(other.confirmed);
        for (node, removal) in &other.pending {
            self.add(*node, *removal);
        }
        for (node, version) in &other.stored {
            self.record_stored(*node, *version);
        }
    }

    pub fn record_stored(&mut self, node: NodeId, version: ConfigVersion) {
        if !self.are_confirmed() && !self.has_stored(node, version) {
            self.stored.insert(node, version);
        }
    }

    /// Confirms the current configuration if possible, and forgets what no longer matters.
    pub fn settle(&mut self, membership: &Membership) {
        let members = &membership.in_sync;
        if !members.is_empty() && members.iter().all(|member| self.has_stored(member.node, membership.version)) {
            self.confirmed = membership.version;
        }

        // If a node was still a member in the confirmed configuration, the other members record its removal.
        self.pending.retain(|_, removal| removal.present_in >= self.confirmed);
        let pending = &self.pending;
        self.stored
            .retain(|node, _| pending.contains_key(node) || (!pending.is_empty() && membership.is_in_sync(*node)));
    }

    /// Keeps the later of two removals of a node, or the narrower bounds of the same one.
    fn add(&mut self, node: NodeId, new: Removal) {
        let known = self.pending.entry(node).or_insert(new);
        if new.present_in >= known.absent_in {
            *known = new;
        } else if new.absent_in > known.present_in {
            known.present_in = known.present_in.max(new.present_in);
            known.absent_in = known.absent_in.min(new.absent_in);
        }
    }

    fn has_stored(&self, node: NodeId, version: ConfigVersion) -> bool {
        self.stored.get(&node).is_some_and(|stored| *stored >= version)
    }
}
