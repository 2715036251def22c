//! Counters. Each actor keeps its own total as one version, and a read adds the totals up.
//!
//! A delete records the totals that it has seen. If an actor has incremented concurrently, its new total survives, and
//! reads subtract the recorded one. A delete therefore removes exactly the increments that it has seen.
//!
//! One version replaces the totals of retired actors. Several replicas may write it concurrently, so only one counts.

use super::object::{Content, Imported, Object, Tombstone, Version};
use fulcrum_types::{DataId, Dot, Sibling};

/// Parses a counter's value.
pub(super) fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Whether the counter has a value.
pub(super) fn exists(object: &Object) -> bool {
    object.stored_values().next().is_some() || parts(object).next().is_some()
}

/// The value that a read returns. `put` is the initial value that a restore or a slot move has written. Concurrent
/// increments can exceed the range of `i64`, and the value then stays at the limit.
pub(super) fn visible(object: &Object, put: Option<Imported>) -> Option<Imported> {
    if parts(object).next().is_none() {
        return put;
    }
    let initial = put.and_then(|put| parse(&put.sibling.value)).unwrap_or(0);
    let sum = parts(object).fold(i128::from(initial), |sum, (_, part)| sum.saturating_add(part));
    let sibling = Sibling {
        value: sum.clamp(i64::MIN.into(), i64::MAX.into()).to_string().into(),
        written_at_ms: object.newest_ms(),
        expires_at_ms: 0,
    };
    Some(Imported {
        sibling,
        origin: None,
        request: None,
    })
}

/// The versions that count, each with what it adds.
fn parts(object: &Object) -> impl Iterator<Item = (&Version, i128)> {
    let totals = object.versions.iter().filter_map(|version| {
        let Content::Total { total, .. } = version.content else {
            return None;
        };
        let deleted = tombstones(object).filter_map(|tombstone| deleted_part(tombstone, version));
        Some((version, total.saturating_sub(deleted.max().map_or(0, |(_, part)| part))))
    });
    let newest = retired_totals(object).max_by_key(|(version, below, _)| (*below, version.dot));
    let counted = newest.filter(|(_, below, _)| tombstones(object).all(|tombstone| tombstone.below < *below));
    totals.chain(counted.map(|(version, _, total)| (version, total)))
}

fn tombstones(object: &Object) -> impl Iterator<Item = &Tombstone> {
    object.versions.iter().filter_map(|version| match &version.content {
        Content::Deleted(tombstone) => Some(tombstone),
        _ => None,
    })
}

fn retired_totals(object: &Object) -> impl Iterator<Item = (&Version, DataId, i128)> {
    object.versions.iter().filter_map(|version| match version.content {
        Content::RetiredTotal { total, below } => Some((version, below, total)),
        _ => None,
    })
}

/// The earlier state of an actor's total that a delete has seen.
fn deleted_part(tombstone: &Tombstone, version: &Version) -> Option<(Dot, i128)> {
    let Content::Total { since, .. } = version.content else {
        return None;
    };
    let mut totals = tombstone.totals.iter().copied();
    totals.find(|(dot, _)| dot.actor == version.dot.actor && dot.counter >= since)
}

/// Whether the counter's value depends on the tombstone.
pub(super) fn needs(object: &Object, tombstone: &Tombstone) -> bool {
    let mut versions = object.versions.iter();
    versions.any(|version| deleted_part(tombstone, version).is_some())
        || retired_totals(object).any(|(_, below, _)| below <= tombstone.below)
}

/// Removes the total of the dot's actor. Returns the new total, which the caller adds under `dot`.
pub(super) fn increment(object: &mut Object, dot: Dot, by: i64) -> Content {
    let (mut sum, mut first) = (i128::from(by), dot.counter);
    object.versions.retain(|version| match version.content {
        Content::Total { total, since } if version.dot.actor == dot.actor => {
            (sum, first) = (sum.saturating_add(total), since);
            false
        }
        _ => true,
    });
    Content::Total {
        total: sum,
        since: first,
    }
}

/// Removes all versions, and returns the tombstone. `retired` comes from the replica's clock. No total of an actor
/// below `forgotten` can arrive any more.
pub(super) fn delete(object: &mut Object, retired: DataId, forgotten: DataId) -> Tombstone {
    let below = tombstones(object).fold(retired, |below, tombstone| below.max(tombstone.below));
    let mut totals = Vec::new();
    for version in object.versions.drain(..) {
        match version.content {
            Content::Total { total, .. } => totals.push((version.dot, total)),
            Content::Deleted(tombstone) => totals.extend(tombstone.totals),
            _ => {}
        }
    }
    totals.retain(|(dot, _)| dot.actor >= forgotten);
    totals.sort_unstable_by_key(|(dot, _)| std::cmp::Reverse(*dot));
    totals.dedup_by_key(|(dot, _)| dot.actor);
    Tombstone { totals, below }
}

/// Removes the totals of the actors below `below` if there are several, and returns their sum.
///
/// Every replica must have retired these actors, and this replica must have all deletes from before that. A concurrent
/// delete has then seen all of these totals, so it cancels the whole sum.
pub(super) fn combine_retired(object: &mut Object, below: DataId) -> Option<Content> {
    let is_old = |version: &Version| match version.content {
        Content::Total { .. } => version.dot.actor < below,
        Content::RetiredTotal { .. } => true,
        _ => false,
    };
    let is_overtaken = tombstones(object).any(|tombstone| tombstone.below >= below)
        || retired_totals(object).any(|(_, other, _)| other >= below);
    if is_overtaken || object.versions.iter().filter(|version| is_old(version)).count() < 2 {
        return None;
    }
    let old_parts = parts(object).filter(|(version, _)| is_old(version));
    let total = old_parts.map(|(_, part)| part).reduce(i128::saturating_add)?;
    object.versions.retain(|version| !is_old(version));
    Some(Content::RetiredTotal { total, below })
}
