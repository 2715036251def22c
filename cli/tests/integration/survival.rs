//! Tests of what the commands say about the loss of a zone.

use crate::support::{fulcrum, text};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_test_support::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_default_of_min_in_sync_in_two_zones_is_warned_of_until_it_is_lowered() {
    const WARNING: &str = "writes need 3; set min_in_sync to 2";
    let options = LocalClusterOptions { nodes: 4, zones: 2, ..LocalClusterOptions::default() };
    let cluster = LocalCluster::start(options).await.unwrap();
    let run = async |line: &'static str| {
        let router = cluster.router_address().to_string();
        let file = br#"{"keyspaces": {"k": {"replication_factor": 4, "min_in_sync": 3}}}"#;
        let command = move || fulcrum(&router, &Vec::from_iter(line.split(' ')), file);
        let output = tokio::task::spawn_blocking(command).await.unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout) + &text(&output.stderr)
    };

    assert!(run("keyspace create k --groups 1 --replication-factor 4").await.contains(WARNING));
    for line in ["keyspace show k", "status -v", "status -o json", "keyspace alter k --max-groups 9"] {
        let shown = run(line).await;
        assert!(shown.contains(WARNING), "{line}: {shown}");
    }

    assert!(!run("keyspace alter k --min-in-sync 2").await.contains("writes need"));
    for line in ["keyspace show k", "keyspace show k -o json", "status"] {
        eventually!("both zones may fail", run(line).await.contains("any one zone, if etcd keeps its majority"));
    }
    assert!(run("apply -f - --yes").await.contains(WARNING));
}
