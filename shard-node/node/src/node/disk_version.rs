//! Detects, by the [disk version](fulcrum_storage::disk_version), that the node started on an older copy of its disk.
//!
//! The disk version is a counter that the node keeps both on its disk and in the metadata store. A disk that was
//! restored from a copy has a lower number than the store, and may lack acknowledged writes. A new *data id* tells the
//! group that a replica must catch up before it counts again.
//!
//! Before it receives the first cluster map, the node receives the disk version recorded in the metadata store. If the
//! version on disk is lower, every replica takes a new data id when it is opened (rule "data id"). Afterwards the node
//! increments the version, at most once per [`INCREMENT_EVERY`] and only if something was written. The journal records
//! the new data ids before the increment, so a crash cannot keep the increment and lose the ids.
//!
//! A node that starts without the metadata store receives the recorded version later. It does not increment its own
//! until then. If its disk turns out to be older, its replicas take new data ids at that moment.
//!
//! The version cannot detect a disk copy made after the last increment. Peers detect such a copy, or report
//! what it has lost (`shard-node/replication/src/ordered/local/restart.rs`).

use crate::context::NodeContext;
use crate::event::Output;
use crate::replicas::{DiskDoubts, Replicas};
use fulcrum_replication::Input;
use fulcrum_storage::{
    BatchId, Durability, LOST_WRITES, StorageError, Store, disk_version, dropped_tail, put_disk_version,
    replace_node_records,
};
use fulcrum_types::{Mono, Now};
use std::time::Duration;

/// Minimum time between two increments of the disk version. The disk version detects every disk copy that is older than
/// this interval, unless nothing was written since the copy was made.
const INCREMENT_EVERY: Duration = Duration::from_millis(500);
/// Replaces a version that was unreadable, until the node receives the recorded one.
const UNREADABLE_VERSION: u64 = u64::MAX;

/// The disk version of a running node.
#[derive(Debug, Default)]
pub(super) struct DiskVersion {
    current: u64,
    doubts: DiskDoubts,
    /// When the next increment is due. `None` until the node has received the recorded disk version from the metadata
    /// store.
    next_increment: Option<Mono>,
    /// The storage batch that contains the latest increment, and the new disk version. `None` once that batch is
    /// durable.
    pending: Option<(BatchId, u64)>,
    /// The batch of the last increment.
    last_batch: BatchId,
}

impl DiskVersion {
    /// Reads the version and the id of the dropped tail. If either is unreadable, rewrites both records with a new id,
    /// as if a tail of the journal had been dropped.
    pub(super) fn read(store: &mut Store, entropy: impl FnOnce() -> u64) -> Result<Self, StorageError> {
        let current = if_readable(disk_version(store))?;
        let tail_id = if_readable(dropped_tail(store))?;
        let has_lost_writes = current == Some(LOST_WRITES);
        if let Some(current) = current
            && let Some(dropped_tail_id) = tail_id
        {
            let doubts = DiskDoubts { dropped_tail_id, has_lost_writes, ..DiskDoubts::default() };
            return Ok(Self { current, doubts, ..Self::default() });
        }

        // The new id makes the replicas compare their logs with those of their peers. Zero would mean "no dropped
        // tail".
        let version = Self {
            current: current.unwrap_or(UNREADABLE_VERSION),
            doubts: DiskDoubts { dropped_tail_id: entropy().max(1), has_lost_writes, ..DiskDoubts::default() },
            ..Self::default()
        };
        version.repair(store);
        Ok(version)
    }

    pub(super) fn doubts(&self) -> DiskDoubts {
        self.doubts
    }

    /// Records that the node starts without the metadata store.
    pub(super) fn mark_unchecked(&mut self, replicas: &mut Replicas) {
        self.doubts.is_unchecked = true;
        replicas.opener_mut().set_doubts(self.doubts);
    }

    /// Handles the version that the metadata store had when the node started. Calls after the first have no effect.
    pub(super) fn check(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, recorded: u64) {
        self.compare(recorded, now.mono);
        let was_unchecked = std::mem::take(&mut self.doubts.is_unchecked);
        replicas.opener_mut().set_doubts(self.doubts);
        if !was_unchecked {
            return;
        }

        // Replicas that were opened before the comparison learn its result now.
        let reverted = self.doubts.is_reverted;
        for group in replicas.running_groups() {
            replicas.control(node, now, group, Input::DiskChecked { reverted });
        }
        if reverted {
            replicas.reopen_leaderless(node, now);
        }
    }

    /// Compares the version with the `recorded` one, and starts the increments. Only the first call has an effect.
    fn compare(&mut self, recorded: u64, now: Mono) {
        let has_compared = self.next_increment.is_some();
        if has_compared {
            return;
        }
        self.doubts.is_reverted = self.current < recorded;

        // Both marks stand for an unknown version, so the node continues from the recorded one.
        let is_unknown = matches!(self.current, UNREADABLE_VERSION | LOST_WRITES);
        self.current = if is_unknown { recorded } else { self.current.max(recorded) };
        self.next_increment = Some(now);
    }

    /// Replaces the records on disk.
    pub(super) fn repair(&self, store: &mut Store) {
        // The mark of a salvage must stay until the first increment, which follows the new data ids.
        let keeps_mark = self.doubts.has_lost_writes && self.last_batch == BatchId::default();
        let version = if keeps_mark { LOST_WRITES } else { self.current };
        replace_node_records(store, version, self.doubts.dropped_tail_id);
        store.require(Durability::Synced);
    }

    /// Increments the version if an increment is due and something was written since the last one.
    pub(super) fn increment_if_due(&mut self, node: &mut NodeContext, now: Mono) {
        // The replicas take their new data ids with the first map, and the increment must follow those.
        if node.map.is_none() {
            return;
        }
        let is_due = self.next_increment.is_some_and(|next_increment| now >= next_increment) && self.pending.is_none();

        // The first increment after a start is always made. A later one needs a write since the last increment.
        let is_first = self.last_batch == BatchId::default();
        let has_written = node.io.store.open_batch() > BatchId(self.last_batch.0 + 1);
        if !is_due || !(is_first || has_written) {
            return;
        }

        self.current += 1;
        put_disk_version(&mut node.io.store, self.current);
        let batch = node.io.store.require(Durability::Synced);
        self.pending = Some((batch, self.current));
        self.last_batch = batch;
        self.next_increment = Some(now + INCREMENT_EVERY);
    }

    /// Reports an increment to the metadata store once it is durable.
    pub(super) fn batch_done(&mut self, node: &mut NodeContext, done: BatchId) {
        if let Some((_, version)) = self.pending.take_if(|(batch, _)| *batch <= done) {
            node.emit(Output::RecordDiskVersion { version });
        }
    }
}

/// Returns `None` for a record in an unreadable table.
fn if_readable(read: Result<u64, StorageError>) -> Result<Option<u64>, StorageError> {
    match read {
        Err(StorageError::Unreadable { .. }) => Ok(None),
        other => other.map(Some),
    }
}
