//! Converts the status of the node and its replicas to wire types. A router combines the reports of all nodes.

use super::ServiceContext;
use crate::runtime::inquiry::NodeHealth;
use crate::telemetry::failover_history::PastFailover;
use fulcrum_api::wire::internal;
use fulcrum_api::wire::types::{micros, millis};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::status_response::{DiskUse, Group, History, HotKey, Node, Replica};
use fulcrum_cluster::ClusterMap;
use fulcrum_node::{GroupStatus, HistoryStatus, NodeStatus};
use fulcrum_types::{GroupId, Mono, NodeId, Release, Role, Traffic};
use std::cmp::Reverse;
use std::time::Duration;

/// A normal seal is shorter. The alert `FulcrumSplitPausesLong` uses the same limit.
const SEAL_OVERDUE: Duration = Duration::from_millis(500);
const HOT_KEYS_MAX: usize = 256;

/// Assembles the whole report of a node. `map` must not be newer than the sizes in `groups`.
pub(super) fn status_to_wire(
    context: &ServiceContext,
    node: &NodeStatus,
    groups: &[GroupStatus],
    health: &NodeHealth,
    map: &ClusterMap,
) -> internal::NodeStatusResponse {
    let running = groups.iter().map(|group| Group {
        slots: map.keyspace(group.keyspace).map_or(0, |keyspace| keyspace.slots.set_of(group.group).len() as u32),
        ..group_to_wire(group, node.node, node.damaged.contains_key(&group.group))
    });
    let stopped = node.stopped.keys().map(|group| stopped_group_to_wire(*group, node.node));
    let failovers = health.failovers.iter().map(|failover| failover_to_wire(failover, node.node, health.now));
    let wall_ms = context.clock.now().wall_ms;

    internal::NodeStatusResponse {
        node: Some(Node {
            metadata_problem: context.metadata.as_ref().and_then(|metadata| metadata.connection_problem()),
            crashes: context.crashes.recent(wall_ms),
            certificate_expires_seconds: context.tls.as_ref().and_then(|tls| tls.expires()),
            tls_transition: context.tls.as_ref().map(|tls| tls.transition()).unwrap_or_default(),
            ..node_to_wire(node, groups, health)
        }),
        groups: running.chain(stopped).collect(),
        failovers: failovers.collect(),
        commit_waits: health.commit_waits.iter().map(|(peer, waits)| (peer.0, *waits)).collect(),
        largest_slot_bytes: groups.iter().map(|group| (group.group.0, group.largest_slot.with_overhead())).collect(),
        bookkeeping_bytes: health.bookkeeping_bytes.iter().map(|(group, bytes)| (group.0, *bytes)).collect(),
        disk: disk_to_wire(health),
        oldest_cuts: groups.iter().filter_map(|group| Some((group.group.0, group.oldest_cut?.0))).collect(),
        in_doubt_ms: groups.iter().map(|group| millis(group.transactions.oldest)).max().unwrap_or(0),
        routers: context.routers.list(wall_ms),
        hot_keys: hot_keys_to_wire(groups),
        tls_peers: context.tls.as_ref().map(|tls| tls.peers()),
        wall_ms,
        quota_used_bytes: node.quotas.iter().map(|(name, (used_bytes, _))| (name.clone(), *used_bytes)).collect(),
    }
}

fn hot_keys_to_wire(groups: &[GroupStatus]) -> Vec<HotKey> {
    let mut keys: Vec<_> = groups.iter().flat_map(|group| group.hot_keys.iter().map(move |hot| (group, hot))).collect();
    keys.sort_by_key(|(group, hot)| Reverse(group.traffic.of_slot(hot.slot).requests));
    let busiest = keys.into_iter().take(HOT_KEYS_MAX).map(|(group, hot)| HotKey {
        keyspace: group.name.clone(),
        slot: hot.slot.0.into(),
        key: hot.key.clone(),
        is_truncated: hot.is_truncated,
        requests_per_second: hot.requests,
    });
    busiest.collect()
}

fn disk_to_wire(health: &NodeHealth) -> Option<internal::node_status_response::Disk> {
    Some(internal::node_status_response::Disk {
        id: health.disk_id.clone()?,
        spare_bytes: health.spare_bytes,
        replica_bytes: health.replica_bytes.iter().map(|(group, bytes)| (group.0, *bytes)).collect(),
    })
}

fn node_to_wire(node: &NodeStatus, groups: &[GroupStatus], health: &NodeHealth) -> Node {
    Node {
        reachable: true,
        primaries: groups.iter().filter(|group| group.core.role == Role::Primary).count() as u32,
        replicas: (groups.len() + node.stopped.len()) as u32,
        map_version: node.map_version.0,
        disk: node.disk.map(|disk| v1::DiskSpace { free_bytes: disk.free, size_bytes: disk.size }),
        disk_use: Some(DiskUse {
            surplus_history_bytes: node.disk_use.surplus_history_bytes,
            reader_pin_bytes: node.disk_use.reader_pin_bytes,
            history_bytes: node.disk_use.history_bytes,
            backup_pin_bytes: node.disk_use.backup_pin_bytes,
            state_bytes: health.replica_bytes.values().sum(),
        }),
        disk_healthy: Some(health.disk_healthy),
        disk_full: node.is_disk_full,
        invalid_aborts: health.invalid_aborts,
        has_damaged_files: health.has_damaged_files,
        has_scrub_differences: health.has_scrub_differences,
        release: Some(Release::current().into()),
        ..Node::default()
    }
}

fn failover_to_wire(failover: &PastFailover, node: NodeId, now: Mono) -> v1::Failover {
    v1::Failover {
        group: failover.group.0,
        epoch: failover.epoch.0,
        old_primary: failover.from.map_or(0, |from| from.0),
        new_primary: node.0,
        age_ms: millis(now.since(failover.at)),
        detect_us: micros(failover.phases.detect),
        fence_us: micros(failover.phases.fence),
        catch_up_us: micros(failover.phases.catch_up),
        first_acknowledgement_us: failover.first_acknowledgement.map(micros),
    }
}

/// Describes a group whose replica on `node` has stopped.
fn stopped_group_to_wire(group: GroupId, node: NodeId) -> Group {
    let replica = Replica { node: node.0, reachable: true, ..Replica::default() };
    Group { id: group.0, replicas: vec![replica], ..Group::default() }
}

/// A damaged replica reports no role, like a stopped one, because it cannot replace an intact one. That includes a
/// primary that still serves.
fn role_to_wire(role: Role, is_damaged: bool) -> v1::Role {
    if is_damaged { v1::Role::Unspecified } else { v1::Role::from(role) }
}

fn history_to_wire(history: HistoryStatus) -> Option<History> {
    let HistoryStatus { is_kept, kept_after, bytes, age, is_backfilling, lacks_space, .. } = history;
    let age_ms = age.map_or(0, millis);
    is_kept.then_some(History { kept_after: kept_after.0, age_ms, bytes, is_backfilling, lacks_space })
}

/// Describes a group as its replica on `node` sees it.
fn group_to_wire(status: &GroupStatus, node: NodeId, is_damaged: bool) -> Group {
    let core = &status.core;

    // This replica's own state.
    let own = Replica {
        node: node.0,
        reachable: true,
        role: role_to_wire(core.role, is_damaged).into(),
        epoch: core.epoch.0,
        last_index: core.last.index.0,
        last_epoch: core.last.epoch.0,
        commit_index: core.commit.0,
        applied_index: core.applied.0,
        staleness_us: core.staleness.map(micros),
        keys: status.size.keys,
        data_bytes: status.size.bytes,
        has_foreign_keys: status.has_orphaned_keys,
        history: history_to_wire(status.history),
        cluster_version: status.cluster_version.map(|version| version.0),
        traffic: if status.traffic == Traffic::default() { None } else { Some((&status.traffic).into()) },
        ..Replica::default()
    };

    // Each peer reports its own state. This replica adds how far the peer lags.
    let peers = core.peers.iter().map(|peer| Replica {
        node: peer.node.0,
        lag_entries: peer.lag_entries,
        lag_ms: millis(peer.lag),
        silent_ms: millis(peer.silent_for),
        probation_ms: millis(peer.probation),
        ..Replica::default()
    });

    Group {
        id: status.group.0,
        epoch: core.epoch.0,
        config_version: core.version.0,
        primary: core.primary.map(|node| node.0),
        in_sync: core.configuration.in_sync.iter().map(|member| member.node.0).collect(),
        replicas: peers.chain([own]).collect(),
        ready: core.ready,
        needs_forced_start: core.needs_forced_start,
        has_overdue_seal: status.sealed_for.is_some_and(|age| age > SEAL_OVERDUE),
        missing_voters: status.missing_voters.iter().map(|node| node.0).collect(),
        waits_for: core.waits_for.iter().map(|node| node.0).collect(),
        suspended: core.suspended.iter().map(|node| node.0).collect(),
        ..Group::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_replica_reports_no_role() {
        assert_eq!(role_to_wire(Role::Backup, false), v1::Role::Backup);
        assert_eq!(role_to_wire(Role::Backup, true), v1::Role::Unspecified);
        assert_eq!(role_to_wire(Role::Peer, true), v1::Role::Unspecified);
        assert_eq!(role_to_wire(Role::Primary, true), v1::Role::Unspecified);
    }
}
