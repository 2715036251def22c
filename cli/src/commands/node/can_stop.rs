//! `fulcrum node can-stop`: checks that stopping a node or a machine is [safe](crate::stop_safety).
//! The groups must also have [everything else that a failover needs](failover_risks).
//!
//! Concurrent callers need `--reserve`, which records the permission in the metadata store. It writes by
//! compare-and-swap, so the loser of a race checks again.
//!
//! Below, `stopping` lists the ids of the nodes to stop together. An empty list asks whether any one node can stop.

use crate::args::CanStopArgs;
use crate::commands::failover_risks::{self, Risk};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::ids::node_id;
use crate::render::names;
use crate::stop_safety::{find_obstacles, may_stop};
use fulcrum_api::wire::types::millis;
use fulcrum_client::v1::ReserveStopRequest;
use fulcrum_client::{Admin, ClusterStatus, Error, KeyspaceInfo, NodeStatus};
use fulcrum_cluster::rights::Scope;
use fulcrum_types::RequestError;
use serde_json::json;
use std::time::Duration;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_filter_the_nodes_of_a_machine_and_must_otherwise_exist() {
        let node = |id, machine: &str| NodeStatus { id, machine: Some(machine.to_owned()), ..NodeStatus::default() };
        let status =
            ClusterStatus { nodes: vec![node(1, "a"), node(2, "a"), node(3, "b")], ..ClusterStatus::default() };
        let nodes = |machine, named: &[u64]| Stop { named: named.to_vec(), machine }.nodes(&status).ok();
        assert_eq!(nodes(None, &[]), Some(vec![]));
        assert_eq!(nodes(None, &[1, 3]), Some(vec![1, 3]));
        assert_eq!(nodes(None, &[1, 9]), None);
        assert_eq!(nodes(Some("a"), &[]), Some(vec![1, 2]));
        assert_eq!(nodes(Some("a"), &[2, 9]), Some(vec![2]));
        assert_eq!(nodes(Some("a"), &[3]), None);
    }
}
