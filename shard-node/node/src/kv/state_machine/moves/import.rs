//! The records of a page, and how the destination stores them.
//!
//! A slot move sends pages from the source group to the destination. It first *copies* all keys of the moving slots,
//! and then sends the keys that have changed since. Two arguments place a page in this sequence:
//!
//! - `copy_start` is the key at which a page of the copy begins. It is `None` for a page of changes.
//! - `after` is the source's log index up to which the destination must have imported before this page.
//!
//! An import overwrites a key without comparing versions. That is safe because the destination accepts pages only in
//! the order in which the source read them. Imports make no changes for watches.

use super::Moves;
use super::ownership::Task;
use crate::kv::state_machine::damaged;
use crate::kv::state_machine::expiry_clock::ExpiryReading;
use crate::kv::state_machine::retry::{MovedClient, RetryTable};
use crate::kv::state_machine::transactions::{Marker, Transactions};
use crate::kv::state_machine::value::{Content, Summary, ValueRecord};
use crate::kv::state_machine::writer::{EntryWriter, Moment};
use bytes::Bytes;
use fulcrum_storage::StorageError;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{Index, MovePage, SlotSet};
use serde::{Deserialize, Serialize};

/// A record in a page.
#[derive(Serialize, Deserialize)]
pub(crate) enum MovedRecord {
    /// A key with its encoded value or tombstone. `None` if the source no longer has a record of the key.
    Key(Bytes, Option<Bytes>),
    Client(MovedClient),
    Marker(Marker),
    /// The first record of each page while the source has leases.
    Leases(ExpiryReading),
}

/// Checks the records of a page before it enters the log. A malformed page would stop every replica.
pub(crate) fn check_records(page: &MovePage) -> Result<(), Malformed> {
    let mut rest = page.records.clone();
    while !rest.is_empty() {
        if let MovedRecord::Key(_, Some(record)) = codec::take(&mut rest)? {
            ValueRecord::decode(record)?;
        }
    }
    Ok(())
}

impl Moves {
    /// Advances the move over a page. Returns the slots to import from it, or `None` if the page is out of order.
    fn accept_page(
        &mut self,
        moment: Moment,
        page: &MovePage,
        copy_start: Option<&Bytes>,
        after: Index,
    ) -> Option<SlotSet> {
        // A page must follow the last imported one, and continue the copy where it stands.
        let Task::Destination(incoming) = &mut self.ownership.task else { return None };
        let is_in_order = (after..=page.read_at.index).contains(&incoming.imported);
        if !is_in_order || incoming.copy_start.as_ref() != copy_start {
            return None;
        }

        incoming.imported = page.read_at.index;
        incoming.shift_ms = incoming.shift_ms.max(page.shift_ms.try_into().unwrap_or(0));
        if copy_start.is_some() {
            incoming.copy_start = page.next.clone();
        }

        // Later writes here must get higher versions than the imported keys. The step `Adopt` ensures that too, but a
        // forced start can end a move without it.
        self.ownership.bases.raise_above(moment.index, page.settled, moment.time);
        Some(incoming.moving)
    }

    /// Records that an import has added `shift_ms` to an expiry time.
    fn note_shift(&mut self, shift_ms: u64) {
        if let Task::Destination(incoming) = &mut self.ownership.task {
            incoming.shift_ms = incoming.shift_ms.max(shift_ms);
        }
    }
}

/// Stores a page unless it is out of order. Returns whether it was stored.
pub(super) fn import_page(
    writer: &mut EntryWriter<'_>,
    retries: &mut RetryTable,
    transactions: &mut Transactions,
    page: &MovePage,
    copy_start: Option<&Bytes>,
    after: Index,
) -> Result<bool, StorageError> {
    let Some(moving) = writer.moves.accept_page(writer.moment, page, copy_start, after) else {
        return Ok(false);
    };

    // The page's first record can bring the source's expiry clock, which the later keys need.
    let mut source_clock = None;
    let mut rest = page.records.clone();
    while !rest.is_empty() {
        match codec::take(&mut rest).map_err(|e| damaged("imported page", e))? {
            // A late duplicate of a page must not overwrite a key that this group has adopted meanwhile.
            MovedRecord::Key(key, _) if !moving.contains(writer.moves.slot_of(&key)) => {}
            MovedRecord::Key(key, encoded) => {
                // The copy brings only keys that this group lacks, so there is no record to read.
                let replaced = if copy_start.is_some() { Summary::default() } else { writer.read_summary(&key)? };
                import_key(writer, &key, &replaced, encoded, page.shift_ms, source_clock)?;
            }
            MovedRecord::Client(client) => retries.import(writer, client, &moving)?,
            MovedRecord::Marker(marker) => transactions.import_marker(writer, marker)?,
            MovedRecord::Leases(reading) => {
                writer.note_lease(reading.leases_ms);
                source_clock = Some(reading);
            }
        }
    }
    Ok(true)
}

/// Replaces or deletes the record of a key. Adds `shift_ms` to the time at which the new record is due.
fn import_key(
    writer: &mut EntryWriter<'_>,
    key: &[u8],
    replaced: &Summary,
    encoded: Option<Bytes>,
    shift_ms: i64,
    source_clock: Option<ExpiryReading>,
) -> Result<(), StorageError> {
    let Some(encoded) = encoded else {
        writer.values.delete_record(writer.store, key, replaced);
        return Ok(());
    };

    let mut record = ValueRecord::decode(encoded).map_err(|e| damaged("imported page", e))?;
    let source_due_ms = record.due_ms();
    record.shift_due_time(shift_ms);

    // The shift ignores small differences and the lag of the source's expiry clock. Neither may shorten a lease.
    let promised_ms = source_clock.map_or(0, |clock| clock.promised_ms(source_due_ms));
    if promised_ms > 0
        && let Content::Value { expires_at_ms, .. } = &mut record.content
    {
        *expires_at_ms = writer.moment.time.0.saturating_add(promised_ms).max(*expires_at_ms);
        writer.moves.note_shift(expires_at_ms.saturating_sub(source_due_ms));
    }

    writer.values.import(writer.store, key, replaced, record, writer.moment.time);
    Ok(())
}
