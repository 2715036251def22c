//! Adds up what the groups have counted for one page, and finds a boundary at which that page can end.
//!
//! A **run** is the response to one read: a number of keys up to a boundary. Each group ends its runs at other keys,
//! and a run cannot be divided. The page therefore ends at the **frontier**, which all groups have reached. It drops
//! the runs that pass the frontier, and their groups count again up to there.
//!
//! ```text
//!                         frontier
//! g1   |-- 4096 --|-- 4096 --|
//! g2   |--- 4096 ---|--- 4096 ---|      the second run is dropped,
//!                   |- 2950 -|          and replaced by this one
//! ```

use crate::kv::scan::merge::rank;
use bytes::Bytes;
use fulcrum_cluster::locks;
use fulcrum_types::{Direction, GroupId, KeyRange, SlotSet};
use std::collections::{BTreeMap, VecDeque};

/// A group with so many runs beyond the frontier waits. That limits the work that the end of a page drops.
const RUNS_AHEAD: usize = 2;

/// A request to one group.
pub(super) struct CountRead {
    pub(super) group: GroupId,
    pub(super) slots: SlotSet,
    /// The boundary at which the read starts.
    pub(super) from: Bytes,
}

/// The response to a read.
pub(super) struct Run {
    pub(super) keys: u32,
    /// The boundary after these keys. `None` is the end of the page.
    pub(super) next: Option<Bytes>,
}

/// What one group has counted.
struct GroupRuns {
    slots: SlotSet,
    /// The sum of the runs that do not pass the frontier, and the boundary after them.
    keys: u64,
    next: Option<Bytes>,
    ahead: VecDeque<Run>,
}

impl GroupRuns {
    /// The start of the next read. `None` if the group has reached the end of the page.
    fn next_read(&self) -> Option<&Bytes> {
        self.ahead.back().map_or(&self.next, |run| &run.next).as_ref()
    }
}

/// The state of a page between its reads.
pub(super) struct Runs {
    range: KeyRange,
    direction: Direction,
    /// The boundary at which the page begins.
    start: Bytes,
    /// It never moves back, because the groups cannot take runs out of their sums. `None` is the end of the range.
    frontier: Option<Bytes>,
    /// The boundary at which the page ends. Until [`Self::close`], it is the end of the range.
    end: Option<Bytes>,
    groups: BTreeMap<GroupId, GroupRuns>,
}

impl Runs {
    pub(super) fn new(range: KeyRange, direction: Direction, start: Bytes) -> Self {
        Self { range, direction, frontier: Some(start.clone()), start, end: None, groups: BTreeMap::new() }
    }

    /// Sets the groups and their slots. A group whose slots have changed starts the page again, so that each key is
    /// counted by exactly one group.
    pub(super) fn assign(&mut self, owners: impl Iterator<Item = (GroupId, SlotSet)>) {
        let mut before = std::mem::take(&mut self.groups);
        for (group, slots) in owners {
            let unread = || GroupRuns { slots, keys: 0, next: Some(self.start.clone()), ahead: VecDeque::new() };
            let runs = before.remove(&group).filter(|runs| runs.slots == slots).unwrap_or_else(unread);
            self.groups.insert(group, runs);
        }
    }

    /// The range of all reads.
    pub(super) fn range(&self) -> KeyRange {
        self.range.covered(self.direction, self.end.as_ref())
    }

    pub(super) fn end(&self) -> Option<Bytes> {
        self.end.clone()
    }

    /// Number of keys in all runs. It is the count of the page once that is complete.
    pub(super) fn keys(&self) -> u64 {
        let ahead = self.groups.values().flat_map(|runs| &runs.ahead).map(|run| u64::from(run.keys));
        self.groups.values().map(|runs| runs.keys).chain(ahead).sum()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.groups.values().all(|runs| runs.next.is_none())
    }

    /// Plans one round of reads.
    pub(super) fn plan(&self) -> Vec<CountRead> {
        let ready = self.groups.iter().filter(|(_, runs)| runs.ahead.len() < RUNS_AHEAD);
        let read = |(group, runs): (&GroupId, &GroupRuns)| {
            Some(CountRead { group: *group, slots: runs.slots, from: runs.next_read()?.clone() })
        };
        ready.filter_map(read).collect()
    }

    /// Whether a response that ends at `next` lies beyond the start of its read.
    pub(super) fn advances(&self, read: &CountRead, next: Option<&Bytes>) -> bool {
        !reaches(self.direction, Some(&read.from), next)
    }

    pub(super) fn add(&mut self, read: &CountRead, run: Run) {
        let runs = self.groups.get_mut(&read.group).expect("the groups must not change during a round");
        runs.ahead.push_back(run);
    }

    /// Advances the frontier after a round, and adds the runs before it to the sums.
    pub(super) fn settle(&mut self) {
        let direction = self.direction;
        let slowest = self.groups.values().filter_map(GroupRuns::next_read).min_by_key(|&next| rank(direction, next));
        if reaches(direction, slowest, self.frontier.as_ref()) {
            self.frontier = slowest.cloned();
        }

        // Once the page is closed, no run can pass its end.
        let frontier = if self.end.is_some() { None } else { self.frontier.as_ref() };
        for runs in self.groups.values_mut() {
            while let Some(run) = runs.ahead.pop_front_if(|run| reaches(direction, frontier, run.next.as_ref())) {
                runs.keys += u64::from(run.keys);
                runs.next = run.next;
            }
        }
    }

    /// Ends the page at the frontier. Does nothing if the page has an end, or if the frontier is not suitable yet.
    pub(super) fn close(&mut self) {
        if self.end.is_some() {
            return;
        }
        // A read between two keys of locks would count the reserved keys.
        let is_suitable = |frontier: &&Bytes| **frontier != self.start && !locks::is_lock_key(frontier);
        let Some(end) = self.frontier.as_ref().filter(is_suitable) else { return };
        for runs in self.groups.values_mut() {
            runs.ahead.clear();
            runs.next.take_if(|next| next == end);
        }
        self.end = Some(end.clone());
    }
}

/// Whether `boundary` is at or beyond `other`. `None` is the end of the range.
fn reaches(direction: Direction, boundary: Option<&Bytes>, other: Option<&Bytes>) -> bool {
    boundary.is_none_or(|boundary| other.is_some_and(|other| rank(direction, boundary) >= rank(direction, other)))
}

#[cfg(test)]
mod tests;
