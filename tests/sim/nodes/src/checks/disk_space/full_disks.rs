//! Scenarios in which disks become full. Each begins with all replicas in sync.
//!
//! Only the injected faults and the true free space decide whether a group must accept writes.

use super::tenant::{Tenant, VALUE_BYTES, VALUES_PER_RESERVE, key_of, write_of};
use super::{Verdict, ensure};
use crate::environment::time::{MS, SEC, Time};
use crate::faults::limited_disks::{AMPLE, RESERVE};
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_types::{Conflicts, Fsync, GroupId, Mode, Mutation, NodeId, RequestError};

/// The time in which a node notices that its disk is full, and its peers learn that.
const NOTICED_WITHIN: Time = 500 * MS;

/// Whether the members that run and have ample room meet the requirement of the group's mode.
fn must_accept_writes(world: &World, group: GroupId) -> bool {
    let Some(keyspace) = world.plan.map.keyspace_of(group) else { return false };
    let required = match keyspace.options.mode {
        Mode::Sync | Mode::Async => keyspace.options.min_in_sync,
        Mode::Raft | Mode::Paxos => keyspace.options.replication_factor / 2 + 1,
        Mode::Leaderless => keyspace.options.write_quorum,
    };
    let is_usable = |node: &&NodeId| world.hosts[*node].node.is_some() && world.free_bytes(**node) >= AMPLE;
    world.plan.map.replicas(group).iter().filter(is_usable).count() >= required as usize
}

/// Adds data to every group that must accept it. The last fault began at `since`.
fn probe_all_groups(tenant: &mut Tenant, since: Time) -> Verdict {
    tenant.world.pass((since + NOTICED_WITHIN).saturating_sub(tenant.world.now))?;
    for plan in tenant.world.plan.groups.clone() {
        let Some(key) = tenant.world.unused_key(plan.group, "probe") else { continue };
        let is_counter = tenant.world.plan.map.keyspaces()[&plan.keyspace].options.conflicts == Conflicts::Counter;
        let mutation = if is_counter { Mutation::increment(1) } else { Mutation::put("value") };
        if must_accept_writes(tenant.world, plan.group) {
            // The probes of the earlier groups take time, so a group gets a few attempts even after the limit.
            let since = since.max(tenant.world.now.saturating_sub(9 * SEC));
            tenant.require(plan.group, &write_of(key, mutation), since)?;
        }
    }
    Ok(())
}

/// Returns the primary of the tenant's group in half of the cases, and otherwise any replica.
fn draw_replica(tenant: &mut Tenant) -> NodeId {
    let replicas = tenant.replicas();
    let any = tenant.world.disks.rng.one_of(&replicas);
    let primary = tenant.world.newest_configuration(tenant.group).primary.unwrap_or(any);
    tenant.world.disks.rng.one_of(&[primary, any])
}

/// Another program fills a disk, sometimes beside a second fault. The groups must continue without that replica.
pub(super) fn another_program_fills_some(tenant: &mut Tenant) -> Verdict {
    let full = draw_replica(tenant);
    let since = tenant.world.now;
    tenant.world.fill_disk(full, 0, Time::MAX);
    add_second_fault(tenant, full);

    // These writes meet the hand-over of a full primary.
    if must_accept_writes(tenant.world, tenant.group) {
        tenant.put(100..120, 8)?;
    }
    probe_all_groups(tenant, since)?;
    if must_accept_writes(tenant.world, tenant.group) {
        overwrite_without(tenant, full)?;
        tenant.world.record.count(Situation::WritesBesideFullDisk);
    }

    tenant.world.metadata.is_unreachable = false;
    for node in &tenant.world.plan.nodes {
        tenant.world.queue.at(tenant.world.now, SimulationEvent::Start(*node));
    }
    Ok(())
}

fn add_second_fault(tenant: &mut Tenant, full: NodeId) {
    let other = draw_replica(tenant);
    let world = &mut *tenant.world;
    let may_crash = world.plan.fsync == Fsync::Always;
    let needs_store = |group| matches!(world.plan.mode_of(group), Mode::Sync | Mode::Async);
    let may_lack_store = !world.plan.groups.iter().any(|plan| needs_store(plan.group));
    match world.disks.rng.below(6) {
        0 => world.fill_disk(other, 0, Time::MAX),
        1 if may_crash => world.crash(other, 3_600 * SEC),
        2 if may_crash => world.crash(full, 100 * MS),
        3 => world.metadata.is_unreachable = may_lack_store,
        _ => {}
    }
}

/// Writes two reserves to a few keys. Neither the full disk nor the logs of the peers may grow by as much.
fn overwrite_without(tenant: &mut Tenant, full: NodeId) -> Verdict {
    let bytes_before = tenant.world.hosts[&full].disk.usage().total();
    for _ in 0..2 * VALUES_PER_RESERVE / 8 {
        tenant.put(0..8, VALUE_BYTES)?;
    }
    tenant.world.pass(SEC)?;

    let growth = tenant.world.hosts[&full].disk.usage().total().saturating_sub(bytes_before);
    let reason = || format!("{full} has stored {growth} further bytes");
    ensure(growth < 4 * VALUE_BYTES, "disk space (a full replica takes no data)", reason)?;
    for node in tenant.replicas() {
        let bytes = tenant.world.hosts[&node].disk.log_bytes(tenant.group);
        ensure(bytes <= RESERVE, "disk space (logs stay bounded)", || format!("the log on {node} has {bytes} bytes"))?;
    }

    let is_member = tenant.world.newest_configuration(tenant.group).is_in_sync(full);
    ensure(is_member || !tenant.world.plan.mode.is_voting(), "disk space (voters stay)", || full.to_string())
}

/// A new or rebuilt replica has no room for its copy. It must neither stop the group nor exhaust its disk.
pub(super) fn a_learner_is_full(tenant: &mut Tenant) -> Verdict {
    // A smaller copy would need no admission.
    tenant.put(0..VALUES_PER_RESERVE, VALUE_BYTES)?;
    tenant.world.await_all_replicas("progress (all applied)")?;
    tenant.world.await_syncs();

    let replicas = tenant.replicas();
    let spare = tenant.world.plan.nodes.iter().copied().find(|node| !replicas.contains(node));
    let learner = spare.unwrap_or_else(|| draw_replica(tenant));
    if spare.is_some() {
        tenant.world.change_replicas(tenant.group, |configuration| configuration.replicas.push(learner));
    } else if replicas.len() > 1 {
        tenant.world.wipe_if_tolerated(learner, 50 * MS);
    }
    let free_bytes = tenant.world.disks.rng.one_of(&[0, 0, RESERVE + RESERVE / 4]);
    tenant.world.fill_disk(learner, free_bytes, Time::MAX);

    let since = tenant.world.now;
    tenant.world.pass(2 * SEC)?;
    probe_all_groups(tenant, since)?;
    tenant.world.record.count(Situation::LearnerWithoutRoom);
    ensure(tenant.world.free_bytes(learner) > 0, "disk space (copies wait for room)", || learner.to_string())
}

/// The tenant's data fills the smallest disk, and is then deleted. The replica must return without further space.
pub(super) fn own_data_fills_the_smallest(tenant: &mut Tenant) -> Verdict {
    let smallest = draw_replica(tenant);
    tenant.world.fill_disk(smallest, 2 * RESERVE, Time::MAX);

    let mut count = 0;
    while count < VALUES_PER_RESERVE * 3 / 2 && must_accept_writes(tenant.world, tenant.group) {
        tenant.put(count..count + 1, VALUE_BYTES)?;
        count += 1;
    }
    let was_full = tenant.world.free_bytes(smallest) < RESERVE;
    probe_all_groups(tenant, tenant.world.now)?;

    tenant.delete(0..count)?;
    tenant.world.await_all_replicas("disk space (a replica returns after deletes)")?;
    if was_full {
        tenant.world.record.count(Situation::ReturnedAfterDeletes);
    }
    Ok(())
}

/// The tenant's data fills all disks. All copies must stay, new data must be refused, and deletes must free space.
pub(super) fn all_fill_together(tenant: &mut Tenant) -> Verdict {
    const PROPERTY: &str = "disk space (disks fill together)";
    for node in tenant.replicas() {
        let free_bytes = 2 * RESERVE + tenant.world.disks.rng.below(RESERVE / 8);
        tenant.world.fill_disk(node, free_bytes, Time::MAX);
    }

    let mut count = 0;
    loop {
        let put = write_of(key_of(count), Mutation::put(tenant.new_value(VALUE_BYTES)));
        count += 1;
        if matches!(tenant.attempt(tenant.group, put), Err(RequestError::DiskFull { .. })) {
            break;
        }
        ensure(count < 8 * VALUES_PER_RESERVE, PROPERTY, || "no write has failed with DISK_FULL".into())?;
        tenant.world.pass(40 * MS + tenant.world.plan.travel() / 4)?;
    }

    tenant.world.pass(2 * SEC)?;
    let group = tenant.group;
    tenant.world.await_replicas(PROPERTY, |world| {
        let mut own = world.plan.groups.iter().filter(|plan| plan.group == group);
        world.is_group_settled(group) && own.all(|plan| world.is_group_quiet(plan))
    })?;
    tenant.delete(0..count)?;
    tenant.put(count..count + 1, VALUE_BYTES)?;
    tenant.world.record.count(Situation::DisksFilledTogether);
    tenant.world.await_all_replicas(PROPERTY)
}
