//! Merges the pages that the groups of a range return.
//!
//! Each group first returns a page with about twice its share of the rows. As soon as the known rows reach the limit,
//! the range ends at the last of them. The read asks each group for further pages until it has covered that range. The
//! result is thus one range for all groups, whether they have rows in it or not.
//!
//! Pages can date from different moments. The validation of the read detects that.

use super::MultiGroupRead;
use crate::contract::PlannedRange;
use bytes::Bytes;
use fulcrum_cluster::key::{LimitError, validate_range_rows};
use fulcrum_cluster::limits::{MAX_RANGE_PAGE_ROWS, MAX_RANGE_ROWS};
use fulcrum_types::{Direction, KeyRange, ObservedRange, RangeQuery, Version, VersionedValue};
use std::collections::BTreeMap;

/// A page has room for this many rows at least. Keys are not spread evenly, and a further page costs a round trip.
const PAGE_ROWS_MIN: usize = 32;

/// The progress of one group in a range.
#[derive(Clone, Debug)]
struct GroupProgress {
    /// The keys that its pages have not covered.
    unread: Option<KeyRange>,
    /// The lowest [`ObservedRange::since`] of its pages. `None` before the first one.
    since: Option<Version>,
}

/// The read of one range in all its groups. A *part* is the index of a group in the read.
#[derive(Clone, Debug)]
pub(super) struct RangeMerge {
    /// The keys that can still be in the result.
    range: KeyRange,
    direction: Direction,
    /// The client's limit, or one row more than any read returns.
    limit: usize,
    /// The first known rows, each with its part.
    rows: BTreeMap<Bytes, (usize, VersionedValue)>,
    bytes: usize,
    parts: BTreeMap<usize, GroupProgress>,
}

impl RangeMerge {
    fn new(query: &RangeQuery) -> Self {
        Self {
            range: query.range.clone(),
            direction: query.direction,
            limit: (query.limit as usize).min(MAX_RANGE_ROWS + 1),
            rows: BTreeMap::new(),
            bytes: 0,
            parts: BTreeMap::new(),
        }
    }

    fn add_part(&mut self, part: usize) {
        self.parts.insert(part, GroupProgress { unread: Some(self.range.clone()), since: None });
    }

    /// Returns the parts that must return another page, each with the keys that it has not covered.
    fn unread(&self) -> BTreeMap<usize, KeyRange> {
        let mut unread = BTreeMap::new();
        for (part, progress) in &self.parts {
            let Some(rest) = progress.unread.clone().map(|rest| rest.intersect(self.range.clone())) else { continue };
            // Even an empty range needs the first page, for its version.
            if !rest.is_empty() || progress.since.is_none() {
                unread.insert(*part, rest);
            }
        }
        unread
    }

    /// The number of rows to ask for, if this many groups must return another page.
    fn page_rows(&self, groups: usize) -> u32 {
        let share = (2 * self.limit / groups.max(1)).clamp(PAGE_ROWS_MIN, MAX_RANGE_PAGE_ROWS);
        share.min(self.limit) as u32
    }

    /// Adds the page that a part has returned for the keys `asked`.
    fn add_page(&mut self, part: usize, asked: &KeyRange, page: ObservedRange, bytes_max: usize) {
        let Some(progress) = self.parts.get_mut(&part) else { return };
        progress.since = Some(progress.since.map_or(page.since, |since| since.min(page.since)));
        progress.unread = match self.direction {
            _ if page.covered == *asked => None,
            Direction::Forward => Some(asked.rest(self.direction, page.covered.end)),
            Direction::Reverse => Some(asked.rest(self.direction, page.covered.start)),
        };

        for (key, row) in page.rows.into_iter().filter(|(key, _)| self.range.contains(key)) {
            self.bytes += key.len() + row.value.len();
            self.rows.insert(key, (part, row));
        }
        self.narrow(bytes_max);
    }

    /// Ends the range at the row that reaches the limit or exceeds `bytes_max`. Later rows cannot be in a result.
    fn narrow(&mut self, bytes_max: usize) {
        loop {
            let rows = self.rows.len();
            if rows < self.limit && self.bytes <= bytes_max {
                return;
            }
            let last =
                if self.direction == Direction::Forward { self.rows.last_entry() } else { self.rows.first_entry() };
            let Some(last) = last else { return };

            let bytes_before = self.bytes - last.key().len() - last.get().1.value.len();
            if rows <= self.limit && bytes_before <= bytes_max {
                self.range = self.range.covered(self.direction, Some(&self.direction.after(last.key())));
                return;
            }
            last.remove();
            self.bytes = bytes_before;
        }
    }

    /// Returns the result of each part, once none has unread keys.
    fn finish(self) -> BTreeMap<usize, ObservedRange> {
        let empty = |since| ObservedRange { rows: Vec::new(), covered: self.range.clone(), since };
        let mut results: BTreeMap<_, _> =
            self.parts.iter().map(|(part, known)| (*part, empty(known.since.unwrap_or_default()))).collect();
        for (key, (part, row)) in self.direction.order(self.rows.into_iter()) {
            results.entry(part).or_default().rows.push((key, row));
        }
        results
    }
}

impl MultiGroupRead {
    /// Forgets all pages.
    pub(super) fn begin_ranges(&mut self) {
        self.ranges.clear();
        for (index, part) in self.parts.iter().enumerate() {
            for PlannedRange { number, query } in &part.ranges {
                self.ranges.entry(*number).or_insert_with(|| RangeMerge::new(query)).add_part(index);
            }
        }
    }

    /// Chooses the next pages of each part. Together, they have about `bytes_max` at most.
    pub(super) fn plan_pages(&mut self, bytes_max: usize) {
        let mut unread: BTreeMap<_, _> = self.ranges.iter().map(|(number, merge)| (*number, merge.unread())).collect();
        let pages: usize = unread.values().map(BTreeMap::len).sum();
        let max_bytes = u32::try_from(bytes_max / pages.max(1)).unwrap_or(u32::MAX);

        for (number, merge) in &self.ranges {
            let unread = unread.remove(number).unwrap_or_default();
            let limit = merge.page_rows(unread.len());
            for (index, range) in unread {
                let part = &mut self.parts[index];
                let Some(whole) = part.ranges.iter().find(|whole| whole.number == *number) else { continue };
                let max_bytes = max_bytes.min(whole.query.max_bytes);
                let query = RangeQuery { range, limit, max_bytes, ..whole.query.clone() };
                part.pages.push(PlannedRange { number: *number, query });
                part.is_done = false;
            }
        }
    }

    /// Adds the pages that a part has returned.
    pub(super) fn add_pages(&mut self, index: usize, pages: Vec<ObservedRange>, bytes_max: usize) {
        for (asked, page) in std::mem::take(&mut self.parts[index].pages).into_iter().zip(pages) {
            if let Some(merge) = self.ranges.get_mut(&asked.number) {
                merge.add_page(index, &asked.query.range, page, bytes_max);
            }
        }
    }

    /// The size of the rows that are known so far.
    pub(super) fn range_bytes(&self) -> usize {
        self.ranges.values().map(|merge| merge.bytes).sum()
    }

    /// Gives each part its rows of the complete ranges.
    pub(super) fn finish_ranges(&mut self) -> Result<(), LimitError> {
        validate_range_rows(self.ranges.values().map(|merge| merge.rows.len()).sum())?;
        for merge in std::mem::take(&mut self.ranges).into_values() {
            for (index, found) in merge.finish() {
                self.parts[index].values.ranges.push(found);
            }
        }
        Ok(())
    }
}
