//! Gathers the input of an advice.
//!
//! Every 2 s, each router with traffic sends its [usage](crate::usage) to up to 3 nodes in different zones. A router
//! that is asked for advice reads these reports. It also has up to 3 nodes per zone measure their disks and their round
//! trips. The number of calls does not grow with the number of nodes, and nothing needs the metadata store.

use super::methods::reserve_reports;
use super::{AdminService, node_request, visible};
use crate::usage::{Setting, layout_of};
use fulcrum_advice::{Advice, ByZone, Clients, Disk, Observations, advise, empty_nodes};
use fulcrum_api::task;
use fulcrum_api::wire::internal::{MeasureRequest, MeasureResponse, ReportUsageRequest};
use fulcrum_api::wire::v1::AdviseRequest;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_os::entropy::random_u64;
use fulcrum_routing::RoutingView;
use fulcrum_server::auth::Caller;
use fulcrum_types::{KeyspaceId, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tonic::Status;

const REPORT_EVERY: Duration = Duration::from_secs(2);
/// A router counts as silent if its last report is older.
const SILENT_AFTER_MS: u64 = 8000;
/// Number of nodes that receive each report.
const REPORT_COPIES: usize = 3;
const MEASURED_NODES_PER_ZONE: usize = 3;

/// What one router reports about one keyspace.
#[derive(Serialize, Deserialize)]
struct UsageReport {
    zone: String,
    setting: Setting,
    clients: Clients,
}

impl AdminService {
    /// Reports the usage of this router, forever. `zone` and `local_reads` are its settings.
    pub(crate) async fn report_usage(self, zone: Option<String>, local_reads: bool) {
        let router = random_u64();
        let usage = self.dispatch.metrics.usage();
        let mut was_idle = true;
        loop {
            tokio::time::sleep(REPORT_EVERY).await;
            let view = self.dispatch.table.view();

            // One empty report withdraws the last one. A single zone gets no advice.
            let active = usage.expire(&view.map);
            let stays_idle = std::mem::replace(&mut was_idle, active.is_empty()) && active.is_empty();
            let holders = report_holders(&view.map);
            if stays_idle || holders.len() < 2 {
                continue;
            }
            let keyspaces = self.reports(&view, zone.as_deref(), local_reads, active).await;
            let report = ReportUsageRequest { router, keyspaces };
            task::join_all(holders.into_iter().map(|node| self.send_report(&view, node, report.clone()))).await;
        }
    }

    /// Encodes the reports of the `active` keyspaces. A router without a zone names the nearest one.
    async fn reports(
        &self,
        view: &RoutingView,
        zone: Option<&str>,
        local_reads: bool,
        active: BTreeSet<KeyspaceId>,
    ) -> HashMap<u64, String> {
        let mut round_trips_ms = ByZone::new();
        for node in view.map.nodes().keys() {
            if let Some((zone, time)) = view.map.zone(*node).zip(view.round_trip(*node)) {
                keep_shortest(&mut round_trips_ms, zone, time.as_secs_f64() * 1e3);
            }
        }
        let nearest = round_trips_ms.iter().min_by(|one, other| one.1.total_cmp(other.1));
        let zone = match zone.filter(|zone| !zone.is_empty()) {
            Some(zone) => zone.to_owned(),
            None => nearest.map(|(zone, _)| format!("near {zone}")).unwrap_or_default(),
        };

        let mut reports = HashMap::new();
        for id in active {
            let Some((setting, clients)) = self.dispatch.metrics.usage().summary(view, id, local_reads) else {
                continue;
            };
            let clients = Clients { round_trips_ms: round_trips_ms.clone(), ..clients };
            reports.insert(id.0, json!(UsageReport { zone: zone.clone(), setting, clients }).to_string());
            tokio::task::yield_now().await;
        }
        reports
    }

    async fn send_report(&self, view: &RoutingView, node: NodeId, report: ReportUsageRequest) {
        let Ok(mut client) = self.client(view, node) else { return };
        if let Err(error) = client.report_usage(node_request(report)).await {
            tracing::debug!(%node, %error, "cannot report the usage of keyspaces; retrying");
        }
    }

    /// Returns the advice for a keyspace that the caller may read.
    pub(crate) async fn advice(&self, caller: &Caller, request: &AdviseRequest) -> Result<Advice, Status> {
        visible::require_read(caller, &request.keyspace)?;
        let (view, keyspace) = self.keyspace(&request.keyspace)?;
        let _reserved_memory = reserve_reports().await?;
        let observed = self.observe(&view, &keyspace).await;
        Ok(advise(&keyspace, &observed, request.within_us.map(|us| us as f64 / 1e3)))
    }

    /// Collects the measurements of a keyspace. The warnings name the nodes and routers that are silent.
    async fn observe(&self, view: &RoutingView, keyspace: &Keyspace) -> Observations {
        let measured = measured_nodes(&view.map, keyspace);
        let asked: BTreeSet<_> = measured.iter().copied().chain(report_holders(&view.map)).collect();
        let responses =
            task::join_all(asked.iter().map(|node| self.measure_at(view, *node, keyspace.id, &measured))).await;

        let mut observed = Observations { nodes: empty_nodes(&view.map), ..Observations::default() };
        let mut answers = BTreeMap::new();
        for (node, response) in asked.into_iter().zip(responses) {
            match response {
                Some(response) => _ = answers.insert(node, response),
                None => {
                    observed.warnings.push(format!("Node {node} did not respond, so its measurements are missing."))
                }
            }
        }

        add_layouts(&mut observed, view, keyspace);
        add_clients(&mut observed, keyspace, &answers);
        let others = observed.calls().filter_map(|call| view.map.keyspace(call.other_keyspace?));
        observed.other_keyspaces = others.map(|other| (other.id, other.options.clone())).collect();
        answers.retain(|node, _| measured.contains(node));
        add_nodes(&mut observed, &view.map, &answers);
        observed
    }

    async fn measure_at(
        &self,
        view: &RoutingView,
        node: NodeId,
        keyspace: KeyspaceId,
        measured: &[NodeId],
    ) -> Option<MeasureResponse> {
        let peers = measured.iter().filter(|peer| **peer != node).map(|peer| peer.0).collect();
        let request = node_request(MeasureRequest { keyspace: keyspace.0, peers });
        Some(self.client(view, node).ok()?.measure(request).await.ok()?.into_inner())
    }
}

fn nodes_by_zone(map: &ClusterMap) -> BTreeMap<&str, Vec<NodeId>> {
    let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, info) in map.nodes() {
        if let Some(zone) = info.zone.as_deref() {
            zones.entry(zone).or_default().push(*node);
        }
    }
    zones
}

/// The nodes that keep the reports of all routers.
fn report_holders(map: &ClusterMap) -> Vec<NodeId> {
    nodes_by_zone(map).values().map(|nodes| nodes[0]).take(REPORT_COPIES).collect()
}

/// The nodes that stand for their zones. If a zone has replicas of the keyspace, only their nodes count.
fn measured_nodes(map: &ClusterMap, keyspace: &Keyspace) -> Vec<NodeId> {
    let hosts: BTreeSet<_> = map.groups_of(keyspace.id).flat_map(|group| map.replicas(group)).collect();
    let mut measured = Vec::new();
    for mut nodes in nodes_by_zone(map).into_values() {
        if nodes.iter().any(|node| hosts.contains(node)) {
            nodes.retain(|node| hosts.contains(node));
        }
        measured.extend(nodes.into_iter().take(MEASURED_NODES_PER_ZONE));
    }
    measured
}

fn add_layouts(observed: &mut Observations, view: &RoutingView, keyspace: &Keyspace) {
    for layout in view.map.groups_of(keyspace.id).filter_map(|group| layout_of(view, group)) {
        *observed.layouts.entry(layout).or_default() += 1;
    }

    if let Some(zone) = &keyspace.options.primary_zone
        && observed.layouts.keys().any(|layout| layout.0.first() != Some(zone))
    {
        observed.warnings.push(format!("Some primaries are outside zone {zone}, which affects the measured times."));
    }
}

/// Adds the newest report of each router.
fn add_clients(observed: &mut Observations, keyspace: &Keyspace, answers: &BTreeMap<NodeId, MeasureResponse>) {
    let mut newest: Vec<_> = answers.values().flat_map(|answer| &answer.usage).collect();
    newest.sort_by_key(|usage| (usage.router, usage.age_ms));
    newest.dedup_by_key(|usage| usage.router);

    for usage in newest {
        let Ok(UsageReport { zone, setting, clients }) = serde_json::from_str(&usage.report) else {
            observed.warnings.push("The report of a router is unreadable, so its traffic is missing.".to_owned());
            continue;
        };
        if usage.age_ms > SILENT_AFTER_MS {
            let seconds = usage.age_ms / 1000;
            observed.warnings.push(format!("A router in {zone} has not reported its traffic for {seconds} s."));
        }
        if setting.applies_to(keyspace) {
            observed.clients.entry(zone).or_default().add(clients);
        }
    }
}

/// Adds the shortest round trips and the median disk of each zone.
fn add_nodes(observed: &mut Observations, map: &ClusterMap, answers: &BTreeMap<NodeId, MeasureResponse>) {
    for (zone, nodes) in nodes_by_zone(map) {
        let round_trips = observed.round_trips_ms.entry(zone.to_owned()).or_default();
        let mut disks = Vec::new();
        for answer in nodes.iter().filter_map(|node| answers.get(node)) {
            disks.extend(answer.fsync_ms.map(|fsync_ms| Disk { fsync_ms, utilization: answer.disk_utilization }));
            for (peer, ms) in &answer.round_trips_ms {
                keep_shortest(round_trips, map.zone(NodeId(*peer)).unwrap_or_default(), *ms);
            }
        }

        disks.sort_by(|one, other| one.fsync_ms.total_cmp(&other.fsync_ms));
        observed.disks.extend(disks.get(disks.len() / 2).map(|disk| (zone.to_owned(), *disk)));
    }
}

fn keep_shortest(times: &mut ByZone<f64>, zone: &str, ms: f64) {
    let shortest = times.entry(zone.to_owned()).or_insert(ms);
    *shortest = shortest.min(ms);
}
