//! The router of zone `a` measures visibility delay and stale reads, while the primaries are in zone `c`.

use crate::in_process::support::{Transactions, put, writes};
use crate::in_process::zones::{config_in, start_in_regions, sum};
use fulcrum_api::task;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Level};
use fulcrum_lab::local_cluster::{LocalCluster, Zone};
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use std::net::SocketAddr;
use std::time::Duration;

/// A keyspace that is named after its mode.
struct MeasuredKeyspace {
    mode: &'static str,
    in_a: Keyspace,
    in_c: Keyspace,
    metrics: SocketAddr,
}

impl MeasuredKeyspace {
    async fn create(cluster: &LocalCluster, mode: &'static str) -> Self {
        let in_a = Client::connect(config_in(cluster, Zone::A)).await.unwrap();
        let in_c = Client::connect(config_in(cluster, Zone::C)).await.unwrap();
        let spec = KeyspaceSpec { mode: Some(mode.into()), groups: Some(1), ..KeyspaceSpec::default() };
        let spec = match mode {
            "leaderless" => KeyspaceSpec { write_quorum: Some(1), read_quorum: Some(1), ..spec },
            _ => KeyspaceSpec { primary_zone: Some("c".into()), ..spec },
        };
        in_a.admin().create_keyspace(mode, spec).await.unwrap();

        let in_c = in_c.keyspace(mode);
        eventually!("zone c accepts writes", in_c.delete("k").await.is_ok_and(|done| done.receipt.replica.0 == 3));
        Self { mode, in_a: in_a.keyspace(mode), in_c, metrics: cluster.router_metrics_address().unwrap() }
    }

    async fn metric(&self, name: &str, label: &str) -> f64 {
        sum(self.metrics, &format!("fulcrum_router_{name}"), &[&format!("keyspace=\"{}\"", self.mode), label]).await
    }

    /// Reads a key that has at most one write. Returns whether the metric counts the read as `expected`, and checks
    /// that the metric does not contradict the result.
    async fn read_counts_as(&self, key: &str, is_written: bool, expected: &str) -> bool {
        let reads = async |label| self.metric("weak_reads_total", label).await;
        let samples = reads("").await;
        let matching = reads(expected).await;
        let is_stale = self.in_a.get(key).at(Level::Eventual).await.unwrap().value.is_none() && is_written;
        eventually!("the router has judged the read", reads("").await > samples);

        let matches = reads(expected).await > matching;
        assert!(!matches || is_stale == (expected == "stale"), "{}: {key} counts as {expected}", self.mode);
        matches
    }

    /// The number of samples for which zone `a` needed more than 1 s.
    async fn late_writes(&self) -> f64 {
        let all = self.metric("visibility_delay_seconds_count", "zone=\"a\"").await;
        all - self.metric("visibility_delay_seconds_bucket", "zone=\"a\",le=\"1\"").await
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_cut_off_replica_looks_stale_in_every_mode_and_idle_groups_stay_quiescent() {
    let cluster = start_in_regions().await;
    let modes = ["sync", "async", "raft", "paxos", "leaderless"];
    let keyspaces = task::join_all(modes.map(|mode| MeasuredKeyspace::create(&cluster, mode))).await;
    let [_, _, raft, paxos, leaderless] = &keyspaces[..] else { unreachable!() };

    task::join_all(keyspaces.iter().map(async |keyspace| {
        keyspace.in_a.put("early", "1").await.unwrap();
        eventually!("all replicas serve the write", keyspace.metric("visibility_delay_seconds_count", "").await == 3.0);
        eventually!("a read is current", keyspace.read_counts_as("early", true, "current").await);
    }))
    .await;

    // The router keeps asking all nodes about the reads of one keyspace.
    let primaries = cluster.node_metrics_address(NodeId(3)).unwrap();
    let are_quiescent = async || sum(primaries, "fulcrum_shard_node_quiescent_replicas", &[]).await == 4.0;
    eventually!("the ordered groups stay quiescent", {
        are_quiescent().await && leaderless.read_counts_as("early", true, "current").await && are_quiescent().await
    });

    // The router still reaches all nodes. The transaction has its home group in `raft`, and is resolved in `paxos`.
    cluster.network().partition_between(NodeId(1), NodeId(2));
    cluster.network().partition_between(NodeId(1), NodeId(3));
    let commit = writes(vec![put("raft", "committed", "1"), put("paxos", "committed", "1")]);
    Transactions::at(cluster.router_address()).commit(commit).await.unwrap();
    task::join_all(keyspaces.iter().map(async |keyspace| {
        eventually!("the others accept a write", keyspace.in_c.put("late", "1").await.is_ok());
        eventually!("a read misses it", keyspace.read_counts_as("late", true, "stale").await);
        eventually!("another key is current", keyspace.read_counts_as("absent", false, "current").await);
    }))
    .await;
    for keyspace in [raft, paxos] {
        eventually!("a read misses the commit", keyspace.read_counts_as("committed", true, "stale").await);
    }

    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.network().heal();
    for keyspace in [raft, paxos] {
        eventually!("the visibility delay shows the partition", keyspace.late_writes().await > 0.0);
    }
    cluster.stop().await;
}
