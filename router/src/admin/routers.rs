//! Lists the routers and their busiest clients.
//!
//! Routers do not call each other, and the list must not depend on the metadata store. Every 2 s, each router therefore
//! sends a report to 3 nodes. It replaces a node that does not answer. The nodes add the reports to their status.

use super::AdminService;
use crate::timers::{ROUTER_REPORT_EVERY, ROUTER_REPORT_TIMEOUT, ROUTER_SILENT_AFTER};
use fulcrum_api::task;
use fulcrum_api::wire::NodeAnswers;
use fulcrum_api::wire::internal::RouterReport;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1::status_response::{Client, Clients, Problem, Router, TlsPeers};
use fulcrum_console::RouterFindings;
use fulcrum_server::auth::ClientMeter;
use fulcrum_server::tls::merge_peers;
use fulcrum_types::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout};

/// Number of nodes that receive each report.
const COPIES: usize = 3;
/// Number of tokens, and of addresses, in a status.
const CLIENTS_MAX: usize = 5;

/// When each node last failed to take a report.
type Failures = BTreeMap<NodeId, Instant>;

impl AdminService {
    /// Reports this router until it stops. The last report tells a shutdown from a crash.
    pub(crate) async fn report_router(self, meter: Arc<ClientMeter>) {
        let mut failures = Failures::new();
        let started_ms = self.clock.now().wall_ms;
        tokio::select! {
            () = self.keep_reporting(&meter, started_ms, &mut failures) => {}
            () = self.lifecycle.stopped() => {}
        }
        if self.lifecycle.failure().is_none() {
            let router = Some(Router::clone(&self.router));
            let last = RouterReport { router, is_last: true, started_ms, ..Default::default() };
            self.send_to_nodes(&last, &mut failures).await;
        }
    }

    async fn keep_reporting(&self, meter: &ClientMeter, started_ms: u64, failures: &mut Failures) {
        let mut period_start = Instant::now();
        loop {
            let (requests, clients) = meter.end_period(period_start.elapsed());
            period_start = Instant::now();
            let RouterFindings { problems, restorable_seconds } = self.verdicts.findings();
            let router =
                Router { requests_per_second: Some(requests), restorable_seconds, ..Router::clone(&self.router) };
            let report = RouterReport {
                router: Some(router),
                clients: Some(clients),
                started_ms,
                problems,
                tls_peers: self.tls.as_ref().map(|tls| tls.peers()),
                ..Default::default()
            };
            tokio::join!(self.send_to_nodes(&report, failures), sleep(ROUTER_REPORT_EVERY));
        }
    }

    /// Combines the peers of this router, of the other running routers, and of the nodes.
    pub(super) fn tls_peers(&self, answers: &NodeAnswers) -> TlsPeers {
        let own = self.tls.as_ref().map(|tls| tls.peers());
        let running = newest_reports(answers).into_iter().filter(|(_, report)| !is_silent(report));
        let of_routers = running.flat_map(|(_, report)| &report.tls_peers);
        let of_nodes = answers.values().flatten().flat_map(|status| &status.tls_peers);
        merge_peers(own.iter().chain(of_routers).chain(of_nodes))
    }

    /// Sends a report to the nodes whose last failure is longest ago.
    async fn send_to_nodes(&self, report: &RouterReport, failures: &mut Failures) {
        let view = &self.dispatch.table.view();
        failures.retain(|node, _| view.map.nodes().contains_key(node));
        let mut nodes: Vec<NodeId> = view.map.nodes().keys().copied().collect();
        nodes.sort_by_key(|node| failures.get(node).copied());
        nodes.truncate(COPIES);

        let calls = nodes.clone().into_iter().map(|node| async move {
            let mut client = self.client(view, node).ok()?;
            timeout(ROUTER_REPORT_TIMEOUT, client.report_router(report.clone())).await.ok()?.ok()
        });
        for (response, node) in task::join_all(calls).await.into_iter().zip(nodes) {
            if response.is_none() {
                failures.insert(node, Instant::now());
            }
        }
    }
}

/// The newest report of each router that has not shut down.
fn newest_reports(answers: &NodeAnswers) -> Vec<(&Router, &RouterReport)> {
    let reports = answers.values().flatten().flat_map(|status| &status.routers);
    let mut newest: Vec<_> = reports.filter_map(|report| Some((report.router.as_ref()?, report))).collect();
    newest.sort_by_key(|&(router, report)| (&router.address, &router.host, report.age_ms));
    newest.dedup_by_key(|&mut (router, _)| (&router.address, &router.host));
    newest.retain(|(_, report)| !report.is_last);
    newest
}

fn is_silent(report: &RouterReport) -> bool {
    report.age_ms > millis(ROUTER_SILENT_AFTER)
}

/// The problems that the other running routers have reported.
pub(super) fn problems_of_others(answers: &NodeAnswers, own: &Router) -> Vec<Problem> {
    let mut reports = newest_reports(answers);
    reports
        .retain(|(router, report)| !is_silent(report) && (&router.address, &router.host) != (&own.address, &own.host));
    reports.into_iter().flat_map(|(_, report)| report.problems.clone()).collect()
}

/// Combines the newest report of each router. The clients of a silent router do not count.
pub(super) fn merge(answers: &NodeAnswers) -> (Vec<Router>, Clients) {
    // A node that has restarted itself knows fewer crashes.
    let mut crashes = BTreeMap::new();
    let reports = answers.values().flatten().flat_map(|status| &status.routers);
    for router in reports.filter_map(|report| report.router.as_ref()) {
        let most = crashes.entry((&router.address, &router.host)).or_insert(0);
        *most = router.crashes.max(*most);
    }

    let mut routers = Vec::new();
    let mut clients: Vec<&Clients> = Vec::new();
    for (router, report) in newest_reports(answers) {
        let router = Router { crashes: crashes[&(&router.address, &router.host)], ..router.clone() };
        if is_silent(report) {
            routers.push(Router { silent_ms: Some(report.age_ms), requests_per_second: None, ..router });
        } else {
            routers.push(router);
            clients.extend(&report.clients);
        }
    }

    let tokens = busiest(clients.iter().flat_map(|clients| &clients.tokens));
    let addresses = busiest(clients.iter().flat_map(|clients| &clients.addresses));
    (routers, Clients { tokens, addresses })
}

/// Lists the answering router as running, even if no node has a recent report of it.
pub(super) fn add_own(routers: &mut Vec<Router>, own: &Router) {
    match routers.iter_mut().find(|router| router.address == own.address && router.host == own.host) {
        Some(router) => {
            // A report can predate a restart with other settings, and an older node drops the fields it does not know.
            let Router { requests_per_second, crashes, restorable_seconds, .. } = *router;
            *router = Router { requests_per_second, crashes, restorable_seconds, ..own.clone() };
        }
        None => routers.push(own.clone()),
    }
}

/// Adds up the rates of each name, and returns the highest sums.
fn busiest<'a>(clients: impl Iterator<Item = &'a Client>) -> Vec<Client> {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for client in clients {
        let sum = sums.entry(&client.name).or_default();
        *sum = sum.saturating_add(client.requests_per_second);
    }
    let mut ranked = Vec::from_iter(sums);
    ranked.sort_by_key(|(_, sum)| Reverse(*sum));
    ranked.truncate(CLIENTS_MAX);
    ranked.into_iter().map(|(name, sum)| Client { name: name.to_owned(), requests_per_second: sum }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::internal::NodeStatusResponse;

    #[test]
    fn each_router_counts_once_and_only_a_crashed_one_is_silent() {
        let tokens = |requests_per_second| vec![Client { name: "shop".into(), requests_per_second }];
        let report = |host: &str, age_ms, is_last| RouterReport {
            router: Some(Router { host: host.into(), crashes: u32::from(age_ms == 60_000), ..Router::default() }),
            clients: Some(Clients { tokens: tokens(10), addresses: Vec::new() }),
            is_last,
            age_ms,
            started_ms: 0,
            problems: vec![Problem { what: host.into(), ..Problem::default() }],
            tls_peers: None,
        };
        let old = ["a", "crashed", "stopped"].map(|host| report(host, 60_000, false));
        let new = [report("a", 100, false), report("b", 100, false), report("stopped", 30_000, true)];
        let status =
            |routers: &[RouterReport]| Ok(NodeStatusResponse { routers: routers.to_vec(), ..Default::default() });

        let answers = [(NodeId(1), status(&old)), (NodeId(2), status(&new)), (NodeId(3), status(&new))].into();
        let (routers, clients) = merge(&answers);
        let states: Vec<_> = routers.iter().map(|router| (router.host.as_str(), router.silent_ms)).collect();
        assert_eq!(states, [("a", None), ("b", None), ("crashed", Some(60_000))]);
        assert_eq!(clients.tokens, tokens(20));
        assert_eq!(Vec::from_iter(routers.iter().map(|router| router.crashes)), [1, 0, 1]);

        let problems = problems_of_others(&answers, &routers[0]);
        assert_eq!(Vec::from_iter(problems.iter().map(|problem| &problem.what)), ["b"]);
    }
}
