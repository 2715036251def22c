//! Schedules in which the mode of the group changes while faults occur. Nodes learn of each request at different times.

mod to_sync;

use super::{Plan, Simulation, variable};
use crate::world::Metadata;
use crate::world::checks::TRANSACTION_STEP;
use fulcrum_test_support::Rng;
use fulcrum_types::{Mode, ModeChange};

impl Simulation {
    /// Requests a random mode change that a router would allow. The request can replace an earlier request that is
    /// still pending.
    fn request_next_mode(&mut self) {
        let w = &mut self.world;
        let is_done = w.configuration.mode_change == w.options.mode_change;
        let next = match w.options.mode_change.map_or(w.options.mode, |change| change.to) {
            Mode::Sync if is_done && self.rng.chance(40) => {
                self.rng.pick(&[Mode::Raft, Mode::Paxos]).unwrap_or(Mode::Raft)
            }
            Mode::Sync => Mode::Async,
            Mode::Async | Mode::Leaderless => Mode::Sync,
            Mode::Raft => Mode::Paxos,
            Mode::Paxos => Mode::Raft,
        };
        w.request_mode(next);
        // Stop injecting disk losses once the group may have been in `async`. After that, a single disk may hold the
        // only record of lost entries, so the test must not wipe it.
        self.loses_disks = next.is_voting() && (self.loses_disks || w.configuration.mode_change.is_none());
    }

    fn disturb_mode_change(&mut self) {
        if self.rng.chance(60) {
            // Repair all faults first, because a mode change needs all replicas in sync.
            self.repair();
            self.world.blind.clear();
            self.world.metadata = Metadata::Up;
            self.world.pass(self.rng.below(4_000));
            let manners = [Metadata::Up, Metadata::AnswersLost, Metadata::Late];
            self.world.metadata = self.rng.pick(&manners).unwrap_or(Metadata::Up);
        }
        self.request_next_mode();
        for _ in 0..8 {
            let id = self.writer();
            self.world.send_map(id);
            let hard = self.world.nodes[&id].volatile.hard.as_ref();
            if hard.is_some_and(|hard| hard.configuration.mode_change.is_some()) && self.rng.chance(30) {
                self.world.propose_as(id, &[TRANSACTION_STEP], true);
            }
            let steps = self.rng.below(120);
            self.disturb(steps);
        }
    }

    /// Requests six mode changes. Returns how many of them the group completed before the next request.
    fn change_modes(&mut self) -> Result<u64, String> {
        let mut changes = 0;
        for _ in 0..6 {
            self.disturb_mode_change();
            changes += u64::from(self.world.configuration.mode_change == self.world.options.mode_change);
            if let Some(broken) = self.world.checks.broken.first() {
                return Err(broken.clone());
            }
        }
        self.finish_mode_change().map(|()| changes)
    }

    /// Repairs all faults. The group must then carry out the last request.
    fn finish_mode_change(&mut self) -> Result<(), String> {
        for id in self.ids.clone() {
            self.world.send_map(id);
        }
        self.heal()?;
        self.world.pass(3_000);
        let [done, wanted] =
            [self.world.configuration.mode_change, self.world.options.mode_change].map(ModeChange::number_of);
        if done == wanted {
            self.world.checks.broken.first().cloned().map_or(Ok(()), Err)
        } else {
            Err(format!("the group is at mode change {done} of {wanted} after healing"))
        }
    }
}

fn search(seeds: u64) {
    let only = variable("SIM_SEED");
    let seeds = only.map_or(1..=variable("SIM_SEEDS").unwrap_or(seeds), |seed| seed..=seed);
    let (mut changes, mut broken) = (0, Vec::new());
    for seed in seeds.clone() {
        let mode = if Rng::named(seed, "first mode").chance(50) { Mode::Sync } else { Mode::Async };
        let mut sim = Simulation::new(&Plan::draw(seed), mode);
        (sim.loses_disks, sim.world.tracing) = (false, only.is_some());
        match sim.change_modes() {
            Ok(done) => changes += done,
            Err(error) => broken.push(format!("seed {seed}: {error}")),
        }
        if only.is_some() {
            eprintln!("{}", sim.world.trace.join("\n"));
        }
    }
    println!("seeds {seeds:?}: {changes} mode changes during faults");
    assert!(broken.is_empty(), "{} seeds failed: {:#?}", broken.len(), &broken[..broken.len().min(10)]);
    assert!(only.is_some() || changes > seeds.end() / 2, "too few mode changes: {changes}");
}

#[test]
#[ignore = "long search"]
fn long_search_groups_keep_their_guarantees_while_the_mode_changes() {
    search(200);
}

#[test]
fn groups_keep_their_guarantees_while_the_mode_changes_in_a_few_seeds() {
    search(4);
}
