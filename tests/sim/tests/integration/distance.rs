//! Runs in three zones, with round trips of up to 150 ms.

use fulcrum_sim::sim::distance::is_distant;
use fulcrum_sim::sim::faults::Fault;
use fulcrum_sim::sim::moves::FINISHED;
use fulcrum_sim::sim::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim::sim::pool::Summary;
use fulcrum_sim::sim::run::{REGRESSIONS, run, run_plan, seeds_of};
use fulcrum_types::Mode;

const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];

fn in_zones(mode: Option<Mode>, profile: Profile) -> PlanOptions {
    PlanOptions { mode, profile, distant: true, ..PlanOptions::default() }
}

/// Runs the first seeds that have at least three replicas in a group, and so span all zones.
fn passes(count: usize, choice: PlanOptions, change: impl Fn(&mut Plan)) -> Summary {
    let plans = (1..).map(|seed| Plan::of(seed, choice)).filter(|plan| plan.groups[0].replicas.len() >= 3);
    let mut summary = Summary::default();
    for mut plan in plans.take(count) {
        change(&mut plan);
        let report = run_plan(plan, false);
        assert_eq!(report.failure, None, "seed {} of {choice:?}", report.seed);
        summary.add(report);
    }
    assert!(summary.tally.ok >= 10 * summary.seeds, "{choice:?}: {:?}", summary.tally);
    summary
}

#[test]
fn distance_alone_causes_no_failover_removal_timeout_or_confirming_round() {
    for mode in MODES {
        passes(3, in_zones(Some(mode), Profile::Calm), |_| {});
    }
}

#[test]
fn idle_groups_keep_their_leases_at_a_distance() {
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let summary = passes(2, in_zones(Some(mode), Profile::Calm), |plan| plan.quiescence = true);
        assert!(summary.reached.contains_key("node heartbeat acknowledged"), "no {mode} group became quiescent");
    }
}

#[test]
fn transactions_and_slot_moves_finish_in_time_at_a_distance() {
    let calm = in_zones(None, Profile::Calm);
    passes(4, PlanOptions { transactions: true, ..calm }, |_| {});
    let summary = passes(4, PlanOptions { moves: true, ..calm }, |_| {});
    assert!(summary.reached.contains_key(FINISHED), "no move finished");
}

#[test]
fn lost_and_returning_zones_and_one_way_delays_lose_nothing() {
    let faults = [Fault::LostZone, Fault::OneWayDelay];
    let in_modes = MODES.map(|mode| in_zones(Some(mode), Profile::Swarm));
    let transactions = PlanOptions { transactions: true, ..in_zones(None, Profile::Swarm) };
    for choice in in_modes.into_iter().chain([transactions]) {
        let summary = passes(3, choice, |plan| plan.faults = faults.to_vec());
        assert!(faults.iter().all(|fault| summary.faults.contains_key(fault)), "{choice:?}: {:?}", summary.faults);
    }
}

/// The probes of a replica without data made two candidates campaign at once, in every epoch.
#[test]
fn two_distant_candidates_do_not_split_the_vote_forever() {
    let plan = Plan::of(38, in_zones(Some(Mode::Raft), Profile::Mixed));
    assert_eq!(run_plan(plan, false).failure, None);
}

/// The saved configuration of that replica listed only itself.
#[test]
fn a_distant_leaderless_replica_on_an_old_disk_does_not_stop_its_group() {
    assert_eq!(run(135, in_zones(Some(Mode::Leaderless), Profile::Mixed), false).failure, None);
}

#[test]
fn seeds_that_found_bugs_in_one_zone_stay_there() {
    for prefix in ["", "t", "r", "p", "m", "l"] {
        assert_eq!(seeds_of(REGRESSIONS, prefix).into_iter().find(|seed| is_distant(*seed)), None, "{prefix}");
    }
}
