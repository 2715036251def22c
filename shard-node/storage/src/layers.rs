//! Reads through layers: batches of changes in memory, above the records of a backend or of the tables.
//!
//! The newest layer that changes or clears a key decides its value. All functions take the batches newest first.

use super::batch::{Batch, ChangeIter};
use super::changes::ChangeRef;
use super::cursor::{Cursor, RecordRef, cursor_over};
use super::error::StorageError;
use super::kept_slots::SlotFilters;
use super::keys::{group_of, without};
use super::reader::{Reader, RecordIter};
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange};
use std::cmp::Ordering;

/// Reads a key from the newest batch that changes it, or from `below` if no batch does.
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

/// Returns the records of `below` with the changes of `batches` applied.
pub(super) fn records_through<'a, R: Reader + ?Sized>(
    batches: impl DoubleEndedIterator<Item = &'a Batch> + Clone,
    below: &'a R,
    space: Space,
    start: &[u8],
    end: &[u8],
    direction: Direction,
) -> RecordIter<'a> {
    // Usually no range is cleared, and every layer shows the whole range.
    let has_clears =
        batches.clone().any(|batch| batch.has_clears() && batch.clears_within(space, start, end).next().is_some());
    if !has_clears {
        let mut records = below.walk(space, start, end, direction);
        let group = only_group(start, end);
        for batch in batches.rev() {
            let Some(group) = group else {
                records = overlay(batch.range(space, start, end, direction), records, direction);
                continue;
            };
            // A layer without changes in the range costs no allocation. A short scan opens a walk in every group.
            if let Some(changes) = batch.changes_of(space, group) {
                records = overlay(changes.range(group, start, end, direction), records, direction);
            }
        }
        return records;
    }

    // Each layer shows only the parts of the range that no newer layer has cleared.
    let mut visible = vec![KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end))];
    let mut layers: Vec<ChangeIter<'a>> = Vec::new();
    for batch in batches {
        let parts = direction.order(visible.clone().into_iter());
        layers.push(Box::new(parts.flat_map(move |part| batch.range(space, &part.start, &part.end, direction))));
        for cleared in batch.clears_within(space, start, end) {
            cut_out(&mut visible, cleared);
        }
    }

    // Stack the layers on the visible records, oldest first.
    let parts = direction.order(visible.into_iter());
    let mut records = cursor_over(parts.flat_map(move |part| below.walk(space, &part.start, &part.end, direction)));
    for changes in layers.into_iter().rev() {
        records = overlay(changes, records, direction);
    }
    records
}

/// Returns the group of a range that is not empty and lies within one group.
fn only_group(start: &[u8], end: &[u8]) -> Option<u64> {
    let group = group_of(start);
    (start < end && group_of(end) == group).then_some(group)
}

/// Removes the keys of `hole` from sorted, disjoint ranges.
fn cut_out(ranges: &mut Vec<KeyRange>, hole: &KeyRange) {
    let first = ranges.partition_point(|range| !range.end.is_empty() && range.end <= hole.start);
    let end = ranges.partition_point(|range| hole.end.is_empty() || range.start < hole.end).max(first);
    let rest: Vec<_> = ranges[first..end].iter().flat_map(|range| without(range, hole)).collect();
    ranges.splice(first..end, rest);
}

/// Returns the records of `below` with `changes` applied.
fn overlay<'a>(
    mut changes: impl Iterator<Item = ChangeRef<'a>> + 'a,
    below: RecordIter<'a>,
    direction: Direction,
) -> RecordIter<'a> {
    let Some(first) = changes.next() else { return below };
    let mut key = Vec::new();
    first.write_key(&mut key);
    Box::new(Overlay { changes, change: Some(first), key, below, has_below: false, source: Source::Below, direction })
}

/// Merges the changes of one layer with the records below it.
struct Overlay<'a, C> {
    changes: C,
    /// The first change that the walk has not passed, and its key.
    change: Option<ChangeRef<'a>>,
    key: Vec<u8>,
    below: RecordIter<'a>,
    /// Whether `below` is at a record.
    has_below: bool,
    source: Source,
    direction: Direction,
}

/// The sides of an [`Overlay`] that have the current key. The next step advances them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Below,
    Change,
    /// The change replaces the record below, but the work of that record counts.
    Both,
}

impl<'a, C: Iterator<Item = ChangeRef<'a>>> Cursor for Overlay<'a, C> {
    fn advance(&mut self) -> Result<bool, StorageError> {
        let passed = std::mem::replace(&mut self.source, Source::Below);
        if passed != Source::Below {
            self.change = self.changes.next();
            if let Some(change) = self.change {
                change.write_key(&mut self.key);
            }
        }
        if passed != Source::Change {
            self.has_below = self.below.advance()?;
        }

        self.source = match (self.has_below, self.change.is_some()) {
            (_, false) => return Ok(self.has_below),
            (false, true) => Source::Change,
            (true, true) => match self.direction.compare(self.below.record().key, &self.key) {
                Ordering::Less => Source::Below,
                Ordering::Equal => Source::Both,
                Ordering::Greater => Source::Change,
            },
        };
        Ok(true)
    }

    fn record(&self) -> RecordRef<'_> {
        match (self.source, self.change) {
            (Source::Change, Some(change)) => change.record(&self.key),
            (Source::Both, Some(change)) => {
                RecordRef { overhead: self.below.record().work() - 1, ..change.record(&self.key) }
            }
            _ => self.below.record(),
        }
    }
}

/// An empty bottom layer. A walk above it returns only the changes.
pub(crate) struct NoRecords;

impl Reader for NoRecords {
    fn get(&self, _: Space, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(None)
    }

    fn walk<'a>(&'a self, _: Space, _: &[u8], _: &[u8], _: Direction) -> RecordIter<'a> {
        cursor_over(std::iter::empty())
    }
}

/// A consistent view of the store at one moment.
pub struct StoreSnapshot {
    /// Newest first.
    layers: Vec<Batch>,
    backend: Box<dyn Reader + Send>,
    filters: SlotFilters,
}

impl StoreSnapshot {
    pub(super) fn new(mut layers: Vec<Batch>, backend: Box<dyn Reader + Send>, filters: SlotFilters) -> Self {
        layers.retain(|layer| !layer.is_empty());
        Self { layers, backend, filters }
    }

    #[cfg(test)]
    pub(super) fn layers(&self) -> &[Batch] {
        &self.layers
    }

    /// Releases the backend, so that reads see only the changes above it.
    pub(super) fn keep_only_layers(&mut self) {
        self.backend = Box::new(NoRecords);
    }
}

impl Reader for StoreSnapshot {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if self.filters.hides(space, key) {
            return Ok(None);
        }
        get_through(self.layers.iter(), &*self.backend, space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let records = records_through(self.layers.iter(), &*self.backend, space, start, end, direction);
        self.filters.hide(records, space, start, end)
    }
}
