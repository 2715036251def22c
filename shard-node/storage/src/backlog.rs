//! The index of the log entries that exist only on disk, for watches and lagging peers.
//!
//! The backlog consists of at most 128 *segments*, whatever its size. One record stores them, so a restart reads no old
//! entry. Entries are deleted one segment at a time.
//!
//! A snapshot or damage leaves a *gap*, which a peer can fill. Watches read only the entries after the last gap.
//!
//! ```text
//!  deleted | segment | gap | segment | segment | log: on disk and in memory
//!                      kept_after             end
//! ```

use fulcrum_types::{Index, ReplicatedTime, SLOTS};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::RangeInclusive;

const SEGMENTS_MAX: usize = 128;
/// The [`Segment::newest`] of a last segment whose time is unknown. It takes that of the next segment.
pub(super) const UNDATED: ReplicatedTime = ReplicatedTime(u64::MAX);

/// How much backlog a group keeps for watches. Each limit applies by itself. The default keeps nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Limit for the size of this backlog.
    pub group_bytes: u64,
    /// Limit for the backlogs of the whole keyspace. Groups share it by their slots.
    pub keyspace_bytes: u64,
    /// The number of slots that the group has now.
    pub slots: usize,
    /// Older entries have expired.
    pub since: ReplicatedTime,
    /// Entries from this time on stay despite the limits.
    pub protected_since: Option<ReplicatedTime>,
    /// Missing entries from this time on are copied despite the limits. They must also be protected.
    pub required_since: Option<ReplicatedTime>,
}

/// Consecutive runs of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) after: Index,
    pub(super) last: Index,
    pub(super) oldest: ReplicatedTime,
    /// No entry was appended later. It can be the time of a later entry: a new primary that does not know the time yet
    /// gives its no-op that of the previous entry. That no-op would expire early, and watches could not resume before it.
    pub(super) newest: ReplicatedTime,
    /// Size of the entries and their annotations.
    pub(super) bytes: u64,
    /// `bytes`, scaled from the group's slots at that time to all slots. A split thus does not shorten the backlog.
    pub(super) keyspace_bytes: u64,
}

/// The stored index of a backlog.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    /// Oldest first.
    segments: VecDeque<Segment>,
    /// The first run of the log in memory follows this index.
    end: Index,
    /// Peers need the entries after this index.
    needed_after: Option<Index>,
    /// The last entry that was given up, and its time. A backfill does not ask for it once it has expired.
    given_up: (Index, ReplicatedTime),
}

impl Retention {
    /// Scales a size from the group's slots to all slots.
    pub(super) fn scale(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(SLOTS.into()) / self.slots.max(1) as u64
    }

    /// Whether an entry of this time is required. One of unknown time may be.
    pub(super) fn requires(&self, time: Option<ReplicatedTime>) -> bool {
        self.required_since.is_some_and(|since| time.is_none_or(|time| time >= since))
    }

    fn is_filled_by<'a>(&self, segments: impl Iterator<Item = &'a Segment> + Clone) -> bool {
        let sum = |size: fn(&Segment) -> u64| segments.clone().map(size).fold(0, u64::saturating_add);
        sum(|segment| segment.bytes) >= self.group_bytes || sum(|segment| segment.keyspace_bytes) >= self.keyspace_bytes
    }
}

impl Backlog {
    pub(super) fn empty(end: Index) -> Self {
        Self { end, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub(super) fn end(&self) -> Index {
        self.end
    }

    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// No entry through this index is kept.
    pub(super) fn deleted_through(&self) -> Index {
        self.segments.front().map_or(self.end, |segment| segment.after)
    }

    /// The segments that lead up to the entry `last` without a gap, newest first.
    fn leading_to(&self, last: Index) -> impl Iterator<Item = &Segment> + Clone {
        let begun = self.segments.partition_point(|segment| segment.after < last);
        self.segments.range(..begun).rev().scan(last.min(self.end), |wanted, segment| {
            (segment.last >= std::mem::replace(wanted, segment.after)).then_some(segment)
        })
    }

    /// The index after which all entries through `last` are kept. It is `last` if that entry is missing.
    pub(super) fn kept_after(&self, last: Index) -> Index {
        self.leading_to(last).last().map_or(last.min(self.end), |segment| segment.after)
    }

    /// The time of the oldest entry after the last gap.
    pub(super) fn oldest(&self) -> Option<ReplicatedTime> {
        self.leading_to(self.end).last().map(|segment| segment.oldest)
    }

    /// The newest time in the segment at which the backlog, counted from its end, fills half of a size limit.
    pub(super) fn half_full_since(&self, retention: &Retention) -> Option<ReplicatedTime> {
        let mut group_room = retention.group_bytes / 2;
        let mut keyspace_room = retention.keyspace_bytes / 2;
        self.leading_to(self.end).find_map(|segment| {
            group_room = group_room.saturating_sub(segment.bytes);
            keyspace_room = keyspace_room.saturating_sub(segment.keyspace_bytes);
            (group_room == 0 || keyspace_room == 0).then_some(segment.newest)
        })
    }

    pub(super) fn segment_of(&self, index: Index) -> Option<&Segment> {
        self.leading_to(index).next().filter(|segment| index <= segment.last)
    }

    /// The newest entries that are missing, if they are required or within the limits.
    pub(super) fn missing(&self, retention: &Retention) -> Option<RangeInclusive<Index>> {
        let last = self.kept_after(self.end);
        let (given_up, time) = self.given_up;
        let time = if given_up == last { Some(time) } else { self.oldest() };
        let has_expired = time.is_some_and(|time| time < retention.since);
        let is_surplus = has_expired || retention.is_filled_by(self.leading_to(self.end));
        if is_surplus && !retention.requires(time) {
            return None;
        }
        Some(self.gap_at(last)).filter(|gap| !gap.is_empty())
    }

    /// The whole gap around a missing entry.
    fn gap_at(&self, index: Index) -> RangeInclusive<Index> {
        let next = self.segments.partition_point(|segment| segment.after < index);
        let after = self.segments.range(..next).next_back().map_or(Index::ZERO, |segment| segment.last);
        after.next()..=self.segments.get(next).map_or(self.end, |segment| segment.after)
    }

    /// Keeps the entries after this index, whatever their size. `None` releases them.
    pub(super) fn keep_for_peers(&mut self, after: Option<Index>) {
        self.needed_after = after;
    }

    /// Whether replication needs an entry up to `last`.
    pub(super) fn is_needed(&self, last: Index) -> bool {
        last > self.end || self.needed_after.is_some_and(|after| last > after)
    }

    /// The segments that peers need, each with the index before it and its size.
    pub(super) fn needed_by_peers(&self) -> Vec<(Index, usize)> {
        let needed = self.leading_to(self.end).take_while(|segment| self.is_needed(segment.last));
        let mut ranges: Vec<_> = needed.map(|segment| (segment.after, segment.bytes as usize)).collect();
        ranges.reverse();
        ranges
    }

    /// Continues after a gap that ends at `end`.
    pub(super) fn skip_to(&mut self, end: Index) {
        self.end = end;
    }

    /// Adds a segment at the end or within a gap.
    pub(super) fn insert(&mut self, segment: Segment) {
        let position = self.segments.partition_point(|older| older.after < segment.after);
        if let Some(older) = self.segments.range_mut(..position).next_back().filter(|older| older.newest == UNDATED) {
            older.newest = segment.newest;
        }
        self.segments.insert(position, segment);
        self.end = self.end.max(segment.last);
        if self.segments.len() > SEGMENTS_MAX {
            self.join_smallest_pair();
        }
    }

    fn join_smallest_pair(&mut self) {
        let segments = &mut self.segments;
        let adjacent = (1..segments.len()).filter(|second| segments[second - 1].last == segments[*second].after);
        let Some(second) = adjacent.min_by_key(|second| segments[second - 1].bytes + segments[*second].bytes) else {
            segments.pop_front();
            return;
        };

        let newer = segments[second];
        let older = &mut segments[second - 1];
        older.last = newer.last;
        older.newest = newer.newest;
        older.bytes += newer.bytes;
        older.keyspace_bytes = older.keyspace_bytes.saturating_add(newer.keyspace_bytes);
        segments.remove(second);
    }

    /// The size of the segments that no peer needs.
    pub(super) fn deletable_bytes(&self) -> u64 {
        self.segments.iter().filter(|segment| !self.is_needed(segment.last)).map(|segment| segment.bytes).sum()
    }

    /// The size of those among them that lie wholly beyond a limit.
    pub(super) fn surplus_bytes(&self, retention: &Retention) -> u64 {
        let mut group_room = retention.group_bytes;
        let mut keyspace_room = retention.keyspace_bytes;
        let mut bytes = 0;
        for segment in self.segments.iter().rev() {
            let is_surplus = segment.newest < retention.since || group_room == 0 || keyspace_room == 0;
            if is_surplus && !self.is_needed(segment.last) {
                bytes += segment.bytes;
            }
            group_room = group_room.saturating_sub(segment.bytes);
            keyspace_room = keyspace_room.saturating_sub(segment.keyspace_bytes);
        }
        bytes
    }

    /// Whether the oldest segment lies wholly beyond a limit.
    fn has_surplus(&self, retention: &Retention) -> bool {
        let Some(oldest) = self.segments.front() else { return false };
        oldest.newest < retention.since || retention.is_filled_by(self.segments.range(1..))
    }

    /// Removes the surplus segments that are not protected. Returns whether there were any.
    pub(super) fn trim(&mut self, retention: &Retention) -> bool {
        let count = self.segments.len();
        while let Some(oldest) = self.segments.front() {
            let is_protected = retention.protected_since.is_some_and(|since| oldest.newest >= since);
            if is_protected || !self.has_surplus(retention) || self.remove_oldest().is_none() {
                break;
            }
        }
        self.segments.len() < count
    }

    /// Removes the oldest segment, unless a peer needs it.
    pub(super) fn remove_oldest(&mut self) -> Option<Segment> {
        let oldest = *self.segments.front().filter(|oldest| !self.is_needed(oldest.last))?;
        self.give_up(&oldest);
        self.segments.pop_front()
    }

    pub(super) fn give_up(&mut self, segment: &Segment) {
        self.given_up = (segment.last, segment.newest);
    }

    /// Removes the segments that have any of these entries, and returns the resulting gap.
    pub(super) fn remove(&mut self, entries: &RangeInclusive<Index>) -> RangeInclusive<Index> {
        self.segments.retain(|segment| segment.last < *entries.start() || segment.after >= *entries.end());
        self.gap_at(*entries.start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNLIMITED: Retention = Retention {
        group_bytes: u64::MAX,
        keyspace_bytes: u64::MAX,
        slots: 1024,
        since: ReplicatedTime(0),
        protected_since: None,
        required_since: None,
    };

    /// Adds a segment of 10 bytes for each index, which is also its time.
    fn add(backlog: &mut Backlog, retention: &Retention, indexes: RangeInclusive<u64>) {
        for index in indexes {
            let time = ReplicatedTime(index);
            let last = Index(index);
            let keyspace_bytes = retention.scale(10);
            backlog.insert(Segment { after: last.prev(), last, oldest: time, newest: time, bytes: 10, keyspace_bytes });
            backlog.trim(retention);
        }
    }

    #[test]
    fn a_long_backlog_has_few_segments_and_stays_just_above_its_limit() {
        let retention = Retention { group_bytes: 20_000, ..UNLIMITED };
        let mut backlog = Backlog::default();
        add(&mut backlog, &retention, 1..=2_000);
        for index in 2_001..7_000 {
            add(&mut backlog, &retention, index..=index);
            assert!((20_000..=20_400).contains(&backlog.bytes()) && backlog.segments.len() <= SEGMENTS_MAX);
        }
        assert_eq!(backlog.missing(&retention), None);
    }

    #[test]
    fn after_a_split_only_new_writes_shrink_the_backlog_to_its_new_share() {
        let whole = Retention { keyspace_bytes: 1_000, ..UNLIMITED };
        let half = Retention { slots: 512, ..whole };
        let mut backlog = Backlog::default();
        add(&mut backlog, &whole, 1..=100);
        assert!(!backlog.trim(&half));
        add(&mut backlog, &half, 101..=110);
        assert_eq!(backlog.deleted_through(), Index(20));
        add(&mut backlog, &half, 111..=200);
        assert_eq!(backlog.bytes(), 500);
    }

    #[test]
    fn entries_beyond_the_limits_are_missing_only_if_they_are_required() {
        let retention = Retention { group_bytes: 30, ..UNLIMITED };
        let mut backlog = Backlog::default();
        add(&mut backlog, &retention, 1..=10);
        let missing = |since| backlog.missing(&Retention { required_since: Some(ReplicatedTime(since)), ..retention });
        assert_eq!(missing(7), Some(Index(1)..=Index(7)));
        assert_eq!(missing(8), None);
    }

    #[test]
    fn the_surplus_is_what_a_trim_would_remove() {
        let limits = [Retention { group_bytes: 35, ..UNLIMITED }, Retention { since: ReplicatedTime(3), ..UNLIMITED }];
        for (retention, needed_after) in limits.into_iter().flat_map(|limit| [(limit, None), (limit, Some(Index(4)))]) {
            let mut backlog = Backlog::default();
            add(&mut backlog, &UNLIMITED, 1..=10);
            backlog.keep_for_peers(needed_after);
            let surplus_bytes = backlog.surplus_bytes(&retention);
            assert!(backlog.trim(&retention));
            assert_eq!(backlog.bytes(), 100 - surplus_bytes);
        }
    }

    #[test]
    fn gaps_hide_older_entries_until_they_are_filled() {
        let mut backlog = Backlog::default();
        add(&mut backlog, &UNLIMITED, 1..=10);
        assert_eq!(backlog.remove(&(Index(4)..=Index(5))), Index(4)..=Index(5));
        backlog.skip_to(Index(20));
        assert_eq!([3, 4, 10, 11, 20, 25].map(|last| backlog.kept_after(Index(last)).0), [0, 4, 5, 11, 20, 20]);

        for (first, last) in [(11, 20), (4, 5)] {
            assert_eq!(backlog.missing(&UNLIMITED), Some(Index(first)..=Index(last)));
            add(&mut backlog, &UNLIMITED, first..=last);
        }
        assert_eq!(backlog.missing(&UNLIMITED), None);
        assert_eq!(backlog.kept_after(Index(25)), Index::ZERO);
    }
}
