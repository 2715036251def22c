//! Injects the faults, plays the operator, and checks the recovery.
//!
//! An **episode** has changes and faults, a snapshot, more of both, and usually a restore. Then the faults end, and the
//! operator follows `docs/runbooks/metadata-rolled-back.md`.

use super::process::start;
use super::world::{GROUP, MAP, ROUTER, SharedWorld, TOKENS, TRACKED, World};
use super::{Feature, Property, Report, Situation};
use crate::rollback::revision_of;
use crate::snapshot::MetadataSnapshot;
use crate::state::{MetadataChange, MetadataState};
use crate::{Metadata, MetadataError, Revision};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_millis(250);
/// A restore stops the store for 4 s. That is longer than any message takes.
const RESTORE_TICKS: u32 = 16;
/// The recovery may take 20 s. An interrupted repair can block the next one for 10 s.
const RECOVERY_TICKS: u32 = 80;
const FOREVER: u32 = u32::MAX;
/// The nodes that the features `LostCopy`, `ForcedRepair` and `RelayOnly` affect.
const FORGETFUL_NODE: usize = 1;
const ABSENT_NODE: usize = 2;
const RELAYED_NODE: usize = 3;

/// Runs one seed.
pub(super) async fn drive(mut world: World) -> Report {
    world.found_cluster();
    let episodes = if world.has(Feature::SecondEpisode) { 2 } else { 1 };
    let world = Arc::new(Mutex::new(world));

    // Every node must have a canary, or a repair would not wait for it.
    for _ in 0..4 {
        tick(&world).await;
    }
    let mut snapshot = None;
    for _ in 0..episodes {
        if world.lock().report.failure.is_none() {
            run_faults(&world, &mut snapshot).await;
            recover(&world).await;
        }
    }

    // The processes refer to the world, so it must release them.
    let mut world = world.lock();
    (0..world.machines.len()).for_each(|machine| world.crash(machine, FOREVER));
    std::mem::take(&mut world.report)
}

/// Starts the processes that are due, lets time pass, and checks all processes.
async fn tick(world: &SharedWorld) {
    let machines = world.lock().machines.len();
    for machine in 0..machines {
        if world.lock().is_start_due(machine) {
            start(world, machine);
        }
    }
    world.lock().changed.notify_waiters();
    sleep(TICK).await;

    let mut world = world.lock();
    world.tick += 1;
    let expired = world.store.expired(world.mono());
    world.end_leases(expired);
    for machine in 0..machines {
        world.observe(machine);
        while let Some(ended) =
            world.machines[machine].process.as_mut().and_then(|process| process.tasks.try_join_next())
        {
            ended.unwrap_or_else(|error| world.fail(Property::NoPanic, error.to_string()));
        }
    }
}

/// Injects changes and faults for a random number of ticks.
async fn disturb(world: &SharedWorld, ticks: Range<u32>) {
    let ticks = world.lock().rng.u32(ticks);
    for _ in 0..ticks {
        world.lock().disturb();
        tick(world).await;
    }
}

/// Runs an episode up to the end of its faults. It can reuse the snapshot of the previous episode.
async fn run_faults(world: &SharedWorld, snapshot: &mut Option<MetadataSnapshot>) {
    world.lock().is_calm = false;
    disturb(world, 0..6).await;
    if snapshot.is_none() || world.lock().percent(50) {
        *snapshot = Some(world.lock().take_snapshot());
    }
    let lone_node = world.lock().leave_one_node();
    disturb(world, 4..20).await;

    let Some(snapshot) = snapshot.as_ref().filter(|_| world.lock().has(Feature::Restore)) else {
        return disturb(world, 8..24).await;
    };
    world.lock().restore(snapshot, lone_node);
    disturb(world, RESTORE_TICKS + 4..RESTORE_TICKS + 24).await;

    if world.lock().may_restore_again() {
        world.lock().note(Situation::SecondRestore);
        world.lock().restore(snapshot, None);
        disturb(world, RESTORE_TICKS..RESTORE_TICKS + 16).await;
    }
}

/// Ends the faults and repairs the store. All processes must then follow it, and learn a new value of each key.
async fn recover(world: &SharedWorld) {
    let deadline = world.lock().heal() + RECOVERY_TICKS;
    let is_in_time = |stage: &str| {
        let mut world = world.lock();
        if world.tick > deadline {
            world.fail(Property::Recovery, format!("not all processes {stage}"));
        }
        world.report.failure.is_none()
    };

    while !world.lock().is_settled() && is_in_time("follow the store") {
        world.lock().order_starts();
        tick(world).await;
        repair(world).await;
    }
    if world.lock().report.failure.is_some() {
        return;
    }
    world.lock().end_episode();

    let old = world.lock().stored_values();
    while !world.lock().spread_new_values(old) && is_in_time("write and learn new values") {
        tick(world).await;
    }
}

/// Repairs a marked store. Uses force if only a node that stays down has not reported.
async fn repair(world: &SharedWorld) {
    let router = world.lock().machines[ROUTER].process.as_ref().map(|router| router.guarded.clone());
    let Some(router) = router.filter(|_| world.lock().is_marked()) else {
        // The absent node returns after the repair.
        world.lock().machines[ABSENT_NODE].down_until = 0;
        return;
    };

    let is_absent = world.lock().machines[ABSENT_NODE].down_until == FOREVER;
    if let Err(MetadataError::Invalid(reason)) = router.repair(false).await
        && is_absent
        && reason.starts_with(&format!("no report from n{ABSENT_NODE};"))
    {
        world.lock().note(Situation::ForcedRepair);
        world.lock().episode.lost_node = Some(ABSENT_NODE);
        // The next tick repeats a repair that fails.
        let _ = router.repair(true).await;
    }
}

impl World {
    fn is_start_due(&self, machine: usize) -> bool {
        self.machines[machine].process.is_none() && self.tick >= self.machines[machine].down_until
    }

    /// Makes the changes and faults of one tick.
    fn disturb(&mut self) {
        let machines = self.machines.len();
        let may_write = self.has(Feature::EarlyWrites) || !self.is_restore_unnoticed();
        for machine in 0..machines {
            if may_write && self.percent(25) {
                let key = self.rng.usize(..TRACKED.len());
                self.request_change(machine, key);
            }
        }

        if self.has(Feature::EarlyRepairs)
            && self.is_marked()
            && self.percent(20)
            && let Some(router) = &mut self.machines[ROUTER].process
        {
            let guarded = router.guarded.clone();
            router.tasks.spawn(async move { drop(guarded.repair(false).await) });
        }
        self.inject_fault();
    }

    fn inject_fault(&mut self) {
        let fault = match self.rng.u32(..100) {
            0..2 => Feature::Outages,
            2..4 => Feature::ReadOnlyStore,
            4..6 => Feature::PowerCuts,
            6..8 => Feature::LostCopy,
            8..12 => Feature::Compactions,
            12..22 => Feature::BrokenWatches,
            22..32 => Feature::CutLinks,
            32..38 => Feature::Partitions,
            38..48 => Feature::Crashes,
            _ => return,
        };
        if !self.has(fault) {
            return;
        }

        let index = self.rng.usize(..self.machines.len());
        let until = self.tick + self.rng.u32(1..20);
        self.trace(format_args!("fault {fault:?} at m{index} until tick {until}"));
        let machine = &mut self.machines[index];
        match fault {
            Feature::Outages => self.stop_store(until),
            Feature::ReadOnlyStore => self.read_only_until = until,
            Feature::Compactions => self.store = MetadataState::restore(self.store.snapshot(), self.mono()),
            Feature::BrokenWatches => machine.resets += 1,
            Feature::CutLinks => machine.cut_until = machine.cut_until.max(until),
            Feature::Partitions => machine.isolated_until = machine.isolated_until.max(until),
            Feature::Crashes => self.crash(index, until),
            Feature::LostCopy => {
                self.crash(FORGETFUL_NODE, until);
                self.machines[FORGETFUL_NODE].disk = None;
            }
            Feature::PowerCuts => {
                self.stop_store(until + 8);
                for machine in 0..self.machines.len() {
                    let until = self.tick + self.rng.u32(..12);
                    self.crash(machine, until);
                }
            }
            _ => unreachable!("{fault:?} is no fault of a tick"),
        }
    }

    fn take_snapshot(&mut self) -> MetadataSnapshot {
        let snapshot =
            if self.has(Feature::EmptiedStore) { MetadataState::new().snapshot() } else { self.store.snapshot() };
        self.trace(format_args!("snapshot at {}", snapshot.revision));
        snapshot
    }

    /// With the feature `LoneNode`, stops all processes except one node, and returns that node.
    fn leave_one_node(&mut self) -> Option<usize> {
        if !self.has(Feature::LoneNode) || !self.has(Feature::Restore) {
            return None;
        }
        let node = self.rng.usize(1..self.machines.len());
        for other in (0..self.machines.len()).filter(|other| *other != node) {
            self.crash(other, FOREVER);
        }
        Some(node)
    }

    /// Two restores fork the revisions twice. A process that has followed the first fork could win the merge.
    fn may_restore_again(&self) -> bool {
        let is_forked = self.episode.has_unaware_process || self.episode.has_early_write;
        self.has(Feature::SecondRestore) && self.is_marked() && !is_forked
    }

    fn restore(&mut self, snapshot: &MetadataSnapshot, lone_node: Option<usize>) {
        let back = self.tick + RESTORE_TICKS;
        self.stop_store(back);
        let old = std::mem::replace(&mut self.store, MetadataState::restore(snapshot.clone(), Default::default()));
        if old.get(&self.keys.repairs()) != self.store.get(&self.keys.repairs()) {
            self.note(Situation::RestoreBeforeRepair);
        }
        if self.has(Feature::AdvancedRevision) {
            let revision = Revision(old.revision().0 + self.rng.u64(..20));
            self.apply(MetadataChange::Transaction { revision, ops: Vec::new(), ended_leases: Vec::new() });
        }
        let revision = self.store.revision();
        self.trace(format_args!("restore from {} to {revision}", old.revision()));

        self.episode.restored_at = Some(back);
        self.episode.needs_repair = true;
        self.episode.has_outdated_voucher |= self.has_outdated_voucher();
        (0..self.machines.len()).for_each(|machine| self.classify(machine));

        let Some(node) = lone_node else { return };
        self.machines.iter_mut().for_each(|machine| machine.down_until = machine.down_until.min(back));
        self.machines[node].cut_until = FOREVER;
        self.machines[node].isolated_until = FOREVER;
    }

    /// Ends the faults, except those that the features keep. Returns the current tick.
    fn heal(&mut self) -> u32 {
        self.trace(format_args!("the faults end"));
        self.is_calm = true;
        self.store_down_until = 0;
        self.read_only_until = 0;
        for machine in &mut self.machines {
            machine.down_until = 0;
            machine.cut_until = 0;
            machine.isolated_until = 0;
        }

        if self.has(Feature::RelayOnly) {
            self.machines[RELAYED_NODE].cut_until = FOREVER;
        }
        if self.has(Feature::ForcedRepair) && self.is_marked() {
            self.crash(ABSENT_NODE, FOREVER);
        }
        self.tick
    }

    /// Nodes refuse to start with an empty store. The operator stops it until one has started from its copy.
    fn order_starts(&mut self) {
        let is_empty = self.store.get(&self.keys.cluster_instance()).is_none() && !self.is_marked();
        let mut nodes = self.machines[1..].iter().filter(|node| node.cut_until != FOREVER);
        if is_empty && !nodes.any(|node| node.process.as_ref().is_some_and(|process| process.is_serving)) {
            self.note(Situation::OrderOfStarts);
            self.stop_store(self.tick + 1);
        }
    }

    /// Whether every process has listed the current store, trusts it, and uses the best route to it.
    fn is_settled(&self) -> bool {
        let all_follow = self.machines.iter().all(|machine| {
            let Some(process) = &machine.process else { return false };
            let has_listed = process.observed.listed_at >= Some(self.episode.restored_at.unwrap_or_default());
            let has_best_route = process.guarded.connection_problem().is_none() || machine.cut_until == FOREVER;
            let is_current = process.observed.values == self.stored_values() && process.guarded.rollback().is_none();
            has_listed && has_best_route && is_current && process.guarded.is_trusted()
        });
        all_follow && !self.is_marked() && Instant::now() > self.last_arrival
    }

    /// Changes the keys that still have their `old` values. Returns whether all processes have reported newer ones.
    fn spread_new_values(&mut self, old: [usize; 3]) -> bool {
        let stored = self.stored_values();
        let mut is_spread = true;
        for (key, writer) in [(TOKENS, ROUTER), (MAP, ABSENT_NODE), (GROUP, RELAYED_NODE)] {
            if stored[key] == old[key] {
                self.request_change(writer, key);
                is_spread = false;
            }
            let version = revision_of(self.store.get(TRACKED[key]));
            let mut processes = self.machines.iter().map(|machine| machine.process.as_ref());
            is_spread &=
                processes.all(|process| process.is_some_and(|process| process.observed.reported[key].0 == version));
        }
        is_spread
    }
}
