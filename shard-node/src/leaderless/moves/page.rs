//! The records of a page between two leaderless groups, and the limit for the work of one step.

use bytes::{Bytes, BytesMut};
use fulcrum_common::record::{Decoder, Malformed, get_list, get_option, put_bytes, put_list, put_option, put_varint};
use fulcrum_replication::leaderless::Imported;
use fulcrum_types::{DataId, Dot, Sibling};

/// The largest budget of a step. With one more object, a page still fits in a message and in a log entry.
const BUDGET_MAX: u32 = 1 << 20;

/// Counts the work of one step, in the unit of `MovePage::cost`.
pub(super) struct Budget {
    pub(super) spent: usize,
    limit: usize,
}

impl Budget {
    pub(super) fn new(limit: u32) -> Self {
        let limit = limit.min(BUDGET_MAX) as usize;
        Self { spent: 0, limit }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.spent > self.limit
    }

    /// Counts a record of this size that the step only reads.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.spent += 32 + bytes / 8;
    }

    /// Counts an object of this size that the step copies or deletes.
    pub(super) fn take(&mut self, bytes: usize) {
        self.spent += 64 + bytes;
    }
}

/// Adds a key with all its values to the records of a page.
pub(super) fn put_object(records: &mut BytesMut, key: &[u8], values: &[Imported]) {
    put_bytes(records, key);
    put_list(records, values, |buffer, Imported { sibling, origin }| {
        put_bytes(buffer, &sibling.value);
        put_varint(buffer, sibling.written_at_ms);
        put_varint(buffer, sibling.expires_at_ms);
        put_option(buffer, *origin, |buffer, dot| {
            put_varint(buffer, dot.actor.0);
            put_varint(buffer, dot.counter);
        });
    });
}

/// Reads the records that [`put_object`] has written.
pub(super) fn objects(records: Bytes) -> Result<Vec<(Bytes, Vec<Imported>)>, Malformed> {
    let (mut decoder, mut objects) = (Decoder::new(records), Vec::new());
    while !decoder.is_empty() {
        objects.push((decoder.bytes()?, get_list(&mut decoder, get_value)?));
    }
    Ok(objects)
}

fn get_value(decoder: &mut Decoder) -> Result<Imported, Malformed> {
    let sibling = Sibling {
        value: decoder.bytes()?,
        written_at_ms: decoder.varint()?,
        expires_at_ms: decoder.varint()?,
    };
    let origin = get_option(decoder, |decoder| {
        let (actor, counter) = (DataId(decoder.varint()?), decoder.varint()?);
        Ok(Dot { actor, counter })
    })?;
    Ok(Imported { sibling, origin })
}
