//! A leaderless replica's part in the splits of its group. `node/splits.rs` decides when to seal and to fork.
//!
//! **Guarantees.** Once a replica has forked, no replica of the parent serves the child's slots, unless the cluster map
//! has aborted the split. That includes replicas that restart with an outdated map, or with an empty disk.
//!
//! **Protocol.** A replica stores the group's last [`Seal`], and names it in each message. A new replica thus has the
//! seal before it has any data. The node's cluster map gives the seal its meaning:
//!
//! | the map | the replica serves |
//! | --- | --- |
//! | is older than the plan | nothing |
//! | has the plan | the parent's half |
//! | has decided or aborted the split | the slots in the map, and drops the keys of all others |

use super::LeaderlessService;
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::Header;
use fulcrum_replication::leaderless::{Clock, PeerTimes, Slots};
use fulcrum_storage::{GroupStore, KeptSlots, LogBase, Reader, Space, StateKind, Store, state_key};
use fulcrum_types::{
    ConfigVersion, Epoch, GroupId, Index, LogPosition, MapVersion, Mono, NodeId, Now, RequestError, SlotSet, SplitPlan,
    codec,
};
use serde::{Deserialize, Serialize};

/// Names a split whose slots a replica has stopped serving. The seal of a later split is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Seal {
    /// A cluster map that has the plan.
    map_version: MapVersion,
    child: GroupId,
}

/// The record of the kind [`StateKind::Slots`].
#[derive(Serialize, Deserialize)]
struct SplitRecord {
    seal: Seal,
    /// The slots whose objects the store keeps.
    kept: SlotSet,
    /// The sealed split needs this replica's fork, so no peer that it has heard before that fork has dropped any key.
    awaits_fork: bool,
}

/// What a replica knows about the splits of its group.
pub(super) struct Splits {
    record: SplitRecord,
    /// The node's map is older than the plan of the seal.
    has_outdated_map: bool,
    /// [`LeaderlessService::follow_map`] has not seen the node's map yet.
    has_new_map: bool,
}

impl Splits {
    pub(super) fn open(store: &Store, storage: &GroupStore) -> Result<Self, ReplicaFault> {
        let damaged = |error| ReplicaFault::Damaged(format!("{}: record of its splits: {error}", storage.group()));
        let record = match store.get(Space::State, &record_key(storage))? {
            Some(bytes) => codec::decode(&bytes).map_err(damaged)?,
            None => SplitRecord { seal: Seal::default(), kept: SlotSet::ALL, awaits_fork: false },
        };
        Ok(Self { record, has_outdated_map: false, has_new_map: true })
    }

    pub(super) fn has_outdated_map(&self) -> bool {
        self.has_outdated_map
    }

    /// The header of a message. The core needs neither its version nor its epoch, so these carry the seal.
    pub(super) fn header(&self) -> Header {
        let Seal { map_version, child } = self.record.seal;
        Header { version: ConfigVersion(map_version.0), epoch: Epoch(child.0), ..Header::default() }
    }
}

/// The steps of a split.
impl LeaderlessService {
    pub(crate) fn may_split(&self) -> bool {
        self.is_stable() && self.core.has_caught_up() && self.disk_healthy && !self.is_stopping
    }

    pub(crate) fn leads_split(&self, node: &NodeContext) -> bool {
        self.placed_replicas(node).first() == Some(&node.io.node)
    }

    /// Stops serving the slots of `plan`, which must be in the node's map. The fork makes the seal durable.
    pub(crate) fn seal(&mut self, node: &mut NodeContext, plan: SplitPlan) {
        if self.sealed_plan().is_none() {
            self.raise_seal(node, Seal { map_version: node.map_version(), child: plan.child });
        }
    }

    /// The split in the node's map, if this replica has sealed it.
    pub(crate) fn sealed_plan(&self) -> Option<&SplitPlan> {
        self.keyspace.scaling.plans.get(&self.id).filter(|plan| plan.child == self.splits.record.seal.child)
    }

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
        self.flush(node, now)?;
        let position = LogPosition { epoch: self.membership.configuration().epoch, index: Index::ZERO };
        node.forks.set_data_id(child, self.membership.data());
        node.forks.begin(&mut node.io.store, &self.storage, child, LogBase { position, ..LogBase::default() }, &[]);
        Ok(())
    }

    /// Flushes the state. Returns whether it has the keys of `slots` from before the decision for `child`. Later,
    /// the clock can list writes whose objects a peer had dropped.
    pub(crate) fn prepare_late_fork(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        child: GroupId,
        slots: &SlotSet,
    ) -> Result<bool, ReplicaFault> {
        self.flush(node, now)?;
        let SplitRecord { seal, kept, awaits_fork } = &self.splits.record;
        let predates_decision = seal.child < child || (seal.child == child && *awaits_fork);
        Ok(predates_decision && slots.is_subset(kept) && self.has_writes())
    }

    fn has_writes(&self) -> bool {
        *self.core.clock() != Clock::default()
    }

    pub(crate) fn peer_times(&self) -> PeerTimes {
        self.core.peer_times()
    }

    /// Lets a child serve at once. This incarnation must have forked it.
    pub(crate) fn serve_fork(&mut self, times: PeerTimes) {
        self.core.serve_fork(times);
    }

    fn is_stable(&self) -> bool {
        self.core.is_stable_in(self.membership.configuration().version)
    }

    pub(super) fn placed_replicas<'a>(&self, node: &'a NodeContext) -> &'a [NodeId] {
        node.map.as_ref().map_or(&[], |map| map.replicas(self.id))
    }
}

/// The slots that the replica serves and keeps.
impl LeaderlessService {
    /// Takes the seal from the header of a peer's message.
    pub(super) fn learn_seal(&mut self, node: &mut NodeContext, header: &Header) {
        // After a restart, the disk can be a copy from before a fork that the split has used.
        if self.splits.record.awaits_fork && !node.forks.contains(self.splits.record.seal.child) {
            self.splits.record.awaits_fork = false;
            self.store_splits(node);
        }
        self.raise_seal(node, Seal { map_version: MapVersion(header.version.0), child: GroupId(header.epoch.0) });
    }

    fn raise_seal(&mut self, node: &mut NodeContext, seal: Seal) {
        if seal <= self.splits.record.seal {
            return;
        }
        self.splits.record.seal = seal;
        self.splits.record.awaits_fork = node.forks.contains(seal.child) && self.is_stable();
        self.store_splits(node);
        self.compare_seal_with_map(node);

        // The forks have not waited for this replica, so they can lack the writes that it has in flight.
        if self.splits.has_outdated_map || !self.placed_replicas(node).contains(&node.io.node) {
            self.give_up(node, &RequestError::NotReady);
        }
    }

    pub(super) fn note_new_map(&mut self) {
        self.splits.has_new_map = true;
        self.update_slots();
    }

    /// Drops the keys that a new map has given to another group. A flush must follow.
    pub(super) fn follow_map(&mut self, node: &mut NodeContext) {
        if node.forks.is_late_source(self.id) {
            return self.compare_seal_with_map(node);
        }
        if !std::mem::take(&mut self.splits.has_new_map) {
            return;
        }

        let slots = self.splits.record.kept & self.mapped_slots;
        if slots != self.splits.record.kept && self.keyspace.scaling.has_split(self.id) {
            let partitioning = self.keyspace.options.partitioning();
            self.records.retain_slots(&mut node.io.store, KeptSlots { partitioning, slots });
            self.splits.record.kept = slots;

            // An old disk has missed the seal. Peers that copy its clock must not make late forks afterwards.
            let newest = self.keyspace.scaling.parents.iter().rfind(|(_, parent)| **parent == self.id);
            if let Some((child, _)) = newest.filter(|_| self.has_writes()) {
                self.splits.record.seal.child = self.splits.record.seal.child.max(*child);
            }
            self.store_splits(node);
        }
        self.compare_seal_with_map(node);
    }

    fn compare_seal_with_map(&mut self, node: &NodeContext) {
        let is_older = node.map_version() < self.splits.record.seal.map_version;
        self.splits.has_outdated_map = is_older && self.sealed_plan().is_none();
        self.update_slots();
    }

    fn update_slots(&mut self) {
        let sealed = match self.sealed_plan() {
            Some(plan) => plan.slots,
            None if self.splits.has_outdated_map => SlotSet::ALL,
            None => SlotSet::default(),
        };
        let kept = self.splits.record.kept;
        self.served_slots = (self.mapped_slots & kept) - sealed;
        self.core.set_slots(Slots { kept, served: self.served_slots, is_splitting: !sealed.is_empty() });
    }

    fn store_splits(&self, node: &mut NodeContext) {
        node.io.store.put(Space::State, record_key(&self.storage), codec::encode(&self.splits.record));
    }
}

/// The first ancestor of a group, or the group itself if no split has created it.
pub(super) fn root_of(keyspace: &Keyspace, mut group: GroupId) -> GroupId {
    while let Some(parent) = keyspace.scaling.parents.get(&group).filter(|parent| **parent < group) {
        group = *parent;
    }
    group
}

fn record_key(storage: &GroupStore) -> Bytes {
    state_key(storage.group(), storage.generation(), StateKind::Slots, &[])
}

#[cfg(test)]
mod tests {
    use super::SplitRecord;
    use fulcrum_test_support::encodings::Encodings;

    #[test]
    fn the_record_matches_the_golden_file() {
        let encodings = Encodings::default().with::<SplitRecord>("SplitRecord");
        encodings.assert_golden(env!("CARGO_MANIFEST_DIR"), "leaderless-splits");
    }
}
