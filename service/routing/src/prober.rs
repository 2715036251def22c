//! Probes the shard-nodes, and records the results in the [node table](super::node_table).
//!
//! The node's event loop answers a probe, so a paused node fails it, too. The prober has four occasions:
//!
//! | Occasion | Nodes | Result |
//! | --- | --- | --- |
//! | a **round**, once per second | all | distance, time, relays, writable groups, [contact](super::NodeContact) |
//! | a **check**, after 50 ms without a response | one that is suspected or has unanswered requests | suspicion |
//! | a refresh of the [`ClusterClock`] | all | distance and time |
//! | a [stopped group](super::stopped_groups) that a caller needs | its replicas | their writable groups |
//!
//! A slow request alone proves nothing, because it may wait for a disk. Requests that need a primary cause no checks.

use crate::node_table::{NodeHealth, SAMPLES_NEEDED};
use crate::relay_choice::ProbeResults;
use crate::timers::{CHECK_TIMEOUT, FIRST_PROBES_PAUSE, PROBE_ROUND, QUIET, REFRESH_TIMEOUT, STRAGGLER_TIMEOUT};
use crate::{Backends, ClusterClock, NodeClient, RoutingTable, RoutingView};
use fulcrum_api::task;
use fulcrum_api::wire::internal::{ProbeRequest, ProbeResponse};
use fulcrum_types::{Mono, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// Sends one probe.
pub(crate) async fn probe(
    mut client: NodeClient,
    time_limit: Duration,
) -> Result<Result<ProbeResponse, Status>, Elapsed> {
    timeout(time_limit, async { Ok(client.probe(ProbeRequest {}).await?.into_inner()) }).await
}

/// The prober of a process.
pub(crate) struct Prober {
    table: Arc<RoutingTable>,
    backends: Backends,
    /// A shard-node has no such clock. It then measures no distances either, so its choice of a replica stays fixed.
    clock: Option<Arc<ClusterClock>>,
}

impl Prober {
    /// Probes the nodes of `table`, forever.
    pub(crate) async fn run(table: Arc<RoutingTable>, backends: Backends, clock: Option<Arc<ClusterClock>>) {
        let prober = Arc::new(Self { table, backends, clock });
        tokio::join!(prober.run_rounds(), prober.run_checks(), prober.run_refreshes());
    }

    async fn run_rounds(&self) {
        let contact = self.backends.contact();
        let mut responses_before = 0;
        loop {
            let round_end = sleep(PROBE_ROUND);
            let view = self.table.view();

            // Under overload, probes can time out while requests still get responses.
            let responses = view.nodes.all().map(|node| node.responses()).sum();
            if responses > responses_before {
                contact.confirm();
            }
            responses_before = responses;
            contact.begin_round();
            // A new cluster has no node to reach, but its routers must serve the operator.
            if view.map.nodes().is_empty() {
                contact.confirm();
            }

            let reachable = view.nodes.all().filter(|node| node.relay_choice.lock().answers_directly());
            let reachable: Vec<_> = reachable.map(|node| node.id).collect();
            let reports = task::join_all(view.nodes.all().map(|node| self.probe_paths(&view, node, &reachable))).await;
            contact.report_loads(reports.iter().flatten());
            round_end.await;
        }
    }

    /// Chooses the path to a node, and returns its direct response. It probes all paths at the same time, so that a
    /// stall of the node fails all of them.
    async fn probe_paths(&self, view: &RoutingView, node: &NodeHealth, reachable: &[NodeId]) -> Option<ProbeResponse> {
        let before = node.relay_choice.lock().relay();
        let candidates = node.relay_choice.lock().candidates(reachable);
        let mut probes = FuturesUnordered::new();
        for relay in candidates.into_iter().map(Some).chain([None]) {
            let Ok(route) = self.backends.route(view, relay.unwrap_or(node.id)) else { continue };
            let client = if relay.is_some() { route.relaying_client(node.id) } else { route.direct_client() };
            probes.push(async move {
                // Only the path that requests take shows the node's health and distance.
                let measured = (relay == before).then_some(node);
                (relay, self.measure(measured, client, PROBE_ROUND).await)
            });
        }

        let mut direct = None;
        let mut relays = Vec::new();
        while let Some((relay, response)) = probes.next().await {
            match relay {
                None => direct = response,
                Some(relay) => relays.extend(response.map(|_| relay)),
            }
        }

        let mut choice = node.relay_choice.lock();
        choice.record(&ProbeResults { direct: direct.is_some(), relays });
        match choice.relay() {
            relay if relay == before => {}
            Some(relay) => tracing::warn!(
                node = %node.id, %relay, "cannot reach a node directly; using a relay; check the network"
            ),
            None => tracing::info!(node = %node.id, "a node is directly reachable again"),
        }
        let relay = choice.relay().and_then(|relay| Some((relay, view.map.address(relay)?.to_owned())));
        if *node.relay.borrow() != relay {
            node.relay.send_replace(relay);
        }
        direct
    }

    /// Keeps a task for each row of the table, so that a slow node delays no other.
    async fn run_checks(self: &Arc<Self>) {
        let mut changes = self.table.changes();
        let mut tasks: BTreeMap<NodeId, (Arc<NodeHealth>, AbortOnDropHandle<()>)> = BTreeMap::new();
        loop {
            let nodes = self.table.view().nodes.clone();
            tasks.retain(|id, (node, _)| nodes.get(*id).is_some_and(|current| Arc::ptr_eq(current, node)));
            for node in nodes.all() {
                let task = || AbortOnDropHandle::new(task::spawn(self.clone().watch(node.clone())));
                tasks.entry(node.id).or_insert_with(|| (node.clone(), task()));
            }
            changes.changed().await.expect("the table holds the sender");
        }
    }

    /// Measures the distance of a new node quickly, and checks the node on request.
    async fn watch(self: Arc<Self>, node: Arc<NodeHealth>) {
        let first_probes = async {
            for _ in 0..SAMPLES_NEEDED {
                if self.clock.is_none() || !self.measure_current_path(&node, REFRESH_TIMEOUT).await {
                    return;
                }
                sleep(FIRST_PROBES_PAUSE).await;
            }
        };
        let checks = async {
            loop {
                node.check.notified().await;
                self.check(&node).await;
            }
        };
        let refreshes = async {
            loop {
                node.writable.refresh.notified().await;
                self.measure_current_path(&node, PROBE_ROUND).await;
                sleep(QUIET).await;
            }
        };
        tokio::join!(first_probes, checks, refreshes);
    }

    async fn check(&self, node: &NodeHealth) {
        // Ordinary responses usually make a probe unnecessary.
        let responses_before = node.responses();
        let is_silent = || node.responses() == responses_before;
        sleep(QUIET).await;
        if !is_silent() || !(node.is_suspected() || self.backends.has_unanswered(node.id)) {
            return;
        }

        // This probe measures no distance, because the node is probably busy.
        let Ok(client) = self.backends.client(&self.table.view(), node.id) else { return };
        if let Ok(Ok(_)) = probe(client, CHECK_TIMEOUT + node.shortest_sample()).await {
            node.responded();
        } else if is_silent() {
            if !node.is_suspected() {
                node.count_silence();
            }
            node.suspect();
            node.silence.notify_waiters();
        }
    }

    /// Probes all nodes whenever the clock asks for it. A refresh ends soon after a majority has answered.
    async fn run_refreshes(self: &Arc<Self>) {
        let Some(clock) = &self.clock else { return };
        loop {
            clock.refresh_requested.notified().await;
            let mut answers = FuturesUnordered::new();
            for node in self.table.view().nodes.all() {
                let prober = self.clone();
                let node = node.clone();
                answers.push(task::spawn(async move { prober.measure_current_path(&node, REFRESH_TIMEOUT).await }));
            }

            let mut missing = answers.len() / 2 + 1;
            let mut time_limit = REFRESH_TIMEOUT;
            while let Ok(Some(answer)) = timeout(time_limit, answers.next()).await {
                missing = missing.saturating_sub(usize::from(matches!(answer, Ok(true))));
                if missing == 0 {
                    time_limit = STRAGGLER_TIMEOUT;
                }
            }
            clock.refresh_finished.notify_waiters();
        }
    }

    /// Returns whether the node has answered.
    async fn measure_current_path(&self, node: &NodeHealth, time_limit: Duration) -> bool {
        let Ok(client) = self.backends.client(&self.table.view(), node.id) else { return false };
        self.measure(Some(node), client, time_limit).await.is_some()
    }

    /// Sends a probe, and records its response in the row `node`.
    async fn measure(
        &self,
        node: Option<&NodeHealth>,
        client: NodeClient,
        time_limit: Duration,
    ) -> Option<ProbeResponse> {
        let sent_at = Instant::now();
        let responses_before = node.map(NodeHealth::responses);
        let Ok(Ok(mut response)) = probe(client, time_limit).await else {
            if let Some(node) = node {
                node.writable.record_failure(responses_before == Some(node.responses()));
            }
            return None;
        };
        self.backends.contact().confirm();

        if let Some(node) = node {
            node.writable.record(std::mem::take(&mut response.writable_groups));
            node.responded();
            node.end_flapping_if_due();
            node.set_disk_full(response.is_disk_full);
            if let Some(clock) = &self.clock {
                let round_trip = sent_at.elapsed();
                node.record_round_trip(round_trip);
                node.clock.lock().record(sent_at, round_trip, Mono(response.clock_ns));
                clock.record(node.id, response.oldest_ms, response.newest_ms);
            }
        }
        Some(response)
    }
}

#[cfg(test)]
mod tests;
