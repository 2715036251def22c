//! Faults of the network: partitions, storms and delays.

use super::{Fault, FaultEnd};
use crate::environment::network::{Endpoint, Quality, ZONES};
use crate::environment::time::{MS, SEC, Time};
use crate::world::{SimulationEvent, World};
use fulcrum_types::NodeId;

impl World {
    /// Cuts directed links and restores them later. In a quarter of the cases, the links are restored one by one
    /// ("swizzle", as in FoundationDB).
    pub(crate) fn partition(&mut self, links: Vec<(Endpoint, Endpoint)>, lasts: Time) {
        let closes_connections = self.fault_closes_connections();
        for (from, to) in &links {
            self.network.partition(*from, *to);
            if closes_connections {
                self.close_connection(*from, *to);
            }
        }

        if !self.fault_rng.percent(25) {
            return self.queue.at(self.now + lasts, SimulationEvent::EndFault(FaultEnd::Partition(links)));
        }
        for link in links {
            let at = self.now + self.fault_rng.range(lasts / 2, lasts);
            self.queue.at(at, SimulationEvent::EndFault(FaultEnd::Partition(vec![link])));
        }
    }

    /// Partitions a node from the other nodes. In some cases, also from its clients or the metadata store.
    pub(crate) fn isolate(&mut self, node: NodeId, lasts: Time) {
        self.record_fault(Fault::Isolate, || format!("{node} for {} ms", lasts / MS));
        let mut others = self.peers_of(node);
        if self.fault_rng.percent(30) {
            others.extend(self.callers());
        }
        if self.fault_rng.percent(30) {
            others.push(Endpoint::Metadata);
        }

        let own = Endpoint::Node(node);
        self.partition(others.into_iter().flat_map(|other| [(own, other), (other, own)]).collect(), lasts);
    }

    /// Returns the endpoints of all other nodes.
    pub(crate) fn peers_of(&self, node: NodeId) -> Vec<Endpoint> {
        self.plan.nodes.iter().copied().filter(|other| *other != node).map(Endpoint::Node).collect()
    }

    /// Returns the endpoints of all clients and coordinators.
    fn callers(&self) -> impl Iterator<Item = Endpoint> {
        let clients = self.sessions.len() + self.transactions.clients.len() + self.leaderless.clients();
        let coordinators = self.transactions.coordinators.len();
        (0..clients as u64).map(Endpoint::Client).chain((0..coordinators as u64).map(Endpoint::Coordinator))
    }

    fn nodes_and_callers(&self) -> Vec<Endpoint> {
        self.plan.nodes.iter().copied().map(Endpoint::Node).chain(self.callers()).collect()
    }

    pub(super) fn split(&mut self, lasts: Time) {
        let endpoints = self.nodes_and_callers();
        let sides: Vec<bool> = endpoints.iter().map(|_| self.fault_rng.percent(50)).collect();
        self.record_fault(Fault::Split, || format!("{sides:?} for {} ms", lasts / MS));
        self.partition(links_between_sides(&endpoints, &sides), lasts);
    }

    /// Crashes all nodes in the zone of `node`, or partitions that zone from the others.
    pub(super) fn lose_zone(&mut self, node: NodeId, lasts: Time) {
        let zones = self.network.zones;
        let zone = zones.zone_of(Endpoint::Node(node));
        let is_lost = |process: Endpoint| zones.zone_of(process) == zone;
        self.record_fault(Fault::LostZone, || format!("zone {zone} for {} ms", lasts / MS));

        if self.fault_rng.percent(50) {
            for node in self.plan.nodes.clone().into_iter().filter(|node| is_lost(Endpoint::Node(*node))) {
                self.crash(node, lasts);
            }
            return;
        }

        let mut endpoints = self.nodes_and_callers();
        endpoints.push(Endpoint::Metadata);
        let sides: Vec<bool> = endpoints.iter().copied().map(is_lost).collect();
        self.partition(links_between_sides(&endpoints, &sides), lasts);
    }

    pub(super) fn delay_one_way(&mut self, lasts: Time) {
        let from = self.fault_rng.index(ZONES);
        let to = (from + self.fault_rng.range(1, 2) as usize) % ZONES;
        let delay = self.fault_rng.skewed(50 * MS, 2 * SEC);
        self.network.zones.delays[from][to] += delay;

        let describe = || format!("{} ms from zone {from} to {to} for {} ms", delay / MS, lasts / MS);
        self.record_fault(Fault::OneWayDelay, describe);
        self.queue.at(self.now + lasts, SimulationEvent::EndFault(FaultEnd::OneWayDelay(from, to)));
    }

    pub(super) fn partition_one_way(&mut self, node: NodeId, lasts: Time) {
        let is_inbound = self.fault_rng.percent(50);
        let action = if is_inbound { "receives" } else { "sends" };
        self.record_fault(Fault::OneWay, || format!("{node} {action} nothing for {} ms", lasts / MS));

        let own = Endpoint::Node(node);
        let link_with = |other| if is_inbound { (other, own) } else { (own, other) };
        self.partition(self.peers_of(node).into_iter().map(link_with).collect(), lasts);
    }

    pub(super) fn partition_link(&mut self, node: NodeId, lasts: Time) {
        let other = self.fault_rng.one_of(&self.plan.nodes);
        if other == node {
            return;
        }

        self.record_fault(Fault::Link, || format!("{node} and {other} for {} ms", lasts / MS));
        let [one, other] = [node, other].map(Endpoint::Node);
        self.partition(vec![(one, other), (other, one)], lasts);
    }

    pub(super) fn partition_metadata(&mut self, node: NodeId, lasts: Time) {
        let outbound = (Endpoint::Node(node), Endpoint::Metadata);
        let inbound = (Endpoint::Metadata, Endpoint::Node(node));
        let links = match self.fault_rng.below(3) {
            0 => vec![outbound],
            1 => vec![inbound],
            _ => vec![outbound, inbound],
        };
        self.record_fault(Fault::MetadataPartition, || format!("{node} for {} ms", lasts / MS));
        self.partition(links, lasts);
    }

    pub(super) fn start_storm(&mut self, lasts: Time) {
        let usual = self.plan.quality;
        self.network.quality = Quality {
            loss_ppm: self.fault_rng.range(50_000, 500_000) as u32,
            duplicate_ppm: self.fault_rng.range(0, 300_000) as u32,
            straggler_ppm: self.fault_rng.range(0, 300_000) as u32,
            straggler_max: usual.straggler_max.max(SEC / 2),
            fifo: false,
            ..usual
        };
        self.record_fault(Fault::Storm, || format!("for {} ms", lasts / MS));
        self.queue.at(self.now + lasts, SimulationEvent::EndFault(FaultEnd::Storm));
    }
}

/// Returns the directed links between endpoints on different sides.
fn links_between_sides(endpoints: &[Endpoint], sides: &[bool]) -> Vec<(Endpoint, Endpoint)> {
    let count = endpoints.len();
    let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
    pairs.filter(|(from, to)| sides[*from] != sides[*to]).map(|(from, to)| (endpoints[from], endpoints[to])).collect()
}
