//! The relays of a node whose links stay cut. A relay is a third node that both ends reach in both directions.
//!
//! The simulation replaces the probes that select a relay by their usual delay. Only runs with splits relay calls
//! to the metadata store, because the protocol cores must not depend on that.

use super::LastingFault;
use crate::environment::network::Endpoint;
use crate::faults::without_store::RELAY_AFTER;
use crate::world::World;
use fulcrum_types::NodeId;

impl World {
    /// Returns the process from which a call or its response reaches `to`: a relay, or else the sender.
    pub(crate) fn last_hop(&self, from: Endpoint, to: Endpoint) -> Endpoint {
        if self.lasting_faults.is_empty() || self.network.connects(from, to) {
            return from;
        }
        self.relay_between(from, to).unwrap_or(from)
    }

    /// Restores the route to the metadata store of each node that has found a relay.
    pub(super) fn relay_store_calls(&mut self) {
        if self.plan.splits.is_none() {
            return;
        }

        for node in self.lasting_faults.keys().copied().collect::<Vec<_>>() {
            let own = Endpoint::Node(node);
            if self.relay_between(own, Endpoint::Metadata).is_some() {
                let links = [(own, Endpoint::Metadata), (Endpoint::Metadata, own)];
                self.network.severed.retain(|(_, link)| !links.contains(link));
            }
        }
    }

    /// The faulty primaries that splits or transactions need, but that have no route to their partners.
    pub(super) fn unreachable_primaries(&self) -> Vec<NodeId> {
        if self.plan.splits.is_none() && self.plan.transactions.is_none() {
            return Vec::new();
        }

        // A group must replace a primary that does not serve.
        let serves =
            |group, node| self.status(group, node).is_some_and(|status| status.ready && status.lease_left.is_some());
        let mut primaries = self.primaries();
        primaries.retain(|group, node| serves(*group, *node));
        let mut partners: Vec<Endpoint> = primaries.values().map(|node| Endpoint::Node(*node)).collect();
        if self.plan.splits.is_some() {
            partners.push(Endpoint::Metadata);
        }

        let has_route = |one, other| self.network.connects(one, other) || self.relay_between(one, other).is_some();
        let is_unreachable = |node: &NodeId| !partners.iter().all(|partner| has_route(Endpoint::Node(*node), *partner));
        primaries.into_values().filter(is_unreachable).collect()
    }

    fn relay_between(&self, one: Endpoint, other: Endpoint) -> Option<Endpoint> {
        if self.now < self.lasting_faults_since + RELAY_AFTER {
            return None;
        }

        let running = self.hosts.values().filter(|host| host.node.is_some());
        let mut candidates = running.filter(|host| other != Endpoint::Metadata || self.has_own_store_route(host.id));
        let is_between = |relay| self.network.connects(one, relay) && self.network.connects(relay, other);
        candidates.find(|host| is_between(Endpoint::Node(host.id))).map(|host| Endpoint::Node(host.id))
    }

    /// Whether a node reaches the metadata store without a relay. Only such a node can be one.
    fn has_own_store_route(&self, node: NodeId) -> bool {
        let Some(LastingFault::CutLinks(links)) = self.lasting_faults.get(&node) else { return true };
        !links.iter().any(|(from, to)| [from, to].contains(&&Endpoint::Metadata))
    }
}
