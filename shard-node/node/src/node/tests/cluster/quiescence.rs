//! Tests idle groups, whose replicas share the heartbeats of their nodes.

use super::*;

const MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];

impl World {
    /// Creates a group with one key, and waits until it is quiescent. Returns the primary, too.
    pub(super) fn quiescent(mode: Mode) -> (Self, NodeId) {
        let (mut world, primary) = World::in_sync_group(mode);
        world.ask(primary, write(vec![put("k", "1")])).unwrap();
        world.pass(10_000);
        assert_eq!(world.quiescent_replicas(), 3, "{mode}");
        world.observed.clear();
        (world, primary)
    }

    pub(super) fn quiescent_replicas(&self) -> usize {
        self.nodes.values().map(|node| node.status().quiescent).sum()
    }

    fn current_status(&mut self, node: NodeId) -> fulcrum_replication::Status {
        let node = self.nodes.get_mut(&node).unwrap();
        node.update_quiescent(at(self.ms));
        node.group_status(GROUP, at(self.ms)).unwrap()
    }
}

fn backup_of(primary: NodeId) -> NodeId {
    NodeId(primary.0 % 3 + 1)
}

#[test]
fn an_idle_group_sends_no_messages_of_its_own() {
    for mode in MODES {
        let (mut world, _) = World::quiescent(mode);
        world.group_messages = 0;
        world.pass(30_000);
        assert_eq!(world.group_messages, 0, "{mode}");
        for node in world.nodes.values() {
            assert_eq!(node.readiness(at(world.ms), true), Ok(()), "{mode}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_live_members_of_an_idle_group_exclude_only_a_dead_node() {
    for mode in MODES {
        let (mut world, primary) = World::quiescent(mode);
        let live = |world: &World| world.nodes[&primary].group_statuses(at(world.ms)).next().unwrap().live_members;
        assert_eq!(live(&world), 3, "{mode}");
        world.crash(backup_of(primary));
        for wait_ms in [2_000, 30_000] {
            world.pass(wait_ms);
            assert_eq!(live(&world), 2, "{mode} after {wait_ms} ms");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_quiescent_primary_serves_at_once_with_all_its_backups() {
    for mode in MODES {
        let (mut world, primary) = World::quiescent(mode);
        let before = world.ms;
        let (_, receipt) = world.read(primary, "k", Level::Bounded(Duration::from_millis(1)));
        assert_eq!((receipt.basis, world.ms), (StalenessBasis::Lease, before), "{mode}");
        world.pass(10_000);
        let (before, version) = (world.ms, world.configuration.version);
        world.ask(primary, write(vec![put("k", "2")])).unwrap();
        assert_eq!(world.ms, before, "{mode}");
        world.pass(200_000);
        assert_eq!(world.configuration.version, version, "{mode}: a member was removed");
    }
}

#[test]
fn reads_at_a_backup_get_a_fresh_proof_and_do_not_resume_the_primary() {
    for mode in MODES {
        let (mut world, primary) = World::quiescent(mode);
        world.group_messages = 0;
        for _ in 0..100 {
            let bounded = Level::Bounded(Duration::from_millis(210));
            let (value, receipt) = world.read(backup_of(primary), "k", bounded);
            assert_eq!((value, receipt.role), (Some(b"1".to_vec()), Role::Backup), "{mode}");
            world.pass(20);
        }
        assert_eq!(world.group_messages, 0, "{mode}");
    }
}

#[test]
fn the_staleness_of_an_isolated_quiescent_backup_grows() {
    let (mut world, primary) = World::quiescent(Mode::Raft);
    world.isolated = Some(backup_of(primary));
    world.ask(primary, write(vec![put("k", "2")])).unwrap();
    world.pass(280);
    let staleness = world.current_status(backup_of(primary)).staleness;
    assert!(staleness >= Some(Duration::from_millis(280)), "{staleness:?}");
}

#[test]
fn a_successor_waits_for_the_lease_of_a_quiescent_primary_and_then_takes_over() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
        let (mut world, old) = World::quiescent(mode);
        let lease_end = world.ms + world.current_status(old).lease_left.unwrap().as_millis() as u64;
        let cut = world.ms;
        assert!(lease_end >= cut + 120, "{mode}");
        world.isolated = Some(old);
        while world.configuration.primary == Some(old) {
            world.pass(20);
            assert!(world.ms < cut + 2_000, "{mode}: no failover");
        }
        assert!(world.ms > cut + 1_000, "{mode}: silence alone caused an early failover");
        assert_eq!(world.current_status(old).lease_left, None, "{mode}");
    }
}

#[test]
fn closed_connections_to_a_quiescent_primary_cause_a_failover_when_its_lease_has_ended() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
        let (mut world, old) = World::quiescent(mode);
        let lease_end = world.ms + world.current_status(old).lease_left.unwrap().as_millis() as u64;
        let cut = world.ms;
        world.isolated = Some(old);
        world.inbox.extend(world.nodes.keys().map(|other| (*other, Event::Disconnected { node: old })));
        while !world.observed.iter().any(|(_, o)| matches!(o, Observation::TookOver { .. })) {
            world.pass(20);
            assert!(world.ms <= cut + 300, "{mode}: no failover");
        }
        assert!(world.ms > lease_end, "{mode}: two leases overlap");
    }
}

#[test]
fn a_group_becomes_quiescent_after_a_new_lease_has_overtaken_a_confirming_round() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    let (slow, cut_off) = (backup_of(primary), backup_of(backup_of(primary)));
    world.stalled = Some(slow);
    world.begin(primary, write(vec![put("k", "2")]));
    world.pass(300);
    // Only `cut_off` has renewed its promise, and only `slow` receives the round.
    world.isolated = Some(cut_off);
    let read = world.begin(primary, get("k", Level::Linearizable));
    (world.stalled, world.isolated) = (None, None);
    world.settle();
    assert_eq!(world.replies.remove(&read).unwrap().unwrap().receipt.basis, StalenessBasis::Lease);
    world.pass(5_000);
    assert_eq!(world.quiescent_replicas(), 3);
}

#[test]
fn a_quiescent_primary_removes_a_killed_backup_at_once() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    let before = world.ms;
    world.kill(backup_of(primary));
    world.ask(primary, write(vec![put("k", "2")])).unwrap();
    assert_eq!((world.in_sync().len(), world.ms), (2, before));
}

#[test]
fn a_quiescent_primary_without_a_lease_proves_no_staleness_bound() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    world.crash(backup_of(primary));
    while world.current_status(primary).lease_left.is_some() {
        world.pass(20);
    }
    let lease_end = world.ms;
    world.pass(300);
    let staleness = world.current_status(backup_of(backup_of(primary))).staleness.unwrap();
    // The last proof was sent under the lease, and returned a clock reading that was one heartbeat interval old.
    assert!(staleness >= Duration::from_millis(world.ms - lease_end + 100), "{staleness:?}");
}

#[test]
fn a_quiescent_primary_removes_a_dead_backup_and_admits_it_again() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    world.crash(backup_of(primary));
    world.pass(1_100);
    assert_eq!((world.in_sync().len(), world.primary()), (2, primary));
    world.start(backup_of(primary));
    world.pass(5_000);
    assert_eq!((world.in_sync().len(), world.quiescent_replicas()), (3, 3));
}

#[test]
fn an_unhealthy_disk_ends_the_promises_of_its_node() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    for _ in 0..55 {
        world.ms += 20;
        for node in (1..=3).map(NodeId) {
            let disk_healthy = node != backup_of(primary);
            world.inbox.push_back((node, Event::Tick { disk_healthy }));
        }
        world.settle();
    }
    assert!(!world.configuration.is_in_sync(backup_of(primary)));
}

#[test]
#[ignore = "slow"]
fn a_value_in_a_quiescent_group_expires_on_time() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    let mutation = Mutation::Put { value: "1".into(), ttl: Some(Duration::from_secs(200)) };
    let expiring = WriteOp { mutation, ..put("short", "1") };
    world.ask(primary, write(vec![expiring])).unwrap();
    world.pass(20_000);
    assert_eq!(world.quiescent_replicas(), 3);
    let written = world.current_status(primary).commit;
    world.pass(179_800);
    assert_eq!(world.current_status(primary).commit, written);
    world.pass(400);
    assert_eq!(world.current_status(primary).commit, written.next());
}

#[test]
fn one_slow_write_before_an_idle_period_removes_no_backup() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    let version = world.configuration.version;
    world.stalled = Some(backup_of(primary));
    world.begin(primary, write(vec![put("k", "2")]));
    world.pass(300);
    world.stalled = None;
    world.pass(10_000);
    assert_eq!(world.quiescent_replicas(), 3);
    world.ask(primary, write(vec![put("k", "3")])).unwrap();
    assert_eq!(world.configuration.version, version);
}

#[test]
fn a_group_becomes_quiescent_after_a_snapshot() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    world.crash(backup_of(primary));
    world.until_in_sync(2);
    // The log for an absent replica may grow to 8 times this size, which the writes exceed.
    world.nodes.values_mut().for_each(|node| node.context.settings.log_bytes = 500_000);
    for _ in 0..20 {
        let large = WriteOp::new(bytes::Bytes::from_static(b"k"), Mutation::put(vec![0; 500_000]));
        world.ask(primary, write(vec![large])).unwrap();
    }
    world.start(backup_of(primary));
    world.pass(5_000);
    let installed = |(_, o): &(NodeId, Observation)| matches!(o, Observation::SnapshotInstalled { .. });
    assert!(world.observed.iter().any(installed));
    world.group_messages = 0;
    world.pass(5_000);
    assert_eq!(world.group_messages, 0);
}

#[test]
fn a_new_map_resumes_only_the_groups_that_it_changes() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    let altered = KeyspaceOptions { min_in_sync: 3, ..world.options.clone() };
    for (version, options, quiescent) in [(2, world.options.clone(), 1), (3, altered, 0)] {
        world.iterate(primary, Event::Map(Arc::new(map(options).with_version(MapVersion(version)))));
        assert_eq!(world.nodes[&primary].status().quiescent, quiescent);
    }
}
