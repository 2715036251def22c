//! Prometheus metrics of a node. Each node has its own registry. The effect runner and [`refresh`] update it.
//!
//! Labels are keyspaces, groups on this node, peers and hot slots. The number of label values grows with the cluster, but not
//! with the number of clients or keys.

mod leaderless;
mod placement;
mod refresh;
mod requests;
mod slot_moves;
mod traffic;

pub(crate) use placement::PlacementMetrics;
pub(crate) use requests::{RequestLabels, RequestMetrics};
pub(crate) use slot_moves::MoveMetrics;

use crate::event::{FailoverPhases, Observation};
use fulcrum_server::metrics::{LATENCY_BUCKETS, MetricError, Metrics};
use fulcrum_types::Role;
use leaderless::LeaderlessMetrics;
use prometheus::{GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};
use std::time::Duration;
use traffic::TrafficMetrics;

const COUNT_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0];
const PHASE_BUCKETS: &[f64] =
    &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0];

/// All metrics of a node except those of requests, which [`RequestMetrics`] caches by keyspace.
pub(crate) struct NodeMetrics {
    metrics: Metrics,
    pub(crate) latency: HistogramVec,
    pub(crate) staleness: HistogramVec,
    pub(crate) errors: IntCounterVec,

    role_changes: IntCounterVec,
    elections: IntCounterVec,
    phases: HistogramVec,
    evictions: IntCounterVec,
    admissions: IntCounterVec,
    certificates: IntCounterVec,
    diverged: IntCounterVec,
    snapshots: IntCounterVec,
    rebuilds: IntCounterVec,
    applied: IntCounterVec,

    lock_waits: HistogramVec,
    transactions_committed: IntCounterVec,
    transactions_aborted: IntCounterVec,
    in_doubt_time: HistogramVec,
    invalid_aborts: IntCounterVec,
    in_doubt: IntGaugeVec,
    in_doubt_age: GaugeVec,
    unresolved: IntGaugeVec,
    locked_keys: IntGaugeVec,
    lock_waiters: IntGaugeVec,

    pub(crate) iterations: IntCounter,
    pub(crate) iteration_events: Histogram,
    pub(crate) write: Histogram,
    pub(crate) fsync: Histogram,
    /// Client writes per fsync, which shows the effect of group commit.
    pub(crate) writes_per_fsync: Histogram,
    metadata_calls: IntCounterVec,

    shed: IntCounterVec,
    peer_dropped: IntCounterVec,
    peer_sent: IntCounterVec,
    depth: IntGaugeVec,
    link_up: IntGaugeVec,
    replicas: IntGaugeVec,
    epoch: IntGaugeVec,
    in_sync: IntGaugeVec,
    min_in_sync: IntGaugeVec,
    ready: IntGaugeVec,
    majority_lost: IntGaugeVec,
    lag_entries: IntGaugeVec,
    lag_seconds: GaugeVec,
    commit_waits: IntCounterVec,
    disk_healthy: IntGauge,
    staged_bytes: IntGauge,
    keys: IntGaugeVec,
    data_bytes: IntGaugeVec,
    traffic: TrafficMetrics,
    leaderless: LeaderlessMetrics,
    disk_free: IntGaugeVec,
    disk_size: IntGaugeVec,
    quiescent: IntGauge,
    watching: IntGauge,
    backup_snapshots: IntGauge,
    map_version: IntGauge,
}

/// Registers metrics with the common prefix `fulcrum_shard_node_`.
struct Maker<'a>(&'a Metrics);

impl Maker<'_> {
    fn counter(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec, MetricError> {
        self.0.counter(&format!("fulcrum_shard_node_{name}"), help, labels)
    }

    fn gauge(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntGaugeVec, MetricError> {
        self.0.gauge(&format!("fulcrum_shard_node_{name}"), help, labels)
    }

    fn seconds(&self, name: &str, help: &str, labels: &[&str]) -> Result<HistogramVec, MetricError> {
        self.0.histogram(&format!("fulcrum_shard_node_{name}"), help, labels, LATENCY_BUCKETS)
    }

    fn histogram(&self, name: &str, help: &str, labels: &[&str], buckets: &[f64]) -> Result<HistogramVec, MetricError> {
        self.0.histogram(&format!("fulcrum_shard_node_{name}"), help, labels, buckets)
    }
}

impl NodeMetrics {
    pub(crate) fn new() -> Result<Self, MetricError> {
        let metrics = Metrics::new();
        let make = Maker(&metrics);
        let by_keyspace = &["keyspace"];
        let by_group = &["keyspace", "group"];
        let by_peer = &["peer"];
        let built = Self {
            latency: make.seconds(
                "request_seconds",
                "Time from arrival to response, including errors. Gets that a router coalesced count as one request.",
                &["keyspace", "mode", "level", "operation"],
            )?,
            staleness: make.seconds(
                "served_staleness_seconds",
                "Staleness bound of reads, as proved by their receipts.",
                &["keyspace", "level"],
            )?,
            errors: make.counter("errors_total", "Requests that failed, by error code.", &["keyspace", "cause"])?,
            role_changes: make.counter(
                "role_changes_total",
                "Role changes of the replicas on this node, by new role.",
                &["keyspace", "role"],
            )?,
            elections: make.counter(
                "elections_total",
                "Elections in which a replica on this node was a candidate. outcome: started or won.",
                &["keyspace", "outcome"],
            )?,
            phases: make.histogram(
                "failover_phase_seconds",
                "Duration of the phases of failovers to this node: detect, fence, catch_up, first_acknowledgement.",
                &["keyspace", "phase"],
                PHASE_BUCKETS,
            )?,
            evictions: make.counter(
                "evictions_total",
                "Replicas removed from the in-sync sets of groups led by this node.",
                by_keyspace,
            )?,
            admissions: make.counter(
                "admissions_total",
                "Replicas added to the in-sync sets of groups led by this node.",
                by_keyspace,
            )?,
            certificates: make.counter(
                "loss_certificates_total",
                "Loss certificates created by this node.",
                by_keyspace,
            )?,
            diverged: make.counter(
                "diverged_entries_total",
                "Log entries on this node that diverged from the history that survived a failover.",
                by_keyspace,
            )?,
            snapshots: make.counter(
                "snapshots_total",
                "Replica snapshots that this node started to send (sent) or finished installing (installed).",
                &["keyspace", "direction"],
            )?,
            rebuilds: make.counter(
                "rebuilds_total",
                "Rebuilds started for replicas on this node. A rebuild copies the data from a peer.",
                by_keyspace,
            )?,
            applied: make.counter("applied_entries_total", "Log entries applied.", by_keyspace)?,
            lock_waits: make.seconds(
                "lock_wait_seconds",
                "Time that requests waited for locks, until the node retried or rejected them.",
                &["keyspace", "outcome"],
            )?,
            transactions_committed: make.counter(
                "transactions_committed_total",
                "Transactions committed in home groups led by this node.",
                by_keyspace,
            )?,
            transactions_aborted: make.counter(
                "transactions_aborted_total",
                "Transactions rejected by a participant or aborted by a home group, by cause. Covers groups led by \
                 this node.",
                &["keyspace", "cause"],
            )?,
            in_doubt_time: make.histogram(
                "transaction_in_doubt_seconds",
                "Time from prepare to resolve. The label `by` is `participant` if the group had to look up the \
                 outcome, otherwise `coordinator`.",
                &["keyspace", "by"],
                PHASE_BUCKETS,
            )?,
            invalid_aborts: make.counter(
                "invalid_aborts_total",
                "Abort requests received for committed transactions. Any value above 0 is a bug.",
                by_keyspace,
            )?,
            in_doubt: make.gauge(
                "transactions_in_doubt",
                "Transactions that are prepared but not resolved in groups led by this node.",
                by_keyspace,
            )?,
            in_doubt_age: metrics.float_gauge(
                "fulcrum_shard_node_transactions_in_doubt_oldest_seconds",
                "Age of the oldest transaction in doubt, measured from when the current primary learned of it.",
                by_keyspace,
            )?,
            unresolved: make.gauge(
                "transactions_unresolved",
                "Transactions committed in groups led by this node and not yet resolved by all participants.",
                by_keyspace,
            )?,
            locked_keys: make.gauge("locked_keys", "Locked keys in groups led by this node.", by_keyspace)?,
            lock_waiters: make.gauge(
                "lock_waiters",
                "Requests that wait for locks in groups led by this node.",
                by_keyspace,
            )?,
            iterations: make
                .counter("event_loop_iterations_total", "Iterations of the event loop.", &[])?
                .with_label_values::<&str>(&[]),
            iteration_events: make
                .histogram(
                    "event_loop_events",
                    "Events handled in one iteration of the event loop.",
                    &[],
                    COUNT_BUCKETS,
                )?
                .with_label_values::<&str>(&[]),
            write: make
                .seconds("storage_write_seconds", "Time to write a batch to the operating system, without fsync.", &[])?
                .with_label_values::<&str>(&[]),
            fsync: make
                .seconds("fsync_seconds", "Duration of an fsync of the journal.", &[])?
                .with_label_values::<&str>(&[]),
            writes_per_fsync: make
                .histogram("fsync_operations", "Writes accepted between two fsyncs.", &[], COUNT_BUCKETS)?
                .with_label_values::<&str>(&[]),
            metadata_calls: make.counter(
                "metadata_calls_total",
                "Calls to the metadata store, including lease renewals. outcome: answered, failed or unknown.",
                &["operation", "outcome"],
            )?,
            shed: make.counter(
                "shed_total",
                "Requests rejected and peer messages dropped because a queue was full.",
                &["queue"],
            )?,
            peer_dropped: make.counter(
                "peer_messages_dropped_total",
                "Messages to a peer that were dropped before sending.",
                by_peer,
            )?,
            peer_sent: make.counter("peer_messages_sent_total", "Messages sent to a peer.", by_peer)?,
            depth: make.gauge(
                "queue_depth",
                "Requests in flight, and messages waiting to be sent to peers.",
                &["queue"],
            )?,
            link_up: make.gauge("link_up", "1 while the connection to a peer is open.", by_peer)?,
            replicas: make.gauge("replicas", "Replicas on this node, by role.", &["keyspace", "role"])?,
            epoch: make.gauge("epoch", "Epoch of each ordered group with a replica on this node.", by_group)?,
            in_sync: make.gauge(
                "in_sync_replicas",
                "Size of the in-sync set of each group led by this node.",
                by_group,
            )?,
            min_in_sync: make.gauge(
                "min_in_sync",
                "Minimum in-sync replicas required to accept writes, for each group led by this node.",
                by_group,
            )?,
            ready: make.gauge(
                "group_ready",
                "1 while this node is the primary of the group and serves requests.",
                by_group,
            )?,
            majority_lost: make.gauge(
                "majority_lost",
                "1 while this node cannot reach a majority of the voters, otherwise 0. `raft` and `paxos` only.",
                by_group,
            )?,
            lag_entries: make.gauge(
                "replication_lag_entries",
                "Current replication lag in log entries: the maximum over the peer's replicas in the keyspace.",
                &["keyspace", "peer"],
            )?,
            lag_seconds: metrics.float_gauge(
                "fulcrum_shard_node_replication_lag_seconds",
                "Current replication lag in seconds: the maximum over the peer's replicas in the keyspace.",
                &["keyspace", "peer"],
            )?,
            commit_waits: make.counter(
                "commit_waits_total",
                "Samples in which this peer alone was delaying a commit. Each group is sampled once per second.",
                by_peer,
            )?,
            disk_healthy: make
                .gauge("disk_healthy", "0 while an fsync is overdue or the last disk probe failed, otherwise 1.", &[])?
                .with_label_values::<&str>(&[]),
            keys: make.gauge(
                "keys",
                "Number of keys, per replica on this node. Expired keys count until they are removed.",
                by_group,
            )?,
            data_bytes: make.gauge(
                "data_bytes",
                "Uncompressed size of keys and values, per replica on this node. Excludes storage overhead.",
                by_group,
            )?,
            traffic: TrafficMetrics::new(&metrics)?,
            leaderless: LeaderlessMetrics::new(&metrics)?,
            disk_free: make.gauge("disk_free_bytes", "Free space on the disk with the data directory.", &[])?,
            disk_size: make.gauge("disk_size_bytes", "Size of the disk with the data directory.", &[])?,
            staged_bytes: make
                .gauge("staged_bytes", "Bytes written to the storage engine that are not yet durable.", &[])?
                .with_label_values::<&str>(&[]),
            quiescent: make
                .gauge("quiescent_replicas", "Replicas of idle groups. They share one heartbeat per peer.", &[])?
                .with_label_values(&[] as &[&str]),
            watching: make
                .gauge("watch_steps_waiting", "Polls of watches that wait for a change.", &[])?
                .with_label_values(&[] as &[&str]),
            backup_snapshots: make
                .gauge("backup_snapshots", "Snapshots pinned for backups, over all replicas on this node.", &[])?
                .with_label_values(&[] as &[&str]),
            map_version: make
                .gauge("map_version", "Version of the cluster map that this node uses.", &[])?
                .with_label_values::<&str>(&[]),
            metrics,
        };
        Ok(built)
    }

    /// The registry served at `/metrics`. Other components of the node add their metrics to it.
    pub(crate) fn served(&self) -> &Metrics {
        &self.metrics
    }

    pub(crate) fn metadata_call(&self, operation: &str, outcome: &str) {
        self.metadata_calls.with_label_values(&[operation, outcome]).inc();
    }

    /// Updates the metrics for an observation about a group of `keyspace`.
    pub(crate) fn observe(&self, keyspace: &str, observation: &Observation) {
        let count = |counter: &IntCounterVec, by: usize| counter.with_label_values(&[keyspace]).inc_by(by as u64);
        match observation {
            Observation::RoleChanged { role, .. } => {
                self.role_changes.with_label_values(&[keyspace, role.name()]).inc();
                if *role == Role::Primary {
                    self.elections.with_label_values(&[keyspace, "won"]).inc();
                }
            }
            Observation::ElectionStarted { .. } => self.elections.with_label_values(&[keyspace, "started"]).inc(),
            Observation::TookOver { phases, .. } => self.took_over(keyspace, phases),
            Observation::FirstAcknowledgement { phases, .. } => {
                self.phase(keyspace, "first_acknowledgement", phases.first_acknowledgement);
            }
            Observation::Evicted { .. } => count(&self.evictions, 1),
            Observation::Admitted { .. } => count(&self.admissions, 1),
            Observation::CertificateOpened { .. } => count(&self.certificates, 1),
            Observation::DivergenceRecorded { entries, .. } => count(&self.diverged, *entries),
            Observation::SnapshotStarted { .. } => self.snapshots.with_label_values(&[keyspace, "sent"]).inc(),
            Observation::SnapshotInstalled { .. } => self.snapshots.with_label_values(&[keyspace, "installed"]).inc(),
            Observation::Rebuilding { .. } | Observation::DataDiscarded { .. } => count(&self.rebuilds, 1),
            Observation::Applied { entries, .. } => count(&self.applied, *entries),
            Observation::LockWaited { took, timed_out, .. } => {
                let outcome = if *timed_out { "refused" } else { "tried_again" };
                let labels = &[keyspace, outcome];
                self.lock_waits.with_label_values(labels).observe(took.as_secs_f64());
            }
            Observation::TransactionCommitted { .. } => count(&self.transactions_committed, 1),
            Observation::TransactionAborted { cause, .. } => {
                self.transactions_aborted.with_label_values(&[keyspace, cause.name()]).inc();
            }
            Observation::TransactionResolved { took, on_its_own, .. } => {
                let by = if *on_its_own { "participant" } else { "coordinator" };
                let labels = &[keyspace, by];
                self.in_doubt_time.with_label_values(labels).observe(took.as_secs_f64());
            }
            Observation::InvalidAbort { .. } => count(&self.invalid_aborts, 1),
            Observation::SiblingsRead { .. }
            | Observation::LeaderlessCounts { .. }
            | Observation::TimelineBegun { .. } => {
                self.leaderless.observe(keyspace, observation);
            }
            Observation::SnapshotEnded { .. }
            | Observation::NewData { .. }
            | Observation::MajorityChanged { .. }
            | Observation::WaitsAfterRestart { .. }
            | Observation::ReplicaAdded { .. }
            | Observation::ReplicaRemoved { .. } => {}
        }
    }

    fn took_over(&self, keyspace: &str, phases: &FailoverPhases) {
        self.phase(keyspace, "detect", phases.detect);
        self.phase(keyspace, "fence", phases.fence);
        self.phase(keyspace, "catch_up", phases.catch_up);
    }

    fn phase(&self, keyspace: &str, phase: &str, took: Duration) {
        self.phases.with_label_values(&[keyspace, phase]).observe(took.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{GroupStatus, TransactionsStatus};
    use fulcrum_replication::Status;
    use fulcrum_types::{
        ConfigVersion, DataSize, Epoch, GroupConfiguration, GroupId, Index, KeyspaceId, LogPosition, Mode, NodeId,
    };

    #[test]
    fn every_metric_is_registered_and_losses_are_counted() {
        let metrics = NodeMetrics::new().unwrap();
        let group = GroupId(1);
        let facts = [
            Observation::DivergenceRecorded { group, entries: 5, acknowledged: 2 },
            Observation::RoleChanged { group, was: Role::Backup, role: Role::Primary, epoch: 2.into() },
            Observation::TookOver { group, epoch: 2.into(), from: None, phases: FailoverPhases::default() },
        ];
        for fact in facts {
            metrics.observe("users", &fact);
        }
        let text = prometheus::TextEncoder::new().encode_to_string(&metrics.served().registry().gather()).unwrap();
        for line in [
            "fulcrum_shard_node_diverged_entries_total{keyspace=\"users\"} 5",
            "fulcrum_shard_node_role_changes_total{keyspace=\"users\",role=\"primary\"} 1",
            "fulcrum_shard_node_elections_total{keyspace=\"users\",outcome=\"won\"} 1",
            "fulcrum_shard_node_failover_phase_seconds_count{keyspace=\"users\",phase=\"fence\"} 1",
        ] {
            assert!(text.contains(line), "expected {line} in\n{text}");
        }
    }

    fn status(group: u64, role: Role, min_in_sync: u32) -> GroupStatus {
        let core = Status {
            role,
            epoch: Epoch(4),
            version: ConfigVersion(2),
            configuration: GroupConfiguration::default(),
            primary: Some(NodeId(1)),
            ready: true,
            lease_left: None,
            last: LogPosition::default(),
            persisted: Index::ZERO,
            commit: Index::ZERO,
            applied: Index::ZERO,
            compacted: LogPosition::default(),
            staleness: None,
            needs_forced_start: false,
            peers: Vec::new(),
            waits_for: Vec::new(),
            probed: Vec::new(),
        };
        GroupStatus {
            group: GroupId(group),
            keyspace: KeyspaceId(1),
            name: "users".into(),
            mode: Mode::Sync,
            min_in_sync,
            core,
            missing_voters: Vec::new(),
            size: DataSize { keys: 10 * group, bytes: 1000 * group },
            traffic: fulcrum_types::Traffic::default(),
            transactions: TransactionsStatus::default(),
            leaderless: None,
        }
    }

    #[test]
    fn only_voting_groups_export_whether_they_have_lost_their_majority() {
        let metrics = NodeMetrics::new().unwrap();
        let voting = |group, missing: &[u64]| GroupStatus {
            mode: Mode::Raft,
            missing_voters: missing.iter().copied().map(NodeId).collect(),
            ..status(group, Role::Backup, 2)
        };
        metrics.replicas(&[voting(7, &[1, 2]), voting(8, &[]), status(9, Role::Backup, 2)]);
        let encoder = prometheus::TextEncoder::new();
        let text = encoder.encode_to_string(&metrics.served().registry().gather()).unwrap();
        let line = |group: u64, value: &str| {
            text.contains(&format!("fulcrum_shard_node_majority_lost{{group=\"{group}\",keyspace=\"users\"}} {value}"))
        };
        assert!(line(7, "1") && line(8, "0") && !line(9, ""), "{text}");
    }

    #[test]
    fn only_the_hottest_slots_of_a_busy_keyspace_are_exported() {
        use fulcrum_types::{Rate, Slot, Traffic};
        let metrics = NodeMetrics::new().unwrap();
        let series = || {
            let encoder = prometheus::TextEncoder::new();
            let text = encoder.encode_to_string(&metrics.served().registry().gather()).unwrap();
            let lines = text.lines().filter_map(|line| line.strip_prefix("fulcrum_shard_node_"));
            let lines = lines.filter(|line| line.contains("requests_per_second"));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        let rate = |requests| Rate { requests, bytes: 1 };
        let busy = |group: u16| GroupStatus {
            traffic: Traffic::new(rate(100), [(Slot(group), rate(group.into()))]),
            ..status(group.into(), Role::Primary, 2)
        };
        metrics.replicas(&[1, 2, 3, 4].map(busy));
        let hot = |n| format!("hot_slot_requests_per_second{{keyspace=\"users\",slot=\"{n}\"}} {n}");
        let total = "key_requests_per_second{keyspace=\"users\"} 400".to_owned();
        assert_eq!(series(), [hot(2), hot(3), hot(4), total]);
        metrics.replicas(&[status(1, Role::Primary, 2)]);
        assert!(series().is_empty());
    }

    #[test]
    fn a_leaderless_replica_exports_its_repair_backlog_and_no_epoch() {
        use fulcrum_replication::leaderless::{self, Counts, PeerStatus, Totals};
        let peer = |backlog| PeerStatus {
            node: NodeId(2),
            in_sync: true,
            reachable: false,
            silent: Duration::ZERO,
            backlog,
            blocking: Duration::from_secs(backlog),
        };
        let replica = |group| GroupStatus {
            mode: Mode::Leaderless,
            leaderless: Some(leaderless::Status {
                data: 1.into(),
                version: ConfigVersion(1),
                ready: true,
                accepts_writes: true,
                handed_over: false,
                staleness: None,
                actors: 1,
                indexed: 0,
                waiting: 0,
                peers: vec![peer(group)],
                totals: Totals::default(),
                counts: Counts::default(),
            }),
            ..status(group, Role::Peer, 2)
        };
        let metrics = NodeMetrics::new().unwrap();
        metrics.replicas(&[replica(3), replica(4)]);
        let encoder = prometheus::TextEncoder::new();
        let text = encoder.encode_to_string(&metrics.served().registry().gather()).unwrap();
        let has = |series: &str| text.contains(&format!("fulcrum_shard_node_{series}"));
        assert!(has("repair_backlog{keyspace=\"users\",peer=\"n2\"} 7"), "{text}");
        assert!(has("garbage_collection_blocked_seconds{keyspace=\"users\",peer=\"n2\"} 4"));
        assert!(has("leaderless_accepts_writes{"), "{text}");
        assert!(!has("epoch") && !has("group_ready") && !has("in_sync_replicas"));
    }

    #[test]
    fn only_primaries_export_min_in_sync() {
        let metrics = NodeMetrics::new().unwrap();
        let text = || {
            let encoder = prometheus::TextEncoder::new();
            encoder.encode_to_string(&metrics.served().registry().gather()).unwrap()
        };
        let line = |group: u64, value: u32| {
            format!("fulcrum_shard_node_min_in_sync{{group=\"{group}\",keyspace=\"users\"}} {value}\n")
        };
        metrics.replicas(&[status(7, Role::Primary, 2), status(8, Role::Primary, 3), status(9, Role::Backup, 2)]);
        assert!(text().contains(&line(7, 2)) && text().contains(&line(8, 3)));
        assert!(!text().contains(&line(9, 2)));
        for line in [
            "fulcrum_shard_node_keys{group=\"7\",keyspace=\"users\"} 70",
            "fulcrum_shard_node_data_bytes{group=\"9\",keyspace=\"users\"} 9000",
        ] {
            assert!(text().contains(line), "backups must export their data size, too: {line}");
        }
        metrics.replicas(&[status(7, Role::Backup, 2), status(8, Role::Primary, 3)]);
        assert!(!text().contains(&line(7, 2)) && text().contains(&line(8, 3)));
    }
}
