//! The scrub reads all table files slowly, and compares their checksums with the manifest. It finds damage in data
//! that no request reads, before a second fault in the same stripe makes it permanent.
//!
//! A *pass* reads the files that existed when it began. It thus ends even if new files appear faster than it reads.

use super::TICKS_UNTIL_IDLE;
use crate::engine::Engine;
use crate::os::{File, OpenMode, os, scaled};
use crate::tables::{Manifest, TableFiles};
use fulcrum_types::Mono;
use std::io;
use std::sync::atomic::Ordering;

/// The scrub reads this many bytes per step, and takes a step every twentieth of `idle_after`: 4 MiB/s by default.
const STEP_BYTES: u64 = 2 * 1024 * 1024;
/// After other work has delayed the scrub, it makes up for at most this many steps at once.
const LATE_STEPS_MAX: u32 = 20;
/// The pause between two passes, as a multiple of `idle_after`.
const PAUSE_IDLE_PERIODS: u32 = 6;

/// The progress of a pass.
pub(super) struct Scrub {
    start: Mono,
    next_step: Mono,
    /// The highest number of a file in the pass. `None` until the pass begins.
    last_file: Option<u64>,
    /// The lowest number of a file that the pass has not finished.
    next_file: u64,
    /// That file, if the pass has begun it.
    partial: Option<PartialFile>,
}

/// A file that the scrub has read up to its current offset.
struct PartialFile {
    file: File,
    offset: u64,
    checksum: crc32fast::Hasher,
}

impl Scrub {
    /// Creates a pass that begins at `start`.
    pub(super) fn new(start: Mono) -> Self {
        Self { start, next_step: start, last_file: None, next_file: 0, partial: None }
    }

    /// Takes the steps that are due.
    pub(super) fn step(&mut self, engine: &Engine, manifest: &Manifest, now: Mono) {
        for _ in 0..LATE_STEPS_MAX {
            if now < self.next_step {
                return;
            }
            self.next_step = self.next_step + engine.idle_after / TICKS_UNTIL_IDLE;
            self.continue_pass(engine, manifest, now);
        }
        self.next_step = self.next_step.max(now);
    }

    /// Takes one step: reads up to [`STEP_BYTES`] of the next files, and marks the damaged ones for a rewrite.
    fn continue_pass(&mut self, engine: &Engine, manifest: &Manifest, now: Mono) {
        let newest_file = manifest.files.keys().next_back().copied().unwrap_or(0);
        let last_file = *self.last_file.get_or_insert(newest_file);

        let files = &engine.files;
        let mut budget = scaled(STEP_BYTES);
        for (&number, summary) in manifest.files.range(self.next_file..last_file + 1) {
            match self.continue_file(files, number, &mut budget) {
                Ok(None) => return,
                Ok(Some(checksum)) if checksum == summary.checksum => {}
                Ok(Some(_)) => files.mark_for_rewrite(number, "the scrub has found a wrong checksum"),
                Err(error) => files.mark_for_rewrite(number, &error.to_string()),
            }
            self.next_file = number + 1;
        }

        // The pass is complete. The next read tries the unreadable tables again, and reports those still in use.
        *files.counters.scrubbed_at.lock() = self.start;
        *self = Self::new(now + engine.idle_after * PAUSE_IDLE_PERIODS);
        files.damage.lock().tables.clear();
    }

    /// Reads more of a file. Returns its checksum at its end, or `None` if the budget of bytes is spent.
    fn continue_file(&mut self, files: &TableFiles, number: u64, budget: &mut u64) -> io::Result<Option<u32>> {
        // The file of the last step may have left the manifest since.
        let mut partial = match self.partial.take() {
            Some(partial) if self.next_file == number => partial,
            _ => PartialFile {
                file: os().open(&files.path(number), OpenMode::Read)?,
                offset: 0,
                checksum: crc32fast::Hasher::new(),
            },
        };

        // Read as much as the budget allows. If some of it remains, the file has ended.
        let read = partial.file.length()?.saturating_sub(partial.offset).min(*budget);
        let mut bytes = vec![0; read as usize];
        partial.file.read_exact_at(&mut bytes, partial.offset)?;
        partial.offset += read;
        partial.checksum.update(&bytes);
        files.counters.scrubbed_bytes.fetch_add(read, Ordering::Relaxed);
        *budget -= read;
        if *budget > 0 {
            return Ok(Some(partial.checksum.finalize()));
        }

        self.next_file = number;
        self.partial = Some(partial);
        Ok(None)
    }
}
