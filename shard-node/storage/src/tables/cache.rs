//! The blocks in memory. Filters have a cache of their own, so that reads of data cannot evict them.
//!
//! A put of a new key checks a filter in every run, and reads nothing else. Filters therefore take the memory that they
//! need, up to three quarters. The other blocks get the rest. Beyond that share, filters evict each other.
//!
//! Logs take up to an eighth in the same way, so that a watch of old changes cannot evict the hot data.

use super::block::{BLOCK_BYTES, Block};
use crate::fetch::FileOffset;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};

/// Estimated memory of a cached block in addition to its bytes.
const OVERHEAD_BYTES: u64 = 160;
/// A block must fit into one shard of the cache, so the cache has few.
const DATA_SHARDS: usize = 2;
/// The share of a cache for blocks that were read repeatedly. New blocks must stay in the rest until their request is
/// tried again.
const HOT_SHARE: f64 = 0.6;
/// Memory passes to the filters in this many portions, so that one step evicts few blocks.
const PORTIONS: u64 = 256;
/// The filters return memory once this many portions are unused. Their size swings with each merge.
const UNUSED_PORTIONS_MAX: u64 = 16;

/// Selects the cache of a block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockKind {
    /// A block with filters, or an index block that leads to them.
    Filter,
    /// A block that a lookup reads only after a filter has matched.
    Data,
    /// Any block outside a state.
    Log,
}

#[derive(Clone)]
struct BlockWeight;

impl Weighter<FileOffset, Block> for BlockWeight {
    fn weight(&self, _: &FileOffset, block: &Block) -> u64 {
        block.size() as u64 + OVERHEAD_BYTES
    }
}

type Blocks = Cache<FileOffset, Block, BlockWeight, foldhash::fast::FixedState>;

/// Three caches that share one limit.
pub(super) struct BlockCache {
    filters: Blocks,
    logs: Blocks,
    data: Blocks,
    bytes: u64,
    /// The part of `bytes` that `data` leaves to the filters and logs.
    reserved_bytes: Mutex<u64>,
}

impl BlockCache {
    pub(super) fn new(bytes: u64) -> Self {
        Self {
            filters: blocks(bytes / 4 * 3, 1),
            logs: blocks(bytes / 8, 1),
            data: blocks(bytes, DATA_SHARDS),
            bytes,
            reserved_bytes: Mutex::new(0),
        }
    }

    pub(super) fn get(&self, kind: BlockKind, id: FileOffset) -> Option<Block> {
        match kind {
            BlockKind::Filter => self.filters.get(&id),
            BlockKind::Data => self.data.get(&id),
            BlockKind::Log => self.logs.get(&id),
        }
    }

    pub(super) fn insert(&self, kind: BlockKind, id: FileOffset, block: Block) {
        match kind {
            BlockKind::Data => return self.data.insert(id, block),
            BlockKind::Filter => self.filters.insert(id, block),
            BlockKind::Log => self.logs.insert(id, block),
        }
        self.divide_memory();
    }

    /// Whether a further block of data would soon evict another.
    pub(super) fn is_full(&self) -> bool {
        self.data.weight() >= self.data.capacity() / 16 * 15
    }

    /// Drops the filters and logs of a deleted file. They would otherwise fill their shares, even in a small store.
    pub(super) fn forget_file(&self, file: u64) {
        self.filters.retain(|id, _| id.file != file);
        self.logs.retain(|id, _| id.file != file);
        self.divide_memory();
    }

    fn divide_memory(&self) {
        let mut reserved_bytes = self.reserved_bytes.lock();
        let portion = (self.bytes / PORTIONS).max(1);
        let needed = (self.filters.weight() + self.logs.weight()).next_multiple_of(portion);
        if needed > *reserved_bytes || needed + UNUSED_PORTIONS_MAX * portion <= *reserved_bytes {
            *reserved_bytes = needed;
            self.data.set_capacity(self.bytes.saturating_sub(needed));
        }
    }
}

fn blocks(bytes: u64, shards: usize) -> Blocks {
    let options = quick_cache::OptionsBuilder::new()
        .weight_capacity(bytes)
        .estimated_items_capacity(bytes as usize / BLOCK_BYTES)
        .shards(shards)
        .hot_allocation(HOT_SHARE)
        .build()
        .expect("the options have both capacities");
    Cache::with_options(options, BlockWeight, Default::default(), DefaultLifecycle::default())
}

#[cfg(test)]
mod tests {
    use super::super::block::{BlockBuilder, Compression};
    use super::*;

    #[test]
    fn data_gets_the_memory_that_filters_do_not_use() {
        const BYTES: u64 = 1 << 20;
        let mut builder = BlockBuilder::default();
        builder.add(b"key", Some(&[0; 1000]));
        let block = Block::decode(builder.finish(Compression::None, <[u8]>::to_vec)).unwrap();

        let cache = BlockCache::new(BYTES);
        let percentages_after_flood = |kind, file| {
            for offset in 0..2_000 {
                cache.insert(kind, FileOffset { file, offset }, block.clone());
                assert!(cache.filters.weight() + cache.data.weight() <= BYTES);
            }
            [&cache.filters, &cache.data].map(|blocks| (100 * blocks.weight()).div_ceil(BYTES))
        };
        assert_eq!(percentages_after_flood(BlockKind::Data, 1), [0, 100]);
        assert_eq!(percentages_after_flood(BlockKind::Filter, 2), [75, 25]);
        assert_eq!(percentages_after_flood(BlockKind::Data, 3), [75, 25]);
        cache.forget_file(2);
        assert_eq!(percentages_after_flood(BlockKind::Data, 4), [0, 100]);
        assert_eq!(percentages_after_flood(BlockKind::Log, 5), [0, 88]);
    }
}
