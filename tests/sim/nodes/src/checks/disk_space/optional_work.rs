//! Scenarios in which splits and readers compete for space, although the live data fits on every disk.

use super::tenant::{Tenant, VALUE_BYTES, VALUES_PER_RESERVE, key_of, write_of};
use super::{Verdict, ensure};
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::faults::limited_disks::{AMPLE, RESERVE};
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_two_phase::cut::CutAttempt;
use fulcrum_types::{
    Answer, ClientId, CutOperation, CutPause, CutRetention, CutStep, GroupId, IdempotencyKey, Mutation, Operation,
    Participant, Query, Sequence, SnapshotToken, WriteOp, WriteRequest,
};
use std::time::Duration;

/// No other client has this id.
const CLIENT: ClientId = ClientId(9_003);

/// Returns `None` if the group refuses the snapshot.
fn take_snapshot(tenant: &mut Tenant) -> Option<SnapshotToken> {
    let id = tenant.world.cuts.new_id();
    let reader = tenant.world.cuts.new_id().with_token_id(1);
    let pause = CutPause {
        id,
        duration: Duration::from_secs(2),
        readers: vec![reader],
        is_limited: true,
        retention: CutRetention::StateAndHistory,
    };
    let (mut cut, mut requests) = CutAttempt::new(pause, vec![Participant::new(tenant.keyspace, tenant.group)]);
    loop {
        let (at, step) = requests.pop()?;
        let Ok(Answer::Cut(answer)) = tenant.attempt(at.group, Operation::Cut(step)) else { return None };
        let progress = cut.answered(at, Ok(answer));
        if let Some(ended) = progress.ended {
            return Some(ended.ok()?.token(reader, tenant.world.plan.map.version()));
        }
        requests = progress.requests;
    }
}

fn release(tenant: &mut Tenant, snapshots: &[SnapshotToken]) -> Verdict {
    let step = CutStep::Release { readers: snapshots.iter().map(|snapshot| snapshot.id).collect() };
    tenant.require(tenant.group, &Operation::Cut(CutOperation::Step(step)), tenant.world.now).map(drop)
}

/// Lets placement try to split a group for this time. Returns whether the group has split.
fn try_to_split(world: &mut World, group: GroupId, time: Time) -> bool {
    let groups = world.plan.groups.len();
    let until = world.now + time;
    while world.plan.groups.len() == groups && world.now < until && world.failure.is_none() {
        world.plan_split(group);
        // Placement would otherwise replace an aborted split by that of any group.
        world.splits.wanted_groups = groups;
        world.run_until(world.now + 200 * MS);
    }
    world.plan.groups.len() > groups
}

fn split(world: &mut World, group: GroupId) -> Verdict {
    const PROPERTY: &str = "disk space (a split with room succeeds)";
    let has_split = try_to_split(world, group, world.plan.recovery_limit);
    ensure(has_split, PROPERTY, || format!("{group} has the obstacle {:?}", world.split_obstacle(group)))?;
    world.await_all_replicas(PROPERTY)
}

/// A group with many outcomes of writes should split. Their copies must fill no disk, and must expire in idle groups.
pub(super) fn splits_copy_records(tenant: &mut Tenant) -> Verdict {
    let issued_at_ms = WALL_ORIGIN_MS + tenant.world.now / MS;
    let write = |number: u64| {
        let key =
            IdempotencyKey { client: CLIENT, sequence: Sequence(number + 1), issued_at_ms, low_water: Sequence(0) };
        WriteRequest::new(Some(key), vec![WriteOp::new(key_of(number % 20), Mutation::put("value"))])
    };
    for first in (0..1_600).step_by(20) {
        let writes = Operation::Write((first..first + 20).map(write).collect());
        tenant.require(tenant.group, &writes, tenant.world.now)?;
    }

    tenant.world.await_all_replicas("progress (all applied)")?;
    tenant.world.pass(SEC)?;
    for node in tenant.replicas() {
        tenant.world.fill_disk(node, RESERVE + RESERVE / 4, Time::MAX);
    }
    for _ in 0..3 {
        try_to_split(tenant.world, tenant.group, 400 * MS);
        tenant.world.pass(600 * MS)?;
        let full = tenant.replicas().into_iter().find(|node| tenant.world.free_bytes(*node) < RESERVE);
        ensure(full.is_none(), "disk space (splits fill no disk)", || format!("{full:?} is full"))?;
    }

    tenant.world.free_disks();
    split(tenant.world, tenant.group)
}

/// The disks have no room for a second copy of a pinned group. Its split must wait for the end of the snapshot.
pub(super) fn split_beside_a_snapshot(tenant: &mut Tenant) -> Verdict {
    tenant.put(0..2 * VALUES_PER_RESERVE, VALUE_BYTES)?;
    tenant.world.await_all_replicas("progress (all applied)")?;
    tenant.world.pass(SEC)?;
    let Some(snapshot) = take_snapshot(tenant) else { return Ok(()) };
    for node in tenant.replicas() {
        tenant.world.fill_disk(node, AMPLE - RESERVE / 2, Time::MAX);
    }

    let age = tenant.world.disks.rng.one_of(&[0, SEC, 6 * SEC]);
    tenant.world.pass(age)?;
    let has_split = try_to_split(tenant.world, tenant.group, SEC);
    tenant.world.pass(2 * SEC)?;

    let read = snapshot.read(tenant.group, None, Query::get(vec![key_of(0)])).expect("the cut has its own group");
    let found = tenant.attempt(tenant.group, Operation::Cut(read)).map(drop);
    ensure(found.is_ok(), "disk space (a split ends no snapshot)", || format!("{found:?}"))?;
    release(tenant, &[snapshot])?;
    tenant.world.record.count(Situation::SplitBesideSnapshot);
    if has_split { Ok(()) } else { split(tenant.world, tenant.group) }
}

/// A reader leaves snapshots open while their values are overwritten. Another keyspace must keep its history.
pub(super) fn reader_beside_a_history(tenant: &mut Tenant) -> Verdict {
    let (_, feed) = tenant.world.add_keyspace("feed", Duration::from_secs(86_400))?;
    for _ in 0..8 {
        let put = write_of(key_of(0), Mutation::put(tenant.new_value(VALUE_BYTES)));
        tenant.require(feed, &put, tenant.world.now)?;
        tenant.world.await_all_replicas("progress (all applied)")?;
    }
    tenant.put(0..4, VALUE_BYTES)?;
    tenant.world.pass(SEC)?;
    for node in tenant.replicas() {
        tenant.world.fill_disk(node, AMPLE, Time::MAX);
    }

    let history_bytes = |world: &World| Vec::from_iter(world.hosts.values().map(|host| host.disk.log_bytes(feed)));
    let before = history_bytes(tenant.world);
    let mut snapshots = Vec::new();
    for _ in 0..14 {
        snapshots.extend(take_snapshot(tenant));
        tenant.put(0..4, VALUE_BYTES)?;
        tenant.world.pass(300 * MS)?;

        let after = history_bytes(tenant.world);
        let is_kept = before.iter().zip(&after).all(|(before, after)| after >= before);
        let reason = || format!("the history of {feed} has shrunk from {before:?} to {after:?} bytes");
        ensure(is_kept, "disk space (a reader erases no history)", reason)?;
    }
    tenant.world.record.count(Situation::ReaderBesideHistory);
    release(tenant, &snapshots)
}
