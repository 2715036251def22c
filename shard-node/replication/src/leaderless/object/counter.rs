//! Counters. Each actor keeps its own total as one version, and a read adds the totals up.
//!
//! A delete records the totals that it has seen. If an actor has incremented concurrently, its new total survives, and
//! reads subtract the recorded one. A delete therefore removes exactly the increments that it has seen.
//!
//! Two replicas can each add an attempt of an increment to their totals. Each replica that learns of both copies lists
//! the one with the higher dot as *cancelled*. A read subtracts that copy once, however many replicas have listed it.
//!
//! One version replaces the totals of retired actors. Several replicas may write it concurrently, so only one counts.
//!
//! An *actor* is the identity under which a replica writes, and changes at least with each start. A *retired* actor can
//! have no further writes. A *dot* is the id of one write. An example with the actors A and B:
//!
//! | event | totals | deleted | value |
//! | --- | --- | --- | --- |
//! | A adds 5, B adds 2 | A: 5, B: 2 | | 7 |
//! | B deletes the counter | | A: 5, B: 2 | none |
//! | a concurrent increment of A by 1 arrives | A: 6 | A: 5, B: 2 | 1 |

use super::{Content, Object, Tombstone, Version, VisibleValue};
use fulcrum_types::{Conflicts, DataId, Dot, Sibling, VersionVector};
use std::collections::BTreeMap;

/// The dot and the amount of one increment.
pub(in crate::leaderless) type Increment = (Dot, i128);

/// Two copies of one increment, ordered by their dots.
#[derive(Clone, Copy, Debug)]
pub(in crate::leaderless) struct DuplicateIncrement {
    pub lower: Increment,
    pub higher: Increment,
}

/// A version that holds the sum of the totals of all actors below an id.
struct RetiredTotal<'a> {
    version: &'a Version,
    below: DataId,
    total: i128,
}

/// Parses a counter's value.
pub(in crate::leaderless) fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Whether the counter has a value.
pub(in crate::leaderless) fn exists(object: &Object) -> bool {
    object.stored_values().next().is_some() || summands(object).next().is_some()
}

/// The counter's value as a number. It is 0 if the counter does not exist.
pub(in crate::leaderless) fn value(object: &Object, wall_ms: u64) -> i64 {
    match object.visible(Conflicts::Counter, wall_ms).first() {
        Some(visible) => parse(&visible.sibling.value).unwrap_or(0),
        None => 0,
    }
}

/// The value that a read returns. `put` is the initial value that a restore has written. Concurrent
/// increments can exceed the range of `i64`, and the value then stays at the limit.
pub(in crate::leaderless) fn visible(object: &Object, put: Option<VisibleValue>) -> Option<VisibleValue> {
    if summands(object).next().is_none() {
        return put;
    }

    let initial = put.and_then(|put| parse(&put.sibling.value)).unwrap_or(0);
    let sum = summands(object).fold(i128::from(initial), |sum, (_, part)| sum.saturating_add(part));
    let sibling = Sibling {
        value: sum.clamp(i64::MIN.into(), i64::MAX.into()).to_string().into(),
        written_at_ms: object.newest_ms(),
        expires_at_ms: 0,
    };
    Some(VisibleValue { sibling, dot: None })
}

/// The versions that count, each with what it adds.
fn summands(object: &Object) -> impl Iterator<Item = (&Version, i128)> {
    let cancelled = cancelled_copies(object);
    let totals = object
        .versions
        .iter()
        .filter_map(move |version| Some((version, remaining_total(object, version, &cancelled)?)));
    totals.chain(counted_retired_total(object).map(|retired| (retired.version, retired.total)))
}

/// An actor's total without its cancelled and deleted increments. `None` if the version does not count.
fn remaining_total(object: &Object, version: &Version, cancelled: &BTreeMap<Dot, i128>) -> Option<i128> {
    let Content::Total { mut total, .. } = version.content else {
        return None;
    };

    // Subtract the actor's cancelled copies, and the part of its total that a delete has seen.
    for (dot, amount) in cancelled {
        if dot.actor == version.dot.actor {
            total = total.saturating_sub(*amount);
        }
    }
    if let Some((_, deleted)) = last_deleted_part(object, version) {
        total = total.saturating_sub(deleted);
    }

    // A cancelled copy alone must not make a deleted counter exist.
    if total == 0 && cancelled.contains_key(&version.dot) { None } else { Some(total) }
}

/// The newest sum of retired actors, unless a delete has seen it.
fn counted_retired_total(object: &Object) -> Option<RetiredTotal<'_>> {
    let newest = retired_totals(object).max_by_key(|retired| (retired.below, retired.version.dot))?;
    let is_deleted = tombstones(object).any(|tombstone| tombstone.below >= newest.below);
    if is_deleted { None } else { Some(newest) }
}

fn tombstones(object: &Object) -> impl Iterator<Item = &Tombstone> {
    object.versions.iter().filter_map(|version| match &version.content {
        Content::Deleted(tombstone) => Some(tombstone),
        _ => None,
    })
}

/// Whether a total includes the increment `dot`, and no delete has seen that increment.
fn counts_increment(object: &Object, dot: Dot) -> bool {
    let is_its_total = |version: &&Version| match version.content {
        Content::Total { since, .. } => {
            version.dot.actor == dot.actor && (since..=version.dot.counter).contains(&dot.counter)
        }
        _ => false,
    };
    let Some(total) = object.versions.iter().find(is_its_total) else { return false };
    last_deleted_part(object, total).is_none_or(|(last_deleted, _)| last_deleted < dot)
}

/// The cancelled copies that the totals still include.
fn cancelled_copies(object: &Object) -> BTreeMap<Dot, i128> {
    let listed = tombstones(object).flat_map(|tombstone| &tombstone.cancelled);
    listed.copied().filter(|(dot, _)| counts_increment(object, *dot)).collect()
}

/// Cancels one of each two copies of an increment. If a delete has seen one copy, it cancels the other. Returns the
/// tombstone that replaces the earlier lists of cancelled copies, or `None` if nothing changes.
pub(in crate::leaderless) fn cancel(
    object: &mut Object,
    floor: &VersionVector,
    duplicates: &[DuplicateIncrement],
) -> Option<Tombstone> {
    // Choose the copy to cancel. A copy that no total counts needs no entry.
    let mut cancelled = cancelled_copies(object);
    let before = cancelled.len();
    for duplicate in duplicates {
        let (higher_dot, _) = duplicate.higher;
        let has_arrived = object.context.covers(higher_dot) || floor.covers(higher_dot);
        let is_higher_deleted = has_arrived && !counts_increment(object, higher_dot);
        let (dot, amount) = if is_higher_deleted { duplicate.lower } else { duplicate.higher };
        if counts_increment(object, dot) {
            cancelled.insert(dot, amount);
        }
    }
    if cancelled.len() == before {
        return None;
    }

    // The new list contains all earlier entries that still matter, so it replaces the earlier lists.
    object.versions.retain(|version| match &version.content {
        Content::Deleted(tombstone) => tombstone.cancelled.is_empty(),
        _ => true,
    });
    Some(Tombstone { cancelled: cancelled.into_iter().collect(), ..Tombstone::default() })
}

fn retired_totals(object: &Object) -> impl Iterator<Item = RetiredTotal<'_>> {
    object.versions.iter().filter_map(|version| match version.content {
        Content::RetiredTotal { total, below } => Some(RetiredTotal { version, below, total }),
        _ => None,
    })
}

/// The earlier state of an actor's total that a delete has seen.
fn deleted_part(tombstone: &Tombstone, version: &Version) -> Option<(Dot, i128)> {
    let Content::Total { since, .. } = version.content else {
        return None;
    };
    tombstone.totals.iter().copied().find(|(dot, _)| dot.actor == version.dot.actor && dot.counter >= since)
}

/// The latest such state among all deletes.
fn last_deleted_part(object: &Object, version: &Version) -> Option<(Dot, i128)> {
    tombstones(object).filter_map(|tombstone| deleted_part(tombstone, version)).max()
}

/// Whether the counter's value depends on the tombstone.
pub(in crate::leaderless) fn needs_tombstone(object: &Object, tombstone: &Tombstone) -> bool {
    object.versions.iter().any(|version| deleted_part(tombstone, version).is_some())
        || retired_totals(object).any(|retired| retired.below <= tombstone.below)
        || tombstone.cancelled.iter().any(|(dot, _)| counts_increment(object, *dot))
}

/// Removes the total of the dot's actor. Returns the new total, which the caller adds under `dot`.
pub(in crate::leaderless) fn increment(object: &mut Object, dot: Dot, by: i64) -> Content {
    let mut sum = i128::from(by);
    let mut first = dot.counter;
    object.versions.retain(|version| match version.content {
        Content::Total { total, since } if version.dot.actor == dot.actor => {
            sum = sum.saturating_add(total);
            first = since;
            false
        }
        _ => true,
    });
    Content::Total { total: sum, since: first }
}

/// Removes all versions, and returns the tombstone. `retired` comes from the replica's clock. No total of an actor
/// below `forgotten` can arrive any more.
pub(in crate::leaderless) fn delete(object: &mut Object, retired: DataId, forgotten: DataId) -> Tombstone {
    let below = tombstones(object).fold(retired, |below, tombstone| below.max(tombstone.below));
    let mut totals = Vec::new();
    for version in object.versions.drain(..) {
        match version.content {
            Content::Total { total, .. } => totals.push((version.dot, total)),
            Content::Deleted(tombstone) => totals.extend(tombstone.totals),
            _ => {}
        }
    }

    // The tombstone needs only the latest total of each actor.
    totals.retain(|(dot, _)| dot.actor >= forgotten);
    totals.sort_unstable_by_key(|(dot, _)| std::cmp::Reverse(*dot));
    totals.dedup_by_key(|(dot, _)| dot.actor);
    Tombstone { totals, below, cancelled: Vec::new() }
}

/// Removes the totals of the actors below `below` if there are several, and returns their sum.
///
/// Every replica must have retired these actors, and this replica must have all deletes from before that. A concurrent
/// delete has then seen all of these totals, so it cancels the whole sum.
pub(in crate::leaderless) fn combine_retired(object: &mut Object, below: DataId) -> Option<Content> {
    let is_old = |version: &Version| match version.content {
        Content::Total { .. } => version.dot.actor < below,
        Content::RetiredTotal { .. } => true,
        _ => false,
    };

    // Do nothing if a delete or an earlier sum already covers these actors, or if there is nothing to combine.
    let is_overtaken = tombstones(object).any(|tombstone| tombstone.below >= below)
        || retired_totals(object).any(|retired| retired.below >= below);
    if is_overtaken || object.versions.iter().filter(|version| is_old(version)).count() < 2 {
        return None;
    }

    let old_summands = summands(object).filter(|(version, _)| is_old(version));
    let total = old_summands.map(|(_, part)| part).reduce(i128::saturating_add)?;
    object.versions.retain(|version| !is_old(version));
    Some(Content::RetiredTotal { total, below })
}
