//! Tests processes that cannot reach etcd, with real processes and required tokens.

use crate::processes::support::{World, announced, probe};
use crate::processes::tokens::{Tokens, started};
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Signal;
use std::path::Path;

const MODES: [&str; 3] = ["raft", "paxos", "leaderless"];

#[tokio::test]
#[ignore = "needs etcd"]
async fn processes_serve_and_start_without_etcd() {
    let world = World::new();
    let mut tokens = started(world).await;
    let root = tokens.file("root", &tokens.root);
    eventually!("all nodes are ready", tokens.world.all_ready());
    for mode in MODES {
        tokens.ok(&root, &["keyspace", "create", mode, "--mode", mode, "--groups", "1"]);
        tokens.ok(&root, &["--deadline", "20s", "put", mode, "k", "1"]);
    }
    let made = tokens.ok(&root, &["token", "create", "app", "--right", "*:read", "--right", "*:write"]);
    let app = tokens.file("app", made["text"].as_str().unwrap());
    a_node_without_a_connection_takes_part_in_a_scale(&mut tokens, &root).await;
    all_processes_start_after_a_power_cut(&mut tokens, &app).await;

    tokens.world.etcd.start_again();
    eventually!("all nodes have a lease again", {
        let nodes = tokens.ok(&root, &["status"])["nodes"].clone();
        (0..3).all(|at| nodes[at]["leased"] == true && nodes[at]["metadata_problem"].is_null())
    });
    tokens.ok(&app, &["--deadline", "20s", "put", "sync", "k", "2"]);
    taking_rights_away_needs_a_majority(&mut tokens, &root, &app);
}

fn taking_rights_away_needs_a_majority(tokens: &mut Tokens, root: &Path, app: &Path) {
    tokens.world.kill_node(2);
    tokens.world.kill_node(3);
    let revoke = &["revoke", "app"][..];
    for change in [&["rights", "app", "--right", "*:read"][..], revoke, revoke] {
        let command = [&["--deadline", "2s", "token"][..], change].concat();
        let output = tokens.fulcrum(Some(root), &command);
        assert!(String::from_utf8_lossy(&output.stderr).contains("UNFINISHED"), "{change:?}: {output:?}");
    }
    assert_eq!(tokens.refused(Some(app), &["get", "raft", "k"]), "UNAUTHENTICATED");

    tokens.world.restart_node(2);
    assert_eq!(tokens.refused(Some(root), &["--deadline", "20s", "token", "revoke", "app"]), "INVALID");
}

/// The node is the first replica of a leaderless group, so it leads its split.
async fn a_node_without_a_connection_takes_part_in_a_scale(tokens: &mut Tokens, root: &Path) {
    let first = tokens.ok(root, &["status", "leaderless"])["groups"][0]["replicas"][0]["node"].as_u64();
    let node = usize::try_from(first.unwrap()).unwrap();
    tokens.world.kill_node(node);
    tokens.world.without_etcd = Some(node);
    tokens.world.restart_node(node);
    tokens.world.without_etcd = None;
    eventually!("the status shows the node's relay", {
        let problem = tokens.ok(root, &["status"])["nodes"][node - 1]["metadata_problem"].clone();
        problem.as_str().is_some_and(|problem| problem.contains("relayed by"))
    });
    let metrics = probe(tokens.world.node_metrics(node), "/metrics").1;
    assert!(metrics.contains("fulcrum_metadata_disconnected 1"), "{metrics}");
    tokens.ok(root, &["keyspace", "create", "sync", "--groups", "1"]);
    tokens.ok(root, &["keyspace", "scale", "leaderless", "--groups", "2"]);
    eventually!("all nodes are ready", tokens.world.all_ready());
}

async fn all_processes_start_after_a_power_cut(tokens: &mut Tokens, app: &Path) {
    let world = &mut tokens.world;
    world.cluster.kill_all();
    world.etcd.stop();
    world.start_router();
    (1..=2).for_each(|node| world.restart_node(node));
    world.wait_for_router();
    // No node can check its disk version, so the voters wait for the third one. Other restarts wait only 5.2 s.
    let early = tokens.fulcrum(Some(app), &["--deadline", "8s", "get", "raft", "k"]);
    assert!(!early.status.success(), "two unchecked voters have elected a primary");
    tokens.world.restart_node(3);
    let coordinator = tokens.world.coordinator();
    announced(&coordinator, "address");
    for mode in MODES {
        assert_eq!(tokens.ok(app, &["--deadline", "20s", "get", mode, "k"])["value"], "1");
        tokens.ok(app, &["--deadline", "20s", "put", mode, "l", "2"]);
    }
    tokens.ok(app, &["txn", "run", "-e", "put raft m 3", "-e", "put paxos m 3"]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn no_node_of_a_sync_group_can_stop_without_etcd() {
    let world = World::new();
    let mut tokens = started(world).await;
    let root = tokens.file("root", &tokens.root);
    eventually!("all nodes are ready", tokens.world.all_ready());
    tokens.ok(&root, &["keyspace", "create", "sync", "--groups", "1"]);
    tokens.ok(&root, &["--deadline", "20s", "put", "sync", "k", "1"]);
    let can_stop = ["node", "can-stop", "n1"];
    eventually!("the node can stop", tokens.fulcrum(Some(&root), &can_stop).status.success());
    eventually!("etcd answers", tokens.ok(&root, &["status"])["metadata_members"][0]["reachable"] == true);

    tokens.world.etcd.stop();
    assert_eq!(tokens.fulcrum(Some(&root), &can_stop).status.code(), Some(4));
    let status = tokens.ok(&root, &["status", "sync"]);
    assert_eq!(status["groups"][0]["failover_risk"], "the metadata store is not responding");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_status_names_a_dead_node_and_router_without_etcd_but_no_stopped_router() {
    let mut world = World::new();
    world.start(3);
    let killed = world.other_router();
    let stopped = world.other_router();
    let count_routers = |world: &World| world.ok(&["status"])["routers"].as_array().unwrap().len();
    eventually!("all routers report", count_routers(&world) == 3);

    world.etcd.stop();
    world.kill_node(1);
    killed.signal(Signal::KILL);
    stopped.signal(Signal::TERM);
    eventually!("the verdict names all faults", {
        let verdict = world.ok(&["status"])["verdict"].to_string();
        ["n1 does not answer", "metadata-unreachable", "router-silent"].iter().all(|fault| verdict.contains(fault))
    });
    assert_eq!(count_routers(&world), 2);
}
