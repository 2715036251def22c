//! What happens in the run of a seed.

use crate::site::{MODES, Part, Zone, ms, node_in};
use fastrand::Rng;
use fulcrum_lab::fault::{Direction, Fault, Peers, ZoneFault};
use fulcrum_types::Mode;
use std::time::Duration;

/// Faults and splits begin within this many milliseconds.
const BEGIN_WITHIN_MS: u64 = 4_000;

#[derive(Clone, Copy, Debug)]
pub enum Event {
    Begin(Fault, Part),
    End(Fault, Part),
    /// Each keyspace gets one more group.
    Split,
}

#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub mode: Mode,
    pub round_trip: Duration,
    /// Whether the faults affect only routers and clients. Even `async` must then lose no write.
    pub spares_nodes: bool,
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
            let begin = ms(rng.u64(..BEGIN_WITHIN_MS));
            // The fault is brief, flaps, or outlasts the timers of a failover.
            let (times, longest_ms) = pick(&mut rng, &[(1, 300), (3, 600), (1, 2_000), (1, 4_500)]);
            let length = ms(rng.u64(longest_ms / 4..longest_ms));
            for time in (0..times).map(|number| begin + 2 * number * length) {
                events.extend([(time, Event::Begin(fault, part)), (time + length, Event::End(fault, part))]);
            }
        }
        for _ in 0..rng.u32(1..=2) {
            events.push((ms(rng.u64(..BEGIN_WITHIN_MS)), Event::Split));
        }

        events.sort_by_key(|(time, _)| *time);
        Self { seed, mode, round_trip, spares_nodes, events }
    }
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
