//! Four real nodes in three zones, with a real etcd. One node is killed permanently, and another one is drained.

use crate::processes::support::World;
use fulcrum_test_support::eventually;
use serde_json::Value;

const KEYS: u32 = 60;

#[tokio::test]
#[ignore = "needs etcd"]
async fn replicas_of_a_lost_node_are_rebuilt_and_a_drained_node_is_emptied() {
    let mut world = World::new();
    world.zones = 3;
    world.settings = vec![("FULCRUM__SHARD_NODE__TIMES__NODE_LEASE", "2s")];
    start(&mut world).await;
    let victim = 1;
    world.kill_node(victim);
    eventually!("status reports under-replicated groups", !short(&world).is_empty());
    eventually!("all replicas of n1 are rebuilt on other nodes", is_whole(&world) && holders(&world, victim) == 0);
    eventually!("primaries are balanced", are_even(&world, &[2, 3, 4]));
    check_all_values(&world);

    world.restart_node(victim);
    eventually!("n1 has restarted without replicas", {
        let node = &world.ok(&["status"])["nodes"][victim - 1];
        node["leased"] == true && node["replicas"] == 0
    });
    let drained = world.ok(&["node", "drain", "n2", "--within", "60s"]);
    assert_eq!(drained["replicas"], 0, "{drained}");
    assert!(is_whole(&world) && holders(&world, 2) == 0 && holders(&world, victim) > 0);
    check_all_values(&world);
    assert_eq!(world.ok(&["node", "drain", "n2", "--abort"])["draining"], false);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn only_one_node_of_a_group_gets_permission_to_stop_until_it_has_restarted() {
    let mut world = World::new();
    world.start(3);
    world.ok(&["keyspace", "create", "users", "--mode", "raft", "--groups", "1"]);
    let can_stop = |world: &World, node: &str| world.fulcrum(&["node", "can-stop", node]).status.success();
    eventually!("plain checks reserve nothing", can_stop(&world, "n1") && can_stop(&world, "n2"));

    let reserve = |world: &World, node: &str| world.command(&["node", "can-stop", node, "--reserve", "1h"]);
    let racing = ["n1", "n2", "n3"].map(|node| reserve(&world, node).spawn().unwrap());
    let codes = racing.map(|mut command| command.wait().unwrap().code());
    assert_eq!(codes.iter().filter(|code| **code == Some(4)).count(), 2, "{codes:?}");
    let winner = codes.iter().position(|code| *code == Some(0)).unwrap() + 1;
    let loser = format!("n{}", winner % 3 + 1);
    assert!(!can_stop(&world, &loser));
    eventually!("the winner can ask again", reserve(&world, &format!("n{winner}")).status().unwrap().success());

    world.kill_node(winner);
    world.restart_node(winner);
    eventually!("the restart ends the reservation", can_stop(&world, &loser));

    // A raft group needs no metadata store, but a reservation does.
    world.etcd.stop();
    eventually!("the plain check succeeds", can_stop(&world, &loser));
    assert_eq!(reserve(&world, &loser).status().unwrap().code(), Some(4));
}

/// Starts the cluster with short placement timeouts, and writes data.
async fn start(world: &mut World) {
    world.start(4);
    let times = [
        "placement",
        "set",
        "--rebuild-after",
        "2s",
        "--rebalance-interval",
        "300ms",
        "--rebalance-after",
        "0s",
        "--failover-cooldown",
        "1s",
    ];
    assert_eq!(world.ok(&times)["rebuild_after_ms"], 2000);
    world.ok(&["keyspace", "create", "users", "--groups", "6"]);
    for i in 0..KEYS {
        let (key, value) = (format!("user/{i}"), i.to_string());
        world.ok(&["--deadline", "20s", "put", "users", &key, &value]);
    }
    eventually!("all replicas are in sync", is_whole(world));
    let placement = &world.ok(&["status"])["placement"];
    assert_eq!((&placement["zones"], &placement["narrow"]), (&3.into(), &Value::Array(vec![])));
}

fn short(world: &World) -> Vec<Value> {
    let status = world.ok(&["status"]);
    status["placement"]["under_replicated"].as_array().cloned().unwrap_or_default()
}

fn groups(world: &World) -> Vec<Value> {
    world.ok(&["status"])["groups"].as_array().cloned().unwrap_or_default()
}

/// Returns whether every group has three replicas, all in sync, and no rebuild is in progress.
fn is_whole(world: &World) -> bool {
    let three = |list: &Value| list.as_array().is_some_and(|nodes| nodes.len() == 3);
    let whole = groups(world).iter().all(|g| three(&g["in_sync"]) && three(&g["replicas"]));
    whole && short(world).is_empty()
}

fn holders(world: &World, node: usize) -> usize {
    let holds = |g: &Value| {
        let replicas = g["replicas"].as_array();
        replicas.is_some_and(|all| all.iter().any(|r| r["node"] == node))
    };
    groups(world).iter().filter(|g| holds(g)).count()
}

fn are_even(world: &World, nodes: &[usize]) -> bool {
    let groups = groups(world);
    let led = nodes.iter().map(|node| groups.iter().filter(|g| g["primary"] == *node).count());
    let led: Vec<usize> = led.collect();
    led.iter().max().zip(led.iter().min()).is_some_and(|(most, least)| most - least <= 1)
}

fn check_all_values(world: &World) {
    for i in 0..KEYS {
        let got = world.ok(&["--deadline", "20s", "get", "users", &format!("user/{i}")]);
        assert_eq!(got["value"], i.to_string().as_str());
    }
}
