//! Finalizing: what blocks it, and how the old release is refused afterwards.

use super::cluster::Release::{New, Old};
use super::cluster::{Cluster, NODES};
use super::feed::FEED;
use crate::processes::support::ended;
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::{Process, Signal};
use fulcrum_types::release::NEWEST;
use serde_json::Value;

impl Cluster {
    /// Starts a coordinator of the old release that will lose its lease, so that finalizing misses it.
    pub async fn paused_coordinator(&mut self) -> Process {
        self.install(Old);
        let coordinator = self.world.service(Member::Coordinator, &[]);
        eventually!("all processes are registered", self.status().await.processes.len() == 3);
        coordinator.signal(Signal::STOP);
        coordinator
    }

    /// Retries, because a node can be ready before it has registered, and its lease can outlast it.
    pub async fn assert_blocked(&self, reason: &str) {
        eventually!(
            format!("finalizing fails with: {reason}"),
            self.try_finalize().is_err_and(|why| why.contains(reason))
        );
        assert_eq!(self.status().await.cluster_version, self.old_version);
    }

    /// Returns the output of the command, or its error message.
    fn try_finalize(&self) -> Result<Value, String> {
        let output = self.world.fulcrum(&["upgrade", "finalize"]);
        let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned();
        println!("finalize: {}", text.trim_end());
        if output.status.success() { Ok(serde_json::from_slice(&output.stdout).unwrap()) } else { Err(text) }
    }

    /// Finalizes twice, and waits until all groups and nodes use the new version.
    pub async fn finalize(&self) {
        let feed = self.client.keyspace(FEED);
        let early = feed.append("{appended}", "v").await.unwrap_err().to_string();
        assert!(early.contains("needs cluster version 3"), "{early}");

        for previous in [self.old_version, NEWEST.0] {
            // The first attempts can fail, until all restarted processes have registered.
            let finalized = eventually!("the upgrade is finalized", self.try_finalize().ok());
            let versions = [&finalized["previous_version"], &finalized["cluster_version"]];
            assert_eq!(versions, [previous, NEWEST.0]);
        }
        eventually!("every replica with a log has the new version", {
            let groups = self.status().await.groups.into_iter().filter(|group| !group.is_leaderless());
            groups.flat_map(|group| group.replicas).all(|replica| replica.cluster_version == Some(NEWEST.0))
        });
        for node in NODES {
            eventually!("the node has the new map", self.count(node, "fulcrum_cluster_version") == u64::from(NEWEST.0));
        }
        feed.append("{appended}", "v").await.unwrap();
    }

    pub async fn assert_old_release_is_refused(&mut self, forgotten: Process) {
        forgotten.signal(Signal::CONT);
        refusal(forgotten).await;
        self.install(Old);
        refusal(self.world.service(Member::Router(3), &[])).await;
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
        self.start_node(1, New).await;
    }
}

/// Waits until a process of the old release has ended because of the cluster version. Returns its last line.
async fn refusal(mut process: Process) -> String {
    let (status, log) = (ended(&mut process).await, process.log());
    let last = log.lines().last().unwrap_or_default();
    let reason = format!("cluster version {NEWEST} is active, and release");
    assert!(status.code() == Some(1) && last.contains(&reason), "{status}: {log}");
    last.to_owned()
}
