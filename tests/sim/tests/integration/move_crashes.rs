//! The crash table of slot moves: each fault hits each step of a driver, before and after the step is applied. The move
//! must end, and all checks of the simulation must hold.
//!
//! Each row runs in one replication mode. `MOVE_CRASHES_FULL=1` runs each row in all four. `--nocapture` prints the
//! results.

use fulcrum_sim::environment::time::MS;
use fulcrum_sim::plan::{Plan, PlanOptions, Workload};
use fulcrum_sim::run::situations::Situation;
use fulcrum_sim::run::{SeedReport, run_plan};
use fulcrum_sim::workloads::moves::drivers::{MoveFault, STEPS, ScriptedFault};
use fulcrum_types::Mode;

const MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];

/// Returns the plan of a run without random faults. One group on three nodes is split in two, in two batches.
fn plan(mode: Mode) -> Plan {
    let options = PlanOptions::scripted(Workload::Moves, mode);
    let fits = |plan: &Plan| plan.nodes.len() == 3 && plan.groups.len() == 1 && plan.groups[0].replicas.len() == 3;
    let mut plan = (1..).map(|seed| Plan::of(seed, options)).find(fits).unwrap();
    plan.iteration_stall_ppm = 0;
    if mode == Mode::Async {
        // An isolated primary loses only the writes that it receives before its lease ends.
        plan.load.think_max = plan.load.think_max.min(10 * MS);
        plan.load.reads = plan.load.reads.min(30);
    }
    // The move runs in the recovery phase, so that the end of the fault phase does not shorten a scheduled fault.
    plan.safety_phase = 301 * MS;
    let moves = plan.moves.as_mut().unwrap();
    (moves.first_scale, moves.operate_every, moves.groups_max) = (300 * MS, None, 2);
    (moves.settings.batch_slots, moves.settings.burst_bytes) = (300, 1_000);
    (moves.duplicate_ppm, moves.map_delay_max) = (0, 10 * MS);
    plan
}

/// Returns the faults of one row. Two steps occur only after another fault.
fn script(last: ScriptedFault) -> Vec<ScriptedFault> {
    let after_the_seal = |fault| ScriptedFault { step: "seal", after: true, fault };
    match last.step {
        "purge destination" => vec![after_the_seal(MoveFault::Cancel), last],
        "unseal" => vec![after_the_seal(MoveFault::DriverDies), last],
        _ => vec![last],
    }
}

fn count(report: &SeedReport, situation: Situation) -> usize {
    report.record.coverage.times(situation) as usize
}

/// Runs one row and checks it.
fn run_row(mut plan: Plan, row: ScriptedFault) -> SeedReport {
    let mode = plan.mode;
    let script = script(row);
    plan.moves.as_mut().unwrap().script.clone_from(&script);
    let report = run_plan(plan, false);
    assert_eq!(report.failure, None, "{row:?} in {mode}");
    assert_eq!(count(&report, Situation::ScriptedMoveFault), script.len(), "{row:?} in {mode} did not occur");
    let ends = (count(&report, Situation::MoveFinished), count(&report, Situation::MoveCancelled));
    let is_cancelled = script.iter().any(|one| one.fault == MoveFault::Cancel);
    assert!(ends == (1, 0) || (is_cancelled && ends == (0, 1)), "{row:?} in {mode} ended as {ends:?}");
    report
}

/// Runs all rows of a fault, and returns their reports.
fn run_rows(fault: MoveFault, modes: &[Mode]) -> Vec<SeedReport> {
    let plans: Vec<Plan> = MODES.into_iter().map(plan).collect();
    let is_full = std::env::var_os("MOVE_CRASHES_FULL").is_some();
    let mut rows = Vec::new();
    for (number, (step, after)) in STEPS.into_iter().flat_map(|step| [(step, false), (step, true)]).enumerate() {
        // Only `async` keyspaces confirm pages.
        let modes = if step == "confirm" { &[Mode::Async] } else { modes };
        let turn = modes[(number + number / 4 + fault as usize) % modes.len()];
        let is_selected = |plan: &&Plan| plan.mode == turn || (is_full && modes.contains(&plan.mode));
        rows.extend(plans.iter().filter(is_selected).map(|plan| (plan, ScriptedFault { step, after, fault })));
    }
    let reports: Vec<SeedReport> = rows.iter().map(|(plan, row)| run_row(Plan::clone(plan), *row)).collect();
    let sum = |situation| reports.iter().map(|report| count(report, situation)).sum::<usize>();
    let lost: u64 = reports.iter().map(|report| report.lost).sum();
    let finished = sum(Situation::MoveFinished);
    let cancelled = sum(Situation::MoveCancelled);
    println!("{fault:?}: {} runs, {finished} finished, {cancelled} cancelled, {lost} async writes lost", rows.len());
    reports
}

#[test]
#[ignore = "long search"]
fn a_move_finishes_if_its_driver_dies_at_any_step() {
    run_rows(MoveFault::DriverDies, &MODES);
}

#[test]
#[ignore = "long search"]
fn a_move_finishes_if_the_primary_of_the_source_dies_at_any_step() {
    run_rows(MoveFault::SourceDies, &MODES);
}

#[test]
#[ignore = "long search"]
fn a_move_finishes_if_the_primary_of_the_destination_dies_at_any_step() {
    run_rows(MoveFault::DestinationDies, &MODES);
}

#[test]
#[ignore = "long search"]
fn a_move_finishes_if_the_metadata_store_goes_away_at_any_step() {
    run_rows(MoveFault::StoreAway, &MODES);
}

#[test]
#[ignore = "long search"]
fn a_move_can_be_cancelled_at_any_step() {
    let reports = run_rows(MoveFault::Cancel, &MODES);
    let cancelled = reports.iter().filter(|report| count(report, Situation::MoveCancelled) == 1);
    assert!(cancelled.count() * 2 > reports.len());
}

#[test]
#[ignore = "long search"]
fn a_move_finishes_if_an_async_source_loses_its_log_tail_at_any_step() {
    let reports = run_rows(MoveFault::SourceCutOff, &[Mode::Async]);
    let with_loss = reports.iter().filter(|report| report.lost > 0);
    assert!(with_loss.count() * 3 > reports.len(), "too few runs lost acknowledged writes");
}
