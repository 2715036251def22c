//! Write batches: sets of changes that become durable atomically. Reads can see a batch's changes before they are
//! durable.

use super::changes::{Changes, group_of};
use super::error::StorageError;
use super::reader::{Reader, Record, RecordIter};
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId};
use std::collections::BTreeMap;
use std::iter::Peekable;

/// Changes by key: a new value, or `None` for a removal. The last change of a key wins.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    spaces: [GroupChanges; Space::ALL.len()],
}

/// The changes of one space, partitioned by group id (the first 8 bytes of each key). The partitions are in key order.
#[derive(Clone, Debug, Default)]
struct GroupChanges {
    by_start: BTreeMap<u64, Changes>,
    bytes: usize,
}

impl GroupChanges {
    /// Changes the partition of a group.
    fn update(&mut self, group: u64, update: impl FnOnce(&mut Changes)) {
        let part = self.by_start.entry(group).or_default();
        self.bytes -= part.bytes();
        update(part);
        self.bytes += part.bytes();
    }

    fn take(&mut self, start: u64) -> Option<Changes> {
        let part = self.by_start.remove(&start)?;
        self.bytes -= part.bytes();
        Some(part)
    }

    fn len(&self) -> usize {
        self.by_start.values().map(Changes::len).sum()
    }
}

impl Batch {
    /// Adds a change.
    pub fn set(&mut self, space: Space, key: Bytes, value: Option<Bytes>) {
        self.spaces[space as usize].update(group_of(&key), |part| part.set(&key, value, false));
    }

    /// Adds a key that exists neither in an older batch nor in the backend.
    pub fn set_new(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.spaces[space as usize].update(group_of(&key), |part| part.set(&key, Some(value), true));
    }

    /// Returns the change of a key, if there is one.
    #[must_use]
    pub fn change(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.spaces[space as usize].by_start.get(&group_of(key))?.get(key)
    }

    /// Moves all changes except those of [`Space::State`] into a new batch. Only state changes can be deferred.
    pub fn take_urgent(&mut self) -> Batch {
        let mut urgent = std::mem::take(self);
        std::mem::swap(&mut self.spaces[Space::State as usize], &mut urgent.spaces[Space::State as usize]);
        urgent
    }

    /// Moves one group's state changes from `from` into this batch. This batch must not already have state changes of
    /// that group.
    pub fn take_state(&mut self, from: &mut Batch, group: GroupId) {
        let Some(part) = from.spaces[Space::State as usize].take(group.0) else {
            return;
        };
        let state = &mut self.spaces[Space::State as usize];
        state.bytes += part.bytes();
        let before = state.by_start.insert(group.0, part);
        debug_assert!(before.is_none(), "the batch already contains changes for this group");
    }

    /// Returns a copy of the batch that contains only the changes of one group.
    #[must_use]
    pub fn of(&self, group: GroupId) -> Batch {
        let part = |parts: &GroupChanges| {
            let part = parts.by_start.get(&group.0).cloned();
            GroupChanges {
                bytes: part.as_ref().map_or(0, Changes::bytes),
                by_start: part.map(|part| (group.0, part)).into_iter().collect(),
            }
        };
        Batch { spaces: self.spaces.each_ref().map(part) }
    }

    /// Returns the group with the largest state changes, in bytes.
    #[must_use]
    pub fn largest_state(&self) -> Option<GroupId> {
        let parts = &self.spaces[Space::State as usize].by_start;
        let largest = parts.iter().max_by_key(|(_, part)| part.bytes());
        largest.map(|(start, _)| GroupId(*start))
    }

    /// Whether the batch has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.spaces.iter().map(GroupChanges::len).sum()
    }

    /// Total size of keys and values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.spaces.iter().map(|parts| parts.bytes).sum()
    }

    /// Estimated size in memory or in the journal, in bytes. It includes the overhead of each change.
    pub(super) fn footprint(&self) -> u64 {
        const OVERHEAD_BYTES: usize = 48;
        (self.bytes() + OVERHEAD_BYTES * (self.len() + 1)) as u64
    }

    /// Size of keys and values in one space, in bytes.
    #[must_use]
    pub fn bytes_in(&self, space: Space) -> usize {
        self.spaces[space as usize].bytes
    }

    /// Returns all changes, ordered by space and key.
    pub fn changes(&self) -> impl Iterator<Item = (Space, Vec<u8>, Option<&[u8]>)> {
        let changes = |space| self.changes_in(space).map(move |(key, value)| (space, key, value));
        Space::ALL.into_iter().flat_map(changes)
    }

    /// Returns the changes of one space in key order.
    pub(super) fn changes_in(&self, space: Space) -> impl Iterator<Item = (Vec<u8>, Option<&[u8]>)> {
        let parts = self.spaces[space as usize].by_start.iter();
        parts.flat_map(|(group, part)| part.all(*group))
    }

    /// Merges the changes of the next batch, `later`, into this batch.
    pub(super) fn absorb(&mut self, later: Batch) {
        for (ours, theirs) in self.spaces.iter_mut().zip(later.spaces) {
            for (start, part) in theirs.by_start {
                ours.update(start, |ours| ours.absorb(part));
            }
        }
    }

    /// Returns the changes of a range. An empty `end` means no end.
    fn range<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> Range<'a> {
        // `BTreeMap::range` panics if the end lies before the start. Treat such a range as empty.
        let end = if end.is_empty() { end } else { end.max(start) };
        let last = if end.is_empty() { u64::MAX } else { group_of(end) };
        let parts = self.spaces[space as usize].by_start.range(group_of(start)..=last);
        let (start, end) = (start.to_vec(), end.to_vec());
        Box::new(direction.order(parts.flat_map(move |(group, part)| part.range(*group, &start, &end))))
    }

    /// Returns the records of `below` with this batch's changes applied.
    fn over<'a>(
        &'a self,
        space: Space,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        below: RecordIter<'a>,
    ) -> RecordIter<'a> {
        let mut changes = self.range(space, start, end, direction).peekable();
        if changes.peek().is_none() {
            return below;
        }
        Box::new(Merge { changes, below: below.peekable(), direction })
    }
}

/// Reads a key from the newest batch that changes it, or from `below` if no batch does. `batches` must be ordered
/// newest first.
pub(super) fn get_through<'a, R: Reader + ?Sized>(
    mut batches: impl Iterator<Item = &'a Batch>,
    below: &R,
    space: Space,
    key: &[u8],
) -> Result<Option<Bytes>, StorageError> {
    match batches.find_map(|batch| batch.change(space, key)) {
        Some(change) => Ok(change),
        None => below.get(space, key),
    }
}

/// Returns the records of `below` with the changes of `batches` applied. `batches` must be ordered newest first.
pub(super) fn records_through<'a, R: Reader + ?Sized>(
    batches: impl DoubleEndedIterator<Item = &'a Batch>,
    below: &'a R,
    space: Space,
    start: &[u8],
    end: &[u8],
    direction: Direction,
) -> RecordIter<'a> {
    let below = below.walk(space, start, end, direction);
    batches.rfold(below, |records, batch| batch.over(space, start, end, direction, records))
}

type Range<'a> = Box<dyn Iterator<Item = (Bytes, Option<Bytes>)> + 'a>;

struct Merge<'a> {
    changes: Peekable<Range<'a>>,
    below: Peekable<RecordIter<'a>>,
    direction: Direction,
}

impl Iterator for Merge<'_> {
    type Item = Result<Record, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let Some((changed, _)) = self.changes.peek() else {
            return self.below.next();
        };
        let is_due = |below: &Record| self.direction.compare(&below.key, changed).is_le();
        let overhead = match self.below.next_if(|below| below.as_ref().map_or(true, is_due)) {
            Some(Ok(replaced)) if replaced.key == changed => replaced.work() - 1,
            Some(earlier) => return Some(earlier),
            None => 0,
        };
        let (key, value) = self.changes.next()?;
        Some(Ok(Record { overhead, ..Record::new(key, value) }))
    }
}
