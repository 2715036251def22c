//! Real processes with a real etcd: operator commands and failures.

use crate::in_process::support::{put, writes};
use crate::processes::support::{ROUTER, World, announced, ended, now, probe, program};
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_metadata::Metadata;
use fulcrum_test_support::etcd::Etcd;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Signal;
use fulcrum_types::{
    CommitOutcome, CommitRequest, Committed, InDoubt, ListInDoubt, OutcomeRequest, OutcomeResponse, TransactionOutcome,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Maximum time of a failover, from the kill to the next acknowledged write.
const FAILOVER: Duration = Duration::from_secs(3);
const OUTAGE: Duration = Duration::from_secs(4);
/// Maximum time that a transaction stays in doubt after its coordinator was killed.
const DOUBT: Duration = Duration::from_secs(5);

// The commands block this thread. Other threads must keep the connections of the test alive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_cluster_of_processes_survives_failures_and_restarts() {
    let mut world = World::new();
    starts_without_etcd_and_waits_for_it(&mut world).await;
    stores_and_returns_values(&world).await;
    finds_a_group_with_a_random_id_by_its_name(&world);
    survives_the_loss_of_a_primary(&mut world).await;
    does_not_need_etcd_to_serve(&mut world).await;
    survives_the_loss_of_a_coordinator(&world).await;
    hands_over_when_it_is_stopped(&mut world).await;
    rejects_a_second_node_with_the_same_number(&world).await;
    keeps_serving_if_etcd_has_lost_its_data(&mut world).await;
    stops_with_exit_code_0(&mut world).await;
    does_not_join_another_cluster_with_the_same_name(&mut world).await;
}

async fn starts_without_etcd_and_waits_for_it(world: &mut World) {
    world.etcd.stop();
    world.start_router();
    for _ in 0..3 {
        world.add_node();
    }
    let endpoint = world.etcd.endpoint();
    let router = world.router();
    let node = world.node(1);
    eventually!("the router and the node log that they wait for etcd", {
        [(router.log(), "waiting for the cluster's metadata"), (node.log(), "cannot open the metadata store; retrying")]
            .iter()
            .all(|(log, what)| log.contains(what) && log.contains(&endpoint))
    });
    assert!(router.announcement(Duration::ZERO).is_none(), "a router without a cluster map must not serve");
    for (probed, reason) in [(world.metrics(ROUTER), endpoint.as_str()), (world.node_metrics(1), "no cluster map yet")]
    {
        assert_eq!(probe(probed, "/healthz").0, 200, "a process that waits for etcd must be healthy");
        // A node can log its first failure while it still opens its storage, and then gives that as its reason.
        eventually!("the process names the reason for its wait", {
            let (status, reported) = probe(probed, "/readyz");
            assert_eq!(status, 503, "{reported}");
            reported.contains(reason)
        });
    }
    world.etcd.start_again();
    world.wait_for_router();
    eventually!("the router is ready", probe(world.metrics(ROUTER), "/readyz").0 == 200);
}

async fn stores_and_returns_values(world: &World) {
    world.wait_for_nodes();
    assert_eq!(world.ok(&["status"])["nodes"][1]["zone"], "zone-2");
    world.ok(&["keyspace", "create", "users", "--groups", "1"]);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "1"]);
    eventually!("all nodes are ready", world.all_ready());
    assert!(world.all_in_sync(), "ready nodes must be in sync: {}", world.group());
    let got = world.ok(&["get", "users", "alice"]);
    assert_eq!((&got["value"], &got["receipt"]["achieved"]), (&"1".into(), &"linearizable".into()));
}

fn finds_a_group_with_a_random_id_by_its_name(world: &World) {
    let group = world.group();
    assert_ne!(group["id"], 1);
    // The node is the primary already, so the commands change nothing.
    for name in ["g1", &group["id"].to_string()] {
        world.ok(&["failover", "promote", name, &group["primary"].to_string()]);
    }
}

async fn survives_the_loss_of_a_primary(world: &mut World) {
    let victim = world.primary().unwrap();
    let killed = now();
    world.kill_node(victim);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "2"]);
    let took = now().since(killed);
    assert!(took < FAILOVER, "the failover took {took:?}");
    assert_eq!(world.ok(&["get", "users", "alice"])["value"], "2");
    assert_ne!(world.primary(), Some(victim));
    world.restart_node(victim);
    assert!(!world.all_ready(), "a restarted node must not be ready before it is in sync");
    eventually!("the node that was killed is ready again", world.all_ready());
    assert!(world.all_in_sync(), "ready nodes must be in sync: {}", world.group());
}

async fn does_not_need_etcd_to_serve(world: &mut World) {
    let epoch = world.group()["epoch"].clone();
    world.etcd.stop();
    let (begun, mut round) = (now(), 0);
    while now().since(begun) < OUTAGE {
        round += 1;
        let value = round.to_string();
        world.ok(&["--deadline", "2s", "put", "users", "bob", &value]);
        assert_eq!(world.ok(&["--deadline", "2s", "get", "users", "bob"])["value"], value.as_str());
    }
    let refused = world.fulcrum(&["keyspace", "create", "later"]);
    assert!(!refused.status.success(), "created a keyspace without etcd: {refused:?}");
    assert_eq!(world.group()["epoch"], epoch, "the epoch changed without etcd");
    assert!(world.all_ready(), "nodes must stay ready without etcd");
    for probed in world.all_metrics() {
        assert_eq!(probe(probed, "/healthz").0, 200);
    }

    // Kill the primary while etcd is down. The failover must wait until etcd is back, and then complete without an
    // operator.
    let victim = world.primary().unwrap();
    world.kill_node(victim);
    let put = world.fulcrum(&["--deadline", "2s", "put", "users", "bob", "lost?"]);
    assert!(!put.status.success(), "a write was acknowledged without a primary: {put:?}");
    world.etcd.start_again();
    world.ok(&["--deadline", "20s", "put", "users", "bob", "kept"]);
    assert_eq!(world.ok(&["get", "users", "bob"])["value"], "kept");
    world.restart_node(victim);
    eventually!("the node that was killed without etcd is in sync again", world.all_in_sync());
    eventually!(
        "keyspaces can be created again",
        world.fulcrum(&["keyspace", "create", "later", "--groups", "1"]).status.success()
    );
    world.ok(&["--deadline", "20s", "put", "later", "carol", "3"]);
}

/// A transaction that writes in both keyspaces.
fn transaction(number: u64) -> CommitRequest {
    let key = format!("t{number}");
    writes(vec![put("users", &key, "1"), put("later", &key, "1")])
}

async fn survives_the_loss_of_a_coordinator(world: &World) {
    let mut coordinator = world.coordinator();
    let connect = |address: &str| TransactionsClient::connect(format!("http://{address}"));
    let mut alone = connect(&announced(&coordinator, "address")).await.unwrap();
    let mut router = connect(&world.router_address).await.unwrap();

    let request = transaction(1);
    let answer = alone.commit(v1::CommitRequest::from(request.clone())).await.unwrap();
    let committed = Committed::try_from(answer.into_inner()).unwrap();
    assert!(matches!(committed.outcome, CommitOutcome::Committed { rounds: 1 | 2, .. }), "{committed:?}");
    assert_eq!(world.ok(&["get", "later", "t1"])["value"], "1");

    // Some of these commits are in flight when the coordinator is killed.
    let in_flight: Vec<_> = (2..22)
        .map(|number| {
            let (mut alone, request) = (alone.clone(), v1::CommitRequest::from(transaction(number)));
            task::spawn(async move { alone.commit(request).await.is_ok() })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(15)).await;
    coordinator.kill();
    let killed = now();
    for one in in_flight {
        let _ = one.await.unwrap();
    }
    loop {
        let list = router.list_in_doubt(v1::ListInDoubtRequest::from(ListInDoubt::default())).await.unwrap();
        let list = InDoubt::try_from(list.into_inner()).unwrap();
        if list.transactions.is_empty() && list.silent.is_empty() {
            break;
        }
        assert!(now().since(killed) < DOUBT, "transactions still in doubt: {list:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for number in 2..22 {
        let key = format!("t{number}");
        let there = ["users", "later"].map(|keyspace| world.fulcrum(&["get", keyspace, &key]).status.code());
        assert_eq!(there[0], there[1], "only one of the two writes of {key} was applied");
    }
    let asked = OutcomeRequest { id: request.id, first_written: None, settle: false };
    let response = router.get_outcome(v1::TransactionOutcomeRequest::from(asked)).await.unwrap();
    let response = OutcomeResponse::try_from(response.into_inner()).unwrap();
    assert!(matches!(response.outcome, TransactionOutcome::Committed(_)), "{response:?}");

    let mut another = world.coordinator();
    announced(&another, "address");
    another.signal(Signal::TERM);
    assert_eq!(ended(&mut another).await.code(), Some(0), "{}", another.log());
}

/// Checks that no write fails while `doing` runs.
async fn writes_go_on<T>(mut write: std::process::Command, doing: impl Future<Output = T>) -> T {
    let stopped = Arc::new(AtomicBool::new(false));
    let reported = stopped.clone();
    let writer = std::thread::spawn(move || {
        let mut written = 0;
        while !reported.load(Ordering::Relaxed) {
            let output = write.output().unwrap();
            assert!(output.status.success(), "{output:?}");
            written += 1;
        }
        written
    });
    let done = doing.await;
    stopped.store(true, Ordering::Relaxed);
    assert!(writer.join().unwrap() > 0);
    done
}

async fn hands_over_when_it_is_stopped(world: &mut World) {
    let leader = world.primary().unwrap();
    eventually!("all nodes are ready", world.all_ready());
    let writes = world.command(&["--deadline", "5s", "put", "users", "dave", "1"]);
    let leaving = &mut world.take_node(leader);
    let status = writes_go_on(writes, async {
        leaving.signal(Signal::TERM);
        ended(leaving).await
    })
    .await;
    assert_eq!(status.code(), Some(0), "{}", leaving.log());
    let log = leaving.log();
    assert!(!log.contains("still the primary"), "the node stopped before it handed over its groups: {log}");
    world.ok(&["--deadline", "20s", "put", "users", "alice", "4"]);

    let data = world.data_dir(leader);
    for (node, cluster, reported) in [(leader, "other", "belongs to cluster 'test'"), (9, "test", "belongs to n")] {
        let mut stranger = world.shard_node(node, cluster, &data);
        let status = ended(&mut stranger).await;
        assert!(!status.success() && stranger.log().contains(reported), "{status}: {}", stranger.log());
    }
    world.restart_node(leader);
    eventually!("the node that was stopped is in sync again", world.all_in_sync());
    assert_eq!(world.ok(&["get", "users", "alice"])["value"], "4");
}

async fn rejects_a_second_node_with_the_same_number(world: &World) {
    let before = world.ok(&["status"])["nodes"].clone();
    let mut second = world.shard_node(1, "test", &world.data_dir(99));
    let status = ended(&mut second).await;
    assert_eq!(status.code(), Some(1));
    let log = second.log();
    assert!(log.contains("n1 is alive with another data directory"), "{log}");
    // Start another process on a copy of the running node's data directory.
    let copy = world.data_dir(98);
    let copied = std::process::Command::new("cp").arg("-r").arg(world.data_dir(1)).arg(&copy).status();
    assert!(copied.unwrap().success());
    let mut third = world.shard_node(1, "test", &copy);
    let status = ended(&mut third).await;
    assert_eq!(status.code(), Some(1));
    let log = third.log();
    assert!(log.contains("uses a copy of this data directory"), "{log}");
    let after = world.ok(&["status"])["nodes"].clone();
    assert_eq!(before[0]["address"], after[0]["address"], "the address of n1 changed");
}

async fn keeps_serving_if_etcd_has_lost_its_data(world: &mut World) {
    world.etcd.lose_data();
    world.etcd.start_again();
    eventually!("all nodes log that etcd has lost its data", {
        let mut logs = world.nodes().map(|node| node.log());
        logs.all(|log| log.contains("has lost this cluster's metadata"))
    });
    let map = world.metadata().get("/fulcrum/test/map").await;
    assert_eq!(map, Ok(None), "a process created a new cluster with the same name");
    world.ok(&["--deadline", "2s", "put", "users", "alice", "5"]);
    assert_eq!(world.ok(&["get", "users", "alice"])["value"], "5");
}

async fn stops_with_exit_code_0(world: &mut World) {
    let mut all: Vec<_> =
        [ROUTER].into_iter().chain(world.cluster.nodes()).map(|member| world.cluster.take_process(member)).collect();
    for service in &all {
        service.signal(Signal::TERM);
    }
    for service in &mut all {
        let status = ended(service).await;
        assert_eq!(status.code(), Some(0), "{}", service.log());
    }
}

async fn does_not_join_another_cluster_with_the_same_name(world: &mut World) {
    world.etcd = Etcd::start();
    let mut node = world.shard_node(1, "test", &world.data_dir(1));
    let status = ended(&mut node).await;
    assert_eq!(status.code(), Some(1));
    let log = node.log();
    assert!(log.contains("no cluster named 'test'"), "{log}");
    assert_eq!(world.metadata().get("/fulcrum/test/map").await, Ok(None), "the node wrote to the other cluster");
}

/// Invalid settings must stop a process at once, with exit code 2 and the name of the setting.
#[test]
#[ignore = "builds and starts the programs"]
fn invalid_settings_stop_a_process_with_exit_code_2() {
    let run = |name: &str, arguments: &[&str]| {
        let output = program(name).args(arguments).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let node = "fulcrum-shard-node";
    let router = "fulcrum-router";
    let coordinator = "fulcrum-coordinator";
    let cases = [
        (node, vec![], "--node"),
        (node, vec!["--nodes", "1"], "--nodes"),
        (node, vec!["--node", "1", "--log-format", "yaml"], "telemetry.format"),
        (router, vec!["--listen", "0.0.0.0:7400"], "insecure_listen"),
        (router, vec!["--etcd", "https://127.0.0.1:2379"], "etcd.ca_file"),
        (router, vec!["--check", "--listen", "0.0.0.0:7400"], "insecure_listen"),
    ];
    for (program, arguments, named) in cases {
        let (code, said) = run(program, &arguments);
        assert_eq!(code, Some(2), "{said}");
        assert!(said.contains(named), "the output lacks '{named}': {said}");
    }
    assert_eq!(run(router, &["--check"]), (Some(0), String::new()));
    // An invalid environment variable also stops the process. Here the router gets a variable for a shard-node setting.
    let reported = program(router).env("FULCRUM__SHARD_NODE__NODE", "1").output().unwrap();
    assert_eq!(reported.status.code(), Some(2));
    assert!(String::from_utf8(reported.stderr).unwrap().contains("FULCRUM__SHARD_NODE__NODE"));
    for program in [node, router, coordinator] {
        let (code, help) = run(program, &["--help"]);
        assert_eq!((code, help.as_str()), (Some(0), ""));
    }
}
