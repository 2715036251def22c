//! The crash during the load: selects the node, crashes it during an outage of the metadata store, and restarts it.

use super::metrics::scrape;
use super::story::Timeline;
use super::{Demo, MODES, keyspace_of};
use crate::lock;
use crate::recorded::{between, nanos, now};
use anyhow::{Context, Result};
use fulcrum_terminal::span;
use fulcrum_types::{GroupId, NodeId, Receipt};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;
use tokio::time::sleep;

/// Time from partitioning the node to crashing it. The node still answers clients during this time, so its `async`
/// groups acknowledge writes that are then lost.
const PARTITIONED_FOR: Duration = Duration::from_millis(60);
/// Maximum duration of the metadata store outage. It is longer than a `raft` failover, which does not need the store.
const LONGEST_OUTAGE: Duration = Duration::from_secs(4);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The groups whose primary is on one node, with the names of their keyspaces.
pub(super) type LedGroups = BTreeMap<GroupId, String>;

/// The crash of a node.
#[derive(Clone, Default)]
pub(super) struct Crash {
    pub(super) node: NodeId,
    pub(super) at: u64,
    pub(super) led: LedGroups,
}

/// The faults during the load, and their consequences.
#[derive(Default)]
pub(super) struct Incident {
    /// Start and end of the load.
    pub(super) load: Range<u64>,
    pub(super) crash: Crash,
    /// How long the metadata store stayed down after the crash.
    pub(super) outage: Duration,
    pub(super) restarted_at: u64,
    /// Time from the crash to the first acknowledged write, for each group of [`Crash::led`] that has recovered.
    pub(super) recoveries: BTreeMap<GroupId, Duration>,
    /// Metrics of the other nodes before the crash and after the load. The counters of the crashed node were reset.
    pub(super) metrics: [String; 2],
}

/// Measures when the groups that lost their primary acknowledge writes again.
#[derive(Default)]
pub(super) struct Recovery {
    crash: OnceLock<Crash>,
    times: Mutex<BTreeMap<GroupId, Duration>>,
}

impl Recovery {
    /// Takes the receipt of each acknowledged write.
    pub(super) fn acknowledged(&self, receipt: &Receipt, timeline: &Timeline) {
        let Some(crash) = self.crash.get().filter(|crash| crash.node != receipt.replica) else { return };
        let Some((group, keyspace)) = crash.led.get_key_value(&receipt.group) else { return };
        lock(&self.times).entry(*group).or_insert_with(|| {
            let took = between(crash.at, now());
            let shown = timeline.story.paint.green(&span(took));
            timeline.detail(&format!("{group} of {keyspace} acknowledges writes again, {shown} after the crash"));
            took
        });
    }

    pub(super) fn times(&self) -> BTreeMap<GroupId, Duration> {
        lock(&self.times).clone()
    }

    /// Waits until all groups have recovered, but not beyond the time `until`.
    async fn wait(&self, crash: &Crash, until: u64) {
        while now() < until && self.times().len() < crash.led.len() {
            sleep(LOOK_EVERY).await;
        }
    }
}

impl Demo<'_> {
    /// Stops the metadata store, crashes a node and restarts both. Returns when the load must end.
    pub(super) async fn incident(&mut self, timeline: &Timeline, recovery: &Recovery) -> Result<Incident> {
        let duration = self.options.duration;
        // Crash the node after 30 % of the load's duration. This leaves enough time for all groups to recover.
        let part = duration * 3 / 10;
        timeline.reach(part).await;
        let (node, led) = self.choose_victim(&MODES.map(keyspace_of)).await?;
        let others = self.cluster.nodes().filter(|other| *other != node);
        let others: Vec<_> = others.map(|other| self.cluster.node_metrics_address(other)).collect();
        let metrics_before = scrape(&others).await;

        let crash = recovery.crash.get_or_init(|| Crash { node, at: now(), led });
        self.cluster.stop_metadata();
        self.cluster.silence_node(node);
        timeline.fault("outage:", "the metadata store stops");
        timeline
            .fault("crash:", &format!("primary {node} is partitioned, then killed {} later", span(PARTITIONED_FOR)));
        sleep(PARTITIONED_FOR).await;
        self.cluster.crash_node(node).await;
        self.cluster.heal_network();

        recovery.wait(crash, crash.at + nanos(part.min(LONGEST_OUTAGE))).await;
        self.cluster.resume_metadata();
        let outage = between(crash.at, now());
        timeline.event("the metadata store is back");
        // Restart the node only after the failovers. Otherwise its replicas could become primaries again.
        recovery.wait(crash, timeline.began + nanos(duration)).await;
        let restarted_at = now();
        self.restart(node, timeline).await?;
        timeline.reach(duration).await;
        Ok(Incident {
            metrics: [metrics_before, scrape(&others).await],
            load: timeline.began..now(),
            crash: crash.clone(),
            outage,
            restarted_at,
            recoveries: BTreeMap::new(),
        })
    }

    /// Selects a node to crash among the primaries of these keyspaces.
    pub(super) async fn choose_victim(&self, keyspaces: &[String]) -> Result<(NodeId, LedGroups)> {
        let mut status = self.client.admin().status(None).await.context("cannot read the cluster status")?;
        status.groups.retain(|group| keyspaces.contains(&group.keyspace));
        let average = status.groups.len() / status.nodes.len().max(1);
        let mut led: BTreeMap<NodeId, LedGroups> = BTreeMap::new();
        for group in status.groups {
            if let Some(primary) = group.primary {
                led.entry(NodeId(primary)).or_default().insert(GroupId(group.id), group.keyspace);
            }
        }
        most_typical(led, average).context("cannot select a node to crash: no group has a primary")
    }

    pub(super) async fn restart(&mut self, node: NodeId, timeline: &Timeline) -> Result<()> {
        timeline.detail(&format!("{node} restarts with the data that it had synced"));
        self.cluster.restart_node(node).await.with_context(|| format!("cannot restart {node}"))
    }
}

/// Prefers a node with primaries in all keyspaces. Among such nodes, prefers one whose number of primaries is closest
/// to `average`.
fn most_typical(led: BTreeMap<NodeId, LedGroups>, average: usize) -> Option<(NodeId, LedGroups)> {
    let keyspaces = |groups: &LedGroups| groups.values().collect::<BTreeSet<_>>().len();
    led.into_iter().min_by_key(|(_, groups)| (Reverse(keyspaces(groups)), groups.len().abs_diff(average)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_crashed_node_leads_an_average_number_of_groups_in_all_keyspaces() {
        let groups = |keyspaces: &str| (1..).map(GroupId).zip(keyspaces.chars().map(String::from)).collect();
        let led = (1..).map(NodeId).zip(["aaab", "aa", "ab"].map(groups)).collect();
        assert_eq!(most_typical(led, 2).unwrap().0, NodeId(3));
        assert!(most_typical(BTreeMap::new(), 0).is_none());
    }
}
