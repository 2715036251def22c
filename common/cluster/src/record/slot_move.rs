//! Encoding of the requests and responses of slot moves.

use super::log::{get_position, put_position};
use super::{Decoder, Malformed, get_option, put_bytes, put_option, put_signed, put_varint};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_types::{
    Adoption, GroupId, Index, MoveAnswer, MoveId, MoveOperation, MovePage, MoveRequest, MoveState, MoveStep,
    OwnershipChange, Pull, ReplicatedTime, SLOTS, Seal, Slot, SlotSet, Version,
};
use std::time::Duration;

/// Tags of [`MoveStep`] and [`Pull`].
mod request {
    pub(super) const BEGIN: u8 = 1;
    pub(super) const OPEN: u8 = 2;
    pub(super) const CONFIRM: u8 = 3;
    pub(super) const IMPORT: u8 = 4;
    pub(super) const SEAL: u8 = 5;
    pub(super) const UNSEAL: u8 = 6;
    pub(super) const ADOPT: u8 = 7;
    pub(super) const RELEASE: u8 = 8;
    pub(super) const END: u8 = 9;
    pub(super) const PURGE: u8 = 10;
    pub(super) const PULL_COPY: u8 = 11;
    pub(super) const PULL_CHANGES: u8 = 12;
}

/// Tags of [`MoveState`].
mod state {
    pub(super) const SOURCE: u8 = 1;
    pub(super) const DESTINATION: u8 = 2;
    pub(super) const PAGE: u8 = 3;
    pub(super) const PURGING: u8 = 4;
    pub(super) const ENDED: u8 = 5;
    pub(super) const NOT_BEGUN: u8 = 6;
}

/// Writes a slot.
pub fn put_slot(buffer: &mut BytesMut, slot: Slot) {
    put_varint(buffer, slot.0.into());
}

/// Reads a slot written by [`put_slot`].
pub fn get_slot(decoder: &mut Decoder) -> Result<Slot, Malformed> {
    let slot = u16::try_from(decoder.varint()?).ok().filter(|slot| *slot < SLOTS);
    slot.map(Slot).ok_or(Malformed::Number)
}

/// Writes a set of slots.
pub fn put_slots(buffer: &mut BytesMut, slots: &SlotSet) {
    put_bytes(buffer, slots.as_bytes());
}

/// Reads a set written by [`put_slots`].
pub fn get_slots(decoder: &mut Decoder) -> Result<SlotSet, Malformed> {
    SlotSet::from_bytes(&decoder.bytes()?).ok_or(Malformed::Number)
}

/// Writes a seal.
pub fn put_seal(buffer: &mut BytesMut, seal: &Seal) {
    put_varint(buffer, seal.round);
    put_slots(buffer, &seal.slots);
    put_position(buffer, seal.position);
    put_varint(buffer, seal.time.0);
    put_varint(buffer, seal.version.0);
}

/// Reads a seal written by [`put_seal`].
pub fn get_seal(decoder: &mut Decoder) -> Result<Seal, Malformed> {
    Ok(Seal {
        round: decoder.varint()?,
        slots: get_slots(decoder)?,
        position: get_position(decoder)?,
        time: ReplicatedTime(decoder.varint()?),
        version: Version(decoder.varint()?),
    })
}

/// Writes an adoption.
pub fn put_adoption(buffer: &mut BytesMut, adoption: Adoption) {
    put_position(buffer, adoption.position);
    put_position(buffer, adoption.first);
}

/// Reads an adoption written by [`put_adoption`].
pub fn get_adoption(decoder: &mut Decoder) -> Result<Adoption, Malformed> {
    Ok(Adoption { position: get_position(decoder)?, first: get_position(decoder)? })
}

/// Writes a byte string that may be absent.
pub fn put_optional_bytes(buffer: &mut BytesMut, bytes: Option<&Bytes>) {
    put_option(buffer, bytes, |buffer, bytes| put_bytes(buffer, bytes));
}

fn get_u32(decoder: &mut Decoder) -> Result<u32, Malformed> {
    u32::try_from(decoder.varint()?).map_err(|_| Malformed::Number)
}

fn put_page(buffer: &mut BytesMut, page: &MovePage) {
    buffer.reserve(page.records.len() + 8192);
    put_position(buffer, page.read_at);
    put_varint(buffer, page.settled.0);
    put_bytes(buffer, &page.records);
    for number in [page.keys, page.examined, page.cost] {
        put_varint(buffer, number.into());
    }
    put_optional_bytes(buffer, page.next.as_ref());
    put_signed(buffer, page.shift_ms);
}

fn get_page(decoder: &mut Decoder) -> Result<MovePage, Malformed> {
    Ok(MovePage {
        read_at: get_position(decoder)?,
        settled: Version(decoder.varint()?),
        records: decoder.bytes()?,
        keys: get_u32(decoder)?,
        examined: get_u32(decoder)?,
        cost: get_u32(decoder)?,
        next: get_option(decoder, Decoder::bytes)?,
        shift_ms: decoder.signed()?,
    })
}

/// Writes an operation.
pub fn put_operation(buffer: &mut BytesMut, operation: &MoveOperation) {
    put_varint(buffer, operation.id.0);
    match &operation.request {
        MoveRequest::Step(step) => put_step(buffer, step),
        MoveRequest::Pull { pull, budget } => {
            put_pull(buffer, pull);
            put_varint(buffer, (*budget).into());
        }
    }
}

fn put_pull(buffer: &mut BytesMut, pull: &Pull) {
    match pull {
        Pull::Copy { start } => {
            buffer.put_u8(request::PULL_COPY);
            put_bytes(buffer, start);
        }
        Pull::Changes { slots, keys_after, keys_through, markers_after, resume } => {
            buffer.put_u8(request::PULL_CHANGES);
            put_slots(buffer, slots);
            put_varint(buffer, keys_after.0);
            put_varint(buffer, keys_through.0);
            put_varint(buffer, markers_after.0);
            put_bytes(buffer, resume);
        }
    }
}

fn put_step(buffer: &mut BytesMut, step: &MoveStep) {
    match step {
        MoveStep::Begin { owned, moving } => {
            buffer.put_u8(request::BEGIN);
            put_slots(buffer, owned);
            put_slots(buffer, moving);
        }
        MoveStep::Open { owned, moving, begun } => {
            buffer.put_u8(request::OPEN);
            put_slots(buffer, owned);
            put_slots(buffer, moving);
            put_position(buffer, *begun);
        }
        MoveStep::Confirm { read_at } => {
            buffer.put_u8(request::CONFIRM);
            put_position(buffer, *read_at);
        }
        MoveStep::Import { page, copy_start, after } => {
            buffer.put_u8(request::IMPORT);
            put_page(buffer, page);
            put_optional_bytes(buffer, copy_start.as_ref());
            put_varint(buffer, after.0);
        }
        MoveStep::Seal { round, slots } => {
            buffer.put_u8(request::SEAL);
            put_varint(buffer, *round);
            put_slots(buffer, slots);
        }
        MoveStep::Unseal { round } => {
            buffer.put_u8(request::UNSEAL);
            put_varint(buffer, *round);
        }
        MoveStep::Adopt { from, seal } => {
            buffer.put_u8(request::ADOPT);
            put_varint(buffer, from.0);
            put_seal(buffer, seal);
        }
        MoveStep::Release { slots, to, adoption } => {
            buffer.put_u8(request::RELEASE);
            put_slots(buffer, slots);
            put_varint(buffer, to.0);
            put_adoption(buffer, *adoption);
        }
        MoveStep::End { owned } => {
            buffer.put_u8(request::END);
            put_slots(buffer, owned);
        }
        MoveStep::Purge { budget } => {
            buffer.put_u8(request::PURGE);
            put_varint(buffer, (*budget).into());
        }
    }
}

/// Reads an operation written by [`put_operation`].
pub fn get_operation(decoder: &mut Decoder) -> Result<MoveOperation, Malformed> {
    let id = MoveId(decoder.varint()?);
    let pull = match decoder.u8()? {
        request::PULL_COPY => Pull::Copy { start: decoder.bytes()? },
        request::PULL_CHANGES => Pull::Changes {
            slots: get_slots(decoder)?,
            keys_after: Version(decoder.varint()?),
            keys_through: Version(decoder.varint()?),
            markers_after: Index(decoder.varint()?),
            resume: decoder.bytes()?,
        },
        tag => {
            let request = MoveRequest::Step(get_step(decoder, tag)?);
            return Ok(MoveOperation { id, request });
        }
    };
    let budget = get_u32(decoder)?;
    let request = MoveRequest::Pull { pull, budget };
    Ok(MoveOperation { id, request })
}

fn get_step(decoder: &mut Decoder, tag: u8) -> Result<MoveStep, Malformed> {
    Ok(match tag {
        request::BEGIN => MoveStep::Begin { owned: get_slots(decoder)?, moving: get_slots(decoder)? },
        request::OPEN => {
            MoveStep::Open { owned: get_slots(decoder)?, moving: get_slots(decoder)?, begun: get_position(decoder)? }
        }
        request::CONFIRM => MoveStep::Confirm { read_at: get_position(decoder)? },
        request::IMPORT => MoveStep::Import {
            page: get_page(decoder)?,
            copy_start: get_option(decoder, Decoder::bytes)?,
            after: Index(decoder.varint()?),
        },
        request::SEAL => MoveStep::Seal { round: decoder.varint()?, slots: get_slots(decoder)? },
        request::UNSEAL => MoveStep::Unseal { round: decoder.varint()? },
        request::ADOPT => MoveStep::Adopt { from: GroupId(decoder.varint()?), seal: get_seal(decoder)? },
        request::RELEASE => MoveStep::Release {
            slots: get_slots(decoder)?,
            to: GroupId(decoder.varint()?),
            adoption: get_adoption(decoder)?,
        },
        request::END => MoveStep::End { owned: get_slots(decoder)? },
        request::PURGE => MoveStep::Purge { budget: get_u32(decoder)? },
        other => return Err(Malformed::Tag(other)),
    })
}

/// Writes a response.
pub fn put_answer(buffer: &mut BytesMut, answer: &MoveAnswer) {
    put_option(buffer, answer.write_latency, |buffer, latency| {
        put_varint(buffer, u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    });
    put_varint(buffer, answer.added);
    put_option(buffer, answer.time, |buffer, time| put_varint(buffer, time.0));
    match &answer.state {
        MoveState::Source { begun, is_swept, owned, seal } => {
            buffer.put_u8(state::SOURCE);
            put_position(buffer, *begun);
            buffer.put_u8((*is_swept).into());
            put_slots(buffer, owned);
            put_option(buffer, seal.as_ref(), put_seal);
        }
        MoveState::Destination { begun, time, copy_start, imported, stored, adoption } => {
            buffer.put_u8(state::DESTINATION);
            put_position(buffer, *begun);
            put_varint(buffer, time.0);
            put_optional_bytes(buffer, copy_start.as_ref());
            put_varint(buffer, imported.0);
            buffer.put_u8((*stored).into());
            put_option(buffer, *adoption, put_adoption);
        }
        MoveState::Page(page) => {
            buffer.put_u8(state::PAGE);
            put_page(buffer, page);
        }
        MoveState::Purging => buffer.put_u8(state::PURGING),
        MoveState::Ended => buffer.put_u8(state::ENDED),
        MoveState::NotBegun => buffer.put_u8(state::NOT_BEGUN),
    }
}

/// Reads a response written by [`put_answer`].
pub fn get_answer(decoder: &mut Decoder) -> Result<MoveAnswer, Malformed> {
    let write_latency = get_option(decoder, Decoder::varint)?.map(Duration::from_micros);
    let added = decoder.varint()?;
    let time = get_option(decoder, Decoder::varint)?.map(ReplicatedTime);
    let state = match decoder.u8()? {
        state::SOURCE => MoveState::Source {
            begun: get_position(decoder)?,
            is_swept: decoder.flag()?,
            owned: get_slots(decoder)?,
            seal: get_option(decoder, get_seal)?,
        },
        state::DESTINATION => MoveState::Destination {
            begun: get_position(decoder)?,
            time: ReplicatedTime(decoder.varint()?),
            copy_start: get_option(decoder, Decoder::bytes)?,
            imported: Index(decoder.varint()?),
            stored: decoder.flag()?,
            adoption: get_option(decoder, get_adoption)?,
        },
        state::PAGE => MoveState::Page(get_page(decoder)?),
        state::PURGING => MoveState::Purging,
        state::ENDED => MoveState::Ended,
        state::NOT_BEGUN => MoveState::NotBegun,
        other => return Err(Malformed::Tag(other)),
    };
    Ok(MoveAnswer { state, write_latency, added, time })
}

/// Writes a change of ownership.
pub fn put_ownership_change(buffer: &mut BytesMut, change: &OwnershipChange) {
    buffer.put_u8(matches!(change, OwnershipChange::Adopted { .. }).into());
    match change {
        OwnershipChange::Released { slots, to, adoption, was_last } => {
            put_slots(buffer, slots);
            put_varint(buffer, to.0);
            put_adoption(buffer, *adoption);
            buffer.put_u8((*was_last).into());
        }
        OwnershipChange::Adopted { slots, from, sealed_at } => {
            put_slots(buffer, slots);
            put_varint(buffer, from.0);
            put_position(buffer, *sealed_at);
        }
    }
}

/// Reads a change written by [`put_ownership_change`].
pub fn get_ownership_change(decoder: &mut Decoder) -> Result<OwnershipChange, Malformed> {
    Ok(match decoder.flag()? {
        false => OwnershipChange::Released {
            slots: get_slots(decoder)?,
            to: GroupId(decoder.varint()?),
            adoption: get_adoption(decoder)?,
            was_last: decoder.flag()?,
        },
        true => OwnershipChange::Adopted {
            slots: get_slots(decoder)?,
            from: GroupId(decoder.varint()?),
            sealed_at: get_position(decoder)?,
        },
    })
}

#[cfg(test)]
mod tests;
