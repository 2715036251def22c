//! The forks of this incarnation. A *fork* is the first state of a split's child, and shares the tables of its parent.
//!
//! The node expects a fork when it finds the plan in its cluster map. The parent's replica makes it at its seal. A
//! replica that replays or receives the seal at any other time makes none, so a fork never overwrites a replica.

use fulcrum_replication::HardState;
use fulcrum_storage::{BatchId, Durability, ForkProgress, GroupStore, KeptRecords, LogBase, Store};
use fulcrum_types::{DataId, Epoch, GroupId, Index, LogPosition};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Identifies a durable fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForkId {
    /// The last entry of the parent that the fork contains.
    pub(crate) position: LogPosition,
    /// The data id of the child's replica.
    pub(crate) data: DataId,
}

enum Fork {
    /// Holds the parts of the child's hard state that do not depend on the parent's log.
    Expected(Box<HardState>),
    /// The batch stores the hard state.
    Begun(ForkId, BatchId),
}

/// The forks for the planned splits, by child.
#[derive(Default)]
pub(crate) struct Forks {
    by_child: BTreeMap<GroupId, Fork>,
    last_done: BatchId,
    /// The groups that must keep all their keys until the late forks are durable (`splits/late_forks.rs`).
    late_sources: BTreeSet<GroupId>,
}

impl Forks {
    pub(crate) fn expect(&mut self, child: GroupId, hard_state: HardState) {
        debug_assert!(!self.contains(child), "{child} already has a fork");
        self.by_child.insert(child, Fork::Expected(Box::new(hard_state)));
    }

    /// Replaces the data id of an expected fork.
    pub(crate) fn set_data_id(&mut self, child: GroupId, data: DataId) {
        if let Some(Fork::Expected(hard_state)) = self.by_child.get_mut(&child) {
            hard_state.data = data;
        }
    }

    /// Forks the current state of `parent`, which ends at `base`. Does nothing unless the node expects that fork.
    /// With the parent's `epoch_starts`, the child can tell a session that the parent has lost its position.
    pub(crate) fn begin(
        &mut self,
        store: &mut Store,
        parent: &GroupStore,
        child: GroupId,
        base: LogBase,
        epoch_starts: &[(Epoch, Index)],
    ) {
        let Some(Fork::Expected(hard_state)) = self.by_child.get_mut(&child) else { return };
        debug_assert_ne!(hard_state.data, DataId::ZERO, "only a late fork has no data id");
        let position = base.position;
        hard_state.epoch = position.epoch;
        hard_state.configuration.epoch = position.epoch;
        hard_state.epoch_starts = epoch_starts.iter().copied().filter(|(_, first)| *first <= position.index).collect();
        hard_state.commit = position.index;

        GroupStore::create(store, child, base, hard_state);
        let batch = store.require(Durability::Synced);
        store.fork(parent.group(), parent.generation(), child);
        let id = ForkId { position, data: hard_state.data };
        self.by_child.insert(child, Fork::Begun(id, batch));
    }

    /// Whether this incarnation expects the fork, or has begun it.
    pub(crate) fn contains(&self, child: GroupId) -> bool {
        self.by_child.contains_key(&child)
    }

    pub(crate) fn has_begun(&self, child: GroupId) -> bool {
        matches!(self.by_child.get(&child), Some(Fork::Begun(..)))
    }

    pub(crate) fn has_failed(&self, store: &Store, child: GroupId) -> bool {
        self.has_begun(child) && store.fork_progress(child) == ForkProgress::Failed
    }

    /// Returns the fork if it would survive a crash.
    pub(crate) fn durable(&self, store: &Store, child: GroupId) -> Option<ForkId> {
        let Fork::Begun(id, batch) = self.by_child.get(&child)? else { return None };
        let is_durable = *batch <= self.last_done && store.fork_progress(child) == ForkProgress::Durable;
        is_durable.then_some(*id)
    }

    pub(crate) fn add_late_source(&mut self, group: GroupId) {
        self.late_sources.insert(group);
    }

    pub(crate) fn is_late_source(&self, group: GroupId) -> bool {
        self.late_sources.contains(&group)
    }

    pub(crate) fn set_late_sources(&mut self, groups: BTreeSet<GroupId>) {
        self.late_sources = groups;
    }

    pub(crate) fn batch_done(&mut self, done: BatchId) {
        self.last_done = done;
    }

    /// Forgets a fork, and removes an incomplete one from the store. Returns a complete one.
    pub(crate) fn finish(&mut self, store: &mut Store, child: GroupId) -> Option<ForkId> {
        let fork = self.durable(store, child);
        if fork.is_none() && self.has_begun(child) {
            GroupStore::remove(store, child, KeptRecords::Nothing);
        }
        self.by_child.remove(&child);
        fork
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_storage::MemoryDisk;
    use std::sync::Arc;

    #[test]
    fn a_fork_counts_only_once_the_disk_has_written_it() {
        let disk = MemoryDisk::new();
        let (backend, _) = disk.open(Arc::new(|_| {}));
        let mut store = Store::new(Box::new(backend));
        let parent = GroupStore::open(&store, GroupId(1)).unwrap().storage;
        let child = GroupId(2);

        let mut forks = Forks::default();
        forks.expect(child, HardState { data: DataId(7), ..HardState::default() });
        forks.begin(&mut store, &parent, child, LogBase::default(), &[]);
        store.close_iteration();
        assert_eq!(forks.durable(&store, child), None);

        let written = disk.complete().unwrap().id;
        store.persisted(written);
        forks.batch_done(written);
        assert_eq!(forks.durable(&store, child).map(|fork| fork.data), Some(DataId(7)));
    }
}
