//! The part of an ancestor with a log in a late fork. `node/late_forks.rs` decides when to make one.
//!
//! The ancestor's log can have acknowledged entries above its commit index. The fork applies them as a forced start
//! would, up to its seal.
//!
//! **Epochs.** A child continues the epochs of its parent, so both use those after the seal. With such an epoch, a late
//! fork could match or outrank the log of a real replica. A state after the seal therefore takes the epoch of the seal.
//! Any other state takes epoch 0 if its epoch is newer than the disk.

use super::state_machine::{Applied, Command, StateMachine};
use super::{KeyValueService, open_machine};
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use fulcrum_replication::{HardState, LogChange};
use fulcrum_storage::{Generation, GroupStore, LogBase, StorageError, Store};
use fulcrum_types::{Entry, Epoch, GroupId, Index, Payload, SlotSet};

impl KeyValueService {
    /// Returns whether the replica has the keys of `slots`, and stages its state if so.
    pub(crate) fn prepare_late_fork(&mut self, node: &mut NodeContext, slots: &SlotSet) -> bool {
        let owns_slots = self.replica.machine.ownership().owned_slots().is_none_or(|owned| slots.is_subset(&owned));
        let has_keys = owns_slots && self.log().history().last() > Index::ZERO && !self.log().is_halted();
        if has_keys {
            self.replica.machine.stage_applied(&mut node.io.store);
        }
        has_keys
    }

    /// Stores the hard state and the log of a durable late fork of this replica.
    pub(crate) fn complete_late_fork(&self, node: &mut NodeContext, child: GroupId) -> Result<(), ReplicaFault> {
        let keyspace = self.replica.keyspace();
        let mut machine = open_machine(node, child, Generation(0), keyspace)?;
        let mut applied = machine.applied();
        let tail = self.tail_after(node, applied)?;
        if let Some(epoch) = self.epoch_of_seal(&machine) {
            applied.position.epoch = epoch;
        } else if applied.position.epoch > self.log().epoch_at_start() {
            applied.position.epoch = Epoch::ZERO;
        }

        let store = &mut node.io.store;
        applied.stage(store, child, Generation(0));
        let mut hard_state = create_late_fork(store, child, applied);
        let mut storage = GroupStore::open(store, child)?.storage;
        let slots = keyspace.slots.set_of(child);
        for entry in tail {
            if self.epoch_of_seal(&machine).is_some() || gives_up(&entry, &slots) {
                break;
            }
            storage.change(store, &LogChange::Append(vec![entry.clone()]))?;
            machine.apply(store, &entry)?;
            hard_state.epoch = entry.position.epoch;
            hard_state.configuration.epoch = entry.position.epoch;
            hard_state.commit = entry.position.index;
        }
        Ok(storage.change(store, &LogChange::HardState(hard_state))?)
    }

    /// The entries that follow a state, without those of epochs that are newer than the disk.
    fn tail_after(&self, node: &NodeContext, applied: Applied) -> Result<Vec<Entry>, StorageError> {
        let log = self.log();
        let last = log.history().last();
        let mut tail = Vec::new();
        if log.history().holds(applied.position) && (log.kept_after()..last).contains(&applied.position.index) {
            for stored in log.entries(&node.io, applied.position.index.next(), last)? {
                tail.push(stored?.entry);
            }
        }
        tail.retain(|entry| entry.position.epoch <= log.epoch_at_start());
        Ok(tail)
    }

    /// The epoch in which this group has sealed the slots of a late fork, if the fork has applied that seal.
    fn epoch_of_seal(&self, fork: &StateMachine) -> Option<Epoch> {
        let seal = fork.ownership().seal()?;
        (fork.ownership().is_fork() && seal.child > self.replica.id).then_some(seal.position.epoch)
    }
}

/// Stores and returns a hard state without a data id, for an empty log that follows `applied`.
pub(crate) fn create_late_fork(store: &mut Store, child: GroupId, applied: Applied) -> HardState {
    let Applied { position, time, .. } = applied;
    let mut hard_state = HardState::default();
    hard_state.configuration.epoch = position.epoch;
    hard_state.epoch = position.epoch;
    hard_state.epoch_starts = vec![(position.epoch, Index(1))];
    GroupStore::create(store, child, LogBase { position, time }, &hard_state);
    hard_state
}

/// Whether an entry would drop keys of `slots`. After a forced start, no seal precedes such an entry.
fn gives_up(entry: &Entry, slots: &SlotSet) -> bool {
    let Payload::Command(bytes) = &entry.payload else { return false };
    matches!(Command::decode(bytes), Ok(Command::Split(step)) if !slots.is_subset(&step.owned))
}
