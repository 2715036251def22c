//! Finds the repeated keys of an input of any size, by an external merge sort of their hashes.
//!
//! The sort needs 16 MiB of memory, and 4 KiB more for each million records. Beyond the first million, it writes
//! 16 bytes per record to an unnamed temporary file.

use crate::records::KeyValueRecord;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

/// Entries per sorted run.
const RUN_ENTRIES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
/// Entries that the merge reads from a run at once.
const BLOCK_ENTRIES: usize = 256;
/// The low bits of an entry are a hash of its value and expiry. They miss one difference in 65,536. Only a dry run
/// needs them.
const VALUE_BITS: u32 = 16;
/// The next bits hold its line.
const LINE_BITS: u32 = 36;
/// The other 76 bits are the hash of its key, so a billion keys collide with a probability of 7 in a million.
const KEY_SHIFT: u32 = VALUE_BITS + LINE_BITS;

/// The hashes of a record and its line, as the bytes of a `u128`.
type Entry = [u8; 16];

/// How often the keys of an input repeat.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct KeyCounts {
    pub(super) distinct: u64,
    /// Number of records that have the key of an earlier record.
    pub(super) repeated: u64,
    /// The line of the first such record, and the line of the earlier record.
    pub(super) first_repeat: Option<(u64, u64)>,
    /// The same for the first record whose value differs from that of the earlier one.
    pub(super) first_conflict: Option<(u64, u64)>,
}

/// Collects the keys of an input.
#[derive(Default)]
pub(super) struct KeyCounter {
    open_run: Vec<Entry>,
    /// The full runs, one after another.
    file: Option<File>,
    full_runs: usize,
    /// Why a run could not be written. The import continues without the count.
    error: Option<io::Error>,
}

impl KeyCounter {
    pub(super) fn add(&mut self, record: &KeyValueRecord, line: u64) {
        let value = xxh3_64_with_seed(&record.value, record.expires_at_ms) as u16;
        let entry = xxh3_128(&record.key) << KEY_SHIFT | u128::from(line) << VALUE_BITS | u128::from(value);
        self.open_run.push(entry.to_ne_bytes());
        if self.open_run.len() == RUN_ENTRIES {
            self.error = self.error.take().or_else(|| self.write_run().err());
            self.open_run.clear();
        }
    }

    /// A failed write closes the file, which frees its space.
    fn write_run(&mut self) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        self.open_run.sort_unstable_by_key(|entry| u128::from_ne_bytes(*entry));
        file.write_all(self.open_run.as_flattened())?;
        self.file = Some(file);
        self.full_runs += 1;
        Ok(())
    }

    /// Merges the runs. The entries of one key are then adjacent, in the order of their lines.
    pub(super) fn finish(mut self) -> io::Result<KeyCounts> {
        if let Some(error) = self.error {
            return Err(error);
        }
        self.open_run.sort_unstable_by_key(|entry| u128::from_ne_bytes(*entry));
        let mut blocks = vec![[Entry::default(); BLOCK_ENTRIES]; self.full_runs];
        let mut heads = BinaryHeap::new();
        for position in (0..=self.full_runs).map(|run| run * RUN_ENTRIES) {
            heads.extend(self.read(position, &mut blocks)?.map(|entry| Reverse((entry, position))));
        }

        let mut counts = KeyCounts::default();
        let mut previous: Option<u128> = None;
        while let Some(Reverse((entry, position))) = heads.pop() {
            match previous.replace(entry) {
                Some(earlier) if earlier >> KEY_SHIFT == entry >> KEY_SHIFT => {
                    let lines = (line_of(entry), line_of(earlier));
                    let first = |known: Option<(u64, u64)>| Some(known.map_or(lines, |known| known.min(lines)));
                    counts.first_repeat = first(counts.first_repeat);
                    if entry as u16 != earlier as u16 {
                        counts.first_conflict = first(counts.first_conflict);
                    }
                    counts.repeated += 1;
                }
                _ => counts.distinct += 1,
            }
            let next = position + 1;
            if !next.is_multiple_of(RUN_ENTRIES) {
                heads.extend(self.read(next, &mut blocks)?.map(|entry| Reverse((entry, next))));
            }
        }
        Ok(counts)
    }

    /// Returns the entry at a position. `blocks` buffers the full runs, so each run must be read in order.
    fn read(&self, position: usize, blocks: &mut [[Entry; BLOCK_ENTRIES]]) -> io::Result<Option<u128>> {
        let (Some(file), Some(block)) = (&self.file, blocks.get_mut(position / RUN_ENTRIES)) else {
            return Ok(self.open_run.get(position % RUN_ENTRIES).copied().map(u128::from_ne_bytes));
        };
        if position.is_multiple_of(BLOCK_ENTRIES) {
            file.read_exact_at(block.as_flattened_mut(), (position * size_of::<Entry>()) as u64)?;
        }
        Ok(Some(u128::from_ne_bytes(block[position % BLOCK_ENTRIES])))
    }
}

fn line_of(entry: u128) -> u64 {
    (entry >> VALUE_BITS) as u64 & ((1 << LINE_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_exactly_at_any_distance() {
        let run = RUN_ENTRIES as u64;
        for (distinct, repeated) in [(0, 0), (1, 1574), (3 * run, 0), (5 * run + 7, 1), (run - 1, 3 * run)] {
            let mut counter = KeyCounter::default();
            for line in 1..=distinct + repeated {
                let key = (line % distinct).to_string().into();
                let value = vec![u8::from(line > distinct + 1)].into();
                counter.add(&KeyValueRecord { key, value, expires_at_ms: 0 }, line);
            }
            assert!(counter.open_run.capacity() <= RUN_ENTRIES);
            let first_repeat = (repeated > 0).then_some((distinct + 1, 1));
            let first_conflict = (repeated > 1).then_some((distinct + 2, 2));
            assert_eq!(counter.finish().unwrap(), KeyCounts { distinct, repeated, first_repeat, first_conflict });
        }
    }
}
