//! Schedules in which a group goes back and forth between the voting modes and `sync` or `async`. A change to `sync`
//! takes only a few messages, so each schedule stops it at a random step and injects a fault there.

use crate::simulation::{Plan, Simulation, variable};
use crate::world::Metadata;
use fulcrum_replication::Input;
use fulcrum_test_support::Rng;
use fulcrum_types::{Mode, NodeId};

impl Simulation {
    /// Repairs all faults and brings the group into a voting mode, if it can change soon.
    fn enter_votes(&mut self) {
        self.repair();
        self.world.blind.clear();
        self.world.metadata = Metadata::Up;
        let voting = self.rng.pick(&[Mode::Raft, Mode::Paxos]).unwrap_or(Mode::Raft);
        for _ in 0..12 {
            let w = &mut self.world;
            let requested = w.options.mode_change.map_or(w.options.mode, |change| change.to);
            match (requested, w.configuration.mode_change == w.options.mode_change) {
                (Mode::Async, _) => w.request_mode(Mode::Sync),
                (Mode::Sync, true) => w.request_mode(voting),
                // Cancel the change to `sync`. A router allows that if it has not requested `async` since.
                (Mode::Sync, false) if !self.was_asked_for_async && self.rng.chance(30) => w.request_mode(voting),
                (Mode::Raft | Mode::Paxos, true) => {
                    self.was_asked_for_async = false;
                    return w.pass(2_500);
                }
                _ => {}
            }
            self.send_maps();
            self.world.pass(500);
        }
    }

    fn send_maps(&mut self) {
        for id in self.ids.clone() {
            self.world.send_map(id);
        }
    }

    /// Delivers some messages, completes some writes or runs a client. Almost no time passes.
    fn take_small_step(&mut self) {
        self.world.time += self.rng.below(2);
        let id = self.node();
        match self.rng.below(20) {
            0..=2 => self.world.tick(id),
            3..=10 => self.traffic(),
            11..=15 => self.persist_pending(),
            16..=18 => drop(self.world.drain_inbox(id)),
            _ => self.client(),
        }
    }

    /// Requests `sync`, and stops the change a random number of steps after the first voter is frozen.
    fn begin_change_to_sync(&mut self) {
        let w = &mut self.world;
        if w.options.mode_change.is_none_or(|change| change.to.is_voting()) {
            w.request_mode(Mode::Sync);
        }
        if self.rng.chance(15) && w.options.mode_change.is_some_and(|change| change.to == Mode::Sync) {
            w.request_mode(Mode::Async);
            self.was_asked_for_async = true;
        }
        self.send_maps();
        for _ in 0..200 {
            if self.configurations().any(|c| c.leaving_votes) {
                break;
            }
            self.take_small_step();
        }
        let manners = [Metadata::Up, Metadata::Down, Metadata::AnswersLost, Metadata::Late];
        self.world.metadata = self.rng.pick(&manners).unwrap_or(Metadata::Up);
        for _ in 0..self.rng.below(70) {
            self.take_small_step();
        }
    }

    fn interrupt_change(&mut self, primary: NodeId) {
        let other = self.node();
        if self.rng.chance(50) {
            self.world.wires.retain(|(from, _), _| *from != primary);
        }
        match self.rng.below(10) {
            0..=1 => self.world.crash(primary),
            2..=4 => self.isolate(primary),
            5 => self.world.crash(other),
            6 => self.isolate(other),
            7 => self.world.step(primary, Input::HandOver { to: None }),
            8 => self.change_replicas(other),
            _ => self.ids.clone().into_iter().for_each(|id| self.world.crash(id)),
        }
        if self.rng.chance(40) {
            self.world.blind.insert(primary);
        }
    }

    /// Lets the fault last for some seconds, while the metadata store returns and delayed writes reach it.
    fn outlast_fault(&mut self) {
        for _ in 0..self.rng.below(12) {
            let (id, ms) = (self.node(), self.rng.below(700));
            self.world.pass(ms);
            self.client();
            match self.rng.below(10) {
                0..=2 => self.world.metadata = Metadata::Up,
                3 if !self.world.late.is_empty() => {
                    let at = self.rng.below(self.world.late.len() as u64) as usize;
                    let (_, _, expected, proposal) = self.world.late.remove(at);
                    self.world.execute(expected, proposal);
                }
                4 => self.world.blind.clear(),
                5 if self.world.nodes[&id].core.is_none() => self.world.restart(id),
                6 => self.world.notify(),
                7 => self.disturb(60),
                _ => {}
            }
        }
    }

    /// Interrupts four changes to `sync`, then checks that the group recovers and carries out the last request.
    pub fn leave_votes_repeatedly(&mut self) -> Result<(), String> {
        self.loses_disks = false;
        for _ in 0..4 {
            // `World::deliver` limits the number of messages. The limit applies to each round.
            self.world.delivered = 0;
            self.enter_votes();
            self.begin_change_to_sync();
            if let Some(primary) = self.newest_primary() {
                self.interrupt_change(primary);
            }
            self.outlast_fault();
            if let Some(broken) = self.world.checks.broken.first() {
                return Err(broken.clone());
            }
        }
        self.finish_mode_change()
    }
}

fn search(seeds: u64) {
    let only = variable("SIM_SEED");
    let seeds = only.map_or(1..=variable("SIM_SEEDS").unwrap_or(seeds), |seed| seed..=seed);
    let (mut completed, mut cancelled, mut broken) = (0, 0, Vec::new());
    for seed in seeds.clone() {
        let mode = if Rng::named(seed, "first mode").chance(50) { Mode::Raft } else { Mode::Paxos };
        let mut sim = Simulation::new(&Plan::draw(seed), mode);
        sim.world.tracing = only.is_some();
        if let Err(error) = sim.leave_votes_repeatedly() {
            broken.push(format!("seed {seed}: {error}"));
        }
        completed += sim.world.checks.left_votes.len() as u64;
        cancelled += sim.world.checks.cancelled_changes;
        if only.is_some() {
            eprintln!("{}", sim.world.trace.join("\n"));
        }
    }
    println!("seeds {seeds:?}: {completed} changes to sync completed, {cancelled} cancelled by a voter");
    let shown = &broken[..broken.len().min(10)];
    assert!(broken.is_empty(), "{} seeds failed: {shown:#?}", broken.len());
    let enough = completed > *seeds.end() && cancelled > seeds.end() / 4;
    assert!(only.is_some() || enough, "too few changes completed or were cancelled");
}

#[test]
#[ignore = "long search"]
fn long_search_votes_and_the_metadata_store_never_both_elect_a_primary() {
    search(100);
}

#[test]
fn votes_and_the_metadata_store_never_both_elect_a_primary_in_a_few_seeds() {
    search(3);
}
