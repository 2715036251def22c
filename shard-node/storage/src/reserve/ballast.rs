//! The ballast: a file that holds disk space, so that other programs cannot take it.
//!
//! The node also works without the file, so a failed operation only leaves it at its old size.

use crate::os::{File, OpenMode, os};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Interval at which a thread checks whether another one has finished its change of the file.
const POLL_EVERY: Duration = Duration::from_millis(1);

pub(super) struct Ballast {
    path: PathBuf,
    /// The size of the file after the last change.
    bytes: AtomicU64,
    /// Held during a change. A truncation to an outdated size would otherwise leave a hole, which holds no space.
    changing: Mutex<()>,
}

impl Ballast {
    /// Opens the file, or creates an empty one. It empties a sparse file, whose size would count as available space.
    pub(super) fn open(path: PathBuf) -> Self {
        let ballast = Self { path, bytes: AtomicU64::default(), changing: Mutex::default() };
        ballast.change(|file, _| if file.is_sparse()? { file.set_len(0) } else { Ok(()) });
        ballast
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Frees up to `bytes`, but keeps at least `kept_bytes`. Returns whether it has freed anything.
    pub(super) fn shrink(&self, bytes: u64, kept_bytes: u64) -> bool {
        self.change(|file, length| {
            if length <= kept_bytes {
                return Ok(());
            }
            file.set_len(length.saturating_sub(bytes).max(kept_bytes))
        })
    }

    pub(super) fn grow(&self, bytes: u64) {
        self.change(|file, length| {
            file.allocate(length, bytes)?;
            file.sync_all()
        });
    }

    /// Calls `change` with the file and its size. Returns whether the size has changed.
    fn change(&self, change: impl FnOnce(&File, u64) -> io::Result<()>) -> bool {
        let _changing = self.lock();
        let lengths = os().open(&self.path, OpenMode::Create).and_then(|file| {
            let before = file.length()?;
            // The new size shows how much of a failed change has happened.
            let _ = change(&file, before);
            Ok((before, file.length()?))
        });

        let (before, after) = lengths.unwrap_or_default();
        self.bytes.store(after, Ordering::Relaxed);
        before != after
    }

    /// Waits through [`os`], because the holder of the lock waits for the disk, which the simulation schedules.
    fn lock(&self) -> MutexGuard<'_, ()> {
        loop {
            match self.changing.try_lock() {
                Some(guard) => return guard,
                None => os().sleep(POLL_EVERY),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparse_file_does_not_count_as_held_space() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1024 * 1024).unwrap();
        let ballast = Ballast::open(file.path().to_owned());
        assert_eq!(ballast.bytes(), 0);

        ballast.grow(64 * 1024);
        assert_eq!(Ballast::open(file.path().to_owned()).bytes(), 64 * 1024);
    }
}
