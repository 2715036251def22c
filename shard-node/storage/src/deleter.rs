//! The thread that deletes unused table files, in small steps.
//!
//! A file system frees and discards the blocks of a file at once, and every fsync on the disk waits for that. After a
//! crash, the next start deletes the files that were left.

use super::engine::Engine;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Mono;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;

const STEP_BYTES: u64 = 256 * 1024;
/// The thread takes this many steps within `idle_after`: 16 MiB per second by default.
const STEPS: f64 = 640.0;
/// The rate doubles whenever a file has waited this many times `idle_after`. A terabyte thus takes 6 minutes.
const DOUBLING: f64 = 3.0;

/// The number of a file that no table uses, and since when it is unused.
pub(super) type UnusedFile = (u64, Mono);

pub(super) fn run(engine: &Engine, unused: &Receiver<UnusedFile>) {
    while let Ok(first) = unused.recv() {
        let mut matched = engine.written_bytes.load(Ordering::Relaxed);
        for (number, since) in std::iter::once(first).chain(unused.try_iter()) {
            let file = File::options().write(true).open(engine.files.path(number));
            engine.files.delete(number);
            // After a failure, closing the file frees the rest.
            let _ = file.and_then(|file| shrink(engine, &file, since, &mut matched));
            engine.reserve.measure();
        }
    }
}

/// Frees a file. As many bytes as the node has written beyond `matched` need no pause, so that the thread keeps up with
/// the merges.
#[expect(clippy::disallowed_methods, reason = "runs on a dedicated thread, so blocking is safe")]
fn shrink(engine: &Engine, file: &File, since: Mono, matched: &mut u64) -> io::Result<()> {
    let found = file.metadata()?;
    // A copy of the data directory may consist of hard links.
    let mut length = if found.nlink() == 0 { found.len() } else { 0 };
    while length > 0 && !engine.is_stopping.load(Ordering::Relaxed) {
        let doublings = SystemClock.now().mono.since(since).div_duration_f64(engine.idle_after) / DOUBLING;
        let paced = STEP_BYTES << (doublings as u32).min(16);
        let free = (engine.written_bytes.load(Ordering::Relaxed) - *matched).min(16 * STEP_BYTES).min(length);
        let step = length.min(paced.max(free));
        (length, *matched) = (length - step, *matched + free);
        file.set_len(length)?;
        if engine.reserve.is_ample() {
            std::thread::sleep(engine.idle_after.mul_f64((step - free) as f64 / paced as f64 / STEPS));
        }
    }
    Ok(())
}
