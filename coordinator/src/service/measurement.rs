//! Records the reads and commits of transactions in the metrics of client requests, once in each of their keyspaces.

use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_server::metrics::{RequestMetrics, RequestSample};
use fulcrum_types::{CommitRequest, GroupId, Level, Locking, RequestError, TransactionRead};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A read or commit in flight.
pub(super) struct Measurement {
    level: &'static str,
    operation: &'static str,
    began: Instant,
    /// The keyspaces of the request that exist, each with the groups of its keys.
    keyspaces: Vec<(Arc<Keyspace>, Vec<GroupId>)>,
}

impl Measurement {
    pub(super) fn of_read(map: &ClusterMap, read: &TransactionRead) -> Self {
        let mut measurement = Self::begin(Level::Linearizable.name(), "transaction_read");
        // A release reads nothing, and succeeds even if its groups are unavailable.
        if read.locking != Locking::Release {
            for key in &read.keys {
                measurement.add(map, &key.keyspace, Some(&key.what));
            }
            for range in &read.ranges {
                measurement.add(map, &range.keyspace, Some(&range.what.prefix));
            }
        }
        measurement
    }

    pub(super) fn of_commit(map: &ClusterMap, commit: &CommitRequest) -> Self {
        let mut measurement = Self::begin("transaction", "commit");
        for write in &commit.writes {
            measurement.add(map, &write.keyspace, Some(&write.what.key));
        }
        for read in &commit.reads {
            measurement.add(map, &read.keyspace, Some(&read.what.key));
        }
        for condition in &commit.conditions {
            measurement.add(map, &condition.keyspace, Some(&condition.what.key));
        }

        // A range check is still encoded here, so its group is unknown.
        for range in &commit.ranges {
            measurement.add(map, &range.keyspace, None);
        }
        measurement
    }

    fn begin(level: &'static str, operation: &'static str) -> Self {
        Self { level, operation, began: Instant::now(), keyspaces: Vec::new() }
    }

    /// Notes that the request uses a keyspace, and the group of `key` in it. Skips an unknown keyspace.
    fn add(&mut self, map: &ClusterMap, name: &str, key: Option<&[u8]>) {
        let Some(keyspace) = map.keyspace_by_name(name) else { return };
        let group = key.map(|key| keyspace.group_of(key));
        match self.keyspaces.iter_mut().find(|(known, _)| known.id == keyspace.id) {
            Some((_, groups)) => groups.extend(group),
            None => self.keyspaces.push((keyspace.clone(), group.into_iter().collect())),
        }
    }

    /// Records one sample in each keyspace of the request. Returns its latency.
    pub(super) fn end(self, metrics: &RequestMetrics, error: Option<&RequestError>) -> Duration {
        let took = self.began.elapsed();
        for (keyspace, mut groups) in self.keyspaces {
            groups.sort_unstable();
            groups.dedup();
            metrics.record(&RequestSample {
                keyspace: &keyspace,
                groups: &groups,
                level: self.level,
                operation: self.operation,
                requests: 1,
                took,
                error,
                left_zone: None,
                staleness: None,
            });
        }
        took
    }
}
