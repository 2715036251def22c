//! The commands that set and show the option `zones`.

use crate::support::{fulcrum, text};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_types::NodeId;

async fn start(zones: u64) -> LocalCluster {
    LocalCluster::start(LocalClusterOptions { nodes: zones, zones, ..LocalClusterOptions::default() }).await.unwrap()
}

/// Runs a command, which must have this outcome and print `expected`.
#[track_caller]
fn expect(cluster: &LocalCluster, line: &str, succeeds: bool, expected: &str) {
    let file = b"keyspaces.a = { replication_factor = 1, zones = ['z1'] }";
    let words = Vec::from_iter(line.split(' '));
    let output = fulcrum(&cluster.router_address().to_string(), &words, if words[0] == "apply" { file } else { b"" });
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() == succeeds && printed.contains(expected), "{line}: {printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn commands_show_a_move_wait_for_it_and_keep_the_data_in_its_zones() {
    let mut cluster = start(2).await;
    let ok = |line: &str, expected| expect(&cluster, line, true, expected);
    ok("keyspace create a --groups 1 --replication-factor 1 --zones z1", "zones z1");
    ok("put a key value", "");
    expect(&cluster, "node drain n1", false, "the zones z1 of keyspace 'a' have only 0");
    expect(&cluster, "keyspace alter a --replication-factor 2", false, "not drained in the zones z1");

    expect(&cluster, "keyspace alter a --zones z2 --wait 200ms", false, "run `fulcrum keyspace show a`");
    ok("status", "a: moving to z2, 1 of 1 replicas left; data outside its zones on n1");
    ok("keyspace show a", "moving to z2");
    ok("keyspace alter a --zones z2", "changed keyspace 'a'");
    ok("get a key -v", "n2 of g1");

    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    ok(&format!("backup create {backup}"), "");
    ok("apply -f - --yes", "zones z2 -> z1");
    ok("get a key -v", "n1 of g1");

    // The backup lists z2, whose node stays registered after its loss.
    cluster.crash_node(NodeId(2)).await;
    expect(&cluster, &format!("backup restore {backup} --as a=b"), false, "too few nodes are up there");

    let smaller = start(1).await;
    expect(&smaller, &format!("backup restore {backup}"), false, "--zones ZONES");
    expect(&smaller, &format!("backup restore {backup} --zones z1"), true, "");
    expect(&smaller, "keyspace show a", true, "z1");
}
