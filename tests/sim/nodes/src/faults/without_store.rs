//! Runs in which one node loses its connection to the metadata store for good.
//!
//! The fault outlasts all others, so every check of progress must pass while it lasts. The cluster map changes about
//! once per second during the faults. A node that finds no route to the store starts from its last map, or without a
//! map if its disk is empty.
//!
//! **Real code:** what a node does with an old map, without a map, and with a late disk version. **Simulated:** the
//! relay and the exchange of copies (`control/metadata/src/peers`), with their real delays.

use crate::checks::disks::hard_state;
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_cluster::ClusterMap;
use fulcrum_node::event::Event;
use fulcrum_types::{Fsync, NodeId};
use std::collections::BTreeMap;

const ROUND_EVERY: Time = 500 * MS;
/// Time until a node notices that its connection hangs, and selects a relay.
pub(crate) const RELAY_AFTER: Time = 3 * SEC;

/// The state of the fault.
#[derive(Debug, Default)]
pub(crate) struct WithoutStore {
    /// The node without a connection, and since when it has been looking for a relay.
    affected: Option<(NodeId, Time)>,
    /// The nodes that have not reached the store since their start, and whether each has a map.
    unchecked: BTreeMap<NodeId, bool>,
}

impl WithoutStore {
    pub(crate) fn is_unchecked(&self, node: NodeId) -> bool {
        self.unchecked.contains_key(&node)
    }
}

impl World {
    pub(crate) fn begin_store_loss(&mut self) {
        if self.plan.has(Feature::StoreLoss) {
            let at = self.fault_rng.range(SEC, 4 * SEC);
            self.queue.at(at, SimulationEvent::LoseStore);
        }
    }

    pub(crate) fn lose_store(&mut self) {
        let node = self.draw_target();
        self.record
            .event(self.now, &[node.0], || format!("{node} loses its connection to the metadata store for good"));
        self.without_store.affected = Some((node, self.now));
        self.share_metadata();
    }

    /// Runs one round of the relay and of the exchange of copies. Sometimes changes the map.
    pub(crate) fn share_metadata(&mut self) {
        let has_relays = self.plan.has_relays;
        let has_relay = |(node, since): &(NodeId, Time)| {
            let mut others = self.plan.nodes.iter().filter(|other| *other != node);
            let helps = |other: &NodeId| {
                self.can_exchange(Endpoint::Node(*node), Endpoint::Node(*other)) && self.has_route_to_store(*other)
            };
            has_relays && self.now >= since + RELAY_AFTER && others.any(helps)
        };
        let affected = self.without_store.affected.filter(|affected| !has_relay(affected));
        self.network.without_store = affected.map(|(node, _)| node);
        for (node, has_map) in self.without_store.unchecked.clone() {
            if self.hosts[&node].node.is_some() && self.has_route_to_store(node) {
                self.open_store(node, has_map);
            }
        }
        if has_relays {
            self.exchange_maps();
        }
        if self.injects_faults && self.now >= self.metadata.outage_until && self.fault_rng.percent(50) {
            self.store_map(ClusterMap::clone(&self.plan.map), || "an unrelated change".into());
        }
        self.queue.at(self.now + ROUND_EVERY, SimulationEvent::ShareMetadata);
    }

    fn has_route_to_store(&self, node: NodeId) -> bool {
        !self.metadata.is_down(self.now) && self.network.connects(Endpoint::Node(node), Endpoint::Metadata)
    }

    /// Whether two processes can exchange copies. Only nodes serve the exchange.
    pub(crate) fn can_exchange(&self, one: Endpoint, other: Endpoint) -> bool {
        let has_copy = |process| match process {
            Endpoint::Node(node) => {
                self.hosts[&node].node.is_some() && self.without_store.unchecked.get(&node) != Some(&false)
            }
            _ => true,
        };
        let has_node = matches!((one, other), (Endpoint::Node(_), _) | (_, Endpoint::Node(_)));
        has_node && has_copy(one) && has_copy(other) && self.network.connects(one, other)
    }

    /// Passes the disk version and the first map to a node that has just started.
    pub(crate) fn give_first_metadata(&mut self, node: NodeId) {
        let Some((affected, since)) = &mut self.without_store.affected else {
            return self.open_store(node, false);
        };
        if *affected == node {
            *since = self.now;
            self.network.without_store = Some(node);
        }
        let is_affected = *affected == node;
        if self.has_route_to_store(node) {
            return self.open_store(node, false);
        }
        let disk = &self.hosts[&node].disk;
        let is_on_disk = |group| hard_state(disk, group).is_ok_and(|found| found.is_some());
        let has_copy = self.groups_on(node).into_iter().any(is_on_disk);
        self.without_store.unchecked.insert(node, has_copy);
        if has_copy {
            self.record.count(Situation::StartWithoutStore);
            self.deliver(node, Event::DiskVersionUnknown);
            let map = self.map_on_disk(node);
            self.deliver(node, Event::Map(map));
        } else if is_affected {
            // A node with an empty disk knows no relay, so an operator must repair its connection.
            self.queue.at(self.now + RELAY_AFTER, SimulationEvent::RegainStore);
        }
    }

    pub(crate) fn regain_store(&mut self) {
        self.without_store.affected = None;
    }

    fn open_store(&mut self, node: NodeId, has_map: bool) {
        self.without_store.unchecked.remove(&node);
        let recorded = self.hosts[&node].disk_version;
        self.deliver(node, Event::DiskVersion { recorded });
        if !has_map {
            let map = self.first_map(node);
            self.deliver(node, Event::Map(map));
        }
    }

    /// Runs until every node has a map. A node with an empty disk has no copy, so it needs the store once.
    pub(crate) fn await_first_maps(&mut self) {
        if !self.plan.has(Feature::StoreLoss) {
            return;
        }
        self.wait("progress (a map at every node)", self.now + self.plan.recovery_limit, |world| {
            let all_run = world.hosts.values().all(|host| host.node.is_some());
            all_run && world.without_store.unchecked.values().all(|has_map| *has_map)
        });
    }

    /// Cuts the power of all nodes, if the run has this fault and syncs all writes. Returns whether it did.
    pub(crate) fn cut_power_without_store(&mut self) -> bool {
        let is_possible = self.without_store.affected.is_some() && self.plan.fsync == Fsync::Always;
        for node in self.plan.nodes.clone().into_iter().filter(|_| is_possible) {
            let lasts = self.fault_rng.range(MS, SEC);
            self.power_off(node, lasts);
        }
        is_possible
    }
}
