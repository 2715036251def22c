//! Tests with small clusters of real processes: one run of the tool, and a partition of a `leaderless` keyspace.

#![cfg(target_os = "linux")]

use fulcrum_chaos::backend::process::{self, Links};
use fulcrum_chaos::backend::{Link, Member, Setup};
use fulcrum_chaos::cluster::Cluster;
use fulcrum_chaos::report::Series;
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Level, Mode, NodeId, SiblingsResult};
use fulcrum_lab::checked_load::health::create_keyspaces;
use fulcrum_lab::checked_load::spec;
use fulcrum_test_support::cargo::built_programs;
use fulcrum_test_support::{etcd, eventually, workflows};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const CHAOS: &str = env!("CARGO_BIN_EXE_fulcrum-chaos");
/// The limit is long because test machines can be overloaded.
const WITHIN: Duration = Duration::from_secs(60);

#[test]
fn the_workflows_use_only_flags_and_modes_that_exist() {
    for mut arguments in workflows::calls("cargo xtask chaos") {
        // xtask takes this flag for itself.
        arguments.retain(|argument| argument != "--release");
        workflows::assert_accepts(CHAOS, &arguments);
    }
}

#[test]
#[ignore = "needs etcd"]
fn after_the_crash_of_a_primary_all_guarantees_hold() {
    let etcd = etcd::for_tests();
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(CHAOS)
        .args(["--scenario", "kill-primary", "--runs", "1", "--seed", "1", "--nodes", "3"])
        .arg("--programs")
        .arg(built_programs())
        .arg("--etcd")
        .arg(etcd)
        .arg("--output")
        .arg(folder.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let file = folder.path().join("scenarios/kill-primary.json");
    let read = std::fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}\n{said}", file.display()));
    let series: Series = serde_json::from_slice(&read).unwrap();
    let run = &series.runs[0];
    // This test does not check the scenario's time limits, because other tests run at the same time.
    assert_eq!(run.invalid, None, "{said}");
    assert_eq!(run.violations(), 0, "{said}");
    assert!(run.measured.operations >= 5_000 && run.transfers > 0, "{said}");
    assert!(!run.measured.first_acks_ms.is_empty() && run.failovers > 0, "{said}");
    assert!(run.checks.iter().all(|check| check.judged > 0 || check.name.contains("certificates")), "{said}");
    let left = std::fs::read_dir(folder.path()).unwrap().flatten();
    let left: Vec<String> = left.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    assert!(!left.iter().any(|name| name.starts_with("cluster-")), "{left:?}");
}

#[test]
fn a_failed_setup_ends_the_command_before_the_next_run() {
    let folder = tempfile::tempdir().unwrap();
    let mut without_kubectl = Command::new(CHAOS);
    without_kubectl.env("PATH", folder.path()).arg("--output").arg(folder.path());
    without_kubectl.args(["--backend", "kind", "--on-machine", "true", "--scenario", "all", "--shared-machine"]);
    let output = without_kubectl.output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 1, "{output:?}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn both_sides_of_a_partition_take_writes_and_a_merge_replaces_their_siblings() {
    let etcd = etcd::for_tests();
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = cluster_with_carts(etcd, folder.path()).await;
    let mut sides = Vec::new();
    for router in cluster.backend.routers() {
        let client = Client::connect(Config::new(router).deadline(WITHIN)).await.unwrap();
        sides.push(client.keyspace("carts").at(Level::Eventual));
    }
    let (minority, majority) = (&sides[0], &sides[1]);
    majority.put("cart", "empty").quorum(3).await.unwrap();
    let seen = until_values(minority, 1, &["empty"]).await;

    let small_side = [Member::Router(1), Member::Node(NodeId(1))];
    let members = cluster.backend.members();
    let links = members.iter().flat_map(|from| members.iter().map(|to| Link { from: *from, to: *to }));
    let cut: Vec<Link> =
        links.filter(|link| small_side.contains(&link.from) != small_side.contains(&link.to)).collect();
    cluster.backend.partition_all(&cut).await.unwrap();
    let (milk, eggs) = tokio::join!(
        minority.put("cart", "milk").replacing(&seen).send(),
        majority.put("cart", "eggs").replacing(&seen).quorum(2).send()
    );
    assert_eq!(milk.unwrap().receipt.acknowledged_by, [NodeId(1)]);
    assert!(!eggs.unwrap().receipt.acknowledged_by.contains(&NodeId(1)));
    until_values(minority, 1, &["milk"]).await;
    until_values(majority, 2, &["eggs"]).await;

    cluster.backend.mend_all(&cut).await.unwrap();
    // These reads ask one replica each, so they repair nothing.
    until_values(minority, 1, &["eggs", "milk"]).await;
    until_values(majority, 1, &["eggs", "milk"]).await;
    let both = until_values(majority, 3, &["eggs", "milk"]).await;
    assert!(majority.put("cart", "eggs and milk").replacing(&both).await.unwrap().applied());
    until_values(minority, 3, &["eggs and milk"]).await;
    cluster.backend.end().await.unwrap();
}

/// Starts 3 nodes and 2 routers, and creates the `leaderless` keyspace `carts` with quorums of 1.
async fn cluster_with_carts(etcd: PathBuf, folder: &Path) -> Cluster {
    let setup = process::Setup {
        links: Links::Proxies,
        nodes: 3,
        routers: 2,
        has_zones: false,
        programs: built_programs(),
        etcd,
        small_disks: false,
    };
    let cluster = Cluster::start(Setup::Process(setup), folder).await.unwrap();
    let carts = KeyspaceSpec { write_quorum: Some(1), read_quorum: Some(1), ..spec(Mode::Leaderless, 1, 3) };
    create_keyspaces(&cluster.client, &[("carts".to_owned(), carts)]).await.unwrap();
    cluster
}

/// Reads the key `cart` from `quorum` replicas until it has exactly the `expected` values, which are sorted.
async fn until_values(carts: &Keyspace, quorum: u32, expected: &[&str]) -> SiblingsResult {
    eventually!(format!("the values are {expected:?}"), {
        let read = carts.get("cart").quorum(quorum).siblings().await.unwrap();
        let mut values: Vec<_> = read.values.iter().map(|sibling| sibling.value.clone()).collect();
        values.sort();
        (values == expected).then_some(read)
    })
}
