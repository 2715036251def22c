//! Keeps the last report of each router in memory, so that any router can list the others without the metadata store.

use crate::telemetry::crashes::Crashes;
use fulcrum_api::wire::internal::RouterReport;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1::status_response::Router;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// A dead router stays in the status for this long.
const LIFETIME: Duration = Duration::from_secs(600);
/// Above this number of routers, the oldest report gives way.
const ROUTERS_MAX: usize = 512;
const REPORT_BYTES_MAX: usize = 8192;

/// The host and the address of a router. They stay the same after a restart.
type RouterName = (String, String);

/// What this node knows about one router.
struct KnownRouter {
    arrived: Instant,
    report: RouterReport,
    crashes: Crashes,
}

/// The last report of each router.
#[derive(Default)]
pub(crate) struct RouterReports(Mutex<BTreeMap<RouterName, KnownRouter>>);

impl RouterReports {
    /// Replaces the report of a router. A restart without a last report counts as a crash.
    pub(super) fn store(&self, report: RouterReport, wall_ms: u64) -> Result<(), Status> {
        let Some(router) = report.router.as_ref().filter(|_| report.encoded_len() <= REPORT_BYTES_MAX) else {
            return Err(Status::invalid_argument("the report names no router, or exceeds 8 KiB; it was not stored"));
        };
        let mut reports = self.0.lock();
        let name = (router.host.clone(), router.address.clone());
        let mut crashes = Crashes::default();
        if let Some(before) = reports.remove(&name) {
            crashes = before.crashes;
            if before.report.started_ms != report.started_ms && !before.report.is_last {
                crashes.add(wall_ms);
            }
        }

        reports.insert(name, KnownRouter { arrived: Instant::now(), report, crashes });
        if reports.len() > ROUTERS_MAX {
            let oldest = reports.values().map(|known| known.arrived).min();
            reports.retain(|_, known| Some(known.arrived) != oldest);
        }
        Ok(())
    }

    /// Returns the reports with their ages and crashes, and forgets the expired ones.
    pub(super) fn list(&self, wall_ms: u64) -> Vec<RouterReport> {
        let mut reports = self.0.lock();
        reports.retain(|_, known| known.arrived.elapsed() < LIFETIME);
        let completed = reports.values().map(|KnownRouter { arrived, report, crashes }| RouterReport {
            router: report.router.clone().map(|router| Router { crashes: crashes.recent(wall_ms), ..router }),
            age_ms: millis(arrived.elapsed()),
            ..report.clone()
        });
        completed.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_are_limited_in_size_number_and_age() {
        let report = |host| RouterReport { router: Some(Router { host, ..Router::default() }), ..Default::default() };
        let reports = RouterReports::default();
        assert!(reports.store(report("x".repeat(REPORT_BYTES_MAX)), 0).is_err());
        for host in 0..600 {
            reports.store(report(host.to_string()), 0).unwrap();
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(reports.list(0).iter().map(|report| report.age_ms).max(), Some(ROUTERS_MAX as u64));
        tokio::time::advance(LIFETIME).await;
        assert_eq!(reports.list(0), []);
    }

    #[test]
    fn a_restart_is_a_crash_unless_the_router_has_shut_down() {
        let reports = RouterReports::default();
        let crashes =
            [(1, false), (1, false), (2, false), (2, true), (3, false), (4, false)].map(|(started_ms, is_last)| {
                let report =
                    RouterReport { router: Some(Router::default()), started_ms, is_last, ..Default::default() };
                reports.store(report, 0).unwrap();
                reports.list(0)[0].router.as_ref().unwrap().crashes
            });
        assert_eq!(crashes, [0, 0, 1, 1, 1, 2]);
    }
}
