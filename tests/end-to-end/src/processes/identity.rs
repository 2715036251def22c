//! Processes that are not the node that they seem to be: clones, strangers at old addresses, and isolated nodes.

use crate::processes::support::{World, ended};
use fulcrum_metadata::Metadata;
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Signal;
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const SHORT_LEASE: (&str, &str) = ("FULCRUM__SHARD_NODE__TIMES__NODE_LEASE", "3s");
/// An address at which nothing listens.
const WRONG_ADDRESS: (&str, &str) = ("FULCRUM__SHARD_NODE__ADVERTISE", "127.0.0.1:1");

fn cluster(nodes: usize) -> World {
    let mut world = World::new();
    world.settings = vec![SHORT_LEASE];
    world.start(nodes);
    world
}

fn status_of(world: &World, node: usize) -> Value {
    world.ok(&["status"])["nodes"][node - 1].clone()
}

/// Number of groups that the cluster map places on the node.
fn replicas_on(world: &World, node: usize) -> usize {
    let status = world.ok(&["status"]);
    let replicas = status["groups"].as_array().unwrap().iter().flat_map(|group| group["replicas"].as_array().unwrap());
    replicas.filter(|replica| replica["node"] == node).count()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_clone_does_not_displace_a_paused_node_but_a_moved_node_returns() {
    let mut world = cluster(1);
    world.node(1).signal(Signal::STOP);
    let alive_key = async || world.metadata().get("/fulcrum/test/nodes/1").await.unwrap();
    eventually!("the lease has expired", alive_key().await.is_none());

    // A running node would rename files during the copy.
    let copy = world.data_dir(98);
    assert!(Command::new("cp").arg("-r").arg(world.data_dir(1)).arg(&copy).status().unwrap().success());
    let mut clone = world.shard_node(1, "test", &copy);
    eventually!("the clone waits", clone.log().contains("before replacing n1"));
    world.node(1).signal(Signal::CONT);
    assert_eq!(ended(&mut clone).await.code(), Some(1), "{}", clone.log());
    assert_eq!(status_of(&world, 1)["address"], world.node_address(1));

    world.kill_node(1);
    let _moved = world.shard_node(1, "test", &world.data_dir(1));
    eventually!("n1 has returned at another address", status_of(&world, 1)["reachable"] == true);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_node_of_another_cluster_with_the_same_name_and_number_does_not_count() {
    let mut world = cluster(1);
    world.kill_node(1);
    let mut stranger = world.cluster.config(Member::Node(1)).clone();
    stranger.data = world.data_dir(98);
    stranger.environment.push(("FULCRUM__ETCD__PREFIX", "/other".into()));
    let _stranger = stranger.spawn().unwrap();

    eventually!("status names the stranger", {
        status_of(&world, 1)["error"].as_str().is_some_and(|error| error.contains("another cluster instance"))
    });
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_isolated_node_gets_no_replicas_until_its_peers_reach_it() {
    // The isolated node starts first, so it also runs placement at first.
    let mut world = World::new();
    world.settings = vec![SHORT_LEASE, WRONG_ADDRESS];
    world.start(1);
    eventually!("n1 runs placement", world.ok(&["status"])["placement"]["acting"] == 1);
    world.settings = vec![SHORT_LEASE];
    (0..3).for_each(|_| world.add_node());
    world.wait_for_nodes();

    let eager = ["--rebalance-after", "200ms", "--rebalance-interval", "200ms", "--failover-cooldown", "0s"];
    world.ok(&[&["placement", "set"], &eager[..]].concat());
    world.ok(&["keyspace", "create", "users", "--groups", "3"]);
    world.ok(&["--deadline", "60s", "keyspace", "scale", "users", "--groups", "4"]);
    let problem = status_of(&world, 1)["peer_problem"].clone();
    assert!(problem.as_str().is_some_and(|problem| problem.contains("cannot reach n1")), "{problem}");
    assert!(!world.fulcrum(&["node", "drain", "n2", "--within", "5s"]).status.success());
    eventually!("another node runs placement", world.ok(&["status"])["placement"]["acting"].as_u64() > Some(1));

    // The checks of the connections write nothing.
    let revision = async || world.metadata().list("/fulcrum/test/founding").await.unwrap().revision;
    eventually!("etcd does not change for a whole lease", {
        let before = revision().await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        revision().await == before
    });
    assert_eq!(replicas_on(&world, 1), 0);

    world.restart_node(1);
    eventually!("balancing uses n1", replicas_on(&world, 1) > 0);
    assert_eq!(status_of(&world, 1)["peer_problem"], Value::Null);
}
