//! Tests faults that are never repaired: every combination of up to three faults in a group of three replicas.
//!
//! If some member could lead, the group must accept writes within 10 s and keep accepting them. To lead, a member needs
//! a working disk and two-way links to `min_in_sync - 1` other members with working disks. In `sync` and `async`, it
//! must also reach the metadata store. All faults start at once, while all replicas are in sync. The test runs each
//! combination in every mode and with each node as initial primary, once with traffic and once without.
//!
//! `LASTING_FAULTS="sync n1 idle: n1-x->n2, n2 is dead"` replays one run of the long search, with its trace.

#![allow(clippy::disallowed_methods, reason = "environment variables select the runs")]

use crate::world::World;
use fulcrum_replication::{Input, Options};
use fulcrum_types::{ConfigVersion, GroupId, Mode, NodeId};
use std::collections::BTreeMap;
use std::fmt;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The group must accept writes within this many milliseconds after the faults began.
const RECOVERED_WITHIN: u64 = 10_000;
/// The group has recovered if all writes succeed for this many milliseconds.
const STABLE_FOR: u64 = 3_000;
const WRITE_EVERY: u64 = 100;
/// Idle groups receive their first write this many milliseconds after the faults began.
const IDLE_FOR: u64 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Messages from the first node to the second are lost.
    Link(NodeId, NodeId),
    /// The node cannot reach the metadata store.
    Store(NodeId),
    /// The node's requests reach the metadata store, but the responses are lost.
    StoreResponses(NodeId),
    Dead(NodeId),
    /// The disk completes no writes, and the node notices it.
    Disk(NodeId),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(from, to) => write!(f, "{from}-x->{to}"),
            Self::Store(node) => write!(f, "{node} without store"),
            Self::StoreResponses(node) => write!(f, "{node} hears no store"),
            Self::Dead(node) => write!(f, "{node} is dead"),
            Self::Disk(node) => write!(f, "{node} disk stalled"),
        }
    }
}

impl Fault {
    fn all() -> Vec<Self> {
        let links = NODES.into_iter().flat_map(|from| {
            let others = NODES.into_iter().filter(move |to| *to != from);
            others.map(move |to| Self::Link(from, to))
        });
        let of_nodes = [Self::Store, Self::StoreResponses, Self::Dead, Self::Disk];
        links.chain(of_nodes.into_iter().flat_map(|fault| NODES.map(fault))).collect()
    }

    fn strike(self, world: &mut World) {
        match self {
            Self::Link(from, to) => {
                world.partitioned.insert((from, to));
            }
            Self::Store(node) => {
                world.blind.insert(node);
            }
            Self::StoreResponses(node) => {
                world.deaf.insert(node);
            }
            Self::Dead(node) => world.crash(node),
            Self::Disk(node) => {
                if let Some(node) = world.nodes.get_mut(&node) {
                    node.stalled = true;
                }
            }
        }
    }
}

/// Every combination of `1..=most` different faults.
fn combinations(most: usize) -> Vec<Vec<Fault>> {
    let all = Fault::all();
    let mut found: Vec<Vec<usize>> = (0..all.len()).map(|first| vec![first]).collect();
    let mut last = found.clone();
    for _ in 1..most {
        let grow = |faults: &Vec<usize>| {
            let next = faults.last().map_or(0, |last| last + 1);
            let faults = faults.clone();
            (next..all.len()).map(move |fault| [faults.as_slice(), &[fault]].concat())
        };
        last = last.iter().flat_map(grow).collect();
        found.extend(last.iter().cloned());
    }
    let faults = |at: Vec<usize>| at.into_iter().map(|i| all[i]).collect();
    found.into_iter().map(faults).collect()
}

/// Whether some member could lead and reach enough others for writes. Voting groups do not need the metadata store.
fn could_serve(mode: Mode, faults: &[Fault], min_in_sync: usize) -> bool {
    let works = |node: NodeId| !faults.contains(&Fault::Dead(node)) && !faults.contains(&Fault::Disk(node));
    let linked = |a: NodeId, b: NodeId| !faults.contains(&Fault::Link(a, b)) && !faults.contains(&Fault::Link(b, a));
    NODES.into_iter().any(|leader| {
        let others = NODES.into_iter().filter(|other| *other != leader);
        let reached = others.filter(|other| works(*other) && linked(leader, *other)).count();
        let lacks_store = faults.contains(&Fault::Store(leader)) || faults.contains(&Fault::StoreResponses(leader));
        let reaches_store = !lacks_store || mode.is_voting();
        works(leader) && reaches_store && reached + 1 >= min_in_sync
    })
}

/// A healthy group of three replicas, led by `primary`.
fn healthy(mode: Mode, primary: NodeId) -> World {
    let mut world = World::new(Options::new(GroupId(1), NodeId(1), mode), 3);
    NODES.into_iter().for_each(|id| world.restart(id));
    // Wait until the group has formed. `raft` and `paxos` groups take longer, because they add one voter at a time.
    world.pass(if mode.is_voting() { 2_000 } else { 600 });
    let leads = |world: &World, id: NodeId| world.nodes[&id].status(world.time).is_some_and(|s| s.ready);
    if let Some(first) = NODES.into_iter().find(|id| leads(&world, *id) && *id != primary) {
        world.step(first, Input::HandOver { to: Some(primary) });
    }
    world.pass(600);
    let acknowledged = world.checks.acknowledged.len();
    world.propose(primary, &["before"]);
    world.settle();
    assert!(leads(&world, primary) && world.configuration.in_sync.len() == 3);
    assert!(world.checks.acknowledged.len() > acknowledged, "the healthy group must acknowledge a write");
    world
}

/// Injects the faults and runs the group. Returns the time in milliseconds from the injection until writes succeed
/// without interruption. None if the group did not recover.
fn recovery(world: &mut World, faults: &[Fault], idle: bool) -> Option<u64> {
    faults.iter().for_each(|fault| fault.strike(world));
    let start = world.time;
    let first_write = if idle { IDLE_FOR } else { 0 };
    let mut known = BTreeMap::new();
    let mut since = None;
    loop {
        let passed = world.time - start;
        let writes = passed >= first_write;
        let before = world.checks.acknowledged.len();
        for id in NODES.into_iter().filter(|_| writes) {
            world.propose(id, &["w"]);
        }
        world.settle();
        watch(world, &mut known);
        world.pass(WRITE_EVERY);
        let accepted = writes && world.checks.acknowledged.len() > before;
        since = since.or(Some(passed)).filter(|_| accepted);
        match since {
            Some(at) if passed >= at + STABLE_FOR => return Some(at),
            None if passed > RECOVERED_WITHIN => return None,
            _ => {}
        }
    }
}

/// Sends the current configuration to each node that can reach the metadata store and has not yet received it.
fn watch(world: &mut World, known: &mut BTreeMap<NodeId, ConfigVersion>) {
    for id in NODES {
        let configuration = world.configuration.clone();
        let version = configuration.version;
        if world.hears_store(id) && known.insert(id, version) != Some(version) {
            world.step(id, Input::Configuration { configuration });
        }
    }
    world.settle();
}

struct Run {
    mode: Mode,
    primary: NodeId,
    idle: bool,
    faults: Vec<Fault>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let traffic = if self.idle { "idle" } else { "busy" };
        write!(f, "{} {} {traffic}:", self.mode, self.primary)?;
        let faults: Vec<_> = self.faults.iter().map(ToString::to_string).collect();
        write!(f, " {}", faults.join(", "))
    }
}

/// Results of all runs with a certain number of faults.
#[derive(Default)]
struct Tally {
    combinations: usize,
    runs: usize,
    stuck: usize,
    slowest: u64,
    wrong: Vec<String>,
}

impl Tally {
    fn add(&mut self, run: &Run, world: &World, recovered: Option<u64>) {
        self.runs += 1;
        self.slowest = self.slowest.max(recovered.unwrap_or(0));
        if recovered.is_none() {
            self.stuck += 1;
            self.wrong.push(format!("{run}: no writes, {:?}", world.configuration));
        }
        let broken = world.checks.broken.iter();
        self.wrong.extend(broken.map(|broken| format!("{run}: {broken}")));
    }
}

/// Results of all runs in one mode, by number of faults.
fn try_all(mode: Mode, faults_max: usize, primaries: &[NodeId]) -> BTreeMap<usize, Tally> {
    let wanted = std::env::var("LASTING_FAULTS").ok();
    let min_in_sync = Options::new(GroupId(1), NodeId(1), mode).min_in_sync;
    let mut combinations = combinations(faults_max);
    combinations.retain(|faults| could_serve(mode, faults, min_in_sync));
    let mut tallies: BTreeMap<usize, Tally> = BTreeMap::new();
    for faults in &combinations {
        tallies.entry(faults.len()).or_default().combinations += 1;
    }
    for &primary in primaries {
        let before = healthy(mode, primary);
        for (faults, idle) in combinations.iter().flat_map(|f| [(f, false), (f, true)]) {
            let run = Run { mode, primary, idle, faults: faults.clone() };
            if wanted.as_ref().is_some_and(|wanted| *wanted != run.to_string()) {
                continue;
            }
            let mut world = before.clone();
            world.tracing = wanted.is_some();
            let recovered = recovery(&mut world, faults, idle);
            if wanted.is_some() {
                println!("{}", world.trace.join("\n"));
            }
            tallies.entry(faults.len()).or_default().add(&run, &world, recovered);
        }
    }
    tallies
}

fn groups_recover(mode: Mode, faults_max: usize, primaries: &[NodeId]) {
    let tallies = try_all(mode, faults_max, primaries);
    for (faults, tally) in &tallies {
        let Tally { combinations, runs, stuck, slowest, .. } = tally;
        println!(
            "{mode}, {faults} faults: {combinations} combinations, {runs} runs, {stuck} stuck, slowest recovery {slowest} ms"
        );
    }
    let wrong: Vec<_> = tallies.into_values().flat_map(|tally| tally.wrong).collect();
    assert!(wrong.is_empty(), "{} failures:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
#[ignore = "long search"]
fn long_search_sync_groups_recover_from_faults_that_last() {
    groups_recover(Mode::Sync, 3, &NODES);
}

#[test]
#[ignore = "long search"]
fn long_search_async_groups_recover_from_faults_that_last() {
    groups_recover(Mode::Async, 3, &NODES);
}

#[test]
#[ignore = "long search"]
fn long_search_raft_groups_recover_from_faults_that_last() {
    groups_recover(Mode::Raft, 3, &NODES);
}

#[test]
#[ignore = "long search"]
fn long_search_paxos_groups_recover_from_faults_that_last() {
    groups_recover(Mode::Paxos, 3, &NODES);
}

#[test]
#[ignore = "slow"]
fn groups_recover_from_one_fault_that_lasts() {
    for mode in [Mode::Sync, Mode::Raft] {
        groups_recover(mode, 1, &NODES[..1]);
    }
}

#[test]
fn a_restarted_primary_without_responses_of_the_store_lets_a_backup_take_over() {
    let primary = NODES[0];
    let mut world = healthy(Mode::Sync, primary);
    let before = world.configuration.epoch;
    world.crash(primary);
    world.deaf.insert(primary);
    world.restart(primary);

    // The backups cannot campaign before the restarted primary has won.
    world.deaf.extend(NODES);
    world.pass(10_000);
    assert_eq!(world.configuration.epoch, before.next());

    world.deaf.retain(|node| *node == primary);
    assert!(recovery(&mut world, &[], false).is_some(), "{:?}", world.configuration);
    assert!(world.checks.broken.is_empty(), "{:?}", world.checks.broken);
}
