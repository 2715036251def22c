//! Gauges that are updated once per second from the status of the replicas.
//!
//! Each refresh of the replicas removes their series and builds them again. Several groups can share a series, so the
//! `add_*` methods add to it or keep the maximum. Status responses also read some counters back from here.

use super::NodeMetrics;
use crate::runtime::inbox::ShedCounts;
use crate::transport::Depth;
use fulcrum_node::{GroupStatus, NodeStatus, TransactionsStatus};
use fulcrum_replication::Status;
use fulcrum_server::metrics::{NO_LABELS, gauge};
use fulcrum_types::{NodeId, Role};
use prometheus::IntCounterVec;
use prometheus::core::Collector;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The status reports findings for as long as `FulcrumDataDamaged` and `FulcrumScrubDifferences` fire.
const DAMAGE_REPORTED_FOR: Duration = Duration::from_secs(3600);
const DIFFERENCE_REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);

impl NodeMetrics {
    /// Adds the transaction counts of a group that this node leads to its keyspace's gauges.
    fn add_transactions(&self, keyspace: &str, status: &TransactionsStatus) {
        for (sum, count) in [
            (&self.transactions_in_doubt, status.in_doubt),
            (&self.transactions_unresolved, status.unresolved),
            (&self.locked_keys, status.locked_keys),
            (&self.lock_waiters, status.waiting),
        ] {
            sum.with_label_values(&[keyspace]).add(gauge(count));
        }
        let age = self.transactions_in_doubt_oldest_seconds.with_label_values(&[keyspace]);
        age.set(age.get().max(status.oldest.as_secs_f64()));
    }

    /// Updates the gauges of all replicas.
    pub(crate) fn refresh_replicas(&self, statuses: &[GroupStatus]) {
        self.reset_replicas();
        self.traffic.set(statuses);
        self.leaderless.set(statuses);

        for status in statuses {
            let group = status.group.number().to_string();
            let labels = [status.name.as_str(), &group];
            self.add_replica(status, &labels);
            if status.core.role == Role::Primary {
                self.add_primary(status, &labels);
            }
        }
    }

    /// Removes all series of replicas, so that those of removed replicas and former primaries disappear.
    fn reset_replicas(&self) {
        for gauge in [
            &self.replicas,
            &self.epoch,
            &self.in_sync_replicas,
            &self.min_in_sync,
            &self.group_ready,
            &self.hears_primary,
            &self.majority_lost,
            &self.replicas_on_probation,
            &self.replication_lag_entries,
            &self.keys,
            &self.data_bytes,
            &self.history_age_seconds,
            &self.history_safe_lag_seconds,
            &self.history_bytes,
            &self.history_lacks_space,
            &self.transactions_in_doubt,
            &self.transactions_unresolved,
            &self.locked_keys,
            &self.lock_waiters,
        ] {
            gauge.reset();
        }
        self.replication_lag_seconds.reset();
        self.transactions_in_doubt_oldest_seconds.reset();
    }

    /// Sets the gauges that every replica has.
    fn add_replica(&self, status: &GroupStatus, labels: &[&str]) {
        let keyspace = status.name.as_str();
        self.replicas.with_label_values(&[keyspace, status.core.role.name()]).inc();
        self.keys.with_label_values(labels).set(gauge(status.size.keys));
        self.data_bytes.with_label_values(labels).set(gauge(status.size.bytes));

        let history = &status.history;
        if history.is_kept {
            self.history_age_seconds.with_label_values(labels).set(gauge(history.age.unwrap_or_default().as_secs()));
            self.history_bytes.with_label_values(&[keyspace]).add(gauge(history.bytes));
            self.history_lacks_space.with_label_values(&[keyspace]).add(history.lacks_space.into());
            if let Some(lag) = history.safe_lag {
                self.history_safe_lag_seconds.with_label_values(labels).set(gauge(lag.as_secs()));
            }
        }

        // Alerts expect a primary for each group that has an epoch.
        if status.mode.is_ordered() {
            self.epoch.with_label_values(labels).set(gauge(status.core.epoch.0));
            self.add_failover_series(keyspace);
            if status.core.role != Role::Primary {
                self.hears_primary.with_label_values(labels).set(status.hears_primary.into());
            }
        }
        if status.mode.is_voting() {
            self.majority_lost.with_label_values(labels).set(i64::from(!status.missing_voters.is_empty()));
        }
    }

    /// Sets the gauges that only a group's primary exports, so that each group has one series.
    fn add_primary(&self, status: &GroupStatus, labels: &[&str]) {
        self.in_sync_replicas.with_label_values(labels).set(gauge(status.live_members));
        self.min_in_sync.with_label_values(labels).set(i64::from(status.min_in_sync));
        self.group_ready.with_label_values(labels).set(i64::from(status.core.ready));
        self.add_transactions(&status.name, &status.transactions);

        // The series of a peer has its largest lag in the keyspace.
        for peer in &status.core.peers {
            let labels = [status.name.as_str(), &peer.node.to_string()];
            let entries = self.replication_lag_entries.with_label_values(&labels);
            entries.set(entries.get().max(gauge(peer.lag_entries)));
            let seconds = self.replication_lag_seconds.with_label_values(&labels);
            seconds.set(seconds.get().max(peer.lag.as_secs_f64()));
            self.replicas_on_probation
                .with_label_values(&[peer.node.to_string()])
                .add((!peer.probation.is_zero()).into());
        }

        // A peer that often delays commits alone is slow.
        if let Some(peer) = sole_peer_delaying_commit(&status.core) {
            self.commit_waits_total.with_label_values(&[peer.to_string()]).inc();
        }
    }

    /// Whether the last update exported a request rate.
    pub(crate) fn has_traffic(&self) -> bool {
        self.traffic.has_series()
    }

    /// How often a commit waited only for one peer, by peer.
    pub(crate) fn commit_waits(&self) -> BTreeMap<NodeId, u64> {
        let mut waits = BTreeMap::new();
        for (label, total) in totals(&self.commit_waits_total) {
            // The label is a node's name, such as `n3`.
            if let Some(number) = label.strip_prefix('n')
                && let Ok(number) = number.parse()
            {
                waits.insert(NodeId(number), total);
            }
        }
        waits
    }

    /// Abort requests received for committed transactions, in all keyspaces.
    pub(crate) fn invalid_aborts(&self) -> u64 {
        totals(&self.invalid_aborts_total).iter().map(|(_, total)| total).sum()
    }

    /// Whether the node has recently found damage in its files, or still keeps damaged files.
    pub(crate) fn has_damaged_files(&self) -> bool {
        let is_recent = self.last_damage.lock().is_some_and(|found| found.elapsed() < DAMAGE_REPORTED_FOR);
        is_recent || self.damaged_files_kept.get() > 0
    }

    /// Whether the scrub has recently found a difference between replicas.
    pub(crate) fn has_scrub_differences(&self) -> bool {
        self.last_scrub_difference.lock().is_some_and(|found| found.elapsed() < DIFFERENCE_REPORTED_FOR)
    }

    /// Updates the metrics of all queues.
    pub(crate) fn refresh_queues(
        &self,
        outstanding: usize,
        shed: ShedCounts,
        links: impl Iterator<Item = (NodeId, Depth)>,
    ) {
        self.queue_depth.with_label_values(&["requests"]).set(gauge(outstanding));
        raise(&self.shed_total, "requests", shed.requests);
        raise(&self.shed_total, "peer_messages", shed.peer_messages);

        let mut waiting = 0;
        for (peer, link) in links {
            let peer = peer.to_string();
            waiting += link.messages;
            self.link_up.with_label_values(&[&peer]).set(i64::from(link.online));
            raise(&self.peer_messages_dropped_total, &peer, link.dropped);
            raise(&self.peer_messages_sent_total, &peer, link.sent);
        }
        self.queue_depth.with_label_values(&["peer_messages"]).set(gauge(waiting));
    }

    /// Updates the load of the calling thread. The event loop shares it with the services, so their time counts too.
    pub(crate) fn refresh_load(&self) {
        let busy = tokio::runtime::Handle::current().metrics().worker_total_busy_duration(0);
        let counter = &self.event_loop_busy_seconds_total;
        counter.inc_by((busy.as_secs_f64() - counter.get()).max(0.0));
    }

    /// Updates the gauges of the node itself.
    pub(crate) fn refresh_node(&self, disk_healthy: bool, has_set_aside_files: bool, status: &NodeStatus) {
        self.quiescent_replicas.set(gauge(status.quiescent));
        self.backup_snapshots.set(gauge(status.pinned));
        self.disk_healthy.set(i64::from(disk_healthy));
        self.disk_full.set(i64::from(status.is_disk_full));

        self.quota_used_ratio.reset();
        for (keyspace, (used_bytes, max_bytes)) in &status.quotas {
            self.quota_used_ratio.with_label_values(&[keyspace]).set(*used_bytes as f64 / *max_bytes as f64);
        }

        let only_stopped = status.stopped.keys().filter(|group| !status.damaged.contains_key(group));
        self.damaged_replicas.set(gauge(status.damaged.len() + only_stopped.count()));
        self.damaged_files_kept.set(i64::from(has_set_aside_files));
        if status.storage.damaged_files > self.damaged_files_total.get() {
            *self.last_damage.lock() = Some(Instant::now());
        }

        // The storage engine keeps running totals. The counters catch up with them.
        for (counter, total) in [
            (&self.damaged_files_total, status.storage.damaged_files),
            (&self.blocking_reads_total, status.storage.blocking_reads),
            (&self.storage_cache_hits_total, status.storage.cache_hits),
            (&self.storage_cache_misses_total, status.storage.cache_misses),
            (&self.storage_stalls_total, status.storage.write_stalls),
        ] {
            counter.inc_by(total.saturating_sub(counter.get()));
        }
        self.storage_runs.set(gauge(status.storage.most_runs));
        self.storage_merge_debt_bytes.set(gauge(status.storage.merge_debt_bytes));
        self.storage_scrub_age_seconds.set(gauge(status.storage.scrub_age.as_secs()));
        self.staged_bytes.set(gauge(status.staged_bytes));
        self.map_version.set(gauge(status.map_version.0));

        match status.disk {
            Some(disk) => {
                self.disk_free_bytes.with_label_values(NO_LABELS).set(gauge(disk.free));
                self.disk_size_bytes.with_label_values(NO_LABELS).set(gauge(disk.size));
            }
            // Remove the series. A value of 0 would look like a full disk.
            None => {
                self.disk_free_bytes.reset();
                self.disk_size_bytes.reset();
            }
        }
    }
}

/// Returns the in-sync peer that the next commit is waiting for. Returns `None` unless exactly one such peer exists.
fn sole_peer_delaying_commit(status: &Status) -> Option<NodeId> {
    if status.commit >= status.persisted {
        return None;
    }
    let mut behind = status.peers.iter().filter(|peer| peer.in_sync && peer.matched <= status.commit);
    let first = behind.next()?;
    behind.next().is_none().then_some(first.node)
}

/// Returns the series of a counter that has one label, each with the value of that label.
fn totals(counter: &IntCounterVec) -> Vec<(String, u64)> {
    let families = counter.collect();
    let series = families.iter().flat_map(|family| family.get_metric());
    series
        .filter_map(|metric| {
            let label = metric.get_label().first()?.value().to_owned();
            Some((label, metric.get_counter().get_value() as u64))
        })
        .collect()
}

/// Raises a counter to `to`, a running total that another component maintains.
fn raise(counter: &IntCounterVec, label: &str, to: u64) {
    let counter = counter.with_label_values(&[label]);
    counter.inc_by(to.saturating_sub(counter.get()));
}
