//! A node's part of an advice: its fsyncs, its round trips to other nodes, and the routers' reports of their traffic.
//!
//! Routers do not call each other, and traffic must not write to the metadata store. A few nodes therefore keep the
//! reports in memory. A node measures round trips only on request.

use crate::runtime::disk_watch::DiskWatch;
use fulcrum_api::task;
use fulcrum_api::wire::internal::measure_response::Usage;
use fulcrum_api::wire::internal::{MeasureRequest, MeasureResponse, ProbeRequest, ReportUsageRequest};
use fulcrum_api::wire::types::millis;
use fulcrum_routing::{Backends, RoutingTable};
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

const REPORT_LIFETIME: Duration = Duration::from_secs(60);
/// Limit of the reports of all routers.
const REPORTS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory that a report, and each of its keyspaces, needs beside the text.
const ENTRY_BYTES: usize = 64;
/// A round trip is the shortest of this many probes. An earlier probe opens the connection.
const PROBES: usize = 4;
/// Time limit of all probes of one peer. The router waits 2 s for the response.
const PROBE_FOR: Duration = Duration::from_millis(1400);

struct StoredReport {
    received: Instant,
    bytes: usize,
    keyspaces: HashMap<u64, String>,
}

/// Serves the calls `ReportUsage` and `Measure`.
pub(crate) struct Measurements {
    disk: Arc<DiskWatch>,
    table: Arc<RoutingTable>,
    backends: Backends,
    /// The last report of each router.
    reports: Mutex<BTreeMap<u64, StoredReport>>,
}

impl Measurements {
    pub(crate) fn new(disk: Arc<DiskWatch>, table: Arc<RoutingTable>, backends: Backends) -> Self {
        Self { disk, table, backends, reports: Mutex::default() }
    }

    /// Replaces the report of a router.
    pub(super) fn store(&self, ReportUsageRequest { router, keyspaces }: ReportUsageRequest) -> Result<(), Status> {
        let received = Instant::now();
        let mut reports = self.reports.lock();
        reports.retain(|id, report| *id != router && received - report.received < REPORT_LIFETIME);

        let bytes = ENTRY_BYTES + keyspaces.values().map(|text| ENTRY_BYTES + text.len()).sum::<usize>();
        if bytes + reports.values().map(|report| report.bytes).sum::<usize>() > REPORTS_BYTES_MAX {
            return Err(Status::resource_exhausted(
                "the reports of the routers exceed 16 MiB; this one was not stored",
            ));
        }
        reports.insert(router, StoredReport { received, bytes, keyspaces });
        Ok(())
    }

    pub(super) async fn measure(&self, request: MeasureRequest) -> MeasureResponse {
        let probes =
            request.peers.iter().map(|peer| async move { Some((*peer, self.round_trip_ms(NodeId(*peer)).await?)) });
        let round_trips_ms = task::join_all(probes).await.into_iter().flatten().collect();
        let (fsync, utilization) = self.disk.recent_fsyncs().unzip();
        MeasureResponse {
            fsync_ms: fsync.map(|time| time.as_secs_f64() * 1e3),
            disk_utilization: utilization.unwrap_or(0.0),
            round_trips_ms,
            usage: self.usage_of(request.keyspace),
        }
    }

    fn usage_of(&self, keyspace: u64) -> Vec<Usage> {
        let mut usage = Vec::new();
        for (router, stored) in self.reports.lock().iter() {
            let age = stored.received.elapsed();
            let Some(report) = stored.keyspaces.get(&keyspace) else { continue };
            if age < REPORT_LIFETIME {
                usage.push(Usage { router: *router, age_ms: millis(age), report: report.clone() });
            }
        }
        usage
    }

    async fn round_trip_ms(&self, peer: NodeId) -> Option<f64> {
        let mut client = self.backends.client(&self.table.view(), peer).ok()?;
        let until = Instant::now() + PROBE_FOR;
        let mut times = Vec::new();
        for _ in 0..=PROBES {
            let sent = Instant::now();
            let Ok(Ok(_)) = timeout_at(until, client.probe(ProbeRequest::default())).await else { break };
            times.push(sent.elapsed());
        }
        times.into_iter().skip(1).min().map(|time| time.as_secs_f64() * 1e3)
    }
}
