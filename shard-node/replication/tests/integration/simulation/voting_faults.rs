//! Fault schedules for `raft` and `paxos` groups. The guarantees of these modes depend on elections and on changes of
//! the voters, so most faults here trigger or interrupt these operations.

use super::Simulation;
use fulcrum_replication::Input;
use fulcrum_types::{Epoch, NodeId, Role};
use std::collections::BTreeSet;

impl Simulation {
    /// Runs the group through a series of phases. Each phase injects one fault that lasts for the whole phase. A
    /// majority can usually continue without the faulty replica.
    pub fn disturb_voters(&mut self, steps: u64) {
        if self.rng.chance(70) {
            // Wait until all replicas are voters before the faults begin.
            self.world.pass(1_000 * self.ids.len() as u64);
        }
        // In half of the runs, time passes so fast that each phase has an election, and many elections are interrupted.
        let (phase_max, pulse_max) = if self.rng.chance(50) { (150, 4_000) } else { (600, 400) };
        let mut phase = 0;
        for _ in 0..steps {
            if phase == 0 {
                phase = self.rng.below(phase_max);
                self.begin_phase();
            }
            phase = phase.saturating_sub(1);
            let epochs = self.world.checks.epochs_led.len();
            // Time advances in occasional large jumps. The replicas exchange several messages between two jumps.
            self.world.time += match self.rng.below(40) {
                0 => self.rng.below(pulse_max),
                _ => self.rng.below(2),
            };
            match self.rng.below(200) {
                0..=39 => {
                    let id = self.node();
                    self.world.tick(id);
                }
                40..=119 => self.traffic(),
                120..=164 => self.persist_pending(),
                165..=174 => {
                    let id = self.node();
                    self.world.drain_inbox(id);
                    self.world.apply(id);
                }
                175..=189 => self.client(),
                190 => self.fault(),
                191 if self.replace => self.change_voters(),
                _ => {}
            }
            if self.world.checks.epochs_led.len() > epochs && self.rng.chance(20) {
                self.cut_off_new_primary();
                phase = self.rng.below(phase_max);
            }
            if !self.world.checks.broken.is_empty() {
                return;
            }
        }
    }

    pub fn repair(&mut self) {
        self.world.partitioned.clear();
        for id in self.ids.clone() {
            self.with(id, |n| (n.stalled, n.slow, n.apply_held) = (false, false, false));
            if self.world.nodes[&id].core.is_none() {
                self.world.restart(id);
            }
        }
    }

    /// Lets a new primary write its no-op, but not send it. Its log then ends in a later epoch than the other replicas'
    /// logs.
    fn cut_off_new_primary(&mut self) {
        let Some(primary) = self.newest_primary() else { return };
        self.world.persist(primary, usize::MAX);
        self.world.wires.retain(|(from, _), _| *from != primary);
        self.repair();
        self.isolate(primary);
    }

    /// Repairs everything, and begins the next fault.
    fn begin_phase(&mut self) {
        self.repair();
        let Some(primary) = self.newest_primary() else { return };
        let other = self.node();
        if self.rng.chance(50) {
            // Drop the primary's messages that are still in flight.
            self.world.wires.retain(|(from, _), _| *from != primary);
        }
        match self.rng.below(10) {
            0..=2 => self.isolate(primary),
            3..=4 => self.crash(primary),
            5..=6 if other != primary => self.world.partitioned.extend([(primary, other), (other, primary)]),
            7 => {
                self.world.partitioned.insert((primary, other));
            }
            8 if other != primary => {
                self.lose_disk(other);
                if self.world.nodes[&other].core.is_none() {
                    self.world.restart(other);
                }
            }
            _ => self.world.step(primary, Input::HandOver { to: None }),
        }
    }

    /// Completes some of the pending writes of one disk.
    pub fn persist_pending(&mut self) {
        let nodes = self.world.nodes.values();
        let busy = nodes.filter(|n| !n.writes.is_empty() && !n.stalled && !n.slow);
        let busy: Vec<NodeId> = busy.map(|n| n.id).collect();
        if let Some(id) = self.rng.pick(&busy) {
            let count = 1 + self.rng.below(8) as usize;
            self.world.persist(id, count);
        }
    }

    pub fn newest_primary(&self) -> Option<NodeId> {
        let primaries = self.world.nodes.values().filter(|n| n.standing.role == Role::Primary);
        primaries.max_by_key(|n| (n.standing.epoch, n.id)).map(|n| n.id)
    }

    /// Changes the list of replicas like placement, but adds and removes several nodes at once. Does nothing while a
    /// voter has lost its data, because too few intact voters could remain.
    fn change_voters(&mut self) {
        let c = &self.world.configuration;
        if c.epoch == Epoch::ZERO || !self.has_intact_voters(1) {
            return;
        }
        let mut changed = c.clone();
        let percent = if self.rng.chance(50) { 100 } else { 60 };
        let wanted: BTreeSet<NodeId> = self.ids.iter().copied().filter(|_| self.rng.chance(percent)).collect();
        if !wanted.is_empty() {
            changed.replicas = wanted.into_iter().collect();
            self.world.execute(changed.store_version(), changed);
            self.world.notify();
        }
    }
}
