//! In-flight requests, indexed by a monotonically increasing id.
//!
//! Most requests complete soon, in about the order in which they started. The table therefore keeps recent requests in
//! a queue, where the id determines the position. This needs no hashing and avoids cache misses. Older requests move to
//! a map, so that a single slow request does not make the queue grow.

use foldhash::fast::FixedState;
use std::collections::{HashMap, VecDeque};

/// Maximum length of the queue. It is enough for many concurrent requests and uses little memory.
const RECENT_MAX: usize = 16 * 1024;

/// A table of items with increasing ids.
#[derive(Debug)]
pub struct InFlightTable<T> {
    /// The queue. A position is empty if its id was skipped or removed.
    recent: VecDeque<Option<T>>,
    /// Id of the first position in the queue.
    first_id: u64,
    /// The items whose ids are below `first_id`.
    old_items: HashMap<u64, T, FixedState>,
    count: usize,
}

impl<T> Default for InFlightTable<T> {
    fn default() -> Self {
        Self { recent: VecDeque::new(), first_id: 0, old_items: HashMap::default(), count: 0 }
    }
}

impl<T> InFlightTable<T> {
    /// Returns the number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether the table is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds an item. Its id must be above all earlier ones. Ids may be skipped.
    pub fn insert(&mut self, id: u64, item: T) {
        let next = self.first_id + self.recent.len() as u64;
        assert!(id >= next, "id {id} is not new, the next one is {next} or above");
        self.count += 1;

        // Skipped ids leave empty positions. After a large gap, the queue starts again instead.
        let skipped = usize::try_from(id - next).unwrap_or(usize::MAX);
        if skipped >= RECENT_MAX {
            self.move_all_to_old_items();
        }
        if self.recent.is_empty() {
            self.first_id = id;
        } else {
            self.recent.resize_with(self.recent.len() + skipped, || None);
        }

        self.recent.push_back(Some(item));
        while self.recent.len() > RECENT_MAX {
            self.move_first_to_old_items();
        }
    }

    fn move_first_to_old_items(&mut self) {
        if let Some(item) = self.recent.pop_front().flatten() {
            self.old_items.insert(self.first_id, item);
        }
        self.first_id += 1;
    }

    fn move_all_to_old_items(&mut self) {
        while !self.recent.is_empty() {
            self.move_first_to_old_items();
        }
    }

    /// Removes an item and returns it.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        let removed = match id.checked_sub(self.first_id) {
            Some(position) => self.recent.get_mut(usize::try_from(position).ok()?)?.take(),
            None => self.old_items.remove(&id),
        }?;
        self.count -= 1;

        // Drop the empty positions at the front, so that the queue stays short.
        while let Some(None) = self.recent.front() {
            self.recent.pop_front();
            self.first_id += 1;
        }
        Some(removed)
    }

    /// Iterates over all items, in no particular order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.old_items.values().chain(self.recent.iter().flatten())
    }

    /// Removes the selected items and returns them, ordered by id.
    pub fn extract(&mut self, mut is_selected: impl FnMut(u64, &T) -> bool) -> Vec<(u64, T)> {
        let old_items = self.old_items.extract_if(|id, item| is_selected(*id, item));
        let mut extracted: Vec<(u64, T)> = old_items.collect();
        extracted.sort_unstable_by_key(|(id, _)| *id);

        for (id, position) in (self.first_id..).zip(&mut self.recent) {
            if let Some(item) = position.take_if(|item| is_selected(id, item)) {
                extracted.push((id, item));
            }
        }

        self.count -= extracted.len();
        extracted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn it_behaves_like_an_ordered_map() {
        let (mut table, mut map) = (InFlightTable::default(), BTreeMap::new());
        let (mut random, mut last) = (fastrand::Rng::with_seed(1), 0);
        let mut draw = |below: u64| random.u64(..below);
        for step in 0..200_000 {
            match draw(100) {
                0..48 => {
                    last += match draw(5_000) {
                        0 => 1 + draw(3 * RECENT_MAX as u64),
                        other => 1 + other % 2,
                    };
                    table.insert(last, step);
                    map.insert(last, step);
                }
                // Remove an item. Usually pick one of the oldest ids, and sometimes a random id that may not be in the
                // table.
                other => {
                    let oldest = map.keys().next().copied().unwrap_or(0);
                    let id = match other {
                        48..90 => oldest + draw(40),
                        _ => draw(last + 10),
                    };
                    assert_eq!(table.remove(id), map.remove(&id));
                }
            }
            if step % 10_000 == 9_999 {
                let is_selected = |id: u64, _: &i32| id.is_multiple_of(7);
                let expected: Vec<(u64, i32)> = map.extract_if(.., |id, item| is_selected(*id, item)).collect();
                assert_eq!(table.extract(is_selected), expected);
            }
            assert_eq!((table.len(), table.is_empty()), (map.len(), map.is_empty()));
        }
        assert_eq!(table.extract(|_, _| true), map.into_iter().collect::<Vec<_>>());
        assert!(table.is_empty());
    }

    #[test]
    fn one_old_item_does_not_make_the_queue_grow() {
        let mut table = InFlightTable::default();
        table.insert(1, "first");
        for id in 2..10 * RECENT_MAX as u64 {
            table.insert(id, "later");
            table.remove(id);
        }
        assert!(table.recent.len() <= RECENT_MAX && table.recent.capacity() <= 4 * RECENT_MAX);
        assert_eq!((table.len(), table.remove(1)), (1, Some("first")));
    }

    #[test]
    #[should_panic(expected = "is not new")]
    fn ids_must_increase() {
        let mut table = InFlightTable::default();
        table.insert(2, ());
        table.insert(2, ());
    }
}
