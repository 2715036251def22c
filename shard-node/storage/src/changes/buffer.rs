//! The memory of small values. It grows in chunks, because one growing vector would copy megabytes on the event loop.

const CHUNK_BYTES: usize = 32 * 1024;

/// Values by their offset. A value never spans two chunks, so some offsets stay unused.
#[derive(Clone, Debug, Default)]
pub(super) struct Buffer {
    full: Vec<Vec<u8>>,
    open: Vec<u8>,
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
