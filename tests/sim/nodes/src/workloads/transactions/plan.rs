//! The transaction settings of a simulation run. They extend the run's plan of nodes and faults.

use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::features::Feature;
use crate::plan::{Plan, Profile, Selection, parameters};
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_placement::AddKeyspace;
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
    /// Coordinator crashes per million effects of the core. The coordinator crashes just before the effect.
    pub crash_ppm: u32,
    /// Longest time until a crashed coordinator restarts.
    pub downtime_max: Time,
    /// Longest pause between two transactions of a client.
    pub think_max: Time,
    /// Longest timeout of a commit.
    pub timeout: Time,
    /// Percentage of commits during which the client disconnects.
    pub disconnects: u32,
    /// Percentage of commits that are sent to two coordinators at once.
    pub doubled: u32,
    /// Percentage of commits with an id that another transaction also uses.
    pub reused: u32,
    /// Percentage of commits that are resent after the client has received the response.
    pub repeated: u32,
    /// Percentage of operations on one key without a coordinator.
    pub plain: u32,
    /// The possible ages of a new transaction id, in milliseconds. Some are close to the maximum transaction age, so
    /// that attempts exceed that age while in flight.
    pub id_ages_ms: Vec<u64>,
}

/// Returns the plan of a seed with transactions. It has the nodes and faults of the seed's plan with single keys, and a
/// second keyspace.
pub(crate) fn draw(seed: u64, selection: Selection) -> Plan {
    let mode = selection.mode.filter(|mode| !mode.may_lose_writes()).unwrap_or(Mode::Sync);
    let selection = Selection { mode: Some(mode), ..selection };
    let mut plan = parameters::draw(seed, selection);
    if plan.profile == Profile::BeyondBound {
        // The linearizable reads of transactions depend on leases, which guarantee nothing in this profile.
        plan = parameters::draw(seed, Selection { profile: Profile::Swarm, ..selection });
    }

    let mut rng = Rng::new(seed ^ 0x7a45_0c71);
    plan.map = Arc::new(with_second_keyspace(&plan, &mut rng));
    let keys = rng.range(1, 2) as usize;
    plan.groups = plan.map.keyspaces().keys().flat_map(|id| parameters::groups(&plan.map, *id, keys)).collect();
    plan.load.processes = 0;
    plan.safety_phase = rng.range(3, 6) * SEC;

    let mut settings = draw_settings(&mut rng);
    if plan.has(Feature::Zones) {
        plan.safety_phase *= 3;
        settings = in_zones(settings, plan.profile);
    }
    Plan { transactions: Some(settings), ..plan }
}

/// Replaces the drawn timeouts by the defaults. In the profile `calm`, coordinators and clients cause no faults.
fn in_zones(drawn: TransactionPlan, profile: Profile) -> TransactionPlan {
    let options = Options { forget_batch: drawn.options.forget_batch, ..Options::default() };
    let drawn = TransactionPlan { options, timeout: 8 * SEC, ..drawn };
    if profile != Profile::Calm {
        return drawn;
    }
    TransactionPlan { crash_ppm: 0, disconnects: 0, reused: 0, timeout: 16 * SEC, id_ages_ms: vec![0], ..drawn }
}

/// Returns the plan's cluster map with a second keyspace, which has its own number of groups. If the first keyspace is
/// `raft` or `paxos`, the mode can differ too.
fn with_second_keyspace(plan: &Plan, rng: &mut Rng) -> ClusterMap {
    let mut options = plan.map.keyspaces()[&KeyspaceId(1)].options.clone();
    options.groups = rng.one_of(&[1, 1, 2]);
    if plan.mode.is_voting() {
        options.mode = rng.one_of(&[plan.mode, plan.mode, Mode::Sync, Mode::Raft, Mode::Paxos]);
    }

    let mut map = ClusterMap::clone(&plan.map);
    map.add_keyspace("second", options).expect("the options are those of the first keyspace");
    map.with_version(MapVersion(1))
}

fn draw_settings(rng: &mut Rng) -> TransactionPlan {
    let heartbeat = Duration::from_millis(rng.one_of(&[100, 300]));
    let age_max_ms = MAX_TRANSACTION_AGE.as_millis() as u64;
    TransactionPlan {
        coordinators: rng.one_of(&[1, 2, 2, 3]),
        clients: rng.range(2, 5) as usize,
        bankers: rng.one_of(&[0, 40, 40, 100]),
        options: Options {
            heartbeat,
            prepare_max: Duration::from_millis(rng.one_of(&[800, 3_000, 3_000])),
            decide_reserve: Duration::from_millis(rng.one_of(&[50, 200])),
            pause: Duration::from_millis(rng.one_of(&[20, 50])),
            linger: Duration::from_millis(rng.one_of(&[500, 3_000, 10_000])),
            forget_batch: rng.one_of(&[1, 4, 64]),
            ..Options::default()
        },
        crash_ppm: rng.one_of(&[0, 2_000, 10_000, 30_000]),
        downtime_max: rng.one_of(&[50, 500, 3_000]) * MS,
        think_max: rng.one_of(&[20, 60, 120]) * MS,
        timeout: rng.one_of(&[500, 1_500, 4_000]) * MS,
        disconnects: rng.one_of(&[0, 3, 10]),
        doubled: rng.one_of(&[0, 10, 30]),
        reused: rng.one_of(&[0, 0, 0, 15]),
        repeated: rng.one_of(&[0, 5, 20]),
        plain: rng.one_of(&[0, 20, 40]),
        id_ages_ms: if rng.percent(25) { vec![0, age_max_ms - 3_000, age_max_ms - 1_500] } else { vec![0] },
    }
}
