//! Late forks of groups with a log. [The module above](super) decides when to make one.
//!
//! The ancestor's log can have acknowledged entries above its commit index. The fork applies them as a forced start
//! would, up to its seal.
//!
//! **Hazard.** Replicas take equal positions as proof of equal histories. A restored ancestor with an old map breaks
//! that: it writes other entries at positions that the child has used, even in the child's epochs.
//!
//! **Guarantee.** A late fork becomes the child's state only by a forced start, or if it is the state at the real seal.
//!
//! **Argument.** The *seal epoch* is that of the entry which sealed the child's slots. The cluster map records it, and
//! the child's own entries all have higher epochs.
//!
//! 1. A late fork has no data id, so it is no member, and only a forced start makes it the primary.
//! 2. [`create_late_fork`] and [`extend_late_fork`] lower all its epochs to at most the seal epoch. It thus never
//!    matches or outranks an entry of the child, and a forced start prefers any replica that has one.
//! 3. Its positions can now equal those of the real history before the seal, with other contents. `detect_late_fork`
//!    marks such a log at every start. The mark ends with the first appended entry or installed snapshot.
//! 4. The core extends a log only after a position at or above the applied one has matched. [`check_late_fork`] finds
//!    each such append before the core does. The node then rebuilds the replica from the primary, which has a copy.
//! 5. Any other append changes nothing, or conflicts with an applied entry. The core then deletes the state itself.
//!
//! Step 4 exempts a state with the child's own seal, unless the child was forced to start. Each ordinary fork is such a
//! state. The exemption presumes that an ancestor does not seal for a decided split again. A restarted node abandons
//! the splits of its first map, and a leader reads from the metadata store before it seals.

use crate::context::NodeContext;
use crate::kv::state_machine::{Applied, Command, StateMachine};
use crate::kv::{KeyValueService, open_machine};
use crate::log::ReplicaFault;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{HardState, LogChange, Message};
use fulcrum_storage::{Generation, GroupStore, LogBase, StorageError, Store};
use fulcrum_types::{Entry, Epoch, GroupId, Index, LogPosition, Payload, SlotSet};

/// Returns whether a replica has the keys of `slots`, and stages its state if so.
pub(super) fn prepare_source(replica: &mut KeyValueService, node: &mut NodeContext, slots: &SlotSet) -> bool {
    let owns_slots = replica.machine().ownership().owned_slots().is_none_or(|owned| slots.is_subset(&owned));
    let has_keys = owns_slots && replica.log().history().last() > Index::ZERO && !replica.log().is_halted();
    if has_keys {
        replica.stage_applied(node);
    }
    has_keys
}

/// Stores a hard state without a data id, for an empty log that follows `applied`. `starts` has the first index of each
/// epoch of the ancestor.
pub(super) fn create_late_fork(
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

/// Gives a late fork the entries that follow its state, which had the position `forked` in the ancestor.
pub(super) fn extend_late_fork(
    ancestor: &KeyValueService,
    node: &mut NodeContext,
    child: GroupId,
    forked: LogPosition,
    seal_epoch: Epoch,
) -> Result<(), ReplicaFault> {
    let mut machine = open_machine(node, child, Generation(0), ancestor.keyspace())?;
    let base = machine.applied().position;
    assert!(base.index == forked.index && base.epoch <= seal_epoch, "`create_late_fork` must run first");
    let slots = ancestor.keyspace().slots.set_of(child);
    let tail = tail_after(ancestor, node, forked)?;
    let store = &mut node.io.store;
    let mut storage = GroupStore::open(store, child)?.storage;

    for mut entry in tail {
        if has_sealed(ancestor, &machine) || gives_up(&entry, &slots) {
            break;
        }
        entry.position.epoch = entry.position.epoch.min(seal_epoch);
        storage.change(store, &LogChange::Append(vec![entry.clone()]))?;
        machine.apply(store, &entry)?;
        storage.note_applied(store, entry.position.index);
    }
    Ok(())
}

fn tail_after(
    ancestor: &KeyValueService,
    node: &NodeContext,
    position: LogPosition,
) -> Result<Vec<Entry>, StorageError> {
    let log = ancestor.log();
    let last = log.history().last();
    if !log.history().holds(position) || !(log.kept_after()..last).contains(&position.index) {
        return Ok(Vec::new());
    }
    log.entries(&node.io, position.index.next(), last)?.map(|stored| Ok(stored?.entry)).collect()
}

/// Whether a late fork has applied the entry with which the ancestor has sealed its slots.
fn has_sealed(ancestor: &KeyValueService, fork: &StateMachine) -> bool {
    fork.ownership().is_fork() && fork.ownership().seal().is_some_and(|seal| seal.child > ancestor.log().id())
}

/// Whether an entry would drop keys of `slots`. After a forced start, no seal precedes such an entry.
fn gives_up(entry: &Entry, slots: &SlotSet) -> bool {
    let Payload::Command(bytes) = &entry.payload else { return false };
    matches!(Command::decode(bytes), Ok(Command::Split(step)) if !slots.is_subset(&step.owned))
}

/// Fails if the primary would continue the log of a late fork. Call it before the replica receives the message.
pub(crate) fn check_late_fork(replica: &KeyValueService, message: &Message) -> Result<(), ReplicaFault> {
    let Body::Append { previous, entries, heartbeat, .. } = &message.body else { return Ok(()) };
    if !replica.log().is_late_fork() || message.header.epoch < replica.log().last_status().epoch {
        return Ok(());
    }

    let history = replica.log().history();
    let seal_epoch = replica.keyspace().scaling.seal_epochs.get(&replica.log().id());
    debug_assert!(
        seal_epoch.is_none_or(|sealed| history.epoch_of(history.last()) <= *sealed),
        "the mark must end with the first entry of the child"
    );

    // Without a forced start, the primary has begun at the seal. A state with that seal has the same history.
    // The seal of an ancestor proves nothing, because a group in between can have started by force.
    let has_own_seal = replica.machine().ownership().seal().is_some_and(|seal| seal.child == replica.log().id());
    let is_proven = has_own_seal && heartbeat.forced == Epoch::ZERO;
    // The log ends at the applied entry, unless a fault has interrupted `extend_late_fork`.
    let end = replica.machine().applied().position.index..=history.last();
    let matches_end = |position: LogPosition| end.contains(&position.index) && history.holds(position);
    let continues = matches_end(*previous) || entries.iter().any(|entry| matches_end(entry.position));
    if is_proven || !continues || history.last() == Index::ZERO {
        return Ok(());
    }
    Err(ReplicaFault::BadSnapshot("its late fork can differ from the history of the primary".into()))
}
