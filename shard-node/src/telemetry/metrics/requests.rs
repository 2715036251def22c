//! Request metrics. The histogram of each keyspace and request type is looked up only once and then cached.

use super::NodeMetrics;
use fulcrum_cluster::ClusterMap;
use fulcrum_server::metrics::UNKNOWN_KEYSPACE;
use fulcrum_types::{Answered, GroupId, GroupRequest, KeyspaceId, Mode, Operation, Query, RequestError};
use prometheus::Histogram;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The label `level` of all requests except reads.
const NO_LEVEL: &str = "none";

/// Metric labels of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestLabels {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) level: &'static str,
    pub(crate) operation: &'static str,
}

impl RequestLabels {
    pub(crate) fn of(request: &GroupRequest) -> Self {
        let (level, operation) = match &request.operation {
            Operation::Read(read) => match read.query {
                Query::Get { .. } => (read.level.name(), "get"),
                Query::Scan(_) | Query::Current(_) | Query::Count(_) => (read.level.name(), "scan"),
                Query::Changes(_) => (read.level.name(), "changes"),
            },
            Operation::Scan(scan) if scan.reads_cut() => (NO_LEVEL, "cut_read"),
            Operation::Scan(scan) => (scan.level.name(), "scan"),
            Operation::Write(_) => (NO_LEVEL, "write"),
            Operation::Outcome { .. } => (NO_LEVEL, "outcome"),
            Operation::Transaction(step) => (NO_LEVEL, step.name()),
            Operation::Cut(cut) => (NO_LEVEL, cut.name()),
        };
        Self { keyspace: request.keyspace, level, operation }
    }
}

/// The cached histograms of one keyspace.
struct KeyspaceMetrics {
    name: String,
    mode: Mode,
    /// By level and operation.
    latency: BTreeMap<(&'static str, &'static str), Histogram>,
    /// By achieved level.
    staleness: BTreeMap<&'static str, Histogram>,
}

impl KeyspaceMetrics {
    fn new(name: &str, mode: Mode) -> Self {
        Self { name: name.to_owned(), mode, latency: BTreeMap::new(), staleness: BTreeMap::new() }
    }
}

/// Request metrics of all keyspaces in the cluster map.
pub(crate) struct RequestMetrics {
    metrics: Arc<NodeMetrics>,
    keyspaces: BTreeMap<KeyspaceId, KeyspaceMetrics>,
    groups: BTreeMap<GroupId, KeyspaceId>,
}

impl RequestMetrics {
    pub(crate) fn new(metrics: Arc<NodeMetrics>) -> Self {
        Self { metrics, keyspaces: BTreeMap::new(), groups: BTreeMap::new() }
    }

    /// Updates the names of keyspaces and the keyspace of each group.
    pub(crate) fn set_map(&mut self, map: &ClusterMap) {
        let names = map.keyspaces().values().map(|keyspace| keyspace.name.as_str());
        self.metrics.served().keep_keyspaces(names);

        // The mode is a label, so a mode change needs new histograms.
        self.keyspaces
            .retain(|id, cached| map.keyspace(*id).is_some_and(|current| current.options.mode == cached.mode));
        for (id, keyspace) in map.keyspaces() {
            self.keyspaces.entry(*id).or_insert_with(|| KeyspaceMetrics::new(&keyspace.name, keyspace.options.mode));
        }
        self.groups = map.groups().iter().map(|(group, placement)| (*group, placement.keyspace)).collect();
    }

    /// Returns the keyspace name of a group, for labels.
    pub(crate) fn keyspace_of(&self, group: GroupId) -> &str {
        let keyspace = self.groups.get(&group).and_then(|keyspace| self.keyspaces.get(keyspace));
        keyspace.map_or(UNKNOWN_KEYSPACE, |keyspace| &keyspace.name)
    }

    /// Records a response.
    pub(crate) fn answered(&mut self, labels: RequestLabels, took: Duration, result: &Result<Answered, RequestError>) {
        // A keyspace that the map lacks has no histograms. Only its errors count.
        let Some(keyspace) = self.keyspaces.get_mut(&labels.keyspace) else {
            if let Err(error) = result {
                self.metrics.errors_total.with_label_values(&[UNKNOWN_KEYSPACE, error.code()]).inc();
            }
            return;
        };

        // Errors count towards the latency too.
        let metrics = &self.metrics;
        let KeyspaceMetrics { name, mode, latency, staleness } = keyspace;
        latency
            .entry((labels.level, labels.operation))
            .or_insert_with(|| {
                metrics.request_seconds.with_label_values(&[name, mode.name(), labels.level, labels.operation])
            })
            .observe(took.as_secs_f64());

        // A successful read also records its staleness bound, if it has one.
        match result {
            Err(error) => metrics.errors_total.with_label_values(&[name, error.code()]).inc(),
            Ok(answered) if labels.level != NO_LEVEL => {
                if let Some(bound) = answered.receipt.staleness {
                    let level = answered.receipt.achieved.name();
                    staleness
                        .entry(level)
                        .or_insert_with(|| metrics.served_staleness_seconds.with_label_values(&[name, level]))
                        .observe(bound.as_secs_f64());
                }
            }
            Ok(_) => {}
        }
    }
}
