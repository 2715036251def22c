//! Placement service: decides which nodes hold and lead each group. It is active on one node at a time.
//!
//! The active node reads the metadata store, steps the placement core and applies the changes that the core returns.
//! The active node holds a leader key that expires with its node lease. Every change is conditional on that key, so a
//! node that lost the key without noticing cannot change anything. The other nodes only check that an active node
//! exists.
//!
//! Placement never touches a replica directly. All nodes receive the changes through their watch of the metadata store.
//! The service requests transfers of the primary role in the same way as an operator. It asks the nodes for their disk
//! space, and for the sizes and request rates of their replicas.
//!
//! The active node also looks for isolated nodes (`exclusions`). It gives up the leader key if it is isolated itself.

mod exclusions;

use super::with_deadline;
use crate::telemetry::metrics::PlacementMetrics;
use crate::telemetry::spaced;
use crate::timers::{CONNECTION_CHECKS_PER_LEASE, STORE_DEADLINE};
use exclusions::{Addresses, Exclusions};
use fulcrum_api::error::Unreachable;
use fulcrum_api::task;
use fulcrum_api::wire::internal::{HandOverRequest, NodeStatusRequest, NodeStatusResponse};
use fulcrum_metadata::{ClusterStore, StoreError, measurements};
use fulcrum_metadata::{Leader, NodeLease, PlacementView, Replacement, SplitEnd};
use fulcrum_os::Clock;
use fulcrum_placement::{ClusterState, Effect, Placement, RebuildBlocked, SplitProposal, assess};
use fulcrum_routing::timers::ISOLATION_TIMEOUT;
use fulcrum_routing::{Backends, RoutingTable, isolated_nodes};
use fulcrum_types::{GroupId, KeyspaceId, Mono, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Placement checks the cluster this many times per node lease, and at least once per [`CHECK_INTERVAL_MAX`].
const CHECKS_PER_LEASE: u32 = 10;
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The longest interval between two checks while splits are in progress.
const SPLIT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The same for two surveys. Each split doubles the records that the last survey has missed.
const SPLIT_SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a primary to confirm that it has started to transfer its role.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many consecutive failed placement checks, the placement core restarts its measurement of how long each
/// node has been without a lease.
const MISSED_CHECKS_MAX: u32 = 5;
/// Timeout for a node to report its status.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The last status of each live node.
#[derive(Default)]
struct Survey {
    asked_at: Option<Mono>,
    /// The number of groups at that time.
    groups: usize,
    reports: BTreeMap<NodeId, NodeStatusResponse>,
    /// The keyspaces with a scale in progress at the last check.
    scaling: BTreeSet<KeyspaceId>,
}

impl Survey {
    /// Returns whether all nodes must report now. A new scale must not rely on earlier reports.
    fn begin_if_due(&mut self, now: Mono, cluster_state: &ClusterState) -> bool {
        let scaling = cluster_state.keyspaces.iter().filter(|(_, keyspace)| keyspace.target_groups.is_some());
        let earlier = std::mem::replace(&mut self.scaling, scaling.map(|(id, _)| *id).collect());
        let has_new_scale = !self.scaling.is_subset(&earlier);

        let mut interval = cluster_state.settings.survey_interval();
        if cluster_state.groups.len() > self.groups {
            interval = interval.min(SPLIT_SURVEY_INTERVAL);
        }
        let is_due = has_new_scale || self.asked_at.is_none_or(|asked_at| now.since(asked_at) >= interval);
        if is_due {
            self.asked_at = Some(now);
            self.groups = cluster_state.groups.len();
        }
        is_due
    }
}

/// The state of placement while it is active on this node.
struct ActivePlacement {
    core: Placement,
    survey: Survey,
}

/// What decides whether this node may run placement.
#[derive(Default)]
struct Candidacy {
    exclusions: Exclusions,
    /// The last check has found this node isolated. It must pass one before it takes the leader key again, because each
    /// attempt adds to the history of the store.
    is_excluded: bool,
}

/// Runs placement on this node.
pub(crate) struct Placer {
    pub(crate) node: NodeId,
    pub(crate) store: watch::Receiver<Option<ClusterStore>>,
    /// This node's lease in the metadata store, while it has one.
    pub(crate) lease: watch::Receiver<Option<NodeLease>>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) lease_duration: Duration,
    pub(crate) backends: Backends,
    pub(crate) metrics: PlacementMetrics,
}

impl Placer {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(self.place(), self.count_store_members());
    }

    /// Exports the members of the store once per lease. A silent member delays this by 2 s, so no check waits for it.
    async fn count_store_members(&self) {
        loop {
            tokio::time::sleep(self.lease_duration).await;
            let store = self.store.borrow().clone();
            if let Some(store) = store.filter(|_| self.metrics.is_active()) {
                self.metrics.set_store_members(&store.voters().await);
            }
        }
    }

    /// Runs a placement check at regular intervals.
    async fn place(&self) {
        // Placement forgets its measurements of absent nodes if its checks are further apart than `gap_max`.
        let interval = (self.lease_duration / CHECKS_PER_LEASE).min(CHECK_INTERVAL_MAX);
        let gap_max = (interval + STORE_DEADLINE) * MISSED_CHECKS_MAX;
        let mut active: Option<ActivePlacement> = None;
        let mut candidacy = Candidacy::default();
        loop {
            let is_splitting = active.as_ref().is_some_and(|active| active.core.is_splitting());
            tokio::time::sleep(if is_splitting { interval.min(SPLIT_CHECK_INTERVAL) } else { interval }).await;
            let Some(store) = self.store.borrow().clone() else { continue };

            // A node that becomes active starts with a new core, because an old one has missed the changes in between.
            match self.try_to_lead(&store, &mut candidacy).await {
                Ok(Some((leader, view))) => {
                    let active = active.get_or_insert_with(|| ActivePlacement {
                        core: Placement::new(gap_max),
                        survey: Survey::default(),
                    });
                    self.check(&store, active, leader, view).await;
                }
                Ok(None) => {
                    active = None;
                    self.metrics.reset();
                }
                // The core needs no reset: it detects a long gap between successful reads itself.
                Err(error) => {
                    tracing::debug!(%error, "cannot read the cluster state; placement pauses until the next check");
                }
            }
        }
    }

    /// Collects the measurements, and makes the changes that the cluster needs.
    async fn check(&self, store: &ClusterStore, active: &mut ActivePlacement, leader: Leader, mut view: PlacementView) {
        self.refresh_survey(&mut active.survey, &view.cluster_state).await;
        view.cluster_state.measured = measurements(&active.survey.reports);
        for effect in self.step(&mut active.core, &view.cluster_state) {
            self.run_effect(store, leader, effect).await;
        }

        // After a failure, the gauges keep their last values.
        if let Ok(Some(space)) = with_deadline(store.space()).await {
            self.metrics.set_store_space(space);
        }
    }

    /// Returns the cluster state if placement is active on this node. Tries to become the active node if there is none.
    async fn try_to_lead(
        &self,
        store: &ClusterStore,
        candidacy: &mut Candidacy,
    ) -> Result<Option<(Leader, PlacementView)>, StoreError> {
        let Some(lease) = *self.lease.borrow() else { return Ok(None) };
        match with_deadline(store.placement_leader()).await? {
            Some(leader) if leader.node != self.node => {
                candidacy.exclusions = Exclusions::default();
                return Ok(None);
            }
            None if !candidacy.is_excluded => with_deadline(store.lead_placement(self.node, lease)).await?,
            _ => {}
        }

        // Another node may have won the race.
        let mut view = with_deadline(store.placement_view()).await?;
        if view.leader.is_some_and(|leader| leader.node != self.node) {
            return Ok(None);
        }

        self.check_connections(&mut candidacy.exclusions, &view.cluster_state).await;
        candidacy.is_excluded = !candidacy.exclusions.may_lead(self.node, &view.cluster_state);
        let Some(leader) = view.leader else { return Ok(None) };
        if candidacy.is_excluded {
            tracing::warn!("leaving placement to another node, because this one seems isolated; see `fulcrum status`");
            return with_deadline(store.resign_placement(leader)).await.map(|()| None);
        }
        candidacy.exclusions.apply(&mut view.cluster_state);
        Ok(Some((leader, view)))
    }

    /// Looks for isolated nodes, if that is due.
    async fn check_connections(&self, exclusions: &mut Exclusions, cluster_state: &ClusterState) {
        let view = self.table.view();
        let live = view.map.nodes().iter().filter(|(node, _)| cluster_state.is_alive(**node));
        let live: Addresses = live.map(|(node, info)| (*node, info.address.clone())).collect();
        if !exclusions.is_due(self.clock.now().mono, self.lease_duration / CONNECTION_CHECKS_PER_LEASE, &live) {
            return;
        }

        let isolated = isolated_nodes(&self.backends, &view, &live.keys().copied().collect(), ISOLATION_TIMEOUT).await;
        for (node, reason) in isolated.iter().flatten().filter(|(node, _)| exclusions.is_news(**node)) {
            tracing::warn!(%node, reason, "a node is isolated from its peers; it gets no replicas and no primaries");
        }
        let has_passed = |node: &NodeId| isolated.as_ref().is_some_and(|isolated| !isolated.contains_key(node));
        exclusions.record(self.clock.now().mono, live, has_passed);
    }

    /// Asks the live nodes for their status, if that is due. Keeps the last report of a node that does not answer.
    async fn refresh_survey(&self, survey: &mut Survey, cluster_state: &ClusterState) {
        let is_due = survey.begin_if_due(self.clock.now().mono, cluster_state);

        // An unknown disk counts as unlimited, so each check asks such a node again.
        survey.reports.retain(|node, _| cluster_state.is_alive(*node));
        let is_unknown = |node: &NodeId| survey.reports.get(node).is_none_or(|report| report.disk.is_none());
        // The removal of a member depends on the present change history of all members.
        let oversized = cluster_state.groups.values().filter(|group| group.configuration.in_sync.len() > group.wanted);
        let replacing: BTreeSet<&NodeId> = oversized.flat_map(|group| &group.configuration.replicas).collect();
        let live = cluster_state.nodes.keys().filter(|node| cluster_state.is_alive(**node));
        let asked = live.filter(|node| is_due || is_unknown(node) || replacing.contains(node));
        let reports = task::join_all(asked.map(|node| self.status_of(*node))).await;
        survey.reports.extend(reports.into_iter().flatten());
    }

    /// Asks a node for its status. Returns `None` after any failure, because the next survey asks again.
    async fn status_of(&self, node: NodeId) -> Option<(NodeId, NodeStatusResponse)> {
        let mut client = self.backends.client(&self.table.view(), node).ok()?;
        let response = tokio::time::timeout(SURVEY_TIMEOUT, client.node_status(NodeStatusRequest {})).await;
        Some((node, response.ok()?.ok()?.into_inner()))
    }

    /// Steps the core, reports its state, and returns the changes that it wants.
    fn step(&self, core: &mut Placement, cluster_state: &ClusterState) -> Vec<Effect> {
        let blocked_before = core.rebuild_blocked().cloned();
        let mut effects = Vec::new();
        core.step(self.clock.now().mono, cluster_state, &mut effects);

        // Log a reason that blocks rebuilds only when it is new.
        self.metrics.record_check(&assess(cluster_state), core);
        for rebuild in core.rebuilt() {
            tracing::info!(group = %rebuild.group, node = %rebuild.node, "a rebuilt replica joined the in-sync set");
        }
        if let Some(blocked) = core.rebuild_blocked()
            && blocked_before.as_ref() != Some(blocked)
        {
            log_blocked(blocked);
        }
        effects
    }

    /// Applies one change. A failure needs no retry here, because the next check finds that the change is still needed.
    async fn run_effect(&self, store: &ClusterStore, leader: Leader, effect: Effect) {
        match effect {
            // The store applies the change only if the group is unchanged, and this node still leads placement.
            Effect::Place { group, expected, placed, replicas, reason } => {
                tracing::info!(
                    %group,
                    change = reason.name(),
                    replicas = spaced(&replicas),
                    "changing the replicas of a group"
                );
                let change = Replacement { group, expected, placed, replicas };
                match with_deadline(store.replace_replicas(leader, &change)).await {
                    Ok(true) => self.metrics.count_change(reason.name()),
                    Ok(false) => tracing::debug!(%group, "skipped a replica change: the group changed concurrently"),
                    Err(error) => {
                        tracing::warn!(%group, %error, "cannot change the replicas of a group; the next check retries")
                    }
                }
            }

            // The group's primary transfers its role itself.
            Effect::HandOver { group, from, to } => {
                tracing::info!(%group, %from, %to, "requesting a transfer of the primary role");
                match self.ask_for_hand_over(group, from, to).await {
                    Ok(()) => self.metrics.count_change("hand_over"),
                    Err(reason) => {
                        tracing::warn!(%group, %from, %reason, "primary transfer not confirmed; retrying at the next check")
                    }
                }
            }

            Effect::ForgetFormerNodes { keyspace, nodes } => {
                if let Err(error) = with_deadline(store.forget_former_nodes(leader, keyspace, &nodes)).await {
                    tracing::warn!(%keyspace, %error, "cannot record that nodes have deleted data; the next check retries");
                }
            }

            Effect::PlanSplits(proposals) => self.plan_splits(store, leader, &proposals).await,
            Effect::AbortSplit { parent, child } => {
                tracing::warn!(group = %parent, %child, "aborting a split that its replicas have not ended");
                let known = self.table.view().map.clone();
                let abort = [SplitEnd { parent, child, configuration: None }];
                if let Err(error) = with_deadline(store.end_splits(&known, &abort)).await {
                    tracing::warn!(group = %parent, %error, "cannot abort a split; the next check retries");
                }
            }
        }
    }

    async fn plan_splits(&self, store: &ClusterStore, leader: Leader, proposals: &[SplitProposal]) {
        match with_deadline(store.plan_splits(leader, proposals)).await {
            Ok(planned) => {
                for split in planned {
                    let reason: &str = split.reason.into();
                    tracing::info!(group = %split.parent, reason, "planned a split");
                    self.metrics.count_change("split");
                }
            }
            Err(error) => tracing::warn!(%error, "cannot plan splits; a later check retries"),
        }
    }

    /// Asks the primary on `from` to transfer its role.
    async fn ask_for_hand_over(&self, group: GroupId, from: NodeId, to: NodeId) -> Result<(), Unreachable> {
        let mut client = self.backends.client(&self.table.view(), from)?;

        let mut request = tonic::Request::new(HandOverRequest { group: group.0, to: to.0 });
        request.set_timeout(HAND_OVER_TIMEOUT);
        let response = tokio::time::timeout(HAND_OVER_TIMEOUT, client.hand_over(request)).await;
        let response =
            response.map_err(|_| Unreachable(format!("no answer within {} s", HAND_OVER_TIMEOUT.as_secs())))?;
        response.map(drop).map_err(Unreachable::from)
    }
}

/// Tells the operator why no rebuild can start, and what to do.
fn log_blocked(blocked: &RebuildBlocked) {
    match blocked {
        // So many failures suggest a partition or an outage, which rebuilds would not repair.
        RebuildBlocked::TooManyGone { gone, of } => {
            tracing::warn!(
                gone,
                of,
                "rebuilds paused: at least half of the machines are down; restart them, start new nodes, or give \
                 them up with `fulcrum node drain`"
            );
        }

        RebuildBlocked::NoRoom { groups } => {
            tracing::warn!(
                groups = spaced(groups),
                "cannot rebuild under-replicated groups because no live node can take another replica; add nodes on \
                 other machines in the zones of their keyspace, or free disk space"
            );
        }

        RebuildBlocked::OnlyCopies { nodes } => {
            tracing::warn!(
                nodes = spaced(nodes),
                "cannot rebuild leaderless groups because nodes that are down may have the only copies of acknowledged \
                 writes; start or reconnect the nodes, or give up those writes with `fulcrum node drain`"
            );
        }
    }
}
