//! A map, sorted by key, of one group's changes to one storage `Space` (such as the log or the state).
//!
//! Every write passes through this map, and CPU cache misses dominate the cost. The map therefore stores short keys
//! inline in its tree nodes, and small values in one shared buffer. Most changes need no allocation of their own.
//!
//! A key is split into three parts. The map omits the group id, because all its keys share it:
//!
//! ```text
//! | group id: 8 bytes | head: up to 23 bytes, inline | tail: the rest, on the heap |
//! ```
//!
//! A snapshot shares the map. A copy of a large map would stall the event loop, so later changes form a new *layer*.
//! Later writes merge small layers again, so that their number does not follow the number of snapshots.

mod buffer;

pub use buffer::Location;

use super::cursor::RecordRef;
use super::keys::{GENERATION_END, GROUP_BYTES, StateKind, group_of};
use buffer::Buffer;
use bytes::Bytes;
use fulcrum_types::{Direction, GroupId, KeyRange};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter::{from_fn, once, successors};
use std::ops::Bound;
use std::sync::Arc;

/// The group id and `Key::head` cover this many bytes of a key.
const HEAD_END: usize = GROUP_BYTES + 23;
/// Values up to this many bytes are copied into the buffer.
const SMALL_BYTES: usize = 512;
/// The n-th layer stays if it has n times this many changes, because its merge would stall the event loop.
const MERGED_CHANGES_MAX: usize = 2048;
/// A merge copies a layer that a snapshot shares, unless it is more than this many times as large as the next one.
const COPY_RATIO: usize = 4;
/// Smaller layers count with this many changes.
const LAYER_CHANGES_MIN: usize = 8;
/// Estimated size of a change beside its key and its value, in bytes.
pub(super) const OVERHEAD_BYTES: usize = 64;

type Bounds = (Bound<Key>, Bound<Key>);

/// A key without its group id. The derived order is the order of the keys' bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// 24 bytes, stored as three big-endian numbers. The first 23 are the key's bytes after the group id, padded with
    /// zeros. The 24th is the key's length, including the group id but not the tail. This length distinguishes a key's
    /// trailing zeros from the padding.
    head: (u64, u64, u64),
    tail: Option<Box<Tail>>,
}

/// The bytes of a long key after its head.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Tail(Vec<u8>);

impl Key {
    fn new(key: &[u8]) -> Self {
        let (start, tail) = key.split_at(key.len().min(HEAD_END));
        let mut padded = [0; HEAD_END + 1];
        padded[..start.len()].copy_from_slice(start);
        padded[HEAD_END] = start.len() as u8;

        // Word 0 is the group id, which the map omits.
        let word = |index: usize| u64::from_be_bytes(padded.as_chunks().0[index]);
        let tail = if tail.is_empty() { None } else { Some(Box::new(Tail(tail.into()))) };
        Key { head: (word(1), word(2), word(3)), tail }
    }

    /// Length of the key without its tail. It is the last byte of the head.
    fn head_len(&self) -> usize {
        usize::from(self.head.2 as u8)
    }

    fn tail(&self) -> &[u8] {
        match &self.tail {
            Some(tail) => &tail.0,
            None => &[],
        }
    }

    fn len(&self) -> usize {
        self.head_len() + self.tail().len()
    }

    /// See [`StateKind::is_bookkeeping`]. The result has a meaning only for the key of a state.
    fn is_bookkeeping(&self) -> bool {
        StateKind::is_bookkeeping(self.head.0.to_be_bytes()[GENERATION_END - GROUP_BYTES])
    }

    /// Returns the whole key, including its group id.
    fn to_vec(&self, group: u64) -> Vec<u8> {
        let mut key = Vec::with_capacity(HEAD_END + 1 + self.tail().len());
        self.write(group, &mut key);
        key
    }

    /// Replaces the content of a buffer with the whole key.
    fn write(&self, group: u64, to: &mut Vec<u8>) {
        // A copy of a fixed length needs no call.
        to.clear();
        to.extend_from_slice([group, self.head.0, self.head.1, self.head.2].map(u64::to_be_bytes).as_flattened());
        to.truncate(self.head_len());
        if let Some(tail) = &self.tail {
            to.extend_from_slice(&tail.0);
        }
    }
}

/// A change that a walk has found.
#[derive(Clone, Copy)]
pub(super) struct ChangeRef<'a> {
    group: u64,
    key: &'a Key,
    value: &'a Value,
    small: &'a Buffer,
}

impl<'a> ChangeRef<'a> {
    /// Replaces the content of a buffer with the key.
    pub(super) fn write_key(self, to: &mut Vec<u8>) {
        self.key.write(self.group, to);
    }

    /// Returns the change as a record, given the result of [`ChangeRef::write_key`].
    pub(super) fn record(self, key: &'a [u8]) -> RecordRef<'a> {
        let owner = if let Value::Large(value) = self.value { Some(&**value) } else { None };
        RecordRef::new(key, self.value.bytes(self.small), owner)
    }
}

#[derive(Clone, Debug)]
struct Change {
    value: Value,
    /// Whether the key is absent from all older batches and from the backend. Removing such a key before this batch is
    /// written drops the change and leaves no tombstone.
    is_new_key: bool,
}

#[derive(Clone, Debug)]
enum Value {
    Removed,
    /// A part of `Changes::small`.
    Small {
        start: usize,
        length: u16,
    },
    Large(Box<Bytes>),
}

impl Value {
    fn new(value: Bytes, small: &mut Buffer) -> Self {
        if value.len() <= SMALL_BYTES { Value::push(&value, small) } else { Value::Large(Box::new(value)) }
    }

    /// Moves a small value from one buffer to the end of another.
    fn relocate(&mut self, from: &Buffer, to: &mut Buffer) {
        if let Value::Small { start, length } = *self {
            *self = Value::push(from.get(start, length), to);
        }
    }

    fn bytes<'a>(&'a self, small: &'a Buffer) -> Option<&'a [u8]> {
        match self {
            Value::Removed => None,
            Value::Small { start, length } => Some(small.get(*start, *length)),
            Value::Large(value) => Some(value),
        }
    }

    fn to_bytes(&self, small: &Buffer) -> Option<Bytes> {
        match self {
            Value::Large(value) => Some(Bytes::clone(value)),
            other => other.bytes(small).map(Bytes::copy_from_slice),
        }
    }

    fn location(&self, small: &Buffer) -> Location {
        match *self {
            Value::Small { start, length } => small.location(start, length),
            Value::Removed | Value::Large(_) => Location::default(),
        }
    }

    fn len(&self) -> usize {
        match self {
            Value::Removed => 0,
            Value::Small { length, .. } => usize::from(*length),
            Value::Large(value) => value.len(),
        }
    }

    /// Appends a small value to the buffer.
    fn push(value: &[u8], small: &mut Buffer) -> Self {
        let start = small.push(value);
        let length = value.len() as u16;
        Value::Small { start, length }
    }
}

/// Changes of keys that begin with the same group id. The last change of a key wins.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    by_key: BTreeMap<Key, Change>,
    /// Buffer that holds the small values. It can also contain stale values that later changes replaced.
    small: Buffer,
    /// Size of the keys and values in `by_key`, and of those that a merge of frozen layers has replaced.
    bytes: usize,
    /// The part of `bytes` that is [bookkeeping](StateKind::is_bookkeeping).
    bookkeeping_bytes: usize,
    /// Ranges whose older records are gone. The changes of all layers come after these clears.
    cleared: Vec<KeyRange>,
    /// The layer below this one. Its `cleared` has no effect here.
    older: Option<Arc<Changes>>,
}

impl Changes {
    /// Like [`Arc::make_mut`], but adds a layer instead of copying a large one.
    pub(super) fn make_mut(shared: &mut Arc<Self>) -> &mut Self {
        let is_frozen = Arc::strong_count(shared) > 1;
        while shared.is_merge_due(is_frozen) {
            let mut newest = Arc::unwrap_or_clone(std::mem::take(shared));
            *shared = newest.older.take().expect("a merge needs two layers");
            let merged = Arc::make_mut(shared);
            merged.cleared = std::mem::take(&mut newest.cleared);
            merged.small.invalidate_locations();
            // Snapshots can still hold the replaced values, so these keep counting towards the next checkpoint.
            let held_bytes = if is_frozen { merged.bytes + newest.bytes } else { 0 };
            merged.insert_layers(newest);
            merged.bytes = merged.bytes.max(held_bytes);
        }
        if Arc::strong_count(shared) > 1 {
            *shared =
                Arc::new(Self { cleared: shared.cleared.clone(), older: Some(shared.clone()), ..Self::default() });
        }
        Arc::make_mut(shared)
    }

    /// Whether the two newest layers should become one. Only a new snapshot, which has frozen them, justifies a copy.
    fn is_merge_due(&self, is_frozen: bool) -> bool {
        let Some(older) = &self.older else { return false };
        let changes = self.by_key.len().max(LAYER_CHANGES_MIN);
        let is_cheap =
            if is_frozen { older.by_key.len() <= COPY_RATIO * changes } else { Arc::strong_count(older) == 1 };
        is_cheap && changes < MERGED_CHANGES_MAX * self.layers().count()
    }

    /// Newest first.
    pub(super) fn layers(&self) -> impl Iterator<Item = &Self> {
        successors(Some(self), |layer| layer.older.as_deref())
    }

    /// Identifies a layer while a snapshot shares it.
    pub(super) fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    /// The keys of this layer, without those of older ones.
    pub(super) fn own_keys(&self, group: GroupId) -> impl Iterator<Item = Vec<u8>> {
        self.by_key.keys().map(move |key| key.to_vec(group.0))
    }

    /// Estimated size of this layer in memory, without older ones.
    pub(super) fn own_footprint(&self, with_large_values: bool) -> u64 {
        let bytes = if with_large_values { self.bytes } else { self.bytes.min(self.small.len()) };
        (bytes + OVERHEAD_BYTES * self.by_key.len()) as u64
    }

    /// Adds a new value, or a removal if `value` is `None`.
    pub(super) fn set(&mut self, key: &[u8], value: Option<Bytes>) {
        let value = match value {
            Some(value) => Value::new(value, &mut self.small),
            None => Value::Removed,
        };
        self.insert(Key::new(key), Change { value, is_new_key: false });
    }

    /// Adds the value of a key that does not exist yet.
    pub(super) fn set_new(&mut self, key: &[u8], value: Bytes) {
        let value = Value::new(value, &mut self.small);
        self.insert(Key::new(key), Change { value, is_new_key: true });
    }

    /// Adds a copy of a value, and updates the key's location.
    pub(super) fn set_copy(&mut self, key: &[u8], value: &[u8], location: &mut Location) {
        if self.small.overwrite(*location, value) {
            debug_assert_eq!(
                self.by_key.get(&Key::new(key)).map(|change| change.value.location(&self.small)),
                Some(*location),
                "the key has changed without its location"
            );
            return;
        }

        let value = if value.len() <= SMALL_BYTES {
            Value::push(value, &mut self.small)
        } else {
            Value::Large(Box::new(Bytes::copy_from_slice(value)))
        };
        *location = self.insert(Key::new(key), Change { value, is_new_key: false });
    }

    /// Returns the value at a location, if that is still valid.
    pub(super) fn at(&self, location: Location) -> Option<&[u8]> {
        self.small.at(location)
    }

    /// Removes all records of a range, including older ones.
    pub(super) fn clear(&mut self, range: KeyRange) {
        self.forget(&range);
        self.cleared.push(range);
    }

    /// Drops the changes and clears within a range.
    pub(super) fn forget(&mut self, range: &KeyRange) {
        let bounds = bounds(group_of(&range.start), &range.start, &range.end);
        if let Some(older) = &mut self.older
            && older.walk(&bounds, Direction::Forward).next().is_some()
        {
            Arc::make_mut(older).forget(range);
        }
        for (key, change) in self.by_key.extract_if(bounds, |_, _| true) {
            let bytes = key.len() + change.value.len();
            self.bytes -= bytes;
            if key.is_bookkeeping() {
                self.bookkeeping_bytes -= bytes;
            }
        }

        self.small.invalidate_locations();

        let is_covered = |cleared: &KeyRange| cleared.clone().intersect(range.clone()) == *cleared;
        self.cleared.retain(|cleared| !is_covered(cleared));
        self.compact_buffer();
    }

    /// Merges the changes of `later` into this set. For a key in both sets, the change from `later` wins.
    pub(super) fn absorb(&mut self, mut later: Changes) {
        if self.len() == 0 {
            *self = later;
            return;
        }

        for range in std::mem::take(&mut later.cleared) {
            self.clear(range);
        }
        self.insert_layers(later);
    }

    fn insert_layers(&mut self, later: Changes) {
        if let Some(older) = later.older {
            self.insert_layers(Arc::unwrap_or_clone(older));
        }
        for (key, mut change) in later.by_key {
            change.value.relocate(&later.small, &mut self.small);
            self.insert(key, change);
        }
    }

    /// Adds a change. If its value is `Value::Small`, that value must be the last one in the `small` buffer.
    fn insert(&mut self, key: Key, change: Change) -> Location {
        let is_bookkeeping = key.is_bookkeeping();
        let bytes_before = self.bytes;
        let location = self.replace(key, change);
        if is_bookkeeping {
            self.bookkeeping_bytes = self.bookkeeping_bytes + self.bytes - bytes_before;
        }
        location
    }

    fn replace(&mut self, key: Key, change: Change) -> Location {
        self.bytes += change.value.len();
        let mut existing = match self.by_key.entry(key) {
            Entry::Vacant(new) => {
                self.bytes += new.key().len();
                return new.insert(change).value.location(&self.small);
            }
            Entry::Occupied(existing) => existing,
        };

        // The key has a change already. A key that only this batch has created needs no tombstone.
        self.bytes -= existing.get().value.len();
        let is_new_key = existing.get().is_new_key;
        let location = match (&mut existing.get_mut().value, change.value) {
            (_, Value::Removed) if is_new_key => {
                let (key, _) = existing.remove_entry();
                self.bytes -= key.len();
                Location::default()
            }
            // Move the new value into the place of the old one, so that the buffer does not grow.
            (Value::Small { start: place, length }, Value::Small { start, length: new }) if new <= *length => {
                self.small.move_last(start, *place);
                *length = new;
                self.small.location(*place, new)
            }
            (old, new) => {
                *old = new;
                old.location(&self.small)
            }
        };
        self.compact_buffer();
        location
    }

    /// Shrinks the buffer if most of it is stale.
    fn compact_buffer(&mut self) {
        if self.small.len() <= 2 * self.bytes + 8 * SMALL_BYTES {
            return;
        }

        let before = std::mem::take(&mut self.small);
        for change in self.by_key.values_mut() {
            change.value.relocate(&before, &mut self.small);
        }
    }

    /// Returns what these changes say about a key:
    ///
    /// - `None`: nothing, so older data decides.
    /// - `Some(None)`: the key is removed, or lies in a cleared range.
    /// - `Some(Some(value))`: the key has this value.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let wanted = Key::new(key);
        for layer in self.layers() {
            if let Some(change) = layer.by_key.get(&wanted) {
                return Some(change.value.to_bytes(&layer.small));
            }
        }
        self.has_cleared(key).then_some(None)
    }

    pub(super) fn cleared(&self) -> &[KeyRange] {
        &self.cleared
    }

    pub(super) fn has_cleared(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|range| range.contains(key))
    }

    /// Returns all changes. `group` is the group id of the keys.
    pub(super) fn all(&self, group: u64) -> impl Iterator<Item = (Vec<u8>, Option<&[u8]>)> {
        let changes = self.walk(&(Bound::Unbounded, Bound::Unbounded), Direction::Forward);
        changes.map(move |(key, value, small)| (key.to_vec(group), value.bytes(small)))
    }

    /// Returns the changes from `start` (inclusive) to `end` (exclusive). An empty `end` means no end. Otherwise `end`
    /// must not be less than `start`.
    pub(super) fn range(
        &self,
        group: u64,
        start: &[u8],
        end: &[u8],
        direction: Direction,
    ) -> impl Iterator<Item = ChangeRef<'_>> + use<'_> {
        let changes = self.walk(&bounds(group, start, end), direction);
        changes.map(move |(key, value, small)| ChangeRef { group, key, value, small })
    }

    /// Returns the newest change of each key, with the buffer of its layer.
    fn walk<'a>(
        &'a self,
        bounds: &Bounds,
        direction: Direction,
    ) -> impl Iterator<Item = (&'a Key, &'a Value, &'a Buffer)> + use<'a> {
        let open = |layer: &'a Self| {
            let changes = direction.order(layer.by_key.range((bounds.0.as_ref(), bounds.1.as_ref())));
            changes.map(move |(key, change)| (key, &change.value, &layer.small)).peekable()
        };
        // Most layers are small, and have no change in the range.
        let mut layers = self.layers().map(open).filter_map(|mut layer| layer.peek().is_some().then_some(layer));
        let mut newest = layers.next();
        let mut older: Vec<_> = layers.collect();

        from_fn(move || {
            let newest = newest.as_mut()?;
            if older.is_empty() {
                return newest.next();
            }
            let keys = once(&mut *newest).chain(&mut older).filter_map(|layer| Some(layer.peek()?.0));
            let next = if direction == Direction::Forward { keys.min()? } else { keys.max()? };

            // All layers must pass this key.
            let layers = once(newest).chain(&mut older);
            layers.filter_map(|layer| layer.next_if(|(key, ..)| *key == next)).reduce(|newer, _| newer)
        })
    }

    /// Number of changes and clears. A key counts once for each layer that has it.
    pub(super) fn len(&self) -> usize {
        self.layers().map(|layer| layer.by_key.len()).sum::<usize>() + self.cleared.len()
    }

    /// Total size of the keys and values of all layers, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.layers().map(|layer| layer.bytes).sum()
    }

    pub(super) fn bookkeeping_bytes(&self) -> usize {
        self.layers().map(|layer| layer.bookkeeping_bytes).sum()
    }
}

/// Returns the bounds of a range among the keys of a group. An empty `end` means no end.
fn bounds(group: u64, start: &[u8], end: &[u8]) -> Bounds {
    let is_in_group = |key: &[u8]| !key.is_empty() && group_of(key) == group;
    let start = if is_in_group(start) { Bound::Included(Key::new(start)) } else { Bound::Unbounded };
    let end = if is_in_group(end) { Bound::Excluded(Key::new(end)) } else { Bound::Unbounded };
    (start, end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;

    /// Returns a key of group 0 with up to 40 bytes. Most bytes are zero, so that many keys are prefixes of others.
    fn key(random: &mut Rng) -> Vec<u8> {
        let mut key = vec![0; random.usize(..41)];
        if let Some(byte) = key.get_mut(GROUP_BYTES + random.usize(..32)) {
            *byte = [0, 1, 255][random.usize(..3)];
        }
        key
    }

    fn copy(change: ChangeRef<'_>) -> (Bytes, Option<Bytes>) {
        (change.key.to_vec(0).into(), change.value.to_bytes(change.small))
    }

    #[test]
    fn changes_agree_with_a_map_of_bytes() {
        let mut random = Rng::with_seed(1);
        let (mut changes, mut model) = (Changes::default(), BTreeMap::new());
        for _ in 0..300 {
            let mut later = Changes::default();
            for _ in 0..random.u64(..200) {
                let (key, length) = (key(&mut random), random.usize(..SMALL_BYTES + 100));
                let value = (random.u64(..4) > 0).then(|| Bytes::from(vec![random.u8(..); length]));
                later.set(&key, value.clone());
                assert_eq!(later.get(&key), Some(value.clone()));
                model.insert(Bytes::from(key), value);
            }
            changes.absorb(later);
            let (start, end) = (key(&mut random), key(&mut random));
            let end = end.max(start.clone());
            let is_within = |key: &Bytes| *key >= start && (end.is_empty() || *key < end);
            let expected = model.clone().into_iter().filter(|(key, _)| is_within(key));
            assert!(changes.range(0, &start, &end, Direction::Forward).map(copy).eq(expected), "{start:?} to {end:?}");
        }
        let sizes = model.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        assert_eq!(changes.bytes(), sizes.sum::<usize>());
        assert!(changes.small.len() <= 2 * changes.bytes() + 8 * SMALL_BYTES);
    }

    fn numbered(number: u32) -> Bytes {
        [&[0; GROUP_BYTES][..], &number.to_be_bytes()].concat().into()
    }

    #[test]
    fn frequent_snapshots_cause_few_layers_and_small_copies() {
        let mut changes = Arc::<Changes>::default();
        let mut copied = 0;
        for round in 0..2_000 {
            let snapshot = changes.clone();
            let newest = Changes::make_mut(&mut changes);
            assert!(newest.by_key.len() < 30_000, "round {round} has copied {} changes", newest.by_key.len());
            copied += newest.by_key.len();
            for number in 0..25 {
                newest.set(&numbered(25 * round + number), None);
            }
            assert_eq!(snapshot.len(), 25 * round as usize);
            assert!(changes.layers().count() <= 8, "round {round} has {} layers", changes.layers().count());
        }
        assert!(copied < 15 * changes.len(), "{copied}");
    }

    #[test]
    fn the_next_write_merges_the_layers_of_past_snapshots() {
        let mut changes = Arc::<Changes>::default();
        let mut snapshots = Vec::new();
        for number in 0..3_000 {
            Changes::make_mut(&mut changes).set(&numbered(number), None);
            snapshots.push(changes.clone());
        }
        assert!(changes.layers().count() > 1);

        drop(snapshots);
        Changes::make_mut(&mut changes).set(&numbered(0), None);
        assert_eq!((changes.layers().count(), changes.len()), (1, 3_000));
    }

    #[test]
    fn puts_at_locations_survive_clears_compactions_and_snapshots() {
        let mut random = Rng::with_seed(1);
        let mut changes = Arc::<Changes>::default();
        let mut model = Changes::default();
        let mut locations = [Location::default(); 200];
        let mut snapshots = Vec::new();
        let mut skipped_searches = 0;
        for _ in 0..20_000 {
            let number = random.u32(..200);
            let key = numbered(number);
            match random.u32(..2_000) {
                0 => snapshots.push((changes.clone(), model.clone())),
                1 => {
                    let range = KeyRange::new(key.clone(), numbered(number + 50));
                    Changes::make_mut(&mut changes).clear(range.clone());
                    model.clear(range);
                }
                _ => {}
            }

            let length = if random.u32(..10) == 0 { random.usize(..SMALL_BYTES + 100) } else { 100 };
            let value = vec![random.u8(..); length];
            let location = &mut locations[number as usize];
            skipped_searches += usize::from(changes.at(*location).is_some_and(|old| old.len() == length));
            Changes::make_mut(&mut changes).set_copy(&key, &value, location);
            model.set(&key, Some(value.into()));
            assert_eq!(changes.get(&key), model.get(&key));
        }

        assert!(skipped_searches > 10_000, "{skipped_searches}");
        snapshots.push((changes, model));
        assert!(snapshots.iter().all(|(changes, model)| changes.all(0).eq(model.all(0))));
    }

    /// Makes the same random change in a map with layers, and in one without.
    fn change_both(random: &mut Rng, both: [&mut Changes; 2]) {
        let number = random.u32(..3_000);
        let range = KeyRange::new(numbered(number), numbered(number + 100));
        let value = Bytes::from(vec![random.u8(..); random.usize(..SMALL_BYTES + 100)]);
        let choice = random.u32(..500);
        for changes in both {
            match choice {
                0 => changes.clear(range.clone()),
                1 => changes.forget(&range),
                2..100 => changes.set(&range.start, None),
                _ => changes.set(&range.start, Some(value.clone())),
            }
        }
    }

    #[test]
    fn layers_change_no_read_of_the_map_or_its_snapshots() {
        let mut random = Rng::with_seed(1);
        let mut layered = Arc::<Changes>::default();
        let mut flat = Changes::default();
        let mut snapshots = Vec::new();
        // No merge combines layers that differ so much in size.
        for count in [3_000, 500, 100, 20] {
            for number in random.choose_multiple(0..3_000, count) {
                for changes in [Changes::make_mut(&mut layered), &mut flat] {
                    changes.set(&numbered(number), Some(count.to_string().into()));
                }
            }
            snapshots.push((layered.clone(), flat.clone()));
        }
        assert!(layered.layers().count() >= 4);

        for count in [5, 40, 400].repeat(7) {
            for _ in 0..count {
                change_both(&mut random, [Changes::make_mut(&mut layered), &mut flat]);
            }
            snapshots.push((layered.clone(), flat.clone()));
        }

        let absorbed = |later: &Changes| {
            let mut earlier = Changes::default();
            (0..3_000).step_by(7).for_each(|number| earlier.set(&numbered(number), Some("earlier".into())));
            earlier.absorb(later.clone());
            earlier
        };
        let merged = snapshots.iter().step_by(3).map(|(layered, flat)| (Arc::new(absorbed(layered)), absorbed(flat)));
        snapshots.extend(Vec::from_iter(merged));

        for (layered, flat) in snapshots {
            assert!((0..3_100).map(numbered).all(|key| layered.get(&key) == flat.get(&key)));
            assert!(layered.all(0).eq(flat.all(0)));
            let start = numbered(random.u32(..3_000));
            let reversed = flat.range(0, &start, &[], Direction::Reverse);
            assert!(layered.range(0, &start, &[], Direction::Reverse).map(copy).eq(reversed.map(copy)));
        }
    }
}
