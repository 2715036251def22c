//! What happens in the run of a seed.

use crate::site::{MODES, Part, Zone, ms, node_in};
use fastrand::Rng;
use fulcrum_lab::fault::{Direction, Fault, Peers, ZoneFault};
use fulcrum_types::{Mode, NodeId};
use std::time::Duration;

/// Faults and splits begin within this many milliseconds.
const BEGIN_WITHIN_MS: u64 = 4_000;
/// The same for the further events of a seed with lists. A move needs several seconds for each replica.
const MOVES_WITHIN_MS: u64 = 14_000;
const LISTS: [&str; 6] = ["z1,z2,z3", "z4,z5,z6", "z1,z2,z4", "z1,z5,z6", "z2,z3,z4,z5", "z1,z3,z4,z6"];

#[derive(Clone, Copy, Debug)]
pub enum Event {
    Begin(Fault, Part),
    End(Fault, Part),
    /// Each keyspace gets one more group.
    Split,
    /// Each keyspace gets this list of zones.
    Move(&'static str),
    /// The drain of a node begins, or is cancelled.
    Drain(NodeId, bool),
}

#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub mode: Mode,
    pub round_trip: Duration,
    /// Whether the faults affect only routers and clients. Even `async` must then lose no write.
    pub spares_nodes: bool,
    /// The first list of zones of all keyspaces. The cluster then has six nodes.
    pub zones: Option<&'static str>,
    /// In the order of their times.
    pub events: Vec<(Duration, Event)>,
}

impl Plan {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mode = MODES[seed as usize % MODES.len()];
        let round_trip = ms(pick(&mut rng, &[0, 0, 8, 30, 80, 150]));
        let spares_nodes = rng.u32(..100) < if mode == Mode::Async { 50 } else { 15 };

        let mut events = Vec::new();
        for _ in 0..rng.u32(3..=6) {
            let (fault, part) = random_fault(&mut rng, spares_nodes);
            events.extend(schedule(&mut rng, fault, part, BEGIN_WITHIN_MS));
        }
        for _ in 0..rng.u32(1..=2) {
            events.push((ms(rng.u64(..BEGIN_WITHIN_MS)), Event::Split));
        }

        let has_lists = seed as usize / MODES.len() % 3 == 2;
        let zones = if has_lists { Some(add_moves(&mut rng, spares_nodes, &mut events)) } else { None };

        events.sort_by_key(|(time, _)| *time);
        Self { seed, mode, round_trip, spares_nodes, zones, events }
    }
}

/// The fault is brief, flaps, or outlasts the timers of a failover.
fn schedule(rng: &mut Rng, fault: Fault, part: Part, within_ms: u64) -> impl Iterator<Item = (Duration, Event)> {
    let begin = ms(rng.u64(..within_ms));
    let (times, longest_ms) = pick(rng, &[(1, 300), (3, 600), (1, 2_000), (1, 4_500)]);
    let length = ms(rng.u64(longest_ms / 4..longest_ms));
    let begins = (0..times).map(move |number| begin + 2 * number * length);
    begins.flat_map(move |time| [(time, Event::Begin(fault, part)), (time + length, Event::End(fault, part))])
}

/// Adds a move, a later one that often reverses it, a drain, and faults of all six nodes. Returns the first list.
fn add_moves(rng: &mut Rng, spares_nodes: bool, events: &mut Vec<(Duration, Event)>) -> &'static str {
    let mut lists = LISTS;
    rng.shuffle(&mut lists);
    let moved_at = rng.u64(..BEGIN_WITHIN_MS);
    events.push((ms(moved_at), Event::Move(lists[1])));
    events.push((ms(rng.u64(moved_at..MOVES_WITHIN_MS)), Event::Move(pick(rng, &lists[..3]))));

    let node = NodeId(rng.u64(1..=6));
    let drained_at = ms(rng.u64(..MOVES_WITHIN_MS));
    events.extend([(drained_at, Event::Drain(node, true)), (drained_at + ms(4_000), Event::Drain(node, false))]);

    for _ in 0..rng.u32(3..=6) {
        let (fault, part) = match random_fault(rng, spares_nodes) {
            (fault, Part::Node(zone)) if rng.bool() => (fault, Part::Annex(zone)),
            drawn => drawn,
        };
        events.extend(schedule(rng, fault, part, MOVES_WITHIN_MS));
    }
    lists[0]
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

/// Planted bugs record seeds, so the order of the draws and of the faults must not change.
fn random_fault(rng: &mut Rng, spares_nodes: bool) -> (Fault, Part) {
    let zone = pick(rng, &Zone::ALL);
    let node = Part::Node(zone);
    let router = Part::Router(zone);
    let server = if spares_nodes { router } else { pick(rng, &[node, node, node, router, router, Part::Etcd]) };
    let part = pick(rng, &[server, server, server, Part::Clients(zone)]);
    let peer = Peers::Node(node_in(pick(rng, &Zone::ALL)));

    let mut faults = vec![(Fault::Kill, server); 3];
    faults.extend([(Fault::Drain, router), (Fault::Partition(peer, Direction::Both), server)]);
    let of_any_host = [
        Fault::Pause,
        Fault::SlowCpu,
        Fault::ISOLATE,
        Fault::Partition(Peers::All, Direction::In),
        Fault::Partition(Peers::All, Direction::Out),
        Fault::Reject,
        Fault::Congest,
    ];
    faults.extend(of_any_host.map(|fault| (fault, part)));
    if !spares_nodes {
        faults.extend([(Fault::Zone(ZoneFault::Partitioned), node), (Fault::SlowSync, node)]);
    }
    pick(rng, &faults)
}
