//! `fulcrum node can-stop`: checks that stopping a node or a machine leaves no group with two missing replicas.
//!
//! The check reserves nothing. The caller must stop one node or machine at a time.

use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{names, number_of};
use fulcrum_api::wire::types::millis;
use fulcrum_client::v1::Role;
use fulcrum_client::{Admin, ClusterStatus, Error, GroupStatus, KeyspaceInfo, NodeStatus, ReplicaStatus};
use fulcrum_cluster::rights::Scope;
use fulcrum_types::{NodeId, RequestError};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// A replica with more lag counts as missing. The alert `FulcrumReplicationLag` uses the same limit.
const LAG_MAX_MS: u64 = 5000;
/// A replica counts as missing if its peers have not heard from it for one heartbeat interval and this long.
const SILENCE_MAX_MS: u64 = 5000;

/// Checks one node, or all nodes of a machine together. Without either, checks each node.
pub(super) async fn run(context: &Context, node: Option<NodeId>, machine: Option<&str>) -> CommandResult {
    let admin = context.admin().await?;
    let answers = tokio::try_join!(admin.status(None), admin.list_keyspaces(), may_read_all(&admin));
    let (status, keyspaces, ()) = answers.or_fail("cannot read the status of all keyspaces")?;

    let named = node.map(|node| node.to_string()).or_else(|| machine.map(|name| format!("machine {name}")));
    let is_named =
        |one: &&NodeStatus| node == Some(NodeId(one.id)) || (machine.is_some() && one.machine.as_deref() == machine);
    let stopping: Vec<u64> = status.nodes.iter().filter(is_named).map(|one| one.id).collect();
    if let Some(named) = &named
        && stopping.is_empty()
    {
        let failure = CliError::new(
            Exit::Failed,
            "UNKNOWN_NODE",
            format!("cannot check {named}"),
            "it is not in the cluster map",
        );
        return Err(failure.remedy("run `fulcrum status` to list the nodes"));
    }

    let subject = named.as_deref().unwrap_or("any one node");
    let (groups, missing) = obstacles(&status, &keyspaces, &stopping);
    if groups == 0 {
        let is_on_node = |replica: &ReplicaStatus| stopping.is_empty() || stopping.contains(&replica.node);
        for name in keyspaces.iter().filter(|one| needs_all_replicas(one)).map(|one| &one.name) {
            if status.groups.iter().any(|group| group.keyspace == *name && group.replicas.iter().any(is_on_node)) {
                note(format!("warning: keyspace '{name}' needs all its replicas, so requests fail during the stop"));
            }
        }
        let answer = json!({"node": node.map(|node| node.0), "machine": machine, "can_stop": true});
        return context.show(answer, format!("{subject} can stop\n"));
    }
    let what = format!("the cluster cannot spare {}", named.as_deref().unwrap_or("another node"));
    let is_shared = missing.iter().any(|node| stopping.contains(node));
    let state = if is_shared { "would be missing together" } else { "are down or behind" };
    let why = format!("replicas on {} {state} in {}", names('n', &missing), number_of(groups, "group"));
    let failure = CliError::new(Exit::ConditionFailed, "NODE_NEEDED", what, why);
    if is_shared {
        return Err(failure.remedy("wait until placement has separated the replicas (see `fulcrum status`)"));
    }
    Err(failure.remedy("start these nodes, or wait until their replicas have caught up (see `fulcrum status`)"))
}

/// Fails if the token cannot read all keyspaces, because the status then omits groups. The router checks the right
/// before it rejects the name.
async fn may_read_all(admin: &Admin) -> Result<(), Error> {
    match admin.status(Some(Scope::ALL)).await {
        Err(error) if matches!(error.request_error(), Some(RequestError::Denied { .. })) => Err(error),
        _ => Ok(()),
    }
}

/// Such a keyspace can never spare a node. It causes only a warning, because waiting would not help.
fn needs_all_replicas(keyspace: &KeyspaceInfo) -> bool {
    let options = &keyspace.options;
    options.min_in_sync.max(options.write_quorum).max(options.read_quorum) >= options.replication_factor
}

/// Returns the number of groups that need the `stopping` nodes, and the nodes of their missing replicas. An empty list
/// stands for any one node.
fn obstacles(status: &ClusterStatus, keyspaces: &[KeyspaceInfo], stopping: &[u64]) -> (u64, Vec<u64>) {
    let heartbeats: BTreeMap<&str, u64> =
        keyspaces.iter().map(|one| (one.name.as_str(), millis(one.options.timing.heartbeat))).collect();
    // A node that does not answer the router can still serve its groups.
    let unanswering = status.nodes.iter().filter(|one| !one.reachable && one.leased == Some(true));
    let unanswering: BTreeSet<u64> = unanswering.map(|one| one.id).collect();
    let additional = additional_learners(status);
    let (mut groups, mut nodes) = (0, BTreeSet::new());
    for group in &status.groups {
        let silence_max_ms = SILENCE_MAX_MS + heartbeats.get(group.keyspace.as_str()).copied().unwrap_or(0);
        let replicas = group.replicas.iter().filter(|replica| !additional.contains(&(group.id, replica.node)));
        let stops = |replica: &ReplicaStatus| stopping.is_empty() || stopping.contains(&replica.node);
        let may_serve = |replica: &ReplicaStatus| is_live_member(group, replica) || unanswering.contains(&replica.node);
        let loses_member = replicas.clone().any(|replica| stops(replica) && may_serve(replica));
        let (stopped, others): (Vec<_>, Vec<_>) = replicas.partition(|replica| stopping.contains(&replica.node));
        let missing = others.into_iter().filter(|other| !is_current(group, other, silence_max_ms));
        let mut missing: Vec<u64> = missing.map(|other| other.node).collect();
        if stopped.len() > 1 {
            missing.extend(stopped.iter().map(|replica| replica.node));
        }
        if loses_member && !missing.is_empty() {
            groups += 1;
            nodes.extend(missing);
        }
    }
    (groups, nodes.into_iter().collect())
}

/// Returns the group and the node of each learner whose group has enough members without it.
fn additional_learners(status: &ClusterStatus) -> BTreeSet<(u64, u64)> {
    let Some(placement) = &status.placement else { return BTreeSet::new() };
    // A member that returns during its own replacement is also listed as a rebuild.
    let under_replicated: BTreeSet<u64> = placement.under_replicated.iter().copied().collect();
    let rebuilds = placement.rebuilds.iter().filter(|rebuild| !under_replicated.contains(&rebuild.group));
    rebuilds.map(|rebuild| (rebuild.group, rebuild.node)).collect()
}

/// Voters and `leaderless` replicas stay in the in-sync set while they are down.
fn is_live_member(group: &GroupStatus, replica: &ReplicaStatus) -> bool {
    replica.reachable && group.in_sync.contains(&replica.node)
}

/// An idle group has no lag. There, only the role or the silence reveals a voter that has stopped, has lost its data,
/// or is partitioned from its peers.
fn is_current(group: &GroupStatus, replica: &ReplicaStatus, silence_max_ms: u64) -> bool {
    is_live_member(group, replica)
        && matches!(replica.role(), Role::Primary | Role::Backup | Role::Peer)
        && replica.silent_ms <= silence_max_ms
        && (replica.lag_entries == 0 || replica.lag_ms <= LAG_MAX_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::v1::status_response::Placement;
    use fulcrum_client::v1::status_response::placement::Rebuild;

    /// Group 1 is on the nodes 1 to 3, and group 2 on the nodes 3 to 5.
    fn cluster() -> ClusterStatus {
        let replica = |node| ReplicaStatus { node, role: Role::Backup.into(), reachable: true, ..Default::default() };
        let group = |id, nodes: [u64; 3]| GroupStatus {
            id,
            in_sync: nodes.into(),
            replicas: nodes.map(replica).into(),
            ..GroupStatus::default()
        };
        ClusterStatus { groups: vec![group(1, [1, 2, 3]), group(2, [3, 4, 5])], ..ClusterStatus::default() }
    }

    fn needed(status: &ClusterStatus) -> Vec<u64> {
        (1..=5).filter(|node| obstacles(status, &[], &[*node]).0 > 0).collect()
    }

    #[test]
    fn a_replica_that_is_down_out_of_sync_or_behind_keeps_only_its_peers_running() {
        assert_eq!((needed(&cluster()), obstacles(&cluster(), &[], &[])), (vec![], (0, vec![])));
        let faults: [fn(&mut GroupStatus); 6] = [
            |group| group.replicas[0].reachable = false,
            |group| group.in_sync = vec![2, 3],
            |group| group.replicas[0].role = Role::Unspecified.into(),
            |group| group.replicas[0].role = Role::Learner.into(),
            |group| group.replicas[0].silent_ms = SILENCE_MAX_MS + 1,
            |group| (group.replicas[0].lag_entries, group.replicas[0].lag_ms) = (1, LAG_MAX_MS + 1),
        ];
        for fault in faults {
            let mut status = cluster();
            fault(&mut status.groups[0]);
            assert_eq!((needed(&status), obstacles(&status, &[], &[])), (vec![2, 3], (1, vec![1])));
        }
    }

    #[test]
    fn a_relocation_needs_no_node_but_the_rebuild_of_a_dead_replica_does() {
        let mut status = cluster();
        status.groups[0].replicas.push(ReplicaStatus { node: 4, reachable: true, ..ReplicaStatus::default() });
        status.placement = Some(Placement { rebuilds: vec![Rebuild { group: 1, node: 4 }], ..Placement::default() });
        assert!(needed(&status).is_empty());
        status.groups[0].replicas[0].reachable = false;
        assert_eq!(needed(&status), [2, 3]);
    }

    #[test]
    fn a_member_that_returns_during_its_rebuild_is_still_missing() {
        let mut status = cluster();
        status.groups[0].in_sync = vec![2, 3];
        status.groups[0].replicas.push(ReplicaStatus { node: 4, reachable: true, ..ReplicaStatus::default() });
        let rebuilds = vec![Rebuild { group: 1, node: 1 }, Rebuild { group: 1, node: 4 }];
        status.placement = Some(Placement { rebuilds, under_replicated: vec![1], ..Placement::default() });
        assert_eq!(needed(&status), [2, 3]);
    }

    #[test]
    fn a_node_with_a_lease_is_needed_even_if_it_does_not_answer() {
        let mut status = cluster();
        status.groups[0].replicas[..2].iter_mut().for_each(|replica| replica.reachable = false);
        status.nodes = vec![NodeStatus { id: 2, leased: Some(true), ..NodeStatus::default() }];
        assert_eq!(needed(&status), [2, 3]);
    }

    #[test]
    fn a_machine_can_stop_if_no_group_then_lacks_two_replicas() {
        let mut status = cluster();
        assert_eq!(obstacles(&status, &[], &[1, 4]), (0, vec![]));
        assert_eq!(obstacles(&status, &[], &[1, 2]), (1, vec![1, 2]));
        status.groups[1].replicas[2].reachable = false;
        assert_eq!(obstacles(&status, &[], &[1, 4]), (1, vec![5]));
    }
}
