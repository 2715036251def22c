//! The record of a group's slots and of its current move.

use crate::kv::state_machine::retry::Place;
use crate::kv::state_machine::{VersionBases, damaged};
use crate::storage::{Reader, Space, StateKind, StorageError, Store, state_key};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::log::{get_position, put_position};
use fulcrum_cluster::record::slot_move::{
    get_adoption, get_seal, get_slots, put_adoption, put_optional_bytes, put_seal, put_slots,
};
use fulcrum_cluster::record::{
    Decoder, Malformed, decode_with, encode_with, get_option, put_bytes, put_option, put_varint,
};
use fulcrum_types::{Adoption, Index, LogPosition, MoveId, ReplicatedTime, Seal, SlotSet};

#[derive(Debug, Default)]
pub(in crate::kv::state_machine) struct Ownership {
    /// `None` until the first step of a move states the group's slots.
    pub(super) owned: Option<SlotSet>,
    /// The newest move that the group has begun or ended. Steps of older moves have no effect.
    pub(super) latest: MoveId,
    pub(super) task: Task,
    /// Position of the group's first adoption.
    pub(super) first_adoption: Option<LogPosition>,
    pub(in crate::kv::state_machine) bases: VersionBases,
    /// The highest `Seal::time` of the slots that the group has adopted.
    pub(super) adopted_time: ReplicatedTime,
    /// No expiry is postponed beyond this time.
    pub(super) postponed_until: ReplicatedTime,
}

/// The group's part in the move `Ownership::latest`.
#[derive(Debug, Default)]
pub(super) enum Task {
    #[default]
    Idle,
    Source(Box<Outgoing>),
    Destination(Box<Incoming>),
    /// The group deletes the `Touched` index, and then the keys of other groups.
    Purge(PurgeCursor),
}

#[derive(Debug, Default)]
pub(super) struct Outgoing {
    pub(super) begun: LogPosition,
    /// The moving slots that the group has not released.
    pub(super) moving: SlotSet,
    /// The group accepts no seal of an earlier round.
    pub(super) round: u64,
    pub(super) seal: Option<Seal>,
    /// The slots that could not be sealed because of locks. They get no new locks until `locked_until`.
    pub(super) locked: SlotSet,
    pub(super) locked_until: ReplicatedTime,
}

#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// Position of `Begin` in the source's log.
    pub(super) begun: LogPosition,
    /// The moving slots that the group has not adopted.
    pub(super) moving: SlotSet,
    /// The key at which the copy continues. `None` if the copy is complete.
    pub(super) copy_start: Option<Bytes>,
    /// The source's index at which the newest imported page was read.
    pub(super) imported: Index,
    /// The highest `MovePage::shift_ms` of the imported pages, and at least 0.
    pub(super) shift_ms: u64,
    pub(super) adoption: Option<Adoption>,
}

/// The next record that a purge examines.
#[derive(Debug, Default)]
pub(super) struct PurgeCursor {
    /// Whether `key` is the key of a value. Otherwise it is a key of the `Touched` index.
    pub(super) in_values: bool,
    pub(super) key: Bytes,
}

/// Tags of [`Task`].
mod tag {
    pub(super) const IDLE: u8 = 0;
    pub(super) const SOURCE: u8 = 1;
    pub(super) const DESTINATION: u8 = 2;
    pub(super) const PURGE: u8 = 3;
}

fn key(place: Place) -> Bytes {
    state_key(place.group, place.generation, StateKind::Slots, &[])
}

impl Ownership {
    /// Reads the record from the current state or from a pinned snapshot.
    pub(in crate::kv::state_machine) fn load(reader: &impl Reader, place: Place) -> Result<Self, StorageError> {
        let Some(record) = reader.get(Space::State, &key(place))? else {
            return Ok(Self::default());
        };
        decode_with(record, Self::get).map_err(|e| damaged("slots", e))
    }

    pub(in crate::kv::state_machine) fn stage(&self, store: &mut Store, place: Place) {
        store.put(Space::State, key(place), encode_with(|buffer| self.put(buffer)));
    }

    pub(in crate::kv::state_machine) fn owned(&self) -> Option<SlotSet> {
        self.owned
    }

    pub(super) fn sealed(&self) -> Option<&SlotSet> {
        match &self.task {
            Task::Source(outgoing) => outgoing.seal.as_ref().map(|seal| &seal.slots),
            _ => None,
        }
    }

    fn put(&self, buffer: &mut BytesMut) {
        put_option(buffer, self.owned.as_ref(), put_slots);
        put_varint(buffer, self.latest.0);
        put_task(buffer, &self.task);
        put_option(buffer, self.first_adoption, put_position);
        self.bases.put(buffer);
        put_varint(buffer, self.adopted_time.0);
        put_varint(buffer, self.postponed_until.0);
    }

    fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        Ok(Self {
            owned: get_option(decoder, get_slots)?,
            latest: MoveId(decoder.varint()?),
            task: get_task(decoder)?,
            first_adoption: get_option(decoder, get_position)?,
            bases: VersionBases::get(decoder)?,
            adopted_time: ReplicatedTime(decoder.varint()?),
            postponed_until: ReplicatedTime(decoder.varint()?),
        })
    }
}

fn put_task(buffer: &mut BytesMut, task: &Task) {
    match task {
        Task::Idle => buffer.put_u8(tag::IDLE),
        Task::Source(outgoing) => {
            buffer.put_u8(tag::SOURCE);
            put_position(buffer, outgoing.begun);
            put_slots(buffer, &outgoing.moving);
            put_varint(buffer, outgoing.round);
            put_option(buffer, outgoing.seal.as_ref(), put_seal);
            put_slots(buffer, &outgoing.locked);
            put_varint(buffer, outgoing.locked_until.0);
        }
        Task::Destination(incoming) => {
            buffer.put_u8(tag::DESTINATION);
            put_position(buffer, incoming.begun);
            put_slots(buffer, &incoming.moving);
            put_optional_bytes(buffer, incoming.copy_start.as_ref());
            put_varint(buffer, incoming.imported.0);
            put_varint(buffer, incoming.shift_ms);
            put_option(buffer, incoming.adoption, put_adoption);
        }
        Task::Purge(cursor) => {
            buffer.put_u8(tag::PURGE);
            buffer.put_u8(cursor.in_values.into());
            put_bytes(buffer, &cursor.key);
        }
    }
}

fn get_task(decoder: &mut Decoder) -> Result<Task, Malformed> {
    Ok(match decoder.u8()? {
        tag::IDLE => Task::Idle,
        tag::SOURCE => Task::Source(Box::new(Outgoing {
            begun: get_position(decoder)?,
            moving: get_slots(decoder)?,
            round: decoder.varint()?,
            seal: get_option(decoder, get_seal)?,
            locked: get_slots(decoder)?,
            locked_until: ReplicatedTime(decoder.varint()?),
        })),
        tag::DESTINATION => Task::Destination(Box::new(Incoming {
            begun: get_position(decoder)?,
            moving: get_slots(decoder)?,
            copy_start: get_option(decoder, Decoder::bytes)?,
            imported: Index(decoder.varint()?),
            shift_ms: decoder.varint()?,
            adoption: get_option(decoder, get_adoption)?,
        })),
        tag::PURGE => Task::Purge(PurgeCursor { in_values: decoder.flag()?, key: decoder.bytes()? }),
        other => return Err(Malformed::Tag(other)),
    })
}
