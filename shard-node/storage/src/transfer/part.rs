//! The content of a snapshot's part: the [`MARKER`], or a list of items. The last item with a key decides its value.
//!
//! ```text
//! value:     | kind | key | value |
//! tombstone: | TOMBSTONE | kind | key |
//! block:     | BLOCK | a data block as a table stores it |
//! ```
//!
//! Keys omit the group and the generation, which the receiver chooses.

use crate::keys::{GENERATION_END, STATE_PREFIX, StateKind, TreeId, state_key};
use crate::reader::Record;
use crate::tables::ReceivedBlock;
use bytes::{BufMut, Bytes};
use fulcrum_types::codec::{self, Malformed};

/// The content of the parts before and after the tables of a large snapshot.
pub(crate) const MARKER: &[u8] = &[255];
const BLOCK: u8 = 254;
const TOMBSTONE: u8 = 253;

/// A checked item of a received part.
pub(crate) enum Item {
    Record(Record),
    Block(ReceivedBlock),
}

impl Item {
    /// Decodes the next item, with the keys of `state`.
    pub(crate) fn take(rest: &mut Bytes, state: TreeId) -> Result<Self, Malformed> {
        match codec::take(rest)? {
            BLOCK => ReceivedBlock::check(codec::take_bytes(rest)?, state).map(Self::Block).ok_or(Malformed::Invalid),
            TOMBSTONE => {
                let kind = codec::take(rest)?;
                Ok(Self::Record(Record::new(take_key(rest, kind, state)?, None)))
            }
            kind => {
                let key = take_key(rest, kind, state)?;
                Ok(Self::Record(Record::new(key, Some(codec::take_bytes(rest)?))))
            }
        }
    }
}

fn take_key(rest: &mut Bytes, kind: u8, state: TreeId) -> Result<Bytes, Malformed> {
    let kind = StateKind::from_tag(kind).ok_or(Malformed::Invalid)?;
    let key = state_key(state.group, state.generation(), kind, &codec::take_bytes(rest)?);
    // A block stores the length of a key in 16 bits.
    if u16::try_from(key.len()).is_ok() { Ok(key) } else { Err(Malformed::Invalid) }
}

pub(crate) fn put_record(content: &mut impl BufMut, record: &Record) {
    if record.value.is_none() {
        content.put_u8(TOMBSTONE);
    }
    content.put_u8(record.key[GENERATION_END]);
    codec::put_bytes(content, &record.key[STATE_PREFIX..]);
    if let Some(value) = &record.value {
        codec::put_bytes(content, value);
    }
}

pub(super) fn put_block(content: &mut impl BufMut, stored: &[u8]) {
    content.put_u8(BLOCK);
    codec::put_bytes(content, stored);
}
