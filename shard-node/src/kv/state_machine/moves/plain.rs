//! Reads and writes the pages of ordered groups on behalf of a leaderless group. Such a group exchanges only values.

use super::import::MovedRecord;
use crate::kv::state_machine::value::{Content, ValueRecord};
use bytes::{Bytes, BytesMut};
use fulcrum_common::record::{Decoder, Malformed};
use fulcrum_types::{Sibling, Version};

/// Adds a key to the records of a page. `None` means that the key has no value.
pub(crate) fn put_plain_value(records: &mut BytesMut, key: Bytes, value: Option<Sibling>, version: Version) {
    let record = value.map(|sibling| {
        let (value, expires_at_ms) = (sibling.value, sibling.expires_at_ms);
        let content = Content::Value { value, expires_at_ms };
        ValueRecord { version, content }.encode()
    });
    MovedRecord::Key(key, record).put(records);
}

/// Returns the keys in the records of a page, with their values. Skips retry outcomes and transaction markers.
///
/// The time of each write is unknown, so it is 0. Every later write therefore wins under `last_writer_wins`.
pub(crate) fn plain_values(records: Bytes) -> Result<Vec<(Bytes, Option<Sibling>)>, Malformed> {
    let (mut decoder, mut values) = (Decoder::new(records), Vec::new());
    while !decoder.is_empty() {
        let MovedRecord::Key(key, record) = MovedRecord::get(&mut decoder)? else {
            continue;
        };
        let value = match record
            .map(ValueRecord::decode)
            .transpose()?
            .map(|record| record.content)
        {
            Some(Content::Value { value, expires_at_ms }) => Some(Sibling {
                value,
                written_at_ms: 0,
                expires_at_ms,
            }),
            Some(Content::Tombstone) | None => None,
        };
        values.push((key, value));
    }
    Ok(values)
}
