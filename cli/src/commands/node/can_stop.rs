//! `fulcrum node can-stop`: checks that stopping a node leaves no group with two missing replicas.
//!
//! The check reserves nothing. The caller must stop one node at a time.

use crate::context::{CommandResult, Context};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{names, number_of};
use fulcrum_client::{ClusterStatus, GroupStatus, ReplicaStatus};
use fulcrum_types::NodeId;
use serde_json::json;
use std::collections::BTreeSet;

/// A replica with more lag counts as missing. The alert `FulcrumReplicationLag` uses the same limit.
const LAG_MAX_MS: u64 = 5000;

/// Checks one node, or each node if `node` is `None`.
pub(super) async fn run(context: &Context, node: Option<NodeId>) -> CommandResult {
    let status = context.admin().await?.status(None).await.or_fail("cannot read the status")?;
    if let Some(node) = node.filter(|node| status.nodes.iter().all(|known| known.id != node.0)) {
        let failure =
            CliError::new(Exit::Failed, "UNKNOWN_NODE", format!("cannot check {node}"), "it is not in the cluster map");
        return Err(failure.remedy("run `fulcrum status` to list the nodes"));
    }
    let subject = node.map_or("any one node".to_owned(), |node| node.to_string());
    let (groups, missing) = obstacles(&status, node);
    if groups == 0 {
        let answer = json!({"node": node.map(|node| node.0), "can_stop": true});
        return context.show(answer, format!("{subject} can stop\n"));
    }
    let what = format!("the cluster cannot spare {}", node.map_or("another node".to_owned(), |node| node.to_string()));
    let why = format!("replicas on {} are down or behind in {}", names('n', &missing), number_of(groups, "group"));
    let failure = CliError::new(Exit::ConditionFailed, "NODE_NEEDED", what, why);
    Err(failure.remedy("start these nodes, or wait until their replicas have caught up (see `fulcrum status`)"))
}

/// Returns the number of groups that need the node, and the nodes of their missing replicas.
fn obstacles(status: &ClusterStatus, node: Option<NodeId>) -> (u64, Vec<u64>) {
    let rebuilds = status.placement.iter().flat_map(|placement| &placement.rebuilds);
    // These learners are additional replicas. The replica that one of them replaces still counts.
    let rebuilds: BTreeSet<(u64, u64)> = rebuilds.map(|rebuild| (rebuild.group, rebuild.node)).collect();
    let (mut groups, mut nodes) = (0, BTreeSet::new());
    for group in &status.groups {
        let replicas = group.replicas.iter().filter(|replica| !rebuilds.contains(&(group.id, replica.node)));
        let stops = |replica: &ReplicaStatus| node.is_none_or(|node| node.0 == replica.node);
        let loses_member = replicas.clone().any(|replica| stops(replica) && is_live_member(group, replica));
        let others = replicas.filter(|replica| node != Some(NodeId(replica.node)));
        let missing: Vec<u64> = others.filter(|other| !is_current(group, other)).map(|other| other.node).collect();
        if loses_member && !missing.is_empty() {
            groups += 1;
            nodes.extend(missing);
        }
    }
    (groups, nodes.into_iter().collect())
}

/// Voters and `leaderless` replicas stay in the in-sync set while they are down.
fn is_live_member(group: &GroupStatus, replica: &ReplicaStatus) -> bool {
    replica.reachable && group.in_sync.contains(&replica.node)
}

fn is_current(group: &GroupStatus, replica: &ReplicaStatus) -> bool {
    is_live_member(group, replica) && (replica.lag_entries == 0 || replica.lag_ms <= LAG_MAX_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::v1::status_response::Placement;
    use fulcrum_client::v1::status_response::placement::Rebuild;

    /// Group 1 is on the nodes 1 to 3, and group 2 on the nodes 3 to 5.
    fn cluster() -> ClusterStatus {
        let replica = |node| ReplicaStatus { node, reachable: true, ..ReplicaStatus::default() };
        let group = |id, nodes: [u64; 3]| GroupStatus {
            id,
            in_sync: nodes.into(),
            replicas: nodes.map(replica).into(),
            ..GroupStatus::default()
        };
        ClusterStatus { groups: vec![group(1, [1, 2, 3]), group(2, [3, 4, 5])], ..ClusterStatus::default() }
    }

    fn needed(status: &ClusterStatus) -> Vec<u64> {
        (1..=5).filter(|node| obstacles(status, Some(NodeId(*node))).0 > 0).collect()
    }

    #[test]
    fn a_replica_that_is_down_out_of_sync_or_behind_keeps_only_its_peers_running() {
        assert_eq!((needed(&cluster()), obstacles(&cluster(), None)), (vec![], (0, vec![])));
        let faults: [fn(&mut GroupStatus); 3] = [
            |group| group.replicas[0].reachable = false,
            |group| group.in_sync = vec![2, 3],
            |group| (group.replicas[0].lag_entries, group.replicas[0].lag_ms) = (1, LAG_MAX_MS + 1),
        ];
        for fault in faults {
            let mut status = cluster();
            fault(&mut status.groups[0]);
            assert_eq!((needed(&status), obstacles(&status, None)), (vec![2, 3], (1, vec![1])));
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
}
