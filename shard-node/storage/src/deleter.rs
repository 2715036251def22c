//! The thread that deletes unused table files, in small steps.
//!
//! A file system frees and discards the blocks of a file at once, and every fsync on the disk waits for that. After a
//! crash, the next start deletes the files that were left.
//!
//! The thread therefore unlinks an open file, and then truncates it step by step. Two rules set the speed:
//!
//! - *Paced* bytes cost a pause. Their rate grows with the time that the file has waited.
//! - *Unpaced* bytes cost none. Each byte of new table files is a credit for freeing one byte, so deletion keeps up
//!   with the merges.
//!
//! The thread never pauses while disk space is short.

use super::engine::Engine;
use super::os::{File, OpenMode, Receiver, os};
use fulcrum_types::Mono;
use std::io;
use std::sync::atomic::Ordering;

/// One step frees this many bytes at first.
const STEP_BYTES: u64 = 256 * 1024;
/// One step frees at most this many bytes without a pause.
const UNPACED_BYTES_MAX: u64 = 16 * STEP_BYTES;
/// The thread takes this many steps within `idle_after`: 16 MiB per second by default.
const STEPS_PER_IDLE_PERIOD: f64 = 640.0;
/// The rate doubles whenever a file has waited this many times `idle_after`. A terabyte thus takes 6 minutes.
const IDLE_PERIODS_PER_DOUBLING: f64 = 3.0;
const DOUBLINGS_MAX: u32 = 16;

/// A file that no table uses.
pub(super) struct UnusedFile {
    pub(super) number: u64,
    pub(super) unused_since: Mono,
}

/// Deletes files until the channel closes.
pub(super) fn run(engine: &Engine, inbox: &Receiver<UnusedFile>) {
    while let Ok(first) = inbox.recv() {
        let mut deleter = Deleter { engine, spent_credit_bytes: engine.written_bytes.load(Ordering::Relaxed) };
        deleter.delete(&first);
        while let Ok(unused) = inbox.try_recv() {
            deleter.delete(&unused);
        }
    }
}

/// The state of the thread while files are waiting.
struct Deleter<'a> {
    engine: &'a Engine,
    /// The part of [`Engine::written_bytes`] for which the thread has already freed as many bytes.
    spent_credit_bytes: u64,
}

impl Deleter<'_> {
    fn delete(&mut self, unused: &UnusedFile) {
        // An open file keeps its blocks after its name is gone.
        let files = &self.engine.files;
        let file = os().open(&files.path(unused.number), OpenMode::Write);
        files.delete(unused.number);

        if let Ok(file) = file {
            // After a failure, closing the file frees the rest.
            let _ = self.shrink(&file, unused.unused_since);
        }
        self.engine.reserve.measure();
    }

    /// Frees the blocks of a file, from its end.
    fn shrink(&mut self, file: &File, unused_since: Mono) -> io::Result<()> {
        // A copy of the data directory may have a hard link to the file. Truncating it would destroy that copy.
        if file.has_name()? {
            return Ok(());
        }

        let mut length = file.length()?;
        while length > 0 && !self.engine.is_stopping.load(Ordering::Relaxed) {
            // A step frees the larger of the two amounts. The credit pays for its unpaced part.
            let paced = self.paced_bytes(unused_since);
            let unpaced = self.unpaced_bytes().min(length);
            let step = paced.max(unpaced).min(length);
            length -= step;
            self.spent_credit_bytes += unpaced;
            file.set_len(length)?;

            // Pause only for the part that the credit has not paid.
            if self.engine.reserve.is_ample() {
                let paced_share = (step - unpaced) as f64 / paced as f64;
                os().sleep(self.engine.idle_after.mul_f64(paced_share / STEPS_PER_IDLE_PERIOD));
            }
        }
        Ok(())
    }

    /// The bytes to free between two pauses. They grow with the time that the file has waited.
    fn paced_bytes(&self, unused_since: Mono) -> u64 {
        let waited = os().now().since(unused_since);
        let doublings = waited.div_duration_f64(self.engine.idle_after) / IDLE_PERIODS_PER_DOUBLING;
        STEP_BYTES << (doublings as u32).min(DOUBLINGS_MAX)
    }

    /// The bytes that need no pause, because the node has written as many. The thread thus keeps up with the merges.
    fn unpaced_bytes(&self) -> u64 {
        let written = self.engine.written_bytes.load(Ordering::Relaxed);
        (written - self.spent_credit_bytes).min(UNPACED_BYTES_MAX)
    }
}
