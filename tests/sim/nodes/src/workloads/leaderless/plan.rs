//! The plan of a run with a `leaderless` keyspace.

use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC};
use crate::faults::Fault;
use crate::plan::features::Feature;
use crate::plan::parameters::{self, cluster_map, groups};
use crate::plan::{Load, Plan, Profile, Selection};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_replication::leaderless::Options;
use fulcrum_types::{Conflicts, GroupId, KeyspaceId, Mode, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// The clients, the placement and the timeouts of a run.
#[derive(Clone, Debug)]
pub struct LeaderlessPlan {
    /// The options of the keyspace.
    pub keyspace: KeyspaceOptions,
    /// Timeouts and limits of the cores. Each node fills in the rest.
    pub options: Options,
    /// Number of clients. Each has one session and waits for one call at a time.
    pub clients: usize,
    /// Percentage of writes that are deletes.
    pub deletes: u32,
    /// Percentage of puts with a time to live.
    pub expiring: u32,
    /// Percentage of writes without a causal context.
    pub blind: u32,
    /// Percentage of placement's steps that begin to replace a replica. It takes 10 steps per second.
    pub replacements: u32,
    /// Whether W replicas of a group can be without their data at the same time.
    pub loses_too_many_disks: bool,
    /// Whether older copies of disks are too recent for the disk version to reveal them.
    pub hides_older_disks: bool,
}

/// Returns the plan of a seed. The network, the disks and the clocks are those of the seed in `async`.
pub(crate) fn draw(seed: u64, selection: Selection) -> Plan {
    let base = parameters::draw(seed, Selection { mode: Some(Mode::Async), ..selection });
    let mut rng = Rng::new(seed ^ 0x1ead);
    let keyspace = KeyspaceOptions { fsync: base.fsync, ..draw_keyspace(&mut rng) };
    let spare_nodes = rng.one_of(&[0, 1, 1, 2]);
    let nodes: Vec<NodeId> = (1..=u64::from(keyspace.replication_factor) + spare_nodes).map(NodeId).collect();
    let map = Arc::new(cluster_map(&nodes, keyspace.clone()));

    Plan {
        mode: Mode::Leaderless,
        groups: groups(&map, KeyspaceId(1), rng.range(2, 8) as usize),
        jumping_clocks: nodes.iter().copied().filter(|_| rng.percent(20)).collect(),
        tick: rng.one_of(&[25, 50]) * MS,
        load: Load { processes: 0, think_max: rng.one_of(&[40, 120, 400]) * MS, ..base.load },
        faults: draw_faults(&mut rng, &base),
        fault_every: rng.range(200 * MS, 2 * SEC),
        // The longest faults last until all faults end.
        fault_max: rng.one_of(&[300 * MS, SEC, 3 * SEC, 10 * SEC]),
        safety_phase: rng.range(3, 6) * SEC * if base.has(Feature::Zones) { 2 } else { 1 },
        recovery_limit: base.recovery_limit.max(30 * SEC),
        leaderless: Some(draw_settings(&mut rng, keyspace, base.profile)),
        nodes,
        map,
        ..base
    }
}

/// Draws N, W, R and the conflict option. Half of the keyspaces have majorities as quorums.
fn draw_keyspace(rng: &mut Rng) -> KeyspaceOptions {
    use Conflicts::{Counter, LastWriterWins, Siblings};
    let factor = rng.one_of(&[1, 2, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5]);
    let mut options = KeyspaceOptions {
        groups: rng.one_of(&[1, 1, 1, 2]),
        conflicts: rng.one_of(&[Siblings, Siblings, LastWriterWins, Counter]),
        ..KeyspaceOptions::of(Mode::Leaderless, factor)
    };
    if rng.percent(50) {
        options.write_quorum = rng.range(1, factor.into()) as u32;
        options.read_quorum = rng.range(1, factor.into()) as u32;
    }
    options
}

/// Returns the faults of the base plan, sometimes with more crashes and lost disks. Lost disks also replace hand-overs,
/// which need a primary.
fn draw_faults(rng: &mut Rng, base: &Plan) -> Vec<Fault> {
    let replace = |fault: &Fault| match fault {
        Fault::HandOver => Fault::Wipe,
        other => *other,
    };
    let mut faults: Vec<Fault> = base.faults.iter().map(replace).collect();
    if matches!(base.profile, Profile::Swarm | Profile::Crash) && rng.percent(40) {
        faults.extend([Fault::Wipe, Fault::Crash]);
    }
    faults
}

fn draw_settings(rng: &mut Rng, keyspace: KeyspaceOptions, profile: Profile) -> LeaderlessPlan {
    // Short intervals let repair and garbage collection run many times between two faults.
    let repair_every = Duration::from_millis(rng.one_of(&[100, 200, 400, 1_000]));
    let factor = keyspace.replication_factor as usize;
    let options = Options {
        repair_every,
        idle_repair_every: repair_every * 3,
        hand_over_within: Duration::from_secs(rng.one_of(&[1, 4])),
        scrub_every: Duration::from_secs(rng.one_of(&[2, 86_400, 86_400])),
        page_bytes: rng.one_of(&[100, 1_000, 256 * 1024]),
        ..Options::new(GroupId::ZERO, NodeId::ZERO, keyspace.conflicts, factor)
    };

    LeaderlessPlan {
        options,
        clients: rng.range(2, 6) as usize,
        deletes: rng.one_of(&[0, 10, 40]),
        expiring: rng.one_of(&[0, 0, 20]),
        blind: rng.one_of(&[0, 10, 50]),
        replacements: rng.one_of(&[0, 5, 30]) * u32::from(profile != Profile::Calm),
        loses_too_many_disks: rng.percent(if keyspace.write_quorum == 1 { 50 } else { 20 }),
        hides_older_disks: rng.percent(10),
        keyspace,
    }
}
