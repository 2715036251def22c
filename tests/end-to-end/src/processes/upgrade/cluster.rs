//! A cluster of 3 nodes and 2 routers, each of which can restart with either release.

use crate::processes::support::{TIMEOUT, World, announced, ended};
use fulcrum_client::{Client, ClusterStatus, Config};
use fulcrum_test_support::cargo::built_programs;
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::process::{Process, Signal};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const ROUTERS: [Member; 2] = [Member::Router(1), Member::Router(2)];
pub const NODES: [usize; 3] = [1, 2, 3];
/// Time limit of a step. On a busy machine, a node can be on probation for 90 s.
const PATIENCE: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Release {
    Old,
    New,
}

impl Release {
    pub fn programs(self) -> PathBuf {
        match self {
            Release::Old => std::env::var_os("PREVIOUS_PROGRAMS").expect("run `cargo xtask upgrade`").into(),
            Release::New => built_programs(),
        }
    }
}

pub struct Cluster {
    pub world: World,
    pub client: Client,
    /// The cluster version with which the old release has created the cluster.
    pub old_version: u32,
}

impl Cluster {
    /// Starts all processes with the old release.
    pub async fn start() -> Self {
        let mut world = World::new();
        world.cluster.add(Member::Router(2)).unwrap();
        for router in ROUTERS {
            start_router(&mut world, router, Release::Old);
        }
        NODES.iter().for_each(|_| world.add_node());
        world.wait_for_nodes();
        // The steps choose the primaries.
        world.ok(&["placement", "set", "--rebalance-interval", "0s"]);

        let [first, second] = ROUTERS.map(|router| world.cluster.config(router).listen.clone());
        let client = Client::connect(Config::new(first).or(second).deadline(TIMEOUT)).await.unwrap();
        let old_version = client.admin().status(None).await.unwrap().cluster_version;
        Self { world, client, old_version }
    }

    pub async fn status(&self) -> ClusterStatus {
        self.client.admin().status(None).await.unwrap()
    }

    /// Waits until a condition holds. A failure prints the status and all logs.
    pub async fn wait_until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let began = Instant::now();
        while !condition().await {
            if began.elapsed() > PATIENCE {
                panic!("{}\n{:?}\ntimed out waiting until {what}", self.world.logs(), self.status().await);
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    /// Selects the release of the processes that start from now on.
    pub fn install(&mut self, release: Release) {
        self.world.cluster.programs = release.programs();
        self.world.settings.clear();
    }

    /// Waits until the other nodes can do without this one, as the guide demands. Checks what its metrics have counted.
    pub async fn prepare_stop(&self, node: usize) {
        let can_stop = async || self.world.fulcrum(&["node", "can-stop", &format!("n{node}")]).status.success();
        self.wait_until(&format!("n{node} can stop"), can_stop).await;
        self.assert_no_alarm(node);
    }

    pub async fn stop_node(&mut self, node: usize) {
        self.prepare_stop(node).await;
        stop(&mut self.world.take_node(node)).await;
    }

    pub async fn start_node(&mut self, node: usize, release: Release) {
        self.install(release);
        if release == Release::New {
            let file = self.world.folder().join(format!("failpoints-{node}"));
            std::fs::write(&file, "scrub").unwrap();
            self.world.settings.push(("FULCRUM__SHARD_NODE__FAILPOINTS", file.display().to_string().leak()));
        }
        self.world.restart_node(node);

        self.wait_until("all nodes are ready", async || self.world.all_ready()).await;
        self.wait_until(&format!("n{node} reports the release {release:?}"), async || {
            let reported = self.status().await.nodes.swap_remove(node - 1).release;
            reported.is_some_and(|reported| (reported.name == env!("CARGO_PKG_VERSION")) == (release == Release::New))
        })
        .await;
    }

    pub async fn restart_node(&mut self, node: usize, release: Release) {
        self.stop_node(node).await;
        self.start_node(node, release).await;
    }

    pub async fn restart_routers(&mut self, release: Release) {
        for router in ROUTERS {
            stop(&mut self.world.cluster.take_process(router)).await;
            start_router(&mut self.world, router, release);
        }
    }
}

fn start_router(world: &mut World, router: Member, release: Release) {
    world.cluster.programs = release.programs();
    world.start_member(router, &[]);
    announced(world.cluster.process(router), "address");
}

async fn stop(process: &mut Process) {
    process.signal(Signal::TERM);
    assert!(ended(process).await.success(), "{}", process.log());
}
