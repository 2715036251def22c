//! Rolls a cluster to the next release, back and forward again under load, and finalizes the upgrade.
//!
//! Only the copy of the workspace has a next release (`tests/mutants/next-release.txt`). `--nocapture` prints the figures.

mod load;

use crate::processes::support::{TIMEOUT, World, announced, ended, probe};
use fulcrum_client::{Client, ClusterStatus, Config};
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::{Process, Signal};
use fulcrum_types::release::NEWEST;
use load::Load;
use serde_json::Value;
use tokio::time::Instant;

/// A release, as the environment of its processes.
type Release = &'static [(&'static str, &'static str)];
const OLD: Release = &[];
const NEXT: Release = &[("PLANTED_NEXT_RELEASE", "1")];
const ROUTERS: [Member; 2] = [Member::Router(1), Member::Router(2)];
const NODES: [usize; 3] = [1, 2, 3];
/// What a node logs about the additions of the next cluster version.
const ADDITIONS: [&str; 2] = ["applied the next release's command", "received the next release's message"];

struct Cluster {
    world: World,
    client: Client,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the copy of the workspace; run `cargo xtask nightly`"]
async fn a_cluster_rolls_forward_back_and_forward_without_a_failed_request() {
    let world = World::new();
    let mut cluster = Cluster::start(world).await;
    let forgotten = cluster.paused_coordinator().await;
    let load = Load::start(&cluster.client).await;
    let began = Instant::now();
    let passed = |step: &str| println!("{:.1?}: {step}", began.elapsed());

    cluster.restart_node(1, NEXT).await;
    cluster.assert_blocked("n2 runs release").await;
    cluster.begin_scale(2).await;
    cluster.restart_node(2, NEXT).await;
    cluster.restart_node(3, NEXT).await;
    cluster.assert_blocked(&format!("router {} runs release", cluster.world.router_address)).await;
    cluster.restart_routers(NEXT).await;
    passed("rolled forward");

    cluster.restart_routers(OLD).await;
    for node in NODES {
        cluster.restart_node(node, OLD).await;
    }
    passed("rolled back");

    cluster.restart_routers(NEXT).await;
    cluster.restart_node(1, NEXT).await;
    cluster.restart_node(2, NEXT).await;
    cluster.stop_node(3).await;
    cluster.assert_blocked("n3 is not running").await;
    cluster.start_node(3, NEXT).await;
    passed("rolled forward again");

    cluster.finalize().await;
    passed("finalized");
    cluster.assert_old_release_is_refused(forgotten).await;
    passed("refused the old release");
    load.check(&cluster.client).await;
}

impl Cluster {
    async fn start(mut world: World) -> Self {
        world.cluster.add(Member::Router(2)).unwrap();
        for router in ROUTERS {
            start_router(&mut world, router, OLD);
        }
        let [first, second] = ROUTERS.map(|router| world.cluster.config(router).listen.clone());
        NODES.iter().for_each(|_| world.add_node());
        world.wait_for_nodes();
        let client = Client::connect(Config::new(first).or(second).deadline(TIMEOUT)).await.unwrap();
        Self { world, client }
    }

    async fn status(&self) -> ClusterStatus {
        self.client.admin().status(None).await.unwrap()
    }

    /// Starts a coordinator of the old release that will lose its lease, so that finalizing misses it.
    async fn paused_coordinator(&self) -> Process {
        let coordinator = self.world.service(Member::Coordinator, OLD);
        eventually!("all processes are registered", self.status().await.processes.len() == 3);
        coordinator.signal(Signal::STOP);
        coordinator
    }

    async fn stop_node(&mut self, node: usize) {
        let metrics = probe(self.world.node_metrics(node), "/metrics").1;
        assert!(metrics.contains("fulcrum_release_info{") && !metrics.contains("peer_messages_unknown"), "{metrics}");
        stop(&mut self.world.take_node(node)).await;
    }

    async fn start_node(&mut self, node: usize, release: Release) {
        self.world.settings = release.to_vec();
        self.world.restart_node(node);
        eventually!(format!("all nodes are ready: {}", self.world.logs()), self.world.all_ready());
        let reported = eventually!("the router reaches the node", self.status().await.nodes[node - 1].release.clone());
        assert_eq!(reported.name == "next", release == NEXT);
    }

    async fn restart_node(&mut self, node: usize, release: Release) {
        self.stop_node(node).await;
        self.start_node(node, release).await;
    }

    async fn restart_routers(&mut self, release: Release) {
        for router in ROUTERS {
            stop(&mut self.world.cluster.take_process(router)).await;
            start_router(&mut self.world, router, release);
        }
    }

    async fn begin_scale(&self, groups: u32) {
        self.client.admin().scale_keyspace(load::BANK, groups).await.unwrap();
    }

    /// Retries, because a node can be ready before it has registered, and its lease can outlast it.
    async fn assert_blocked(&self, reason: &str) {
        eventually!(
            format!("finalizing fails with: {reason}"),
            self.try_finalize().is_err_and(|why| why.contains(reason))
        );
        assert_eq!(self.status().await.cluster_version, NEWEST.0);
    }

    /// Returns the output of the command, or its error message.
    fn try_finalize(&self) -> Result<Value, String> {
        let output = self.world.fulcrum(&["upgrade", "finalize"]);
        let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned();
        println!("finalize: {}", text.trim_end());
        if output.status.success() { Ok(serde_json::from_slice(&output.stdout).unwrap()) } else { Err(text) }
    }

    /// Finalizes while a group splits, and waits until all groups and nodes use the next version.
    async fn finalize(&self) {
        let logs = self.world.logs();
        assert!(!ADDITIONS.iter().any(|addition| logs.contains(addition)), "{logs}");
        self.begin_scale(3).await;
        let next = NEWEST.0 + 1;
        for previous in [NEWEST.0, next] {
            // The first attempts can fail, until the lease of the paused coordinator ends and n3 has registered.
            let finalized = eventually!("the upgrade is finalized", self.try_finalize().ok());
            assert!(finalized["previous_version"] == previous && finalized["cluster_version"] == next, "{finalized}");
        }
        eventually!("every replica with a log has the next version", {
            let groups = self.status().await.groups.into_iter().filter(|group| !group.is_leaderless());
            groups.flat_map(|group| group.replicas).all(|replica| replica.cluster_version == Some(next))
        });
        for (node, probed) in self.world.nodes().zip(self.world.all_metrics()) {
            eventually!("the node uses the additions", ADDITIONS.iter().all(|addition| node.log().contains(addition)));
            let line = format!("fulcrum_cluster_version {next}\n");
            eventually!("the node has the new map", probe(probed, "/metrics").1.contains(&line));
        }
    }

    async fn assert_old_release_is_refused(&mut self, forgotten: Process) {
        forgotten.signal(Signal::CONT);
        refusal(forgotten).await;
        refusal(self.world.service(Member::Router(3), OLD)).await;
        self.world.settings = OLD.to_vec();
        refusal(self.world.shard_node(4, "test", &self.world.data_dir(4))).await;
        assert_eq!(self.status().await.nodes.len(), NODES.len(), "the old node must not join");

        // Without etcd, only the data directory knows the version.
        self.stop_node(1).await;
        self.world.without_etcd = Some(1);
        let refusal = refusal(self.world.shard_node(1, "test", &self.world.data_dir(1))).await;
        assert!(refusal.contains(&format!("cannot open {}", self.world.data_dir(1).display())), "{refusal}");
        println!("{refusal}");
        // Without that file, the node's copy of the metadata stops it.
        for name in ["cluster-version", "cluster-version-copy"] {
            std::fs::remove_file(self.world.data_dir(1).join(name)).unwrap();
        }
        self::refusal(self.world.shard_node(1, "test", &self.world.data_dir(1))).await;
        self.world.without_etcd = None;
        self.start_node(1, NEXT).await;
    }
}

fn start_router(world: &mut World, router: Member, release: Release) {
    world.start_member(router, release);
    announced(world.cluster.process(router), "address");
}

async fn stop(process: &mut Process) {
    process.signal(Signal::TERM);
    assert!(ended(process).await.success(), "{}", process.log());
}

/// Waits until a process of the old release has ended because of the cluster version. Returns its last line.
async fn refusal(mut process: Process) -> String {
    let (status, log) = (ended(&mut process).await, process.log());
    let last = log.lines().last().unwrap_or_default();
    let reason = format!("cluster version {} is active, and release", NEWEST.0 + 1);
    assert!(status.code() == Some(1) && last.contains(&reason), "{status}: {log}");
    last.to_owned()
}
