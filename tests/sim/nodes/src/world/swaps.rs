//! Requests and responses between nodes and the metadata store.

use super::{SimulationEvent, Swap, World};
use crate::checks::invariants::configurations;
use crate::environment::metadata::{Change, RequestDelivery};
use crate::environment::network::Endpoint;
use crate::environment::time::MS;
use crate::run::situations::Situation;
use crate::workloads::leaderless;
use fulcrum_node::event::Event;
use fulcrum_replication::{CasId, CasOutcome};
use fulcrum_types::{BootId, ConfigVersion, GroupConfiguration, GroupId, NodeId};

impl World {
    /// Sends a node's compare-and-swap to the store. Its delays and losses are drawn now.
    pub(super) fn send_swap(
        &mut self,
        by: NodeId,
        group: GroupId,
        attempt: CasId,
        expected: ConfigVersion,
        proposal: GroupConfiguration,
    ) {
        let boot = self.hosts[&by].boot;
        let delivery = self.store_delivery(Endpoint::Node(by), self.store_connection(by));
        let delivery = self.metadata.time_out_swap(delivery);
        self.record.event(self.now, &[by.0, group.0, attempt.0, expected.0], || {
            format!("{by} proposes to change {group} from {expected} to {proposal:?}: {delivery:?}")
        });

        if let Some(at) = delivery.arrives_at {
            let response_at = delivery.is_answered.then_some(delivery.ends_at);
            let swap = Swap { by, boot, group, attempt, expected, proposal, response_at };
            self.queue.at(at, SimulationEvent::Swap(Box::new(swap)));
        }
        if !delivery.is_answered {
            self.record.count(Situation::SwapWithUnknownOutcome);
            let timeout = SimulationEvent::SwapOutcome(by, boot, group, attempt, CasOutcome::Unknown);
            self.queue.at(delivery.ends_at, timeout);
        }
    }

    /// Executes a compare-and-swap that has reached the store.
    pub(super) fn execute_swap(&mut self, swap: Swap) {
        let Swap { by, boot, group, attempt, expected, proposal, response_at } = swap;
        if self.hosts[&by].has_lost_disk_since(boot) {
            return;
        }

        let result = self.metadata.compare_and_swap(self.now, by, group, expected, proposal);
        let version = self.metadata.read(group).version;
        self.record.event(self.now, &[by.0, group.0, attempt.0, version.0], || match &result {
            Ok(change) => format!("{by} has changed {group}: {:?}", change.after),
            Err(_) => format!("{by} cannot change {group}, which already has {version}"),
        });

        let outcome = match result {
            Ok(change) => {
                self.on_configuration_change(&change);
                CasOutcome::Won(change.after)
            }
            Err(current) => CasOutcome::Lost(current),
        };
        match (response_at, outcome) {
            (Some(at), outcome) => self.queue.at(at, SimulationEvent::SwapOutcome(by, boot, group, attempt, outcome)),
            (None, CasOutcome::Won(_)) => self.record.count(Situation::SwapAppliedWithoutResponse),
            (None, _) => {}
        }
    }

    fn on_configuration_change(&mut self, change: &Change) {
        let verdict = if self.plan.mode_of(change.group).is_ordered() {
            configurations::check(change, self.former_replicas(change.group))
        } else {
            leaderless::replicas::check_change(change)
        };
        self.require("configurations", verdict);
        self.record.count(situation_of(change));
        self.probe_after_change(change);
        self.hide_next_epoch(change.group);
        self.announce_to(change.after.replicas.clone(), change.group, &change.after);
    }

    /// Sends a changed configuration to these nodes as a watch event. Each event has its own delay.
    pub(crate) fn announce_to(&mut self, nodes: Vec<NodeId>, group: GroupId, configuration: &GroupConfiguration) {
        for node in nodes {
            let boot = self.hosts[&node].boot;
            let distance = self.network.zones.delay(Endpoint::Metadata, Endpoint::Node(node));
            let (first, duplicate) = self.metadata.watch_arrivals(self.now + distance);
            for at in [first].into_iter().chain(duplicate) {
                self.queue.at(at, SimulationEvent::Configuration(node, boot, group, configuration.clone()));
            }
        }
    }

    pub(super) fn on_swap_outcome(&mut self, node: NodeId, group: GroupId, attempt: CasId, outcome: CasOutcome) {
        self.deliver(node, Event::CasOutcome { group, attempt, outcome });
    }

    /// Reads a configuration for a node. A failed read is repeated, as in the real event loop.
    pub(super) fn read_configuration(&mut self, node: NodeId, boot: BootId, group: GroupId) {
        if !self.hosts[&node].is_running(boot) {
            return;
        }

        let delivery = self.store_delivery(Endpoint::Node(node), self.store_connection(node));
        let event = if delivery.is_answered {
            SimulationEvent::Configuration(node, boot, group, self.metadata.read(group).clone())
        } else {
            SimulationEvent::ReadConfiguration(node, boot, group)
        };
        self.queue.at(delivery.ends_at, event);
    }

    /// Delivers a configuration to a node. While the node cannot receive from the store, the delivery is retried every
    /// 50 ms, like a watch that reconnects.
    pub(super) fn on_configuration(&mut self, node: NodeId, boot: BootId, group: GroupId, stored: GroupConfiguration) {
        if !self.hosts[&node].is_running(boot) {
            return;
        }
        let (_, can_receive) = self.store_connection(node);
        if !can_receive {
            return self.queue.at(self.now + 50 * MS, SimulationEvent::Configuration(node, boot, group, stored));
        }

        let describe = || format!("{node} learns that {group} has {}", stored.version);
        self.record.event(self.now, &[node.0, group.0, stored.version.0], describe);
        self.deliver(node, Event::Configuration { group, configuration: stored });
    }

    /// Tells `node` if `holder` has no node lease. In the simulation, a node loses its lease as soon as it is down.
    pub(super) fn read_node_lease(&mut self, node: NodeId, group: GroupId, holder: NodeId) {
        let is_answered = self.store_connection(node) == (true, true) && self.now >= self.metadata.outage_until;
        if is_answered && self.hosts.get(&holder).is_some_and(|host| host.node.is_none()) {
            self.deliver(node, Event::LeaseGone { group, node: holder });
        }
    }

    /// Draws the delivery of a request to the store.
    pub(crate) fn store_delivery(&mut self, from: Endpoint, (can_send, can_receive): (bool, bool)) -> RequestDelivery {
        let there = self.network.zones.delay(from, Endpoint::Metadata);
        let back = self.network.zones.delay(Endpoint::Metadata, from);
        self.metadata.draw_delivery(self.now, can_send, can_receive).delayed(there, back)
    }

    /// Returns whether a node can send to the store, and whether it can receive from it.
    pub(crate) fn store_connection(&self, node: NodeId) -> (bool, bool) {
        if self.metadata.is_unreachable || self.without_store.is_unchecked(node) {
            return (false, false);
        }
        let node = Endpoint::Node(node);
        (!self.network.is_partitioned(node, Endpoint::Metadata), !self.network.is_partitioned(Endpoint::Metadata, node))
    }
}

fn situation_of(Change { before, after, .. }: &Change) -> Situation {
    if before.in_sync.is_empty() {
        Situation::FirstStart
    } else if before.is_voting() && after.has_left_votes() {
        Situation::ChangedToSync
    } else if after.leaving_votes {
        Situation::ChangeToSyncCancelled
    } else if after.is_voting() {
        Situation::VotingConfigurationRecorded
    } else if after.primary.is_some() && after.epoch > before.epoch {
        Situation::Promotion
    } else if after.primary.is_none() || after.in_sync.len() > before.in_sync.len() {
        Situation::Admission
    } else {
        Situation::Eviction
    }
}
