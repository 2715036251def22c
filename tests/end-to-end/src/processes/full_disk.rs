//! Another program fills the disk of one of three nodes.

use crate::processes::support::{World, announced, on_small_disk};
use fulcrum_client::{Client, Config, Range};
use fulcrum_test_support::process::wrapped;
use fulcrum_test_support::wait::{TIMEOUT, until};
use futures::TryStreamExt;
use std::fs::File;
use std::io::ErrorKind;
use std::process::Command;
use std::time::Duration;

const MODES: [&str; 5] = ["sync", "async", "raft", "paxos", "leaderless"];
const FULL_NODE: usize = 3;
const CONTINUES_WITHIN: Duration = Duration::from_secs(10);

fn create(world: &World, name: &str, mode: &str) {
    world.ok(&["keyspace", "create", name, "--mode", mode, "--groups", "3"]);
}

/// Writes enough keys to reach every group.
fn accepts_puts(world: &World, keyspace: &str, prefix: &str) -> bool {
    (0..10).all(|key| world.fulcrum(&["put", keyspace, &format!("{prefix}{key}"), "1"]).status.success())
}

/// Counts the keys of all replicas on a node.
fn keys_on(world: &World, node: usize) -> u64 {
    let status = world.ok(&["status"]);
    let replicas = status["groups"].as_array().unwrap().iter().flat_map(|group| group["replicas"].as_array().unwrap());
    replicas.filter(|replica| replica["node"] == node).filter_map(|replica| replica["keys"].as_u64()).sum()
}

#[test]
#[ignore = "needs etcd"]
fn all_modes_continue_without_a_full_node_and_it_returns_with_its_space() {
    let mut world = World::new();
    let mounts = wrapped(&on_small_disk(&world.data_dir(FULL_NODE)), Command::new("true")).output();
    if !mounts.is_ok_and(|output| output.status.success()) {
        return fulcrum_test_support::skip::report("mounts", "cannot create a mount namespace on this machine");
    }
    world.small_disk = Some(FULL_NODE);
    world.start(3);
    for mode in MODES {
        create(&world, mode, mode);
        until(TIMEOUT, || accepts_puts(&world, mode, "before")).expect(mode);
    }
    until(TIMEOUT, || keys_on(&world, FULL_NODE) == 50).expect("the node has all keys");

    let filler = format!("/proc/{}/root{}/filler", world.node(FULL_NODE).pid(), world.data_dir(FULL_NODE).display());
    let filled = std::io::copy(&mut std::io::repeat(1), &mut File::create(&filler).unwrap());
    assert_eq!(filled.unwrap_err().kind(), ErrorKind::StorageFull);
    let is_reported = || world.ok(&["status"])["nodes"][FULL_NODE - 1]["disk_full"] == true;
    until(CONTINUES_WITHIN, is_reported).expect("the status shows the full disk");
    let all_accept = || MODES.iter().all(|mode| accepts_puts(&world, mode, "meanwhile"));
    assert!(until(CONTINUES_WITHIN, all_accept).is_some(), "{}", world.logs());

    for mode in MODES {
        let name = format!("new-{mode}");
        create(&world, &name, mode);
        until(CONTINUES_WITHIN, || accepts_puts(&world, &name, "meanwhile")).expect(&name);
    }
    assert_eq!(keys_on(&world, FULL_NODE), 50, "the full node must take no new data");

    std::fs::remove_file(filler).unwrap();
    until(TIMEOUT, || keys_on(&world, FULL_NODE) == 150 && world.all_ready()).expect("the node catches up");
}

/// The node refuses the pin of a snapshot. No transaction can overtake the scan either, so it needs none.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_long_scan_of_a_full_disk_is_whole() {
    let mut world = World::new();
    let mounts = wrapped(&on_small_disk(&world.data_dir(1)), Command::new("true")).output();
    if !mounts.is_ok_and(|output| output.status.success()) {
        return fulcrum_test_support::skip::report("mounts", "cannot create a mount namespace on this machine");
    }
    world.small_disk = Some(1);
    world.start(1);
    world.ok(&["keyspace", "create", "k", "--replication-factor", "1", "--groups", "2"]);
    let client = Client::connect(Config::new(world.router_address.clone())).await.unwrap();
    for key in 0..8 {
        assert!(client.commit().put("k", key.to_string(), vec![1; 1 << 19]).send().await.unwrap().committed());
    }

    let filler = format!("/proc/{}/root{}/filler", world.node(1).pid(), world.data_dir(1).display());
    std::io::copy(&mut std::io::repeat(1), &mut File::create(&filler).unwrap()).unwrap_err();
    until(CONTINUES_WITHIN, || world.ok(&["status"])["nodes"][0]["disk_full"] == true).expect("the disk is full");
    // A new router knows no positions.
    let router = world.other_router();
    let client = Client::connect(Config::new(announced(&router, "address"))).await.unwrap();
    let pages: Vec<_> = client.keyspace("k").scan(Range::all()).pages().try_collect().await.unwrap();
    assert!(pages.len() > 1 && pages.iter().flat_map(|page| &page.receipts).all(|receipt| receipt.is_whole));
    assert_eq!(pages.iter().map(|page| page.keys).sum::<u64>(), 8);
}
