//! The move settings of a simulation run. They extend the run's plan of nodes, faults and transactions.

use super::drivers::ScriptedFault;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::plan::features::Feature;
use crate::plan::{GroupPlan, Plan, Profile, Selection, parameters};
use crate::workloads::transactions;
use fulcrum_replication::slot_move::Settings;
use fulcrum_types::{Fsync, Mode};

/// The operator, the drivers and the batch clients.
#[derive(Clone, Debug)]
pub struct MovePlan {
    /// The groups at the start, with the keys that clients use. [`Plan::groups`] changes with the cluster map.
    pub first_groups: Vec<GroupPlan>,
    /// The groups that a scale has removed.
    pub removed_groups: Vec<GroupPlan>,
    /// When the operator starts the first scale.
    pub first_scale: Time,
    /// Longest pause between two commands of the operator. `None` if the operator starts only one scale.
    pub operate_every: Option<Time>,
    /// A scale selects a number of groups up to this one.
    pub groups_max: u64,
    /// Percentage of the operator's commands during a scale that cancel it.
    pub cancels: u32,
    /// Settings of the drivers.
    pub settings: Settings,
    /// Longest delay of a map on its way to a router or coordinator, and of one map in ten on its way to a node.
    pub map_delay_max: Time,
    /// Effects of drivers that a fault hits, per million.
    pub fault_ppm: u32,
    /// Effects of drivers that are executed again later, per million.
    pub duplicate_ppm: u32,
    /// Percentage of single reads and writes that go to a random group.
    pub misrouted: u32,
    /// Number of clients that send batches and scans.
    pub batch_clients: usize,
    /// Faults that a test has scheduled, in order.
    pub script: Vec<ScriptedFault>,
}

/// Returns the plan of a seed with moves.
pub(crate) fn draw(seed: u64, selection: Selection, has_transactions: bool) -> Plan {
    let mut rng = Rng::new(seed ^ 0x5107_0001);
    let drawn = if has_transactions {
        rng.one_of(&[Mode::Sync, Mode::Sync, Mode::Raft, Mode::Paxos])
    } else {
        rng.one_of(&[Mode::Sync, Mode::Sync, Mode::Async, Mode::Async, Mode::Raft, Mode::Paxos])
    };
    let selection = Selection { mode: selection.mode.or(Some(drawn)), ..selection };
    let draw_base = if has_transactions { transactions::plan::draw } else { parameters::draw };
    // Small clusters are faster to simulate. Every write must be synced, because the checks read the disks of a group
    // at the moment of its removal.
    let mut plans = std::iter::repeat_with(|| draw_base(rng.next(), selection));
    let is_small = |plan: &Plan| plan.nodes.len() <= 4 && plan.groups.len() <= 3;
    let found = plans.find(|plan| is_small(plan) && plan.fsync == Fsync::Always);
    let mut plan = found.expect("the iterator has no end");
    plan.seed = seed;
    plan.safety_phase = rng.range(1_200, 2_200) * MS;
    if plan.has(Feature::LongRun) {
        plan.safety_phase *= 4;
    }
    if plan.has(Feature::Zones) {
        plan.safety_phase *= 6;
    }
    // With few faults, more moves finish during the fault phase, and more faults hit their steps.
    plan.fault_every *= rng.one_of(&[1, 1, 4]);
    plan.fault_max = plan.fault_max.min(plan.safety_phase / 2);
    plan.load.processes = plan.load.processes.min(2);
    plan.load.value_max = plan.load.value_max.min(100);
    if let Some(transactions) = &mut plan.transactions {
        transactions.coordinators = transactions.coordinators.max(2);
        transactions.doubled = rng.one_of(&[10, 50, 100]);
        transactions.clients = transactions.clients.min(3);
        transactions.repeated = rng.one_of(&[10, 50, 100]);
    }
    let drawn = draw_settings(&plan, &mut rng);
    plan.moves = Some(if plan.has(Feature::Zones) { in_zones(drawn, plan.profile) } else { drawn });
    plan
}

/// Makes batches and pages larger, because each of them costs several round trips.
fn in_zones(mut drawn: MovePlan, profile: Profile) -> MovePlan {
    drawn.settings.batch_slots = drawn.settings.batch_slots.max(300);
    drawn.settings.burst_bytes = drawn.settings.burst_bytes.max(100_000);
    drawn.operate_every = drawn.operate_every.map(|every| every * 10);
    if profile == Profile::Calm {
        drawn.duplicate_ppm = 0;
    }
    drawn
}

fn draw_settings(plan: &Plan, rng: &mut Rng) -> MovePlan {
    MovePlan {
        first_groups: plan.groups.clone(),
        removed_groups: Vec::new(),
        first_scale: rng.range(100, 500) * MS,
        operate_every: Some(rng.one_of(&[100, 400]) * MS),
        groups_max: rng.one_of(&[2, 2, 3]),
        cancels: rng.one_of(&[0, 0, 5, 20]),
        settings: Settings {
            burst_pages: 3,
            batch_slots: if rng.percent(3) {
                Settings::default().batch_slots
            } else {
                rng.one_of(&[100, 300, 300, 1_024])
            },
            burst_bytes: rng.one_of(&[100, 1_000, 1_000, 100_000]),
        },
        map_delay_max: rng.one_of(&[5, 100, 600]) * MS,
        fault_ppm: match plan.profile {
            Profile::Calm => 0,
            _ => rng.one_of(&[5_000, 20_000, 50_000]),
        },
        duplicate_ppm: rng.one_of(&[0, 30_000, 200_000]),
        misrouted: rng.one_of(&[0, 5, 20]),
        batch_clients: if plan.transactions.is_some() { 0 } else { 2 },
        script: Vec::new(),
    }
}
