//! Problems in the environment: unusable data directories, expired certificates, a cluster map with a missing node, and
//! too many connections.
//! Each problem must produce a message that names it. The process then either refuses to start or continues to serve.
//! `end_to_end.rs` covers duplicate node numbers, clusters with the same name, and an etcd that lost its data.

use crate::processes::support::{World, lonely_node, program};
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::ClusterStore;
use fulcrum_metadata::{Replacement, StoreError};
use fulcrum_test_support::certificates::{Authority, Holds};
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::wrapped;
use fulcrum_types::{GroupId, NodeId};
use serde_json::Value;
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

/// A node that does not exist.
const MISSING: NodeId = NodeId(9);

/// Checks that the process did not start, and that the last line of its log contains `words`.
fn is_refused(ended: &Output, words: &[&str]) {
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{said}");
    assert_eq!(ended.stdout, b"", "the process reported that it serves");
    let last = said.lines().last().unwrap_or_default();
    for word in words {
        assert!(last.contains(word), "the output lacks '{word}': {said}");
    }
}

#[test]
#[ignore = "builds and starts the programs"]
fn an_unusable_data_directory_is_reported_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    std::fs::write(&file, "in the way").unwrap();
    // Not even root can create a directory at these places.
    for place in [file.clone(), file.join("data"), "/proc/self/data".into()] {
        let ended = lonely_node(&place).output().unwrap();
        is_refused(&ended, &[&place.display().to_string(), "make it readable and writable"]);
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"in the way");
}

/// Shell script that runs a command in a separate mount namespace, where a directory is read-only.
const READ_ONLY: &str = r#"mount --bind "$0" "$0" && mount -o remount,ro,bind "$0" && exec "$@""#;

#[test]
#[ignore = "builds and starts the programs"]
fn a_data_directory_on_a_read_only_disk_is_reported_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let unshare = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", READ_ONLY];
    let unshare = [&unshare[..], &[folder.path().to_str().unwrap()]].concat();
    if !wrapped(&unshare, Command::new("true")).output().is_ok_and(|output| output.status.success()) {
        return fulcrum_test_support::skip::report("mounts", "cannot create a mount namespace on this machine");
    }
    let start = |data_dir: &Path| wrapped(&unshare, lonely_node(data_dir)).output().unwrap();
    // Try two data directories on the read-only mount: one that exists and is empty, and one that does not exist.
    for place in [folder.path().to_owned(), folder.path().join("data")] {
        is_refused(&start(&place), &[&place.display().to_string(), "Read-only"]);
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
#[ignore = "builds and starts the programs"]
fn a_process_with_an_expired_certificate_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let expired = authority.sign("node", &["node"], Holds::Expired);
    let data = folder.path().join("data");
    for member in [Member::Node(1), Member::Router(1), Member::Coordinator] {
        let mut command = program(member.program());
        command
            .env("FULCRUM__ETCD__ENDPOINTS", "https://127.0.0.1:1")
            .env("FULCRUM__ETCD__CA_FILE", authority.file())
            .env("FULCRUM__ETCD__CERTIFICATE_FILE", &expired.certificate)
            .env("FULCRUM__ETCD__KEY_FILE", &expired.key)
            .args(["--listen", "127.0.0.1:0"]);
        if member == Member::Node(1) {
            command.args(["--node", "1", "--data-dir"]).arg(&data);
        }
        let ended = command.output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(2), "{said}");
        for word in ["etcd.certificate_file", "node.pem", "has expired: renew it"] {
            assert!(said.contains(word), "the output lacks '{word}': {said}");
        }
    }
    assert!(!data.exists(), "the process created its data directory");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_group_with_a_missing_node_serves_and_is_rebuilt() {
    let mut world = World::new();
    world.settings = vec![("FULCRUM__SHARD_NODE__TIMES__NODE_LEASE", "2s")];
    world.start(4);
    world.ok(&["keyspace", "create", "users", "--groups", "1"]);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "1"]);
    eventually!("three replicas are in sync", is_whole(&world));

    add_a_missing_node(&world).await;
    world.ok(&["--deadline", "2s", "put", "users", "alice", "2"]);
    let primary = world.primary().unwrap();
    eventually!("the primary logs the missing node", {
        let log = world.node(primary).log();
        log.contains("is not in the cluster map") && log.contains("n9")
    });
    assert!(short(&world), "{}", world.group());
    assert!(replicas(&world).contains(&MISSING.0), "the missing node was replaced before `rebuild_after`");
    let got = world.ok(&["--deadline", "2s", "get", "users", "alice"]);
    assert_eq!((&got["value"], &got["receipt"]["achieved"]), (&"2".into(), &"linearizable".into()));

    world.ok(&["placement", "set", "--rebuild-after", "2s"]);
    eventually!(
        "another node has replaced the missing one",
        is_whole(&world) && !replicas(&world).contains(&MISSING.0)
    );
    world.ok(&["--deadline", "2s", "put", "users", "alice", "3"]);
    assert!(!short(&world));
}

/// Nodes keep some file descriptors in reserve. Otherwise, connections could use all descriptors, and the node would
/// fail to open data files and stop.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_node_survives_more_connections_than_its_file_limit() {
    let mut world = World::new();
    world.open_files = Some(256);
    world.start(2);
    world.ok(&["keyspace", "create", "users", "--groups", "4", "--replication-factor", "2"]);
    world.ok(&["--deadline", "20s", "put", "users", "alice", "1"]);
    let address = world.ok(&["status"])["nodes"][0]["address"].clone();
    let connect = |_| TcpStream::connect(address.as_str().unwrap()).unwrap();
    let crowd: Vec<TcpStream> = (0..400).map(connect).collect();
    for value in 0..20 {
        world.ok(&["--deadline", "10s", "put", "users", &format!("key{value}"), "2"]);
    }
    let closed = crowd.iter().filter(|connection| is_closed(connection)).count();
    assert!(closed >= 400 - 256 / 2, "only {closed} of 400 connections were closed");
    assert!(!world.node(1).log().contains("ERROR"), "{}", world.node(1).log());
}

fn is_closed(mut connection: &TcpStream) -> bool {
    connection.set_nonblocking(true).unwrap();
    match connection.read(&mut [0; 64]) {
        Ok(read) => read == 0,
        Err(error) => error.kind() != ErrorKind::WouldBlock,
    }
}

/// Replaces a backup replica with the nonexistent node `MISSING`, in the cluster map and in the group's configuration.
/// Fulcrum itself never does this.
async fn add_a_missing_node(world: &World) {
    let id = ClusterId::new("test").unwrap();
    let store = ClusterStore::open(Arc::new(world.metadata()), id).await.unwrap();
    eventually!("the replica is replaced", replaced(&store).await.unwrap());
}

async fn replaced(store: &ClusterStore) -> Result<bool, StoreError> {
    let group = *store.load_map().await?.groups().keys().next().unwrap();
    let configuration = store.configuration(group).await?.unwrap();
    let leader = store.placement_leader().await?.unwrap();
    let backup = |node: &&NodeId| Some(**node) != configuration.primary;
    let replaced = *configuration.replicas.iter().find(backup).unwrap();
    let kept = configuration.replicas.iter().copied().filter(|node| *node != replaced);
    let replicas: Vec<NodeId> = kept.chain([MISSING]).collect();
    let change = Replacement {
        group: GroupId(group.0),
        expected: configuration.store_version(),
        placed: replicas.clone(),
        replicas,
    };
    store.replace_replicas(leader, &change).await
}

fn replicas(world: &World) -> Vec<u64> {
    let group = world.group();
    let nodes = group["replicas"].as_array().into_iter().flatten();
    nodes.filter_map(|replica| replica["node"].as_u64()).collect()
}

fn is_whole(world: &World) -> bool {
    let in_sync = world.group()["in_sync"].as_array().map_or(0, Vec::len);
    in_sync == 3 && replicas(world).len() == 3
}

fn short(world: &World) -> bool {
    let status = world.ok(&["status"]);
    let short = status["placement"]["under_replicated"].as_array();
    short.is_some_and(|groups: &Vec<Value>| !groups.is_empty())
}
