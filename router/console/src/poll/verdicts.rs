//! Derives the headline and the problems from a single status, for `fulcrum status`. The console need not run.
//!
//! The problems of requests need an earlier reading of the router's metrics, so a task takes one every 10 s.
//! A slow replica and a stuck split show only in a series of polls. A verdict lacks these two problems.

use super::counters::Counters;
use super::traffic::TrafficMeter;
use super::{Poller, old_transactions};
use crate::model::{Rejections, Snapshot};
use crate::problems;
use crate::view::View;
use fulcrum_api::platform;
use fulcrum_api::task;
use fulcrum_api::wire::v1::{self, status_response::Verdict};
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::rights::Scope;
use fulcrum_routing::RoutingTable;
use prometheus::Registry;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const READ_EVERY: Duration = Duration::from_secs(10);

/// The state of the cluster at one moment.
pub struct VerdictInput<'a> {
    /// The router's cluster map.
    pub map: &'a ClusterMap,
    /// The merged status, with what the metadata store knows.
    pub status: &'a v1::StatusResponse,
    /// The loss certificates.
    pub certificates: Vec<v1::failover_report_response::Certificate>,
    /// The transactions in doubt.
    pub in_doubt: v1::ListInDoubtResponse,
    /// The router's time of day, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// Creates the verdicts of one router.
pub struct Verdicts {
    registry: Registry,
    /// Locked during each reading, so that a flood of calls occupies only one thread.
    traffic: Mutex<TrafficMeter>,
}

impl Verdicts {
    /// Starts the task that reads the metrics. It ends with the runtime.
    #[must_use]
    pub fn start(registry: Registry, table: Arc<RoutingTable>) -> Arc<Self> {
        let verdicts = Arc::new(Self { registry, traffic: Mutex::default() });
        task::spawn(verdicts.clone().keep_reading(table));
        verdicts
    }

    async fn keep_reading(self: Arc<Self>, table: Arc<RoutingTable>) {
        loop {
            let mut meter = self.traffic.lock().await;
            let counters = self.read().await;
            meter.measure(&table.view().map, Instant::now(), counters);
            drop(meter);
            tokio::time::sleep(READ_EVERY).await;
        }
    }

    /// Reads the metrics on another thread. With many keyspaces, that would delay requests.
    async fn read(&self) -> Counters {
        let registry = self.registry.clone();
        platform::run_blocking(move || Counters::read(&registry.gather(), &[])).await.unwrap_or_default()
    }

    /// Returns the verdict on the keyspaces for which `sees` is true.
    pub async fn verdict(&self, input: VerdictInput<'_>, sees: impl Fn(&str) -> bool) -> Verdict {
        let VerdictInput { map, status, certificates, in_doubt, time_ms } = input;
        let meter = self.traffic.lock().await;
        let counters = self.read().await;
        let mut traffic = meter.traffic_until(map, Instant::now(), &counters);
        drop(meter);

        // These counts include the requests of all tenants.
        if !sees(Scope::ALL) {
            traffic.rejections = Rejections::default();
            traffic.receipts_violated = 0;
        }

        let mut poller = Poller::default();
        poller.history.note_failovers(&status.failovers, time_ms);
        poller.history.note_certificates(&certificates);
        let in_doubt = old_transactions(map, &in_doubt);
        let snapshot = Snapshot { traffic, in_doubt, ..poller.describe(map, status, time_ms) };
        problems::verdict(&View::of(&snapshot, sees))
    }
}
