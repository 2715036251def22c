//! Slot moves as replicated state: the slots that a group owns, and its part in the current move.
//!
//! A move copies slots from a *source* group to a *destination* while clients keep writing. The source then *seals* a
//! batch of slots, which stops their requests. The destination imports the last changes and *adopts* the batch, and the
//! source *releases* it.
//!
//! **Guarantees.** A group changes no key of a slot that it does not serve. It serves the slots that it owns and has
//! not sealed. Imported keys stay invisible until the group adopts their slots. Every step may be repeated or arrive
//! late.
//!
//! **Protocol.** [`steps`] applies the steps of a move. The source lists the changed keys in the [`touched`] index, and
//! [`pull`] reads pages for the driver. [`import`] stores them at the destination. After the move, [`purge`] deletes
//! the keys of other groups. A group that has never taken part in a move stores no slots, and the cluster map alone
//! determines what it serves.
//!
//! **Out of scope.** The driver (`fulcrum_replication::slot_move`) orders the steps, and the cluster map decides the
//! owner.

mod import;
mod listed;
mod ownership;
mod pull;
mod purge;
mod steps;
mod touched;

pub(super) use import::MovedRecord;
pub(crate) use import::check_records;
pub(super) use listed::ListedChange;
pub(super) use ownership::Ownership;
pub(super) use steps::apply;
pub(crate) use touched::{TOUCHED_PREFIX, touched_end, touched_key};

use super::VersionBases;
use super::limits::Limits;
use super::place::Place;
use super::writer::Moment;
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{MoveId, ReplicatedTime, Slot, SlotSet, Version};
use ownership::Task;

/// The most that one step copies or deletes, whatever its budget. With one more value, a page still fits in a log
/// entry.
const STEP_BYTES_MAX: usize = 4 << 20;

/// Estimated work to read or to import a record, in addition to its size. The unit is that of `MovePage::cost`.
const RECORD_COST: usize = 32;
/// Skipping this many bytes costs as much as copying one.
const SKIPPED_BYTES_PER_COST: usize = 8;
/// The most that a record costs a copy or a purge, in addition to its size.
const RECORD_COST_MAX: usize = 128;

/// Estimated work to read and skip a record, in the unit of `MovePage::cost`.
fn skip_cost(key: &[u8], value: &[u8]) -> usize {
    RECORD_COST + (key.len() + value.len()) / SKIPPED_BYTES_PER_COST
}

/// The most that a new key adds to the work of a copy or a purge, in the unit of `MovePage::cost`.
pub(crate) fn added_cost(key: &[u8], value: &[u8]) -> u64 {
    (RECORD_COST_MAX + key.len() + value.len()) as u64
}

/// The slots of a group, and its part in the current move.
pub(crate) struct Moves {
    place: Place,
    partitioning: Partitioning,
    ownership: Ownership,
}

impl Moves {
    pub(super) fn load(store: &Store, place: Place, limits: &Limits) -> Result<Self, StorageError> {
        let mut ownership = Ownership::load(store, place)?;
        ownership.bases.start_at(limits.version_base);
        Ok(Self { place, partitioning: limits.partitioning, ownership })
    }

    pub(super) fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// The slot of a key.
    pub(crate) fn slot_of(&self, key: &[u8]) -> Slot {
        slot_of(key, self.partitioning)
    }

    /// The slots that the group owns, including sealed ones. `None` if the group has never taken part in a move.
    pub(crate) fn owned_slots(&self) -> Option<SlotSet> {
        self.ownership.owned
    }

    /// The slots that the group owns and has not sealed. `None` if the group has never taken part in a move.
    pub(crate) fn served_slots(&self) -> Option<SlotSet> {
        let sealed = self.ownership.sealed().copied().unwrap_or_default();
        self.ownership.owned.map(|owned| owned - sealed)
    }

    /// Whether the group has ever taken part in a move.
    pub(crate) fn has_moved(&self) -> bool {
        self.ownership.owned.is_some()
    }

    /// Whether the state allows the group to serve `slot`. The caller must also check the cluster map.
    pub(crate) fn serves(&self, slot: Slot) -> bool {
        let is_sealed = self.ownership.sealed().is_some_and(|sealed| sealed.contains(slot));
        self.ownership.owned.as_ref().is_none_or(|owned| owned.contains(slot)) && !is_sealed
    }

    /// Like [`Moves::serves`], for the slots of these keys.
    pub(crate) fn serves_keys<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes>) -> bool {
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
    pub(crate) fn has_begun(&self, id: MoveId) -> bool {
        self.ownership.latest >= id
    }

    /// Whether the group has ended move `id`, or has begun a later one.
    pub(crate) fn has_ended(&self, id: MoveId) -> bool {
        let is_active = matches!(self.ownership.task, Task::Source(_) | Task::Destination(_));
        self.ownership.latest > id || (self.ownership.latest == id && !is_active)
    }

    /// The version bases, which turn the index of an applied entry into its version.
    pub(crate) fn version_bases(&self) -> &VersionBases {
        &self.ownership.bases
    }

    /// The time by which client ids and transaction ids expire. A group that has adopted slots must reject every id
    /// that had expired at their source, because the outcomes of those ids are gone.
    pub(crate) fn id_time(&self, now: ReplicatedTime) -> ReplicatedTime {
        now.max(self.ownership.adopted_time)
    }

    /// Records that an expired value of a sealed slot stays until `until`.
    pub(super) fn note_postponed(&mut self, store: &mut Store, until: ReplicatedTime) {
        if until > self.ownership.postponed_until {
            self.ownership.postponed_until = until;
            self.ownership.stage(store, self.place);
        }
    }

    /// Raises the versions of all later entries above `floor`, which a restore has chosen.
    pub(super) fn raise_versions_for_restore(&mut self, store: &mut Store, moment: Moment, floor: Version) {
        let has_risen = self.ownership.bases.raise_for_restore(moment.index.next(), floor, moment.time);
        if has_risen {
            self.ownership.stage(store, self.place);
        }
    }
}
