//! Loads the initial state of a watch. Sends the current values page by page, together with the changes that happen
//! during the load.
//!
//! **Guarantee.** The client receives each key's value as of one log entry, and then exactly the changes of later
//! entries.
//!
//! **Protocol.** For each page:
//!
//! 1. Read the rows after the last key sent, exactly as of some log entry P.
//! 2. Follow the log up to P. Send the changes to keys of earlier pages. Drop the changes to other keys, because their
//!    pages are read at P or later. A resumed watch drops no deletes and expiries, because its client can hold a part
//!    of the next page.
//! 3. Send the page. The cursor is now at P.
//!
//! The cursor thus keeps up with the log, however large the keyspace is. A watch token issued between two pages resumes
//! the watch at the next page. The idea comes from watermark-based snapshots in change data capture: Andreakis and
//! Papapanagiotou, *DBLog*, 2019.
//!
//! **Splits.** The watch discards a page if the group settles a split before P. Both halves then continue after the
//! same key. A sealed slot does not change, so the child's log has exactly the changes that earlier pages lack.

use super::follow::{GroupWatcher, SplitEntry};
use super::poll::{Origin, PAGE_BYTES_MAX, WatchPage};
use crate::replies::unexpected_answer;
use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_types::range::successor;
use fulcrum_types::{
    Answer, Cursor, KeyRange, Level, LogPosition, Query, ReadRequest, ReplicatedTime, RequestError, ScanQuery,
    Selection, SlotSet, VersionedValue,
};
use std::time::Duration;

const PAGE_ROWS: usize = 512;
/// The memory of a decoded row, without its key and value. It limits the rows of a small page.
const ROW_BYTES: usize = 192;

/// The rows of some slots after their last key sent, as of one log entry.
pub(super) struct CurrentPage {
    slots: SlotSet,
    rows: Vec<(Bytes, VersionedValue)>,
    /// The last key that the page covers. `None` if it covers the rest of the selection.
    through: Option<Bytes>,
    origin: Origin,
}

impl GroupWatcher<'_> {
    /// Reads the next page of current values. Returns `None` if there is nothing to load, or if the cluster map and the
    /// watch are on different sides of a split. In both cases, the watch must follow the log.
    pub(super) async fn next_page(&self) -> Result<Option<CurrentPage>, RequestError> {
        let Some((sent_through, &slots)) = self.position.loading.first_key_value() else {
            return Ok(None);
        };
        let range = unsent_range(&self.watch.selection, sent_through);

        // Do not read an older state than the client has seen. `ask` adds the cursor's position to the request.
        let level =
            if self.watch.keyspace.options.mode.may_lose_writes() { Level::Session } else { Level::Linearizable };
        let rows = PAGE_ROWS.min(self.page_bytes / ROW_BYTES) as u32;
        let has_hard_limit = self.page_bytes < PAGE_BYTES_MAX;
        let query = Query::Current(ScanQuery { has_hard_limit, ..ScanQuery::new(range, rows, self.page_bytes as u32) });
        let mut read = ReadRequest::new(level, query);
        read.slots = Some(Box::new(slots));
        let answered = match self.reader().ask(read).await {
            Err(RequestError::WrongGroup { .. }) => return Ok(None),
            answered => answered?,
        };
        let Answer::Rows { rows, next } = answered.answer else {
            return Err(unexpected_answer(&answered.answer));
        };

        // A page without rows has still covered the deleted keys before `next`. With a hard limit, it can also have
        // ended at a large row, so a larger page repeats it.
        let through = match (rows.last(), next) {
            (_, None) => None,
            (Some((last, _)), Some(_)) => Some(last.clone()),
            (None, Some(_)) if has_hard_limit => Some(sent_through.clone()),
            (None, Some(next)) => Some(next.slice(..next.len().saturating_sub(1))),
        };
        Ok(Some(CurrentPage {
            slots,
            rows,
            through,
            origin: Origin::new(&answered.receipt, ReplicatedTime::default(), ReplicatedTime::default()),
        }))
    }

    /// Sends the changes up to the entry at which `page` was read, and then the page. Returns the entry of a split
    /// instead, if it finds one on the way.
    pub(super) async fn load(&mut self, page: CurrentPage) -> Result<Option<SplitEntry>, RequestError> {
        let read_at = page.origin.applied;
        while is_before(self.position.cursor, read_at) {
            let mut polled = self.poll(Duration::ZERO).await?;
            polled.end_at(read_at);
            if let Some(entry) = self.deliver(polled).await {
                return Ok(Some(entry));
            }
        }

        if self.position.cursor != Cursor::behind(read_at) {
            // The page and the changes come from the two sides of an `async` failover. The next read reports the loss.
            return Ok(None);
        }

        // Record the progress first, because the message contains the position.
        self.position.take_loading(page.slots);
        if let Some(through) = page.through {
            // Copy the key, because it shares the memory of the whole page.
            self.position.add_loading(Bytes::copy_from_slice(&through), page.slots);
        }
        let rows = page.rows.into_iter().map(|(key, value)| KeyValues::from(Some(value)).into_row(key));
        self.send(rows.collect(), Vec::new(), page.origin).await;
        Ok(None)
    }
}

impl WatchPage {
    /// Drops everything after the entry `last`, if the poll has passed that entry.
    fn end_at(&mut self, last: LogPosition) {
        if !is_before(self.reached, last) && self.reached.position.epoch >= last.epoch {
            self.changes.retain(|change| change.position.index <= last.index);
            self.reached = Cursor::behind(last);
            self.split = None;
        }
    }
}

/// Returns the range of the selected keys after `sent_through`. The empty key means that nothing was sent.
fn unsent_range(selection: &Selection, sent_through: &Bytes) -> KeyRange {
    let start = if sent_through.is_empty() { Bytes::new() } else { successor(sent_through) };
    selection.range().intersect(KeyRange::new(start, Bytes::new()))
}

/// Returns whether the cursor has not yet passed all changes of the log entry at `position`.
fn is_before(cursor: Cursor, position: LogPosition) -> bool {
    let index = cursor.position.index;
    index < position.index || (index == position.index && cursor.part.is_some())
}
