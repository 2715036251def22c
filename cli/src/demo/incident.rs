//! The crash during the load: selects the node, crashes it during an outage of the metadata store, restarts it, and
//! waits until the cluster has recovered.

use super::load::{LoadContext, now};
use super::story::Story;
use crate::exit::{CliError, Exit};
use crate::render::{ProgressDisplay, span};
use fulcrum_client::{Admin, ClusterStatus, Error, FailoverReport};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time from partitioning the node to crashing it. The node still answers clients during this time, so its `async`
/// groups acknowledge writes that are then lost.
const LAST_WORDS: Duration = Duration::from_millis(60);
/// Maximum duration of the metadata store outage. It is longer than a `raft` failover, which does not need the store.
const LONGEST_OUTAGE: Duration = Duration::from_secs(4);
const TICK: Duration = Duration::from_millis(50);
/// Maximum time after the load for the cluster to recover.
pub(super) const HEAL_WITHIN: Duration = Duration::from_secs(30);

/// The crash and its consequences.
pub(super) struct Incident {
    pub(super) victim: NodeId,
    pub(super) crashed_at: u64,
    /// Groups that the crashed node led, with their keyspaces.
    pub(super) led: BTreeMap<GroupId, String>,
    /// How long the metadata store stayed down after the crash.
    pub(super) outage: Duration,
    pub(super) restarted_at: Option<u64>,
}

/// Selects the node to crash. Prefers a node with primaries in all keyspaces. Among such nodes, prefers one whose
/// number of primaries is closest to the average per node.
pub(super) fn choose_victim(status: &ClusterStatus) -> Option<(NodeId, BTreeMap<GroupId, String>)> {
    let mut led: BTreeMap<NodeId, BTreeMap<GroupId, String>> = BTreeMap::new();
    for group in &status.groups {
        if let Some(primary) = group.primary {
            led.entry(primary).or_default().insert(group.id, group.keyspace.clone());
        }
    }
    let average = status.groups.len() / status.nodes.len().max(1);
    let keyspaces = |groups: &BTreeMap<GroupId, String>| groups.values().collect::<BTreeSet<_>>().len();
    led.into_iter()
        .min_by_key(|(node, groups)| (std::cmp::Reverse(keyspaces(groups)), groups.len().abs_diff(average), *node))
}

/// Controls the cluster during the load: stops the metadata store, crashes a node, restarts both, and reports what
/// happens.
pub(super) struct CrashController<'a> {
    pub(super) cluster: &'a mut LocalCluster,
    pub(super) admin: Admin,
    pub(super) context: Arc<LoadContext>,
    pub(super) story: Story,
    pub(super) progress: &'a ProgressDisplay,
    pub(super) began: u64,
    pub(super) duration: Duration,
    /// Groups that have acknowledged a write since they lost their primary.
    pub(super) recovered: BTreeSet<GroupId>,
}

impl CrashController<'_> {
    pub(super) async fn run(mut self) -> Result<Incident, CliError> {
        // Crash the node after 30 % of the load's duration. This leaves enough time for all groups to recover.
        let part = self.duration * 3 / 10;
        self.wait_until(self.began + nanos(part)).await;
        let mut incident = self.crash().await?;
        let outage_until = incident.crashed_at + nanos(part.min(LONGEST_OUTAGE));
        self.wait_for_recoveries(&incident, outage_until).await?;
        self.cluster.resume_metadata();
        let resumed_at = now();
        incident.outage = Duration::from_nanos(resumed_at - incident.crashed_at);
        self.story.beside(self.progress, self.seconds(resumed_at), "the metadata store is back")?;
        // Restart the node only after the failovers. Otherwise its replicas could become primaries again.
        self.wait_for_recoveries(&incident, self.context.until).await?;
        incident.restarted_at = Some(now());
        self.restart(incident.victim).await?;
        self.wait_until(self.context.until).await;
        Ok(incident)
    }

    /// Waits until every group that lost its primary acknowledges writes again, or until the deadline `until`.
    async fn wait_for_recoveries(&mut self, incident: &Incident, until: u64) -> Result<(), CliError> {
        while now() < until && self.recovered.len() < incident.led.len() {
            self.tick().await;
            self.report_recoveries(incident)?;
        }
        Ok(())
    }

    async fn wait_until(&self, time: u64) {
        while now() < time {
            self.tick().await;
        }
    }

    async fn tick(&self) {
        tokio::time::sleep(TICK).await;
        self.progress.add(self.context.answered.swap(0, Ordering::Relaxed));
    }

    fn seconds(&self, time: u64) -> Option<f64> {
        Some(Duration::from_nanos(time.saturating_sub(self.began)).as_secs_f64())
    }

    async fn crash(&mut self) -> Result<Incident, CliError> {
        let status = self.admin.status(None).await;
        let status = status.map_err(|error| CliError::client("cannot read the cluster status", &error))?;
        let chosen = choose_victim(&status);
        let (victim, led) = chosen.ok_or_else(|| {
            CliError::new(Exit::Failed, "NO_PRIMARY", "cannot select a node to crash", "no group has a primary")
        })?;
        let crashed_at = now();
        self.context.recovery.crashing(victim, crashed_at, led.keys().copied());
        self.cluster.stop_metadata();
        self.cluster.silence_node(victim);
        tokio::time::sleep(LAST_WORDS).await;
        self.cluster.crash_node(victim).await;
        self.cluster.heal_network();
        let outage = format!("{} the metadata store stops", self.story.paint.red("outage:"));
        let crash = format!(
            "{} primary {victim} is partitioned, then killed {} later",
            self.story.paint.red("crash:"),
            span(LAST_WORDS)
        );
        for text in [outage, crash] {
            self.story.beside(self.progress, self.seconds(crashed_at), &text)?;
        }
        Ok(Incident { victim, crashed_at, led, outage: Duration::ZERO, restarted_at: None })
    }

    fn report_recoveries(&mut self, incident: &Incident) -> Result<(), CliError> {
        for (group, took) in self.context.recovery.times() {
            let Some(took) = took.filter(|_| self.recovered.insert(group)) else {
                continue;
            };
            let keyspace = incident.led.get(&group).map_or("", String::as_str);
            let text = format!(
                "{group} of {keyspace} acknowledges writes again, {} after the crash",
                self.story.paint.green(&span(took))
            );
            let at = self.seconds(incident.crashed_at + nanos(took));
            self.progress.hidden(|| self.story.detail(at, &text))?;
        }
        Ok(())
    }

    async fn restart(&mut self, victim: NodeId) -> Result<(), CliError> {
        let text = format!("{victim} restarts with the data that it had synced");
        self.progress.hidden(|| self.story.detail(self.seconds(now()), &text))?;
        self.cluster
            .restart_node(victim)
            .await
            .map_err(|error| CliError::start(&format!("cannot restart {victim}"), &error))
    }
}

pub(super) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// State of the cluster after recovery.
pub(super) struct RecoveredCluster {
    pub(super) status: ClusterStatus,
    pub(super) report: FailoverReport,
    /// The recovery condition that was still unmet at the timeout. `None` if the cluster recovered in time.
    pub(super) missing: Option<String>,
    pub(super) took: Duration,
}

/// Waits until all replicas are in sync and up to date, and every loss certificate is complete. Gives up after
/// `HEAL_WITHIN`.
pub(super) async fn heal(admin: &Admin) -> Result<RecoveredCluster, CliError> {
    let began = now();
    loop {
        let seen = async { Ok::<_, Error>((admin.status(None).await?, admin.failover_report(None, true).await?)) };
        let (status, report) =
            seen.await.map_err(|error| CliError::client("cannot read the cluster status", &error))?;
        let missing = missing(&status, &report);
        let took = Duration::from_nanos(now() - began);
        if missing.is_none() || took >= HEAL_WITHIN {
            return Ok(RecoveredCluster { status, report, missing, took });
        }
        tokio::time::sleep(TICK).await;
    }
}

fn missing(status: &ClusterStatus, report: &FailoverReport) -> Option<String> {
    for group in &status.groups {
        if !group.ready {
            return Some(format!("{} of {} has no serving primary", group.id, group.keyspace));
        }
        if group.in_sync.len() < group.replicas.len() {
            return Some(format!("{} of {} has replicas that are not in sync", group.id, group.keyspace));
        }
        let end = group.replicas.iter().map(|replica| replica.last_index).max();
        if group.replicas.iter().any(|replica| Some(replica.applied_index) != end) {
            return Some(format!("{} of {} has replicas that are behind", group.id, group.keyspace));
        }
    }
    let open = report.certificates.iter().find(|certificate| !certificate.extent_known);
    open.map(|certificate| format!("the loss certificate of {} is incomplete", certificate.group))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::{GroupStatus, NodeStatus};
    use fulcrum_types::{ConfigVersion, Epoch, MapVersion, Mode};

    fn status(primaries: &[(u64, &str)]) -> ClusterStatus {
        let node = |id| NodeStatus {
            id: NodeId(id),
            address: String::new(),
            zone: String::new(),
            unreachable: None,
            primaries: 0,
            replicas: 0,
            leased: true,
            map_version: MapVersion(1),
            metadata_problem: None,
            draining: false,
            failover_pauses: None,
            disk: None,
        };
        let group = |(at, (primary, keyspace)): (usize, &(u64, &str))| GroupStatus {
            id: GroupId(at as u64 + 1),
            keyspace: (*keyspace).to_owned(),
            mode: Mode::Sync,
            slots: 1,
            epoch: Epoch(1),
            config_version: ConfigVersion(1),
            primary: (*primary > 0).then_some(NodeId(*primary)),
            in_sync: Vec::new(),
            replicas: Vec::new(),
            ready: true,
            needs_forced_start: false,
            missing_voters: Vec::new(),
            waits_for: Vec::new(),
            retired: false,
        };
        ClusterStatus {
            cluster_id: "c".into(),
            map_version: MapVersion(1),
            nodes: (1..=3).map(node).collect(),
            groups: primaries.iter().enumerate().map(group).collect(),
            placement: None,
            metadata_rollback: None,
            unreadable_keyspaces: Vec::new(),
        }
    }

    #[test]
    fn the_crashed_node_leads_an_average_number_of_groups_in_all_keyspaces() {
        let all = [(1, "a"), (1, "a"), (1, "a"), (1, "b"), (2, "a"), (2, "b"), (3, "a"), (3, "a")];
        let (victim, led) = choose_victim(&status(&all)).unwrap();
        assert_eq!(victim, NodeId(2));
        assert_eq!(led.keys().map(|group| group.0).collect::<Vec<_>>(), [5, 6]);
        assert!(choose_victim(&status(&[(0, "a")])).is_none());
    }

    #[test]
    fn the_reason_for_a_missing_recovery_is_reported() {
        let mut status = status(&[(1, "a")]);
        let none = FailoverReport { certificates: Vec::new(), unreachable: Vec::new() };
        assert_eq!(missing(&status, &none), None);
        status.groups[0].ready = false;
        assert!(missing(&status, &none).unwrap().contains("no serving primary"));
    }
}
