//! The records of a page, and how the destination stores them.
//!
//! An import overwrites a key without comparing versions. That is safe because the destination accepts pages only in
//! the order in which the source read them. Imports make no changes for watches.

use super::ownership::Task;
use crate::bugs::Bug;
use crate::kv::state_machine::applied::size_of;
use crate::kv::state_machine::retry::MovedClient;
use crate::kv::state_machine::transactions::Marker;
use crate::kv::state_machine::value::{Content, ValueRecord};
use crate::kv::state_machine::{Moment, StateMachine, damaged};
use crate::storage::{Space, StorageError, Store};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_common::record::slot_move::put_optional_bytes;
use fulcrum_common::record::{Decoder, Malformed, get_option, put_bytes};
use fulcrum_types::{Index, MovePage};

/// A record in a page.
pub(super) enum MovedRecord {
    /// A key with its encoded value or tombstone. `None` if the source no longer has a record of the key.
    Key(Bytes, Option<Bytes>),
    Client(MovedClient),
    Marker(Marker),
}

/// Tags of [`MovedRecord`].
mod tag {
    pub(super) const KEY: u8 = 1;
    pub(super) const CLIENT: u8 = 2;
    pub(super) const MARKER: u8 = 3;
}

impl MovedRecord {
    pub(super) fn put(&self, buffer: &mut BytesMut) {
        match self {
            MovedRecord::Key(key, record) => {
                buffer.put_u8(tag::KEY);
                put_bytes(buffer, key);
                put_optional_bytes(buffer, record.as_ref());
            }
            MovedRecord::Client(client) => {
                buffer.put_u8(tag::CLIENT);
                client.put(buffer);
            }
            MovedRecord::Marker(marker) => {
                buffer.put_u8(tag::MARKER);
                marker.put(buffer);
            }
        }
    }

    fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        Ok(match decoder.u8()? {
            tag::KEY => MovedRecord::Key(decoder.bytes()?, get_option(decoder, Decoder::bytes)?),
            tag::CLIENT => MovedRecord::Client(MovedClient::get(decoder)?),
            tag::MARKER => MovedRecord::Marker(Marker::get(decoder)?),
            other => return Err(Malformed::Tag(other)),
        })
    }
}

/// Checks the records of a page before it enters the log. A malformed page would stop every replica.
pub(in crate::kv) fn check_records(page: &MovePage) -> Result<(), Malformed> {
    let mut decoder = Decoder::new(page.records.clone());
    while !decoder.is_empty() {
        if let MovedRecord::Key(_, Some(record)) = MovedRecord::get(&mut decoder)? {
            ValueRecord::decode(record)?;
        }
    }
    Ok(())
}

/// Adds `shift_ms` to the expiry time of an encoded value or tombstone.
fn shifted(encoded: Bytes, shift_ms: i64) -> Result<Bytes, Malformed> {
    let mut record = ValueRecord::decode(encoded.clone())?;
    match &mut record.content {
        Content::Value { expires_at_ms: ms, .. } | Content::Tombstone { until_ms: ms } if *ms != 0 && shift_ms != 0 => {
            *ms = ms.saturating_add_signed(shift_ms).max(1);
            Ok(record.encode())
        }
        _ => Ok(encoded),
    }
}

impl StateMachine {
    /// Stores a page unless it is out of order. Returns whether it was stored.
    pub(super) fn import(
        &mut self,
        store: &mut Store,
        moment: Moment,
        page: &MovePage,
        copy_start: Option<&Bytes>,
        after: Index,
    ) -> Result<bool, StorageError> {
        let Task::Destination(incoming) = &mut self.ownership.task else {
            return Ok(false);
        };
        let is_in_order = (after..=page.read_at.index).contains(&incoming.imported);
        if !is_in_order || incoming.copy_start.as_ref() != copy_start {
            return Ok(false);
        }
        incoming.imported = page.read_at.index;
        incoming.shift_ms = incoming.shift_ms.max(page.shift_ms.try_into().unwrap_or(0));
        // Copy the key, because it shares the memory of the whole page.
        incoming.copy_start = copy_start.and(page.next.as_deref()).map(Bytes::copy_from_slice);
        let moving = incoming.moving;
        // `Adopt` raises the base exactly. Raise it now too, because a forced start can end a move without `Adopt`.
        if !self.bugs.has(Bug::VersionsStartAgain) {
            self.ownership
                .bases
                .raise_above(moment.index, page.settled, moment.time);
        }
        let mut decoder = Decoder::new(page.records.clone());
        while !decoder.is_empty() {
            match MovedRecord::get(&mut decoder).map_err(|e| damaged("imported page", e))? {
                // A late duplicate of a page must not overwrite a key that this group has adopted meanwhile.
                MovedRecord::Key(key, _) if !moving.contains(self.slot_of(&key)) => {}
                MovedRecord::Key(key, record) => {
                    let record = record.map(|record| shifted(record, page.shift_ms)).transpose();
                    let record = record.map_err(|e| damaged("imported page", e))?;
                    self.import_key(store, moment, &key, record, copy_start.is_some())?;
                }
                MovedRecord::Client(client) => self.import_client(store, moment.time, client, &moving)?,
                MovedRecord::Marker(marker) => self.import_marker(store, moment, marker)?,
            }
        }
        Ok(true)
    }

    /// Replaces the record of a key. If `is_new` is set, the group is known to have no record of it.
    fn import_key(
        &mut self,
        store: &mut Store,
        moment: Moment,
        key: &Bytes,
        encoded: Option<Bytes>,
        is_new: bool,
    ) -> Result<(), StorageError> {
        let found = if is_new { None } else { self.read_record(store, key)? };
        let record = encoded.clone().map(ValueRecord::decode).transpose();
        let record = record.map_err(|e| damaged("imported page", e))?;
        self.applied
            .size
            .replace(size_of(key, found.as_ref()), size_of(key, record.as_ref()));
        self.cache.forget(key);
        let (Some(encoded), Some(ValueRecord { version, content })) = (encoded, record) else {
            store.delete(Space::State, self.value_key(key));
            return Ok(());
        };
        let (encoded, due_ms) = match content {
            Content::Value { expires_at_ms, .. } => (encoded, expires_at_ms),
            Content::Tombstone { until_ms } => {
                // This group's time can be ahead of the source's, so the retention starts again.
                let until_ms = until_ms.max(moment.time.0.saturating_add(self.limits.tombstone_ms()));
                let content = Content::Tombstone { until_ms };
                (ValueRecord { version, content }.encode(), until_ms)
            }
        };
        store.put(Space::State, self.value_key(key), encoded);
        if due_ms != 0 {
            self.schedule(store, due_ms, key);
        }
        Ok(())
    }
}
