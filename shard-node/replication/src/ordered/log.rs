//! The retained log in memory, and the table of epoch starts.
//!
//! The log starts after `compacted`. Earlier entries exist only as applied state. The table `starts` covers the whole
//! history, including compacted entries. A replica uses the table to compare any position with another replica's
//! history and to check a session's position (rule "session history").
//!
//! **Evicted** entries are compacted, but the runner keeps them on disk for lagging peers.
//!
//! ```text
//! | only in the state machine | evicted: on disk | retained: in memory |
//!                             ^ stored_after     ^ compacted           ^ last
//! ```
//!
//! If two logs have an entry with the same epoch and index, all earlier entries are also identical. This holds because
//! an epoch belongs to one incarnation of one primary (rule "new epoch"), and that primary assigns each index once.

use crate::contract::{BrokenInvariant, ensure};
use fulcrum_types::{Entry, Epoch, Index, LogPosition, ReplicatedTime};
use std::collections::VecDeque;

/// Evicted entries are released in ranges of at least this many bytes, or all at once.
const RANGE_BYTES: usize = 256 * 1024;

/// Orders log positions by epoch first, then by index.
pub(super) fn log_order(position: LogPosition) -> (Epoch, Index) {
    (position.epoch, position.index)
}

/// The log of one replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    /// Consecutive ranges of evicted entries. The last one ends at `compacted`.
    evicted: VecDeque<EvictedRange>,
    /// Total size of `evicted`.
    evicted_bytes: usize,

    /// Position of the last entry that has left the memory.
    compacted: LogPosition,
    compacted_time: ReplicatedTime,

    /// The entries after `compacted`.
    entries: VecDeque<Entry>,
    /// Total size of `entries`.
    bytes: usize,
    /// The first index of each epoch, in ascending order.
    starts: Vec<(Epoch, Index)>,
}

/// Evicted entries that are released together.
#[derive(Clone, Copy, Debug)]
struct EvictedRange {
    /// The index before the first entry.
    after: Index,
    bytes: usize,
}

impl Log {
    /// Restores the log. Takes the epoch starts up to `compacted` from `starts`, and derives later ones from `entries`.
    pub(super) fn new(
        compacted: LogPosition,
        compacted_time: ReplicatedTime,
        starts: &[(Epoch, Index)],
        entries: Vec<Entry>,
    ) -> Self {
        let mut log = Self {
            compacted,
            compacted_time,
            starts: starts.iter().copied().filter(|(_, first)| *first <= compacted.index).collect(),
            ..Self::default()
        };

        // The stored table can be older than the compaction.
        if compacted.index > Index::ZERO && log.epoch_at(compacted.index) != Some(compacted.epoch) {
            log.starts.push((compacted.epoch, compacted.index));
        }

        for entry in entries {
            if entry.position.index == log.last().index.next() {
                log.append(entry);
            }
        }
        log
    }

    pub(super) fn compacted(&self) -> LogPosition {
        self.compacted
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The index before the evicted entries, if there are any.
    pub(super) fn evicted_after(&self) -> Option<Index> {
        self.evicted.front().map(|range| range.after)
    }

    /// A peer can get all entries after this index, from memory or from the disk.
    pub(super) fn stored_after(&self) -> Index {
        self.evicted_after().unwrap_or(self.compacted.index)
    }

    /// Size of the entries after [`Self::stored_after`].
    pub(super) fn stored_bytes(&self) -> usize {
        self.bytes + self.evicted_bytes
    }

    /// Size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: Index) -> usize {
        let after = self.entries.iter().rev().take_while(|entry| entry.position.index > index);
        after.map(Entry::size).sum()
    }

    pub(super) fn starts(&self) -> &[(Epoch, Index)] {
        &self.starts
    }

    /// The starts of the epochs in the history up to `end`.
    pub(super) fn starts_through(&self, end: Index) -> Vec<(Epoch, Index)> {
        self.starts.iter().copied().filter(|(_, first)| *first <= end).collect()
    }

    pub(super) fn last(&self) -> LogPosition {
        self.entries.back().map_or(self.compacted, |entry| entry.position)
    }

    /// Replicated time of the last entry. New entries are never stamped with an earlier time (rule "replicated time").
    pub(super) fn last_time(&self) -> ReplicatedTime {
        self.entries.back().map_or(self.compacted_time, |entry| entry.time)
    }

    /// Epoch of the entry at `index`, even if it was compacted. 0 at index 0, None beyond the end of the log.
    pub(super) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        if index == Index::ZERO {
            return Some(Epoch::ZERO);
        }
        if index > self.last().index {
            return None;
        }

        // The entry belongs to the last epoch that began at or before it.
        let begun = self.starts.partition_point(|(_, first)| *first <= index);
        self.starts[..begun].last().map(|(epoch, _)| *epoch)
    }

    pub(super) fn position_at(&self, index: Index) -> Option<LogPosition> {
        self.epoch_at(index).map(|epoch| LogPosition { epoch, index })
    }

    /// Whether the history contains this position, even if it was compacted.
    pub(super) fn holds(&self, position: LogPosition) -> bool {
        self.epoch_at(position.index) == Some(position.epoch)
    }

    /// Returns the last position at or below `index` whose epoch is at most `epoch`. If another log has an entry of
    /// `epoch` at `index`, the two logs cannot match beyond the returned position.
    pub(super) fn last_within(&self, index: Index, epoch: Epoch) -> LogPosition {
        let index = index.min(self.last().index);
        let reach = match self.first_index_after_epoch(epoch) {
            Some(first) => index.min(first.prev()),
            None => index,
        };
        self.position_at(reach).unwrap_or_default()
    }

    /// First index of the first epoch after `epoch`, if the log contains one.
    pub(super) fn first_index_after_epoch(&self, epoch: Epoch) -> Option<Index> {
        self.starts.iter().find(|(other, _)| *other > epoch).map(|(_, first)| *first)
    }

    /// Returns the first index at which this log has an entry that another history lacks, if any. `end` is that
    /// history's last entry, and `epoch_starts` holds the first index of each of its epochs.
    pub(super) fn first_outside(&self, end: LogPosition, epoch_starts: &[(Epoch, Index)]) -> Option<Index> {
        // The histories match up to the last entry that has the same epoch in both.
        let mut common = Index::ZERO;
        for (number, &(epoch, first)) in epoch_starts.iter().enumerate() {
            let their_last = match epoch_starts.get(number + 1) {
                Some((_, next_first)) => next_first.prev().min(end.index),
                None => end.index,
            };
            let own_last = self.last_within(their_last, epoch);
            if own_last.epoch == epoch && own_last.index >= first {
                common = own_last.index;
            }
        }

        if common < self.last().index { Some(common.next()) } else { None }
    }

    /// The rest of `entries`, from the first one that this log does not hold.
    pub(super) fn missing_of<'a>(&self, entries: &'a [Entry]) -> &'a [Entry] {
        let known = entries.iter().take_while(|entry| self.holds(entry.position)).count();
        &entries[known..]
    }

    /// Appends an entry. The first entry of an epoch also enters the table of epoch starts.
    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert_eq!(entry.position.index, last.index.next(), "a new entry must follow the last one without a gap");
        assert!(entry.position.epoch >= last.epoch, "a new entry must not have an older epoch than the last one");

        if self.starts.last().is_none_or(|(epoch, _)| *epoch < entry.position.epoch) {
            self.starts.push((entry.position.epoch, entry.position.index));
        }
        self.bytes += entry.size();
        self.entries.push_back(entry);
    }

    /// Retained entries from `from` on.
    pub(super) fn entries_from(&self, from: Index) -> impl Iterator<Item = &Entry> {
        let skip = from.0.saturating_sub(self.compacted.index.0 + 1);
        let start = usize::try_from(skip).unwrap_or(usize::MAX).min(self.entries.len());
        self.entries.range(start..)
    }

    /// Returns the entries after `previous`: as many as fit into `bytes`, but at least one if any exists.
    pub(super) fn batch(&self, previous: Index, bytes: usize) -> Vec<Entry> {
        let mut size = 0;
        let mut batch = Vec::new();
        for entry in self.entries_from(previous.next()) {
            if !batch.is_empty() && size + entry.size() > bytes {
                break;
            }
            size += entry.size();
            batch.push(entry.clone());
        }
        batch
    }

    /// Removes the entries from `from` on, and the epochs that began among them.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(from > self.compacted.index, "compacted entries cannot be truncated");
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.position.index >= from) {
            self.bytes -= entry.size();
        }
        self.starts.retain(|(_, first)| *first < from);
    }

    /// Returns the last entry that compaction should remove so that about `bytes` of log remain. Its index is at most
    /// `limit`.
    pub(super) fn compaction_point(&self, bytes: usize, limit: Index) -> Option<LogPosition> {
        let mut left = self.bytes;
        let mut point = None;
        for entry in &self.entries {
            if left <= bytes || entry.position.index > limit {
                break;
            }
            left -= entry.size();
            point = Some(entry.position);
        }
        point
    }

    /// Evicts the entries through a position, and returns its replicated time.
    pub(super) fn evict(&mut self, through: LogPosition) -> ReplicatedTime {
        let after = self.compacted.index;
        let mut bytes = 0;
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.position.index <= through.index) {
            bytes += entry.size();
            self.compacted = entry.position;
            self.compacted_time = entry.time;
        }

        debug_assert!(self.compacted == through, "an eviction must end at an entry of this log");
        self.bytes -= bytes;
        self.add_evicted(after, bytes);
        self.compacted_time
    }

    /// Records that the disk keeps a range of this size after an index. It follows the last range.
    pub(super) fn add_evicted(&mut self, after: Index, bytes: usize) {
        match self.evicted.back_mut() {
            Some(last) if last.bytes < RANGE_BYTES => last.bytes += bytes,
            _ => self.evicted.push_back(EvictedRange { after, bytes }),
        }
        self.evicted_bytes += bytes;
    }

    /// Whether the log may keep the entries after an index. A log above `limit` first gives up older entries, so that
    /// the lag of one peer does not count against another.
    pub(super) fn may_keep(&self, after: Index, limit: usize) -> bool {
        let has_older_entries = after > self.stored_after() && after >= self.end_of_first_range();
        self.stored_bytes() <= limit || has_older_entries
    }

    /// The last index of the oldest evicted range. Without such a range, the index of `compacted`.
    fn end_of_first_range(&self) -> Index {
        self.evicted.get(1).map_or(self.compacted.index, |range| range.after)
    }

    /// Forgets the ranges of evicted entries that end at or before `through`.
    pub(super) fn release(&mut self, through: Index) {
        while self.end_of_first_range() <= through
            && let Some(range) = self.evicted.pop_front()
        {
            self.evicted_bytes -= range.bytes;
        }
    }

    /// Whether the number of entries fits their indexes.
    pub(super) fn is_contiguous(&self) -> bool {
        self.last().index.0 == self.compacted.index.0 + self.entries.len() as u64
    }

    /// Checks the table of epoch starts.
    pub(super) fn check_epochs(&self) -> Result<(), BrokenInvariant> {
        let last = self.last();
        let is_sorted =
            self.starts.is_sorted_by(|(epoch, first), (next_epoch, next)| epoch < next_epoch && first < next);
        ensure!(is_sorted, "the table of epoch starts is not in ascending order: {:?}", self.starts);
        ensure!(self.epoch_at(last.index) == Some(last.epoch), "the table of epoch starts lacks the last entry {last}");
        Ok(())
    }
}
