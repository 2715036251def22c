//! Chooses among replicas by their distance from this process.

use crate::view::ClusterView;
use fulcrum_types::NodeId;
use std::time::Duration;

/// Two round-trip times count as equal if they differ by at most this time, or by a fifth of the shorter one.
const TOLERANCE: Duration = Duration::from_millis(5);

/// Returns the nearest of the `replicas` that `is_able` accepts. The zone counts first, then the round-trip time.
/// `rotation` selects among equally near replicas. A node with an unknown round-trip time counts as near.
pub(crate) fn nearest(
    view: &impl ClusterView,
    replicas: &[NodeId],
    rotation: u64,
    is_able: impl Fn(&NodeId) -> bool,
) -> Option<NodeId> {
    // A replica on a full disk can be far behind, and a flapping one soon stalls again. Both come last.
    let has_alternative = replicas.iter().any(|node| is_able(node) && !view.is_avoided(*node));
    let replicas = replicas.iter().copied().filter(|node| !has_alternative || !view.is_avoided(*node));

    // Other zones are eligible only if the own zone has no able replica.
    let stays_in_zone = replicas.clone().any(|node| is_able(&node) && !view.is_outside_zone(node));
    let mut eligible = replicas.filter(|node| !stays_in_zone || !view.is_outside_zone(*node));

    let limit = near_limit(view, eligible.clone().filter(&is_able));
    let near = eligible.clone().filter(|node| view.round_trip(*node).is_none_or(|time| time <= limit));
    // A concurrent measurement can move the nearest replica beyond the limit.
    rotate(near, rotation).find(&is_able).or_else(|| eligible.find(&is_able))
}

/// Returns the longest round-trip time that counts as equal to the shortest one of `nodes`.
fn near_limit(view: &impl ClusterView, nodes: impl Iterator<Item = NodeId>) -> Duration {
    match nodes.filter_map(|node| view.round_trip(node)).min() {
        Some(shortest) => shortest + TOLERANCE.max(shortest / 5),
        None => Duration::MAX,
    }
}

/// Returns all `nodes`, beginning with the one that `rotation` selects.
pub fn rotate(nodes: impl Iterator<Item = NodeId> + Clone, rotation: u64) -> impl Iterator<Item = NodeId> {
    let count = nodes.clone().count().max(1);
    let start = (rotation % count as u64) as usize;
    nodes.clone().skip(start).chain(nodes.take(start))
}
