//! The stored record of a group's slots and of its current move. The module `steps` changes it.
//!
//! A move copies slots from a source to a destination, and then hands them over in rounds. In each round, the source
//! *seals* a batch (stops serving it), the destination *adopts* it, and the source *releases* it. After the move, a
//! *purge* deletes what the group no longer needs.

use crate::kv::state_machine::place::Place;
use crate::kv::state_machine::{VersionBases, read_decoded};
use bytes::Bytes;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{Adoption, Index, LogPosition, MoveId, MoveStartId, ReplicatedTime, Seal, SlotSet, codec};
use serde::{Deserialize, Serialize};

/// The slots that a group owns, and what it must remember of past and current moves.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ownership {
    /// `None` until the first step of a move states the group's slots.
    pub(super) owned: Option<SlotSet>,
    /// The newest move that the group has begun or ended. Steps of older moves have no effect.
    pub(super) latest: MoveId,
    pub(super) task: Task,
    /// Position of the group's first adoption.
    pub(super) first_adoption: Option<LogPosition>,
    pub(super) bases: VersionBases,
    /// The highest replicated time at which a source has sealed slots for this group. Ids that had expired by then stay
    /// expired here.
    pub(super) adopted_time: ReplicatedTime,
    /// A move postpones the removal of expired values in slots that the group does not serve, until this time at most.
    pub(super) postponed_until: ReplicatedTime,
}

/// The group's part in the move `Ownership::latest`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) enum Task {
    #[default]
    Idle,
    Source(Box<Outgoing>),
    Destination(Box<Incoming>),
    /// The group deletes the `Touched` index, and then the keys of other groups.
    Purge(PurgeCursor),
}

/// The state of a move at its source.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Outgoing {
    /// Position of `Begin` in this group's log.
    pub(super) begun: LogPosition,
    /// The moving slots that the group has not released.
    pub(super) moving: SlotSet,
    /// The group accepts no seal of an earlier round.
    pub(super) round: u64,
    /// The slots that accept no requests until the group releases or unseals them.
    pub(super) seal: Option<Seal>,
    /// The slots that could not be sealed because of locks. They get no new locks until `locked_until`.
    pub(super) locked: SlotSet,
    pub(super) locked_until: ReplicatedTime,
}

/// The state of a move at its destination.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Incoming {
    /// Position of `Begin` in the source's log.
    pub(super) begun: MoveStartId,
    /// The moving slots that the group has not adopted.
    pub(super) moving: SlotSet,
    /// The key at which the copy continues. `None` if the copy is complete.
    pub(super) copy_start: Option<Bytes>,
    /// The source's index at which the newest imported page was read.
    pub(super) imported: Index,
    /// The most that an import has added to expiry times, to convert them from the source's replicated time.
    pub(super) shift_ms: u64,
    /// The latest adoption of this move.
    pub(super) adoption: Option<Adoption>,
}

/// The next record that a purge examines.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PurgeCursor {
    /// Whether `key` is the key of a value. Otherwise it is a key of the `Touched` index.
    pub(super) in_values: bool,
    pub(super) key: Bytes,
}

fn key(place: Place) -> Bytes {
    place.key(StateKind::Slots, &[])
}

impl Ownership {
    /// Reads the record from the current state or from a pinned snapshot.
    pub(crate) fn load(reader: &impl Reader, place: Place) -> Result<Self, StorageError> {
        Ok(read_decoded(reader, &key(place), "slots")?.unwrap_or_default())
    }

    pub(crate) fn stage(&self, store: &mut Store, place: Place) {
        store.put(Space::State, key(place), codec::encode(self));
    }

    pub(crate) fn owned(&self) -> Option<SlotSet> {
        self.owned
    }

    pub(super) fn sealed(&self) -> Option<&SlotSet> {
        match &self.task {
            Task::Source(outgoing) => outgoing.seal.as_ref().map(|seal| &seal.slots),
            _ => None,
        }
    }
}
