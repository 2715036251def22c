//! What a backend reports about its disk.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// How much room the disk has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fullness {
    /// More than the reserve is free.
    #[default]
    Normal,
    /// The node uses its reserve. It accepts only writes that add no data.
    Full,
    /// Three quarters of the reserve are gone. The node also refuses data from its peers.
    Exhausted,
}

/// Counts of a backend since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageCounts {
    /// Blocks for which the event loop has waited, because they were not in memory.
    pub blocking_reads: u64,
    /// Table files in which a read or a scrub has found damage.
    pub damaged_files: u64,
    /// Bytes that scrubs have checked.
    pub scrubbed_bytes: u64,
    /// The most runs that a read of one key must check now.
    pub most_runs: u64,
}

/// The source of [`StorageCounts`].
#[derive(Default)]
pub(super) struct Counters {
    pub(super) blocking_reads: AtomicU64,
    pub(super) damaged_files: AtomicU64,
    pub(super) scrubbed_bytes: AtomicU64,
    pub(super) most_runs: AtomicU64,
}

impl Counters {
    pub(super) fn read(&self) -> StorageCounts {
        StorageCounts {
            blocking_reads: self.blocking_reads.load(Ordering::Relaxed),
            damaged_files: self.damaged_files.load(Ordering::Relaxed),
            scrubbed_bytes: self.scrubbed_bytes.load(Ordering::Relaxed),
            most_runs: self.most_runs.load(Ordering::Relaxed),
        }
    }
}

/// Space of the file system that holds the data directory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Space that this process can still use.
    pub free: u64,
    /// Size of the file system.
    pub size: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`.
    pub fn of(path: &Path) -> std::io::Result<Self> {
        let stats = rustix::fs::statvfs(path)?;
        Ok(Self {
            free: stats.f_bavail.saturating_mul(stats.f_frsize),
            size: stats.f_blocks.saturating_mul(stats.f_frsize),
        })
    }
}
