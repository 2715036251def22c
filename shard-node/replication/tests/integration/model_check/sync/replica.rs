//! One replica of the model, and its reaction to an action.
//!
//! The script runner executes each action in a world that holds only the affected replica. Many states share a replica,
//! so [`Runner`] remembers each outcome. Most transitions of the search therefore run no core.

use super::actions::{Action, Channel};
use crate::script;
use crate::world::guarantees::{History, Holdings};
use crate::world::node::Node;
use crate::world::{Swap, World};
use foldhash::HashMap;
use foldhash::quality::FixedState;
use fulcrum_replication::{Input, Message, ReadId, ReadWanted};
use fulcrum_types::{GroupConfiguration, Index, NodeId, Role};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::BuildHasher;
use std::rc::Rc;

/// A value with a hash of all its fields. The hash covers the `Debug` output, so no new field of a core can escape it.
pub struct Keyed<T> {
    pub key: u64,
    pub value: T,
}

impl<T: Debug> Keyed<T> {
    pub fn new(value: T) -> Rc<Self> {
        Rc::new(Self { key: key_of(&value), value })
    }
}

fn key_of(value: &impl Debug) -> u64 {
    FixedState::default().hash_one(format!("{value:?}"))
}

/// The content of a [`Channel`].
#[derive(Debug)]
pub enum Packet {
    Message(Message),
    Answer(Input),
    Swap(Swap),
}

pub type Packets = Vec<(Channel, Rc<Keyed<Packet>>)>;

/// The part of a world that belongs to one node.
#[derive(Clone, Debug)]
struct Part {
    node: Node,
    time: u64,
    ids: u64,
    reads: BTreeMap<ReadId, (NodeId, Index, ReadWanted)>,
}

pub struct Replica {
    pub key: u64,
    pub holdings: Holdings,
    pub leads: bool,
    pub is_slow: bool,
    pub has_pending_writes: bool,
    part: Part,
}

/// An action at one replica, with all that can affect its outcome.
pub struct Event<'a> {
    pub replica: &'a Replica,
    pub record: &'a Rc<Keyed<GroupConfiguration>>,
    pub action: Action,
    /// The packet that the action takes from its channel.
    pub packet: Option<&'a Keyed<Packet>>,
    /// The index that a new read must reflect.
    pub committed: Index,
}

pub struct Outcome {
    pub replica: Rc<Replica>,
    pub record: Rc<Keyed<GroupConfiguration>>,
    pub sent: Packets,
    pub news: Option<History>,
    pub situations: Vec<&'static str>,
    pub broken: Option<String>,
}

pub struct Runner {
    /// A world without running nodes.
    empty: World,
    replicas: HashMap<u64, Rc<Replica>>,
    outcomes: HashMap<(u64, u64, Action, u64, Index), Rc<Outcome>>,
}

impl Runner {
    pub fn new(world: &World) -> Self {
        let mut empty = World::new(world.options.clone(), 3);
        empty.nodes.values_mut().for_each(|node| *node = Node::new(node.id));
        empty.is_manual = true;
        empty.partitioned.clone_from(&world.partitioned);
        empty.blind.clone_from(&world.blind);
        Self { empty, replicas: HashMap::default(), outcomes: HashMap::default() }
    }

    /// Takes a replica out of a world.
    pub fn take_replica(&mut self, world: &mut World, id: NodeId) -> Rc<Replica> {
        let node = world.nodes.remove(&id).expect("the node must exist");
        let reads = world.checks.reads.extract_if(.., |_, (at, ..)| *at == id).collect();
        let part = Part { node, time: world.time, ids: world.ids, reads };
        let key = key_of(&part);
        let new = || Replica {
            key,
            holdings: Holdings::of(&part.node, part.time),
            leads: part.node.standing.role == Role::Primary,
            is_slow: part.node.slow,
            has_pending_writes: !part.node.writes.is_empty(),
            part,
        };
        self.replicas.entry(key).or_insert_with(|| Rc::new(new())).clone()
    }

    pub fn outcome(&mut self, event: &Event) -> Rc<Outcome> {
        let packet = event.packet.map_or(0, |packet| packet.key);
        let key = (event.replica.key, event.record.key, event.action, packet, event.committed);
        if let Some(known) = self.outcomes.get(&key) {
            return known.clone();
        }
        let outcome = Rc::new(self.run(event));
        self.outcomes.insert(key, outcome.clone());
        outcome
    }

    fn run(&mut self, event: &Event) -> Outcome {
        let mut world = self.world_before(event);
        for command in event.action.with_first_packet().to_string().lines() {
            script::execute(&mut world, command).expect("the action must be possible");
        }

        let sent = take_packets(&mut world);
        let replica = self.take_replica(&mut world, event.replica.part.node.id);
        let situations = situations(event, &replica, &world);
        let is_unchanged = world.configuration == event.record.value;
        Outcome {
            replica,
            record: if is_unchanged { event.record.clone() } else { Keyed::new(world.configuration) },
            sent,
            news: Some(History::of(&world.checks)).filter(|news| !news.is_empty()),
            situations,
            broken: world.checks.broken.pop(),
        }
    }

    fn world_before(&self, event: &Event) -> World {
        let Part { mut node, time, ids, reads } = event.replica.part.clone();
        let mut world = self.empty.clone();
        (world.time, world.ids) = (time, ids);
        world.configuration.clone_from(&event.record.value);
        world.checks.reads = reads;
        world.checks.committed_elsewhere = event.committed;
        match (event.packet.map(|packet| &packet.value), event.action) {
            (Some(Packet::Message(message)), Action::Deliver(from, to)) => {
                world.wires.insert((from, to), [message.clone()].into());
            }
            (Some(Packet::Answer(input)), _) => node.inbox.push_back(input.clone()),
            (Some(Packet::Swap(swap)), Action::Land(..)) => world.late.push(swap.clone()),
            (Some(Packet::Swap(swap)), _) => world.swaps.push(swap.clone()),
            _ => {}
        }
        world.nodes.insert(node.id, node);
        world
    }
}

/// Takes all that is in flight out of a world. A partitioned link loses its messages.
pub fn take_packets(world: &mut World) -> Packets {
    let mut packets = Vec::new();
    let mut add = |channel, packet| packets.push((channel, Keyed::new(packet)));
    for ((from, to), wire) in world.wires.extract_if(.., |link, _| !world.partitioned.contains(link)) {
        wire.into_iter().for_each(|message| add(Channel::Link(from, to), Packet::Message(message)));
    }
    for node in world.nodes.values_mut() {
        node.inbox.drain(..).for_each(|input| add(Channel::Answers(node.id), Packet::Answer(input)));
    }
    world.swaps.drain(..).for_each(|swap| add(Channel::Swaps(swap.0), Packet::Swap(swap)));
    world.late.drain(..).for_each(|swap| add(Channel::Late(swap.0), Packet::Swap(swap)));
    packets
}

/// Names what is notable about an event. `world` and `after` are its result.
fn situations(event: &Event, after: &Replica, world: &World) -> Vec<&'static str> {
    let (old, new) = (&event.record.value, &world.configuration);
    let is_same_epoch = new.epoch == old.epoch;
    let is_late = matches!(event.action, Action::Land(..));
    let is_delivery = matches!(event.action, Action::Deliver(..));
    let is_readable_later = matches!(event.action, Action::Pass(_)) && after.holdings.readable.is_some();
    let was_waiting = !event.replica.part.reads.is_empty();
    let situations = [
        ("failover", new.primary != old.primary),
        ("new epoch of the same primary", !is_same_epoch && new.primary == old.primary),
        ("removal", is_same_epoch && new.in_sync.len() < old.in_sync.len()),
        ("return", is_same_epoch && new.in_sync.len() > old.in_sync.len()),
        ("late swap wins", is_late && new != old),
        ("late swap loses", is_late && new == old),
        ("acknowledgement", !world.checks.acknowledged.is_empty()),
        ("truncation", is_delivery && !after.holdings.durable.starts_with(&event.replica.holdings.durable)),
        ("read by the primary's lease", is_readable_later && after.leads),
        ("read by a read lease", is_readable_later && !after.leads),
        ("waiting read is served", was_waiting && world.checks.served > 0),
        ("deposed primary", event.replica.leads && after.part.node.standing.epoch < new.epoch && after.leads),
    ];
    situations.into_iter().filter_map(|(name, occurs)| occurs.then_some(name)).collect()
}
