//! Shows the state of placement to operators and changes its settings.
//!
//! The router makes no placement decisions: one shard-node at a time does that. The router computes the status from the
//! metadata store and its own probes. It therefore shows under-replicated groups even while no shard-node runs
//! placement.

use crate::admin::{AdminService, invalid, store_error};
use fulcrum_api::error::Unreachable;
use fulcrum_api::task;
use fulcrum_api::wire::NodeAnswers;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::status_response::{MetadataMember, Node, Placement, Process, placement};
use fulcrum_metadata::{PlacementView, Revision, StoreError, measurements};
use fulcrum_placement::{
    ClusterState, GroupEntry, KeyspaceEntry, Measurements, PlacementTimeouts, UnsuitableNodes, assess,
};
use fulcrum_routing::timers::ISOLATION_TIMEOUT;
use fulcrum_routing::{IsolatedNodes, RoutingView, isolated_nodes};
use fulcrum_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// Time limit for reading the metadata store. If it is exceeded, the status lacks the placement information.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The durations of a reserved stop. A relay of the metadata store grants no longer lease.
const RESERVATION_MS: RangeInclusive<u64> = 1000..=3_600_000;

impl AdminService {
    /// Reads the input of placement. Returns `None` if the metadata store does not answer.
    pub(crate) async fn placement_view(&self) -> Option<PlacementView> {
        tokio::time::timeout(STORE_TIMEOUT, self.store.placement_view()).await.ok()?.ok()
    }

    /// Returns the isolated ones among the nodes with a lease. Returns none if this router cannot tell.
    async fn isolated_among(&self, live: &BTreeSet<NodeId>, time_limit: Duration) -> IsolatedNodes {
        let view = self.dispatch.table.view();
        isolated_nodes(&self.dispatch.backends, &view, live, time_limit).await.unwrap_or_default()
    }

    /// Returns the isolated nodes of a cluster state.
    pub(super) async fn isolated_in(&self, cluster_state: &ClusterState) -> IsolatedNodes {
        let live = cluster_state.nodes.keys().copied().filter(|node| cluster_state.is_alive(*node));
        self.isolated_among(&live.collect(), ISOLATION_TIMEOUT).await
    }

    /// Checks the connections and disks of the nodes for new groups. Leaves time for the change itself.
    pub(super) async fn survey_before(&self, until: Instant) -> Result<UnsuitableNodes, StoreError> {
        let live = self.store.live_nodes().await?;
        let time_limit = ISOLATION_TIMEOUT.min(until.saturating_duration_since(Instant::now()) / 3);
        let view = self.dispatch.table.view();
        let (isolated, answers) =
            tokio::join!(self.isolated_among(&live, time_limit), self.node_statuses(&view, &live, time_limit));
        let dead = isolated.into_keys().collect();
        Ok(UnsuitableNodes { dead, measured: measurements_in(&answers), ..UnsuitableNodes::default() })
    }

    /// Asks these nodes for their status, all at once.
    async fn node_statuses(&self, view: &RoutingView, nodes: &BTreeSet<NodeId>, time_limit: Duration) -> NodeAnswers {
        let asked = nodes.iter().copied().map(|node| async move {
            let answer = tokio::time::timeout(time_limit, self.node_status(view, node)).await;
            (node, answer.unwrap_or_else(|elapsed| Err(Unreachable::new(elapsed))))
        });
        task::join_all(asked).await.into_iter().collect()
    }

    /// Returns the running routers and coordinators. Returns none if the metadata store does not answer.
    pub(crate) async fn processes(&self) -> Vec<Process> {
        let Ok(Ok(processes)) = tokio::time::timeout(STORE_TIMEOUT, self.store.processes()).await else {
            return Vec::new();
        };
        processes
            .into_iter()
            .map(|process| Process { name: process.name, release: Some(process.release.into()) })
            .collect()
    }

    /// Returns how full the metadata store is. Returns `None` if it has no quota or does not answer. Fails if it
    /// denies its size to this user.
    pub(crate) async fn metadata_space(&self) -> Result<Option<v1::DiskSpace>, StoreError> {
        match tokio::time::timeout(STORE_TIMEOUT, self.store.space()).await {
            Ok(Ok(Some(space))) => Ok(Some(v1::DiskSpace {
                free_bytes: space.quota_bytes.saturating_sub(space.used_bytes),
                size_bytes: space.quota_bytes,
            })),
            // A node can relay the call, and only the text of etcd's error survives that.
            Ok(Err(error)) if error.to_string().contains("permission denied") => Err(error),
            _ => Ok(None),
        }
    }

    /// Returns the voting members of the metadata store.
    pub(crate) async fn metadata_members(&self) -> Vec<MetadataMember> {
        let voters = self.store.voters().await.into_iter();
        voters
            .map(|voter| MetadataMember { name: voter.name, peer_url: voter.peer_url, reachable: voter.reachable })
            .collect()
    }

    /// Starts or cancels the drain of a node.
    pub(crate) async fn drain(&self, request: v1::DrainNodeRequest) -> Result<v1::DrainNodeResponse, Status> {
        let node = NodeId(request.node);
        let mut cluster = self.store.placement_view().await.map_err(store_error)?.cluster_state;
        let isolated = self.isolated_in(&cluster).await;
        mark_as_dead(&mut cluster, &isolated);

        // A dead node may always be drained, because its groups may have to drop it before they accept writes on fewer
        // nodes.
        if !request.abort && cluster.is_alive(node) {
            check_other_machines(&cluster, node)?;
        }

        self.store.set_drained(node, !request.abort).await.map_err(store_error)?;
        Ok(v1::DrainNodeResponse {})
    }

    /// Returns the reserved stops. The response has no version if the metadata store does not answer.
    pub(super) async fn reserved_stops(&self) -> v1::ReserveStopResponse {
        let Ok(Ok(reservations)) = tokio::time::timeout(STORE_TIMEOUT, self.store.stop_reservations()).await else {
            return v1::ReserveStopResponse::default();
        };
        let nodes = reservations.nodes.iter().map(|node| node.0).collect();
        v1::ReserveStopResponse { granted: false, nodes, version: Some(reservations.version.0) }
    }

    /// Reserves a stop, unless the caller has missed another reservation.
    pub(super) async fn reserve(&self, request: &v1::ReserveStopRequest) -> Result<v1::ReserveStopResponse, Status> {
        if !RESERVATION_MS.contains(&request.duration_ms) {
            return Err(invalid("no stop was reserved; choose a duration from 1 s to 1 hour"));
        }

        let nodes = request.nodes.iter().copied().map(NodeId).collect();
        let duration = Duration::from_millis(request.duration_ms);
        let granted =
            self.store.reserve_stop(&nodes, duration, Revision(request.version)).await.map_err(store_error)?;
        Ok(v1::ReserveStopResponse { granted, ..Default::default() })
    }

    /// Changes the settings that the request contains, and returns all settings in force.
    pub(crate) async fn update_settings(&self, request: v1::PlacementRequest) -> Result<v1::PlacementSettings, Status> {
        let mut settings = self.store.placement_settings().await.map_err(store_error)?;
        let before = settings.clone();

        let set = |time: &mut Duration, ms: Option<u64>| {
            if let Some(ms) = ms {
                *time = Duration::from_millis(ms);
            }
        };
        set(&mut settings.rebuild_after, request.rebuild_after_ms);
        set(&mut settings.rebalance_interval, request.rebalance_interval_ms);
        set(&mut settings.failover_cooldown, request.failover_cooldown_ms);
        set(&mut settings.rebalance_after, request.rebalance_after_ms);
        if let Some(rebuilds) = request.rebuilds {
            settings.rebuilds = rebuilds as usize;
        }
        settings.split_min_bytes = request.split_min_bytes.unwrap_or(settings.split_min_bytes);
        settings.split_max_bytes = request.split_max_bytes.unwrap_or(settings.split_max_bytes);
        settings.split_load = request.split_load.unwrap_or(settings.split_load);

        if settings != before {
            self.store.set_placement_settings(&settings).await.map_err(store_error)?;
        }
        Ok(settings_to_wire(&settings))
    }
}

/// Placement treats an isolated node as dead.
fn mark_as_dead(cluster: &mut ClusterState, isolated: &IsolatedNodes) {
    for (id, node) in &mut cluster.nodes {
        node.alive &= !isolated.contains_key(id);
    }
}

/// Fails if a keyspace that may use `node`, or still does, would have too few machines without it.
fn check_other_machines(cluster: &ClusterState, node: NodeId) -> Result<(), Status> {
    let affected = cluster.groups.values().filter(|group| group.involves(node) || !cluster.is_outside(group, node));
    let by_keyspace = BTreeMap::from_iter(affected.map(|group| (group.keyspace, group)));
    for (id, GroupEntry { zones, wanted, .. }) in by_keyspace {
        let others = cluster.machines(cluster.suitable_nodes_in(zones).filter(|other| *other != node));
        if others >= *wanted {
            continue;
        }

        let shortage = match cluster.keyspaces.get(&id) {
            Some(KeyspaceEntry { name, .. }) if !zones.is_any() => {
                format!("the zones {zones} of keyspace '{name}' have only {others}; start more nodes there")
            }
            _ => format!("the cluster has only {others}; start more nodes"),
        };
        return Err(invalid(format!(
            "{node} was not drained: its replicas need {wanted} other live nodes that are not draining, \
             on different machines, but {shortage}"
        )));
    }
    Ok(())
}

pub(crate) fn settings_to_wire(settings: &PlacementTimeouts) -> v1::PlacementSettings {
    v1::PlacementSettings {
        rebuild_after_ms: millis(settings.rebuild_after),
        rebuilds: count(settings.rebuilds),
        rebalance_interval_ms: millis(settings.rebalance_interval),
        failover_cooldown_ms: millis(settings.failover_cooldown),
        rebalance_after_ms: millis(settings.rebalance_after),
        split_min_bytes: settings.split_min_bytes,
        split_max_bytes: settings.split_max_bytes,
        split_load: settings.split_load,
    }
}

fn measurements_in(answers: &NodeAnswers) -> Measurements {
    measurements(answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().ok()?))))
}

/// Adds placement information to the nodes, and returns the cluster-wide placement status.
pub(crate) fn placement_status(
    mut view: PlacementView,
    isolated: &IsolatedNodes,
    answers: &NodeAnswers,
    nodes: &mut [Node],
) -> Placement {
    for node in nodes {
        let id = NodeId(node.id);
        node.leased = Some(view.cluster_state.is_alive(id));
        node.draining = view.cluster_state.is_draining(id);
        node.peer_problem = isolated.get(&id).cloned();
    }

    mark_as_dead(&mut view.cluster_state, isolated);
    view.cluster_state.measured = measurements_in(answers);
    placement_to_wire(&view.cluster_state, view.leader.map(|leader| leader.node.0))
}

/// Summarizes the cluster state. `acting` is the placement leader.
fn placement_to_wire(cluster_state: &ClusterState, acting: Option<u64>) -> Placement {
    let assessment = assess(cluster_state);
    let rebuilds =
        assessment.rebuilds.iter().map(|rebuild| placement::Rebuild { group: rebuild.group.0, node: rebuild.node.0 });
    let draining = assessment.draining.iter().map(|(node, left)| placement::Draining {
        node: node.0,
        replicas: count(left.replicas),
        primaries: count(left.primaries),
    });
    let without_leader = acting.is_none().then(|| "no shard-node runs placement".to_owned());
    let scales = assessment.scales.iter().map(|scale| placement::Scale {
        keyspace: scale.keyspace.clone(),
        groups: count(scale.groups),
        target_groups: count(scale.target_groups),
        waiting: scale.waiting.map(|obstacle| obstacle.to_string()).or_else(|| without_leader.clone()),
    });

    let moves = assessment.moves.iter().map(|status| placement::Move {
        keyspace: status.keyspace.clone(),
        zones: status.zones.to_string(),
        replicas: count(status.replicas),
        replicas_outside: count(status.replicas_outside),
        nodes_outside: status.nodes_outside.iter().map(|node| node.0).collect(),
        nodes_down: status
            .nodes_outside
            .iter()
            .filter(|node| !cluster_state.is_alive(**node))
            .map(|node| node.0)
            .collect(),
        shortage: status.shortage.map(|shortage| shortage.to_string()),
        waiting: status.obstacle.map(|obstacle| obstacle.to_string()).or_else(|| without_leader.clone()),
    });

    Placement {
        acting,
        moves: moves.collect(),
        scales: scales.collect(),
        splitting: assessment.splitting.iter().map(|group| group.0).collect(),
        under_replicated: assessment.under_replicated.iter().map(|group| group.0).collect(),
        rebuilds: rebuilds.collect(),
        narrow: assessment.narrow.iter().map(|group| group.0).collect(),
        sharing_machine: assessment.sharing_machine.iter().map(|group| group.0).collect(),
        overfull_nodes: assessment.disk_shortage.overfull_nodes.iter().map(|node| node.0).collect(),
        groups_without_room: assessment.disk_shortage.groups_without_room.iter().map(|group| group.0).collect(),
        zones: count(assessment.zones),
        wanted: count(assessment.wanted),
        draining: draining.collect(),
        outside_primary_zone: assessment.outside_primary_zone.iter().map(|group| group.0).collect(),
    }
}

fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}
