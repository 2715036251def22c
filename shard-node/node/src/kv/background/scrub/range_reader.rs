//! Computes the checksum of one range of a group's state, in bounded steps that never wait for the disk.

use bytes::Bytes;
use fulcrum_replication::ordered::{RangeChecksum, ScrubRange};
use fulcrum_storage::{Fetch, Generation, Reader, Space, StorageError, Store, StoreSnapshot, generation_range};
use fulcrum_types::range::successor;
use fulcrum_types::{GroupId, KeyRange, LogPosition};
use xxhash_rust::xxh3::Xxh3;

/// Maximum work of one step. A small record counts 1, and so does each KiB.
const WORK_PER_STEP: usize = 256;

/// The result of reading a range.
pub(super) struct RangeDigest {
    pub(super) checksum: RangeChecksum,
    /// The start of the next range. `None` at the end of the state.
    pub(super) next_start: Option<Bytes>,
}

/// Reads a range from a snapshot.
pub(super) struct RangeReader {
    snapshot: StoreSnapshot,
    position: LogPosition,
    /// Length of the group and the generation in each key. They are left out, because generations differ.
    prefix_bytes: usize,
    unread: KeyRange,
    records_left: u64,
    bytes_left: u64,
    hash: Xxh3,
    fetch: Fetch,
}

impl RangeReader {
    /// Takes a snapshot of the state, which must be at `position`.
    pub(crate) fn new(
        store: &Store,
        group: GroupId,
        generation: Generation,
        position: LogPosition,
        range: &ScrubRange,
    ) -> Self {
        let KeyRange { start: prefix, end } = generation_range(group, generation);
        Self {
            snapshot: store.snapshot_of(group),
            position,
            prefix_bytes: prefix.len(),
            unread: KeyRange { start: [&prefix[..], &range.start].concat().into(), end },
            records_left: range.records,
            bytes_left: range.bytes,
            hash: Xxh3::new(),
            fetch: Fetch::default(),
        }
    }

    /// Reads up to the limit of work, or to the first block that is not in memory. Returns the digest at the end.
    pub(super) fn step(&mut self) -> Result<Option<RangeDigest>, StorageError> {
        if self.fetch.is_pending() {
            return Ok(None);
        }

        let start = self.unread.start.clone();
        let mut fetch = std::mem::take(&mut self.fetch);
        let attempt = fetch.attempt(|| self.read_records());

        // The records before a missing block still count.
        if self.unread.start != start {
            fetch.forget_earlier();
        }
        self.fetch = fetch;
        attempt.unwrap_or(Ok(None))
    }

    /// Adds records to the checksum until the range ends, or the step has done its work. Returns the digest at the end.
    fn read_records(&mut self) -> Result<Option<RangeDigest>, StorageError> {
        let mut work = 0;
        for record in self.snapshot.records(Space::State, &self.unread.start, &self.unread.end) {
            let record = record?;
            work += record.work();
            self.unread.start = successor(&record.key);

            // Deleted records differ between equal replicas, so they affect neither the checksum nor the range.
            if let Some(value) = &record.value {
                for part in [&record.key[self.prefix_bytes..], value] {
                    self.hash.update(&(part.len() as u64).to_be_bytes());
                    self.hash.update(part);
                    self.bytes_left = self.bytes_left.saturating_sub(part.len() as u64);
                }
                self.records_left = self.records_left.saturating_sub(1);
            }

            if self.records_left == 0 || self.bytes_left == 0 {
                return Ok(Some(self.digest(Some(self.unread.start.slice(self.prefix_bytes..)))));
            }
            if work >= WORK_PER_STEP {
                return Ok(None);
            }
        }
        Ok(Some(self.digest(None)))
    }

    fn digest(&self, next_start: Option<Bytes>) -> RangeDigest {
        RangeDigest { checksum: RangeChecksum { position: self.position, hash: self.hash.digest() }, next_start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_storage::{MemoryDisk, SimulatedDisk, StateKind, state_key};
    use fulcrum_types::Index;
    use std::sync::Arc;
    use std::time::Duration;

    const GROUP: GroupId = GroupId(1);
    const RECORDS: usize = 2_000;

    /// Returns the checksum of the whole state, and the number of steps.
    fn read_all(store: &Store, wait: impl Fn()) -> (RangeChecksum, usize) {
        let range = ScrubRange { index: Index::ZERO, start: Bytes::new(), records: u64::MAX, bytes: u64::MAX };
        let mut reader = RangeReader::new(store, GROUP, Generation(0), LogPosition::default(), &range);
        for steps in 1..10_000 {
            match reader.step().unwrap() {
                Some(digest) => return (digest.checksum, steps),
                None => wait(),
            }
        }
        panic!("the reader does not finish");
    }

    #[test]
    fn cold_tables_are_read_in_bounded_steps_without_waiting_for_the_disk() {
        let memory = MemoryDisk::immediate();
        let open = |disk: &MemoryDisk| disk.open(Arc::new(|_| {})).0;
        let mut store = Store::new(Box::new(open(&memory)));
        for number in 0..RECORDS {
            let key = state_key(GROUP, Generation(0), StateKind::Value, &number.to_be_bytes());
            store.put(Space::State, key, vec![number as u8; 100].into());
        }
        store.checkpoint();
        let (expected, steps) = read_all(&store, || {});
        assert_eq!(steps, RECORDS.div_ceil(WORK_PER_STEP));

        // The recovery moves the records into tables. The seed decides which blocks are then in memory.
        let mut has_missed = false;
        for seed in 0..8 {
            let mut disk = SimulatedDisk::new(seed, &memory).unwrap();
            let mirror = disk.recover(false).unwrap();
            let cold = Store::new(disk.open(open(&mirror)));
            let blocking_reads = cold.counts().blocking_reads;
            let (found, cold_steps) = read_all(&cold, || disk.run_for(Duration::from_millis(25)));
            has_missed |= cold_steps > steps;
            assert_eq!((found, cold.counts().blocking_reads), (expected, blocking_reads));
        }
        assert!(has_missed, "no step has missed a block");
    }
}
