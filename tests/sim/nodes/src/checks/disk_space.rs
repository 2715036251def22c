//! The end of a run with [limited disks](crate::faults::limited_disks), after all other checks.
//!
//! A `tenant` with large values creates a keyspace, and plays one scenario of `full_disks` or `optional_work`. No other
//! fault occurs meanwhile, so the scenario knows which groups must accept writes. With [`Feature::Footprint`], all
//! retentions then pass, and each node's `footprint` must match its live data.

mod footprint;
mod full_disks;
mod optional_work;
mod tenant;

use crate::environment::time::{MS, Time};
use crate::plan::features::Feature;
use crate::world::{RunFailure, World};
use tenant::Tenant;

type Verdict<T = ()> = Result<T, RunFailure>;
type Scenario = fn(&mut Tenant) -> Verdict;

/// The scenarios of all modes. Most variants belong to the first one.
const SCENARIOS: [Scenario; 6] = [
    full_disks::another_program_fills_some,
    full_disks::another_program_fills_some,
    full_disks::a_learner_is_full,
    full_disks::own_data_fills_the_smallest,
    full_disks::all_fill_together,
    optional_work::splits_copy_records,
];
const SCENARIOS_WITH_SNAPSHOTS: [Scenario; 2] =
    [optional_work::split_beside_a_snapshot, optional_work::reader_beside_a_history];

fn ensure(holds: bool, property: &'static str, reason: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(RunFailure::new(property, reason())) }
}

impl World {
    pub(crate) fn check_disk_space(&mut self) {
        if !self.plan.has(Feature::LimitedDisks) || self.failure.is_some() {
            return;
        }
        if let Err(RunFailure { property, reason, .. }) = self.play_scenario() {
            let disks = self.hosts.values().map(|host| (host.id, self.free_bytes(host.id), host.disk.usage()));
            let disks = disks.map(|(node, free_bytes, usage)| format!("{node}: {free_bytes} bytes free, {usage:?}"));
            self.fail(property, format!("{reason}\n{}\n{}", Vec::from_iter(disks).join("\n"), self.describe()));
        }
    }

    fn play_scenario(&mut self) -> Verdict {
        // Most of the remaining time is idle, and ticks and polls would dominate its cost.
        self.has_watches = false;
        self.plan.tick = self.plan.tick.max(self.plan.options.heartbeat.as_nanos() as Time / 2);

        let mut scenarios = SCENARIOS.to_vec();
        if self.plan.mode.is_ordered() {
            scenarios.extend(SCENARIOS_WITH_SNAPSHOTS);
        }
        let scenario = self.disks.rng.one_of(&scenarios);
        let mut tenant = Tenant::new(self)?;
        scenario(&mut tenant)?;

        tenant.world.free_disks();
        tenant.world.await_all_replicas("disk space (a replica with room returns)")?;
        tenant.check_acknowledged_writes()?;
        if tenant.world.plan.has(Feature::Footprint) { footprint::check(&mut tenant) } else { Ok(()) }
    }

    /// Runs for this time. Returns a violation of any other check.
    fn pass(&mut self, time: Time) -> Verdict {
        self.run_until(self.now + time);
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Waits until every replica is a member, and has all writes.
    fn await_all_replicas(&mut self, property: &'static str) -> Verdict {
        self.await_replicas(property, |world| world.is_settled() && world.is_quiet())
    }

    fn await_replicas(&mut self, property: &'static str, have_caught_up: impl Fn(&World) -> bool) -> Verdict {
        let due = self.now + self.plan.recovery_limit;
        while !have_caught_up(self) {
            ensure(self.now < due, property, || "a replica has not caught up within the time limit".into())?;
            self.pass(100 * MS)?;
        }
        Ok(())
    }
}
