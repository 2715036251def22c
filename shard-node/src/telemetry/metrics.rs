//! Prometheus metrics of a node. Each node has its own registry. The effect runner and [`refresh`] update it.
//!
//! Labels are keyspaces, groups on this node, peers and hot slots. The number of label values grows with the cluster,
//! but not with the number of clients or keys.

mod leaderless;
mod placement;
mod refresh;
mod requests;
mod traffic;

pub(crate) use placement::PlacementMetrics;
pub(crate) use requests::{RequestLabels, RequestMetrics};

use crate::telemetry::failover_history::is_failover;
use fulcrum_node::event::{FailoverPhases, Observation};
use fulcrum_os::Clock;
use fulcrum_server::metric;
use fulcrum_server::metrics::{Metrics, STALENESS_BUCKETS, gauge};
use fulcrum_types::Role;
use leaderless::LeaderlessMetrics;
use parking_lot::Mutex;
use prometheus::IntCounterVec;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use traffic::TrafficMetrics;

const COUNT_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0];
const PHASE_BUCKETS: &[f64] =
    &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0];

fulcrum_server::declare_metrics! {
    /// All metrics of a node except those of requests, which [`RequestMetrics`] caches by keyspace.
    pub(crate) struct NodeMetrics("fulcrum_shard_node_") {
        pub(crate) request_seconds: HistogramVec[keyspace, mode, level, operation] =
            "Time from arrival to response, including errors. Gets that a router coalesced count as one request.",
        pub(crate) served_staleness_seconds: HistogramVec[keyspace, level](STALENESS_BUCKETS) =
            "Staleness bound of reads, as proved by their receipts.",
        pub(crate) errors_total: IntCounterVec[keyspace, cause] = "Requests that failed, by error code.",

        role_changes_total: IntCounterVec[keyspace, role] = "Role changes of the replicas on this node, by new role.",
        elections_total: IntCounterVec[keyspace, outcome] =
            "Elections in which a replica on this node was a candidate. outcome: started or won.",
        failovers_total: IntCounterVec[keyspace] =
            "Failovers to this node. Excludes planned transfers, and the first primary of a new group.",
        failover_phase_seconds: HistogramVec[keyspace, phase](PHASE_BUCKETS) =
            "Duration of the phases of failovers to this node: detect, fence, catch_up, first_acknowledgement.",
        evictions_total: IntCounterVec[keyspace] = "Replicas removed from the in-sync sets of groups led by this node.",
        diverged_entries_total: IntCounterVec[keyspace] =
            "Log entries on this node that diverged from the history that survived a failover.",
        rebuilds_total: IntCounterVec[keyspace] =
            "Rebuilds started for replicas on this node. A rebuild copies the data from a peer.",
        applied_entries_total: IntCounterVec[keyspace] = "Log entries applied.",
        splits_total: IntCounterVec[keyspace, outcome] =
            "Splits that this node has led to their decision (decided), or has given up (abandoned).",
        split_seconds: Histogram(PHASE_BUCKETS) =
            "Time from the first attempt to seal the slots of a split to its decision. Their requests wait meanwhile.",

        lock_wait_seconds: HistogramVec[keyspace, outcome] =
            "Time that requests waited for locks, until the node retried or rejected them.",
        transactions_committed_total: IntCounterVec[keyspace] =
            "Transactions committed in home groups led by this node.",
        transactions_aborted_total: IntCounterVec[keyspace, cause] =
            "Transactions against which a group has voted, by cause. Covers groups led by this \
             node.",
        transaction_in_doubt_seconds: HistogramVec[keyspace, by](PHASE_BUCKETS) =
            "Time from prepare to resolve. The label `by` is `participant` if the group had to look up the outcome, \
             otherwise `coordinator`.",
        invalid_aborts_total: IntCounterVec[keyspace] =
            "Abort requests received for committed transactions. Any value above 0 is a bug.",
        transactions_in_doubt: IntGaugeVec[keyspace] =
            "Transactions that are prepared but not resolved in groups led by this node.",
        transactions_in_doubt_oldest_seconds: GaugeVec[keyspace] =
            "Age of the oldest transaction in doubt, measured from when the current primary learned of it.",
        transactions_unresolved: IntGaugeVec[keyspace] =
            "Transactions committed in groups led by this node and not yet resolved by all participants.",
        locked_keys: IntGaugeVec[keyspace] = "Locked keys in groups led by this node.",
        lock_waiters: IntGaugeVec[keyspace] = "Requests that wait for locks in groups led by this node.",

        pub(crate) storage_write_seconds: Histogram = "Time to write a batch to the operating system, without fsync.",
        pub(crate) fsync_seconds: Histogram = "Duration of an fsync of the journal.",
        pub(crate) fsync_operations: Histogram(COUNT_BUCKETS) = "Writes accepted between two fsyncs.",

        metadata_calls_total: IntCounterVec[operation, outcome] =
            "Calls to the metadata store, including lease renewals. outcome: answered, failed or unknown.",
        shed_total: IntCounterVec[queue] = "Requests rejected and peer messages dropped because a queue was full.",
        peer_messages_dropped_total: IntCounterVec[peer] = "Messages to a peer that were dropped before sending.",
        pub(crate) peer_messages_unknown_total: IntCounterVec[peer] =
            "Messages from a peer that this release cannot decode. The node drops them.",
        peer_messages_sent_total: IntCounterVec[peer] = "Messages sent to a peer.",
        event_loop_busy_seconds_total: Counter =
            "Time in which the thread of the event loop has worked, also for connections. Its rate is the load, 0 to 1.",
        queue_depth: IntGaugeVec[queue] = "Requests in flight, and messages waiting to be sent to peers.",
        link_up: IntGaugeVec[peer] = "1 while the connection to a peer is open.",

        replicas: IntGaugeVec[keyspace, role] = "Replicas on this node, by role.",
        epoch: IntGaugeVec[keyspace, group] = "Epoch of each ordered group with a replica on this node.",
        in_sync_replicas: IntGaugeVec[keyspace, group] =
            "Members of the in-sync set, or voters, that answer the primary, for each group led by this node.",
        min_in_sync: IntGaugeVec[keyspace, group] =
            "Minimum in-sync replicas required to accept writes, for each group led by this node.",
        group_ready: IntGaugeVec[keyspace, group] =
            "1 while this node is the primary of the group and serves requests.",
        hears_primary: IntGaugeVec[keyspace, group] =
            "1 while a backup replica on this node hears from a serving primary, otherwise 0.",
        majority_lost: IntGaugeVec[keyspace, group] =
            "1 while this node cannot reach a majority of the voters, otherwise 0. `raft` and `paxos` only.",
        replicas_on_probation: IntGaugeVec[peer] =
            "Groups that this node leads, and whose replica on the peer is on probation.",
        replication_lag_entries: IntGaugeVec[keyspace, peer] =
            "Current replication lag in log entries: the maximum over the peer's replicas in the keyspace.",
        replication_lag_seconds: GaugeVec[keyspace, peer] =
            "Current replication lag in seconds: the maximum over the peer's replicas in the keyspace.",
        commit_waits_total: IntCounterVec[peer] =
            "Samples in which this peer alone was delaying a commit. Each group is sampled once per second.",

        disk_healthy: IntGauge = "0 while an fsync is overdue or the last disk probe failed, otherwise 1.",
        keys: IntGaugeVec[keyspace, group] =
            "Number of keys, per replica on this node. Expired keys count until they are removed.",
        data_bytes: IntGaugeVec[keyspace, group] =
            "Uncompressed size of keys and values, per replica on this node. Excludes storage overhead.",
        history_age_seconds: IntGaugeVec[keyspace, group] =
            "Age of the oldest change from which a watch can resume, per replica on this node that keeps a history.",
        history_safe_lag_seconds: IntGaugeVec[keyspace, group] =
            "Lag at which a watch has used half of a replica's history, by age or size. At least 15 s.",
        quota_used_ratio: GaugeVec[keyspace] = "Usage of the whole keyspace, as a share of its max_bytes.",
        history_bytes: IntGaugeVec[keyspace] = "Size of the change history of all replicas on this node.",
        history_lacks_space: IntGaugeVec[keyspace] =
            "Replicas on this node whose change history has given way to a lack of disk space in the last minute.",
        disk_free_bytes: IntGaugeVec = "Free space on the disk with the data directory.",
        disk_size_bytes: IntGaugeVec = "Size of the disk with the data directory.",
        disk_full: IntGauge = "1 while the disk has reached its reserve. The node's replicas then take no new data.",
        scrub_comparisons_total: IntCounterVec[keyspace] =
            "Ranges whose checksums a primary on this node has compared, counted once for each other member.",
        scrub_differences_total: IntCounterVec[keyspace] =
            "Keys (leaderless) or ranges (other modes) that differ between replicas. The cause is a bug or a bad disk.",
        damaged_replicas: IntGauge = "Replicas with a table that parity cannot restore, or a record that they cannot decode.",
        damaged_files_kept: IntGauge = "1 while the node keeps the files of a damaged journal or manifest, because a group may need them.",
        damaged_files_total: IntCounter = "Files in which a start, a read or the scrub has found damage.",
        blocking_reads_total: IntCounter = "Blocks for which the event loop has waited, because they were not in memory.",
        storage_cache_hits_total: IntCounter = "Blocks that the event loop has found in the block cache.",
        storage_cache_misses_total: IntCounter = "Blocks that the event loop has not found in the block cache.",
        storage_merge_debt_bytes: IntGauge = "Bytes that running and due merges must still read.",
        storage_runs: IntGauge = "Sorted runs in the deepest tree. Above 16, checkpoints yield to merges.",
        storage_scrub_age_seconds: IntGauge =
            "Time since the last complete scrub of the table files began, or else since the node started.",
        storage_stalls_total: IntCounter = "Batches that the journal has delayed, because a checkpoint fell behind.",
        staged_bytes: IntGauge = "Bytes written to the storage engine that are not yet durable.",

        quiescent_replicas: IntGauge = "Replicas of idle groups. They share one heartbeat per peer.",
        backup_snapshots: IntGauge = "States pinned for fulcrum backup and snapshots, over all replicas on this node.",
        pub(crate) info: IntGaugeVec[shard_node] = "Always 1. Dashboards take the name of the node from its label.",
        map_version: IntGauge = "Version of the cluster map that this node uses.",
    }
    with(registry) {
        registry: Metrics = registry.clone(),
        traffic: TrafficMetrics = TrafficMetrics::new(registry),
        leaderless: LeaderlessMetrics = LeaderlessMetrics::new(registry),
        last_damage: Mutex<Option<Instant>> = Mutex::default(),
        last_scrub_difference: Mutex<Option<Instant>> = Mutex::default(),
    }
}

impl NodeMetrics {
    /// The registry served at `/metrics`. Other components of the node add their metrics to it.
    pub(crate) fn served(&self) -> &Metrics {
        &self.registry
    }

    /// Exports the wall clock, which Prometheus compares with the time of its scrape.
    pub(crate) fn export_clock(&self, clock: Arc<dyn Clock>) {
        let declared = metric!("fulcrum_shard_node_clock_seconds", IntGauge, "The node's wall clock, in Unix time.");
        self.registry.gauge_read_by(declared, move || gauge(clock.now().wall_ms / 1000));
    }

    pub(crate) fn metadata_call(&self, operation: &str, outcome: &str) {
        self.metadata_calls_total.with_label_values(&[operation, outcome]).inc();
    }

    /// Updates the metrics for an observation about a group of `keyspace`.
    pub(crate) fn observe(&self, keyspace: &str, observation: &Observation) {
        let count = |counter: &IntCounterVec, by: usize| counter.with_label_values(&[keyspace]).inc_by(by as u64);
        match observation {
            // Elections and failovers.
            Observation::RoleChanged { role, .. } => {
                self.role_changes_total.with_label_values(&[keyspace, role.name()]).inc();
                if *role == Role::Primary {
                    self.elections_total.with_label_values(&[keyspace, "won"]).inc();
                }
            }
            Observation::ElectionStarted { .. } => self.elections_total.with_label_values(&[keyspace, "started"]).inc(),
            Observation::TookOver { epoch, phases, .. } if is_failover(*epoch, phases) => {
                count(&self.failovers_total, 1);
                self.record_takeover_phases(keyspace, phases);
            }
            Observation::FirstAcknowledgement { epoch, phases, .. } if is_failover(*epoch, phases) => {
                self.record_phase(keyspace, "first_acknowledgement", phases.first_acknowledgement);
            }
            Observation::TookOver { .. } | Observation::FirstAcknowledgement { .. } => {
                self.add_failover_series(keyspace)
            }

            // Replication.
            Observation::Evicted { .. } => count(&self.evictions_total, 1),
            Observation::DivergenceRecorded { entries, .. } => count(&self.diverged_entries_total, *entries),
            Observation::Rebuilding { .. } | Observation::DataDiscarded { .. } => count(&self.rebuilds_total, 1),
            Observation::Applied { entries, .. } => count(&self.applied_entries_total, *entries),

            // Splits.
            Observation::SplitDecided { took, .. } => {
                self.splits_total.with_label_values(&[keyspace, "decided"]).inc();
                self.split_seconds.observe(took.as_secs_f64());
            }
            Observation::SplitAbandoned { .. } => self.splits_total.with_label_values(&[keyspace, "abandoned"]).inc(),
            // The series begin at 0, so that the first split shows as an increase.
            Observation::ReplicaAdded { .. } => {
                for outcome in ["decided", "abandoned"] {
                    self.splits_total.with_label_values(&[keyspace, outcome]);
                }
            }

            // Transactions.
            Observation::LockWaited { took, timed_out, .. } => {
                let outcome = if *timed_out { "refused" } else { "tried_again" };
                let labels = &[keyspace, outcome];
                self.lock_wait_seconds.with_label_values(labels).observe(took.as_secs_f64());
            }
            Observation::TransactionCommitted { .. } => count(&self.transactions_committed_total, 1),
            Observation::TransactionAborted { cause, .. } => {
                self.transactions_aborted_total.with_label_values(&[keyspace, cause.name()]).inc();
            }
            Observation::TransactionResolved { took, on_its_own, .. } => {
                let by = if *on_its_own { "participant" } else { "coordinator" };
                let labels = &[keyspace, by];
                self.transaction_in_doubt_seconds.with_label_values(labels).observe(took.as_secs_f64());
            }
            Observation::InvalidAbort { .. } => count(&self.invalid_aborts_total, 1),

            // Scrubs, and leaderless groups.
            Observation::RangeCompared { is_equal, .. } => {
                count(&self.scrub_comparisons_total, 1);
                self.count_scrub_differences(keyspace, u64::from(!is_equal));
            }
            Observation::LeaderlessCounts { scrub_differences, .. } => {
                self.count_scrub_differences(keyspace, *scrub_differences);
                self.leaderless.observe(keyspace, observation);
            }
            Observation::SiblingsRead { .. } => self.leaderless.observe(keyspace, observation),

            // These are only logged.
            Observation::Admitted { .. }
            | Observation::CertificateOpened { .. }
            | Observation::SnapshotStarted { .. }
            | Observation::SnapshotEnded { .. }
            | Observation::SnapshotInstalled { .. }
            | Observation::SnapshotLacksSpace { .. }
            | Observation::Damaged { .. }
            | Observation::HistoryDamaged { .. }
            | Observation::PinsReleased { .. }
            | Observation::NewData { .. }
            | Observation::MembersLostData { .. }
            | Observation::MajorityChanged { .. }
            | Observation::WaitsAfterRestart { .. }
            | Observation::ProbationBegan { .. }
            | Observation::ReplicaRemoved { .. } => {}
        }
    }

    fn count_scrub_differences(&self, keyspace: &str, differences: u64) {
        self.scrub_differences_total.with_label_values(&[keyspace]).inc_by(differences);
        if differences > 0 {
            *self.last_scrub_difference.lock() = Some(Instant::now());
        }
    }

    /// Creates the series of failovers at 0, so that the first failover shows as an increase.
    fn add_failover_series(&self, keyspace: &str) {
        self.failovers_total.with_label_values(&[keyspace]);
        for phase in ["detect", "fence", "catch_up", "first_acknowledgement"] {
            self.failover_phase_seconds.with_label_values(&[keyspace, phase]);
        }
    }

    fn record_takeover_phases(&self, keyspace: &str, phases: &FailoverPhases) {
        self.record_phase(keyspace, "detect", phases.detect);
        self.record_phase(keyspace, "fence", phases.fence);
        self.record_phase(keyspace, "catch_up", phases.catch_up);
    }

    fn record_phase(&self, keyspace: &str, phase: &str, took: Duration) {
        self.failover_phase_seconds.with_label_values(&[keyspace, phase]).observe(took.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_node::{GroupStatus, TransactionsStatus};
    use fulcrum_replication::Status;
    use fulcrum_types::{
        ConfigVersion, DataSize, Epoch, GroupConfiguration, GroupId, Index, KeyspaceId, LogPosition, Mode, NodeId,
    };

    #[test]
    fn every_metric_is_registered_and_losses_are_counted() {
        let metrics = NodeMetrics::new(&Metrics::new());
        let group = GroupId(1);
        let facts = [
            Observation::DivergenceRecorded { group, entries: 5, acknowledged: 2 },
            Observation::RoleChanged { group, was: Role::Backup, role: Role::Primary, epoch: 2.into() },
            Observation::TookOver { group, epoch: 2.into(), from: None, phases: FailoverPhases::default() },
            Observation::RangeCompared { group, peer: NodeId(2), position: LogPosition::default(), is_equal: true },
            Observation::RangeCompared { group, peer: NodeId(3), position: LogPosition::default(), is_equal: false },
        ];
        for fact in facts {
            metrics.observe("users", &fact);
        }
        let text = prometheus::TextEncoder::new().encode_to_string(&metrics.served().registry().gather()).unwrap();
        for line in [
            "fulcrum_shard_node_diverged_entries_total{keyspace=\"users\"} 5",
            "fulcrum_shard_node_scrub_comparisons_total{keyspace=\"users\"} 2",
            "fulcrum_shard_node_scrub_differences_total{keyspace=\"users\"} 1",
            "fulcrum_shard_node_role_changes_total{keyspace=\"users\",role=\"primary\"} 1",
            "fulcrum_shard_node_elections_total{keyspace=\"users\",outcome=\"won\"} 1",
            "fulcrum_shard_node_failovers_total{keyspace=\"users\"} 1",
            "fulcrum_shard_node_failover_phase_seconds_count{keyspace=\"users\",phase=\"fence\"} 1",
        ] {
            assert!(text.contains(line), "expected {line} in\n{text}");
        }
    }

    #[test]
    fn the_phases_of_failovers_start_at_0_and_exclude_new_groups_and_planned_transfers() {
        let metrics = NodeMetrics::new(&Metrics::new());
        let counts = || -> Vec<u64> {
            let families = prometheus::core::Collector::collect(&metrics.failover_phase_seconds);
            families[0].get_metric().iter().map(|series| series.get_histogram().get_sample_count()).collect()
        };
        let take_over = |epoch, is_planned| {
            let group = GroupId(1);
            let phases = FailoverPhases { is_planned, ..FailoverPhases::default() };
            metrics.observe("users", &Observation::TookOver { group, epoch, from: None, phases });
            metrics.observe("users", &Observation::FirstAcknowledgement { group, epoch, phases });
        };
        metrics.refresh_replicas(&[status(1, Role::Backup, 2)]);
        take_over(Epoch(1), false);
        take_over(Epoch(2), true);
        assert_eq!(counts(), [0; 4]);
        take_over(Epoch(3), false);
        assert_eq!(counts(), [1; 4]);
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
            missing_members: Vec::new(),
            suspended: Vec::new(),
            reported: Vec::new(),
        };
        GroupStatus {
            group: GroupId(group),
            keyspace: KeyspaceId(1),
            name: "users".into(),
            mode: Mode::Sync,
            min_in_sync,
            core,
            missing_voters: Vec::new(),
            live_members: 3,
            hears_primary: group == 9,
            size: DataSize { keys: 10 * group, bytes: 1000 * group },
            largest_slot: DataSize::default(),
            has_orphaned_keys: false,
            sealed_for: None,
            oldest_cut: None,
            history: Default::default(),
            traffic: fulcrum_types::Traffic::default(),
            hot_keys: Vec::new(),
            transactions: TransactionsStatus::default(),
            cluster_version: None,
            leaderless: None,
        }
    }

    #[test]
    fn only_voting_groups_export_whether_they_have_lost_their_majority() {
        let metrics = NodeMetrics::new(&Metrics::new());
        let voting = |group, missing: &[u64]| GroupStatus {
            mode: Mode::Raft,
            missing_voters: missing.iter().copied().map(NodeId).collect(),
            ..status(group, Role::Backup, 2)
        };
        metrics.refresh_replicas(&[voting(7, &[1, 2]), voting(8, &[]), status(9, Role::Backup, 2)]);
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
        let metrics = NodeMetrics::new(&Metrics::new());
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
        metrics.refresh_replicas(&[1, 2, 3, 4].map(busy));
        let hot = |n| format!("hot_slot_requests_per_second{{keyspace=\"users\",slot=\"{n}\"}} {n}");
        let total = "key_requests_per_second{keyspace=\"users\"} 400".to_owned();
        assert_eq!(series(), [hot(2), hot(3), hot(4), total]);
        metrics.refresh_replicas(&[status(1, Role::Primary, 2)]);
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
                needs_forced_start: false,
                accepts_writes: true,
                fenced_by: Vec::new(),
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
        let metrics = NodeMetrics::new(&Metrics::new());
        metrics.refresh_replicas(&[replica(3), replica(4)]);
        let encoder = prometheus::TextEncoder::new();
        let text = encoder.encode_to_string(&metrics.served().registry().gather()).unwrap();
        let has = |series: &str| text.contains(&format!("fulcrum_shard_node_{series}"));
        assert!(has("repair_backlog{keyspace=\"users\",peer=\"n2\"} 7"), "{text}");
        assert!(has("garbage_collection_blocked_seconds{keyspace=\"users\",peer=\"n2\"} 4"));
        assert!(has("leaderless_accepts_writes{"), "{text}");
        assert!(!has("epoch") && !has("group_ready") && !has("in_sync_replicas"));
    }

    #[test]
    fn a_backup_exports_whether_it_hears_a_primary() {
        let metrics = NodeMetrics::new(&Metrics::new());
        metrics.refresh_replicas(&[status(8, Role::Backup, 2), status(9, Role::Backup, 2)]);
        assert_eq!(["8", "9"].map(|group| metrics.hears_primary.with_label_values(&["users", group]).get()), [0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_scrub_difference_is_reported_for_a_day() {
        let metrics = NodeMetrics::new(&Metrics::new());
        metrics.count_scrub_differences("users", 0);
        assert!(!metrics.has_scrub_differences());
        metrics.count_scrub_differences("users", 1);
        assert!(metrics.has_scrub_differences());
        tokio::time::advance(Duration::from_secs(24 * 3600)).await;
        assert!(!metrics.has_scrub_differences());
    }

    #[test]
    fn only_primaries_export_min_in_sync() {
        let metrics = NodeMetrics::new(&Metrics::new());
        let text = || {
            let encoder = prometheus::TextEncoder::new();
            encoder.encode_to_string(&metrics.served().registry().gather()).unwrap()
        };
        let line = |group: u64, value: u32| {
            format!("fulcrum_shard_node_min_in_sync{{group=\"{group}\",keyspace=\"users\"}} {value}\n")
        };
        metrics.refresh_replicas(&[
            status(7, Role::Primary, 2),
            status(8, Role::Primary, 3),
            status(9, Role::Backup, 2),
        ]);
        assert!(text().contains(&line(7, 2)) && text().contains(&line(8, 3)));
        assert!(!text().contains(&line(9, 2)));
        for line in [
            "fulcrum_shard_node_keys{group=\"7\",keyspace=\"users\"} 70",
            "fulcrum_shard_node_data_bytes{group=\"9\",keyspace=\"users\"} 9000",
        ] {
            assert!(text().contains(line), "backups must export their data size, too: {line}");
        }
        metrics.refresh_replicas(&[status(7, Role::Backup, 2), status(8, Role::Primary, 3)]);
        assert!(!text().contains(&line(7, 2)) && text().contains(&line(8, 3)));
    }
}
