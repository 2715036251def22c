//! The transaction settings of a simulation run. They extend the run's plan of nodes and faults.

use crate::sim::plan::{Plan, PlanOptions, Profile, groups};
use crate::sim::rng::Rng;
use crate::sim::time::{MS, SEC, Time};
use fulcrum_cluster::map::ClusterMap;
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
    /// Coordinator crashes per million effects of the two-phase commit core. The coordinator crashes just before it
    /// would execute the effect.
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
    /// Whether the simulation takes backups while the transactions run.
    pub backups: bool,
    /// Whether some reads ask for read locks.
    pub read_locks: bool,
    /// How far the issue time of a new transaction id is backdated, in milliseconds. One value is chosen at random.
    /// Some are close to the maximum transaction age, so that attempts exceed that age while in flight.
    pub issued_before_ms: Vec<u64>,
}

/// Returns the plan of a seed with transactions. It uses the same nodes and faults as the seed's plan without
/// transactions, and has two keyspaces. If the first keyspace is `sync`, the second is too. If the first is `raft` or
/// `paxos`, the second can have a different mode.
#[must_use]
pub fn of(seed: u64, choice: PlanOptions) -> Plan {
    let nodes_only = PlanOptions { mode: Some(first_mode(seed, choice.mode)), transactions: false, ..choice };
    let mut plan = Plan::of(seed, nodes_only);
    if plan.profile == Profile::BeyondBound {
        // Replace the `BeyondBound` profile. Its clock rates exceed the drift limit, so leases guarantee nothing, and
        // the linearizable reads of transactions depend on leases.
        let profile = Profile::Swarm;
        plan = Plan::of(seed, PlanOptions { profile, ..nodes_only });
    }
    let mut rng = Rng::new(seed ^ 0x7a45_0c71);
    plan.map = Arc::new(map(&plan, &mut rng));
    let keys = rng.range(1, 2) as usize;
    plan.groups =
        [KeyspaceId(1), KeyspaceId(2)].into_iter().flat_map(|keyspace| groups(&plan.map, keyspace, keys)).collect();
    plan.load.processes = 0;
    // Coalesce writes for one seed in seven. The condition excludes the regression seeds in `seeds.txt`, because
    // coalescing would change their runs, and they might no longer reproduce their bugs.
    plan.coalesces_writes = seed % 7 == 6;
    plan.safety = rng.range(3, 6) * SEC;
    // Enable backups based on the seed number. No regression seed in `seeds.txt` enables them, so those seeds still
    // reproduce their bugs.
    let backups = matches!(seed % 11, 4 | 6 | 8 | 10);
    plan.transactions =
        Some(TransactionPlan { backups, read_locks: seed % 13 == 10 && !choice.distant, ..chosen(&mut rng) });
    if choice.distant {
        plan.safety *= 3;
        plan.transactions = plan.transactions.take().map(|drawn| in_zones(drawn, plan.profile));
    }
    plan
}

/// Replaces the drawn timeouts by the defaults. In the profile `calm`, coordinators and clients cause no faults.
fn in_zones(drawn: TransactionPlan, profile: Profile) -> TransactionPlan {
    let options = Options { forget_batch: drawn.options.forget_batch, ..Options::default() };
    let drawn = TransactionPlan { options, timeout: 8 * SEC, ..drawn };
    if profile != Profile::Calm {
        return drawn;
    }
    TransactionPlan { crash_ppm: 0, vanishing: 0, reused: 0, timeout: 16 * SEC, issued_before_ms: vec![0], ..drawn }
}

fn first_mode(seed: u64, choice: Option<Mode>) -> Mode {
    match (choice, seed % 9) {
        (Some(mode), _) if !mode.may_lose_writes() => mode,
        // Select `raft` or `paxos` based on the seed number. No regression seed in `seeds.txt` selects either, so those
        // seeds still reproduce their bugs.
        (None, 3) => Mode::Raft,
        (None, 7) => Mode::Paxos,
        _ => Mode::Sync,
    }
}

/// Returns the plan's cluster map with a second keyspace added. The second keyspace copies the options of the first,
/// except for the number of groups. If the first keyspace is `raft` or `paxos`, the mode can differ too.
fn map(plan: &Plan, rng: &mut Rng) -> ClusterMap {
    let mut map = ClusterMap::clone(&plan.map);
    let first = map.keyspace(KeyspaceId(1)).map(|keyspace| keyspace.options.clone());
    let mut second = first.expect("the plan has a keyspace");
    second.groups = rng.one_of(&[1, 1, 2]);
    if plan.mode.is_voting() {
        second.mode = rng.one_of(&[plan.mode, plan.mode, Mode::Sync, Mode::Raft, Mode::Paxos]);
    }
    map.add_keyspace("second", second).expect("the options are those of the first keyspace");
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
            // The regression seeds depend on this value. The test `quiescence` uses the default.
            forget_every: Duration::ZERO,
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
        read_locks: false,
        issued_before_ms: match rng.below(4) {
            0 => vec![0, max_age - 3_000, max_age - 1_500],
            _ => vec![0],
        },
    }
}
