//! The disk space that a node keeps for itself, so that it can always start, delete, drop and merge.
//!
//! The *reserve* is the space that no new data may use. Another program could take it, so the node holds its last part,
//! the *working space*, in the `ballast` file. The file also holds room for the changes that are not in the tables yet.
//! The *available* space is the free space plus that file. A write that finds no space shrinks the file by what it
//! needs, and the file grows again as soon as the node frees space.
//!
//! Freeing space needs space. Each kind of write therefore stops while the next kind still has room:
//!
//! | stops | when the available space falls to |
//! | --- | --- |
//! | requests that add data | the reserve |
//! | the tables of a snapshot | the working space |
//! | deletes | 2/3 of the working space |
//! | checkpoints | 1/3 |
//! | merges | 1/4 |
//! | rewrites of sparse files | 1/12 |
//! | batches | 1/24 |
//! | batches that drop a replica, and the manifest | 0 |
//!
//! A file system can also run out of inodes. The node keeps some spare ones, which the same table divides.

mod ballast;
mod spare_inodes;

use super::directory::Directory;
use super::health::{DiskLimits, Fullness};
use super::os::{DiskSpace, os, scaled};
use ballast::Ballast;
use fulcrum_types::Mono;
use parking_lot::Mutex;
use spare_inodes::SpareInodes;
use std::path::PathBuf;

/// The name of the ballast in the data directory.
pub(super) const BALLAST_FILE: &str = "ballast";
/// The name of the folder with the spare inodes.
pub(super) const SPARE_INODES_FOLDER: &str = "spare-inodes";

const MIB: u64 = 1024 * 1024;
/// The reserve holds this many checkpoints: both journal files, the changes in memory, and the output of a merge.
const RESERVED_CHECKPOINTS: u64 = 8;
/// The reserve is at most the size of the disk divided by this number.
const DISK_DIVISOR: u64 = 8;
/// On a large disk, the reserve is at least this large. It covers the requests that were admitted before.
const RESERVE_MIN: u64 = 256 * MIB;
/// The disk has ample space while this many times the reserve is available.
const AMPLE_FACTOR: u64 = 4;

/// The working space holds this many copies of the largest file.
const WORKING_FILES: u64 = 3;
/// Beside small files, it holds this many checkpoints, up to [`SMALL_WORKING_BYTES`].
const WORKING_CHECKPOINTS: u64 = 6;
const SMALL_WORKING_BYTES: u64 = 8 * MIB;
/// The working space has this many shares. On a full disk, a checkpoint or a merge step has the size of one.
const SHARES: u64 = 24;
/// The disk is exhausted below this many shares.
const EXHAUSTED_SHARES: u64 = 16;
/// The changes that are not in the tables take at most this many times the largest journal file: a running checkpoint,
/// the next one, and the growth of the journal.
const UNWRITTEN_JOURNALS: u64 = 3;
/// The ballast leaves this many bytes to the small files that the node writes outside the engine. It also shrinks by at
/// least as many.
const SLACK_BYTES: u64 = 128 * 1024;

/// A kind of write. Its value is the number of shares of the working space that it must leave.
#[derive(Clone, Copy)]
pub(super) enum Claim {
    Snapshot = 24,
    Checkpoint = 8,
    Merge = 6,
    Rewrite = 2,
    Batch = 1,
    /// A write after which files are unused.
    Freeing = 0,
}

/// The size of the reserve, and how much of it is left.
pub(super) struct Reserve {
    /// The size of a checkpoint that suits the disk, in bytes.
    checkpoint_bytes: u64,
    bytes: u64,
    directory: PathBuf,
    ballast: Ballast,
    /// One for each share of the working space. `None` if the file system has no limit on inodes.
    spare_inodes: Option<SpareInodes>,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// The result of the last measurement.
    available_bytes: u64,
    is_full: bool,
    is_checkpoint_blocked: bool,
    largest_table_bytes: u64,
    largest_journal_bytes: u64,
    /// Until this time, the node waits for more space than the disk has.
    wanted_until: Mono,
}

impl Reserve {
    /// Chooses the reserve for checkpoints of at most `checkpoint_bytes`.
    pub(super) fn new(directory: &Directory, checkpoint_bytes: u64) -> Self {
        let limits = limits_of(space(directory.path()).map_or(u64::MAX, |space| space.size), checkpoint_bytes);
        let has_inode_limit = os().free_inodes(directory.path()).is_some();
        let reserve = Self {
            checkpoint_bytes: limits.checkpoint_bytes,
            bytes: limits.reserve_bytes,
            directory: directory.path().to_owned(),
            ballast: Ballast::open(directory.file(BALLAST_FILE)),
            spare_inodes: has_inode_limit.then(|| SpareInodes::new(directory.file(SPARE_INODES_FOLDER), SHARES)),
            state: Mutex::new(State { available_bytes: u64::MAX, ..State::default() }),
        };
        reserve.measure();
        reserve
    }

    fn state(&self) -> State {
        *self.state.lock()
    }

    /// The size of this many shares of the working space, in bytes.
    fn shares(&self, state: &State, count: u64) -> u64 {
        // The working space is sized for the largest file or for a few checkpoints, within three quarters of the
        // reserve.
        let for_files = WORKING_FILES * state.largest_table_bytes.max(state.largest_journal_bytes);
        let least = self.checkpoint_bytes.saturating_mul(WORKING_CHECKPOINTS).min(scaled(SMALL_WORKING_BYTES));
        for_files.max(least).min(working_bytes_max(self.bytes)) / SHARES * count
    }

    /// The size that the ballast should have. If another program fills the disk during a flood of writes, their
    /// checkpoints must not use up the working space. They leave no garbage, so deletes would never resume.
    fn ballast_bytes(&self) -> u64 {
        let state = self.state();
        let unwritten_bytes = UNWRITTEN_JOURNALS * state.largest_journal_bytes;
        (self.shares(&state, SHARES) + unwritten_bytes).min(self.bytes / 8 * 7)
    }

    /// The size from which changes need a checkpoint, in bytes.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let state = self.state();
        if state.is_full { self.checkpoint_bytes.min(self.shares(&state, 1)) } else { self.checkpoint_bytes }
    }

    /// How much room the disk has left once checkpoints have written `unwritten_bytes`.
    pub(super) fn fullness_after(&self, unwritten_bytes: u64) -> Fullness {
        let state = self.state();
        if state.is_checkpoint_blocked {
            return Fullness::Exhausted;
        }
        if !state.is_full {
            return Fullness::Normal;
        }

        let left_bytes = state.available_bytes.saturating_sub(unwritten_bytes);
        fullness_within(left_bytes, self.shares(&state, SHARES))
    }

    pub(super) fn is_full(&self) -> bool {
        self.fullness_after(0) != Fullness::Normal
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.fullness_after(0) == Fullness::Exhausted
    }

    /// Whether even a little garbage is worth removing: the disk is almost full, or the node waits for space.
    pub(super) fn is_short(&self) -> bool {
        self.is_almost_full() || os().now() < self.state().wanted_until
    }

    /// Whether new data has less room than the reserve has.
    fn is_almost_full(&self) -> bool {
        self.spare_bytes() < self.bytes
    }

    /// Whether the disk has so much room that unused files can wait.
    pub(super) fn is_ample(&self) -> bool {
        !self.is_short() && space(&self.directory).is_none_or(|space| space.free / AMPLE_FACTOR >= self.bytes)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn available_bytes(&self) -> u64 {
        self.state().available_bytes
    }

    /// The space for new data, in bytes.
    pub(super) fn spare_bytes(&self) -> u64 {
        if self.is_full() { 0 } else { self.available_bytes().saturating_sub(self.bytes) }
    }

    /// The space that a full disk must gain until it accepts new data again, in bytes.
    pub(super) fn missing_bytes(&self) -> u64 {
        if self.is_full() { resume_bytes(self.bytes).saturating_sub(self.available_bytes()) } else { 0 }
    }

    /// The space for one kind of write, in bytes.
    pub(super) fn room_for(&self, claim: Claim) -> u64 {
        let state = self.state();
        state.available_bytes.saturating_sub(self.shares(&state, claim as u64))
    }

    pub(super) fn is_checkpoint_blocked(&self) -> bool {
        self.state().is_checkpoint_blocked
    }

    pub(super) fn set_checkpoint_blocked(&self, is_blocked: bool) {
        self.state.lock().is_checkpoint_blocked = is_blocked;
    }

    pub(super) fn set_largest_table(&self, bytes: u64) {
        self.state.lock().largest_table_bytes = bytes;
    }

    pub(super) fn set_largest_journal(&self, bytes: u64) {
        self.state.lock().largest_journal_bytes = bytes;
    }

    pub(super) fn want_space_until(&self, until: Mono) {
        self.state.lock().wanted_until = until;
    }

    /// Measures the available space. Logs when the disk becomes full, and when it has room again.
    pub(super) fn measure(&self) {
        let Some(DiskSpace { free, .. }) = space(&self.directory) else { return };
        let available = free + self.ballast.bytes();

        let mut state = self.state.lock();
        let was_full = state.is_full;
        let is_full = is_full(available, self.bytes, was_full);
        state.available_bytes = available;
        state.is_full = is_full;
        drop(state);

        match (was_full, is_full) {
            (false, true) => tracing::error!(
                available,
                reserve = self.bytes,
                "the disk is full; taking no new data; delete data or enlarge the volume"
            ),
            (true, false) => tracing::info!(available, "the disk has room again; accepting all writes"),
            _ => {}
        }
    }

    /// Frees an inode, or about `bytes` of the ballast, for a write that has found no space. Returns false if the write
    /// must wait.
    pub(super) fn release(&self, claim: Claim, bytes: u64) -> bool {
        if let Some(spares) = &self.spare_inodes
            && os().free_inodes(&self.directory) == Some(0)
            && spares.release(claim as u64)
        {
            return true;
        }

        let kept_bytes = self.shares(&self.state(), claim as u64);
        let has_released = self.ballast.shrink(bytes.max(scaled(SLACK_BYTES)), kept_bytes);
        self.measure();
        has_released
    }

    /// Gives the ballast its size, as far as the disk allows. Then measures the available space.
    pub(super) fn restore_ballast(&self) {
        if let Some(spares) = &self.spare_inodes {
            spares.restore();
        }

        let wanted_bytes = self.ballast_bytes();
        let held_bytes = self.ballast.bytes();

        // Grow the ballast into the free space. Shrink it only if it is far too large and the disk has ample room.
        if held_bytes < wanted_bytes {
            let free = space(&self.directory).map_or(0, |space| space.free);
            let added_bytes = (wanted_bytes - held_bytes).min(free.saturating_sub(scaled(SLACK_BYTES)));
            if added_bytes > 0 {
                self.ballast.grow(added_bytes);
            }
        } else if held_bytes > 2 * wanted_bytes && self.is_ample() {
            self.ballast.shrink(u64::MAX, wanted_bytes);
        }
        self.measure();
    }
}

/// Chooses the sizes for a disk of `size` bytes, and for checkpoints of at most `checkpoint_bytes`.
pub(super) fn limits_of(size: u64, checkpoint_bytes: u64) -> DiskLimits {
    let bytes_max = size / DISK_DIVISOR;
    DiskLimits {
        reserve_bytes: checkpoint_bytes.saturating_mul(RESERVED_CHECKPOINTS).max(RESERVE_MIN).min(bytes_max),
        checkpoint_bytes: checkpoint_bytes.min(bytes_max / RESERVED_CHECKPOINTS),
    }
}

pub(super) fn working_bytes_max(reserve_bytes: u64) -> u64 {
    reserve_bytes / 4 * 3
}

/// The available space at which writes resume. It exceeds the reserve, so that they do not stop again at once.
pub(super) fn resume_bytes(reserve_bytes: u64) -> u64 {
    reserve_bytes + reserve_bytes / 2
}

pub(super) fn is_full(available_bytes: u64, reserve_bytes: u64, was_full: bool) -> bool {
    available_bytes < if was_full { resume_bytes(reserve_bytes) } else { reserve_bytes }
}

/// How much room a full disk has.
pub(super) fn fullness_within(left_bytes: u64, working_bytes: u64) -> Fullness {
    if left_bytes < working_bytes / SHARES * EXHAUSTED_SHARES { Fullness::Exhausted } else { Fullness::Full }
}

/// Returns `None` if the file system does not tell its size.
fn space(directory: &std::path::Path) -> Option<DiskSpace> {
    os().space(directory).ok().filter(|space| space.size > 0)
}
