//! The records of a page, and how the destination stores them.
//!
//! An import overwrites a key without comparing versions. That is safe because the destination accepts pages only in
//! the order in which the source read them. Imports make no changes for watches.

use super::ownership::Task;
use crate::kv::state_machine::retry::MovedClient;
use crate::kv::state_machine::transactions::Marker;
use crate::kv::state_machine::value::{Content, Summary, ValueRecord};
use crate::kv::state_machine::{Moment, StateMachine, damaged};
use bytes::Bytes;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{Condition, Index, MovePage};
use serde::{Deserialize, Serialize};

/// A record in a page.
#[derive(Serialize, Deserialize)]
pub(in crate::kv::state_machine) enum MovedRecord {
    /// A key with its encoded value or tombstone. `None` if the source no longer has a record of the key.
    Key(Bytes, Option<Bytes>),
    Client(MovedClient),
    Marker(Marker),
}

/// Checks the records of a page before it enters the log. A malformed page would stop every replica.
pub(in crate::kv) fn check_records(page: &MovePage) -> Result<(), Malformed> {
    let mut rest = page.records.clone();
    while !rest.is_empty() {
        if let MovedRecord::Key(_, Some(record)) = codec::take(&mut rest)? {
            ValueRecord::decode(record)?;
        }
    }
    Ok(())
}

impl StateMachine {
    /// Reads the records that the import of a page needs.
    pub(in crate::kv::state_machine) fn prefetch_page(&mut self, store: &Store, page: &MovePage, is_copy: bool) {
        let mut rest = page.records.clone();
        while let Ok(record) = codec::take(&mut rest) {
            match record {
                MovedRecord::Key(..) if is_copy => {}
                MovedRecord::Key(key, _) => self.prefetch_key(store, &key, &Condition::None),
                MovedRecord::Client(client) => self.prefetch_client(store, &client),
                MovedRecord::Marker(marker) => self.prefetch_marker(store, &marker),
            }
        }
    }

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
        incoming.copy_start = copy_start.and(page.next.clone());
        let moving = incoming.moving;
        // `Adopt` raises the base exactly. Raise it now too, because a forced start can end a move without `Adopt`.
        self.ownership.bases.raise_above(moment.index, page.settled, moment.time);
        let mut rest = page.records.clone();
        while !rest.is_empty() {
            match codec::take(&mut rest).map_err(|e| damaged("imported page", e))? {
                // A late duplicate of a page must not overwrite a key that this group has adopted meanwhile.
                MovedRecord::Key(key, _) if !moving.contains(self.slot_of(&key)) => {}
                MovedRecord::Key(key, record) => {
                    let record = record.map(ValueRecord::decode).transpose();
                    let record = record.map_err(|e| damaged("imported page", e))?;
                    let replaced = match copy_start {
                        // The group has no record of a key that the copy brings.
                        Some(_) => Summary::default(),
                        None => self.read_summary(store, &key)?,
                    };
                    match record {
                        Some(record) => self.import_key(store, moment, &key, &replaced, record, page.shift_ms),
                        None => self.delete_record(store, &key, &replaced),
                    }
                }
                MovedRecord::Client(client) => self.import_client(store, moment.time, client, &moving)?,
                MovedRecord::Marker(marker) => self.import_marker(store, moment, marker)?,
            }
        }
        Ok(true)
    }

    /// Replaces the record of a key. Adds `shift_ms` to the time at which the new record is due.
    fn import_key(
        &mut self,
        store: &mut Store,
        moment: Moment,
        key: &Bytes,
        replaced: &Summary,
        mut record: ValueRecord,
        shift_ms: i64,
    ) {
        let (due_ms, earliest) = match &mut record.content {
            Content::Value { expires_at_ms, .. } => (expires_at_ms, 0),
            // This group's time can be ahead of the source's, so the retention starts again.
            Content::Tombstone { until_ms } => (until_ms, moment.time.0.saturating_add(self.limits.tombstone_ms())),
        };
        if *due_ms != 0 {
            *due_ms = due_ms.saturating_add_signed(shift_ms).max(1);
        }
        *due_ms = earliest.max(*due_ms);
        if *due_ms != 0 {
            self.schedule(store, *due_ms, key);
        }
        // Only the keys that clients add can outrun a move.
        let added = self.added;
        self.write_record(store, key, replaced, &record);
        self.added = added;
    }
}
