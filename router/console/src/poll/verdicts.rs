//! Derives the headline and the problems from a single status, for `fulcrum status`. The console need not run.
//!
//! The problems of requests and splits need an earlier reading, so a task takes one every 10 s. Routers exchange what
//! their metrics show, so that a verdict does not depend on the router that gives it. A verdict lacks the problem of a
//! slow replica, which shows only in a series of polls.

use super::counters::Counters;
use super::slots::SlotTracker;
use super::traffic::TrafficMeter;
use super::{Poller, cluster, old_transactions};
use crate::model::{Rejections, Snapshot};
use crate::problems;
use crate::view::View;
use fulcrum_api::platform;
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::status_response::{Problem, Verdict};
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::rights::Scope;
use fulcrum_routing::RoutingTable;
use prometheus::Registry;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

const READ_EVERY: Duration = Duration::from_secs(10);
/// So many problems fit into a router's report.
const REPORTED_MAX: usize = 6;

/// Returns the router's time of day, in milliseconds since the Unix epoch.
type WallClock = Box<dyn Fn() -> u64 + Send + Sync>;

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
    /// The problems in the [`RouterFindings`] of the other routers.
    pub reported: Vec<Problem>,
}

/// What only the metrics of one router show.
#[derive(Clone, Default)]
pub struct RouterFindings {
    /// Its worst problems.
    pub problems: Vec<Problem>,
    /// The newest restorable moment that it knows, in seconds since the Unix epoch. 0 if it knows none.
    pub restorable_seconds: u64,
}

/// Creates the verdicts of one router.
pub struct Verdicts {
    registry: Registry,
    /// The router's address.
    router: String,
    wall_ms: WallClock,
    /// Locked during each reading, so that a flood of calls occupies only one thread.
    earlier: Mutex<(TrafficMeter, SlotTracker)>,
    findings: watch::Sender<RouterFindings>,
}

impl Verdicts {
    /// Starts the task that reads the metrics. It ends with the runtime.
    #[must_use]
    pub fn start(registry: Registry, table: Arc<RoutingTable>, router: String, wall_ms: WallClock) -> Arc<Self> {
        let findings = watch::Sender::default();
        let verdicts = Arc::new(Self { registry, router, wall_ms, earlier: Mutex::default(), findings });
        task::spawn(verdicts.clone().keep_reading(table));
        verdicts
    }

    /// The findings of the last reading.
    #[must_use]
    pub fn findings(&self) -> RouterFindings {
        self.findings.borrow().clone()
    }

    async fn keep_reading(self: Arc<Self>, table: Arc<RoutingTable>) {
        loop {
            self.take_reading(&table.view().map).await;
            tokio::time::sleep(READ_EVERY).await;
        }
    }

    async fn take_reading(&self, map: &ClusterMap) {
        let (meter, slots) = &mut *self.earlier.lock().await;
        let counters = self.read().await;
        let time_ms = (self.wall_ms)();
        let no_status = v1::StatusResponse::default();
        slots.add(&mut cluster::keyspaces(map, &no_status, &[], &[]), &no_status, time_ms);

        let traffic = meter.measure(map, Instant::now(), counters);
        let mut snapshot = Snapshot { time_ms, traffic, ..Snapshot::default() };
        snapshot.cluster.router.clone_from(&self.router);
        let worst = problems::of_router(&View::of(&snapshot, |_| true)).into_iter().take(REPORTED_MAX);
        let restorable_seconds = snapshot.traffic.restorable_seconds;
        self.findings.send_replace(RouterFindings { problems: worst.map(Problem::from).collect(), restorable_seconds });
    }

    /// Reads the metrics on another thread. With many keyspaces, that would delay requests.
    async fn read(&self) -> Counters {
        let registry = self.registry.clone();
        platform::run_blocking(move || Counters::read(&registry.gather(), &[])).await.unwrap_or_default()
    }

    /// Returns the verdict on the keyspaces for which `sees` is true.
    pub async fn verdict(&self, input: VerdictInput<'_>, sees: impl Fn(&str) -> bool) -> Verdict {
        let VerdictInput { map, status, certificates, in_doubt, mut reported } = input;
        let earlier = self.earlier.lock().await;
        let (meter, slots) = &*earlier;
        let counters = self.read().await;
        let mut traffic = meter.traffic_until(map, Instant::now(), &counters);
        let mut poller = Poller { slots: slots.clone(), ..Poller::default() };
        drop(earlier);

        // These counts include the requests of all tenants.
        if !sees(Scope::ALL) {
            traffic.rejections = Rejections::default();
            traffic.receipts_violated = 0;
        }
        reported.retain(|problem| sees(if problem.keyspace.is_empty() { Scope::ALL } else { &problem.keyspace }));

        let time_ms = (self.wall_ms)();
        poller.history.note_failovers(&status.failovers, time_ms);
        poller.history.note_certificates(&certificates);
        let in_doubt = old_transactions(map, &in_doubt);
        let tls_peers = status.tls_peers.clone().unwrap_or_default();
        let mut snapshot = Snapshot { traffic, in_doubt, tls_peers, ..poller.describe(map, status, time_ms) };
        snapshot.cluster.router.clone_from(&self.router);
        problems::verdict(&View::of(&snapshot, sees), reported)
    }
}
