//! Requests and responses between nodes and the metadata store.

use super::leaderless;
use super::metadata::RequestDelivery;
use super::mode_changes::{CANCELLED_BY_VOTER, LEFT_VOTES};
use super::network::Endpoint;
use super::time::MS;
use super::world::{SimulationEvent, Swap, World};
use crate::invariants::configurations;
use fulcrum_node::event::Event;
use fulcrum_replication::{CasId, CasOutcome};
use fulcrum_types::{BootId, ConfigVersion, GroupConfiguration, GroupId, NodeId};

impl World {
    /// Sends a node's compare-and-swap to the store. The delay and any message loss are chosen at send time.
    pub(super) fn send_swap(
        &mut self,
        by: NodeId,
        group: GroupId,
        attempt: CasId,
        expected: ConfigVersion,
        proposal: GroupConfiguration,
    ) {
        let boot = self.hosts[&by].boot;
        let passage = self.passage(Endpoint::Node(by), self.connection(by));
        self.record.event(self.now, &[30, by.0, group.0, attempt.0, expected.0], || {
            format!("{by} proposes to change {group} from {expected} to {proposal:?}: {passage:?}")
        });
        if let Some(at) = passage.lands {
            let answer_at = passage.answered.then_some(passage.ends);
            let swap = Swap { by, boot, group, attempt, expected, proposal, answer_at };
            self.queue.at(at, SimulationEvent::Swap(Box::new(swap)));
        }
        if !passage.answered {
            self.record.reached("compare-and-swap with an unknown outcome");
            let outcome = CasOutcome::Unknown;
            self.queue.at(passage.ends, SimulationEvent::Swapped { node: by, boot, group, attempt, outcome });
        }
    }

    /// Executes a compare-and-swap that reached the store.
    pub(super) fn swap(&mut self, swap: Swap) {
        let Swap { by, boot, group, attempt, expected, proposal, answer_at } = swap;
        if self.hosts[&by].is_void(boot) {
            return;
        }
        let swapped = self.metadata.compare_and_swap(self.now, by, group, expected, proposal);
        let (won, version) = match &swapped {
            Ok(change) => (true, change.after.version),
            Err(current) => (false, current.version),
        };
        self.record.event(self.now, &[31, by.0, group.0, attempt.0, u64::from(won), version.0], || match &swapped {
            Ok(change) => format!("{by} has changed {group}: {:?}", change.after),
            Err(_) => format!("{by} cannot change {group}, which already has {version}"),
        });
        let outcome = match swapped {
            Err(current) => CasOutcome::Lost(current),
            Ok(change) => {
                let verdict = if self.plan.mode_of(group).is_ordered() {
                    configurations::check(&change)
                } else {
                    leaderless::replicas::check_change(&change)
                };
                self.must("configurations", verdict);
                if answer_at.is_none() {
                    self.record.reached("compare-and-swap applied without a response");
                }
                self.note_change(&change.before, &change.after);
                self.announce_to(change.after.replicas.clone(), group, &change.after);
                let after = change.after.clone();
                self.changes.push(change);
                CasOutcome::Won(after)
            }
        };
        if let Some(at) = answer_at {
            self.queue.at(at, SimulationEvent::Swapped { node: by, boot, group, attempt, outcome });
        }
    }

    fn note_change(&mut self, before: &GroupConfiguration, after: &GroupConfiguration) {
        self.record.reached(if before.in_sync.is_empty() {
            "first start"
        } else if before.is_voting() && after.has_left_votes() {
            LEFT_VOTES
        } else if after.leaving_votes {
            CANCELLED_BY_VOTER
        } else if after.is_voting() {
            "configuration of a voting group recorded"
        } else if after.primary.is_none() {
            "admission"
        } else if after.epoch > before.epoch {
            "promotion"
        } else if after.in_sync.len() > before.in_sync.len() {
            "admission"
        } else {
            "eviction"
        });
    }

    /// Sends a changed configuration to these nodes as a watch event. Each event has its own delay.
    pub(super) fn announce_to(&mut self, nodes: Vec<NodeId>, group: GroupId, configuration: &GroupConfiguration) {
        for node in nodes {
            let boot = self.hosts[&node].boot;
            let (first, second) = self
                .metadata
                .watch_arrivals(self.now + self.network.zones.delay(Endpoint::Metadata, Endpoint::Node(node)));
            for at in [Some(first), second].into_iter().flatten() {
                self.queue.at(at, SimulationEvent::Configuration(node, boot, group, configuration.clone()));
            }
        }
    }

    /// Delivers the result of a compare-and-swap, if the requesting incarnation of the node still runs.
    pub(super) fn swapped(&mut self, node: NodeId, boot: BootId, group: GroupId, attempt: CasId, outcome: CasOutcome) {
        if self.hosts[&node].is_running(boot) {
            self.deliver(node, Event::CasOutcome { group, attempt, outcome });
        }
    }

    /// Reads a configuration for a node. A failed read is repeated, as in the real event loop.
    pub(super) fn look_up(&mut self, node: NodeId, boot: BootId, group: GroupId) {
        if !self.hosts[&node].is_running(boot) {
            return;
        }
        let passage = self.passage(Endpoint::Node(node), self.connection(node));
        if passage.answered {
            let configuration = self.metadata.read(group).clone();
            self.queue.at(passage.ends, SimulationEvent::Configuration(node, boot, group, configuration));
        } else {
            self.queue.at(passage.ends, SimulationEvent::Lookup(node, boot, group));
        }
    }

    /// Delivers a configuration to a node. While the node cannot receive from the store, the delivery is retried every
    /// 50 ms, like a watch that reconnects.
    pub(super) fn configuration(
        &mut self,
        node: NodeId,
        boot: BootId,
        group: GroupId,
        configuration: GroupConfiguration,
    ) {
        if !self.hosts[&node].is_running(boot) {
            return;
        }
        if !self.connection(node).1 {
            let at = self.now + 50 * MS;
            return self.queue.at(at, SimulationEvent::Configuration(node, boot, group, configuration));
        }
        self.record.event(self.now, &[32, node.0, group.0, configuration.version.0], || {
            format!("{node} learns that {group} has {}", configuration.version)
        });
        self.deliver(node, Event::Configuration { group, configuration });
    }

    /// Answers a query about whether another node has a lease. In the simulation, a node loses its lease as soon as it
    /// is down.
    pub(super) fn check_lease(&mut self, node: NodeId, group: GroupId, of: NodeId) {
        let (reaches, hears) = self.connection(node);
        let answered = reaches && hears && self.now >= self.metadata.outage_until;
        if answered && self.hosts.get(&of).is_some_and(|host| host.node.is_none()) {
            self.deliver(node, Event::LeaseGone { group, node: of });
        }
    }

    /// Chooses the delivery of a request to the store.
    pub(super) fn passage(&mut self, from: Endpoint, (reaches, hears): (bool, bool)) -> RequestDelivery {
        let zones = &self.network.zones;
        let (there, back) = (zones.delay(from, Endpoint::Metadata), zones.delay(Endpoint::Metadata, from));
        self.metadata.passage(self.now, reaches, hears).delayed(there, back)
    }

    /// Returns whether a node can send to the store, and whether it can receive from it.
    fn connection(&self, node: NodeId) -> (bool, bool) {
        if self.metadata.is_away || self.without_store.is_unchecked(node) {
            return (false, false);
        }
        let (node, store) = (Endpoint::Node(node), Endpoint::Metadata);
        (!self.network.is_partitioned(node, store), !self.network.is_partitioned(store, node))
    }
}
