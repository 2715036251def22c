//! Tests of the choice of a replica with the zones, round-trip times and staleness of a routing table.

use crate::{AttemptError, Attempts, Next, Primary, RequestKind, RoutingTable};
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_types::{Epoch, GroupConfiguration, GroupId, Level, MapVersion, Mode, NodeId, RequestError};
use std::sync::Arc;
use std::time::Duration;

const SAFE: RequestKind = RequestKind::Write { idempotent: true };

fn table_in(mode: Mode) -> (RoutingTable, GroupId) {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    for node in 1..=3 {
        let info = NodeInfo { address: format!("127.0.0.1:{node}"), zone: Some(format!("z{node}")), machine: None };
        map.set_node(NodeId(node), info);
    }
    let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(mode, 3) };
    let id = map.add_keyspace("orders", options).unwrap();
    let group = map.groups_of(id).next().unwrap();
    (RoutingTable::new(Arc::new(map.with_version(MapVersion(1)))), group)
}

#[test]
fn an_older_map_or_epoch_never_replaces_a_newer_one() {
    let (table, group) = table_in(Mode::Sync);
    let newer = Primary { node: NodeId(3), epoch: Epoch(5) };
    table.set_primary(group, newer);
    table.set_primary(group, Primary { node: NodeId(1), epoch: Epoch(4) });
    assert_eq!(table.view().primary(group), Some(newer));
    let older = ClusterMap::new(ClusterId::new("test").unwrap());
    table.set_map(Arc::new(older));
    assert_eq!(table.view().map.version(), MapVersion(1));
}

/// Returns the table of a process in `zone`, with these round-trip times to n1, n2 and n3. n1 is the primary.
fn distant(mode: Mode, zone: Option<&str>, round_trips_ms: [u64; 3]) -> (RoutingTable, GroupId) {
    let (table, group) = table_in(mode);
    table.set_primary(group, Primary { node: NodeId(1), epoch: Epoch(1) });
    table.set_zone(zone.map(str::to_owned));
    for (node, ms) in (1..).zip(round_trips_ms) {
        // Measurements that have waited in a queue must not count.
        for queued in [300, 0, 40 * node, 7] {
            table.view().nodes.get(NodeId(node)).unwrap().record_round_trip(Duration::from_millis(ms + queued));
        }
    }
    (table, group)
}

/// Returns how many of 6 consecutive requests go to n1, n2 and n3 first.
fn shares((table, group): &(RoutingTable, GroupId), kind: RequestKind, suspects: &[u64]) -> [u32; 3] {
    let mut shares = [0; 3];
    for rotation in 0..6 {
        let mut attempts = Attempts::new(*group, kind, rotation);
        attempts.avoid(suspects.iter().copied().map(NodeId).collect());
        attempts.avoid_stale(|bound| table.stale_replicas(*group, bound));
        let Next::Send(node) = attempts.next(&*table.view()) else { panic!("no replica was chosen") };
        shares[usize::try_from(node.0).unwrap() - 1] += 1;
    }
    shares
}

const EVENTUAL: RequestKind = RequestKind::Read(Level::Eventual);

#[test]
fn reads_go_to_the_own_zone_and_then_to_the_nearest_replicas() {
    let in_zone = distant(Mode::Raft, Some("z3"), [80, 60, 90]);
    assert_eq!(shares(&in_zone, EVENTUAL, &[]), [0, 0, 6], "the zone counts before the round-trip time");
    assert_eq!(shares(&in_zone, EVENTUAL, &[3]), [0, 6, 0]);
    assert_eq!(shares(&in_zone, EVENTUAL, &[1, 2, 3]), [2, 2, 2]);
    assert_eq!(shares(&in_zone, SAFE, &[]), [6, 0, 0]);
    for zone in [None, Some(""), Some("without nodes")] {
        assert_eq!(shares(&distant(Mode::Raft, zone, [80, 60, 1]), EVENTUAL, &[]), [0, 0, 6]);
        assert_eq!(shares(&distant(Mode::Raft, zone, [80, 30, 34]), EVENTUAL, &[]), [0, 3, 3]);
        assert_eq!(shares(&distant(Mode::Raft, zone, [0, 1, 2]), EVENTUAL, &[]), [2, 2, 2]);
    }
}

#[test]
fn reads_follow_a_lasting_change_of_a_round_trip_time() {
    let process = distant(Mode::Raft, None, [80, 60, 1]);
    for _ in 0..8 {
        assert_eq!(shares(&process, EVENTUAL, &[]), [0, 0, 6]);
        process.0.view().nodes.get(NodeId(3)).unwrap().record_round_trip(Duration::from_millis(150));
        if process.0.view().round_trip(NodeId(3)) == Some(Duration::from_millis(150)) {
            return assert_eq!(shares(&process, EVENTUAL, &[]), [0, 6, 0]);
        }
    }
    panic!("old measurements must expire");
}

#[test]
fn a_replica_on_a_full_disk_is_asked_last() {
    for (mode, kind) in [(Mode::Raft, EVENTUAL), (Mode::Leaderless, SAFE)] {
        let process = distant(mode, Some("z3"), [80, 60, 1]);
        process.0.view().nodes.get(NodeId(3)).unwrap().set_disk_full(true);
        assert_eq!(shares(&process, kind, &[]), [0, 6, 0]);
        assert_eq!(shares(&process, kind, &[1, 2]), [0, 0, 6]);
    }
}

#[test]
fn leaderless_requests_go_to_the_nearest_replica() {
    let process = distant(Mode::Leaderless, Some("z3"), [80, 60, 1]);
    for kind in [SAFE, EVENTUAL, RequestKind::ReadAtPrimary(Level::Session)] {
        assert_eq!(shares(&process, kind, &[]), [0, 0, 6]);
        assert_eq!(shares(&process, kind, &[3]), [0, 6, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn bounded_reads_go_to_the_primary_for_a_second_after_the_near_replica_failed_to_prove_their_bound() {
    let process = distant(Mode::Raft, Some("z3"), [80, 60, 1]);
    let bounded = |ms| Level::Bounded(Duration::from_millis(ms));
    let too_stale = RequestError::CannotServe { level: bounded(100), bound: None, hint: None };
    process.0.learn_staleness(process.1, NodeId(3), &too_stale);
    assert_eq!(shares(&process, RequestKind::Read(bounded(100)), &[]), [6, 0, 0]);
    assert_eq!(shares(&process, RequestKind::Read(bounded(500)), &[]), [0, 0, 6]);
    assert_eq!(shares(&process, EVENTUAL, &[]), [0, 0, 6]);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(shares(&process, RequestKind::Read(bounded(100)), &[]), [0, 0, 6]);
}

#[test]
fn a_session_read_waits_briefly_at_the_near_replica_only_if_the_primary_is_far() {
    let waited = |round_trips_ms| {
        let (table, group) = distant(Mode::Raft, Some("z3"), round_trips_ms);
        let (view, mut spent) = (table.view(), Duration::ZERO);
        let mut read = Attempts::new(group, RequestKind::Read(Level::Session), 0);
        loop {
            assert_eq!(read.next(&*view), Next::Send(NodeId(3)));
            let behind = RequestError::CannotServe { level: Level::Session, bound: None, hint: Some(NodeId(1)) };
            match read.after(&*view, NodeId(3), AttemptError::Rejected(behind), spent) {
                Next::Pause(pause) => spent += pause,
                next => break (next, spent.as_millis()),
            }
        }
    };
    assert_eq!(waited([80, 60, 0]), (Next::Send(NodeId(1)), 20));
    assert_eq!(waited([2, 2, 0]), (Next::Send(NodeId(1)), 0));
}

fn near_backup((table, group): &(RoutingTable, GroupId)) -> Option<u64> {
    table.view().near_backup(*group, 0).map(|node| node.0)
}

#[test]
fn a_local_read_needs_a_backup_that_is_5_ms_nearer_and_half_as_far() {
    for (round_trips_ms, backup) in
        [([80, 60, 1], Some(3)), ([6, 6, 1], Some(3)), ([5, 1, 1], None), ([80, 60, 41], None), ([80, 9, 90], Some(2))]
    {
        assert_eq!(near_backup(&distant(Mode::Sync, Some("z3"), round_trips_ms)), backup, "{round_trips_ms:?}");
    }
}

#[test]
fn local_reads_avoid_suspected_backups_and_learners() {
    let process = distant(Mode::Sync, Some("z3"), [80, 30, 1]);
    let (table, group) = &process;
    table.view().nodes.get(NodeId(3)).unwrap().suspect();
    assert_eq!(near_backup(&process), Some(2));

    let with_learners = |replicas| GroupConfiguration { primary: Some(NodeId(1)), replicas, ..Default::default() };
    table.set_configuration(*group, &with_learners(vec![NodeId(2)]));
    assert_eq!(near_backup(&process), None);
    table.set_configuration(*group, &with_learners(Vec::new()));
    assert_eq!(near_backup(&process), Some(2));
}

#[test]
fn a_busy_primary_causes_no_local_reads() {
    for (zone, first_ms, backup) in [(None, 1, None), (Some("z1"), 1, None), (None, 80, Some(3))] {
        let process = distant(Mode::Sync, zone, [first_ms, 60, 1]);
        assert_eq!(near_backup(&process), None, "the first measurements can all fall into one stall");
        for _ in 0..100 {
            process.0.view().nodes.get(NodeId(1)).unwrap().record_round_trip(Duration::from_millis(80));
        }
        assert_eq!(near_backup(&process), backup, "{zone:?}");
    }
}

#[test]
fn a_group_is_stopped_only_if_each_replica_is_silent_or_denies_its_writes() {
    let (table, group) = table_in(Mode::Sync);
    let view = table.view();
    let [first, second, third] = [1, 2, 3].map(|node| view.nodes.get(NodeId(node)).unwrap());
    first.writable.record_failure(true);
    second.writable.record(vec![group.0 + 1]);
    assert!(!view.is_stopped(group), "the third node has had no probe");
    third.writable.record(Vec::new());
    assert!(view.is_stopped(group));

    third.writable.record_failure(false);
    assert!(!view.is_stopped(group), "an overloaded node answers only requests");
    third.writable.record(vec![group.0 + 2, group.0 + 1, group.0]);
    assert!(!view.is_stopped(group));
    third.suspect();
    assert!(view.is_stopped(group));
    assert!(!view.is_stopped(GroupId(group.0 + 9)), "a removed group has another error");
}
