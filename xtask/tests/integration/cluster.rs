//! Starts a cluster, uses it, kills and restarts a node, and stops the cluster.

use std::process::{Command, Output};

use fulcrum_test_support::cargo::built_programs;
use fulcrum_test_support::cluster::Cluster;
use fulcrum_test_support::process::{Identity, Signal};
use fulcrum_test_support::wait::{TIMEOUT, until};

struct World {
    folder: tempfile::TempDir,
    base_port: u16,
}

fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

impl World {
    fn new() -> Self {
        // Derive the base port from the process id. The ports lie above the default ones, and below 32768, where
        // those of outgoing connections begin.
        let base_port = 25_000 + u16::try_from(std::process::id() % 38).unwrap() * 200;
        Self { folder: tempfile::tempdir().unwrap(), base_port }
    }

    fn cluster(&self, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_xtask"))
            .args(["cluster", "--folder"])
            .arg(self.folder.path())
            .args(arguments)
            .output()
            .unwrap()
    }

    fn up(&self, arguments: &[&str]) -> Output {
        let base_port = self.base_port.to_string();
        let programs = built_programs().display().to_string();
        let own = ["up", "--base-port", &base_port, "--programs", &programs];
        self.cluster(&[&own, arguments].concat())
    }

    fn fulcrum(&self, arguments: &[&str]) -> String {
        let router = format!("127.0.0.1:{}", self.base_port);
        let mut command = Command::new(built_programs().join("fulcrum"));
        succeeds(command.args(["--router", &router, "--deadline", "20s"]).args(arguments))
    }

    fn process(&self, name: &str) -> Identity {
        let cluster = Cluster::find_running(self.folder.path()).unwrap().unwrap();
        let member = cluster.members().into_iter().find(|member| member.to_string() == name).unwrap();
        Identity::of(cluster.pid(member).unwrap())
    }
}

/// Stops the cluster's processes even if the test fails.
impl Drop for World {
    fn drop(&mut self) {
        self.cluster(&["down"]);
    }
}

fn said(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

#[test]
#[ignore = "needs etcd"]
fn a_cluster_survives_the_restart_of_a_node_and_keeps_its_data() {
    let world = World::new();
    assert_eq!(world.cluster(&["status"]).status.code(), Some(1), "no cluster is running");
    let up = world.up(&["--nodes", "3", "--routers", "2"]);
    assert!(up.status.success(), "{}", said(&up));
    assert!(said(&up).contains("keyspace create"), "{}", said(&up));
    let status = world.cluster(&["status"]);
    assert!(status.status.success(), "{}", said(&status));
    for name in ["etcd", "node-3", "router-2", "coordinator", "/metrics"] {
        assert!(said(&status).contains(name), "{}", said(&status));
    }

    world.fulcrum(&["keyspace", "create", "orders", "--groups", "2"]);
    world.fulcrum(&["put", "orders", "a", "1"]);
    assert!(world.fulcrum(&["get", "orders", "a"]).contains('1'));
    world.fulcrum(&["txn", "run", "-e", "if orders a = 1", "-e", "put orders a 2", "-e", "put orders b 2"]);
    assert!(world.fulcrum(&["get", "orders", "b"]).contains('2'));

    let (victim, survivor) = (world.process("node-1"), world.process("node-2"));
    victim.signal(Signal::KILL);
    until(TIMEOUT, || !victim.is_running()).unwrap();
    world.fulcrum(&["put", "orders", "a", "3"]);
    let status = world.cluster(&["status"]);
    assert_eq!(status.status.code(), Some(1));
    assert!(said(&status).contains("has ended"), "{}", said(&status));
    let other_shape = world.up(&["--nodes", "5"]);
    assert!(!other_shape.status.success() && said(&other_shape).contains("cluster down"));

    let again = world.up(&[]);
    assert!(again.status.success(), "{}", said(&again));
    assert!(said(&again).contains("starting node-1") && !said(&again).contains("starting node-2"));
    assert_eq!(world.process("node-2"), survivor);
    assert!(world.fulcrum(&["get", "orders", "a"]).contains('3'));

    let all =
        ["etcd", "node-1", "node-2", "node-3", "router-1", "router-2", "coordinator"].map(|name| world.process(name));
    let mut stranger = Command::new("sleep").arg("60").spawn().unwrap();
    let down = world.cluster(&["down"]);
    assert!(down.status.success(), "{}", said(&down));
    assert!(!said(&down).contains("killed"), "a process did not stop by itself: {}", said(&down));
    assert!(!all.iter().any(Identity::is_running));
    assert!(stranger.try_wait().unwrap().is_none(), "a foreign process was killed");
    stranger.kill().unwrap();
    stranger.wait().unwrap();

    let kept = world.up(&["--keep-data"]);
    assert!(kept.status.success(), "{}", said(&kept));
    assert!(world.fulcrum(&["get", "orders", "a"]).contains('3'));
}
