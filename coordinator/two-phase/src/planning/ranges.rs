//! Splits ranges by group. A range belongs to each group that owns one of its slots: to one group if it lies within a
//! partition key, and otherwise to all groups of its keyspace.
//!
//! A commit uses the groups of its own map, which can be newer or older than that of the read.

use super::invalid;
use crate::PlannedRange;
use bytes::Bytes;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::{LimitError, validate_range, validate_range_count, validate_range_rows};
use fulcrum_types::{
    Direction, GroupId, KeyRange, KeyspaceId, ObservedRange, Participant, RangeCheck, RangeQuery, RangeRead, RangeRows,
    RangeToken, RequestError, RowDigest, SLOTS, Slot, SlotSet, Version, codec,
};
use std::collections::BTreeMap;

/// Returns the groups of a range, each with its slots in that range.
fn owners(keyspace: &Keyspace, range: &KeyRange) -> Vec<(GroupId, SlotSet)> {
    match keyspace.slot_of_range(range) {
        Some(slot) => vec![(keyspace.slots.group_of(slot), SlotSet::from_iter([slot]))],
        None => keyspace.slots.sets().iter().map(|(group, slots)| (*group, *slots)).collect(),
    }
}

/// Splits the range with the position `number` in a read.
///
/// # Errors
/// A bound of the range is too long.
pub fn plan_range(
    keyspace: &Keyspace,
    read: &RangeRead,
    number: usize,
) -> Result<Vec<(Participant, PlannedRange)>, LimitError> {
    let range = read.range();
    validate_range(&range)?;
    let RangeRead { direction, limit, keys_only, .. } = *read;
    let limit = if limit == 0 { u32::MAX } else { limit };

    let part = |(group, slots)| {
        let query = RangeQuery { direction, limit, keys_only, ..RangeQuery::new(range.clone(), slots) };
        (Participant::new(keyspace.id, group), PlannedRange { number, query })
    };
    Ok(owners(keyspace, &range).into_iter().map(part).collect())
}

/// Joins the results of a range in all its groups. They must cover the same keys.
#[must_use]
pub fn range_rows(keyspace: &Keyspace, direction: Direction, parts: Vec<(GroupId, ObservedRange)>) -> RangeRows {
    let mut token = RangeToken::default();
    let mut rows = Vec::new();
    for (group, part) in parts {
        token.range = part.covered;
        token.since.insert(group, part.since);
        rows.extend(part.rows);
    }

    rows.sort_by(|(left, _), (right, _)| direction.compare(left, right));
    for (key, row) in &rows {
        token.digests.entry(keyspace.slot_of(key)).or_default().add_row(key, row.version);
    }
    RangeRows { rows, check: codec::encode_versioned(&token) }
}

/// A range of a commit. Joining one costs only as much work as its token is long, however many groups there are.
struct CheckedRange<'a> {
    keyspace: &'a Keyspace,
    range: KeyRange,
    digests: BTreeMap<Slot, RowDigest>,
    /// The version at which each group of the current map was read.
    since: BTreeMap<GroupId, Version>,
    /// A version that counts for all groups, unless theirs is lower.
    all_since: Option<Version>,
}

fn malformed(why: &dyn std::fmt::Display) -> RequestError {
    invalid(format!("cannot decode a range check ({why}); nothing was applied; send it as the read returned it"))
}

impl<'a> CheckedRange<'a> {
    fn new(keyspace: &'a Keyspace, token: RangeToken) -> Result<Self, RequestError> {
        let RangeToken { range, since, digests } = token;
        let only_slot = keyspace.slot_of_range(&range);
        if digests.keys().any(|slot| slot.0 >= SLOTS || only_slot.is_some_and(|only| only != *slot)) {
            return Err(malformed(&"a row lies outside the range"));
        }

        // A token with less than half of the groups is forged, or older than many splits. Its lowest version is safe
        // for every group, because a lower one only fails more checks.
        if only_slot.is_none() && 2 * since.len() < keyspace.slots.sets().len() {
            let all_since = Some(since.into_values().min().unwrap_or_default());
            return Ok(Self { keyspace, range, digests, since: BTreeMap::new(), all_since });
        }

        // A child continues the versions of the ancestor that was read.
        let version_of = |group| keyspace.scaling.lineage(group).find_map(|owner| since.get(&owner).copied());
        let groups = owners(keyspace, &range).into_iter();
        let since = groups.map(|(group, _)| (group, version_of(group).unwrap_or_default())).collect();
        Ok(Self { keyspace, range, digests, since, all_since: None })
    }

    /// Adds another read of the same range.
    fn repeat(&mut self, other: &Self) {
        self.keep_lower_versions(other);

        // One of two different results is outdated, so the check must fail.
        if self.digests != other.digests
            && let Some(&slot) = self.digests.keys().chain(other.digests.keys()).next()
        {
            self.digests.entry(slot).or_default().add_rows(RowDigest { rows: 0, hash: 1 });
        }
    }

    fn keep_lower_versions(&mut self, other: &Self) {
        self.all_since = self.all_since.into_iter().chain(other.all_since).min();
        for (&group, &version) in &other.since {
            let since = self.since.entry(group).or_insert(version);
            *since = version.min(*since);
        }
    }

    /// Whether `next` begins at the end of this range, and both together need no further group.
    fn adjoins(&self, next: &Self) -> bool {
        let is_wide = |range: &KeyRange| self.keyspace.slot_of_range(range).is_none();
        let both = KeyRange::new(self.range.start.clone(), next.range.end.clone());
        let is_next = !self.range.end.is_empty() && self.range.end == next.range.start;
        if !is_next || self.keyspace.id != next.keyspace.id {
            return false;
        }
        if is_wide(&both) {
            return is_wide(&self.range) || is_wide(&next.range);
        }
        // An empty range at the end of a partition key can belong to another group.
        !is_wide(&self.range) && self.since.keys().eq(next.since.keys())
    }

    fn extend(&mut self, next: Self) {
        self.keep_lower_versions(&next);
        self.range.end = next.range.end;
        for (slot, digest) in next.digests {
            self.digests.entry(slot).or_default().add_rows(digest);
        }
    }

    /// Returns the check of each group. A group without rows takes part too.
    fn divide(self) -> impl Iterator<Item = (Participant, RangeCheck)> {
        let Self { keyspace, range, digests, since, all_since } = self;
        let mut by_group: BTreeMap<GroupId, RowDigest> = BTreeMap::new();
        for (slot, digest) in digests {
            by_group.entry(keyspace.slots.group_of(slot)).or_default().add_rows(digest);
        }

        owners(keyspace, &range).into_iter().map(move |(group, slots)| {
            let since = since.get(&group).copied().into_iter().chain(all_since).min().unwrap_or_default();
            let digest = by_group.remove(&group).unwrap_or_default();
            (Participant::new(keyspace.id, group), RangeCheck { range: range.clone(), slots, since, digest })
        })
    }
}

/// Collects the ranges of a commit. A range that was read again, or page by page, becomes one check in each group.
#[derive(Default)]
pub(super) struct CheckedRanges<'a> {
    by_bounds: BTreeMap<(KeyspaceId, Bytes, Bytes), (&'a Keyspace, Vec<RangeToken>)>,
}

impl<'a> CheckedRanges<'a> {
    /// Adds the [`RangeRows::check`] of a read. The client can have forged it, so it must pass the checks of a range
    /// read again.
    pub(super) fn add(&mut self, keyspace: &'a Keyspace, encoded: &[u8]) -> Result<(), RequestError> {
        let token: RangeToken = codec::decode_versioned(encoded).map_err(|why| malformed(&why))?;
        validate_range(&token.range)?;
        let KeyRange { start, end } = token.range.clone();
        let (_, tokens) = self.by_bounds.entry((keyspace.id, start, end)).or_insert((keyspace, Vec::new()));
        tokens.push(token);
        Ok(())
    }

    /// Returns the checks with their groups.
    pub(super) fn into_checks(self) -> Result<Vec<(Participant, RangeCheck)>, RequestError> {
        let mut ranges: Vec<CheckedRange<'_>> = Vec::new();
        for (keyspace, mut tokens) in self.by_bounds.into_values() {
            let Some(token) = tokens.pop() else { continue };
            let mut next = CheckedRange::new(keyspace, token)?;
            for again in tokens {
                next.repeat(&CheckedRange::new(keyspace, again)?);
            }

            match ranges.last_mut() {
                Some(last) if last.adjoins(&next) => last.extend(next),
                _ => ranges.push(next),
            }
            validate_range_count(ranges.len())?;
        }

        let checks = Vec::from_iter(ranges.into_iter().flat_map(CheckedRange::divide));
        validate_range_rows(checks.iter().map(|(_, check)| check.digest.rows as usize).sum())?;
        Ok(checks)
    }
}

#[cfg(test)]
mod tests;
