//! The transaction settings of a simulation run. They extend the run's plan of nodes and faults.

use crate::sim::plan::{Plan, PlanOptions, Profile, groups};
use crate::sim::rng::Rng;
use crate::sim::time::{MS, SEC, Time};
use fulcrum_common::map::ClusterMap;
use fulcrum_two_phase::Options;
use fulcrum_types::{KeyspaceId, MapVersion, Mode};
use std::sync::Arc;
use std::time::Duration;

/// Coordinators and the load of their clients.
#[derive(Clone, Debug)]
pub struct TransactionPlan {
    /// Number of coordinators.
    pub coordinators: usize,
    /// Number of clients. The first client always runs the list-append workload.
    pub clients: usize,
    /// Percentage of clients that run the bank workload.
    pub bankers: u32,
    /// Options of each coordinator's two-phase commit core.
    pub options: Options,
    /// Probability that a coordinator crashes before an effect, per million.
    pub crash_ppm: u32,
    /// Longest time until a crashed coordinator restarts.
    pub away_max: Time,
    /// Longest pause between two transactions of a client.
    pub think_max: Time,
    /// Longest timeout of a commit.
    pub timeout: Time,
    /// Percentage of commits during which the client disconnects.
    pub vanishing: u32,
    /// Percentage of commits that are sent to two coordinators at once.
    pub doubled: u32,
    /// Percentage of commits with an id that another transaction also uses.
    pub reused: u32,
    /// Percentage of commits that are resent after the client has received the response.
    pub repeated: u32,
    /// Percentage of operations on one key without a coordinator.
    pub plain: u32,
    /// Whether backups run at the same time.
    pub backups: bool,
    /// How far the issue time of a new transaction id is backdated, in milliseconds. One value is chosen at random.
    /// Some are close to the maximum transaction age, so that attempts exceed that age while in flight.
    pub issued_before_ms: Vec<u64>,
}

/// Returns the plan of a seed with transactions. It uses the nodes and faults of the plan without transactions, and has
/// two keyspaces. Either both are `sync`, or the first one is `raft` or `paxos` and the second one can have another
/// mode.
#[must_use]
pub fn of(seed: u64, choice: PlanOptions) -> Plan {
    let nodes_only = PlanOptions {
        mode: Some(first_mode(seed, choice.mode)),
        transactions: false,
        ..choice
    };
    let mut plan = Plan::of(seed, nodes_only);
    if plan.profile == Profile::BeyondBound {
        // If clock rates exceed the drift limit, leases guarantee nothing. Linearizable reads depend on leases, so use
        // another profile.
        let profile = Profile::Swarm;
        plan = Plan::of(seed, PlanOptions { profile, ..nodes_only });
    }
    let mut rng = Rng::new(seed ^ 0x7a45_0c71);
    plan.map = Arc::new(map(&plan, &mut rng));
    let keys = rng.range(1, 2) as usize;
    plan.groups = [KeyspaceId(1), KeyspaceId(2)]
        .into_iter()
        .flat_map(|keyspace| groups(&plan.map, keyspace, keys))
        .collect();
    plan.load.processes = 0;
    // Select by seed number. No regression seed in `seeds.txt` satisfies this condition, so those seeds still reproduce
    // their bugs.
    plan.coalesces_writes = seed % 7 == 6;
    plan.safety = rng.range(3, 6) * SEC;
    // Select by seed number. No regression seed in `seeds.txt` satisfies this condition, so those seeds still reproduce
    // their bugs.
    let backups = matches!(seed % 11, 4 | 6 | 8 | 10);
    plan.transactions = Some(TransactionPlan {
        backups,
        ..chosen(&mut rng)
    });
    plan
}

fn first_mode(seed: u64, choice: Option<Mode>) -> Mode {
    match (choice, seed % 9) {
        (Some(mode), _) if !mode.may_lose_writes() => mode,
        // Select by seed number. No regression seed in `seeds.txt` falls into these two cases, so those seeds still
        // reproduce their bugs.
        (None, 3) => Mode::Raft,
        (None, 7) => Mode::Paxos,
        _ => Mode::Sync,
    }
}

/// Adds a second keyspace with its own number of groups. If the first keyspace is `raft` or `paxos`, the mode can
/// differ too. All other options are the same.
fn map(plan: &Plan, rng: &mut Rng) -> ClusterMap {
    let mut map = ClusterMap::clone(&plan.map);
    let first = map.keyspace(KeyspaceId(1)).map(|keyspace| keyspace.options.clone());
    let mut second = first.expect("the plan has a keyspace");
    second.groups = rng.one_of(&[1, 1, 2]);
    if plan.mode.is_voting() {
        second.mode = rng.one_of(&[plan.mode, plan.mode, Mode::Sync, Mode::Raft, Mode::Paxos]);
    }
    map.add_keyspace("second", second)
        .expect("the options are those of the first keyspace");
    map.with_version(MapVersion(1))
}

fn chosen(rng: &mut Rng) -> TransactionPlan {
    let spread = Duration::from_millis(rng.one_of(&[100, 300]));
    let max_age = 30_000;
    TransactionPlan {
        coordinators: rng.one_of(&[1, 2, 2, 3]),
        clients: rng.range(2, 5) as usize,
        bankers: rng.one_of(&[0, 40, 40, 100]),
        options: Options {
            heartbeat: spread,
            prepare_max: Duration::from_millis(rng.one_of(&[800, 3_000, 3_000])),
            decide_reserve: Duration::from_millis(rng.one_of(&[50, 200])),
            pause: Duration::from_millis(rng.one_of(&[20, 50])),
            linger: Duration::from_millis(rng.one_of(&[500, 3_000, 10_000])),
            forget_batch: rng.one_of(&[1, 4, 64]),
            ..Options::default()
        },
        crash_ppm: rng.one_of(&[0, 2_000, 10_000, 30_000]),
        away_max: rng.one_of(&[50, 500, 3_000]) * MS,
        think_max: rng.one_of(&[20, 60, 120]) * MS,
        timeout: rng.one_of(&[500, 1_500, 4_000]) * MS,
        vanishing: rng.one_of(&[0, 3, 10]),
        doubled: rng.one_of(&[0, 10, 30]),
        reused: rng.one_of(&[0, 0, 0, 15]),
        repeated: rng.one_of(&[0, 5, 20]),
        plain: rng.one_of(&[0, 20, 40]),
        backups: false,
        issued_before_ms: match rng.below(4) {
            0 => vec![0, max_age - 3_000, max_age - 1_500],
            _ => vec![0],
        },
    }
}
