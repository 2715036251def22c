//! Ranges of keys, and the direction in which a scan reads them.
//!
//! A **boundary** separates the keys that a scan has covered from the rest of its range. It is written as the smallest
//! key above it. It is thus the `start` of the rest in a forward scan, and the `end` of the rest in a reverse scan.
//!
//! For example, a scan of `a..z` has just returned the key `m`:
//!
//! | Direction | Boundary | Covered | Rest |
//! | --- | --- | --- | --- |
//! | forward | `m\0` | `a..m\0` | `m\0..z` |
//! | reverse | `m` | `m..z` | `a..m` |

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::Bound;

/// The order in which a scan reads keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// Ascending keys.
    #[default]
    Forward,
    /// Descending keys.
    Reverse,
}

impl Direction {
    /// Returns the direction for the field `reverse` of a request.
    #[must_use]
    pub const fn reverse_if(reverse: bool) -> Self {
        if reverse { Direction::Reverse } else { Direction::Forward }
    }

    /// Compares two keys or two boundaries. The one that a scan reaches first is less.
    #[must_use]
    pub fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        match self {
            Direction::Forward => left.cmp(right),
            Direction::Reverse => right.cmp(left),
        }
    }

    /// Iterates over ascending `items` in this direction.
    pub fn order<I: DoubleEndedIterator>(self, mut items: I) -> impl Iterator<Item = I::Item> {
        std::iter::from_fn(move || match self {
            Direction::Forward => items.next(),
            Direction::Reverse => items.next_back(),
        })
    }

    /// Returns the boundary at which `key` is the next key of a scan.
    #[must_use]
    pub fn before(self, key: &[u8]) -> Bytes {
        match self {
            Direction::Forward => Bytes::copy_from_slice(key),
            Direction::Reverse => successor(key),
        }
    }

    /// Returns the boundary at which `key` is the last key that a scan has covered.
    #[must_use]
    pub fn after(self, key: &[u8]) -> Bytes {
        match self {
            Direction::Forward => successor(key),
            Direction::Reverse => Bytes::copy_from_slice(key),
        }
    }

    /// Whether a scan that has reached `boundary` has covered `key`.
    #[must_use]
    pub fn has_covered(self, boundary: &[u8], key: &[u8]) -> bool {
        match self {
            Direction::Forward => key < boundary,
            Direction::Reverse => key >= boundary,
        }
    }
}

/// Returns the smallest key above `key`.
#[must_use]
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the smallest key above all keys with this prefix. An empty result means that there is none.
#[must_use]
pub fn after_prefix(prefix: &[u8]) -> Bytes {
    let kept = prefix.iter().rposition(|byte| *byte != u8::MAX).map_or(0, |last| last + 1);
    let mut end = prefix[..kept].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// The keys from `start` (inclusive) to `end` (exclusive). The default contains all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyRange {
    /// First key.
    pub start: Bytes,
    /// End of the range, exclusive. Empty means no end.
    pub end: Bytes,
}

impl KeyRange {
    /// The keys from `start` (inclusive) to `end` (exclusive). An empty `end` means no end.
    #[must_use]
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into() }
    }

    /// The keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(prefix), end: after_prefix(prefix) }
    }

    /// The range that contains only `key`.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(key), end: successor(key) }
    }

    /// The keys that are in both ranges. `start` is never above `end` in the result.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        let start = self.start.max(other.start);
        match [self.end, other.end].into_iter().filter(|end| !end.is_empty()).min() {
            Some(end) => Self { end: end.max(start.clone()), start },
            None => Self { start, end: Bytes::new() },
        }
    }

    /// Whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && (self.end.is_empty() || key < &self.end[..])
    }

    /// The bounds for `range` of a sorted map. The end never lies below the start, for which that method panics.
    #[must_use]
    pub fn bounds(&self) -> (Bound<&Bytes>, Bound<&Bytes>) {
        let Self { start, end } = self;
        (Bound::Included(start), if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) })
    }

    /// Whether no key is in the range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    /// The part of the range that a scan has covered at the boundary `next`. `None` means that the scan has ended.
    #[must_use]
    pub fn covered(&self, direction: Direction, next: Option<&Bytes>) -> Self {
        match (next, direction) {
            (None, _) => self.clone(),
            (Some(next), Direction::Forward) => self.clone().intersect(Self::new(Bytes::new(), next.clone())),
            (Some(next), Direction::Reverse) => self.clone().intersect(Self::new(next.clone(), Bytes::new())),
        }
    }

    /// The part of the range that a scan has not covered at the boundary `next`.
    #[must_use]
    pub fn rest(&self, direction: Direction, next: Bytes) -> Self {
        self.clone().intersect(match direction {
            Direction::Forward => Self::new(next, Bytes::new()),
            Direction::Reverse => Self::new(Bytes::new(), next),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_prefix_ends_at_the_next_prefix() {
        assert_eq!(KeyRange::prefix(b"ab").end, "ac");
        assert_eq!(KeyRange::prefix(b"a\xff\xff").end, "b");
        assert_eq!(KeyRange::prefix(b"\xff").end, "");
        assert_eq!(KeyRange::prefix(b""), KeyRange::default());
    }

    #[test]
    fn an_intersection_treats_an_empty_end_as_no_end() {
        let within = |start, end| KeyRange::prefix(b"b").intersect(KeyRange::new(start, end));
        assert_eq!(within("", ""), KeyRange::new("b", "c"));
        assert_eq!(within("b1", "b5"), KeyRange::new("b1", "b5"));
        assert!(within("d", "").is_empty() && within("", "a").is_empty() && !KeyRange::default().is_empty());
    }

    #[test]
    fn a_boundary_puts_each_key_on_one_side() {
        let (range, keys) = (KeyRange::default(), [&b"a"[..], b"b", b"b\0", b"c"]);
        for direction in [Direction::Forward, Direction::Reverse] {
            for (next, covers_b) in [(direction.before(b"b"), false), (direction.after(b"b"), true)] {
                for key in keys {
                    let is_covered = direction.compare(key, b"b").is_lt() || (covers_b && key == b"b");
                    assert_eq!(direction.has_covered(&next, key), is_covered);
                    assert_eq!(range.covered(direction, Some(&next)).contains(key), is_covered);
                    assert_eq!(range.rest(direction, next.clone()).contains(key), !is_covered);
                }
            }
        }
    }
}
