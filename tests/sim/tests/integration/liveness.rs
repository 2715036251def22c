//! Tests liveness while faults remain. `LIVENESS_SEEDS=0..1000` selects the seeds of each mode.

use crate::searches::{assert_passed, in_mode, reached, run_all, seeds};
use fulcrum_sim::sim::distance::is_distant;
use fulcrum_sim::sim::lasting_faults::checks::{MOVED_WITH_FAULTS, REPAIRS_END, RESOLVED_WITH_FAULTS, SERVES};
use fulcrum_sim::sim::lasting_faults::{LIVE_WITH_FAULTS, LIVE_WITHOUT_RESPONSES};
use fulcrum_sim::sim::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim::sim::run::run_plan;
use fulcrum_sim::sim::time::SEC;
use fulcrum_sim::sim::without_store::StoreLoss;
use fulcrum_types::Mode;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

fn plan(seed: u64, choice: PlanOptions) -> Plan {
    let mut plan = Plan::of(seed, PlanOptions { distant: is_distant(seed), ..choice });
    // After many failovers, the default of 30 s would exceed the time limit.
    plan.options.failover_pause_max = Duration::from_secs(4);
    plan.options.reads_before_swap = true;
    Plan { lasting_faults: true, store_loss: StoreLoss::None, ..plan }
}

/// Runs the seeds, of which more than a quarter must reach `event`.
fn search(choice: PlanOptions, event: &str) {
    let summary = run_all(&seeds("LIVENESS_SEEDS", 0..10), |seed| plan(seed, choice));
    assert_passed(&summary, choice);
    reached(&summary, LIVE_WITHOUT_RESPONSES);
    assert!(4 * reached(&summary, event) > summary.seeds, "too few seeds had a lasting fault");
}

fn stays_live(mode: Mode) {
    search(in_mode(mode), LIVE_WITH_FAULTS);
}

#[test]
fn sync_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Sync);
}

#[test]
fn async_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Async);
}

#[test]
fn raft_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Raft);
}

#[test]
fn paxos_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Paxos);
}

#[test]
fn leaderless_groups_serve_and_repair_while_faults_remain() {
    stays_live(Mode::Leaderless);
}

#[test]
fn transactions_commit_and_resolve_while_faults_remain() {
    search(PlanOptions { transactions: true, ..PlanOptions::default() }, RESOLVED_WITH_FAULTS);
}

#[test]
fn moves_end_while_faults_remain() {
    search(PlanOptions { moves: true, ..PlanOptions::default() }, MOVED_WITH_FAULTS);
}

#[test]
fn the_check_reveals_a_replica_that_removes_members_without_hearing_the_store() {
    let failure = |seed, reads_before_swap| {
        let mut plan = plan(seed, PlanOptions { profile: Profile::Calm, ..in_mode(Mode::Sync) });
        plan.options.reads_before_swap = reads_before_swap;
        plan.safety = 2 * SEC;
        run_plan(plan, false).failure.map(|failure| failure.property)
    };
    let seed = (0..300).find(|seed| failure(*seed, false) == Some(SERVES));
    println!("found by seed {seed:?}");
    assert_eq!(failure(seed.unwrap(), true), None);
}

#[test]
fn only_lasting_faults_reveal_a_primary_that_never_removes_a_silent_backup() {
    let broken = |seed, lasting_faults| {
        let mut plan = Plan { lasting_faults, ..plan(seed, in_mode(Mode::Sync)) };
        plan.options.silent_after = HOUR;
        plan.options.lag_after = HOUR;
        run_plan(plan, false).failure.map(|failure| failure.property)
    };
    assert!((0..30).any(|seed| broken(seed, true) == Some(SERVES) && broken(seed, false).is_none()));
}

#[test]
fn the_check_reveals_leaderless_replicas_that_never_repair() {
    let broken = |seed| {
        let mut plan = plan(seed, PlanOptions { profile: Profile::Network, ..in_mode(Mode::Leaderless) });
        let options = &mut plan.leaderless.as_mut().unwrap().options;
        options.repair_every = HOUR;
        options.idle_repair_every = HOUR;
        run_plan(plan, false).failure.map(|failure| failure.property)
    };
    assert!((0..30).any(|seed| broken(seed) == Some(REPAIRS_END)));
}
