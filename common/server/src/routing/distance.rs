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
    pub(super) zone: Option<String>,
    nodes: BTreeMap<NodeId, RoundTrips>,
}

#[derive(Clone, Debug, Default)]
struct RoundTrips {
    samples: VecDeque<Duration>,
    shortest: Duration,
}

impl Distances {
    /// Records a measurement. Returns the shortest of the node's recent ones.
    pub(super) fn measure(&mut self, node: NodeId, sample: Duration) -> Duration {
        let known = self.nodes.entry(node).or_default();
        known.samples.push_front(sample);
        known.samples.truncate(SAMPLES_KEPT);
        known.shortest = known.samples.iter().copied().fold(sample, Duration::min);
        known.shortest
    }

    pub(super) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.nodes.get(&node).filter(|known| known.samples.len() >= SAMPLES_NEEDED).map(|known| known.shortest)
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
        let able = || replicas.iter().copied().filter(&is_able);
        let stays_in_zone = able().any(|node| !self.is_outside_zone(map, node));
        let is_eligible = |node: &NodeId| !(stays_in_zone && self.is_outside_zone(map, *node));
        let shortest = able().filter(is_eligible).filter_map(|node| self.round_trip(node)).min();
        let limit = shortest.map_or(Duration::MAX, |shortest| shortest + TOLERANCE.max(shortest / 5));
        let is_near = |node: &NodeId| is_eligible(node) && self.round_trip(*node).is_none_or(|time| time <= limit);
        let near = || replicas.iter().copied().filter(is_near);
        let count = near().count();
        let start = usize::try_from(rotation % count.max(1) as u64).unwrap_or(0);
        near().skip(start).chain(near().take(start)).find(&is_able)
    }
}
