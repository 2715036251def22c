//! The simulated network between nodes, clients, coordinators and the metadata store. It can lose, duplicate, delay and
//! reorder messages, and interrupt each direction of a link.

use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time, US};
use fulcrum_types::NodeId;
use std::collections::BTreeMap;
use std::fmt;

/// A sender or receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Endpoint {
    /// A shard-node.
    Node(NodeId),
    /// A client, by number.
    Client(u64),
    /// The metadata store.
    Metadata,
    /// A coordinator, by number.
    Coordinator(u64),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Node(node) => write!(f, "{node}"),
            Endpoint::Client(number) => write!(f, "client {number}"),
            Endpoint::Metadata => f.write_str("metadata"),
            Endpoint::Coordinator(number) => write!(f, "coordinator {number}"),
        }
    }
}

/// Number of zones.
pub const ZONES: usize = 3;

/// The zones of all processes, and the delays between the zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Zones {
    /// The delay from one zone to another.
    pub delays: [[Time; ZONES]; ZONES],
    /// The zone of the metadata store.
    pub store: usize,
}

impl Zones {
    /// Returns the zone of a process. Processes of one kind take the zones in turn.
    #[must_use]
    pub fn zone_of(&self, process: Endpoint) -> usize {
        match process {
            Endpoint::Node(node) => node.0 as usize % ZONES,
            Endpoint::Client(number) | Endpoint::Coordinator(number) => number as usize % ZONES,
            Endpoint::Metadata => self.store,
        }
    }

    /// Returns the delay of a message, without jitter.
    #[must_use]
    pub fn delay(&self, from: Endpoint, to: Endpoint) -> Time {
        self.delays[self.zone_of(from)][self.zone_of(to)]
    }
}

/// Quality of the links.
#[derive(Clone, Copy, Debug)]
pub struct Quality {
    /// Lost messages per million.
    pub loss_ppm: u32,
    /// Duplicated messages per million.
    pub duplicate_ppm: u32,
    /// Stragglers per million messages. A straggler is delayed much longer than other messages.
    pub straggler_ppm: u32,
    /// Minimum delay.
    pub delay_min: Time,
    /// Usual maximum delay.
    pub delay_max: Time,
    /// Maximum additional delay of a straggler.
    pub straggler_max: Time,
    /// Whether messages on a link keep their order. If so, none is duplicated.
    pub fifo: bool,
}

impl Quality {
    /// A healthy network.
    pub const GOOD: Quality = Quality {
        loss_ppm: 0,
        duplicate_ppm: 0,
        straggler_ppm: 0,
        delay_min: 100 * US,
        delay_max: 2 * MS,
        straggler_max: 0,
        fifo: true,
    };
}

/// What happens to a message, with the arrival time of each copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The link is interrupted.
    Partitioned,
    /// The message is lost.
    Lost,
    /// The message arrives once.
    Once(Time),
    /// The message arrives twice.
    Twice(Time, Time),
}

/// All links.
#[derive(Debug)]
pub struct Network {
    rng: Rng,
    /// Current quality of the links.
    pub quality: Quality,
    /// Current delays between the zones. They are 0 in runs without distance.
    pub zones: Zones,
    /// Number of active interruptions for each direction of a link.
    partitions: BTreeMap<(Endpoint, Endpoint), u32>,
    /// A node that has no route to the metadata store, even after [`Self::heal`].
    pub without_store: Option<NodeId>,
    /// Directions of links that stay interrupted after [`Self::heal`], each with the node whose fault that is.
    pub severed: Vec<(NodeId, (Endpoint, Endpoint))>,
    /// Latest arrival on each link, to keep the order of messages.
    latest: BTreeMap<(Endpoint, Endpoint), Time>,
}

impl Network {
    /// Creates a network with this quality and these delays.
    #[must_use]
    pub fn new(rng: Rng, quality: Quality, zones: Zones) -> Self {
        Self {
            rng,
            quality,
            zones,
            partitions: BTreeMap::new(),
            without_store: None,
            severed: Vec::new(),
            latest: BTreeMap::new(),
        }
    }

    /// Interrupts one direction of a link. Interruptions are counted, and each must be ended separately.
    pub fn partition(&mut self, from: Endpoint, to: Endpoint) {
        *self.partitions.entry((from, to)).or_default() += 1;
    }

    /// Ends one interruption of the link from `from` to `to`.
    pub fn restore(&mut self, from: Endpoint, to: Endpoint) {
        if let Some(count) = self.partitions.get_mut(&(from, to)) {
            *count = count.saturating_sub(1);
        }
    }

    /// Ends all faults of the network.
    pub fn heal(&mut self) {
        self.partitions.clear();
        self.quality = Quality::GOOD;
    }

    /// Returns the time at which all messages that were sent so far have arrived.
    #[must_use]
    pub fn last_arrival(&self) -> Time {
        self.latest.values().copied().max().unwrap_or(0)
    }

    /// Returns whether this direction is interrupted.
    #[must_use]
    pub fn is_partitioned(&self, from: Endpoint, to: Endpoint) -> bool {
        let has_lost_store = match (from, to) {
            (Endpoint::Node(node), Endpoint::Metadata) | (Endpoint::Metadata, Endpoint::Node(node)) => {
                self.without_store == Some(node)
            }
            _ => false,
        };
        let is_severed = self.severed.iter().any(|(_, link)| *link == (from, to));
        has_lost_store || is_severed || self.partitions.get(&(from, to)).is_some_and(|count| *count > 0)
    }

    /// Returns whether both directions of a link work.
    #[must_use]
    pub fn connects(&self, one: Endpoint, other: Endpoint) -> bool {
        !self.is_partitioned(one, other) && !self.is_partitioned(other, one)
    }

    /// Decides whether a message is delivered, lost or duplicated, and when it arrives.
    pub fn send(&mut self, now: Time, from: Endpoint, to: Endpoint) -> Delivery {
        if self.is_partitioned(from, to) {
            return Delivery::Partitioned;
        }
        if self.rng.ppm(self.quality.loss_ppm) {
            return Delivery::Lost;
        }
        let first = self.arrival(now, from, to);
        if !self.quality.fifo && self.rng.ppm(self.quality.duplicate_ppm) {
            return Delivery::Twice(first, self.arrival(now, from, to));
        }
        Delivery::Once(first)
    }

    fn arrival(&mut self, now: Time, from: Endpoint, to: Endpoint) -> Time {
        let Quality { delay_min, delay_max, straggler_max, straggler_ppm, fifo, .. } = self.quality;
        let mut at = now + self.zones.delay(from, to) + self.rng.skewed(delay_min, delay_max);
        if self.rng.ppm(straggler_ppm) {
            at += self.rng.skewed(delay_max, straggler_max);
        }
        let latest = self.latest.entry((from, to)).or_default();
        if fifo {
            at = at.max(*latest + 1);
        }
        *latest = at.max(*latest);
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Endpoint = Endpoint::Node(NodeId(1));
    const B: Endpoint = Endpoint::Node(NodeId(2));

    #[test]
    fn partitions_have_a_direction_and_are_counted() {
        let mut network = Network::new(Rng::new(1), Quality::GOOD, Zones::default());
        network.partition(A, B);
        network.partition(A, B);
        assert_eq!(network.send(0, A, B), Delivery::Partitioned);
        assert!(matches!(network.send(0, B, A), Delivery::Once(_)));
        network.restore(A, B);
        assert_eq!(network.send(0, A, B), Delivery::Partitioned);
        network.restore(A, B);
        assert!(matches!(network.send(0, A, B), Delivery::Once(_)));
    }

    #[test]
    fn messages_keep_their_order_if_fifo_is_set() {
        let mut network = Network::new(Rng::new(2), Quality::GOOD, Zones::default());
        let arrivals: Vec<Time> = (0..100)
            .map(|now| match network.send(now, A, B) {
                Delivery::Once(at) => at,
                other => panic!("{other:?}"),
            })
            .collect();
        assert!(arrivals.is_sorted());
    }
}
