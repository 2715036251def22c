//! Draws the nodes, limits, timers, load and faults that all plans have.
//!
//! All parameters come from one stream of random numbers. A further draw changes the plans of the recorded seeds, so
//! prefer a [`Feature`], or [`Rng::named`].

use super::features::Feature;
use super::{DiskSpeed, GroupPlan, Load, Plan, Profile, Selection, zones};
use crate::environment::metadata::MetadataQuality;
use crate::environment::network::Quality;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time, US};
use crate::faults::Fault;
use bytes::Bytes;
use fulcrum_cluster::keyspace::{KeyspaceOptions, RATE_DRIFT_PPM, Timing};
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_replication::Options;
use fulcrum_types::{Fsync, GroupId, KeyspaceId, MapVersion, Mode, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// Returns the plan of a run with single keys in an ordered keyspace. The other workloads extend it.
pub(crate) fn draw(seed: u64, selection: Selection) -> Plan {
    let mut rng = Rng::new(seed);
    let has_zones = selection.features.contains(Feature::Zones);
    let profile = if selection.profile == Profile::Mixed { profile(&mut rng) } else { selection.profile };
    let has_local_reads = selection.features.contains(Feature::LocalReads);
    // Read leases guarantee nothing beyond the drift limit.
    let profile = if has_local_reads && profile == Profile::BeyondBound { Profile::Swarm } else { profile };
    let is_beyond_bound = profile == Profile::BeyondBound;

    let drawn_mode = if rng.percent(65) { Mode::Sync } else { Mode::Async };
    let mode = selection.mode.unwrap_or(drawn_mode);
    // Local reads need a backup. In a large group, a failover can also leave their holder behind.
    let factor_min = if has_local_reads { rng.one_of(&[2, 2, 2, 2, 3, 3, 3, 5]) } else { 1 };
    let mut sizes = std::iter::repeat_with(|| nodes_and_factor(&mut rng, mode));
    let (nodes, factor) = sizes.find(|(_, factor)| *factor >= factor_min).expect("the iterator has no end");
    let options = options(&mut rng, mode, factor);
    let options = if has_zones { zones::with_default_timers(&options) } else { options };
    let heartbeat = options.heartbeat.as_nanos() as Time;

    // Voting groups always sync before they respond.
    let fsync = if rng.percent(8) && !mode.is_voting() { Fsync::Interval } else { Fsync::Always };
    let keyspace = keyspace(&mut rng, is_beyond_bound, factor, fsync, &options);
    let map = Arc::new(cluster_map(&nodes, keyspace));

    let plan = Plan {
        seed,
        features: selection.features,
        profile,
        mode,
        fsync,
        groups: groups(&map, KeyspaceId(1), rng.range(1, 6) as usize),
        tick: heartbeat / 4,
        rate_ppm: if is_beyond_bound { rng.range(100_000, 600_000) } else { allowed_rate_ppm(&options) },
        jumping_clocks: jumping_clocks(seed, &nodes, factor),
        zones: None,
        quality: network_quality(&mut rng, profile, heartbeat),
        store_quality: store_quality(&mut rng, profile, heartbeat),
        has_relays: true,
        disk: disk_speed(&mut rng),
        engine: None,
        load: load(&mut rng, &options),
        faults: faults(&mut rng, profile),
        fault_every: rng.range(200 * MS, 2 * SEC),
        fault_max: rng.one_of(&[4, 10, 30]) * options.grace.as_nanos() as Time / 4,
        iteration_stall_ppm: rng.one_of(&[0, 200, 1_000, 3_000]),
        safety_phase: rng.range(8, 14) * SEC,
        recovery_limit: 20 * SEC,
        transactions: None,
        splits: None,
        applications: false,
        leaderless: None,
        nodes,
        map,
        options,
    };
    if has_zones { zones::spread(plan) } else { plan }
}

/// Returns how far the rate of one clock may deviate. One clock can be fast while another is slow. At exactly half of
/// the drift limit, their rates would differ by slightly more than the limit.
pub(crate) fn allowed_rate_ppm(options: &Options) -> u64 {
    u64::from(options.drift_ppm) * 49 / 100
}

fn profile(rng: &mut Rng) -> Profile {
    match rng.below(100) {
        0..5 => Profile::Calm,
        5..60 => Profile::Swarm,
        60..72 => Profile::Network,
        72..84 => Profile::Crash,
        84..90 => Profile::Metadata,
        90..95 => Profile::HandOver,
        _ => Profile::BeyondBound,
    }
}

/// Returns the nodes, and the number of replicas in each group. Voting groups have an odd number of replicas.
fn nodes_and_factor(rng: &mut Rng, mode: Mode) -> (Vec<NodeId>, usize) {
    let nodes = |count: usize| (1..=count as u64).map(NodeId).collect();
    if mode.is_voting() {
        let count: usize = rng.one_of(&[1, 3, 3, 3, 3, 4, 5, 5, 7]);
        let factor = count.min(rng.one_of(&[3, 3, 3, 5, 7]));
        return (nodes(count), (factor - 1) / 2 * 2 + 1);
    }

    let count: usize = rng.one_of(&[1, 2, 3, 3, 3, 3, 4, 5, 5]);
    (nodes(count), count.min(rng.one_of(&[1, 2, 3, 3, 3, 3, 4, 5])))
}

fn options(rng: &mut Rng, mode: Mode, replicas: usize) -> Options {
    let mut options = Options::new(GroupId::ZERO, NodeId::ZERO, mode);
    let heartbeat = Duration::from_millis(rng.range(20, 60));
    let lease = heartbeat * rng.range(4, 10) as u32;
    options.heartbeat = heartbeat;
    options.lease = lease;
    options.drift_ppm = RATE_DRIFT_PPM;
    options.grace = options.stretched(lease) + heartbeat * rng.range(1, 4) as u32;

    options.silent_after = lease * rng.range(2, 6) as u32 / 4;
    options.lag_after = lease * rng.range(1, 6) as u32;
    options.lag_entries = rng.one_of(&[8, 64, 20_000]);
    options.acknowledge_within = lease * rng.range(1, 4) as u32;
    options.retry_after = heartbeat * rng.range(1, 4) as u32;
    // The default of 30 s exceeds the time limit for a recovery.
    options.slow.return_after = Duration::from_secs(2);

    // A learner copies one send window per round trip, and must copy at most 200 during the recovery. The log for an
    // absent peer can have 8 times the retained size.
    options.append_bytes = rng.one_of(&[200, 2_000, 512 * 1024]);
    options.in_flight_bytes = options.append_bytes * rng.range(1, 8) as usize;
    options.retain_bytes = rng.one_of(&[0, 500, 4_000, 4 * 1024 * 1024]).min(options.in_flight_bytes * 200 / 8);
    options.waiting_max = rng.one_of(&[4, 32, 10_000]);

    options.min_in_sync = match mode {
        Mode::Sync => rng.range(1, replicas as u64 / 2 + 1) as usize,
        Mode::Async | Mode::Leaderless => 1,
        Mode::Raft | Mode::Paxos => replicas / 2 + 1,
    };
    options
}

fn keyspace(rng: &mut Rng, is_beyond_bound: bool, factor: usize, fsync: Fsync, options: &Options) -> KeyspaceOptions {
    // Beyond the drift limit, replicated time can run ahead by seconds, and idempotency records would expire too early.
    let retention_min = Duration::from_secs(if is_beyond_bound { 60 } else { 0 });
    // A key's version must not be reused during the lifetime of a transaction.
    let tombstones_min = if options.mode.may_lose_writes() { Duration::ZERO } else { 2 * MAX_TRANSACTION_AGE };
    KeyspaceOptions {
        groups: rng.one_of(&[1, 1, 2, 3]),
        min_in_sync: options.min_in_sync as u32,
        fsync,
        idempotency_retention: Duration::from_secs(rng.one_of(&[3, 60, 600])).max(retention_min),
        tombstone_retention: Duration::from_secs(rng.one_of(&[1, 60])).max(tombstones_min),
        timing: Timing { heartbeat: options.heartbeat, lease: options.lease, grace: options.grace },
        ..KeyspaceOptions::of(options.mode, factor as u32)
    }
}

/// Creates a cluster map with one keyspace. The production code places its groups.
pub(crate) fn cluster_map(nodes: &[NodeId], keyspace: KeyspaceOptions) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("simulation").expect("the name is valid"));
    for node in nodes {
        map.set_node(*node, NodeInfo::new(node.to_string()));
    }
    map.add_keyspace("simulation", keyspace).expect("the keyspace options are valid");
    map.with_version(MapVersion(1))
}

/// Returns the groups of a keyspace, each with `keys` keys.
pub(crate) fn groups(map: &ClusterMap, keyspace: KeyspaceId, keys: usize) -> Vec<GroupPlan> {
    let plan_of = |group| {
        let names = (0..).map(|number| Bytes::from(format!("key {number}")));
        let keys = names.filter(|name| map.group_of(keyspace, name) == Some(group)).take(keys).collect();
        GroupPlan { keyspace, group, replicas: map.replicas(group).to_vec(), keys }
    };
    map.groups_of(keyspace).map(plan_of).collect()
}

fn jumping_clocks(seed: u64, nodes: &[NodeId], factor: usize) -> Vec<NodeId> {
    let first = Rng::named(seed, "jumping clocks").index(nodes.len());
    nodes.iter().cycle().skip(first).take(factor / 2).copied().collect()
}

fn network_quality(rng: &mut Rng, profile: Profile, heartbeat: Time) -> Quality {
    let delay_max = rng.range(MS, heartbeat / 4);
    if profile == Profile::Calm || rng.percent(20) {
        return Quality { delay_max, ..Quality::GOOD };
    }

    Quality {
        loss_ppm: rng.one_of(&[0, 1_000, 20_000, 100_000]),
        duplicate_ppm: rng.one_of(&[0, 5_000, 50_000]),
        straggler_ppm: rng.one_of(&[0, 2_000, 20_000, 60_000]),
        delay_min: rng.range(50 * US, MS),
        delay_max,
        straggler_max: heartbeat * rng.range(2, 60),
        fifo: rng.percent(25),
    }
}

fn store_quality(rng: &mut Rng, profile: Profile, heartbeat: Time) -> MetadataQuality {
    let delay_max = rng.range(MS, heartbeat);
    if profile == Profile::Calm || (profile != Profile::Metadata && rng.percent(30)) {
        return MetadataQuality { delay_max, ..MetadataQuality::GOOD };
    }

    MetadataQuality {
        delay_max,
        timeout: heartbeat * rng.range(4, 20),
        response_lost_ppm: rng.one_of(&[0, 20_000, 200_000]),
        request_lost_ppm: rng.one_of(&[0, 20_000, 200_000]),
        late_ppm: rng.one_of(&[0, 20_000, 150_000]),
        late_max: heartbeat * rng.range(4, 80),
        swap_timeout_ppm: 0,
        watch_max: heartbeat * rng.range(1, 30),
        watch_twice_ppm: rng.one_of(&[0, 100_000]),
    }
}

fn disk_speed(rng: &mut Rng) -> DiskSpeed {
    let sync_min = rng.one_of(&[20 * US, 200 * US, 2 * MS]);
    DiskSpeed { sync_min, sync_max: sync_min * rng.range(1, 10) }
}

fn load(rng: &mut Rng, options: &Options) -> Load {
    Load {
        processes: rng.range(2, 5),
        sessions: rng.range(1, 3),
        think_max: rng.one_of(&[20, 60, 120]) * MS,
        timeout: options.lease.as_nanos() as Time * rng.range(2, 8),
        reads: rng.range(20, 70) as u32,
        value_max: rng.one_of(&[16, 16, 100, 3_000]),
        without_keys: rng.one_of(&[0, 0, 20]),
    }
}

fn faults(rng: &mut Rng, profile: Profile) -> Vec<Fault> {
    use Fault::*;
    let candidates: &[Fault] = match profile {
        Profile::Calm => &[],
        Profile::Network => &[Isolate, Split, OneWay, Link, Storm],
        Profile::Crash => &[Crash, CrashAll, Wipe, Pause, DiskStall, DiskSlow],
        Profile::Metadata => &[MetadataOutage, MetadataPartition, Crash, Isolate, Pause],
        Profile::HandOver => &[HandOver, HandOver, Isolate, Pause],
        Profile::Mixed | Profile::Swarm | Profile::BeyondBound => &Fault::SWARM,
    };
    candidates.iter().copied().filter(|_| rng.percent(60)).collect()
}
