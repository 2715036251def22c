//! Groups that have lost too many replicas: how requests fail, and how an operator starts such a group from a remaining
//! replica.

use crate::in_process::alter::alter;
use crate::in_process::support::{TIMEOUT, connect, create};
use fulcrum_client::v1::Role;
use fulcrum_client::{Client, Error, GroupPrimary, GroupStatus, KeyspaceSpec, Level};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_shard_node::config::TimesConfig;
use fulcrum_test_support::eventually;
use fulcrum_types::{GroupId, Mode, NodeId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time from the loss of the majority until requests fail with an error that names this cause.
const KNOWN_WITHIN: Duration = Duration::from_secs(8);
/// Maximum duration of a request once the group has noticed that it lost its majority.
const FAILS_WITHIN: Duration = Duration::from_secs(3);

async fn group(client: &Client) -> GroupStatus {
    client.admin().status(None).await.unwrap().groups[0].clone()
}

async fn until(what: &str, client: &Client, holds: impl Fn(&GroupStatus) -> bool) {
    eventually!(format!("{what}: {:?}", group(client).await), holds(&group(client).await));
}

/// Starts three nodes with a keyspace of one group and one key. All replicas are in sync.
async fn start(mode: Mode, node_lease: Duration) -> (LocalCluster, Client) {
    let times = TimesConfig { node_lease, ..TimesConfig::default() };
    let cluster = LocalCluster::start(LocalClusterOptions { times, ..Default::default() }).await.unwrap();
    let client = connect(&cluster).await;
    create(&client, "users", mode, 1).await;
    client.keyspace("users").put("k", "1").await.unwrap();
    until("all in sync", &client, |group| group.in_sync.len() == 3).await;
    (cluster, client)
}

/// Like [`start`], with a `sync` group whose in-sync set can shrink to the primary.
async fn start_without_minimum(node_lease: Duration) -> (LocalCluster, Client) {
    let (cluster, client) = start(Mode::Sync, node_lease).await;
    alter(&client, "users", KeyspaceSpec { min_in_sync: Some(1), ..KeyspaceSpec::default() }).await;
    (cluster, client)
}

/// Repeats a forced start from `node` until the result is as expected. Returns that result.
async fn force_until(
    client: &Client,
    node: NodeId,
    expected: impl Fn(&Result<GroupPrimary, Error>) -> bool,
) -> Result<GroupPrimary, Error> {
    let (id, begun) = (GroupId(group(client).await.id), Instant::now());
    loop {
        let result = client.admin().force_start(id, node).await;
        if expected(&result) {
            return result;
        }
        assert!(begun.elapsed() < TIMEOUT, "{result:?}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Checks that the write before the faults has survived, and that the group accepts another one.
async fn keeps_its_data_and_serves(client: &Client) {
    let users = client.keyspace("users");
    assert_eq!(users.get("k").await.unwrap().value.unwrap().value, "1");
    users.put("k", "2").await.unwrap();
}

fn refused_with(reason: &'static str) -> impl Fn(&Result<GroupPrimary, Error>) -> bool {
    move |result| result.as_ref().is_err_and(|error| error.to_string().contains(reason))
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_forced_start_recovers_a_group_without_in_sync_replicas() {
    let (mut cluster, client) = start_without_minimum(Duration::from_secs(3)).await;
    let users = client.keyspace("users");
    let primary = NodeId(group(&client).await.primary.unwrap());
    let others: Vec<NodeId> = cluster.nodes().filter(|node| *node != primary).collect();
    for node in &others {
        cluster.crash_node(*node).await;
    }
    until("only the primary in sync", &client, |group| group.in_sync == [primary.0]).await;
    cluster.crash_node(primary).await;
    for node in &others {
        cluster.restart_node(*node).await.unwrap();
    }

    let id = GroupId(group(&client).await.id);
    let early = client.admin().force_start(id, others[0]).await.unwrap_err().to_string();
    assert!(early.contains("was not started") && early.contains("can elect a primary"), "{early}");
    let led = force_until(&client, others[0], Result::is_ok).await.unwrap();
    assert_eq!(NodeId(led.node), others[0]);
    keeps_its_data_and_serves(&client).await;
    let report = client.admin().failover_report(None, false).await.unwrap();
    assert!(report.certificates.iter().any(|loss| loss.new_epoch.0 == led.epoch), "{report:?}");

    cluster.restart_node(primary).await.unwrap();
    until("all in sync again", &client, |group| group.in_sync.len() == 3).await;
    assert_eq!(users.get("k").await.unwrap().value.unwrap().value, "2");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_lone_survivor_serves_weak_reads_and_all_reads_after_a_forced_start() {
    let (mut cluster, client) = start(Mode::Sync, Duration::from_secs(3)).await;
    let users = client.keyspace("users");
    let left = NodeId(group(&client).await.primary.unwrap());
    for node in cluster.nodes().filter(|node| *node != left).collect::<Vec<_>>() {
        cluster.crash_node(node).await;
    }

    let lacks_replicas = |error: Error| error.code() == "NOT_ENOUGH_REPLICAS";
    eventually!("a write names the reason", users.put("other", "1").await.is_err_and(lacks_replicas));
    assert!(group(&client).await.in_sync.len() >= 2);
    assert!(users.clone().at(Level::Eventual).get("k").await.unwrap().value.is_some());

    force_until(&client, left, Result::is_ok).await.unwrap();
    assert_eq!(users.get("k").await.unwrap().value.unwrap().value, "1");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn only_a_live_replica_with_a_longer_log_prevents_a_forced_start() {
    // The node lease is long, because a live node on a busy machine could fail to renew a shorter one.
    let (mut cluster, client) = start_without_minimum(Duration::from_secs(8)).await;
    let users = client.keyspace("users");
    let primary = NodeId(group(&client).await.primary.unwrap());
    let others: Vec<NodeId> = cluster.nodes().filter(|node| *node != primary).collect();
    let (behind, ahead) = (others[0], others[1]);
    cluster.crash_node(behind).await;
    until("two in sync", &client, |group| group.in_sync.len() == 2).await;
    users.put("k", "2").await.unwrap();
    cluster.crash_node(ahead).await;
    until("only the primary in sync", &client, |group| group.in_sync == [primary.0]).await;
    cluster.crash_node(primary).await;
    cluster.silence_node(ahead);
    cluster.restart_node(ahead).await.unwrap();
    cluster.restart_node(behind).await.unwrap();

    let not_reported = refused_with("has not reported its log");
    force_until(&client, behind, not_reported).await.unwrap_err();
    cluster.heal_network();
    let longer_log = refused_with("has a longer log");
    force_until(&client, behind, longer_log).await.unwrap_err();
    cluster.crash_node(ahead).await;
    let led = force_until(&client, behind, Result::is_ok).await.unwrap();
    assert_eq!(NodeId(led.node), behind);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_leaderless_group_stops_after_the_loss_of_a_write_quorum_until_its_start_is_forced() {
    let (mut cluster, client) = start(Mode::Leaderless, Duration::from_secs(10)).await;
    let users = client.keyspace("users");
    until("all have the write", &client, |group| group.replicas.iter().all(|replica| replica.keys == 1)).await;
    let lost = [NodeId(1), NodeId(2)];
    for node in lost {
        cluster.crash_node(node).await;
        std::fs::remove_dir_all(cluster.data_dir().join(format!("node-{}", node.0))).unwrap();
    }
    for node in lost {
        cluster.restart_node(node).await.unwrap();
    }

    until("the group has stopped", &client, |group| group.needs_forced_start && !group.ready).await;
    let names_the_command = |error: Error| error.to_string().contains("`fulcrum failover force`");
    eventually!("a read names the command", users.get("k").await.is_err_and(names_the_command));

    force_until(&client, NodeId(1), Result::is_ok).await.unwrap();
    until("all serve", &client, |group| group.replicas.iter().all(|replica| replica.role() == Role::Peer)).await;
    eventually!("the remaining data is readable", users.get("k").await.is_ok_and(|read| read.value.is_some()));
    cluster.stop().await;
}

/// Starts a `raft` group and crashes all nodes except the primary. Returns the primary and the crashed nodes.
async fn without_majority() -> (LocalCluster, Client, NodeId, Vec<NodeId>) {
    let (mut cluster, client) = start(Mode::Raft, Duration::from_secs(3)).await;
    let left = NodeId(group(&client).await.primary.unwrap());
    let gone: Vec<NodeId> = cluster.nodes().filter(|node| *node != left).collect();
    for node in &gone {
        cluster.crash_node(*node).await;
    }
    (cluster, client, left, gone)
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn without_a_majority_requests_fail_quickly_and_name_the_reason() {
    let (mut cluster, client, _, gone) = without_majority().await;
    let users = client.keyspace("users");
    let begun = Instant::now();
    loop {
        let error = users.put("k", "2").await.unwrap_err();
        if error.code() == "NO_MAJORITY" {
            break;
        }
        // The write's outcome is unknown, because the primary has not yet noticed that it lost its majority. It must
        // notice within `KNOWN_WITHIN`.
        assert!(begun.elapsed() < KNOWN_WITHIN, "{error}");
    }
    let begun = Instant::now();
    let read = users.get("k").await.unwrap_err();
    assert!(read.to_string().contains("no majority of the voters"), "{read}");
    assert!(begun.elapsed() < FAILS_WITHIN, "{:?}", begun.elapsed());
    assert!(users.clone().at(Level::Eventual).get("k").await.unwrap().value.is_some());
    until("missing voters", &client, |group| group.missing_voters.iter().eq(gone.iter().map(|node| &node.0))).await;

    cluster.restart_node(gone[0]).await.unwrap();
    until("a majority again", &client, |group| group.ready).await;
    users.put("k", "3").await.unwrap();
    assert_eq!(users.get("k").await.unwrap().value.unwrap().value, "3");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_forced_start_recovers_a_voting_group_without_a_majority() {
    let (mut cluster, client, left, gone) = without_majority().await;
    // The forced start succeeds only after the crashed nodes' leases have expired and the primary has noticed that it
    // lost its majority.
    let led = force_until(&client, left, Result::is_ok).await.unwrap();
    assert_eq!(NodeId(led.node), left);
    let report = client.admin().failover_report(None, false).await.unwrap();
    assert!(report.certificates.iter().any(|loss| loss.new_epoch.0 == led.epoch), "{report:?}");

    for node in gone {
        cluster.restart_node(node).await.unwrap();
    }
    until("three voters again", &client, |group| group.in_sync.len() == 3).await;
    keeps_its_data_and_serves(&client).await;
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn one_new_node_and_a_drain_make_a_group_writable_after_two_of_three_nodes_are_lost() {
    let (mut cluster, client, left, gone) = without_majority().await;
    force_until(&client, left, Result::is_ok).await.unwrap();
    cluster.add_node(None).await.unwrap();
    for node in gone {
        client.admin().drain_node(node).await.unwrap();
    }
    until("two voters", &client, |group| group.in_sync.len() == 2).await;
    keeps_its_data_and_serves(&client).await;
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_relocated_child_starts_from_a_disk_that_precedes_its_split() {
    let times = TimesConfig { node_lease: Duration::from_secs(3), ..TimesConfig::default() };
    let mut cluster = LocalCluster::start(LocalClusterOptions { times, ..Default::default() }).await.unwrap();
    let client = connect(&cluster).await;
    let (admin, users, store) = (client.admin(), client.keyspace("users"), cluster.store().clone());
    let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..KeyspaceSpec::default() };
    admin.create_keyspace("users", spec).await.unwrap();
    let keys = Vec::from_iter((0..32).map(|number| format!("k{number}")));
    for key in &keys {
        users.put(key.clone(), "1").await.unwrap();
    }

    let old = NodeId(group(&client).await.primary.unwrap());
    let folder = cluster.data_dir().to_owned();
    let (disk, copy) = (|node: NodeId| folder.join(format!("node-{}", node.0)), folder.join("copy"));
    cluster.crash_node(old).await;
    fulcrum_sim_hosts::copy_disk(&disk(old), &copy);
    cluster.restart_node(old).await.unwrap();

    admin.scale_keyspace("users", 2).await.unwrap();
    eventually!("the split", store.load_map().await.unwrap().groups().len() == 2);
    admin.drain_node(old).await.unwrap();
    eventually!("the drain", store.load_map().await.unwrap().groups_on(old).count() == 0);
    admin.abort_drain(old).await.unwrap();
    let map = store.load_map().await.unwrap();
    let child = *map.groups().keys().last().unwrap();
    let new = map.replicas(child)[0];
    eventually!("no spare", refused_with("has none of its data")(&admin.force_start(child, old).await));

    for node in [new, old] {
        cluster.crash_node(node).await;
        std::fs::remove_dir_all(disk(node)).unwrap();
    }
    fulcrum_sim_hosts::copy_disk(&copy, &disk(old));
    for node in [new, old] {
        cluster.restart_node(node).await.unwrap();
    }

    eventually!(
        "the spare is placed",
        refused_with("is now one of its replicas")(&admin.force_start(child, old).await)
    );
    eventually!("the child starts", admin.force_start(child, old).await.is_ok());
    let key = keys.into_iter().find(|key| map.keyspace_of(child).unwrap().group_of(key.as_bytes()) == child);
    assert_eq!(users.get(key.unwrap()).await.unwrap().value.unwrap().value, "1");
    cluster.stop().await;
}
