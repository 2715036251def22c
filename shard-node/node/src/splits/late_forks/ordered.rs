//! Late forks of groups with a log. [The module above](super) decides when to make one.
//!
//! The ancestor's log can have acknowledged entries above its commit index. The fork applies them as a forced start
//! would, up to its seal.
//!
//! **Epochs.** A restored ancestor with an old map can write other entries at positions that the child has used.
//! - A late fork lowers its epochs to that of the seal, so it never outranks an entry of the child.
//! - Its last position then no longer identifies its history. It therefore takes a snapshot from its primary, and does
//!   not continue its log.

use crate::context::NodeContext;
use crate::kv::state_machine::{Applied, Command, StateMachine};
use crate::kv::{KeyValueService, open_machine};
use crate::log::ReplicaFault;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{HardState, LogChange, Message};
use fulcrum_storage::{Generation, GroupStore, LogBase, StorageError, Store};
use fulcrum_types::{Entry, Epoch, GroupId, Index, LogPosition, Payload, SlotSet};

/// A replica as the ancestor from which a late fork takes its state.
pub(crate) struct LateForkSource<'a> {
    replica: &'a KeyValueService,
}

impl<'a> LateForkSource<'a> {
    pub(crate) fn new(replica: &'a KeyValueService) -> Self {
        Self { replica }
    }

    /// Gives a late fork the entries that follow its state, which had the position `forked` in this replica.
    pub(crate) fn extend(
        &self,
        node: &mut NodeContext,
        child: GroupId,
        forked: LogPosition,
        seal_epoch: Epoch,
    ) -> Result<(), ReplicaFault> {
        let mut machine = open_machine(node, child, Generation(0), self.replica.keyspace())?;
        let slots = self.replica.keyspace().slots.set_of(child);
        let tail = self.tail_after(node, forked)?;
        let store = &mut node.io.store;
        let mut storage = GroupStore::open(store, child)?.storage;

        for mut entry in tail {
            if self.has_sealed(&machine) || gives_up(&entry, &slots) {
                break;
            }
            entry.position.epoch = entry.position.epoch.min(seal_epoch);
            storage.change(store, &LogChange::Append(vec![entry.clone()]))?;
            machine.apply(store, &entry)?;
            storage.note_applied(store, entry.position.index);
        }
        Ok(())
    }

    fn tail_after(&self, node: &NodeContext, position: LogPosition) -> Result<Vec<Entry>, StorageError> {
        let log = self.replica.log();
        let last = log.history().last();
        if !log.history().holds(position) || !(log.kept_after()..last).contains(&position.index) {
            return Ok(Vec::new());
        }
        log.entries(&node.io, position.index.next(), last)?.map(|stored| Ok(stored?.entry)).collect()
    }

    /// Whether a late fork has applied the entry with which this group has sealed its slots.
    fn has_sealed(&self, fork: &StateMachine) -> bool {
        fork.ownership().is_fork() && fork.ownership().seal().is_some_and(|seal| seal.child > self.replica.log().id())
    }
}

/// Fails if the primary would continue the log of a late fork. The core replaces a longer or much shorter one.
pub(crate) fn check_late_fork(replica: &KeyValueService, message: &Message) -> Result<(), ReplicaFault> {
    let Body::Append { previous, entries, heartbeat, .. } = &message.body else { return Ok(()) };
    if !replica.log().is_late_fork() || message.header.epoch < replica.log().last_status().epoch {
        return Ok(());
    }

    // Without a forced start, the primary has begun at the seal. A state with that seal has the same history.
    // The seal of an ancestor proves nothing, because a group in between can have started by force.
    let has_own_seal = replica.machine().ownership().seal().is_some_and(|seal| seal.child == replica.log().id());
    let is_proven = has_own_seal && heartbeat.forced == Epoch::ZERO;
    let last = replica.machine().applied().position;
    let continues = *previous == last || entries.iter().any(|entry| entry.position == last);
    if is_proven || !continues || last.index == Index::ZERO {
        return Ok(());
    }
    Err(ReplicaFault::BadSnapshot("its late fork can differ from the history of the primary".into()))
}

/// Stores a hard state without a data id, for an empty log that follows `applied`. `starts` has the first index of each
/// epoch of the ancestor.
pub(crate) fn create_late_fork(
    store: &mut Store,
    child: GroupId,
    mut applied: Applied,
    starts: &[(Epoch, Index)],
    seal_epoch: Epoch,
) {
    if applied.position.epoch > seal_epoch {
        applied.position.epoch = seal_epoch;
        applied.stage(store, child, Generation(0));
    }

    let Applied { position, time, .. } = applied;
    let begun = starts.iter().filter(|(_, first)| *first < position.index);
    let mut epoch_starts: Vec<_> = begun.map(|(epoch, first)| (position.epoch.min(*epoch), *first)).collect();
    epoch_starts.push((position.epoch, position.index.max(Index(1))));
    epoch_starts.dedup_by_key(|(epoch, _)| *epoch);

    let mut hard_state = HardState { epoch: seal_epoch, epoch_starts, ..HardState::default() };
    hard_state.configuration.epoch = seal_epoch;
    GroupStore::create(store, child, LogBase { position, time }, &hard_state);
}

/// Whether an entry would drop keys of `slots`. After a forced start, no seal precedes such an entry.
fn gives_up(entry: &Entry, slots: &SlotSet) -> bool {
    let Payload::Command(bytes) = &entry.payload else { return false };
    matches!(Command::decode(bytes), Ok(Command::Split(step)) if !slots.is_subset(&step.owned))
}

/// Returns whether a replica has the keys of `slots`, and stages its state if so.
pub(super) fn prepare_source(replica: &mut KeyValueService, node: &mut NodeContext, slots: &SlotSet) -> bool {
    let owns_slots = replica.machine().ownership().owned_slots().is_none_or(|owned| slots.is_subset(&owned));
    let has_keys = owns_slots && replica.log().history().last() > Index::ZERO && !replica.log().is_halted();
    if has_keys {
        replica.stage_applied(node);
    }
    has_keys
}
