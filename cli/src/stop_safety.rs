//! The rule by which nodes may stop: no group may then have two missing replicas. The module is pure.
//!
//! A replica is **missing** if it is down, damaged, not in sync, silent, lagging, on probation or copying its change
//! history, or if the stop of its node is reserved.
//! For example, a group is on n1, n2 and n3, and n2 is down. Then n1 and n3 cannot stop, but n2 can.
//!
//! Below, `stopping` lists the ids of the nodes to stop together. An empty list asks whether any one node can stop.

use crate::render::{names, number_of};
use fulcrum_api::wire::types::millis;
use fulcrum_client::v1::Role;
use fulcrum_client::{ClusterStatus, GroupStatus, KeyspaceInfo, ReplicaStatus};
use std::collections::{BTreeMap, BTreeSet};

/// A replica with more lag counts as missing. The alert `FulcrumReplicationLag` uses the same limit.
const LAG_MAX_MS: u64 = 5000;
/// A replica counts as missing if its peers have not heard from it for one heartbeat interval and this long.
const SILENCE_MAX_MS: u64 = 5000;

/// Whether the stop can affect this replica. An empty list stands for any one node.
pub(crate) fn may_stop(replica: &ReplicaStatus, stopping: &[u64]) -> bool {
    stopping.is_empty() || stopping.contains(&replica.node)
}

/// What prevents a stop.
pub(crate) struct Obstacles {
    /// Number of groups that need the stopping nodes.
    pub(crate) groups: u64,
    /// The nodes of their missing replicas.
    nodes: Vec<u64>,
    /// The longest remaining probation of these replicas.
    probation_ms: u64,
    /// Whether the stop of one of these nodes is reserved.
    has_reservation: bool,
}

impl Obstacles {
    /// Returns the reason for the refusal, and its remedy.
    pub(crate) fn explain(&self, stopping: &[u64]) -> (String, &'static str) {
        let stop_together = self.nodes.iter().any(|node| stopping.contains(node));
        let (state, remedy) = if stop_together {
            ("would be missing together", "stop fewer nodes, or wait until placement has separated the replicas")
        } else if self.probation_ms > 0 {
            ("are on probation or behind", "repair these nodes, and wait until their probation has ended")
        } else if self.has_reservation {
            ("are down or about to stop", "wait until these nodes have restarted, or their reservation has ended")
        } else {
            ("are down or behind", "start these nodes, or wait until their replicas have caught up")
        };
        (format!("replicas on {} {state} in {}", names('n', &self.nodes), number_of(self.groups, "group")), remedy)
    }
}

/// Finds the groups that would lose a serving replica while another one is missing.
pub(crate) fn find_obstacles(
    status: &ClusterStatus,
    keyspaces: &[KeyspaceInfo],
    stopping: &[u64],
    reserved: &[u64],
) -> Obstacles {
    let heartbeats_ms: BTreeMap<&str, u64> =
        keyspaces.iter().map(|keyspace| (keyspace.name.as_str(), millis(keyspace.options.timing.heartbeat))).collect();
    // A node that does not answer the router can still serve its groups.
    let unreachable_with_lease: BTreeSet<u64> =
        status.nodes.iter().filter(|node| !node.reachable && node.leased == Some(true)).map(|node| node.id).collect();
    let additional = additional_learners(status);

    let mut groups = 0;
    let mut probation_ms = 0;
    let mut nodes = BTreeSet::new();
    for group in &status.groups {
        let replicas = group.replicas.iter().filter(|replica| !additional.contains(&(group.id, replica.node)));
        let loses_member = replicas.clone().any(|replica| {
            let may_serve = is_live_member(group, replica) || unreachable_with_lease.contains(&replica.node);
            may_serve && may_stop(replica, stopping)
        });

        // A second replica is missing if it is not current, or if it stops too.
        let mut missing = Vec::new();
        if loses_member {
            let silence_max_ms = SILENCE_MAX_MS + heartbeats_ms.get(group.keyspace.as_str()).copied().unwrap_or(0);
            let (stopped, others): (Vec<_>, Vec<_>) = replicas.partition(|replica| stopping.contains(&replica.node));
            missing.extend(others.into_iter().filter(|replica| !is_current(group, replica, silence_max_ms)));
            if stopped.len() > 1 {
                missing.extend(stopped);
            }
        }

        // Learners count on both sides of a reservation, because they can become members before the stops.
        if loses_member || group.replicas.iter().any(|replica| replica.reachable && may_stop(replica, stopping)) {
            let others = group.replicas.iter().filter(|replica| !stopping.contains(&replica.node));
            missing.extend(others.filter(|replica| reserved.contains(&replica.node)));
        }

        if !missing.is_empty() {
            groups += 1;
            probation_ms = missing.iter().map(|replica| replica.probation_ms).fold(probation_ms, u64::max);
            nodes.extend(missing.iter().map(|replica| replica.node));
        }
    }
    let has_reservation = reserved.iter().any(|node| nodes.contains(node));
    Obstacles { groups, nodes: nodes.into_iter().collect(), probation_ms, has_reservation }
}

/// Returns the group and the node of each learner whose group has enough members without it.
fn additional_learners(status: &ClusterStatus) -> BTreeSet<(u64, u64)> {
    let Some(placement) = &status.placement else { return BTreeSet::new() };
    // A member that returns during its own replacement is also listed as a rebuild.
    let under_replicated: BTreeSet<u64> = placement.under_replicated.iter().copied().collect();
    let rebuilds = placement.rebuilds.iter().filter(|rebuild| !under_replicated.contains(&rebuild.group));
    rebuilds.map(|rebuild| (rebuild.group, rebuild.node)).collect()
}

/// Whether a replica is in sync and reachable. Voters and `leaderless` replicas stay in the in-sync set while they
/// are down.
fn is_live_member(group: &GroupStatus, replica: &ReplicaStatus) -> bool {
    replica.reachable && group.in_sync.contains(&replica.node)
}

/// Whether a replica is up to date, and therefore not missing.
///
/// An idle group has no lag. There, only the role or the silence reveals a voter that has stopped, has lost its data,
/// or is partitioned from its peers.
fn is_current(group: &GroupStatus, replica: &ReplicaStatus, silence_max_ms: u64) -> bool {
    is_live_member(group, replica)
        && matches!(replica.role(), Role::Primary | Role::Backup | Role::Peer)
        && replica.silent_ms <= silence_max_ms
        && (replica.lag_entries == 0 || replica.lag_ms <= LAG_MAX_MS)
        && replica.probation_ms == 0
        && !awaits_history(group, replica)
}

/// Whether a replica has yet to copy change history that another member has.
fn awaits_history(group: &GroupStatus, replica: &ReplicaStatus) -> bool {
    let Some(own) = replica.history else { return false };
    let members = group.replicas.iter().filter(|peer| is_live_member(group, peer));
    own.is_backfilling && members.filter_map(|peer| peer.history).any(|other| other.kept_after < own.kept_after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::NodeStatus;
    use fulcrum_client::v1::status_response::placement::Rebuild;
    use fulcrum_client::v1::status_response::{History, Placement};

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

    fn obstacles(status: &ClusterStatus, stopping: &[u64]) -> (u64, Vec<u64>) {
        let found = find_obstacles(status, &[], stopping, &[]);
        (found.groups, found.nodes)
    }

    fn needed(status: &ClusterStatus) -> Vec<u64> {
        (1..=5).filter(|node| obstacles(status, &[*node]).0 > 0).collect()
    }

    #[test]
    fn a_replica_that_is_down_out_of_sync_or_behind_keeps_only_its_peers_running() {
        assert_eq!((needed(&cluster()), obstacles(&cluster(), &[])), (vec![], (0, vec![])));
        let faults: [fn(&mut GroupStatus); 7] = [
            |group| group.replicas[0].probation_ms = 1,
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
            assert_eq!((needed(&status), obstacles(&status, &[])), (vec![2, 3], (1, vec![1])));
        }
    }

    #[test]
    fn a_reserved_stop_keeps_only_the_peers_of_its_node_running() {
        let is_needed = |node: &u64| find_obstacles(&cluster(), &[], &[*node], &[1]).groups > 0;
        assert_eq!((1..=5).filter(is_needed).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(find_obstacles(&cluster(), &[], &[], &[1]).nodes, [1]);
    }

    #[test]
    fn a_learner_and_a_member_cannot_both_reserve_their_stop() {
        let mut status = cluster();
        status.groups[0].replicas.push(ReplicaStatus { node: 4, reachable: true, ..ReplicaStatus::default() });
        status.placement = Some(Placement { rebuilds: vec![Rebuild { group: 1, node: 4 }], ..Placement::default() });
        assert_eq!(find_obstacles(&status, &[], &[1], &[4]).nodes, [4]);
        assert_eq!(find_obstacles(&status, &[], &[4], &[1]).nodes, [1]);
    }

    #[test]
    fn a_backfill_needs_the_peers_only_while_one_has_more_history() {
        for (kept_after, is_backfilling, expected) in [(9, true, vec![2, 3]), (9, false, vec![]), (5, true, vec![])] {
            let mut status = cluster();
            status.groups[0].replicas[0].history = Some(History { kept_after, is_backfilling, ..History::default() });
            status.groups[0].replicas[1].history = Some(History { kept_after: 5, ..History::default() });
            assert_eq!(needed(&status), expected);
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
        assert_eq!(obstacles(&status, &[1, 4]), (0, vec![]));
        assert_eq!(obstacles(&status, &[1, 2]), (1, vec![1, 2]));
        status.groups[1].replicas[2].reachable = false;
        assert_eq!(obstacles(&status, &[1, 4]), (1, vec![5]));
    }
}
