//! Slot moves as replicated state: the slots that a group owns, and its part in the current move.
//!
//! **Guarantees.** A group changes no key of a slot that it does not serve. It serves the slots that it owns and has
//! not sealed. Imported keys stay invisible until the group adopts their slots. Every step may be repeated or arrive
//! late.
//!
//! **Protocol.** [`steps`] applies the steps of a move. The source lists the changed keys in the `Touched` index, and
//! [`pull`] reads pages for the driver. [`import`] stores them at the destination. After the move, [`purge`] deletes the
//! keys of other groups. A group that has never taken part in a move stores no slots, and the cluster map alone
//! determines what it serves.
//!
//! **Out of scope.** The driver (`fulcrum_replication::slot_move`) orders the steps, and the cluster map decides the owner.

mod import;
mod listed;
mod ownership;
mod pull;
mod purge;
mod steps;

#[cfg(test)]
pub(super) use import::MovedRecord;
pub(in crate::kv) use import::check_records;
pub(super) use listed::Listed;
pub(super) use ownership::Ownership;

use super::{StateMachine, VersionBases, read_decoded};
use bytes::Bytes;
use fulcrum_cluster::slot_of;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store, state_key};
use fulcrum_types::{MoveId, ReplicatedTime, Slot, SlotSet, Version, codec};
use ownership::Task;

/// The most that one step copies or deletes, whatever its budget. With one more value, a page still fits in a log entry.
const STEP_BYTES_MAX: usize = 4 << 20;

/// Estimated work to read and skip a record, in the unit of `MovePage::cost`.
fn skip_cost(key: &[u8], value: &[u8]) -> usize {
    32 + (key.len() + value.len()) / 8
}

/// The most that a new key adds to the work of a copy or a purge, in the unit of `MovePage::cost`.
pub(crate) fn added_cost(key: &[u8], value: &[u8]) -> u64 {
    (128 + key.len() + value.len()) as u64
}

/// The value of an entry in the `Touched` index if the change created the key. Other entries are empty.
const CREATED: &[u8] = &[1];

/// The first bytes of the keys in the `Touched` index that hold where a key's last renewal is listed. No slot has this
/// number.
const RENEWED: [u8; 2] = [u8::MAX, u8::MAX - 1];

/// Length of the slot and the version at the start of a key in the `Touched` index.
pub(crate) const TOUCHED_PREFIX: usize = 2 + 8;

/// The key of a change in the `Touched` index.
pub(crate) fn touched_key(slot: Slot, version: Version, key: &[u8]) -> Vec<u8> {
    [&slot.0.to_be_bytes()[..], &version.0.to_be_bytes(), key].concat()
}

/// The first key in the `Touched` index after the changes of `slot` up to the version `through`.
pub(crate) fn touched_end(slot: Slot, through: Version) -> Vec<u8> {
    touched_key(slot, Version(through.0.saturating_add(1)), &[])
}

impl StateMachine {
    /// The slot of a key.
    #[must_use]
    pub fn slot_of(&self, key: &[u8]) -> Slot {
        slot_of(key, self.limits.partitioning)
    }

    /// The slots that the group owns, including sealed ones. `None` if the group has never taken part in a move.
    #[must_use]
    pub fn owned_slots(&self) -> Option<SlotSet> {
        self.ownership.owned
    }

    /// The slots that the group owns and has not sealed. `None` if the group has never taken part in a move.
    #[must_use]
    pub fn served_slots(&self) -> Option<SlotSet> {
        let sealed = self.ownership.sealed().copied().unwrap_or_default();
        self.ownership.owned.map(|owned| owned - sealed)
    }

    /// Whether the group has ever taken part in a move.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.ownership.owned.is_some()
    }

    /// Whether the state allows the group to serve `slot`. The caller must also check the cluster map.
    #[must_use]
    pub fn serves(&self, slot: Slot) -> bool {
        let is_sealed = self.ownership.sealed().is_some_and(|sealed| sealed.contains(slot));
        self.ownership.owned.as_ref().is_none_or(|owned| owned.contains(slot)) && !is_sealed
    }

    /// Like [`StateMachine::serves`], for the slots of these keys.
    pub fn serves_keys<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes>) -> bool {
        !self.has_moved() || keys.all(|key| self.serves(self.slot_of(key)))
    }

    /// Whether a seal waits for the locks on one of these keys' slots. New locks would postpone it forever.
    pub(super) fn awaits_seal<'a>(&self, now: ReplicatedTime, mut keys: impl Iterator<Item = &'a Bytes>) -> bool {
        let Task::Source(outgoing) = &self.ownership.task else {
            return false;
        };
        now <= outgoing.locked_until && keys.any(|key| outgoing.locked.contains(self.slot_of(key)))
    }

    /// Whether the slot of `key` is part of the current move, and the move is not over for that slot.
    pub(super) fn is_moving(&self, key: &[u8]) -> bool {
        match &self.ownership.task {
            Task::Source(outgoing) => outgoing.moving.contains(self.slot_of(key)),
            Task::Destination(incoming) => incoming.moving.contains(self.slot_of(key)),
            Task::Idle | Task::Purge(_) => false,
        }
    }

    /// Whether the group has begun move `id` or a later one.
    #[must_use]
    pub fn has_begun(&self, id: MoveId) -> bool {
        self.ownership.latest >= id
    }

    /// Whether the group has ended move `id`, or has begun a later one.
    #[must_use]
    pub fn has_ended(&self, id: MoveId) -> bool {
        let is_active = matches!(self.ownership.task, Task::Source(_) | Task::Destination(_));
        self.ownership.latest > id || (self.ownership.latest == id && !is_active)
    }

    /// The version bases, which turn the index of an applied entry into its version.
    #[must_use]
    pub fn version_bases(&self) -> &VersionBases {
        &self.ownership.bases
    }

    /// The time by which client ids and transaction ids expire. A group that has adopted slots must reject every id that
    /// had expired at their source, because the outcomes of those ids are gone.
    #[must_use]
    pub fn id_time(&self, now: ReplicatedTime) -> ReplicatedTime {
        now.max(self.ownership.adopted_time)
    }

    /// Records that an expired value of a sealed slot stays until `until`.
    pub(super) fn note_postponed(&mut self, store: &mut Store, until: ReplicatedTime) {
        if until > self.ownership.postponed_until {
            self.ownership.postponed_until = until;
            self.ownership.stage(store, self.place());
        }
    }

    /// Whether the write with `version` created `key` during the current move.
    fn is_created(&self, store: &Store, key: &[u8], version: Version) -> Result<bool, StorageError> {
        let listed = touched_key(self.slot_of(key), version, key);
        let listed = state_key(self.group, self.generation, StateKind::Touched, &listed);
        Ok(store.get(Space::State, &listed)?.is_some_and(|mark| mark == CREATED))
    }

    /// Lists a changed key under `version` if its slot is moving away. `previous` is the version of the replaced record.
    /// The key's entry under that version is removed, so that the index does not grow with every write.
    pub(super) fn touch(&self, store: &mut Store, key: &[u8], previous: Option<Version>, version: Version) {
        let Task::Source(outgoing) = &self.ownership.task else {
            return;
        };
        let slot = self.slot_of(key);
        if !outgoing.moving.contains(slot) {
            return;
        }
        let listed =
            |version| state_key(self.group, self.generation, StateKind::Touched, &touched_key(slot, version, key));
        let begun = self.ownership.bases.version_at(outgoing.begun.index);
        if let Some(previous) = previous.filter(|previous| *previous > begun) {
            store.delete(Space::State, listed(previous));
        }
        let mark = if previous.is_none() { CREATED } else { &[] };
        store.put(Space::State, listed(version), Bytes::from_static(mark));
    }

    /// Like [`StateMachine::touch`], for a renewal by the entry with `version`. The record keeps its older version, so
    /// the index itself must store where the previous renewal is listed.
    pub(super) fn touch_renewed(&self, store: &mut Store, key: &[u8], version: Version) -> Result<(), StorageError> {
        if let Some((last, previous)) = self.last_renewal(store, key)? {
            self.touch(store, key, Some(previous), version);
            store.put(Space::State, last, codec::encode(&version));
        }
        Ok(())
    }

    /// Returns where the index stores the previous renewal of a key that is moving away, and its version.
    pub(super) fn last_renewal(&self, store: &Store, key: &[u8]) -> Result<Option<(Bytes, Version)>, StorageError> {
        if !matches!(self.ownership.task, Task::Source(_)) || !self.is_moving(key) {
            return Ok(None);
        }
        let last = self.place().key(StateKind::Touched, &[&RENEWED[..], key].concat());
        let previous = read_decoded(store, &last, "renewed key")?;
        Ok(Some((last, previous.unwrap_or_default())))
    }
}
