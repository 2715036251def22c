//! The records of the retry table, and their encoding.

use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::slot_move::{get_slot, put_slot};
use fulcrum_cluster::record::{Decoder, Malformed, encode_with, get_option, put_option, put_signed, put_varint};
use fulcrum_types::{Index, Slot, Version, WriteOutcome};
use std::ops::Range;

/// The outcomes of a request's writes, in order, each with the slot of its key.
pub(in crate::kv::state_machine) type Recorded = Vec<(Slot, WriteOutcome)>;

/// What a group knows about a client. All times are on the table's clock, in milliseconds.
#[derive(Clone, Default)]
pub(super) struct Client {
    /// The low-water mark. The group rejects lower sequence numbers.
    pub(super) low_water: u64,
    /// All stored outcomes have their sequence numbers in this range. A request outside it needs no lookup.
    pub(super) stored: Range<u64>,
    /// Number of outcomes stored since the last attempt to delete those below the mark.
    pub(super) since_trim: u64,
    /// The sweep raises the mark to this number at `due_ms`. `None` if the client has no outcomes.
    pub(super) next_low_water: Option<u64>,
    /// When the sweep next visits the client. 0 if no visit is scheduled.
    pub(super) due_ms: u64,
    /// When the sweep may delete this record.
    pub(super) forget_ms: u64,
    /// The [`slot_bit`]s of all keys that the client has written. A slot move leaves other clients behind.
    pub(super) slots: u64,
    /// Index of the entry that last raised the mark.
    pub(super) raised_at: Index,
}

/// Returns one bit that stands for 16 neighbouring slots.
pub(super) fn slot_bit(slot: Slot) -> u64 {
    1 << (slot.0 / 16 % 64)
}

impl Client {
    pub(super) fn encode(&self) -> Bytes {
        encode_with(|buffer| {
            for number in [
                self.low_water,
                self.stored.start,
                self.stored.end,
                self.since_trim,
                self.due_ms,
                self.forget_ms,
                self.slots,
                self.raised_at.0,
            ] {
                put_varint(buffer, number);
            }
            put_option(buffer, self.next_low_water, put_varint);
        })
    }

    pub(super) fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        Ok(Self {
            low_water: decoder.varint()?,
            stored: decoder.varint()?..decoder.varint()?,
            since_trim: decoder.varint()?,
            due_ms: decoder.varint()?,
            forget_ms: decoder.varint()?,
            slots: decoder.varint()?,
            raised_at: Index(decoder.varint()?),
            next_low_water: get_option(decoder, Decoder::varint)?,
        })
    }
}

const APPLIED: u8 = 0;
const APPLIED_OVER_VALUE: u8 = 1;
const FAILED_ABSENT: u8 = 2;
const FAILED_AT_VERSION: u8 = 3;
const INCREMENTED: u8 = 4;
const NOT_A_COUNTER: u8 = 5;
const OVERFLOW: u8 = 6;

pub(super) fn put_outcomes(buffer: &mut BytesMut, outcomes: impl Iterator<Item = (Slot, WriteOutcome)>) {
    for (slot, outcome) in outcomes {
        put_slot(buffer, slot);
        match outcome {
            WriteOutcome::Applied { version, existed } => {
                buffer.put_u8(if existed { APPLIED_OVER_VALUE } else { APPLIED });
                put_varint(buffer, version.0);
            }
            WriteOutcome::ConditionFailed { current: None } => buffer.put_u8(FAILED_ABSENT),
            WriteOutcome::ConditionFailed { current: Some(version) } => {
                buffer.put_u8(FAILED_AT_VERSION);
                put_varint(buffer, version.0);
            }
            WriteOutcome::Incremented { version, value } => {
                buffer.put_u8(INCREMENTED);
                put_varint(buffer, version.0);
                put_signed(buffer, value);
            }
            WriteOutcome::NotIncremented { overflow } => buffer.put_u8(if overflow { OVERFLOW } else { NOT_A_COUNTER }),
            WriteOutcome::Stored { .. } | WriteOutcome::TooManySiblings => {
                unreachable!("only leaderless groups have this outcome, and they have no retry table")
            }
        }
    }
}

pub(super) fn get_outcomes(decoder: &mut Decoder) -> Result<Recorded, Malformed> {
    let mut outcomes = Vec::new();
    while !decoder.is_empty() {
        let slot = get_slot(decoder)?;
        let outcome = match decoder.u8()? {
            tag @ (APPLIED | APPLIED_OVER_VALUE) => {
                WriteOutcome::Applied { version: Version(decoder.varint()?), existed: tag == APPLIED_OVER_VALUE }
            }
            FAILED_ABSENT => WriteOutcome::ConditionFailed { current: None },
            FAILED_AT_VERSION => WriteOutcome::ConditionFailed { current: Some(Version(decoder.varint()?)) },
            INCREMENTED => WriteOutcome::Incremented { version: Version(decoder.varint()?), value: decoder.signed()? },
            NOT_A_COUNTER => WriteOutcome::NotIncremented { overflow: false },
            OVERFLOW => WriteOutcome::NotIncremented { overflow: true },
            other => return Err(Malformed::Tag(other)),
        };
        outcomes.push((slot, outcome));
    }
    Ok(outcomes)
}
