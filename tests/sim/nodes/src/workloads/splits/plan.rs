//! The settings of a run with splits. They extend the run's plan of nodes, faults and transactions.

use super::stages::{SplitFault, Stage};
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::features::Feature;
use crate::plan::{GroupPlan, Plan, Profile, Selection, parameters};
use crate::workloads::{leaderless, transactions};
use fulcrum_types::Mode;

/// Placement, the faults of splits, and the batch clients.
#[derive(Clone, Debug)]
pub struct SplitSettings {
    /// The groups at the start, with the keys that clients use. [`Plan::groups`] changes with the cluster map.
    pub first_groups: Vec<GroupPlan>,
    /// When placement plans the first split.
    pub first_split: Time,
    /// Longest pause between two turns of placement.
    pub place_every: Time,
    /// Placement plans splits until the cluster has this many groups.
    pub groups_max: usize,
    /// Longest delay of a map on its way to a router or coordinator, and of one map in ten on its way to a node.
    pub map_delay_max: Time,
    /// Percentage of the stages of splits that a fault hits.
    pub faulty_stages: u32,
    /// Percentage of single reads and writes that go to a random group.
    pub misrouted: u32,
    /// Number of clients that send batches and scans.
    pub batch_clients: usize,
    /// Faults that a test has scheduled, in order.
    pub script: Vec<(Stage, SplitFault)>,
}

/// Returns the plan of a seed with splits.
pub(crate) fn draw(seed: u64, selection: Selection, has_transactions: bool) -> Plan {
    let mut rng = Rng::new(seed ^ 0x5107_0001);
    let mut plan = match selection.mode {
        Some(Mode::Leaderless) => leaderless::plan::draw(seed, selection),
        _ => Plan { seed, ..draw_ordered(&mut rng, selection, has_transactions) },
    };
    // Placement splits no group during a replacement.
    if let Some(leaderless) = &mut plan.leaderless {
        leaderless.replacements = leaderless.replacements.min(5);
    }
    // With few faults, more splits finish during the fault phase, and more faults hit their stages.
    plan.fault_every *= rng.one_of(&[1, 1, 4]);
    plan.fault_max = plan.fault_max.min(plan.safety_phase / 2);
    plan.splits = Some(SplitSettings {
        first_groups: plan.groups.clone(),
        first_split: rng.range(100 * MS, plan.safety_phase / 3),
        place_every: plan.safety_phase / rng.one_of(&[3, 3, 10]),
        groups_max: plan.groups.len() + rng.one_of(&[2, 3, 4]),
        map_delay_max: rng.one_of(&[5, 100, 600]) * MS,
        faulty_stages: if plan.profile == Profile::Calm { 0 } else { rng.one_of(&[5, 15, 30]) },
        misrouted: rng.one_of(&[0, 5, 20]),
        batch_clients: if plan.transactions.is_some() || plan.leaderless.is_some() { 0 } else { 2 },
        script: Vec::new(),
    });
    plan
}

fn draw_ordered(rng: &mut Rng, selection: Selection, has_transactions: bool) -> Plan {
    let drawn = if has_transactions {
        rng.one_of(&[Mode::Sync, Mode::Sync, Mode::Raft, Mode::Paxos])
    } else {
        rng.one_of(&[Mode::Sync, Mode::Sync, Mode::Async, Mode::Async, Mode::Raft, Mode::Paxos])
    };
    let selection = Selection { mode: selection.mode.or(Some(drawn)), ..selection };
    let draw_base = if has_transactions { transactions::plan::draw } else { parameters::draw };
    // Small clusters are faster to simulate.
    let mut plans = std::iter::repeat_with(|| draw_base(rng.next(), selection));
    let is_small = |plan: &Plan| plan.nodes.len() <= 4 && plan.groups.len() <= 3;
    let has_spare_node = |plan: &Plan| plan.groups[0].replicas.len() < plan.nodes.len();
    let is_usable = |plan: &Plan| is_small(plan) && (has_spare_node(plan) || !plan.has(Feature::Relocation));
    let mut plan = plans.find(is_usable).expect("the iterator has no end");

    plan.safety_phase = rng.range(1_200, 2_200) * MS;
    if plan.has(Feature::LongRun) {
        plan.safety_phase *= 4;
    }
    if plan.has(Feature::Zones) {
        plan.safety_phase *= 6;
    }
    plan.load.processes = plan.load.processes.min(2);
    plan.load.value_max = plan.load.value_max.min(100);
    if let Some(transactions) = &mut plan.transactions {
        transactions.coordinators = transactions.coordinators.max(2);
        transactions.doubled = rng.one_of(&[10, 50, 100]);
        transactions.clients = transactions.clients.min(3);
        transactions.repeated = rng.one_of(&[10, 50, 100]);
    }
    plan
}
