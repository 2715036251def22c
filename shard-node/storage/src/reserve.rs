//! The disk space that a node keeps free, so that it can always delete, drop and merge.
//!
//! Another program can fill the disk beyond the reserve. The node therefore also holds a ballast file, which it deletes
//! when a write finds no space. A write that still finds no space waits for it.

use super::directory::Directory;
use super::health::Fullness;
use super::os::{OpenMode, os};
use crate::DiskSpace;
use parking_lot::Mutex;
use std::path::PathBuf;

const MIB: u64 = 1024 * 1024;
/// The reserve holds this many checkpoints: both journal files, the changes in memory, and the output of a merge.
const RESERVED_CHECKPOINTS: u64 = 8;
/// The reserve is at most the size of the disk divided by this number.
const DISK_DIVISOR: u64 = 8;
/// On a large disk, the reserve is at least this large. It covers the requests that were admitted before.
const RESERVE_MIN: u64 = 256 * MIB;
/// The disk has ample space while this many times the reserve is free.
const AMPLE_FACTOR: u64 = 4;
const BALLAST_MAX: u64 = 8 * MIB;

/// The size of the reserve, and how much of it is left.
pub(super) struct Reserve {
    /// The size of a checkpoint that suits the disk, in bytes.
    pub(super) checkpoint_bytes: u64,
    bytes: u64,
    directory: PathBuf,
    fullness: Mutex<Fullness>,
}

impl Reserve {
    /// Chooses the reserve for checkpoints of at most `checkpoint_bytes`.
    pub(super) fn new(directory: &Directory, checkpoint_bytes: u64) -> Self {
        let bytes_max = space(directory.path()).map_or(u64::MAX, |space| space.size / DISK_DIVISOR);
        let reserve = Self {
            checkpoint_bytes: checkpoint_bytes.min(bytes_max / RESERVED_CHECKPOINTS),
            bytes: checkpoint_bytes.saturating_mul(RESERVED_CHECKPOINTS).max(RESERVE_MIN).min(bytes_max),
            directory: directory.path().to_owned(),
            fullness: Mutex::default(),
        };
        reserve.measure();
        reserve
    }

    /// The result of the last measurement.
    pub(super) fn fullness(&self) -> Fullness {
        *self.fullness.lock()
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.fullness() == Fullness::Exhausted
    }

    /// Whether the disk has so much room that unused files can wait.
    pub(super) fn is_ample(&self) -> bool {
        space(&self.directory).is_none_or(|space| space.free / AMPLE_FACTOR >= self.bytes)
    }

    /// Measures the free space. Logs when the disk becomes full, and when it has room again.
    pub(super) fn measure(&self) {
        let Some(DiskSpace { free, .. }) = space(&self.directory) else { return };
        let before = self.fullness();

        // Writes resume a little later than they stop, so that they do not alternate.
        let needed = if before == Fullness::Normal { self.bytes } else { self.bytes + self.bytes / 2 };
        let fullness = if free < self.bytes / 4 {
            Fullness::Exhausted
        } else if free < needed {
            Fullness::Full
        } else {
            Fullness::Normal
        };
        *self.fullness.lock() = fullness;

        match (before, fullness) {
            (Fullness::Normal, Fullness::Full | Fullness::Exhausted) => tracing::error!(
                free,
                reserve = self.bytes,
                "the disk is full; rejecting writes that add data; delete data or enlarge the volume"
            ),
            (Fullness::Full | Fullness::Exhausted, Fullness::Normal) => {
                tracing::info!(free, "the disk has room again; accepting all writes");
            }
            _ => {}
        }
    }

    /// Deletes the ballast file. Call it only when a write needs the space at once, or the other program takes it.
    pub(super) fn release_ballast(&self) {
        // The file may be gone already.
        let _ = os().remove(&self.ballast());
    }

    /// Creates the ballast file if it is missing and the disk has room. The node also works without it.
    pub(super) fn restore_ballast(&self) {
        if self.fullness() == Fullness::Normal
            && let Ok(file) = os().open(&self.ballast(), OpenMode::CreateNew)
        {
            let bytes = self.checkpoint_bytes.min(BALLAST_MAX);
            let _ = file.allocate(bytes);
        }
    }

    fn ballast(&self) -> PathBuf {
        self.directory.join("ballast")
    }
}

/// Returns `None` if the file system does not tell its size.
fn space(directory: &std::path::Path) -> Option<DiskSpace> {
    os().space(directory).ok().filter(|space| space.size > 0)
}
