//! The course of a run, the [`kinds`] of runs, and their reports.
//!
//! In the safety phase, faults start at random. With [`Feature::LastingFaults`], some of them then remain while the run
//! checks liveness. Afterwards all faults end, the cluster must recover within a time limit, and the checkers run.

pub mod coverage;
pub mod kinds;
pub mod pool;
pub mod record;
pub mod recorded_seeds;
pub mod situations;
pub mod summary;

use crate::checks::recovery;
use crate::environment::time::Time;
use crate::plan::features::Feature;
use crate::plan::{Plan, PlanOptions};
use crate::workloads::{leaderless, transactions};
use crate::world::{RunFailure, World};
use record::RunRecord;
use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use summary::Tally;

/// The result of one seed.
#[derive(Debug, Default)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// The mode, the profile and the features, for the report of a failure.
    pub description: String,
    /// The first violation.
    pub failure: Option<RunFailure>,
    /// Client operations by outcome.
    pub tally: Tally,
    /// Simulated time.
    pub simulated: Time,
    /// Acknowledged writes that were lost. Loss certificates list all of them.
    pub lost: u64,
    /// The hash of the run's events, and its coverage.
    pub record: RunRecord,
}

/// Runs one seed. With `trace`, prints its plan and all events.
#[must_use]
pub fn run(seed: u64, options: PlanOptions, trace: bool) -> SeedReport {
    let plan = Plan::of(seed, options);
    if trace {
        println!("{plan:#?}");
    }
    run_plan(plan, trace)
}

/// Runs one plan. A panic of the code under test counts as a failure.
#[must_use]
pub fn run_plan(plan: Plan, trace: bool) -> SeedReport {
    let mut world = World::new(plan, trace);
    let lost = catch_unwind(AssertUnwindSafe(|| run_phases(&mut world))).unwrap_or_else(|panic| {
        world.fail("panic", describe_panic(panic.as_ref()));
        0
    });
    if trace && let Some(failure) = &world.failure {
        println!("{}: {}", failure.property, failure.reason);
    }

    let sessions = world.sessions.iter().map(|session| session.tally);
    let clients = world.transactions.clients.iter().map(|client| client.tally);
    let tally = sessions.chain(clients).chain([world.leaderless.tally, world.applications.tally]).sum();
    let Plan { seed, mode, profile, features, .. } = world.plan;
    SeedReport {
        seed,
        description: format!("{mode}, {profile}, {features:?}"),
        failure: world.failure,
        tally,
        simulated: world.now,
        lost,
        record: world.record,
    }
}

/// Returns the number of acknowledged writes that were lost.
fn run_phases(world: &mut World) -> u64 {
    world.begin();
    world.run_until(world.plan.safety_phase);
    if world.plan.has(Feature::LastingFaults) {
        world.check_liveness();
    }
    world.check_split_outage();

    let lost = if world.plan.leaderless.is_some() {
        leaderless::checks::finish(world);
        0
    } else if world.plan.transactions.is_some() {
        transactions::checks::finish(world);
        0
    } else {
        recovery::finish(world)
    };
    world.check_kept_history();
    world.check_disk_space();
    world.attack_last_lease();
    lost
}

thread_local! {
    /// The location of this thread's last panic.
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Suppresses the default panic output, because the seed's report includes the panic.
pub fn quiet_panics() {
    std::panic::set_hook(Box::new(|info| {
        LAST_PANIC.set(info.location().map(ToString::to_string).unwrap_or_default());
    }));
}

fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic without a message");
    format!("{text} ({})", LAST_PANIC.take())
}
