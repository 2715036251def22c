//! The scrub reads all table files slowly, and compares their checksums with the manifest. It finds damage in data
//! that no request reads, before a second fault in the same stripe makes it permanent.

use super::Maintenance;
use fulcrum_types::Mono;
use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::Ordering;

/// The scrub reads this many bytes per step, and takes a step every twentieth of `idle_after`: 4 MiB/s by default.
const STEP_BYTES: u64 = 2 * 1024 * 1024;
/// The pause between two passes, as a multiple of `idle_after`.
const PAUSE: u32 = 6;

/// The progress of a pass.
pub(super) struct Scrub {
    due: Mono,
    /// The lowest number of a file that the pass has not finished.
    number: u64,
    /// That file if the pass has begun it, with the checksum so far.
    begun: Option<(File, crc32fast::Hasher)>,
}

impl Scrub {
    pub(super) fn new(due: Mono) -> Self {
        Self { due, number: 0, begun: None }
    }
}

impl Maintenance {
    /// Takes a step of the scrub, if one is due.
    pub(super) fn scrub(&mut self, now: Mono) {
        if now < self.scrub.due {
            return;
        }
        self.scrub.due = now + self.engine.idle_after / super::TICKS_UNTIL_IDLE;
        let (files, mut left) = (self.engine.files.clone(), STEP_BYTES);
        while left > 0 {
            let Some((&number, summary)) = self.manifest.files.range(self.scrub.number..).next() else {
                self.scrub = Scrub::new(now + self.engine.idle_after * PAUSE);
                // The next read tries these tables again, and reports those that a tree still uses.
                return files.damage.lock().tables.clear();
            };
            let expected = summary.checksum;
            match self.continue_file(number, &mut left) {
                Ok(None) => return,
                Ok(Some(found)) if found == expected => {}
                Ok(Some(_)) => files.suspect(number, "the scrub has found a wrong checksum"),
                Err(error) => files.suspect(number, &error.to_string()),
            }
            self.scrub.number = number + 1;
        }
    }

    /// Reads up to `left` more bytes of a file. Returns its checksum at the end of the file.
    fn continue_file(&mut self, number: u64, left: &mut u64) -> io::Result<Option<u32>> {
        let (files, scrub) = (&self.engine.files, &mut self.scrub);
        // The file of the last step may have left the manifest since.
        let (file, mut checksum) = match scrub.begun.take().filter(|_| scrub.number == number) {
            Some(begun) => begun,
            None => (File::open(files.path(number))?, crc32fast::Hasher::new()),
        };
        let mut bytes = Vec::with_capacity(*left as usize);
        let read = (&file).take(*left).read_to_end(&mut bytes)? as u64;
        checksum.update(&bytes);
        files.counters.scrubbed_bytes.fetch_add(read, Ordering::Relaxed);
        *left -= read;
        if *left > 0 {
            return Ok(Some(checksum.finalize()));
        }
        (scrub.number, scrub.begun) = (number, Some((file, checksum)));
        Ok(None)
    }
}
