//! The surroundings of one step of the core: its time, the store, and the effects that it has produced.

use super::contract::{BackgroundRead, Effect, Fault, Reply, RequestId, Store, Table};
use super::message::Fetch;
use bytes::Bytes;
use fulcrum_types::{Direction, Now, RequestError};

/// Maximum number of objects in a page that the replica asks for itself.
pub(super) const PAGE_OBJECTS: usize = 4096;
/// Maximum size of a page that a peer asks for.
pub(super) const MAX_PAGE_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of deleted records that one read of objects or marks skips.
const DELETED_MAX: usize = 2048;

/// The time, the store and the effects of one step.
pub(super) struct Step<'a> {
    /// Its wall time is the time of the group.
    pub now: Now,
    /// This replica's uncorrected wall clock.
    pub own_wall_ms: u64,
    /// The wall clocks of a majority are known to have passed this time.
    pub passed_ms: u64,
    pub store: &'a mut dyn Store,
    pub effects: &'a mut Vec<Effect>,
}

/// Consecutive records of a table.
#[derive(Default)]
pub(super) struct RecordPage {
    /// Keys and values.
    pub records: Vec<(Bytes, Bytes)>,
    /// The boundary after the records, if the range has more.
    pub next: Option<Bytes>,
}

impl Step<'_> {
    pub fn reply(&mut self, id: RequestId, result: Result<Reply, RequestError>) {
        self.effects.push(Effect::Reply { id, result });
    }

    /// The encoded object of a key. Empty if there is none.
    pub fn object_record(&mut self, key: &[u8]) -> Result<Bytes, Fault> {
        Ok(self.store.get(Table::Objects, key)?.unwrap_or_default())
    }

    /// Reads up to `limit` records of about `max_bytes` in total, and at least one. A read of objects also ends
    /// after [`DELETED_MAX`] deleted records, so it can return none although the range has more.
    pub fn read_page(
        &mut self,
        table: Table,
        (start, end): (&[u8], &[u8]),
        direction: Direction,
        limit: usize,
        max_bytes: usize,
    ) -> Result<RecordPage, Fault> {
        let mut page = RecordPage::default();
        if !end.is_empty() && start >= end {
            return Ok(page);
        }

        // The scan visits deleted records too, as `None`. Returning false ends it.
        let mut bytes = 0;
        let mut deleted = 0;
        self.store.scan(table, start, end, direction, &mut |key, value| {
            let Some(value) = value else {
                deleted += 1;
                if deleted > DELETED_MAX && matches!(table, Table::Objects | Table::Marks) {
                    page.next = Some(direction.before(key));
                    return false;
                }
                return true;
            };

            // The first record always fits, so that the caller makes progress.
            bytes += key.len() + value.len();
            let is_full = page.records.len() >= limit || bytes > max_bytes;
            if is_full && !page.records.is_empty() {
                page.next = Some(direction.before(key));
                return false;
            }
            page.records.push((Bytes::copy_from_slice(key), value));
            true
        })?;
        Ok(page)
    }

    /// [`Self::read_page`] in ascending order.
    pub fn read_forward(
        &mut self,
        table: Table,
        range: (&[u8], &[u8]),
        limit: usize,
        max_bytes: usize,
    ) -> Result<RecordPage, Fault> {
        self.read_page(table, range, Direction::Forward, limit, max_bytes)
    }

    /// Reads the page that a peer has asked for.
    pub fn read_for_peer(&mut self, fetch: &Fetch) -> Result<RecordPage, Fault> {
        let table = if fetch.wants_marks { Table::Marks } else { Table::Objects };
        let max_bytes = fetch.max_bytes.min(MAX_PAGE_BYTES);
        self.read_page(table, (&fetch.start, &fetch.end), fetch.direction, fetch.limit, max_bytes)
    }

    /// Reads the objects of these keys into the store's cache, until it has read a page.
    pub fn prefetch<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) -> Result<(), Fault> {
        let mut bytes = 0;
        for key in keys {
            bytes += self.object_record(key)?.len();
            if bytes > MAX_PAGE_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Runs the reads of background work. Returns `None` if they need the disk, and the work must wait.
    pub fn try_read<T>(
        &mut self,
        kind: BackgroundRead,
        read: impl FnOnce(&mut Self) -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        if !self.store.begin_attempt(kind) {
            return Ok(None);
        }
        let result = read(self);
        let is_valid = self.store.end_attempt(kind);
        if is_valid { result.map(Some) } else { Ok(None) }
    }
}
