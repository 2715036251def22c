//! The clock of a replica: the exact set of writes that it has seen.
//!
//! A *dot* names one write by its *actor*, one run of a replica, and a counter. Writes arrive out of order, so the
//! clock stores ranges of counters:
//!
//! ```text
//! actor A: 1..=7, 9..=10    base: 7
//! actor B: 3..=4            base: none
//! ```
//!
//! The *base* is the part before the first gap, as a version vector.
//!
//! Old actors leave the clock in two steps. A *retired* actor can have no further writes, so the clock contains all its
//! dots. Once all replicas have retired it, it is *forgotten*, and the clock drops its ranges.

use fulcrum_types::{DataId, Dot, VersionVector, codec};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// Consecutive counters of one actor: the first and the last.
pub(super) type Range = (u64, u64);

/// The writes that a replica has seen. For each of them, the replica stores its value or what has replaced it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// The ranges of an actor are sorted, and neither overlap nor touch.
    #[serde(deserialize_with = "sorted_ranges")]
    actors: BTreeMap<DataId, Vec<Range>>,
    /// The replica has every write that the group will ever have of the actors below this id.
    #[serde(with = "super::codec::era")]
    pub(super) retired: DataId,
    /// The clock no longer lists the actors below this id. It is at most `retired`.
    #[serde(with = "super::codec::era")]
    pub(super) forgotten: DataId,
}

impl Clock {
    /// Whether the replica has seen the write, or will never accept it.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        dot.actor < self.retired || self.lists(dot)
    }

    /// Whether this clock contains every write of `other`.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.forgotten <= self.retired && other.without(self, self.retired).next().is_none()
    }

    /// The writes of each actor up to its first gap.
    #[must_use]
    pub fn base(&self) -> VersionVector {
        let first_ranges = self.actors.iter().filter_map(|(actor, ranges)| match ranges.first() {
            Some(&(1, counter)) => Some(Dot { actor: *actor, counter }),
            _ => None,
        });
        let mut base: VersionVector = first_ranges.collect();
        base.retire_below(self.retired);
        base
    }

    /// Whether the replica has seen the write. Unlike [`Self::contains`], this ignores retirement.
    pub(super) fn lists(&self, dot: Dot) -> bool {
        let ranges = self.ranges_of(dot.actor);
        let at = ranges.partition_point(|(_, last)| *last < dot.counter);
        ranges.get(at).is_some_and(|(first, _)| *first <= dot.counter)
    }

    /// Whether the clock can take `dot` without a new gap.
    pub(super) fn is_next(&self, dot: Dot) -> bool {
        let counter = dot.counter.saturating_sub(1);
        counter == 0 || self.lists(Dot { counter, ..dot })
    }

    /// Adds a range of an actor's counters.
    pub(super) fn insert(&mut self, actor: DataId, (first, last): Range) {
        let ranges = self.actors.entry(actor).or_default();

        // The ranges in `from..to` overlap or touch the new one, and merge with it.
        let from = ranges.partition_point(|(_, end)| end.saturating_add(1) < first);
        let to = ranges.partition_point(|(start, _)| *start <= last.saturating_add(1));
        if from == to {
            return ranges.insert(from, (first, last));
        }

        let (lowest, _) = ranges[from];
        let (_, highest) = ranges[to - 1];
        ranges[from] = (first.min(lowest), last.max(highest));
        ranges.drain(from + 1..to);
    }

    /// Adds all writes of `vector`, and forgets the actors that it has retired.
    pub(super) fn absorb(&mut self, vector: &VersionVector) {
        for dot in vector.actors() {
            self.insert(dot.actor, (1, dot.counter));
        }
        self.forgotten = self.forgotten.max(vector.retired_below());
        self.retired = self.retired.max(self.forgotten);
        self.actors = self.actors.split_off(&self.forgotten);
    }

    /// Adds all writes of `other`.
    pub(super) fn merge(&mut self, other: &Self) {
        for (actor, ranges) in &other.actors {
            ranges.iter().for_each(|range| self.insert(*actor, *range));
        }
        self.retired = self.retired.max(other.retired);
        self.forgotten = self.forgotten.max(other.forgotten);
        self.actors = self.actors.split_off(&self.forgotten);
    }

    /// The listed writes that `other` does not list, of the actors from `first_actor` on.
    pub(super) fn without<'a>(
        &'a self,
        other: &'a Self,
        first_actor: DataId,
    ) -> impl Iterator<Item = (DataId, Range)> + 'a {
        self.actors.range(first_actor..).flat_map(move |(actor, ranges)| {
            let theirs = other.ranges_of(*actor);
            let gaps = ranges.iter().flat_map(move |range| subtract(*range, theirs));
            gaps.map(move |range| (*actor, range))
        })
    }

    /// Number of listed writes that `other` does not contain.
    pub(super) fn count_ahead_of(&self, other: &Self) -> u64 {
        let lengths = self.without(other, other.retired).map(|(_, (first, last))| last - first + 1);
        lengths.fold(0, u64::saturating_add)
    }

    /// Number of listed writes that `floor` does not cover.
    pub(super) fn count_above(&self, floor: &VersionVector) -> u64 {
        let lengths = self.actors.iter().flat_map(|(actor, ranges)| {
            let covered = floor.get(*actor);
            ranges.iter().map(move |(first, last)| last.saturating_sub(covered.max(first - 1)))
        });
        lengths.fold(0, u64::saturating_add)
    }

    pub(super) fn actors(&self) -> impl ExactSizeIterator<Item = DataId> + '_ {
        self.actors.keys().copied()
    }

    /// Number of ranges. It exceeds the number of actors if the clock has gaps.
    pub(super) fn range_count(&self) -> usize {
        self.actors.values().map(Vec::len).sum()
    }

    fn ranges_of(&self, actor: DataId) -> &[Range] {
        self.actors.get(&actor).map_or(&[], Vec::as_slice)
    }
}

/// Decodes the ranges of a clock, and rejects those that break its invariant.
fn sorted_ranges<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<DataId, Vec<Range>>, D::Error> {
    // Counters begin at 1. The ranges must be sorted, with a gap between neighbours.
    let are_valid = |ranges: &Vec<Range>| {
        ranges.iter().all(|(first, last)| (1..=*last).contains(first))
            && ranges.is_sorted_by(|earlier, later| earlier.1.saturating_add(1) < later.0)
    };
    codec::checked(from, |actors: &BTreeMap<_, _>| actors.values().all(are_valid))
}

/// The parts of a range that none of `others` contains.
fn subtract((mut first, last): Range, others: &[Range]) -> Vec<Range> {
    let mut parts = Vec::new();
    let first_overlap = others.partition_point(|(_, end)| *end < first);

    // Each overlapping range ends the part before it. `first` then moves behind that range.
    for &(start, end) in others[first_overlap..].iter().take_while(|(start, _)| *start <= last) {
        if start > first {
            parts.push((first, start - 1));
        }
        if end >= last {
            return parts;
        }
        first = end + 1;
    }
    parts.push((first, last));
    parts
}
