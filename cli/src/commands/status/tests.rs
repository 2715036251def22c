//! Tests of the full tables and of the JSON.

use super::*;
use fulcrum_client::v1::DiskSpace;
use fulcrum_client::v1::status_response::Placement;
use fulcrum_client::v1::status_response::placement::{Draining, Rebuild};
use fulcrum_types::{Rate, Slot, Traffic};

fn replica(node: u64, role: Role, behind: u64) -> ReplicaStatus {
    ReplicaStatus {
        node,
        role: role.into(),
        commit_index: 40 - behind,
        applied_index: 40 - behind,
        lag_entries: behind,
        lag_ms: behind * 10,
        reachable: role != Role::Unspecified,
        keys: 1200 - behind,
        data_bytes: 3 << 20,
        ..ReplicaStatus::default()
    }
}

pub(super) fn sample() -> ClusterStatus {
    let node = |id: u64| NodeStatus { id, address: format!("127.0.0.1:740{id}"), ..NodeStatus::default() };
    let disk = Some(DiskSpace { free_bytes: 40 << 30, size_bytes: 100 << 30 });
    let group = GroupStatus {
        id: 1,
        keyspace: "users".into(),
        mode: v1::Mode::Sync.into(),
        slots: 1024,
        epoch: 2,
        primary: Some(1),
        in_sync: vec![1, 2],
        replicas: vec![replica(1, Role::Primary, 0), replica(2, Role::Backup, 3), replica(3, Role::Unspecified, 0)],
        ready: true,
        state: GroupState::Ok.into(),
        ..GroupStatus::default()
    };
    ClusterStatus {
        cluster_id: "c".into(),
        map_version: 5,
        nodes: vec![
            NodeStatus { reachable: true, primaries: 1, replicas: 2, map_version: 5, disk, ..node(1) },
            NodeStatus { error: Some("refused".into()), ..node(3) },
        ],
        groups: vec![group],
        placement: Some(Placement {
            acting: Some(1),
            under_replicated: vec![1],
            rebuilds: vec![Rebuild { group: 1, node: 4 }],
            zones: 2,
            wanted: 3,
            draining: vec![Draining { node: 2, replicas: 3, primaries: 1 }],
            ..Placement::default()
        }),
        ..ClusterStatus::default()
    }
}

#[test]
fn the_json_names_modes_and_roles_and_has_null_for_what_is_unknown() {
    let json = as_json(&sample());
    let (group, node) = (&json["groups"][0], &json["nodes"][0]);
    assert_eq!(json!([group["mode"], group["primary"], group["in_sync"]]), json!(["sync", 1, [1, 2]]));
    assert_eq!(json!([group["replicas"][0]["role"], group["replicas"][2]["role"]]), json!(["primary", null]));
    assert_eq!(json!([node["reachable"], node["error"], node["metadata_problem"]]), json!([true, null, null]));
}

#[test]
fn names_and_messages_of_nodes_contain_no_control_codes() {
    let mut status = sample();
    status.nodes[0].zone = "\x1b[31m\x1b]0;title\x07".to_owned();
    status.nodes[0].machine = Some("\x1b[1m".to_owned());
    status.nodes[1].error = Some("\x1b[2J\u{9b}".to_owned());
    let text = render(&status, Paint::plain());
    assert!(!text.contains(['\x1b', '\x07', '\u{9b}']), "{text:?}");
}

#[test]
fn a_node_without_etcd_or_with_an_old_map_is_marked() {
    let mut status = sample();
    status.nodes[0].metadata_problem = Some("no connection to etcd".to_owned());
    status.nodes[0].map_version = 4;
    let state = node_state(&status.nodes[0], &status, Paint::plain());
    assert_eq!(state, "up, no connection to etcd, old cluster map m4");
}

#[test]
fn an_isolated_node_is_not_up_although_the_router_reaches_it() {
    let mut status = sample();
    status.nodes[0].peer_problem = Some("n2 cannot reach n1: refused".to_owned());
    let state = node_state(&status.nodes[0], &status, Paint::plain());
    assert_eq!(state, "isolated: n2 cannot reach n1: refused; gets no replicas and no primaries");
}

#[test]
fn the_status_shows_nodes_keyspaces_groups_and_placement() {
    let golden = "\
cluster c, map m5

node  address         zone  primaries  replicas  data  free disk  state
───────────────────────────────────────────────────────────
n1    127.0.0.1:7401  -  1         2  3.0 MiB  40.0 GiB (40.00 %)  up
n3    127.0.0.1:7403  -  ?         ?  ?  ?  unreachable: refused

keyspace  groups  keys  data
────────────────────────────
users  1  1,200  3.0 MiB

group  keyspace  mode  slots  keys  data  epoch  primary  in sync  commit  worst lag             state
──────────────────────────────────────────────────────────────────────────────────────────────────
g1     users     sync   1024      1,200  3.0 MiB  2  n1       n1 n2        40  n2: 3 entries, 30 ms  n3 unreachable

under-replicated: g1
g1 is being rebuilt on n4
draining n2: 3 replicas left, 1 of them primary
only 2 zones for 3 replicas: some replicas of a group share a zone
";
    let shown = render(&sample(), Paint::plain());
    let words = |text: &str| text.replace('─', "").split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(words(&shown), words(golden), "{shown}");
}

#[test]
fn free_disk_space_and_data_sizes_are_shown() {
    let mut status = sample();
    status.nodes[0].disk = Some(DiskSpace { free_bytes: 10, size_bytes: 100 });
    let paint = Paint::plain();
    assert_eq!(free_disk(&status.nodes[0], paint), "10 B (10.00 %)");
    let json = as_json(&status);
    assert_eq!(json["nodes"][0]["disk"]["free_bytes"], 10);
    assert_eq!(json["nodes"][0]["data"]["keys"], 1200);
    assert_eq!(json["keyspaces"][0]["data"]["bytes"], 3 << 20);
    assert_eq!(json["groups"][0]["data"]["keys"], 1200);
}

#[test]
fn only_slots_with_a_large_share_of_a_real_load_are_hot() {
    let mut status = sample();
    let rate = |requests, bytes| Rate { requests, bytes };
    let slots = [(Slot(7), rate(700, 1)), (Slot(6), rate(100, 2)), (Slot(5), rate(2, 2 << 20))];
    status.groups[0].replicas[0].traffic = Some((&Traffic::new(rate(3000, 3 << 20), slots)).into());
    status.groups[0].replicas[1].traffic = Some((&Traffic::new(rate(50, 0), [(Slot(7), rate(50, 0))])).into());
    let shown = render(&status, Paint::plain());
    let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    let rows = "users all 3,050 3.0 MiB users hot slot 7 in g1 750 1 B users hot slot 5 in g1 2 2.0 MiB";
    assert!(shown.contains(rows), "{shown}");
    assert_eq!(
        as_json(&status)["keyspaces"][0]["traffic"]["hot_slots"][0],
        json!({"slot": 7, "group": 1, "requests_per_second": 750, "bytes_per_second": 1, "hottest_key": null})
    );

    let mut status = sample();
    status.groups[0].replicas[0].traffic = Some((&Traffic::new(rate(3, 9), [(Slot(7), rate(3, 9))])).into());
    assert!(!render(&status, Paint::plain()).contains("hot"));
}

#[test]
fn a_rollback_of_the_metadata_store_is_shown_first() {
    let mut status = sample();
    status.metadata_rollback = Some("restored; run `fulcrum metadata repair`".into());
    let shown = render(&status, Paint::plain());
    assert!(shown.lines().nth(2).unwrap().contains("fulcrum metadata repair"), "{shown}");
    assert_eq!(as_json(&status)["metadata_rollback"], status.metadata_rollback.unwrap());
}

#[test]
fn a_cluster_that_needs_disks_names_the_nodes_and_groups() {
    assert!(!render(&sample(), Paint::plain()).contains("needs more disks"));

    let placement = Placement { overfull_nodes: vec![3], groups_without_room: vec![1], ..Placement::default() };
    let shown = render(&ClusterStatus { placement: Some(placement), ..sample() }, Paint::plain());
    for line in ["the cluster needs more disks", "no room elsewhere: n3", "no room for a new replica: g1"] {
        assert!(shown.contains(line), "{shown}");
    }
}

#[test]
fn an_etcd_that_is_more_than_half_full_causes_a_warning() {
    for (free_bytes, warns) in [(50, false), (49, true), (0, true)] {
        let status = ClusterStatus { metadata_space: Some(DiskSpace { free_bytes, size_bytes: 100 }), ..sample() };
        assert_eq!(render(&status, Paint::plain()).contains("compact and defragment"), warns);
    }
}

#[test]
fn a_sync_group_without_the_metadata_store_is_not_ok() {
    let mut status = ClusterStatus { placement: None, ..sample() };
    status.groups[0].replicas.pop();
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("g1 may not fail over, because the metadata store is not responding"), "{shown}");
    assert_eq!(group_state(&status.groups[0], &status, Paint::plain()), "may not fail over");
}

#[test]
fn an_unreadable_keyspace_is_shown_with_its_reason() {
    let mut status = sample();
    status.unreadable_keyspaces = vec![UnreadableKeyspace { name: "orders".into(), reason: "no JSON".into() }];
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("keyspace orders is unreadable: no JSON"), "{shown}");
    assert_eq!(as_json(&status)["unreadable_keyspaces"][0]["name"], "orders");
}

#[test]
fn a_group_without_a_majority_names_the_missing_voters() {
    let mut status = sample();
    let group = &mut status.groups[0];
    (group.mode, group.ready, group.primary) = (v1::Mode::Raft.into(), false, None);
    group.in_sync = vec![1, 2, 3];
    group.missing_voters = vec![2, 3];
    group.set_state(GroupState::NoMajority);
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("no majority: no answer from n2 n3"), "{shown}");
    assert_eq!(as_json(&status)["groups"][0]["missing_voters"], json!([2, 3]));
}

#[test]
fn a_group_that_waits_after_a_restart_names_the_awaited_members() {
    let mut status = sample();
    let group = &mut status.groups[0];
    (group.ready, group.primary, group.waits_for) = (false, None, vec![3]);
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("a restarted replica waits for n3; start"), "{shown}");
    assert_eq!(as_json(&status)["groups"][0]["waits_for"], json!([3]));
}

#[test]
fn a_leaderless_group_needs_a_quorum_but_no_primary() {
    let mut status = sample();
    let group = &mut status.groups[0];
    (group.mode, group.primary) = (v1::Mode::Leaderless.into(), None);
    let row = |status: &ClusterStatus| {
        let table = group_table(status, Paint::plain());
        table.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let shown = row(&status);
    assert!(shown.ends_with("- - n1 n2 - n2: 3 writes n3 unreachable"), "{shown}");
    status.groups[0].ready = false;
    let shown = row(&status);
    assert!(shown.ends_with("no quorum: n3 unreachable"), "{shown}");
}

#[test]
fn a_sync_group_names_the_silent_members_that_it_waits_for() {
    let mut status = sample();
    let backup = status.groups[0].replicas.iter_mut().find(|replica| replica.node == 2).unwrap();
    backup.silent_ms = LONG_SILENCE_MS;
    status.groups[0].blocked_by = vec![2];
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("writes wait for n2; start"), "{shown}");
}

#[test]
fn a_group_names_its_replica_on_probation() {
    let mut status = sample();
    status.groups[0].replicas.iter_mut().find(|replica| replica.node == 2).unwrap().probation_ms = 1;
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("n2 on probation"), "{shown}");
}

#[test]
fn only_a_group_that_accepts_writes_is_ok() {
    let status = sample();
    let mut group = GroupStatus { mode: v1::Mode::Raft.into(), ..status.groups[0].clone() };
    group.replicas.pop();
    for state in [GroupState::Ok, GroupState::BelowMinimum, GroupState::Waiting, GroupState::Sealed] {
        group.set_state(state);
        assert_eq!(group_state(&group, &status, Paint::plain()) == "ok", state == GroupState::Ok, "{state:?}");
    }
}

#[test]
fn a_voter_that_is_down_or_full_is_shown() {
    let mut status = sample();
    status.nodes.push(NodeStatus { id: 2, reachable: true, disk_full: true, ..NodeStatus::default() });
    let group = &mut status.groups[0];
    (group.mode, group.in_sync) = (v1::Mode::Raft.into(), vec![1, 2, 3]);
    let shown = render(&status, Paint::plain());
    assert!(shown.contains("n2 has a full disk, n3 unreachable"), "{shown}");
    assert!(!shown.contains("n1 n2 n3"), "a dead voter is not in sync: {shown}");
}

#[test]
fn a_group_that_needs_a_forced_start_names_the_command() {
    let mut status = sample();
    status.groups[0].needs_forced_start = true;
    status.groups[0].set_state(GroupState::NeedsForcedStart);
    assert!(render(&status, Paint::plain()).contains("fulcrum failover force"));
    assert_eq!(as_json(&status)["groups"][0]["needs_forced_start"], true);
    assert_eq!(as_json(&status)["groups"][0]["state"], "needs_forced_start");
}
