//! Divides the setting `memory` among the parts of a node that keep data in memory.

use fulcrum_server::memory::{ByteSize, REQUEST_MEMORY_MIN, available};
use fulcrum_storage::DiskOptions;

const MIB: u64 = 1024 * 1024;

/// The smallest value of the `memory` setting at which the storage engine works well.
pub(crate) const MEMORY_MIN: ByteSize = ByteSize(32 * MIB);
/// The default of `memory` is the available memory divided by this number. The remaining memory is left for requests,
/// connections and the system's file cache.
const DEFAULT_SHARE: u64 = 4;

/// Upper limit for the changes between two checkpoints. A restart replays up to four times this amount.
const CHECKPOINT_MAX: u64 = 64 * MIB;

/// Default of the setting `memory` for each of `nodes` nodes on this machine.
#[must_use]
pub fn default_memory(nodes: u64) -> ByteSize {
    ByteSize(available() / DEFAULT_SHARE / nodes.max(1)).max(MEMORY_MIN)
}

/// Memory limit of each part, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryShares {
    /// Limit for the applied entries that all logs retain.
    pub(crate) logs: usize,
    /// Limit for the changes that wait for the journal.
    pub(crate) staged: usize,
    /// Limit for the cache of hot records.
    pub(crate) hot_records: usize,
    /// Limits of the storage engine: the block cache size and the amount of changes between two checkpoints.
    pub(crate) engine: DiskOptions,
    /// Memory for the calls of clients that do not use a router. It comes on top of the setting.
    pub(crate) direct_calls: ByteSize,
    /// Limit for large requests that are not answered yet. Their log entries, journal batches and messages to peers
    /// need several times as much, on top of the setting.
    pub(crate) large_requests: usize,
    /// HTTP/2 window of a stream. One stream carries at most one window per round trip. The window of each waiting
    /// client counts towards `direct_calls`, so a small node has a small window.
    pub(crate) window_bytes: u32,
}

impl MemoryShares {
    /// Divides `memory` into these shares:
    /// - 1/4 for the replicas themselves and their hot records.
    /// - 1/8 for the block cache. The event loop also reads from the cache of the operating system.
    /// - Up to 1/16 more for the block cache and its filters, as far as [`CHECKPOINT_MAX`] leaves memory unused.
    /// - 1/8 for logs: 1/16 in the protocol cores, and 1/16 for the copy that waits for a checkpoint.
    /// - At most 1/3 for the changes of the running checkpoint and the next one. Each has up to twice
    ///   `checkpoint_bytes`.
    /// - At most 1/6 for changes that wait for a slow journal.
    pub(crate) fn of(memory: ByteSize) -> Self {
        let bytes = |size: u64| usize::try_from(size).unwrap_or(usize::MAX);
        let checkpoint_bytes = (memory.0 / 12).min(CHECKPOINT_MAX);
        let unused_by_changes = 4 * (memory.0 / 12 - checkpoint_bytes);
        Self {
            logs: bytes(memory.0 / 16),
            staged: bytes((memory.0 / 6).clamp(16 * MIB, 64 * MIB)),
            hot_records: bytes(memory.0 / 4),
            engine: DiskOptions {
                cache_bytes: memory.0 / 8 + unused_by_changes.min(memory.0 / 16),
                checkpoint_bytes,
                ..DiskOptions::default()
            },
            direct_calls: memory.max(REQUEST_MEMORY_MIN).min(ByteSize(512 * MIB)),
            large_requests: bytes((memory.0 / 16).clamp(8 * MIB, 32 * MIB)),
            window_bytes: (memory.0 / 128).clamp(MIB, 4 * MIB) as u32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_together_stay_within_the_setting() {
        for mib in [32, 128, 512, 1024, 16_384] {
            let memory = ByteSize(mib * MIB);
            let MemoryShares { logs, hot_records, engine, .. } = MemoryShares::of(memory);
            let changes = 2 * 2 * engine.checkpoint_bytes;
            let all = 2 * logs as u64 + hot_records as u64 + engine.cache_bytes + changes;
            assert!(all <= memory.0, "the parts use {all} bytes of {memory}");
            assert!(all >= memory.0 / 2, "the parts use only {all} bytes of {memory}");
        }
    }

    #[test]
    fn nodes_of_one_process_share_the_default() {
        assert!(default_memory(1) >= default_memory(3) && default_memory(u64::MAX) == MEMORY_MIN);
    }
}
