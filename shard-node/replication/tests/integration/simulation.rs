//! Simulates a group of protocol cores. One seed determines mode, faults and load.
//!
//! Messages are lost, duplicated and reordered, and links fail. Nodes crash and lose unsynced writes. Disks stall, and
//! clocks drift within the bound. The metadata store answers late or never. Invariants are checked after every step. In
//! the end all faults are repaired, and the group must make progress.
//!
//! `SIM_SEED=n` replays one seed and prints its trace. `SIM_SEEDS=n` sets the number of seeds (long search: 1,000).

#![allow(clippy::disallowed_methods, reason = "environment variables select the runs")]

mod features;
mod lost_node;
mod mode_changes;
#[cfg(planted)]
mod planted_bugs;
mod undetected_faults;
mod voting_faults;

use crate::world::{Metadata, World};
use features::{Feature, Plan, frequencies};
use fulcrum_replication::{Input, LogChange, Options, ReadWanted};
use fulcrum_test_support::Rng;
use fulcrum_types::{Epoch, GroupConfiguration, GroupId, Index, LogPosition, Member, Mode, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

const MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];

struct Simulation {
    rng: Rng,
    world: World,
    ids: Vec<NodeId>,
    writes: u64,
    /// Whether replicas are removed and added in this run.
    replace: bool,
    /// Whether the nodes lack memory in this run.
    evicts: bool,
    /// Whether disks can be lost in this run.
    loses_disks: bool,
    /// Whether `async` was requested since the group last completed a change to a voting mode.
    was_asked_for_async: bool,
}

impl Simulation {
    fn new(plan: &Plan, mode: Mode) -> Self {
        Self::build(plan, mode, |_| {})
    }

    fn build(plan: &Plan, mode: Mode, prepare: impl FnOnce(&mut World)) -> Self {
        let mut rng = Rng::new(plan.seed ^ (mode as u64) << 40);
        let mut nodes = if rng.chance(70) { 3 } else { 2 + rng.below(3) };
        if mode.is_voting() && plan.has(Feature::SevenVoters) {
            nodes = 7;
        } else if mode.is_voting() && plan.has(Feature::FiveVoters) {
            nodes = 5;
        }
        let mut options = Options::new(GroupId(1), NodeId(1), mode);
        options.min_in_sync = 1 + rng.below(2) as usize;
        options.retain_bytes = 200 + rng.below(3000) as usize;
        options.append_bytes = 40 + rng.below(400) as usize;
        options.in_flight_bytes = 200 + rng.below(2000) as usize;
        options.lag_entries = 8 + rng.below(40);
        options.waiting_max = 20 + rng.below(100) as usize;
        // Let a slow replica rejoin after 2 s. The default of 30 s is longer than the time that a run allows for
        // recovery.
        options.slow.return_after = Duration::from_secs(2);
        if mode.is_voting() && rng.chance(50) {
            // Send one entry per message, so that a replica can receive a new primary's inherited entries without the
            // no-op that follows them.
            options.append_bytes = 1;
        }
        let evicts = plan.has(Feature::LogEviction);
        options.catch_up_bytes = if evicts { 4 * options.retain_bytes } else { 0 };
        options.validate().expect("options");
        let replace = rng.chance(50);
        let mut world = World::new(options, nodes);
        prepare(&mut world);
        let ids: Vec<_> = world.nodes.keys().copied().collect();
        let bound = world.options.drift_ppm as u64;
        for id in &ids {
            // Each clock's rate differs from real time by at most half the drift bound, so any two clocks differ by at
            // most the drift bound.
            let ppm = rng.below(bound) as i64 - bound as i64 / 2;
            let time = world.time;
            if let Some(node) = world.nodes.get_mut(id) {
                node.set_clock(time, None, ppm);
                node.wall_offset = rng.below(4000) as i64 - 2000;
            }
            world.restart(*id);
        }
        Self {
            rng,
            world,
            ids,
            writes: 0,
            replace,
            evicts,
            loses_disks: mode != Mode::Async,
            was_asked_for_async: false,
        }
    }

    fn node(&mut self) -> NodeId {
        let at = self.rng.below(self.ids.len() as u64) as usize;
        self.ids[at]
    }

    /// Picks the node for the next write: usually a ready primary, otherwise a random node.
    fn writer(&mut self) -> NodeId {
        let ready = |id: &&NodeId| self.world.nodes[id].standing.ready;
        let ready: Vec<_> = self.ids.iter().filter(ready).copied().collect();
        match self.rng.pick(&ready) {
            Some(id) if !self.rng.chance(10) => id,
            _ => self.node(),
        }
    }

    fn traffic(&mut self) {
        let links: Vec<_> = self.world.wires.iter().filter(|(_, w)| !w.is_empty()).map(|(l, _)| *l).collect();
        let Some(link) = self.rng.pick(&links) else { return };
        let Some(wire) = self.world.wires.get_mut(&link) else {
            return;
        };
        let len = wire.len() as u64;
        if self.rng.chance(15) {
            let (a, b) = (self.rng.below(len) as usize, self.rng.below(len) as usize);
            wire.swap(a, b);
        }
        if self.rng.chance(3) {
            wire.pop_front();
        }
        if self.rng.chance(3)
            && let Some(copy) = wire.front().cloned()
        {
            wire.push_back(copy);
        }
        for _ in 0..=self.rng.below(6) {
            self.world.deliver(link.0, link.1);
        }
    }

    fn client(&mut self) {
        let id = self.writer();
        if self.rng.chance(60) {
            let commands: Vec<String> = (0..=self.rng.below(4)).map(|i| format!("w{}", self.writes + i)).collect();
            self.writes += commands.len() as u64;
            let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
            self.world.propose(id, &commands);
            return;
        }
        let id = if self.rng.chance(50) { self.node() } else { id };
        let acknowledged = &self.world.checks.acknowledged;
        let wanted = match self.rng.below(6) {
            0 => ReadWanted::Linearizable,
            1 | 2 => ReadWanted::Local,
            3 => ReadWanted::Bounded(Duration::from_millis(50 + self.rng.below(3000))),
            4 => ReadWanted::Eventual,
            _ => {
                let seen = acknowledged.keys().nth(self.rng.index(acknowledged.len()));
                ReadWanted::Session(seen.map(|&(index, epoch)| LogPosition { epoch, index }))
            }
        };
        self.world.read(id, wanted);
    }

    fn fault(&mut self) {
        let id = self.node();
        let other = self.node();
        match self.rng.below(22) {
            0..=2 => self.crash(id),
            3..=5 if self.world.nodes[&id].core.is_none() => self.world.restart(id),
            6 if id != other => {
                self.world.partitioned.insert((id, other));
                if self.closes_connections() {
                    self.world.step(id, Input::Disconnected { node: other });
                }
            }
            7 => self.isolate(id),
            8..=10 => {
                self.world.partitioned.clear();
                self.world.blind.clear();
            }
            11 => self.with(id, |n| n.stalled = true),
            12 => self.with(id, |n| n.slow = true),
            13 => self.with(id, |n| (n.stalled, n.slow, n.apply_held) = (false, false, false)),
            14 => self.with(id, |n| n.apply_held = true),
            15 => self.change_store(),
            16 => {
                for (_, _, expected, proposal) in std::mem::take(&mut self.world.late) {
                    self.world.execute(expected, proposal);
                }
            }
            17 if self.rng.chance(50) => {
                self.world.blind.insert(id);
            }
            17 => self.world.notify(),
            18 if self.rng.chance(30) => {
                let to = if self.rng.chance(50) { Some(other) } else { None };
                self.world.step(id, Input::HandOver { to });
            }
            19 if self.rng.chance(20) => self.lose_disk(id),
            20..=21 if self.replace => self.change_replicas(id),
            _ => {}
        }
    }

    /// Gives the metadata store a random state.
    fn change_store(&mut self) {
        use Metadata::{AnswersLost, Down, Late, SwapsLost, Up};
        // Without votes, most swaps follow a read. A store that is down thus causes few unknown outcomes.
        let states: &[Metadata] = if self.world.configuration.mode(self.world.options.mode).is_voting() {
            &[Up, Up, Down, AnswersLost, Late]
        } else {
            &[Up, Up, Up, Down, SwapsLost, SwapsLost, SwapsLost, AnswersLost, AnswersLost, Late, Late]
        };
        self.world.metadata = self.rng.pick(states).unwrap_or(Up);
    }

    fn with(&mut self, id: NodeId, change: impl FnOnce(&mut crate::world::node::Node)) {
        if let Some(node) = self.world.nodes.get_mut(&id) {
            change(node);
        }
    }

    /// Removes or adds a replica, like placement but with fewer safety checks. Removes a replica only if another member
    /// of the in-sync set remains. In `sync`, this function may wipe the disk of a removed replica before it adds the
    /// replica again.
    fn change_replicas(&mut self, id: NodeId) {
        let c = &self.world.configuration;
        let mut changed = c.clone();
        // Do not change a voting group while a voter has lost its data, because too few intact voters could remain.
        let is_risky = self.world.options.mode.is_voting() && !self.has_intact_voters(1);
        if c.epoch == Epoch::ZERO || c.primary == Some(id) || is_risky {
            return;
        }
        if !c.replicas.contains(&id) {
            // In `async` mode, `loses_disks` is false, because this disk may hold the only record of which entries
            // were lost.
            if !self.is_member_anywhere(id) && self.loses_disks && self.rng.chance(50) {
                self.world.wipe(id);
                self.world.restart(id);
            }
            changed.replicas.push(id);
        } else if c.in_sync.iter().any(|m| m.node != id && c.replicas.contains(&m.node)) {
            changed.replicas.retain(|n| *n != id);
        }
        self.world.execute(changed.store_version(), changed.clone());
    }

    /// Returns the newest configuration that each node knows.
    fn configurations(&self) -> impl Iterator<Item = GroupConfiguration> {
        let disks = self.world.nodes.values().filter_map(|n| n.volatile.hard.as_ref());
        disks.map(|hard| hard.configuration.clone())
    }

    /// Whether any configuration in force could list the node as a member of the in-sync set. In a voting group, the
    /// primary can add any replica that it knows.
    fn is_member_anywhere(&self, id: NodeId) -> bool {
        let voting = self.world.configuration.mode(self.world.options.mode).is_voting();
        let known = || self.configurations().any(|c| c.is_in_sync(id) || c.replicas.contains(&id));
        self.world.configuration.is_in_sync(id) || (voting && known())
    }

    /// Whether every known configuration has at least this many voters, and all of them still have their data.
    fn has_intact_voters(&self, least: usize) -> bool {
        let is_intact = |m: &Member| self.world.nodes[&m.node].durable.data == m.data;
        let mut configurations = self.configurations();
        configurations.all(|c| c.in_sync.len() >= least && c.in_sync.iter().all(is_intact))
    }

    /// Whether the group survives the loss of this disk. In `sync`, another member of the in-sync set must have its
    /// data. In a voting group, there must be at least three voters, and all must have their data.
    fn survives_loss_of(&self, id: NodeId) -> bool {
        let w = &self.world;
        let is_intact = |m: &Member| w.nodes[&m.node].durable.data == m.data;
        match w.options.mode_change.map_or(w.options.mode, |change| change.to) {
            Mode::Async | Mode::Leaderless => false,
            Mode::Sync => {
                let mut members = w.configuration.in_sync.iter();
                w.late.is_empty() && members.any(|m| m.node != id && is_intact(m))
            }
            Mode::Raft | Mode::Paxos => self.has_intact_voters(3) && !self.may_remove_voters(),
        }
    }

    /// Whether a current or future primary could remove a voter, because some known list of replicas omits that voter.
    /// The removal could leave only two voters, and such a group does not survive the loss of a disk.
    fn may_remove_voters(&self) -> bool {
        let w = &self.world;
        let received = w.nodes.values().filter_map(|node| node.record.clone());
        let mut lists = received.chain(self.configurations()).chain([w.configuration.clone()]);
        lists.any(|c| c.replicas.len() < self.ids.len())
    }

    /// Wipes or reverts the disk of a node, if the group can survive that.
    fn lose_disk(&mut self, id: NodeId) {
        let survives = self.loses_disks && self.survives_loss_of(id);
        let w = &self.world;
        if survives {
            // In half of the cases, revert the disk to the copy from an earlier call instead of wiping it.
            if w.copies.contains_key(&id) && w.time.is_multiple_of(2) {
                self.world.revert_disk(id, true)
            } else {
                self.world.wipe(id)
            }
        }
        for id in self.ids.clone() {
            self.world.copy_disk(id);
        }
    }

    fn isolate(&mut self, id: NodeId) {
        for other in self.ids.iter().copied().filter(|other| *other != id) {
            self.world.partitioned.extend([(id, other), (other, id)]);
        }
        if self.closes_connections() {
            self.world.disconnect_all(id);
        }
    }

    fn crash(&mut self, id: NodeId) {
        self.world.crash(id);
        if self.closes_connections() {
            self.world.disconnect_all(id);
        }
    }

    /// Half of the crashes and partitions close connections. The others are silent.
    fn closes_connections(&self) -> bool {
        self.world.time.is_multiple_of(2)
    }

    fn persist_some(&mut self) {
        let id = self.node();
        let idle = self.world.nodes[&id].stalled || self.world.nodes[&id].slow;
        let count = if idle { 0 } else { 1 + self.rng.below(8) as usize };
        self.world.persist(id, count);
    }

    fn disturb(&mut self, steps: u64) {
        let calm = self.rng.chance(30);
        for _ in 0..steps {
            self.world.time += self.rng.below(12);
            match self.rng.below(100) {
                0..=24 => {
                    let id = self.node();
                    if self.evicts {
                        self.world.step(id, Input::Evict);
                    }
                    self.world.tick(id);
                }
                25..=54 => self.traffic(),
                55..=74 => self.persist_some(),
                75..=84 => {
                    let id = self.node();
                    self.world.drain_inbox(id);
                    self.world.apply(id);
                }
                85..=96 => self.client(),
                _ if calm && self.rng.chance(70) => {}
                _ => self.fault(),
            }
            if !self.world.checks.broken.is_empty() {
                return;
            }
        }
    }

    /// Repairs all faults. A write must then be acknowledged, and all replicas must agree. Every acknowledged entry
    /// must be in the log or in a loss record.
    fn heal(&mut self) -> Result<(), String> {
        let w = &mut self.world;
        w.partitioned.clear();
        w.blind.clear();
        w.metadata = Metadata::Up;
        for (_, _, expected, proposal) in std::mem::take(&mut w.late) {
            w.execute(expected, proposal);
        }
        let whole = GroupConfiguration { replicas: self.ids.clone(), ..w.configuration.clone() };
        if w.configuration.primary.is_some() {
            w.execute(whole.store_version(), whole);
        }
        for id in self.ids.clone() {
            if let Some(node) = w.nodes.get_mut(&id) {
                (node.stalled, node.slow, node.apply_held) = (false, false, false);
            }
            if w.nodes[&id].core.is_none() {
                w.restart(id);
            }
        }
        w.notify();
        let before = w.checks.acknowledged.len();
        for _ in 0..60 {
            w.pass(250);
            let ready = self.ids.iter().copied().find(|id| w.nodes[id].standing.ready);
            if let Some(id) = ready
                && w.nodes[&id].standing.members.len() == self.ids.len()
            {
                w.propose(id, &["last"]);
                w.pass(250);
                // Stop once a write is acknowledged, otherwise try again. A newly added replica has not acknowledged a
                // heartbeat yet, so the primary may lack a lease and reject the write.
                if w.checks.acknowledged.len() > before {
                    break;
                }
            }
        }
        if let Some(broken) = w.checks.broken.first() {
            return Err(broken.clone());
        }
        if w.checks.acknowledged.len() == before {
            return Err("no progress after healing".into());
        }
        // Wait up to 10 s for the replicas to agree. A member that diverged must first be removed from the in-sync set
        // and then rebuilt, which takes some seconds.
        for _ in 0..40 {
            if self.agree().is_ok() {
                break;
            }
            self.world.pass(250);
        }
        self.agree()?;
        self.certificates_are_true()?;
        self.world.checks.broken.first().map_or(Ok(()), |broken| Err(broken.clone()))
    }

    /// Checks the loss certificates of `async` groups. The simulation loses no disks in this mode, so in the end every
    /// certificate must know which entries were lost.
    ///
    /// Then ignores the records of one disk at a time. Without that disk, either the other disks must list every lost
    /// acknowledged entry, or at least one certificate must report that it is incomplete.
    fn certificates_are_true(&self) -> Result<(), String> {
        let w = &self.world;
        if !self.was_async() {
            return Ok(());
        }
        if let Some((old, new, _)) = w.certificates(None).into_iter().find(|(_, _, known)| !known) {
            return Err(format!("the extent of certificate {old} -> {new} is unknown, although no disk was lost"));
        }
        let lost = self.lost();
        for id in &self.ids {
            let on_record = self.on_record(Some(*id));
            let certain = w.certificates(Some(*id)).into_iter().all(|(_, _, known)| known);
            if let Some(hidden) = lost.iter().find(|at| certain && !on_record.contains(at)) {
                return Err(format!(
                    "only {id} has recorded the loss of {hidden:?}, but all certificates seem complete without {id}"
                ));
            }
        }
        Ok(())
    }

    fn was_async(&self) -> bool {
        self.world.configuration.may_have_lost(Epoch::ZERO, self.world.options.mode)
    }

    /// Returns the entries that the disks have recorded as lost. Ignores the disk of node `without`, if given.
    fn on_record(&self, without: Option<NodeId>) -> BTreeSet<(Index, Epoch)> {
        let disks = self.world.nodes.values().filter(|n| Some(n.id) != without);
        let changes = disks.flat_map(|node| &node.volatile.certificates);
        let entries = changes.flat_map(|change| match change {
            LogChange::Diverged(record) => record.entries.as_slice(),
            _ => &[],
        });
        entries.map(|e| (e.position.index, e.position.epoch)).collect()
    }

    /// Whether a loss record counts the entry at `index` without listing it, because its holder had compacted it.
    fn is_counted(&self, index: Index) -> bool {
        let mut changes = self.world.nodes.values().flat_map(|node| &node.volatile.certificates);
        changes.any(|change| {
            let LogChange::Diverged(record) = change else { return false };
            let is_compacted = record.entries.first().is_none_or(|first| index < first.position.index);
            is_compacted && record.common.index < index && index <= record.acknowledged_through
        })
    }

    /// Acknowledged entries that the final history lacks.
    fn lost(&self) -> Vec<(Index, Epoch)> {
        let history = self.world.nodes.values().next().map(|n| n.volatile.state.as_slice());
        let kept: BTreeSet<(Index, Epoch)> =
            (history.unwrap_or_default().iter()).map(|e| (e.position.index, e.position.epoch)).collect();
        let acknowledged = self.world.checks.acknowledged.keys();
        acknowledged.filter(|at| !kept.contains(*at)).copied().collect()
    }

    fn agree(&self) -> Result<(), String> {
        let w = &self.world;
        let histories: Vec<_> = w.nodes.values().map(|n| &n.volatile.state).collect();
        if let Some(odd) = histories.iter().find(|h| **h != histories[0]) {
            return Err(format!("replicas differ at the end: {} and {} entries", odd.len(), histories[0].len()));
        }
        let on_record = self.on_record(None);
        let mut lost = self.lost();
        if !histories[0].starts_with(&w.checks.history) && !w.checks.forced {
            return Err("the replicas lack entries that no failover may lose".into());
        }
        lost.retain(|at| !self.was_async() || !on_record.contains(at));
        if w.checks.undetected.is_some() && w.checks.forced {
            lost.retain(|at| !on_record.contains(at) && !w.checks.noops.contains(at) && !self.is_counted(at.0));
        }
        if lost.is_empty() { Ok(()) } else { Err(format!("acknowledged entries were lost without a record: {lost:?}")) }
    }
}

/// What happened in one or more runs. These counts show whether the runs exercised the protocol.
#[derive(Default, Debug)]
struct Activity {
    acknowledged: u64,
    served: u64,
    elections: u64,
    voter_changes: u64,
    fetches: u64,
    unknown_swaps: u64,
}

impl Activity {
    fn add(&mut self, other: &Activity) {
        self.acknowledged += other.acknowledged;
        self.served += other.served;
        self.elections += other.elections;
        self.voter_changes += other.voter_changes;
        self.fetches += other.fetches;
        self.unknown_swaps += other.unknown_swaps;
    }
}

/// Runs one seed. If `loud`, prints its trace to standard error.
fn holds(plan: &Plan, mode: Mode, loud: bool) -> Result<Activity, String> {
    let seed = plan.seed;
    let run = || play(Simulation::new(plan, mode), seed, mode, loud);
    std::panic::catch_unwind(run).unwrap_or_else(|_| Err(format!("seed {seed} {mode}: an assertion failed")))
}

fn play(mut sim: Simulation, seed: u64, mode: Mode, loud: bool) -> Result<Activity, String> {
    let steps = 1500 + sim.rng.below(2500);
    sim.world.tracing = loud;
    if mode.is_voting() {
        sim.disturb_voters(steps)
    } else {
        sim.disturb(steps)
    }
    let result = match sim.world.checks.broken.first() {
        Some(broken) => Err(broken.clone()),
        None => sim.heal(),
    };
    if loud {
        sim.world.trace.iter().for_each(|line| eprintln!("{line}"));
    }
    result.map_err(|e| format!("seed {seed} {mode}: {e}"))?;
    let checks = &sim.world.checks;
    Ok(Activity {
        acknowledged: checks.acknowledged.len() as u64,
        served: checks.served,
        elections: checks.epochs_led.len() as u64,
        voter_changes: checks.voter_changes,
        fetches: checks.fetches,
        unknown_swaps: checks.unknown_swaps,
    })
}

/// Seeds that once found bugs. They always run.
const REGRESSIONS: [(u64, Mode, &[Feature]); 14] = [
    // A replica crashed while it installed a snapshot, and then applied an entry that was never committed.
    (68_721, Mode::Paxos, &[]),
    // These seeds lost a disk while the primary was reducing the group to two voters. The bug was in the simulation,
    // not in the protocol.
    (48_152, Mode::Raft, &[]),
    (53_017, Mode::Raft, &[]),
    (53_976, Mode::Paxos, &[]),
    (89_932, Mode::Paxos, &[Feature::LogEviction]),
    (92_807, Mode::Paxos, &[]),
    // This seed found a livelock. After the election winner received a snapshot from a voter, it kept switching between
    // two voters to fetch entries.
    (50_246, Mode::Paxos, &[]),
    // In these seeds, a loss certificate never became complete. The cause was a replica that won a newer epoch while it
    // held an entry of an older epoch.
    (11_259, Mode::Async, &[Feature::LogEviction]),
    (20_851, Mode::Async, &[]),
    (28_057, Mode::Async, &[]),
    (37_535, Mode::Async, &[]),
    // In this seed, the primary wrongly treated a learner as slow because the learner had a small send window.
    (3_108, Mode::Sync, &[]),
    // A deposed primary sent a late acknowledgement for an entry that the newer epoch had kept. The bug was in the
    // simulation's check, not in the protocol.
    (49_672, Mode::Sync, &[]),
    (94_561, Mode::Sync, &[]),
];

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns the recorded plan of a seed, or else the drawn one.
fn plan_of(seed: u64, mode: Mode) -> Plan {
    let recorded = REGRESSIONS.iter().find(|(number, its_mode, _)| *number == seed && *its_mode == mode);
    recorded.map_or_else(|| Plan::draw(seed), |(_, _, features)| Plan::recorded(seed, features))
}

fn run(mode: Mode, seeds: u64) {
    if let Some(seed) = variable("SIM_SEED") {
        holds(&plan_of(seed, mode), mode, true).expect("the invariants must hold");
        return;
    }
    let seeds = variable("SIM_SEEDS").unwrap_or(seeds);
    let recorded = REGRESSIONS.iter().filter(|(_, its_mode, _)| *its_mode == mode).map(|(seed, ..)| *seed);
    let plans: Vec<Plan> = recorded.chain(1..=seeds).map(|seed| plan_of(seed, mode)).collect();

    let mut activity = Activity::default();
    let mut broken = Vec::new();
    for plan in &plans {
        match holds(plan, mode, false) {
            Ok(run) => activity.add(&run),
            Err(e) => broken.push(e),
        }
    }
    let shown: Vec<_> = broken.iter().take(10).cloned().collect();
    assert!(broken.is_empty(), "{} of {seeds} seeds:\n{}", broken.len(), shown.join("\n"));
    println!("{mode}, {seeds} seeds: {:?}, {activity:?}", frequencies(&plans));
    let enough = activity.acknowledged > seeds * 10 && activity.served > seeds * 5;
    assert!(enough, "too little progress: {activity:?}");
    assert!(mode.is_voting() || activity.unknown_swaps > seeds * 2, "too few unknown outcomes: {activity:?}");
}

#[test]
#[ignore = "long search"]
fn long_search_sync_groups_keep_their_guarantees() {
    run(Mode::Sync, 1_000);
}

#[test]
#[ignore = "long search"]
fn long_search_async_groups_keep_their_guarantees() {
    run(Mode::Async, 1_000);
}

#[test]
#[ignore = "long search"]
fn long_search_raft_groups_keep_their_guarantees() {
    run(Mode::Raft, 1_000);
}

#[test]
#[ignore = "long search"]
fn long_search_paxos_groups_keep_their_guarantees() {
    run(Mode::Paxos, 1_000);
}

#[test]
fn groups_keep_their_guarantees_in_a_few_seeds() {
    MODES.into_iter().for_each(|mode| run(mode, 5));
}
