//! Keeps the last report of each router in memory, so that any router can list the others without the metadata store.

use fulcrum_api::wire::internal::RouterReport;
use fulcrum_api::wire::types::millis;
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
const REPORT_BYTES_MAX: usize = 4096;

/// The host and the address of a router. They stay the same after a restart.
type RouterName = (String, String);

/// The reports, each with the time of its arrival.
#[derive(Default)]
pub(crate) struct RouterReports(Mutex<BTreeMap<RouterName, (Instant, RouterReport)>>);

impl RouterReports {
    /// Replaces the report of a router.
    pub(super) fn store(&self, report: RouterReport) -> Result<(), Status> {
        let Some(router) = report.router.as_ref().filter(|_| report.encoded_len() <= REPORT_BYTES_MAX) else {
            return Err(Status::invalid_argument("the report names no router, or exceeds 4 KiB; it was not stored"));
        };
        let mut reports = self.0.lock();
        reports.insert((router.host.clone(), router.address.clone()), (Instant::now(), report));
        if reports.len() > ROUTERS_MAX {
            let oldest = reports.values().map(|(arrived, _)| *arrived).min();
            reports.retain(|_, (arrived, _)| Some(*arrived) != oldest);
        }
        Ok(())
    }

    /// Returns the reports with their ages, and forgets the expired ones.
    pub(super) fn list(&self) -> Vec<RouterReport> {
        let mut reports = self.0.lock();
        reports.retain(|_, (arrived, _)| arrived.elapsed() < LIFETIME);
        let aged = reports
            .values()
            .map(|(arrived, report)| RouterReport { age_ms: millis(arrived.elapsed()), ..report.clone() });
        aged.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::v1::status_response::Router;

    #[tokio::test(start_paused = true)]
    async fn reports_are_limited_in_size_number_and_age() {
        let report = |host| RouterReport { router: Some(Router { host, ..Router::default() }), ..Default::default() };
        let reports = RouterReports::default();
        assert!(reports.store(report("x".repeat(REPORT_BYTES_MAX))).is_err());
        for host in 0..600 {
            reports.store(report(host.to_string())).unwrap();
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(reports.list().iter().map(|report| report.age_ms).max(), Some(ROUTERS_MAX as u64));
        tokio::time::advance(LIFETIME).await;
        assert_eq!(reports.list(), []);
    }
}
