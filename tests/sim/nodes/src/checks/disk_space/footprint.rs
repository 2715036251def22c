//! Checks that the bytes of each node match its live data, once the load and all retentions have ended.
//!
//! The live data is what scans return. Loss certificates do not count, because they wait for an operator.

use super::tenant::Tenant;
use super::{Verdict, ensure};
use crate::checks::disks::count_clients;
use crate::environment::time::{SEC, Time};
use crate::world::World;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The states and the pins of a node may take this many times its live keys and values.
const FACTOR: u64 = 2;
/// Each replica may add this much for its metadata, and for the marks of a few clients.
const REPLICA_BYTES: u64 = 6 * 1024;
/// Each replica may keep a log of this size.
const LOG_BYTES: u64 = 96 * 1024;
/// Outcomes stay for two retentions of up to 60 s each, and their sweep can wait 2 minutes.
const RETENTIONS_END_WITHIN: Time = 260 * SEC;
/// Only the low-water marks of clients stay longer: for an hour, and until the next sweep.
const MARKS_END_WITHIN: Time = 3_720 * SEC;
const MARK_BYTES: u64 = 72;

pub(super) fn check(tenant: &mut Tenant) -> Verdict {
    let mut live_bytes = BTreeMap::new();
    for plan in tenant.world.plan.groups.clone() {
        let rows = tenant.scan(plan.group)?;
        live_bytes.insert(plan.group, rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum());
    }

    let world = &mut *tenant.world;
    end_histories(world);
    // With even fewer ticks, the short leases of primaries would expire between them.
    world.plan.tick = world.plan.tick.max(world.plan.options.heartbeat.as_nanos() as Time);
    let verdict = await_footprint(world, RETENTIONS_END_WITHIN, &live_bytes)?;
    if verdict.is_ok() {
        return verdict;
    }

    // The hour takes long to simulate, so it passes only if the marks can explain the excess.
    for &node in &world.plan.nodes {
        check_node(world, node, &live_bytes, MARK_BYTES * count_clients(&world.hosts[&node].disk))?;
    }
    await_footprint(world, MARKS_END_WITHIN, &live_bytes)?
}

/// Waits until all nodes pass, and returns the last verdict. Fails if another check does meanwhile.
fn await_footprint(world: &mut World, within: Time, live_bytes: &BTreeMap<GroupId, u64>) -> Verdict<Verdict> {
    let due = world.now + within;
    loop {
        world.pass(SEC)?;
        let verdict = world.plan.nodes.iter().try_for_each(|node| check_node(world, *node, live_bytes, 0));
        if verdict.is_ok() || world.now >= due {
            return Ok(verdict);
        }
    }
}

/// Shortens the retention of all histories from a day to a second.
fn end_histories(world: &mut World) {
    let mut map = ClusterMap::clone(&world.plan.map);
    for mut keyspace in map.keyspaces().clone().into_values().map(Arc::unwrap_or_clone) {
        keyspace.options.history = keyspace.options.history.min(Duration::from_secs(1));
        map.insert_keyspace(keyspace);
    }
    world.store_map(map, || "an operator shortens the histories".into());
}

fn check_node(world: &World, node: NodeId, live_bytes: &BTreeMap<GroupId, u64>, mark_bytes: u64) -> Verdict {
    let groups = world.groups_on(node);
    let replicas = groups.len().max(1) as u64;
    let live_bytes: u64 = groups.iter().filter_map(|group| live_bytes.get(group)).sum();
    let usage = world.hosts[&node].disk.usage();

    let has_small_state =
        usage.state_bytes + usage.pinned_bytes <= FACTOR * live_bytes + replicas * REPLICA_BYTES + mark_bytes;
    let reason = || format!("{node} has {live_bytes} live bytes in {replicas} replicas, but {usage:?}");
    ensure(has_small_state && usage.log_bytes <= replicas * LOG_BYTES, "disk space (footprint)", reason)
}
