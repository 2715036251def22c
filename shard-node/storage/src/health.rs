//! What a backend reports about its disk.

use super::os::os;
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How much room the disk has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fullness {
    /// More than the reserve is free.
    #[default]
    Normal,
    /// The node uses its reserve. It accepts only writes that add no data.
    Full,
    /// The rest of the reserve belongs to the work that frees space. The node also refuses deletes, and data from its
    /// peers.
    Exhausted,
}

/// Counts of a backend since it was opened, and the state of its background work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageCounts {
    /// Blocks for which the event loop has waited, because they were not in memory.
    pub blocking_reads: u64,
    /// Files in which a read or a scrub has found damage. A salvaged store counts as one.
    pub damaged_files: u64,
    /// Bytes that scrubs have checked.
    pub scrubbed_bytes: u64,
    /// The most runs that a read of one key must check now.
    pub most_runs: u64,
    /// Size of the runs that running and due merges must still read.
    pub merge_debt_bytes: u64,
    /// Batches that the journal has delayed, because a checkpoint fell behind.
    pub write_stalls: u64,
    /// Blocks that the event loop has found in the block cache.
    pub cache_hits: u64,
    /// Blocks that it has not found there.
    pub cache_misses: u64,
    /// Time since the last complete pass of the scrub began, or else since the backend was opened.
    pub scrub_age: Duration,
}

/// The source of [`StorageCounts`].
#[derive(Default)]
pub(super) struct Counters {
    pub(super) blocking_reads: AtomicU64,
    pub(super) damaged_files: AtomicU64,
    pub(super) scrubbed_bytes: AtomicU64,
    pub(super) most_runs: AtomicU64,
    pub(super) merge_debt_bytes: AtomicU64,
    pub(super) write_stalls: AtomicU64,
    pub(super) cache_hits: AtomicU64,
    pub(super) cache_misses: AtomicU64,
    /// The time from which [`StorageCounts::scrub_age`] counts.
    pub(super) scrubbed_at: Mutex<Mono>,
}

impl Counters {
    pub(super) fn read(&self) -> StorageCounts {
        StorageCounts {
            blocking_reads: self.blocking_reads.load(Ordering::Relaxed),
            damaged_files: self.damaged_files.load(Ordering::Relaxed),
            scrubbed_bytes: self.scrubbed_bytes.load(Ordering::Relaxed),
            most_runs: self.most_runs.load(Ordering::Relaxed),
            merge_debt_bytes: self.merge_debt_bytes.load(Ordering::Relaxed),
            write_stalls: self.write_stalls.load(Ordering::Relaxed),
            cache_hits: self.cache_hits.load(Ordering::Relaxed),
            cache_misses: self.cache_misses.load(Ordering::Relaxed),
            scrub_age: os().now().since(*self.scrubbed_at.lock()),
        }
    }
}

/// The sizes that a backend has chosen for its disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskLimits {
    /// The space that no new data may use.
    pub reserve_bytes: u64,
    /// The size from which changes need a checkpoint.
    pub checkpoint_bytes: u64,
}

impl DiskLimits {
    /// The sizes for a disk in memory that has no limit.
    pub(super) const IN_MEMORY: Self = Self { reserve_bytes: 1 << 20, checkpoint_bytes: u64::MAX };
}
