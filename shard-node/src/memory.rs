//! Divides the setting `memory` among the parts of a node that keep data in memory.

use crate::storage::FjallOptions;
use fulcrum_common::memory::{ByteSize, available};

const MIB: u64 = 1024 * 1024;

/// The smallest value of the `memory` setting at which the storage engine works well.
pub(crate) const MEMORY_MIN: ByteSize = ByteSize(32 * MIB);
/// The default of `memory` is the available memory divided by this number. Requests, logs, connections and the system's
/// file cache need the rest.
const DEFAULT_SHARE: u64 = 4;

/// Upper limit for applied state that is not written yet. A restart rebuilds this state from the log, so a higher limit
/// would make restarts too slow.
const APPLIED_STATE_MAX: u64 = 64 * MIB;
/// Upper limit for the memtable size. Larger memtables would make writes wait for flushes.
const MEMTABLE_MAX: u64 = 64 * MIB;
/// Size limit of the journals, as a multiple of the memtable size. The engine keeps a journal until its writes have
/// been flushed.
const MEMTABLES_A_JOURNAL: u64 = 8;

/// Default of the setting `memory` for each of `nodes` nodes in this process.
#[must_use]
pub fn default_memory(nodes: u64) -> ByteSize {
    ByteSize(available() / DEFAULT_SHARE / nodes.max(1)).max(MEMORY_MIN)
}

/// Memory limit of each part, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryShares {
    /// Limit for applied state that is not yet written to disk. The same amount again can be in the process of being
    /// written.
    pub(crate) applied_state: usize,
    /// Limit for the cache of decoded records.
    pub(crate) hot_records: usize,
    /// Block cache and memtables.
    pub(crate) engine: FjallOptions,
}

impl MemoryShares {
    /// Gives a quarter each to the hot records and the block cache, and 1/8 to applied state. The rest is for the
    /// memtables of log and state. Log and state can each have two more memtables that wait to be flushed.
    pub(crate) fn of(memory: ByteSize) -> Self {
        let bytes = |size: u64| usize::try_from(size).unwrap_or(usize::MAX);
        let memtable = (memory.0 / 16).min(MEMTABLE_MAX);
        Self {
            applied_state: bytes((memory.0 / 16).min(APPLIED_STATE_MAX)),
            hot_records: bytes(memory.0 / 4),
            engine: FjallOptions {
                cache_bytes: memory.0 / 4,
                memtable_bytes: memtable,
                journal_bytes: memtable * MEMTABLES_A_JOURNAL,
                ..FjallOptions::default()
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_together_stay_within_the_setting() {
        for mib in [32, 128, 512, 16_384] {
            let memory = ByteSize(mib * MIB);
            let MemoryShares {
                applied_state,
                hot_records,
                engine,
            } = MemoryShares::of(memory);
            let memtables = 2 * 3 * engine.memtable_bytes;
            let all = 2 * applied_state as u64 + hot_records as u64 + engine.cache_bytes + memtables;
            assert!(all <= memory.0, "the parts use {all} bytes of {memory}");
            assert!(all >= memory.0 / 2, "the parts use only {all} bytes of {memory}");
        }
    }

    #[test]
    fn nodes_of_one_process_share_the_default() {
        assert!(default_memory(1) >= default_memory(3) && default_memory(u64::MAX) == MEMORY_MIN);
    }
}
