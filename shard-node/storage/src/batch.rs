//! Write batches: sets of changes that become durable atomically. Reads can see a batch's changes before they are
//! durable.

use super::changes::{Changes, group_of};
use super::error::StorageError;
use super::keys::without;
use super::reader::{Reader, Record, RecordIter};
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange};
use std::collections::BTreeMap;
use std::iter::Peekable;

/// Changes by key: a new value, or `None` for a removal. The last change of a key wins. A batch can also clear whole
/// ranges.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    spaces: [GroupChanges; Space::ALL.len()],
}

/// The changes of one space, partitioned by group id (the first 8 bytes of each key). The partitions are in key order.
#[derive(Clone, Debug, Default)]
struct GroupChanges {
    by_start: BTreeMap<u64, Changes>,
    bytes: usize,
    len: usize,
}

impl GroupChanges {
    /// Changes the partition of a group.
    fn update(&mut self, group: u64, update: impl FnOnce(&mut Changes)) {
        let part = self.by_start.entry(group).or_default();
        let (other_bytes, others) = (self.bytes - part.bytes(), self.len - part.len());
        update(part);
        (self.bytes, self.len) = (other_bytes + part.bytes(), others + part.len());
    }

    /// Returns the partitions that can have keys from `start` to `end`. An empty `end` means no end.
    fn within(&self, start: &[u8], end: &[u8]) -> std::collections::btree_map::Range<'_, u64, Changes> {
        self.by_start.range(group_of(start)..=if end.is_empty() { u64::MAX } else { group_of(end.max(start)) })
    }
}

impl Batch {
    /// Adds a change.
    pub fn set(&mut self, space: Space, key: Bytes, value: Option<Bytes>) {
        self.spaces[space as usize].update(group_of(&key), |part| part.set(&key, value, false));
    }

    /// Adds a copy of a value.
    pub(super) fn set_copy(&mut self, space: Space, key: &[u8], value: &[u8]) {
        self.spaces[space as usize].update(group_of(key), |part| part.set_copy(key, value));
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

    /// Removes all records of a range. The range must lie within one group.
    pub(super) fn clear(&mut self, space: Space, range: KeyRange) {
        self.spaces[space as usize].update(group_of(&range.start), |part| part.clear(range));
    }

    /// Drops this batch's changes within a range of one group. Older records there become visible again.
    pub(super) fn forget(&mut self, space: Space, range: &KeyRange) {
        let (parts, group) = (&mut self.spaces[space as usize], group_of(&range.start));
        if parts.by_start.contains_key(&group) {
            parts.update(group, |part| part.forget(range));
        }
    }

    /// Returns the ranges that the batch clears before it makes its changes.
    pub(super) fn clears(&self) -> impl Iterator<Item = (Space, &KeyRange)> {
        let clears = |space: Space| self.clears_within(space, &[], &[]).map(move |range| (space, range));
        Space::ALL.into_iter().flat_map(clears)
    }

    fn clears_within(&self, space: Space, start: &[u8], end: &[u8]) -> impl Iterator<Item = &KeyRange> + use<'_> {
        self.spaces[space as usize].within(start, end).flat_map(|(_, part)| &part.cleared)
    }

    pub(super) fn has_cleared(&self, space: Space, key: &[u8]) -> bool {
        self.spaces[space as usize].by_start.get(&group_of(key)).is_some_and(|part| part.has_cleared(key))
    }

    /// Returns a copy of the changes to one group's state.
    pub(super) fn state_of(&self, group: GroupId) -> Batch {
        let mut copy = Batch::default();
        if let Some(part) = self.spaces[Space::State as usize].by_start.get(&group.0) {
            copy.spaces[Space::State as usize].update(group.0, |empty| empty.clone_from(part));
        }
        copy
    }

    /// Whether the batch has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.spaces.iter().map(|parts| parts.len).sum()
    }

    /// Total size of keys and values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.spaces.iter().map(|parts| parts.bytes).sum()
    }

    /// Estimated size in memory or in the journal, in bytes. It includes the overhead of each change.
    pub(super) fn footprint(&self) -> u64 {
        const OVERHEAD_BYTES: usize = 64;
        (self.bytes() + OVERHEAD_BYTES * (self.len() + 1)) as u64
    }

    /// Size of keys and values in one space, in bytes.
    #[must_use]
    pub fn bytes_in(&self, space: Space) -> usize {
        self.spaces[space as usize].bytes
    }

    /// Returns all changes, ordered by space and key.
    pub fn changes(&self) -> impl Iterator<Item = (Space, Vec<u8>, Option<&[u8]>)> {
        let parts = |space: Space| self.spaces[space as usize].by_start.iter().map(move |part| (space, part));
        let parts = Space::ALL.into_iter().flat_map(parts);
        parts.flat_map(|(space, (group, part))| part.all(*group).map(move |(key, value)| (space, key, value)))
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
        let parts = self.spaces[space as usize].within(start, end);
        let (start, end) = (start.to_vec(), end.to_vec());
        Box::new(direction.order(parts.flat_map(move |(group, part)| part.range(*group, &start, &end))))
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
    batches: impl DoubleEndedIterator<Item = &'a Batch> + Clone,
    below: &'a R,
    space: Space,
    start: &[u8],
    end: &[u8],
    direction: Direction,
) -> RecordIter<'a> {
    if batches.clone().all(|batch| batch.clears_within(space, start, end).next().is_none()) {
        let below = below.walk(space, start, end, direction);
        return batches.rfold(below, |below, batch| over(batch.range(space, start, end, direction), below, direction));
    }
    // Each layer shows only the parts of the range that no newer layer has cleared.
    let mut parts = vec![KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end))];
    let mut layers: Vec<Range<'a>> = Vec::new();
    for batch in batches {
        let changes = move |part: KeyRange| batch.range(space, &part.start, &part.end, direction);
        layers.push(Box::new(direction.order(parts.clone().into_iter()).flat_map(changes)));
        for hole in batch.clears_within(space, start, end) {
            let first = parts.partition_point(|part| !part.end.is_empty() && part.end <= hole.start);
            let after = parts.partition_point(|part| hole.end.is_empty() || part.start < hole.end).max(first);
            let rest: Vec<_> = parts[first..after].iter().flat_map(|part| without(part, hole)).collect();
            parts.splice(first..after, rest);
        }
    }
    let walk = move |part: KeyRange| below.walk(space, &part.start, &part.end, direction);
    let below = Box::new(direction.order(parts.into_iter()).flat_map(walk));
    layers.into_iter().rfold(below, |below, changes| over(changes, below, direction))
}

/// Returns the records of `below` with `changes` applied.
fn over<'a>(changes: Range<'a>, below: RecordIter<'a>, direction: Direction) -> RecordIter<'a> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return below;
    }
    Box::new(Merge { changes, below: below.peekable(), direction })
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
