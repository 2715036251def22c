//! A leaderless replica's part in the splits of its group. [`crate::splits`] decides when to seal and to fork.
//!
//! 1. The replica *seals*: it stops serving the child's slots. A peer's message can also bring the seal.
//! 2. It *forks* its state, once it has the writes of all peers.
//! 3. It drops the child's keys, once the cluster map has the decision.
//!
//! [`ownership`](super::ownership) has the state of these steps, and their guarantees.

use super::LeaderlessService;
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::Seal;
use fulcrum_replication::leaderless::{Clock, PeerTimes};
use fulcrum_storage::{KeptSlots, LogBase};
use fulcrum_types::{GroupId, Index, LogPosition, Mono, NodeId, Now, RequestError, SlotSet, SplitPlan};

/// Step 1: the seal.
impl LeaderlessService {
    /// Whether the replica could seal and fork now, without a long pause for its clients.
    pub(crate) fn may_split(&self) -> bool {
        self.is_stable() && self.core.has_caught_up() && self.disk_healthy && !self.is_stopping
    }

    /// Whether this replica seals first, and asks for the decision.
    pub(crate) fn leads_split(&self, node: &NodeContext) -> bool {
        self.placed_replicas(node).first() == Some(&node.io.node)
    }

    /// Stops serving the slots of `plan`, which must be in the node's map. The fork makes the seal durable.
    pub(crate) fn seal(&mut self, node: &mut NodeContext, plan: SplitPlan) {
        debug_assert!(node.map.as_ref().is_some_and(|map| map.is_planned(plan.child)), "a seal needs a plan");
        if self.sealed_plan().is_none() {
            self.raise_seal(node, Seal { map_version: node.map_version(), child: plan.child, ..Seal::default() });
        }
    }

    /// The split in the node's map, if this replica has sealed it.
    pub(crate) fn sealed_plan(&self) -> Option<&SplitPlan> {
        self.ownership.sealed_plan()
    }

    /// Whether a seal stops any slots, even if the node's map lacks its plan.
    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed_plan().is_some() || self.ownership.has_outdated_map()
    }

    /// Handles the seal in a peer's message.
    pub(super) fn learn_seal(&mut self, node: &mut NodeContext, seal: Seal) {
        // After a restart, the disk can be a copy from before a fork that the split has used.
        if self.ownership.awaited_fork().is_some_and(|child| !node.forks.contains(child)) {
            self.ownership.forget_awaited_fork();
            self.ownership.save(&mut node.io.store, &self.storage);
        }
        if seal.dropped > self.ownership.seal().dropped {
            self.ownership.note_dropped(seal.dropped);
            self.ownership.save(&mut node.io.store, &self.storage);
        }
        self.raise_seal(node, seal);
    }

    fn raise_seal(&mut self, node: &mut NodeContext, seal: Seal) {
        // Dropped keys do not make a seal later.
        let seal = Seal { dropped: self.ownership.seal().dropped, ..seal };
        if seal <= self.ownership.seal() {
            return;
        }
        let awaits_fork = node.forks.contains(seal.child) && self.is_stable();
        self.ownership.raise_seal(seal, awaits_fork);
        self.ownership.save(&mut node.io.store, &self.storage);
        self.update_slots(node);

        // The forks have not waited for this replica, so they can lack the writes that it has in flight.
        if self.ownership.has_outdated_map() || !self.placed_replicas(node).contains(&node.io.node) {
            self.give_up(node, &RequestError::NotReady);
        }
    }

    /// Whether the replica serves, all replicas are members, and no removal is open.
    fn is_stable(&self) -> bool {
        self.core.is_stable_in(self.membership.configuration().version)
    }

    pub(super) fn placed_replicas<'a>(&self, node: &'a NodeContext) -> &'a [NodeId] {
        node.map.as_ref().map_or(&[], |map| map.replicas(self.id))
    }
}

/// Step 2: the fork.
impl LeaderlessService {
    /// The writes that a fork would have now. `None` if the replica must not fork.
    pub(crate) fn sealed_clock(&self, node: &NodeContext) -> Option<&Clock> {
        let configuration = self.membership.configuration();
        let placed = self.placed_replicas(node);
        let are_members_placed = placed.len() == configuration.in_sync.len()
            && placed.iter().all(|replica| configuration.is_in_sync(*replica));
        (self.sealed_plan().is_some() && self.is_stable() && are_members_placed).then(|| self.core.clock())
    }

    /// Asks the peers at once for the writes that this replica lacks.
    pub(crate) fn hurry_repair(&mut self, now: Mono) {
        self.core.hurry_repair(now);
    }

    /// Forks the state. It lists the members with their data ids and their timeline, so the child keeps both.
    pub(crate) fn fork(&mut self, node: &mut NodeContext, now: Now, child: GroupId) -> Result<(), ReplicaFault> {
        assert!(self.sealed_plan().is_some(), "a fork without a seal would miss later writes");
        debug_assert!(self.is_stable(), "the members must not change during a fork");
        self.flush(node, now)?;
        let position = LogPosition { epoch: self.membership.configuration().epoch, index: Index::ZERO };
        node.forks.set_data_id(child, self.membership.data());
        node.forks.begin(&mut node.io.store, &self.storage, child, LogBase { position, ..LogBase::default() }, &[]);
        Ok(())
    }

    /// Flushes the state. Returns whether a late fork of it would have the keys of `slots`, which went to `child`.
    pub(crate) fn prepare_late_fork(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        child: GroupId,
        slots: &SlotSet,
    ) -> Result<bool, ReplicaFault> {
        debug_assert!(node.forks.is_late_source(self.id), "the source of a late fork must keep its keys");
        self.flush(node, now)?;
        Ok(self.ownership.allows_late_fork(child, slots) && self.has_writes())
    }

    fn has_writes(&self) -> bool {
        *self.core.clock() != Clock::default()
    }

    /// What the replica knows about the time of its peers, for [`Self::serve_fork`] of its child.
    pub(crate) fn peer_times(&self) -> PeerTimes {
        self.core.peer_times()
    }

    /// Lets a child serve at once. This incarnation must have forked it.
    pub(crate) fn serve_fork(&mut self, times: PeerTimes) {
        self.core.serve_fork(times);
    }
}

/// Step 3: the decision.
impl LeaderlessService {
    /// Drops the keys that a new map has given to another group. A flush must follow.
    pub(super) fn follow_map(&mut self, node: &mut NodeContext) {
        // A pending late fork still needs the keys.
        if node.forks.is_late_source(self.id) {
            return self.update_slots(node);
        }
        if !self.ownership.take_new_map() {
            return;
        }

        if self.ownership.keeps_orphaned_slots() && self.keyspace.scaling.has_split(self.id) {
            self.drop_orphaned_keys(node);
        }
        self.update_slots(node);
    }

    fn drop_orphaned_keys(&mut self, node: &mut NodeContext) {
        let slots = self.ownership.drop_orphaned_slots();
        let partitioning = self.keyspace.options.partitioning();
        self.records.retain_slots(&mut node.io.store, KeptSlots { partitioning, slots });
        self.ownership.note_dropped(newest_child(&self.keyspace, self.id).unwrap_or_default());

        // An old disk has missed the seal. Peers that copy its clock must not make late forks afterwards.
        if self.has_writes()
            && let Some(child) = newest_child(&self.keyspace, self.id)
        {
            self.ownership.note_decided(child);
        }
        self.ownership.save(&mut node.io.store, &self.storage);
    }

    fn update_slots(&mut self, node: &NodeContext) {
        self.ownership.compare_with_map(node.map_version());
        self.core.set_slots(self.ownership.slots());
    }
}

fn newest_child(keyspace: &Keyspace, group: GroupId) -> Option<GroupId> {
    keyspace.scaling.parents.iter().rfind(|(_, parent)| **parent == group).map(|(child, _)| *child)
}

/// The first ancestor of a group, or the group itself if no split has created it.
pub(super) fn root_of(keyspace: &Keyspace, mut group: GroupId) -> GroupId {
    while let Some(parent) = keyspace.scaling.parents.get(&group).filter(|parent| **parent < group) {
        group = *parent;
    }
    group
}
