//! Which slots a leaderless replica serves, and which it keeps on its disk.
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
//! | has the plan | the parent's half, and eventual reads of the child's half until a peer has dropped its keys |
//! | has decided or aborted the split | the slots in the map, and drops the keys of all others |

use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::Seal;
use fulcrum_replication::leaderless::Slots;
use fulcrum_storage::{GroupStore, Reader, Space, StateKind, Store, state_key};
use fulcrum_types::{GroupId, MapVersion, SlotSet, SplitPlan, codec};
use serde::{Deserialize, Serialize};

/// The record of the kind [`StateKind::Slots`].
#[derive(Serialize, Deserialize)]
struct SplitRecord {
    seal: Seal,
    /// The slots whose objects the store keeps.
    kept: SlotSet,
    /// The sealed split needs this replica's fork, so no peer that it has heard before that fork has dropped any key.
    awaits_fork: bool,
}

impl Default for SplitRecord {
    fn default() -> Self {
        Self { seal: Seal::default(), kept: SlotSet::ALL, awaits_fork: false }
    }
}

/// The slots of a replica, according to its disk and the node's cluster map.
#[derive(Default)]
pub(super) struct Ownership {
    record: SplitRecord,
    /// The slots that the map assigns to the group.
    mapped: SlotSet,
    /// The split that the map plans for the group.
    plan: Option<SplitPlan>,
    /// The slots that are mapped, kept and not sealed.
    served: SlotSet,
    /// The map is older than the plan of the seal.
    has_outdated_map: bool,
    /// The map has changed since the last call of [`Self::take_new_map`].
    has_new_map: bool,
}

impl Ownership {
    /// Reads the record. Call [`Self::compare_with_map`] before the replica serves.
    pub(super) fn open(store: &Store, storage: &GroupStore, keyspace: &Keyspace) -> Result<Self, ReplicaFault> {
        let damaged = |error| ReplicaFault::Damaged(format!("{}: record of its splits: {error}", storage.group()));
        let record = match store.get(Space::State, &record_key(storage))? {
            Some(bytes) => codec::decode(&bytes).map_err(damaged)?,
            None => SplitRecord::default(),
        };
        let mut ownership = Self { record, ..Self::default() };
        ownership.set_keyspace(storage.group(), keyspace);
        Ok(ownership)
    }

    /// Stages the record in the open storage batch.
    pub(super) fn save(&self, store: &mut Store, storage: &GroupStore) {
        store.put(Space::State, record_key(storage), codec::encode(&self.record));
    }

    // ---- slots ----

    pub(super) fn mapped(&self) -> &SlotSet {
        &self.mapped
    }

    pub(super) fn served(&self) -> &SlotSet {
        &self.served
    }

    /// The slots that eventual reads may use. Once a peer has dropped the sealed keys, repair can remove them here too.
    pub(super) fn readable(&self) -> SlotSet {
        match self.sealed_plan() {
            Some(plan) if self.record.seal.dropped < plan.child => self.mapped & self.record.kept,
            _ => self.served,
        }
    }

    /// The slots in the form that the core needs.
    pub(super) fn slots(&self) -> Slots {
        Slots { kept: self.record.kept, served: self.served, is_splitting: !self.sealed().is_empty() }
    }

    fn sealed(&self) -> SlotSet {
        match self.sealed_plan() {
            Some(plan) => plan.slots,
            None if self.has_outdated_map => SlotSet::ALL,
            None => SlotSet::default(),
        }
    }

    fn update_served(&mut self) {
        self.served = (self.mapped & self.record.kept) - self.sealed();
    }

    // ---- the cluster map ----

    pub(super) fn set_keyspace(&mut self, group: GroupId, keyspace: &Keyspace) {
        self.mapped = keyspace.slots.set_of(group);
        self.plan = keyspace.scaling.plans.get(&group).copied();
        self.has_new_map = true;
        self.update_served();
    }

    pub(super) fn take_new_map(&mut self) -> bool {
        std::mem::take(&mut self.has_new_map)
    }

    /// Updates the served slots. Must follow each change of the seal or the map.
    pub(super) fn compare_with_map(&mut self, version: MapVersion) {
        self.has_outdated_map = version < self.record.seal.map_version && self.sealed_plan().is_none();
        self.update_served();
    }

    pub(super) fn has_outdated_map(&self) -> bool {
        self.has_outdated_map
    }

    /// Whether the store keeps slots that the map assigns to another group.
    pub(super) fn keeps_orphaned_slots(&self) -> bool {
        !self.record.kept.is_subset(&self.mapped)
    }

    /// Gives up those slots, and returns the remaining ones.
    pub(super) fn drop_orphaned_slots(&mut self) -> SlotSet {
        self.record.kept = self.record.kept & self.mapped;
        debug_assert!(self.served.is_subset(&self.record.kept), "a served slot must keep its keys");
        self.record.kept
    }

    // ---- the seal ----

    pub(super) fn seal(&self) -> Seal {
        self.record.seal
    }

    /// The split in the map, if the replica has sealed it.
    pub(super) fn sealed_plan(&self) -> Option<&SplitPlan> {
        self.plan.as_ref().filter(|plan| plan.child == self.record.seal.child)
    }

    /// Adopts a later seal. See [`SplitRecord::awaits_fork`].
    pub(super) fn raise_seal(&mut self, seal: Seal, awaits_fork: bool) {
        debug_assert!(seal > self.record.seal, "a seal must only grow");
        self.record.seal = seal;
        self.record.awaits_fork = awaits_fork;
    }

    /// Records that this replica or a peer has dropped the keys of `child`.
    pub(super) fn note_dropped(&mut self, child: GroupId) {
        self.record.seal.dropped = self.record.seal.dropped.max(child);
    }

    /// Records a decided split, whose seal an old disk has missed.
    pub(super) fn note_decided(&mut self, child: GroupId) {
        self.record.seal.child = self.record.seal.child.max(child);
    }

    /// The child of the sealed split, if that split needs this replica's fork.
    pub(super) fn awaited_fork(&self) -> Option<GroupId> {
        self.record.awaits_fork.then_some(self.record.seal.child)
    }

    pub(super) fn forget_awaited_fork(&mut self) {
        self.record.awaits_fork = false;
    }

    /// Whether the replica has the keys of `slots` from before the decision for `child`. Later, its clock can list
    /// writes whose objects a peer had dropped.
    pub(super) fn allows_late_fork(&self, child: GroupId, slots: &SlotSet) -> bool {
        let predates_decision = self.record.seal.child < child || self.awaited_fork() == Some(child);
        predates_decision && slots.is_subset(&self.record.kept)
    }
}

fn record_key(storage: &GroupStore) -> Bytes {
    state_key(storage.group(), storage.generation(), StateKind::Slots, &[])
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_test_support::encodings::Encodings;

    const CHILD: GroupId = GroupId(2);
    const SEAL: Seal = Seal { map_version: MapVersion(5), child: CHILD, dropped: GroupId::ZERO };

    fn half() -> SlotSet {
        SlotSet::ALL.iter().step_by(2).collect()
    }

    #[test]
    fn the_map_decides_which_slots_a_seal_stops() {
        let plan = SplitPlan { child: CHILD, slots: half() };
        let cases = [(4, None, SlotSet::default()), (4, Some(plan), SlotSet::ALL - half()), (6, None, SlotSet::ALL)];
        for (version, plan, served) in cases {
            let mut ownership = Ownership { mapped: SlotSet::ALL, plan, ..Ownership::default() };
            ownership.raise_seal(SEAL, false);
            ownership.compare_with_map(MapVersion(version));
            assert_eq!(*ownership.served(), served);
        }
    }

    #[test]
    fn a_sealed_replica_allows_a_late_fork_only_while_the_split_awaits_its_fork() {
        let mut ownership = Ownership::default();
        ownership.raise_seal(SEAL, true);
        assert!(ownership.allows_late_fork(CHILD, &half()));
        ownership.forget_awaited_fork();
        assert!(!ownership.allows_late_fork(CHILD, &half()));
    }

    #[test]
    fn a_missed_seal_prevents_the_late_forks_of_its_split_and_of_earlier_ones() {
        let mut ownership = Ownership::default();
        ownership.note_decided(GroupId(3));
        ownership.note_decided(GroupId(2));
        assert_eq!([2, 3, 4].map(|child| ownership.allows_late_fork(GroupId(child), &half())), [false, false, true]);
    }

    #[test]
    fn dropped_slots_allow_no_late_fork() {
        let mut ownership = Ownership { mapped: SlotSet::ALL - half(), ..Ownership::default() };
        assert!(ownership.allows_late_fork(CHILD, &half()));
        ownership.drop_orphaned_slots();
        assert!(!ownership.allows_late_fork(CHILD, &half()));
    }

    #[test]
    fn the_record_matches_the_golden_file() {
        let encodings = Encodings::default().with::<SplitRecord>("SplitRecord");
        encodings.assert_golden(env!("CARGO_MANIFEST_DIR"), "leaderless-splits");
    }
}
