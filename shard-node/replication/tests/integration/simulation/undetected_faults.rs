//! Runs in which one replica loses acknowledged entries and keeps its data id. The disk version reveals nothing. Other
//! replicas are often down meanwhile, for longer than a restarted replica waits by default.

use super::{Plan, Simulation, variable};
use fulcrum_types::{Mode, NodeId};

/// Number of seeds in the long search.
const SEEDS: u64 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The recovery drops the last writes, and reports that. No acknowledged entry may be lost.
    DroppedTail,
    /// An older copy of the disk, with `wait_after_restart`. No acknowledged entry may be lost.
    OldDiskWithWait,
    /// An older copy of the disk. A loss certificate must list each lost write, or count it if it was compacted.
    OldDisk,
    /// An older copy or an empty disk in `sync`, with default options. No acknowledged entry may be lost.
    BadDiskInSync,
}

impl Fault {
    /// The modes to try, each with its `min_in_sync`.
    fn settings(self) -> &'static [(Mode, usize)] {
        match self {
            Self::DroppedTail => &[(Mode::Sync, 2), (Mode::Raft, 2), (Mode::Paxos, 2)],
            Self::OldDiskWithWait | Self::OldDisk => {
                &[(Mode::Sync, 1), (Mode::Sync, 2), (Mode::Raft, 2), (Mode::Paxos, 2)]
            }
            Self::BadDiskInSync => &[(Mode::Sync, 2)],
        }
    }
}

impl Simulation {
    fn disturb_in(&mut self, mode: Mode, steps_max: u64) {
        let steps = self.rng.below(steps_max);
        if mode.is_voting() { self.disturb_voters(steps) } else { self.disturb(steps) }
    }

    /// Writes a few entries at the primary, if there is one.
    fn write_some(&mut self) {
        for _ in 0..3 {
            let id = self.writer();
            self.world.propose(id, &["x"]);
            self.world.pass(25);
        }
    }

    /// Removes the last writes from the disk of `victim`, and stops some of the other nodes.
    fn revert_undetected(&mut self, victim: NodeId, fault: Fault) {
        if fault == Fault::BadDiskInSync && self.rng.chance(25) {
            self.world.wipe(victim);
        } else {
            self.world.revert_disk(victim, false);
        }
        self.world.checks.undetected = Some(victim);
        // As after a forced start, the group may lose entries that a certificate then lists.
        self.world.checks.forced |= fault == Fault::OldDisk;
        for id in self.ids.clone() {
            let crashes = id == victim || self.rng.chance(60);
            if crashes {
                self.world.crash(id);
            }
            // The other nodes can have an ordinary torn write.
            if crashes && fault == Fault::DroppedTail && (id == victim || self.rng.chance(30)) {
                let tail = self.world.next_id();
                self.with(id, |node| node.durable.dropped_tail = tail);
            }
        }
    }

    /// Returns the number of acknowledged writes that the run has lost.
    fn play_undetected(mut self, mode: Mode, fault: Fault) -> Result<usize, String> {
        self.world.pass(1_000 * self.ids.len() as u64);
        self.disturb_in(mode, 300);
        let (victim, lagging) = (self.node(), self.node());
        if self.rng.chance(70) {
            self.world.blind.clear();
            self.repair();
            self.world.pass(3_000);
        }
        if lagging != victim {
            self.world.crash(lagging);
            self.world.pass(self.rng.below(2_000));
        }
        self.world.copy_disk(victim);
        if self.rng.chance(70) {
            self.write_some()
        } else {
            self.disturb_in(mode, 600)
        }
        if fault != Fault::BadDiskInSync && !self.survives_loss_of(victim) {
            return Ok(0);
        }
        self.revert_undetected(victim, fault);
        let absent = self.newest_holder(victim);
        for _ in 0..=self.rng.below(2) {
            for id in self.ids.clone() {
                if id == victim || (id != absent && self.world.nodes[&id].core.is_none()) {
                    self.world.restart(id);
                }
            }
            self.world.pass(self.rng.below(9_000));
            self.write_some();
        }
        self.disturb_in(mode, 300);
        let result = self.heal();
        if self.world.tracing {
            self.world.trace.iter().for_each(|line| eprintln!("{line}"));
        }
        result.map(|()| self.lost().len())
    }

    /// The node with the longest log on disk, except `victim`.
    fn newest_holder(&self, victim: NodeId) -> NodeId {
        let others = self.ids.iter().copied().filter(|id| *id != victim);
        others.max_by_key(|id| self.world.nodes[id].durable.last()).unwrap_or(victim)
    }
}

/// Returns the number of runs that lost acknowledged writes.
fn run(fault: Fault, seeds: u64) -> usize {
    let (broken, lossy) = search(fault, seeds);
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    lossy
}

/// Describes the runs that break a guarantee, and counts the other runs that lose acknowledged writes.
fn search(fault: Fault, seeds: u64) -> (Vec<String>, usize) {
    let only = variable("SIM_SEED");
    let seeds = only.map_or(1..=variable("SIM_SEEDS").unwrap_or(seeds), |seed| seed..=seed);
    let (mut broken, mut lossy) = (Vec::new(), 0);
    for (seed, &(mode, min_in_sync)) in seeds.flat_map(|seed| fault.settings().iter().map(move |each| (seed, each))) {
        let mut sim = Simulation::build(&Plan::draw(seed), mode, |world| {
            world.options.wait_after_restart = fault == Fault::OldDiskWithWait;
            world.options.min_in_sync = min_in_sync;
            world.tracing = only.is_some();
        });
        (sim.loses_disks, sim.replace) = (false, false);
        match sim.play_undetected(mode, fault) {
            Ok(lost) => lossy += usize::from(lost > 0),
            Err(reason) => broken.push(format!("seed {seed} {mode}: {reason}")),
        }
    }
    (broken, lossy)
}

#[test]
#[ignore = "long search"]
fn long_search_a_dropped_tail_loses_no_acknowledged_entry() {
    assert_eq!(run(Fault::DroppedTail, SEEDS), 0);
}

#[test]
#[ignore = "long search"]
fn long_search_one_old_disk_loses_no_acknowledged_entry_with_wait_after_restart() {
    assert_eq!(run(Fault::OldDiskWithWait, SEEDS), 0);
}

#[test]
#[ignore = "long search"]
fn long_search_a_certificate_lists_every_write_that_an_old_disk_loses() {
    assert!(run(Fault::OldDisk, SEEDS) > 0, "no run has lost a write");
}

#[test]
#[ignore = "long search"]
fn long_search_one_old_or_empty_disk_loses_no_acknowledged_entry_in_sync() {
    assert_eq!(run(Fault::BadDiskInSync, SEEDS), 0);
}

#[test]
fn undetected_faults_lose_no_entry_without_a_certificate_in_a_few_seeds() {
    for fault in [Fault::DroppedTail, Fault::OldDiskWithWait, Fault::BadDiskInSync] {
        assert_eq!(run(fault, 1), 0, "{fault:?}");
    }
    run(Fault::OldDisk, 1);
}

/// The planted bugs of this search.
#[cfg(planted)]
pub(super) const BUGS: [&str; 1] = ["TrustLoneLog"];

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_planted_bugs_are_found() {
    for bug in BUGS {
        let _active = fulcrum_types::planted::activate(bug);
        let (broken, _) = search(Fault::BadDiskInSync, SEEDS);
        println!("{bug}: {:?}", broken.first());
        assert!(!broken.is_empty(), "the search does not find {bug}");
    }
}
