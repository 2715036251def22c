//! Write batches: sets of changes that become durable atomically. Reads can see a batch's changes before they are
//! durable.
//!
//! A batch consists of cleared ranges and of changes to single keys. The clears apply first: clearing a range drops the
//! earlier changes within it, so all remaining changes are newer.

use super::changes::{ChangeRef, Changes, Location, OVERHEAD_BYTES};
use super::keys::group_of;
use super::space::Space;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Changes in the direction of a walk.
pub(super) type ChangeIter<'a> = Box<dyn Iterator<Item = ChangeRef<'a>> + 'a>;

/// Changes by key: a new value, or `None` for a removal. The last change of a key wins. A batch can also clear whole
/// ranges.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    spaces: [SpaceChanges; Space::ALL.len()],
}

/// The changes of one space, partitioned by group id (the first 8 bytes of each key). The partitions are in key order.
#[derive(Clone, Debug, Default)]
struct SpaceChanges {
    /// Copies of a batch share the changes that a partition had then.
    by_group: BTreeMap<u64, Arc<Changes>>,
    bytes: usize,
    len: usize,
    /// Number of cleared ranges.
    clears: usize,
}

impl SpaceChanges {
    /// Changes the partition of a group, and keeps the totals up to date.
    fn update(&mut self, group: u64, update: impl FnOnce(&mut Changes)) {
        let part = self.by_group.entry(group).or_default();
        self.bytes -= part.bytes();
        self.len -= part.len();
        self.clears -= part.cleared().len();
        update(Changes::make_mut(part));
        self.bytes += part.bytes();
        self.len += part.len();
        self.clears += part.cleared().len();
    }

    /// Returns the partitions that can have keys from `start` to `end`. An empty `end` means no end.
    fn within(&self, start: &[u8], end: &[u8]) -> std::collections::btree_map::Range<'_, u64, Arc<Changes>> {
        let last_group = if end.is_empty() { u64::MAX } else { group_of(end.max(start)) };
        self.by_group.range(group_of(start)..=last_group)
    }
}

impl Batch {
    /// Adds a change.
    pub fn set(&mut self, space: Space, key: Bytes, value: Option<Bytes>) {
        self.spaces[space as usize].update(group_of(&key), |part| part.set(&key, value));
    }

    /// Like [`Batch::set`], for a borrowed value. A small value needs no allocation of its own.
    pub(super) fn set_copy(&mut self, space: Space, key: &[u8], value: &[u8], location: &mut Location) {
        self.spaces[space as usize].update(group_of(key), |part| part.set_copy(key, value, location));
    }

    /// The changes to one group's state.
    pub(super) fn state_changes(&self, group: GroupId) -> Option<&Changes> {
        self.spaces[Space::State as usize].by_group.get(&group.0).map(|part| &**part)
    }

    /// Adds a key that exists neither in an older batch nor in the backend.
    pub fn set_new(&mut self, space: Space, key: Bytes, value: Bytes) {
        self.spaces[space as usize].update(group_of(&key), |part| part.set_new(&key, value));
    }

    /// Returns what the batch says about a key:
    ///
    /// - `None`: nothing, so older data decides.
    /// - `Some(None)`: the key is removed, or lies in a cleared range.
    /// - `Some(Some(value))`: the key has this value.
    #[must_use]
    pub fn change(&self, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.spaces[space as usize].by_group.get(&group_of(key))?.get(key)
    }

    /// Removes all records of a range. The range must lie within one group.
    pub(super) fn clear(&mut self, space: Space, range: KeyRange) {
        self.spaces[space as usize].update(group_of(&range.start), |part| part.clear(range));
    }

    /// Drops this batch's changes within a range of one group. Older records there become visible again.
    pub(super) fn forget(&mut self, space: Space, range: &KeyRange) {
        let parts = &mut self.spaces[space as usize];
        let group = group_of(&range.start);
        if parts.by_group.contains_key(&group) {
            parts.update(group, |part| part.forget(range));
        }
    }

    /// Returns the ranges that the batch clears before it makes its changes.
    pub(super) fn clears(&self) -> impl Iterator<Item = (Space, &KeyRange)> {
        let clears = |space: Space| self.clears_within(space, &[], &[]).map(move |range| (space, range));
        Space::ALL.into_iter().flat_map(clears)
    }

    /// Returns the cleared ranges of the groups that can have keys from `start` to `end`.
    pub(super) fn clears_within(
        &self,
        space: Space,
        start: &[u8],
        end: &[u8],
    ) -> impl Iterator<Item = &KeyRange> + use<'_> {
        self.spaces[space as usize].within(start, end).flat_map(|(_, part)| part.cleared())
    }

    pub(super) fn has_cleared(&self, space: Space, key: &[u8]) -> bool {
        self.spaces[space as usize].by_group.get(&group_of(key)).is_some_and(|part| part.has_cleared(key))
    }

    /// Returns a copy of the changes to one group's state.
    pub(super) fn state_of(&self, group: GroupId) -> Batch {
        let mut copy = Batch::default();
        if let Some(part) = self.spaces[Space::State as usize].by_group.get(&group.0) {
            copy.spaces[Space::State as usize] = SpaceChanges {
                by_group: [(group.0, part.clone())].into(),
                bytes: part.bytes(),
                len: part.len(),
                clears: part.cleared().len(),
            };
        }
        copy
    }

    /// The layers of the changes to one group's state, newest first.
    pub(super) fn state_layers(&self, group: GroupId) -> impl Iterator<Item = &Changes> {
        self.state_changes(group).into_iter().flat_map(Changes::layers)
    }

    /// Drops the changes to one group's state.
    pub(super) fn remove_state(&mut self, group: GroupId) {
        let parts = &mut self.spaces[Space::State as usize];
        if let Some(part) = parts.by_group.remove(&group.0) {
            parts.bytes -= part.bytes();
            parts.len -= part.len();
            parts.clears -= part.cleared().len();
        }
    }

    /// Returns what has happened to a group's state between two snapshots of the same batches, each newest first.
    /// The work does not depend on the layers that they share.
    pub(super) fn state_difference(group: GroupId, earlier: &[Arc<Batch>], later: &[Arc<Batch>]) -> Batch {
        let clears = |batch: &Arc<Batch>| batch.state_changes(group).map_or(Vec::new(), |part| part.cleared().to_vec());
        let earlier_clears = Vec::from_iter(earlier.iter().flat_map(clears));
        let mut difference = Batch::default();
        for range in later.iter().flat_map(clears).filter(|range| !earlier_clears.contains(range)) {
            difference.clear(Space::State, range);
        }

        // A repeated clear can hide the changes of an older batch, so a layer below a clear never counts as shared.
        let above_clears = |batches: &[Arc<Batch>]| {
            let count = batches.iter().position(|batch| !clears(batch).is_empty()).map_or(batches.len(), |at| at + 1);
            BTreeSet::from_iter(
                batches[..count].iter().flat_map(|batch| batch.state_layers(group)).map(Changes::address),
            )
        };
        let shared = &above_clears(earlier) & &above_clears(later);
        let layers = later.iter().chain(earlier).flat_map(|batch| batch.state_layers(group));

        for key in layers.filter(|layer| !shared.contains(&layer.address())).flat_map(|layer| layer.own_keys(group)) {
            let find = |batches: &[Arc<Batch>]| batches.iter().find_map(|batch| batch.change(Space::State, &key));
            // A new key leaves no tombstone if it is removed, so a missing change is a removal too.
            let value = find(later).flatten();
            let known = difference.change(Space::State, &key).or_else(|| find(earlier));
            if known.as_ref() != Some(&value) {
                difference.set(Space::State, key.into(), value);
            }
        }
        difference
    }

    /// Size of the changes to one group's state, in bytes.
    pub(super) fn state_bytes(&self, group: GroupId) -> u64 {
        self.spaces[Space::State as usize].by_group.get(&group.0).map_or(0, |part| part.bytes() as u64)
    }

    /// The part of [`Self::state_bytes`] that a split copies.
    pub(super) fn bookkeeping_bytes(&self, group: GroupId) -> u64 {
        self.spaces[Space::State as usize].by_group.get(&group.0).map_or(0, |part| part.bookkeeping_bytes() as u64)
    }

    /// Whether the batch changes or clears some of a group's state.
    pub(super) fn changes_state_of(&self, group: GroupId) -> bool {
        self.spaces[Space::State as usize].by_group.get(&group.0).is_some_and(|part| part.len() > 0)
    }

    /// Whether the batch clears state, as the drop of a replica and the installation of a snapshot do.
    pub(super) fn clears_state(&self) -> bool {
        self.spaces[Space::State as usize].clears > 0
    }

    pub(super) fn has_clears(&self) -> bool {
        self.spaces.iter().any(|parts| parts.clears > 0)
    }

    /// Returns a batch with only the clears of this one.
    pub(super) fn only_clears(&self) -> Batch {
        let mut clears = Batch::default();
        for (space, range) in self.clears() {
            clears.clear(space, range.clone());
        }
        clears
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
        (self.bytes() + OVERHEAD_BYTES * (self.len() + 1)) as u64
    }

    /// Size of keys and values in one space, in bytes.
    #[must_use]
    pub fn bytes_in(&self, space: Space) -> usize {
        self.spaces[space as usize].bytes
    }

    /// Returns all changes, ordered by space and key.
    pub fn changes(&self) -> impl Iterator<Item = (Space, Vec<u8>, Option<&[u8]>)> {
        Space::ALL.into_iter().flat_map(move |space| {
            self.spaces[space as usize]
                .by_group
                .iter()
                .flat_map(|(group, part)| part.all(*group))
                .map(move |(key, value)| (space, key, value))
        })
    }

    /// Merges the changes of the next batch, `later`, into this batch.
    pub(super) fn absorb(&mut self, later: Batch) {
        for (ours, theirs) in self.spaces.iter_mut().zip(later.spaces) {
            for (group, part) in theirs.by_group {
                ours.update(group, |ours| ours.absorb(Arc::unwrap_or_clone(part)));
            }
        }
    }

    pub(super) fn changes_of(&self, space: Space, group: u64) -> Option<&Changes> {
        self.spaces[space as usize].by_group.get(&group).map(Arc::as_ref)
    }

    /// Returns the changes of a range. An empty `end` means no end.
    pub(super) fn range<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> ChangeIter<'a> {
        // `BTreeMap::range` panics if the end lies before the start. Treat such a range as empty.
        let end = if end.is_empty() { end } else { end.max(start) };
        let parts = self.spaces[space as usize].within(start, end);
        let start = start.to_vec();
        let end = end.to_vec();
        Box::new(direction.order(parts).flat_map(move |(group, part)| part.range(*group, &start, &end, direction)))
    }
}
