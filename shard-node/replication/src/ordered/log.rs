//! The retained log in memory, and the table of epoch starts.
//!
//! The log starts after `compacted`. Earlier entries exist only as applied state. The table `starts` covers the whole
//! history, including compacted entries. A replica uses the table to compare any position with another replica's
//! history and to check a session's position (rule "session history").
//!
//! **Evicted** entries are compacted, but the runner keeps them on disk for lagging peers.
//!
//! If two logs have an entry with the same epoch and index, all earlier entries are also identical. This holds because
//! an epoch belongs to one incarnation of one primary (rule "new epoch"), and that primary assigns each index once.

use fulcrum_types::{Entry, Epoch, Index, LogPosition, ReplicatedTime};
use std::collections::VecDeque;

/// Evicted entries are released in ranges of at least this many bytes, or all at once.
const RANGE_BYTES: usize = 256 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    /// The ranges of evicted entries, each with the index before it and its size. The last one ends at `compacted`.
    evicted: VecDeque<(Index, usize)>,
    evicted_bytes: usize,
    compacted: LogPosition,
    compacted_time: ReplicatedTime,
    entries: VecDeque<Entry>,
    bytes: usize,
    starts: Vec<(Epoch, Index)>,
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
        self.evicted.front().map(|(after, _)| *after)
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

    pub(super) fn last(&self) -> LogPosition {
        self.entries.back().map_or(self.compacted, |e| e.position)
    }

    /// Replicated time of the last entry. New entries are never stamped with an earlier time (rule "replicated time").
    pub(super) fn last_time(&self) -> ReplicatedTime {
        self.entries.back().map_or(self.compacted_time, |e| e.time)
    }

    /// Epoch of the entry at `index`, even if it was compacted. 0 at index 0, None beyond the end of the log.
    pub(super) fn epoch_at(&self, index: Index) -> Option<Epoch> {
        if index == Index::ZERO {
            return Some(Epoch::ZERO);
        }
        if index > self.last().index {
            return None;
        }
        let after = self.starts.partition_point(|(_, first)| *first <= index);
        after.checked_sub(1).map(|i| self.starts[i].0)
    }

    pub(super) fn position_at(&self, index: Index) -> Option<LogPosition> {
        self.epoch_at(index).map(|epoch| LogPosition { epoch, index })
    }

    pub(super) fn holds(&self, position: LogPosition) -> bool {
        self.epoch_at(position.index) == Some(position.epoch)
    }

    /// Returns the last position at or below `index` whose epoch is at most `epoch`. If another log has an entry of
    /// `epoch` at `index`, the two logs cannot match beyond the returned position.
    pub(super) fn last_within(&self, index: Index, epoch: Epoch) -> LogPosition {
        let index = index.min(self.last().index);
        let reach = match self.starts.iter().find(|(e, _)| *e > epoch) {
            Some((_, first)) => index.min(first.prev()),
            None => index,
        };
        self.position_at(reach).unwrap_or_default()
    }

    /// First index of the first epoch after `epoch`, if the log contains one.
    pub(super) fn end_of(&self, epoch: Epoch) -> Option<Index> {
        self.starts.iter().find(|(e, _)| *e > epoch).map(|(_, first)| *first)
    }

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
        self.entries.range(usize::try_from(skip).unwrap_or(usize::MAX).min(self.entries.len())..)
    }

    /// Returns the entries after `previous`, and their total size. The batch has as many entries as fit into `bytes`,
    /// but at least one if any exists.
    pub(super) fn batch(&self, previous: Index, bytes: usize) -> (Vec<Entry>, usize) {
        let mut size = 0;
        let mut batch = Vec::new();
        for entry in self.entries_from(previous.next()) {
            if !batch.is_empty() && size + entry.size() > bytes {
                break;
            }
            size += entry.size();
            batch.push(entry.clone());
        }
        (batch, size)
    }

    pub(super) fn truncate(&mut self, from: Index) {
        assert!(from > self.compacted.index, "compacted entries cannot be truncated");
        while self.entries.back().is_some_and(|e| e.position.index >= from) {
            self.bytes -= self.entries.pop_back().map_or(0, |e| e.size());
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
        let (after, before) = (self.compacted.index, self.bytes);
        while self.entries.front().is_some_and(|e| e.position.index <= through.index) {
            if let Some(entry) = self.entries.pop_front() {
                self.bytes -= entry.size();
                self.compacted = entry.position;
                self.compacted_time = entry.time;
            }
        }
        self.add_evicted(after, before - self.bytes);
        self.compacted_time
    }

    /// Records that the disk keeps a range of this size after an index. It follows the last range.
    pub(super) fn add_evicted(&mut self, after: Index, bytes: usize) {
        match self.evicted.back_mut().filter(|(_, size)| *size < RANGE_BYTES) {
            Some((_, size)) => *size += bytes,
            None => self.evicted.push_back((after, bytes)),
        }
        self.evicted_bytes += bytes;
    }

    /// Whether the log can give up its oldest entry and still keep all entries after `index`.
    pub(super) fn can_shrink_to(&self, index: Index) -> bool {
        index > self.stored_after() && index >= self.end_of_first_range()
    }

    fn end_of_first_range(&self) -> Index {
        self.evicted.get(1).map_or(self.compacted.index, |(after, _)| *after)
    }

    /// Forgets the ranges of evicted entries that end at or before `through`.
    pub(super) fn release(&mut self, through: Index) {
        while self.end_of_first_range() <= through
            && let Some((_, bytes)) = self.evicted.pop_front()
        {
            self.evicted_bytes -= bytes;
        }
    }

    /// Replaces the log by an empty one that starts after a snapshot.
    pub(super) fn reset(&mut self, position: LogPosition, time: ReplicatedTime, starts: &[(Epoch, Index)]) {
        *self = Self::new(position, time, starts, Vec::new());
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if self.starts.windows(2).any(|w| w[0].0 >= w[1].0 || w[0].1 >= w[1].1) {
            return Err(format!("the table of epoch starts is not in ascending order: {:?}", self.starts));
        }
        let expected = self.compacted.index.0 + self.entries.len() as u64;
        if self.last().index.0 != expected {
            return Err(format!("the log ends at {} but holds entries up to {expected}", self.last()));
        }
        if self.epoch_at(self.last().index) != Some(self.last().epoch) {
            return Err(format!("the last entry {} is not in the table of epoch starts", self.last()));
        }
        Ok(())
    }
}
