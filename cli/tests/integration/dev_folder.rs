//! What `fulcrum dev` does with its folder.

use crate::support::{DevProcess, FULCRUM, text};
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::{ClusterStore, EmbeddedMetadata, Metadata, Op};
use fulcrum_os::SystemClock;
use fulcrum_test_support::wait::{TIMEOUT, until};
use fulcrum_types::release::NEWEST;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// Leaves the metadata of an empty cluster in version 1.
#[tokio::main(flavor = "current_thread")]
async fn create_in_first_version(folder: &Path) {
    let metadata = EmbeddedMetadata::open(&folder.join("metadata"), None, Arc::new(SystemClock)).unwrap();
    let cluster = metadata.cluster_id().clone();
    let store = ClusterStore::open(Arc::new(metadata.clone()), cluster.clone()).await.unwrap();
    let key = format!("/fulcrum/{cluster}/map");
    let mut head: serde_json::Value =
        serde_json::from_slice(&metadata.get(&key).await.unwrap().unwrap().value).unwrap();
    head["value"]["cluster_version"] = 1.into();
    metadata.txn(Vec::new(), vec![Op::put(key, head.to_string())]).await.unwrap();
    assert_eq!(store.load_map().await.unwrap().cluster_version, ClusterMap::new(cluster).cluster_version);
}

#[test]
#[ignore = "slow"]
fn an_older_folder_is_finalized_and_new_groups_begin_in_the_new_version() {
    let folder = tempfile::tempdir().unwrap();
    create_in_first_version(folder.path());
    let dev = DevProcess::start(folder.path());
    until(TIMEOUT, || dev.json(&["status"])["cluster_version"] == NEWEST.0).expect("the upgrade is final");

    dev.ok(&["keyspace", "create", "new", "--groups", "1"]);
    dev.ok(&["put", "new", "k", "v"]);
    let status = dev.json(&["status"]);
    let replicas = status["groups"][0]["replicas"].as_array().unwrap();
    assert!(replicas.iter().any(|replica| replica["cluster_version"] == NEWEST.0), "{status}");
    assert!(replicas.iter().all(|replica| replica["cluster_version"] != 1), "{status}");
}

#[test]
#[ignore = "slow"]
fn a_folder_is_private_and_one_node_of_another_format_stops_the_start_before_any_write() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("data");
    drop(DevProcess::start(&folder));
    assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);

    // Another format number in both copies of the manifest's root leaves their checksums valid.
    let root = folder.join("node-3/checkpoint");
    let mut content = std::fs::read(&root).unwrap();
    let middle = content.len() / 2;
    content[0] += 1;
    content[middle] += 1;
    std::fs::write(root, content).unwrap();

    let files = || ["metadata/metadata-store", "node-1/crashes"].map(|name| std::fs::read(folder.join(name)).ok());
    let before = files();
    let refused =
        Command::new(FULCRUM).args(["dev", "--listen", "127.0.0.1:0", "--data-dir"]).arg(&folder).output().unwrap();
    assert!(text(&refused.stderr).contains("node-3/checkpoint has a format"), "{refused:?}");
    assert_eq!(files(), before);
}
