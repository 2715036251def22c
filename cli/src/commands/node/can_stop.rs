//! `fulcrum node can-stop`: checks that stopping a node or a machine leaves no group with two missing replicas.
//! The groups must also have [everything else that a failover needs](failover_risks).
//!
//! Concurrent callers need `--reserve`, which records the permission in the metadata store. It writes by
//! compare-and-swap, so the loser of a race checks again.
//!
//! A replica is **missing** if it is down, damaged, not in sync, silent, lagging, on probation or copying its change
//! history, or if the stop of its node is reserved.
//! For example, a group is on n1, n2 and n3, and n2 is down. Then n1 and n3 cannot stop, but n2 can.
//!
//! Below, `stopping` lists the ids of the nodes to stop together. An empty list asks whether any one node can stop.

use crate::args::CanStopArgs;
use crate::commands::failover_risks::{self, Risk};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::ids::node_id;
use crate::render::{names, number_of};
use fulcrum_api::wire::types::millis;
use fulcrum_client::v1::{ReserveStopRequest, Role};
use fulcrum_client::{Admin, ClusterStatus, Error, GroupStatus, KeyspaceInfo, NodeStatus, ReplicaStatus};
use fulcrum_cluster::rights::Scope;
use fulcrum_types::RequestError;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A replica with more lag counts as missing. The alert `FulcrumReplicationLag` uses the same limit.
const LAG_MAX_MS: u64 = 5000;
/// A replica counts as missing if its peers have not heard from it for one heartbeat interval and this long.
const SILENCE_MAX_MS: u64 = 5000;
/// The command checks at most this often, if other stops are reserved during its checks.
const RESERVE_ATTEMPTS: u32 = 8;
const CANNOT_READ: &str = "cannot read the status of all keyspaces";

/// Checks the named nodes, or those of a machine, together. Without either, checks each node.
pub(super) async fn run(context: &Context, args: &CanStopArgs) -> CommandResult {
    let named = args.nodes.iter().map(|name| node_id(name).map(|node| node.0)).collect::<Result<Vec<_>, _>>()?;
    let stop = Stop { named, machine: args.machine.as_deref() };
    let admin = context.admin().await?;

    for _ in 0..RESERVE_ATTEMPTS {
        // The reservations must be older than the status. Otherwise a node could restart unseen between the two.
        let reserved = admin.reserve_stop(ReserveStopRequest::default()).await.or_fail(CANNOT_READ)?;
        let answers = tokio::try_join!(admin.status(None), admin.list_keyspaces(), check_may_read_all(&admin));
        let (mut status, keyspaces, ()) = answers.or_fail(CANNOT_READ)?;
        if let Some(machine) = stop.machine {
            failover_risks::stop_members_beside(&mut status, &reserved.nodes, machine);
        }

        let stopping = stop.check(&status, &keyspaces, &reserved.nodes)?;
        if let Some(duration) = args.reserve
            && !stop.reserve(&admin, &stopping, duration, reserved.version).await?
        {
            continue;
        }

        warn_of_outages(&status, &keyspaces, &stopping);
        let answer = json!({"nodes": stopping, "machine": stop.machine, "can_stop": true});
        return context.show(answer, format!("{} can stop\n", stop.name().as_deref().unwrap_or("any one node")));
    }
    Err(stop.refused("other stops were reserved during each check".to_owned(), "repeat the command"))
}

/// The stop that the arguments describe.
struct Stop<'a> {
    named: Vec<u64>,
    machine: Option<&'a str>,
}

impl Stop<'_> {
    /// Describes the nodes. `None` stands for any one node.
    fn name(&self) -> Option<String> {
        let nodes = names('n', &self.named);
        match (self.machine, self.named.is_empty()) {
            (None, true) => None,
            (None, false) => Some(nodes),
            (Some(machine), true) => Some(format!("machine {machine}")),
            (Some(machine), false) => Some(format!("machine {machine} ({nodes})")),
        }
    }

    /// Returns the ids of the nodes that stop. An unknown name must not be mistaken for "any one node".
    fn nodes(&self, status: &ClusterStatus) -> Result<Vec<u64>, CliError> {
        let Some(name) = self.name() else { return Ok(Vec::new()) };
        let is_selected = |node: &&NodeStatus| {
            let is_on_machine = self.machine.is_none() || node.machine.as_deref() == self.machine;
            is_on_machine && (self.named.is_empty() || self.named.contains(&node.id))
        };
        let stopping: Vec<u64> = status.nodes.iter().filter(is_selected).map(|node| node.id).collect();

        // With a machine, the names only filter its nodes. A pod can name a node that has never started.
        let lacks_node = self.machine.is_none() && self.named.iter().any(|node| !stopping.contains(node));
        if stopping.is_empty() || lacks_node {
            let what = format!("cannot check {name}");
            let failure = CliError::new(Exit::Failed, "UNKNOWN_NODE", what, "it is not in the cluster map");
            return Err(failure.remedy("run `fulcrum status` to list the nodes"));
        }
        Ok(stopping)
    }

    /// Returns the ids of the nodes if no group would lose a second replica, and each could fail over.
    fn check(
        &self,
        status: &ClusterStatus,
        keyspaces: &[KeyspaceInfo],
        reserved: &[u64],
    ) -> Result<Vec<u64>, CliError> {
        let stopping = self.nodes(status)?;
        let obstacles = find_obstacles(status, keyspaces, &stopping, reserved);
        if obstacles.groups > 0 {
            let (why, remedy) = obstacles.explain(&stopping);
            return Err(self.refused(why, remedy));
        }
        if let Some(risk) = find_risk(status, &stopping, self.machine) {
            return Err(self.refused(format!("its groups may not fail over, because {risk}"), risk.remedy()));
        }
        Ok(stopping)
    }

    /// Reserves the stop. Returns false if another one was reserved since `version`.
    ///
    /// A fault of the metadata store is a refusal, because a caller may stop anyway if the command fails otherwise.
    async fn reserve(
        &self,
        admin: &Admin,
        stopping: &[u64],
        duration: Duration,
        version: Option<u64>,
    ) -> Result<bool, CliError> {
        let unreserved =
            |why: String| self.refused(format!("the stop cannot be reserved: {why}"), "repeat the command");
        let Some(version) = version else { return Err(unreserved(Risk::StoreSilent.to_string())) };

        let request = ReserveStopRequest { nodes: stopping.to_vec(), duration_ms: millis(duration), version };
        match admin.reserve_stop(request).await {
            Ok(response) => Ok(response.granted),
            Err(error) if is_denial(&error) => Err(CliError::client("cannot reserve the stop", &error)),
            Err(error) => Err(unreserved(error.to_string())),
        }
    }

    fn refused(&self, why: String, remedy: &str) -> CliError {
        let what = format!("the cluster cannot spare {}", self.name().as_deref().unwrap_or("another node"));
        CliError::new(Exit::ConditionFailed, "NODE_NEEDED", what, why)
            .remedy(format!("{remedy} (see `fulcrum status`)"))
    }
}

/// Whether the stop can affect this replica. An empty list stands for any one node.
fn may_stop(replica: &ReplicaStatus, stopping: &[u64]) -> bool {
    stopping.is_empty() || stopping.contains(&replica.node)
}

/// Returns the first reason, other than a missing replica, why a group may not survive the stop.
fn find_risk(status: &ClusterStatus, stopping: &[u64], machine: Option<&str>) -> Option<Risk> {
    status.groups.iter().find_map(|group| {
        if machine.is_some() {
            failover_risks::without_machine(status, group, stopping)
        } else if stopping.is_empty() {
            group.in_sync.iter().find_map(|node| failover_risks::without_nodes(status, group, &[*node]))
        } else {
            failover_risks::without_nodes(status, group, stopping)
        }
    })
}

/// Warns of the keyspaces that the stop interrupts because they [need all replicas](needs_all_replicas).
fn warn_of_outages(status: &ClusterStatus, keyspaces: &[KeyspaceInfo], stopping: &[u64]) {
    for keyspace in keyspaces.iter().filter(|keyspace| needs_all_replicas(keyspace)) {
        let name = &keyspace.name;
        let groups = status.groups.iter().filter(|group| group.keyspace == *name);
        if groups.flat_map(|group| &group.replicas).any(|replica| may_stop(replica, stopping)) {
            note(format!("warning: keyspace '{name}' needs all its replicas, so requests fail during the stop"));
        }
    }
}

/// Fails if the token cannot read all keyspaces, because the status then omits groups.
///
/// The request names the keyspace `*`, which does not exist. The router checks the right first, so only a denial
/// matters here.
async fn check_may_read_all(admin: &Admin) -> Result<(), Error> {
    match admin.status(Some(Scope::ALL)).await {
        Err(error) if is_denial(&error) => Err(error),
        _ => Ok(()),
    }
}

fn is_denial(error: &Error) -> bool {
    matches!(error.request_error(), Some(RequestError::Denied { .. }))
}

/// Whether requests fail with one replica down. That causes only a warning, because waiting would not help.
fn needs_all_replicas(keyspace: &KeyspaceInfo) -> bool {
    let options = &keyspace.options;
    options.min_in_sync.max(options.write_quorum).max(options.read_quorum) >= options.replication_factor
}

/// What prevents a stop.
struct Obstacles {
    /// Number of groups that need the stopping nodes.
    groups: u64,
    /// The nodes of their missing replicas.
    nodes: Vec<u64>,
    /// The longest remaining probation of these replicas.
    probation_ms: u64,
    /// Whether the stop of one of these nodes is reserved.
    has_reservation: bool,
}

impl Obstacles {
    /// Returns the reason for the refusal, and its remedy.
    fn explain(&self, stopping: &[u64]) -> (String, &'static str) {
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
fn find_obstacles(status: &ClusterStatus, keyspaces: &[KeyspaceInfo], stopping: &[u64], reserved: &[u64]) -> Obstacles {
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
    fn names_filter_the_nodes_of_a_machine_and_must_otherwise_exist() {
        let node = |id, machine: &str| NodeStatus { id, machine: Some(machine.to_owned()), ..NodeStatus::default() };
        let status = ClusterStatus { nodes: vec![node(1, "a"), node(2, "a"), node(3, "b")], ..cluster() };
        let nodes = |machine, named: &[u64]| Stop { named: named.to_vec(), machine }.nodes(&status).ok();
        assert_eq!(nodes(None, &[]), Some(vec![]));
        assert_eq!(nodes(None, &[1, 3]), Some(vec![1, 3]));
        assert_eq!(nodes(None, &[1, 9]), None);
        assert_eq!(nodes(Some("a"), &[]), Some(vec![1, 2]));
        assert_eq!(nodes(Some("a"), &[2, 9]), Some(vec![2]));
        assert_eq!(nodes(Some("a"), &[3]), None);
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
