//! Placement service: decides which nodes hold and lead each group. It is active on one node at a time.
//!
//! The active node reads the metadata store, steps the placement core and applies the changes that the core returns.
//! The active node holds a leader key that expires with its node lease. Every change is conditional on that key, so a
//! node that lost the key without noticing cannot change anything. The other nodes only check that an active node
//! exists.
//!
//! Placement never touches a replica directly. All nodes receive the changes through their watch of the metadata store.
//! The service requests transfers of the primary role in the same way as an operator. For balancing, it asks the nodes
//! for the sizes and request rates of their replicas.

use crate::telemetry::metrics::PlacementMetrics;
use fulcrum_api::wire::internal::{HandOverRequest, NodeStatusRequest, NodeStatusResponse};
use fulcrum_cluster::placement::{ClusterState, Effect, Measurements, Placement, RebuildBlocked, assess};
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_metadata::{Leader, NodeLease, PlacementView, Replacement};
use fulcrum_os::Clock;
use fulcrum_server::routing::{Backends, RoutingTable};
use fulcrum_types::{GroupId, Mono, NodeId};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for a primary to confirm that it has started to transfer its role.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many consecutive failed placement checks, the placement core restarts its measurement of how long each
/// node has been without a lease.
const LOOKS_MISSED: u32 = 5;
/// Number of times that the service asks the nodes for their status within `rebalance_after`.
const SURVEYS_PER_PERIOD: u32 = 6;
/// Timeout for a node to report its status.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The last status of each live node.
#[derive(Default)]
struct Survey {
    last: Option<Mono>,
    reports: BTreeMap<NodeId, NodeStatusResponse>,
}

impl Survey {
    fn measurements(&self) -> Measurements {
        let mut measured = Measurements::default();
        for (node, report) in &self.reports {
            let disk = report.node.as_ref().and_then(|node| node.disk);
            measured.free_bytes.extend(disk.map(|disk| (*node, disk.free_bytes)));
            for group in &report.groups {
                let usage = measured.groups.entry(GroupId(group.id)).or_default();
                usage.bytes = usage.bytes.max(group.data().bytes);
                usage.rate = usage.rate + group.traffic().total;
            }
        }
        measured
    }
}

/// Runs placement on this node.
pub(crate) struct Placer {
    pub(crate) node: NodeId,
    pub(crate) store: watch::Receiver<Option<ClusterStore>>,
    /// This node's lease in the metadata store, while it has one.
    pub(crate) lease: watch::Receiver<Option<NodeLease>>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) every: Duration,
    pub(crate) backends: Backends,
    pub(crate) deadline: Duration,
    pub(crate) metrics: PlacementMetrics,
}

impl Placer {
    /// Runs a placement check at regular intervals until the future is dropped.
    pub(crate) async fn run(mut self) {
        let backends = self.backends.clone();
        let gap_max = (self.every + self.deadline) * LOOKS_MISSED;
        let mut acting: Option<(Placement, Survey)> = None;
        loop {
            tokio::time::sleep(self.every).await;
            let (Some(store), Some(lease)) = (self.store.borrow().clone(), *self.lease.borrow_and_update()) else {
                acting = self.rest();
                continue;
            };
            match self.look(&store, lease).await {
                Ok(Some((leader, mut view))) => {
                    let (placement, survey) =
                        acting.get_or_insert_with(|| (Placement::new(gap_max), Survey::default()));
                    view.cluster_state.measured = survey.measurements();
                    self.act(&store, &backends, placement, leader, &view).await;
                    self.survey(survey, &view.cluster_state).await;
                    if let Ok(Some(space)) = self.within(store.space()).await {
                        self.metrics.measured_store(space);
                    }
                }
                Ok(None) => acting = self.rest(),
                // Skip this check, because placement cannot act without the cluster state. The placement core needs no
                // reset: it detects a long gap between successful reads itself.
                Err(error) => {
                    tracing::debug!(%error, "cannot read the cluster state; placement pauses until the next check")
                }
            }
        }
    }

    /// Deactivates placement on this node, because another node is active or this node has no lease.
    fn rest(&self) -> Option<(Placement, Survey)> {
        self.metrics.rest();
        None
    }

    /// Returns the cluster state if placement is active on this node. Tries to become the active node if there is none.
    async fn look(
        &self,
        store: &ClusterStore,
        lease: NodeLease,
    ) -> Result<Option<(Leader, PlacementView)>, StoreError> {
        match self.within(store.placement_leader()).await? {
            Some(leader) if leader.node != self.node => return Ok(None),
            Some(_) => {}
            None => self.within(store.lead_placement(self.node, lease)).await?,
        }
        let view = self.within(store.placement_view()).await?;
        let leader = view.leader.filter(|leader| leader.node == self.node);
        Ok(leader.map(|leader| (leader, view)))
    }

    /// Asks the live nodes for their status, if that is due. Keeps the last report of a node that does not answer.
    async fn survey(&self, survey: &mut Survey, cluster_state: &ClusterState) {
        let (now, settings) = (self.clock.now().mono, &cluster_state.settings);
        let interval = settings.rebalance_after / SURVEYS_PER_PERIOD;
        if !settings.relocates() || survey.last.is_some_and(|last| now.since(last) < interval) {
            return;
        }
        survey.last = Some(now);
        survey.reports.retain(|node, _| cluster_state.is_alive(*node));
        let alive = cluster_state.nodes.keys().filter(|node| cluster_state.is_alive(**node));
        let reports = futures::future::join_all(alive.map(|node| self.status_of(*node))).await;
        survey.reports.extend(reports.into_iter().flatten());
    }

    async fn status_of(&self, node: NodeId) -> Option<(NodeId, NodeStatusResponse)> {
        let mut client = self.backends.client(node, self.table.view().map.address(node)?).ok()?;
        let response = tokio::time::timeout(SURVEY_TIMEOUT, client.node_status(NodeStatusRequest {})).await;
        Some((node, response.ok()?.ok()?.into_inner()))
    }

    async fn within<T>(&self, call: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        let answered = tokio::time::timeout(self.deadline, call).await;
        answered
            .unwrap_or_else(|_| Err(StoreError::Unknown(format!("no answer within {} ms", self.deadline.as_millis()))))
    }

    async fn act(
        &self,
        store: &ClusterStore,
        backends: &Backends,
        placement: &mut Placement,
        leader: Leader,
        view: &PlacementView,
    ) {
        let before = placement.rebuild_blocked().cloned();
        let mut effects = Vec::new();
        placement.step(self.clock.now().mono, &view.cluster_state, &mut effects);
        self.metrics.looked(&assess(&view.cluster_state), placement);
        for rebuild in placement.rebuilt() {
            tracing::info!(group = %rebuild.group, node = %rebuild.node, "a rebuilt replica joined the in-sync set");
        }
        if let Some(blocked) = placement.rebuild_blocked().filter(|blocked| Some(*blocked) != before.as_ref()) {
            log_blocked(blocked);
        }
        for effect in effects {
            self.run_effect(store, backends, leader, effect).await;
        }
    }

    /// Applies one change. A failure needs no retry here, because the next check finds that the change is still needed.
    async fn run_effect(&self, store: &ClusterStore, backends: &Backends, leader: Leader, effect: Effect) {
        match effect {
            Effect::Place { group, expected, placed, replicas, reason } => {
                tracing::info!(%group, change = reason.name(), ?replicas, "changing the replicas of a group");
                let change = Replacement { group, expected, placed, replicas };
                match self.within(store.replace_replicas(leader, &change)).await {
                    Ok(true) => self.metrics.changed(reason.name()),
                    Ok(false) => tracing::debug!(%group, "skipped a replica change: the group changed concurrently"),
                    Err(error) => {
                        tracing::warn!(%group, %error, "cannot change the replicas of a group; the next check retries")
                    }
                }
            }
            Effect::HandOver { group, from, to } => {
                tracing::info!(%group, %from, %to, "requesting a transfer of the primary role");
                match self.ask_for_hand_over(backends, group, from, to).await {
                    Ok(()) => self.metrics.changed("hand_over"),
                    Err(reason) => {
                        tracing::warn!(%group, %from, %reason, "primary transfer not confirmed; retrying at the next check")
                    }
                }
            }
        }
    }

    async fn ask_for_hand_over(
        &self,
        backends: &Backends,
        group: GroupId,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), String> {
        let view = self.table.view();
        let address = view.map.address(from).ok_or("the primary's node is not in the cluster map")?;
        let mut client = backends.client(from, address).map_err(|failure| format!("{failure:?}"))?;
        let mut order = tonic::Request::new(HandOverRequest { group: group.0, to: to.0 });
        order.set_timeout(HAND_OVER_TIMEOUT);
        let response = tokio::time::timeout(HAND_OVER_TIMEOUT, client.hand_over(order)).await;
        let response = response.map_err(|_| format!("no answer within {} s", HAND_OVER_TIMEOUT.as_secs()))?;
        response.map(drop).map_err(|status| status.message().to_owned())
    }
}

fn log_blocked(blocked: &RebuildBlocked) {
    match blocked {
        RebuildBlocked::TooManyGone { gone, of } => {
            tracing::warn!(
                gone,
                of,
                "rebuilds paused: at least half of the machines are down; restart them, start new nodes, or give \
                 them up with `fulcrum node drain`"
            );
        }
        RebuildBlocked::NoRoom { groups } => {
            let groups: Vec<String> = groups.iter().map(GroupId::to_string).collect();
            tracing::warn!(
                groups = groups.join(" "),
                "cannot rebuild under-replicated groups because no live node can take another replica; add nodes on \
                 other machines"
            );
        }
        RebuildBlocked::OnlyCopies { nodes } => {
            let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
            tracing::warn!(
                nodes = nodes.join(" "),
                "cannot rebuild leaderless groups because nodes that are down may have the only copies of acknowledged \
                 writes; start or reconnect the nodes, or give up those writes with `fulcrum node drain`"
            );
        }
    }
}
