//! Makes a spare a replica of its group, so that an operator can start the group from it.
//!
//! A *spare* has the keys of a relocated group from an older disk (`internals/scaling.md`). It takes the place of
//! another replica. As an additional one, placement would remove it, and its node would delete the keys.

use super::{AdminService, invalid, node_request, store_error};
use fulcrum_api::wire::internal;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_metadata::Replacement;
use fulcrum_routing::RoutingView;
use fulcrum_types::{GroupId, NodeId, RequestError};
use tonic::Status;

impl AdminService {
    /// Replaces a replica of a group by the spare on `node`. Each replica must be empty or dead.
    pub(super) async fn place_spare(&self, view: &RoutingView, group: GroupId, node: NodeId) -> Result<(), Status> {
        let changed = || invalid(format!("{group} was not started: its placement is changing; repeat the command"));
        let keyspace = view.map.keyspace_of(group).ok_or_else(changed)?;
        let configuration = self.store.configuration(group).await.map_err(store_error)?.ok_or_else(changed)?;
        let mut placed = self.store.load_map().await.map_err(store_error)?.replicas(group).to_vec();
        if placed.contains(&node) {
            return Ok(());
        }

        self.check_spare(view, group, node).await?;
        if !view.map.allows_replica(group, node) {
            return Err(invalid(format!(
                "{group} was not started: {node} is outside the zones of its keyspace; add the node's zone with \
                 `fulcrum keyspace alter {} --zones`, and repeat the command",
                keyspace.name
            )));
        }
        let dead = self.dead_replicas(view, group).await?;
        for &replica in placed.iter().filter(|replica| !dead.contains(&replica.0)) {
            self.check_empty(view, group, replica).await?;
        }

        // Dead replicas go last, because they can return with writes for the loss certificate.
        let mut replicas = configuration.replicas.clone();
        replicas.sort_by_key(|replica| !dead.contains(&replica.0));
        replicas.insert(0, node);
        replicas.truncate(keyspace.target().replication_factor as usize);
        placed.push(node);

        let change = Replacement { group, expected: configuration.store_version(), placed, replicas };
        let leader = self.store.placement_leader().await.map_err(store_error)?.ok_or_else(changed)?;
        let is_replaced = self.store.replace_replicas(leader, &change).await.map_err(store_error)?;
        if is_replaced { Ok(()) } else { Err(changed()) }
    }

    /// A node without a replica accepts a forced start only if it has a spare.
    async fn check_spare(&self, view: &RoutingView, group: GroupId, node: NodeId) -> Result<(), Status> {
        let mut client = self.client(view, node)?;
        let request = node_request(internal::ForceStartRequest { group: group.0, dead: Vec::new() });
        match client.force_start(request).await {
            Err(status) if matches!(error_from_status(&status), RequestError::WrongGroup { .. }) => {
                Err(invalid(format!("{group} was not started: {node} has none of its data; see `fulcrum status`")))
            }
            result => result.map(drop),
        }
    }

    async fn check_empty(&self, view: &RoutingView, group: GroupId, node: NodeId) -> Result<(), Status> {
        let status = self.node_status(view, node).await.map_err(|reason| {
            invalid(format!(
                "{group} was not started: {node} may have newer data, but does not answer ({reason}). If it is lost, \
                 retry after its node lease expires (`times.node_lease`, default 10 s)"
            ))
        })?;

        let report = status.groups.iter().find(|report| report.id == group.0);
        if report.is_some_and(|report| report.ready || report.replicas.iter().any(|replica| replica.keys > 0)) {
            return Err(invalid(format!(
                "{group} was not started: its replica on {node} serves or has keys. If the group is down, run \
                 `fulcrum failover force {group} {node} --accept-loss`"
            )));
        }
        Ok(())
    }
}
