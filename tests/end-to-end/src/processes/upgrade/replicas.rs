//! What happens to the replicas while the releases are mixed: failovers, splits, rebuilds and scrubs.

use super::cluster::{Cluster, NODES, Release};
use crate::processes::support::probe;
use fulcrum_client::GroupStatus;
use fulcrum_types::{GroupId, Mode, NodeId};
use std::collections::BTreeMap;

impl Cluster {
    /// The groups that have a log and own keys.
    async fn ordered_groups(&self) -> Vec<GroupStatus> {
        let groups = self.status().await.groups.into_iter();
        groups.filter(|group| !group.is_leaderless() && group.slots > 0).collect()
    }

    /// Makes a node the primary of all groups of the selected keyspaces.
    pub async fn move_primaries(&self, node: usize, is_selected: impl Fn(&str) -> bool) {
        self.wait_until(&format!("n{node} is the primary"), async || {
            let mut groups = self.ordered_groups().await;
            groups.retain(|group| is_selected(&group.keyspace) && group.primary != Some(node as u64));
            for group in &groups {
                // A replica that is still catching up is refused. The next round asks again.
                let _ = self.client.admin().promote(GroupId(group.id), Some(NodeId(node as u64))).await;
            }
            groups.is_empty()
        })
        .await;
    }

    /// Kills a node that leads all groups but that of `async`, whose failover may lose writes. Waits for the failovers.
    pub async fn kill_primaries(&mut self, node: usize) {
        self.move_primaries(node, |name| name != Mode::Async.name()).await;
        self.move_primaries(node % NODES.len() + 1, |name| name == Mode::Async.name()).await;
        self.prepare_stop(node).await;
        self.world.kill_node(node);

        let has_failed_over = |group: &GroupStatus| group.ready && group.primary != Some(node as u64);
        self.wait_until("all groups have failed over", async || {
            self.ordered_groups().await.iter().all(has_failed_over)
        })
        .await;
    }

    /// Scales a keyspace, and waits for the end.
    pub async fn split(&self, keyspace: &str, groups: usize) {
        self.world.ok(&["keyspace", "scale", keyspace, "--groups", &groups.to_string()]);
        let status = self.client.admin().status(Some(keyspace)).await.unwrap();
        assert_eq!(status.groups.iter().filter(|group| group.slots > 0).count(), groups);
    }

    /// Gives a node an empty disk. The node starts with `release`, and copies from the primary `source`.
    pub async fn rebuild(&mut self, node: usize, release: Release, source: usize) {
        self.move_primaries(source, |_| true).await;
        let sent = self.world.node(source).log().matches("started to send a snapshot").count();
        let installed = self.world.node(node).log().matches("installed a snapshot").count();
        self.stop_node(node).await;
        std::fs::remove_dir_all(self.world.data_dir(node)).unwrap();
        self.wait_until("the node's lease has ended", async || {
            self.status().await.nodes[node - 1].leased == Some(false)
        })
        .await;

        self.start_node(node, release).await;
        self.prepare_stop(source).await;
        let sent = self.world.node(source).log().matches("started to send a snapshot").count() - sent;
        let installed = self.world.node(node).log().matches("installed a snapshot").count() - installed;
        println!("n{source} has sent {sent} snapshots, and n{node} ({release:?}) has installed {installed}");
        assert!(sent > 0 && installed > 0, "{}", self.world.logs());
    }

    /// Waits until a node has scrubbed all ordered keyspaces as their primary. Only the new release can scrub so soon.
    pub async fn assert_replicas_are_equal(&self, node: usize) {
        self.move_primaries(node, |_| true).await;
        let comparisons = |keyspace: &str| {
            let series = format!("fulcrum_shard_node_scrub_comparisons_total{{keyspace=\"{keyspace}\"}}");
            self.count(node, &series)
        };

        let mut expected = BTreeMap::new();
        for group in self.ordered_groups().await {
            *expected.entry(group.keyspace).or_insert_with_key(|name| comparisons(name)) += NODES.len() as u64 - 1;
        }
        self.wait_until("the scrub has compared all replicas", async || {
            // A failover can have moved a primary.
            self.move_primaries(node, |_| true).await;
            expected.iter().all(|(keyspace, expected)| comparisons(keyspace) >= *expected)
        })
        .await;
        NODES.into_iter().for_each(|node| self.assert_no_alarm(node));
    }

    /// Checks that a node has met no message that it cannot decode, and no difference between replicas.
    pub fn assert_no_alarm(&self, node: usize) {
        assert_eq!(self.count(node, "fulcrum_release_info"), 1, "n{node} serves no metrics");
        for name in ["fulcrum_shard_node_peer_messages_unknown_total", "fulcrum_shard_node_scrub_differences_total"] {
            assert_eq!(self.count(node, name), 0, "{}\n{name} of n{node}", self.world.logs());
        }
    }

    /// The sum of a node's series with this prefix.
    pub fn count(&self, node: usize, prefix: &str) -> u64 {
        let (_, metrics) = probe(self.world.node_metrics(node), "/metrics");
        let series = metrics.lines().filter(|line| line.starts_with(prefix));
        series.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
    }
}
