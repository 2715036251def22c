//! Runs in which a group of three with default options loses one node for good, at any step. All disks are intact, and
//! the metadata store works. The two other nodes must serve without an operator.

use super::variable;
use crate::world::World;
use fulcrum_replication::Options;
use fulcrum_test_support::Rng;
use fulcrum_types::{GroupId, Mode, NodeId};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The nodes start within this time, in ms. It is longer than a restarted replica waits for answers.
const STARTS_WITHIN: u64 = 8_000;
/// The node is lost within this time, in ms.
const LOST_WITHIN: u64 = 10_000;
/// The other nodes must acknowledge a write within this time after the loss and their starts, in ms.
const SERVES_WITHIN: u64 = 12_000;

/// What the group is doing when it loses the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Situation {
    /// The group is new, and its nodes learn of it at different times.
    Creation,
    /// All nodes have lost power during a write, and start at different times.
    PowerCut,
    /// The same, and the node is the only one that starts before its loss.
    LoneStart,
    /// The two other nodes have failed together, and start after the loss.
    LoneSurvivor,
    /// The node has lost its links to one or both peers.
    Partition,
}

struct Run {
    rng: Rng,
    world: World,
    victim: NodeId,
    /// When each stopped node starts.
    starts: Vec<(u64, NodeId)>,
}

impl Run {
    fn new(seed: u64, mode: Mode) -> Self {
        let mut rng = Rng::new(seed);
        let victim = NODES[rng.below(3) as usize];
        let mut world = World::new(Options::new(GroupId(1), NodeId(1), mode), 3);
        world.tracing = variable("SIM_SEED").is_some();
        Self { rng, world, victim, starts: Vec::new() }
    }

    fn any_node(&mut self) -> NodeId {
        NODES[self.rng.below(3) as usize]
    }

    /// Sends a write to every node. Only a primary accepts it.
    fn write(&mut self) {
        NODES.into_iter().for_each(|id| self.world.propose(id, &["x"]));
    }

    /// Does one small piece of work, so that a node can fail between any two.
    fn step(&mut self) {
        self.world.time += self.rng.below(3);
        if let Some(at) = self.starts.iter().position(|(time, _)| *time <= self.world.time) {
            let (_, id) = self.starts.swap_remove(at);
            return self.world.restart(id);
        }

        let id = self.any_node();
        match self.rng.below(100) {
            0..=19 => self.world.tick(id),
            20..=69 => NODES.into_iter().for_each(|from| _ = self.world.deliver(from, id)),
            70..=84 => _ = self.world.persist(id, usize::MAX),
            85..=98 => _ = self.world.drain_inbox(id),
            _ => self.world.notify(),
        }
    }

    fn schedule_starts(&mut self) {
        for id in NODES {
            let delay = if self.rng.chance(60) { 0 } else { self.rng.below(STARTS_WITHIN) };
            self.starts.push((self.world.time + delay, id));
        }
    }

    fn begin(&mut self, situation: Situation) {
        if situation == Situation::Creation {
            return self.schedule_starts();
        }

        NODES.into_iter().for_each(|id| self.world.restart(id));
        self.world.pass(3_000);
        self.write();
        for _ in 0..self.rng.below(20) {
            self.step();
        }

        if situation == Situation::Partition {
            return self.cut_links();
        }
        if situation == Situation::LoneSurvivor {
            return self.crash_peers();
        }
        NODES.into_iter().for_each(|id| self.world.crash(id));
        self.world.wires.clear();
        if situation == Situation::PowerCut {
            return self.schedule_starts();
        }
        let delay = |id| if id == self.victim { 0 } else { LOST_WITHIN };
        self.starts = NODES.map(|id| (self.world.time + delay(id), id)).into();
    }

    fn crash_peers(&mut self) {
        self.world.settle();
        let closes_connections = self.rng.chance(50);
        for peer in NODES.into_iter().filter(|peer| *peer != self.victim) {
            self.world.crash(peer);
            self.starts.push((self.world.time + LOST_WITHIN, peer));
            if closes_connections {
                self.world.disconnect_all(peer);
            }
        }
    }

    fn cut_links(&mut self) {
        for peer in NODES {
            if peer != self.victim && self.rng.chance(75) {
                self.world.partitioned.extend([(self.victim, peer), (peer, self.victim)]);
            }
        }
    }

    /// Continues until a random moment. In half of the runs, that moment closely follows a change of the record.
    fn run_until_loss(&mut self) {
        let end = self.world.time + self.rng.below(LOST_WITHIN);
        let changes = if self.rng.chance(50) { 1 + self.rng.below(3) } else { u64::from(u32::MAX) };
        let last_version = self.world.configuration.store_version().0 + changes;
        while self.world.time < end && self.world.configuration.store_version().0 < last_version {
            self.step();
        }
        for _ in 0..self.rng.below(10) {
            self.step();
        }
    }

    fn lose_victim(&mut self) {
        let victim = self.victim;
        self.world.crash(victim);
        self.world.wires.retain(|(from, _), _| *from != victim);
        self.starts.retain(|(_, id)| *id != victim);
        if self.rng.chance(50) {
            self.world.disconnect_all(victim);
        }
    }

    fn play(&mut self, situation: Situation) -> Result<(), String> {
        self.begin(situation);
        self.run_until_loss();
        self.lose_victim();
        while !self.starts.is_empty() {
            self.step();
        }

        let end = self.world.time + SERVES_WITHIN;
        let mut has_served = false;
        while !has_served && self.world.time < end {
            self.world.pass(200);
            self.world.notify();
            let before = self.world.checks.acknowledged.len();
            self.write();
            self.world.settle();
            has_served = self.world.checks.acknowledged.len() > before;
        }

        match self.world.checks.broken.first() {
            Some(broken) => Err(broken.clone()),
            None if has_served => Ok(()),
            None => Err(format!("the group does not serve without {}", self.victim)),
        }
    }
}

/// Runs seeds in each mode, and describes the runs that fail.
fn failures(situation: Situation, seeds: impl Iterator<Item = u64>) -> impl Iterator<Item = String> {
    let runs = seeds.flat_map(|seed| [Mode::Sync, Mode::Raft, Mode::Paxos].map(|mode| (seed, mode)));

    runs.filter_map(move |(seed, mode)| {
        let mut run = Run::new(seed, mode);
        let result = run.play(situation);
        if run.world.tracing {
            eprintln!("{mode}\n{}", run.world.trace.join("\n"));
        }
        result.err().map(|reason| format!("seed {seed} {mode}: {reason}"))
    })
}

fn assert_serves(situation: Situation, seeds: u64) {
    let seeds = variable("SIM_SEED").map_or(1..=variable("SIM_SEEDS").unwrap_or(seeds), |seed| seed..=seed);
    let failures: Vec<String> = failures(situation, seeds).collect();
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures.join("\n"));
}

#[test]
#[ignore = "long search"]
fn long_search_two_nodes_serve_if_the_third_is_lost_during_the_creation() {
    assert_serves(Situation::Creation, 100);
}

#[test]
#[ignore = "long search"]
fn long_search_two_nodes_serve_if_the_third_is_lost_after_a_power_cut() {
    assert_serves(Situation::PowerCut, 100);
}

#[test]
#[ignore = "long search"]
fn long_search_two_nodes_serve_if_the_third_is_lost_after_a_partition() {
    assert_serves(Situation::Partition, 100);
}

#[test]
#[ignore = "long search"]
fn long_search_two_nodes_serve_if_the_third_starts_alone_and_is_lost() {
    assert_serves(Situation::LoneStart, 100);
}

#[test]
#[ignore = "long search"]
fn long_search_two_nodes_serve_if_the_third_survives_alone_and_is_lost() {
    assert_serves(Situation::LoneSurvivor, 100);
}

#[test]
fn two_nodes_serve_if_the_third_is_lost_in_a_few_seeds() {
    use Situation::{Creation, LoneStart, LoneSurvivor, Partition, PowerCut};
    for situation in [Creation, PowerCut, Partition, LoneStart, LoneSurvivor] {
        assert_serves(situation, 2);
    }
}

/// The planted bugs of this search, each with a situation and a seed that show it.
#[cfg(planted)]
pub(super) const BUGS: [(&str, Situation, u64); 6] = [
    ("ShrinkBelowMinimum", Situation::LoneSurvivor, 1),
    ("CountFailedTogether", Situation::LoneSurvivor, 6),
    ("CountUnconfirmed", Situation::PowerCut, 346),
    ("AwaitLongerLog", Situation::PowerCut, 857),
    ("FoundAlone", Situation::Creation, 3),
    ("OmitPlaceholders", Situation::Creation, 9),
];

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_planted_bugs_are_found() {
    let survives = |(bug, situation, seed): &(&'static str, Situation, u64)| {
        let _active = fulcrum_types::planted::activate(bug);
        let failure = crate::violation(|| failures(*situation, [*seed].into_iter().chain(1..=2_000)).next());
        println!("{bug}: {failure:?}");
        failure.is_none()
    };
    let survivors: Vec<_> = BUGS.into_iter().filter(survives).collect();
    assert!(survivors.is_empty(), "the search does not find {survivors:?}");
}
