//! Builds the response of `Status` from the reports of the shard-nodes, ordered by node and by group.

use fulcrum_api::routing::RoutingView;
use fulcrum_api::wire::{internal, v1};
use fulcrum_cluster::Keyspace;
use fulcrum_types::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Merges the reports of all nodes. `only` restricts the groups to one keyspace.
pub(crate) fn status_response(
    view: &RoutingView,
    only: Option<&Keyspace>,
    answers: &BTreeMap<NodeId, Result<internal::NodeStatusResponse, String>>,
) -> v1::StatusResponse {
    let reports = || answers.values().flatten();
    let nodes = view.map.nodes().iter().map(|(id, info)| v1::status_response::Node {
        commit_waits: reports()
            .filter_map(|report| report.commit_waits.get(&id.0))
            .fold(0, |sum, waits| waits.saturating_add(sum)),
        ..node_line(*id, info, answers.get(id))
    });
    let mut failovers: Vec<v1::Failover> = reports().flat_map(|report| &report.failovers).copied().collect();
    failovers.retain(|failover| {
        let group = view.map.groups().get(&GroupId(failover.group));
        group.is_some_and(|group| only.is_none_or(|k| k.id == group.keyspace))
    });
    failovers.sort_by_key(|failover| failover.age_ms);
    let wanted = view.map.groups().iter().filter(|(_, group)| only.is_none_or(|k| k.id == group.keyspace));
    let unreadable = view.map.unreadable_keyspaces().filter(|_| only.is_none());
    let unreadable = unreadable.map(|keyspace| v1::status_response::UnreadableKeyspace {
        name: keyspace.name.clone(),
        reason: keyspace.reason.clone(),
    });
    v1::StatusResponse {
        cluster_id: view.map.cluster_id().to_string(),
        map_version: view.map.version().0,
        nodes: nodes.collect(),
        groups: wanted.map(|(id, group)| group_line(view, *id, group, answers)).collect(),
        placement: None,
        metadata_rollback: String::new(),
        failovers,
        unreadable_keyspaces: unreadable.collect(),
    }
}

fn node_line(
    id: NodeId,
    info: &fulcrum_cluster::NodeInfo,
    answer: Option<&Result<internal::NodeStatusResponse, String>>,
) -> v1::status_response::Node {
    let mut node = v1::status_response::Node {
        id: id.0,
        address: info.address.clone(),
        zone: info.zone.clone().unwrap_or_default(),
        ..Default::default()
    };
    match answer {
        Some(Ok(status)) => {
            node.reachable = true;
            node.failover_pauses = status.failover_pauses;
            node.disk = status.disk;
            node.map_version = status.map_version;
            node.metadata_problem.clone_from(&status.metadata_problem);
            node.disk_healthy = status.disk_healthy;
            node.invalid_aborts = status.invalid_aborts;
            node.replicas = u32::try_from(status.replicas.len()).unwrap_or(u32::MAX);
            let led = status.replicas.iter().filter(|r| r.role == i32::from(v1::Role::Primary)).count();
            node.primaries = u32::try_from(led).unwrap_or(u32::MAX);
        }
        Some(Err(why)) => node.error.clone_from(why),
        None => node.error = "its status was not requested".into(),
    }
    node
}

fn group_line(
    view: &RoutingView,
    id: GroupId,
    group: &fulcrum_cluster::ShardGroup,
    answers: &BTreeMap<NodeId, Result<internal::NodeStatusResponse, String>>,
) -> v1::status_response::Group {
    let keyspace = view.map.keyspace(group.keyspace);
    let of_node = |node: &NodeId| -> Option<&internal::node_status_response::Replica> {
        let status = answers.get(node)?.as_ref().ok()?;
        status.replicas.iter().find(|replica| replica.group == id.0)
    };
    let known: Vec<_> = group.replicas.iter().filter_map(of_node).collect();
    let newest = known.iter().max_by_key(|replica| (replica.epoch, replica.config_version));
    let leader = known.iter().filter(|r| r.role == i32::from(v1::Role::Primary)).max_by_key(|r| r.epoch);
    // Each replica reports the voters that it cannot reach, or an empty list if it reaches a majority. Use the shortest
    // list, so that a replica that is itself partitioned does not make the whole group look unavailable.
    let missing = known.iter().map(|replica| &replica.missing_voters);
    let missing = missing.min_by_key(|missing| missing.len());
    let waits_for: BTreeSet<u64> = known.iter().flat_map(|replica| &replica.waits_for).copied().collect();
    let options = keyspace.map(|keyspace| &keyspace.options);
    let leaderless = options.filter(|options| !options.mode.is_ordered());
    let peer = |node: NodeId| match leaderless {
        Some(_) => as_peers_see(&known, node),
        None => leader?.peers.iter().find(|peer| peer.node == node.0).copied(),
    };
    let ready = match leaderless {
        Some(options) => {
            let serving = known.iter().filter(|replica| replica.ready).count();
            serving >= options.write_quorum.max(options.read_quorum) as usize
        }
        None => leader.is_some_and(|leader| leader.ready),
    };
    let replicas = group.replicas.iter().map(|node| replica_line(*node, of_node(node), peer(*node)));
    v1::status_response::Group {
        id: id.0,
        keyspace: keyspace.map(|k| k.name.clone()).unwrap_or_default(),
        mode: options.map_or(0, |options| v1::Mode::from(options.mode).into()),
        slots: keyspace.map_or(0, |k| u32::try_from(k.slots.slots_of(id).count()).unwrap_or(0)),
        epoch: newest.map_or(0, |replica| replica.epoch),
        config_version: newest.map_or(0, |replica| replica.config_version),
        primary: newest.map_or(0, |replica| replica.primary),
        in_sync: newest.map(|replica| replica.in_sync.clone()).unwrap_or_default(),
        replicas: replicas.collect(),
        ready,
        needs_forced_start: !known.is_empty() && known.iter().all(|replica| replica.needs_forced_start),
        missing_voters: missing.cloned().unwrap_or_default(),
        waits_for: waits_for.into_iter().collect(),
        retired: view.map.is_retired(id),
        write_quorum: leaderless.map_or(0, |options| options.write_quorum),
        read_quorum: leaderless.map_or(0, |options| options.read_quorum),
    }
}

/// Combines what the replicas of a `leaderless` group report about one of them. Takes the highest lag. Takes the
/// shortest silence, so that a partitioned replica does not make the others look silent.
fn as_peers_see(
    replicas: &[&internal::node_status_response::Replica],
    node: NodeId,
) -> Option<internal::node_status_response::Peer> {
    let reports = replicas.iter().flat_map(|replica| &replica.peers);
    let reports = reports.filter(|peer| peer.node == node.0).copied();
    reports.reduce(|one, other| internal::node_status_response::Peer {
        lag_entries: one.lag_entries.max(other.lag_entries),
        lag_ms: one.lag_ms.max(other.lag_ms),
        silent_ms: one.silent_ms.min(other.silent_ms),
        ..one
    })
}

fn replica_line(
    node: NodeId,
    replica: Option<&internal::node_status_response::Replica>,
    peer: Option<internal::node_status_response::Peer>,
) -> v1::status_response::Replica {
    let silent_ms = peer.map_or(0, |peer| peer.silent_ms);
    let Some(replica) = replica else {
        return v1::status_response::Replica { node: node.0, silent_ms, ..Default::default() };
    };
    v1::status_response::Replica {
        node: node.0,
        role: replica.role,
        epoch: replica.epoch,
        last_index: replica.last_index,
        commit_index: replica.commit_index,
        applied_index: replica.applied_index,
        lag_entries: peer.map_or(0, |peer| peer.lag_entries),
        lag_ms: peer.map_or(0, |peer| peer.lag_ms),
        staleness_us: replica.staleness_us,
        reachable: true,
        keys: replica.keys,
        data_bytes: replica.data_bytes,
        traffic: replica.traffic.clone(),
        silent_ms,
    }
}
