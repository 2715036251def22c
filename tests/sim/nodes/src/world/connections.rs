//! Closed connections. A node notices them when a peer's process is killed, or when a firewall rejects its packets.
//!
//! A node cannot tell these causes apart, and behind a firewall the peer keeps serving its clients. The other crashes
//! and partitions are silent, like a machine without power or a network that drops packets.

use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time};
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_node::event::Event;
use fulcrum_types::NodeId;

/// The first and the longest pause between two attempts to connect, as in the node's transport.
const PAUSE_FIRST: Time = 20 * MS;
const PAUSE_MAX: Time = SEC;

/// An attempt of a node to open a closed connection again.
#[derive(Clone, Copy, Debug)]
pub struct Reconnect {
    from: NodeId,
    to: NodeId,
    /// The pause before the next attempt.
    pause: Time,
}

impl World {
    /// Returns whether a fault closes connections. Leaderless replicas ignore closed connections.
    pub(crate) fn fault_closes_connections(&mut self) -> bool {
        self.plan.leaderless.is_none() && self.rng.percent(60)
    }

    /// Closes the connections of all nodes to `to`, which has stopped.
    pub fn close_connections_to(&mut self, to: NodeId) {
        for from in self.plan.nodes.clone() {
            self.close_connection(Endpoint::Node(from), Endpoint::Node(to));
        }
    }

    /// Closes a connection, if it is one between two nodes.
    pub(crate) fn close_connection(&mut self, one: Endpoint, other: Endpoint) {
        let (Endpoint::Node(from), Endpoint::Node(to)) = (one, other) else { return };
        // The node learns of the closed connection, and needs a round trip for its first attempt.
        let travel = 2 * self.network.zones.delay(other, one) + self.network.zones.delay(one, other);
        let at = self.now + travel + self.rng.skewed(MS, 10 * MS);
        self.queue.at(at, SimulationEvent::Reconnect(Reconnect { from, to, pause: PAUSE_FIRST }));
    }

    /// Reports a failed attempt to its node, and schedules the next one.
    pub(crate) fn reconnect(&mut self, attempt: Reconnect) {
        let Reconnect { from, to, pause } = attempt;
        let is_alive = self.hosts[&to].node.is_some();
        let connects = is_alive && !self.network.is_partitioned(Endpoint::Node(from), Endpoint::Node(to));
        if connects || self.hosts[&from].node.is_none() {
            return;
        }
        self.record.count(if is_alive { Situation::ConnectionToLiveNodeClosed } else { Situation::ConnectionRefused });
        self.deliver(from, Event::Disconnected { node: to });
        let next = Reconnect { pause: (2 * pause).min(PAUSE_MAX), ..attempt };
        self.queue.at(self.now + pause, SimulationEvent::Reconnect(next));
    }
}
