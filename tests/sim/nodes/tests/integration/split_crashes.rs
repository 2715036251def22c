//! The crash table of splits: each fault hits each stage. The group must split in the end, and all checks of the
//! simulation must hold.
//!
//! Each row runs in one replication mode. `SPLIT_CRASHES_FULL=1` runs each row in all five.

use crate::searches::MODES;
use fulcrum_sim_nodes::environment::time::MS;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Workload};
use fulcrum_sim_nodes::run::run_plan;
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_sim_nodes::workloads::splits::stages::{SplitFault, Stage};
use fulcrum_types::{Fsync, Mode};
use strum::VariantArray;

/// Returns the plan of a run without random faults, in which one group on three nodes splits.
fn plan(mode: Mode) -> Plan {
    let options = PlanOptions::scripted(Workload::Splits, mode);
    let fits =
        |plan: &Plan| plan.groups.len() == 1 && plan.groups[0].replicas.len() == 3 && plan.fsync == Fsync::Always;
    let mut plan = (1..).map(|seed| Plan::of(seed, options)).find(fits).unwrap();
    plan.iteration_stall_ppm = 0;
    plan.safety_phase = 1_800 * MS;

    let splits = plan.splits.as_mut().unwrap();
    splits.first_split = 500 * MS;
    splits.groups_max = 2;
    splits.map_delay_max = 10 * MS;
    plan
}

fn run_row(mut plan: Plan, stage: Stage, fault: SplitFault) {
    let row = format!("{fault:?} at {stage:?} in {}", plan.mode);
    let script = &mut plan.splits.as_mut().unwrap().script;
    script.extend((stage == Stage::Aborted).then_some((Stage::Forked, SplitFault::Abort)));
    script.push((stage, fault));
    let faults = script.len() as u64;

    let report = run_plan(plan, false);
    assert_eq!(report.failure, None, "{row}");
    assert_eq!(report.record.coverage.times(Situation::FaultAtSplitStage), faults, "{row} did not occur");
    assert!(report.record.coverage.times(Situation::SplitDecided) > 0, "{row} prevented the split");
}

#[test]
#[ignore = "slow"]
fn a_group_of_each_mode_splits_although_all_nodes_crash_at_the_decision() {
    for mode in MODES {
        run_row(plan(mode), Stage::Decided, SplitFault::AllDie);
    }
}

#[test]
#[ignore = "long search"]
fn long_search_a_group_splits_after_any_fault_at_any_stage() {
    let is_full = std::env::var_os("SPLIT_CRASHES_FULL").is_some();
    let plans = MODES.map(plan);
    for &stage in Stage::VARIANTS {
        let needs_log = matches!(stage, Stage::Sealed | Stage::Led);
        let plans: Vec<&Plan> = plans.iter().filter(|plan| plan.mode.is_ordered() || !needs_log).collect();
        for &fault in SplitFault::VARIANTS {
            let turns = plans.iter().cycle().skip(stage as usize + fault as usize);
            for plan in turns.take(if is_full { plans.len() } else { 1 }) {
                run_row(Plan::clone(plan), stage, fault);
            }
        }
    }
}
