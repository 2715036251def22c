//! How far each node is from this process, and which replicas count as nearest.

use fulcrum_cluster::map::ClusterMap;
use fulcrum_types::NodeId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A round-trip time is the shortest of this many measurements. Longer ones include time in queues.
const SAMPLES_KEPT: usize = 8;
/// A round-trip time is unknown until it has this many measurements. The first one includes the time to connect.
const SAMPLES_NEEDED: usize = 4;
/// Two round-trip times count as equal if they differ by at most this time, or by a fifth of the shorter one.
const TOLERANCE: Duration = Duration::from_millis(5);

/// The zone of this process, and its round-trip times to the nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct Distances {
    zone: Option<String>,
    nodes: BTreeMap<NodeId, RoundTrips>,
}

#[derive(Clone, Debug, Default)]
struct RoundTrips {
    /// The latest measurements, newest first.
    samples: VecDeque<Duration>,
    shortest: Duration,
}

impl Distances {
    /// Sets the zone of this process. An empty name means no zone.
    pub(super) fn set_zone(&mut self, zone: Option<String>) {
        self.zone = zone.filter(|zone| !zone.is_empty());
    }

    /// Records a measurement. Returns the shortest of the node's recent ones.
    pub(super) fn measure(&mut self, node: NodeId, sample: Duration) -> Duration {
        let known = self.nodes.entry(node).or_default();
        known.samples.push_front(sample);
        known.samples.truncate(SAMPLES_KEPT);
        known.shortest = known.samples.iter().copied().fold(sample, Duration::min);
        known.shortest
    }

    pub(super) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        let known = self.nodes.get(&node)?;
        if known.samples.len() < SAMPLES_NEEDED {
            return None;
        }
        Some(known.shortest)
    }

    pub(super) fn keep_nodes_of(&mut self, map: &ClusterMap) {
        self.nodes.retain(|node, _| map.nodes().contains_key(node));
    }

    /// Whether this process has a zone, and the node is not in it.
    pub(super) fn is_outside_zone(&self, map: &ClusterMap, node: NodeId) -> bool {
        self.zone.is_some() && map.zone(node) != self.zone.as_deref()
    }

    /// Returns the nearest of the `replicas` that `is_able` accepts. The zone counts first, then the round-trip time.
    /// `rotation` selects among equally near replicas. A node with an unknown round-trip time counts as near.
    pub(super) fn nearest(
        &self,
        map: &ClusterMap,
        replicas: &[NodeId],
        rotation: u64,
        is_able: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        // Other zones are eligible only if the own zone has no able replica.
        let stays_in_zone = replicas.iter().any(|node| is_able(node) && !self.is_outside_zone(map, *node));
        let eligible = replicas.iter().copied().filter(|node| !stays_in_zone || !self.is_outside_zone(map, *node));

        let limit = self.near_limit(eligible.clone().filter(&is_able));
        let near = eligible.filter(|node| self.round_trip(*node).is_none_or(|time| time <= limit));
        rotate(near, rotation).find(&is_able)
    }

    /// Returns the longest round-trip time that counts as equal to the shortest one of `nodes`.
    fn near_limit(&self, nodes: impl Iterator<Item = NodeId>) -> Duration {
        match nodes.filter_map(|node| self.round_trip(node)).min() {
            Some(shortest) => shortest + TOLERANCE.max(shortest / 5),
            None => Duration::MAX,
        }
    }
}

/// Returns all `nodes`, beginning with the one that `rotation` selects.
pub(super) fn rotate(nodes: impl Iterator<Item = NodeId> + Clone, rotation: u64) -> impl Iterator<Item = NodeId> {
    let count = nodes.clone().count().max(1);
    let start = (rotation % count as u64) as usize;
    nodes.clone().skip(start).chain(nodes.take(start))
}
