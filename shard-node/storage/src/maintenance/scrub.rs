//! The scrub reads all table files slowly, and compares their checksums with the manifest. It finds damage in data
//! that no request reads, before a second fault in the same stripe makes it permanent.
//!
//! A *pass* reads the files that existed when it began. It thus ends even if new files appear faster than it reads.
//! Their size sets its rate.

use super::{Maintenance, TICKS_UNTIL_IDLE, unless_full};
use crate::engine::Engine;
use crate::error::StorageError;
use crate::os::{File, OpenMode, os, scaled};
use crate::reserve::Claim;
use crate::tables::{Manifest, TableFiles};
use fulcrum_types::Mono;
use std::io;
use std::sync::atomic::Ordering;

/// The scrub reads this many bytes per step. It takes at least 20 steps per `idle_after`: 4 MiB/s by default.
const STEP_BYTES: u64 = 2 * 1024 * 1024;
/// It takes more steps if a pass would last more than this many times `idle_after`: 6 hours by default.
const PASS_IDLE_PERIODS: u64 = 2_160;
/// Maximum number of steps per `idle_after`: 32 MiB/s by default. Requests and merges need the disk too.
const STEPS_PER_PERIOD_MAX: u64 = 160;
/// After other work has delayed the scrub, it makes up for at most this many steps at once.
const LATE_STEPS_MAX: u32 = 20;
/// The pause between two passes, as a multiple of `idle_after`.
const PAUSE_IDLE_PERIODS: u32 = 6;

/// The progress of a pass.
pub(super) struct Scrub {
    start: Mono,
    next_step: Mono,
    /// Number of steps per `idle_after`. `None` until the pass begins.
    rate: Option<u32>,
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
        Self { start, next_step: start, rate: None, last_file: None, next_file: 0, partial: None }
    }

    /// Takes the steps that are due.
    pub(super) fn step(&mut self, engine: &Engine, manifest: &Manifest, now: Mono) {
        for _ in 0..LATE_STEPS_MAX {
            if now < self.next_step {
                return;
            }
            let rate = *self.rate.get_or_insert_with(|| steps_per_idle_period(manifest));
            self.next_step = self.next_step + engine.idle_after / rate;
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

fn steps_per_idle_period(manifest: &Manifest) -> u32 {
    let bytes: u64 = manifest.files.values().map(|file| file.bytes).sum();
    let steps = bytes.div_ceil(scaled(STEP_BYTES) * PASS_IDLE_PERIODS);
    steps.clamp(TICKS_UNTIL_IDLE.into(), STEPS_PER_PERIOD_MAX) as u32
}

impl Maintenance {
    /// Checks the log of the manifest if that is due, and repairs it. Most edits leave its old bytes as they are.
    pub(super) fn scrub_manifest(&mut self, now: Mono) -> Result<(), StorageError> {
        if now.since(self.manifest_scrubbed_at) < self.engine.idle_after * PAUSE_IDLE_PERIODS {
            return Ok(());
        }
        self.manifest_scrubbed_at = now;

        if self.writer.find_damage(self.engine.directory()) {
            tracing::warn!("found damage in a copy of the manifest; rewriting both copies");
            self.engine.files.counters.damaged_files.fetch_add(1, Ordering::Relaxed);
            unless_full(self.edit(Claim::Rewrite, |_, _| Ok(())).map(|()| true))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::simulated::on_new_machine;
    use crate::simulation::scale::engine;
    use crate::tables::FileSummary;

    /// Returns the MiB that the scrub reads in 10 s, if the manifest lists this many GiB.
    fn scrubbed_mib(gib: u64) -> u64 {
        let engine = engine(0);
        os().open(&engine.files.path(0), OpenMode::Create).unwrap().allocate(0, scaled(400 << 20)).unwrap();
        let mut manifest = Manifest::default();
        manifest.files.insert(0, FileSummary { bytes: scaled(gib << 30), checksum: 0, users: Default::default() });

        let mut scrub = Scrub::new(Mono(1_000));
        for tick in 1..=TICKS_UNTIL_IDLE {
            scrub.step(&engine, &manifest, Mono(0) + engine.idle_after / TICKS_UNTIL_IDLE * tick);
        }
        engine.files.counters.read().scrubbed_bytes / scaled(1 << 20)
    }

    #[test]
    fn the_rate_follows_the_size_of_the_data() {
        assert_eq!([1, 200, 500, 4_000].map(|gib| on_new_machine(|| scrubbed_mib(gib))), [40, 96, 238, 320]);
    }
}
