//! The memory of small values. It grows in chunks, because one growing vector would copy megabytes on the event loop.

use std::sync::atomic::{AtomicU64, Ordering};

const CHUNK_BYTES: usize = 32 * 1024;

/// Where the store keeps a small value in memory. It lets the next put of that key skip the search in the sorted map.
///
/// The holder must drop it if the key changes in another way. The store itself detects clears, checkpoints and
/// snapshots. The default names no value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Location {
    buffer: u64,
    start: u32,
    length: u16,
}

/// Returns an id that no buffer has had, and never 0.
fn new_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Values by their offset. A value never spans two chunks, so some offsets stay unused.
#[derive(Clone, Debug)]
pub(super) struct Buffer {
    /// A clone keeps the id, because it has the same offsets.
    id: u64,
    full: Vec<Vec<u8>>,
    open: Vec<u8>,
}

impl Default for Buffer {
    fn default() -> Self {
        Self { id: new_id(), full: Vec::new(), open: Vec::new() }
    }
}

impl Buffer {
    /// The offset after the last value.
    pub(super) fn len(&self) -> usize {
        self.full.len() * CHUNK_BYTES + self.open.len()
    }

    /// Appends a value, and returns its offset.
    pub(super) fn push(&mut self, value: &[u8]) -> usize {
        debug_assert!(value.len() < CHUNK_BYTES, "the value must be small");
        if self.open.len() + value.len() >= CHUNK_BYTES {
            self.full.push(std::mem::replace(&mut self.open, Vec::with_capacity(CHUNK_BYTES)));
        }
        let start = self.len();
        self.open.extend_from_slice(value);
        start
    }

    pub(super) fn get(&self, start: usize, length: u16) -> &[u8] {
        let chunk = self.full.get(start / CHUNK_BYTES).unwrap_or(&self.open);
        &chunk[start % CHUNK_BYTES..][..usize::from(length)]
    }

    pub(super) fn location(&self, start: usize, length: u16) -> Location {
        u32::try_from(start).map(|start| Location { buffer: self.id, start, length }).unwrap_or_default()
    }

    pub(super) fn invalidate_locations(&mut self) {
        self.id = new_id();
    }

    /// Returns the value at a location, if that is valid in this buffer.
    pub(super) fn at(&self, location: Location) -> Option<&[u8]> {
        (location.buffer == self.id).then(|| self.get(location.start as usize, location.length))
    }

    /// Replaces the value at a location, if that is valid and has the same length. Returns whether it has done so.
    pub(super) fn overwrite(&mut self, location: Location, value: &[u8]) -> bool {
        if location.buffer != self.id || usize::from(location.length) != value.len() {
            return false;
        }
        let start = location.start as usize;
        let chunk = self.full.get_mut(start / CHUNK_BYTES).unwrap_or(&mut self.open);
        chunk[start % CHUNK_BYTES..][..value.len()].copy_from_slice(value);
        true
    }

    /// Moves the last value, which begins at `start`, over a value at `place` that is at least as long.
    pub(super) fn move_last(&mut self, start: usize, place: usize) {
        let start = start % CHUNK_BYTES;
        let length = self.open.len() - start;
        match self.full.get_mut(place / CHUNK_BYTES) {
            Some(chunk) => chunk[place % CHUNK_BYTES..][..length].copy_from_slice(&self.open[start..]),
            None => self.open.copy_within(start.., place % CHUNK_BYTES),
        }
        self.open.truncate(start);
    }
}
