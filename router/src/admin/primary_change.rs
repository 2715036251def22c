//! Changes the primary of a group on an operator's request: by a planned transfer, or by a forced start.
//!
//! A shard-node can only confirm that it has started the change. The change completes on another node or is abandoned.
//! This module therefore waits, within the deadline, until the routing table shows a newer epoch and the new primary is
//! ready. Meanwhile the router repeats the request, which restarts an abandoned change and does not affect one in
//! progress.

use super::cluster_status::is_from_primary;
use super::{AdminService, invalid, node_request, store_error};
use fulcrum_api::task;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::{internal, v1};
use fulcrum_routing::{NodeClient, Primary, RoutingView};
use fulcrum_types::{Epoch, GroupId, NodeId, RequestError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Response, Status};

/// Interval between two checks, unless the routing table changes earlier.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between two repetitions of the request.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Part of the deadline that is reserved for sending the response.
const REPLY_MARGIN: Duration = Duration::from_millis(100);

/// A request that asks a shard-node to start a change of primary.
enum PromotionCommand {
    /// Ask the primary to transfer its role.
    HandOver(internal::HandOverRequest),
    /// Ask a replica to force-start a group whose configured replicas have all lost their data.
    ForceStart(internal::ForceStartRequest),
}

impl PromotionCommand {
    async fn send(&self, client: &mut NodeClient) -> Result<(), Status> {
        match self {
            PromotionCommand::HandOver(command) => client.hand_over(node_request(*command)).await.map(drop),
            PromotionCommand::ForceStart(command) => client.force_start(node_request(command.clone())).await.map(drop),
        }
    }
}

/// A change of primary to wait for.
struct PrimaryChange {
    group: GroupId,
    command: PromotionCommand,
    /// The change is complete only when the group has a primary in an epoch later than this one.
    after: Epoch,
    /// The node that should become primary, if a particular one is required.
    wanted: Option<NodeId>,
}

impl AdminService {
    /// Transfers the role of the primary to the requested node, or else to one that the primary chooses.
    pub(super) async fn hand_over(
        &self,
        request: v1::PromoteRequest,
        until: Instant,
    ) -> Result<Response<v1::PromoteResponse>, Status> {
        let group = GroupId(request.group);
        // The node 0 means that the operator has named none.
        let wanted = (request.node != 0).then_some(NodeId(request.node));
        let (view, mut primary) = self.current_primary(group)?;
        if let Some(node) = wanted
            && !view.map.replicas(group).contains(&node)
        {
            return Err(invalid(format!("{node} has no replica of group {group}; see `fulcrum status -v`")));
        }

        // There is nothing to do if the requested node is already the primary.
        if wanted != Some(primary.node) {
            let client = self.client(&view, primary.node)?;
            let command = PromotionCommand::HandOver(internal::HandOverRequest { group: group.0, to: request.node });
            let change = PrimaryChange { group, command, after: primary.epoch, wanted };
            primary = self.change_primary(&change, until, client).await?;
        }
        Ok(Response::new(v1::PromoteResponse { node: primary.node.0, epoch: primary.epoch.0 }))
    }

    /// Forces a group to start from the replica on the requested node.
    pub(super) async fn start_from(
        &self,
        request: v1::ForceStartRequest,
        until: Instant,
    ) -> Result<Response<v1::ForceStartResponse>, Status> {
        let group = GroupId(request.group);
        let node = NodeId(request.node);
        let view = self.dispatch.table.view();
        if view.map.groups().get(&group).is_some_and(|placed| !placed.replicas.contains(&node)) {
            self.place_spare(&view, group, node).await?;
            return Err(invalid(format!(
                "{group} was not started yet, but the spare on {node} is now one of its replicas; repeat the command \
                 in 5 s"
            )));
        }
        if view.map.is_leaderless(group) {
            self.start_leaderless(&view, group, node, until - REPLY_MARGIN).await?;
            return Ok(Response::new(v1::ForceStartResponse::default()));
        }
        let client = self.client(&view, node)?;

        // The node cannot tell by itself which other replicas are dead.
        let command =
            internal::ForceStartRequest { group: request.group, dead: self.dead_replicas(&view, group).await? };
        let change = PrimaryChange {
            group,
            command: PromotionCommand::ForceStart(command),
            after: view.primary(group).map_or(Epoch::ZERO, |primary| primary.epoch),
            wanted: Some(node),
        };
        let primary = self.change_primary(&change, until, client).await?;
        Ok(Response::new(v1::ForceStartResponse { epoch: primary.epoch.0 }))
    }

    /// Lets the replicas of a `leaderless` group continue with the data that they have left. The replica on `node` checks
    /// the command first. Each other replica needs it too, because each of them stops by itself.
    async fn start_leaderless(
        &self,
        view: &RoutingView,
        group: GroupId,
        node: NodeId,
        until: Instant,
    ) -> Result<(), Status> {
        let command = PromotionCommand::ForceStart(internal::ForceStartRequest { group: group.0, dead: Vec::new() });
        command.send(&mut self.client(view, node)?).await?;

        while Instant::now() < until {
            let replicas = view.map.replicas(group).iter();
            let waiting =
                task::join_all(replicas.map(|node| self.force_if_waiting(view, group, *node, &command))).await;
            if !waiting.contains(&true) {
                return Ok(());
            }
            sleep(CHECK_INTERVAL).await;
        }
        let reason = format!("a replica of group {group} still waits for its start, see `fulcrum status`");
        Err(error_to_status(&RequestError::Unknown { reason }))
    }

    /// Sends `command` to a replica that waits for a forced start. Returns whether it has waited.
    async fn force_if_waiting(
        &self,
        view: &RoutingView,
        group: GroupId,
        node: NodeId,
        command: &PromotionCommand,
    ) -> bool {
        let Ok(status) = self.node_status(view, node).await else { return false };
        let is_waiting = status.groups.iter().any(|report| report.id == group.0 && report.needs_forced_start);
        if is_waiting && let Ok(mut client) = self.client(view, node) {
            // The next status shows whether the command has arrived.
            let _ = command.send(&mut client).await;
        }
        is_waiting
    }

    /// Returns the last known primary of a group.
    fn current_primary(&self, group: GroupId) -> Result<(Arc<RoutingView>, Primary), Status> {
        let view = self.dispatch.table.view();
        if !view.map.groups().contains_key(&group) {
            return Err(invalid(format!("no group {group}; see `fulcrum status -v`")));
        }
        if view.map.is_leaderless(group) {
            return Err(invalid(format!(
                "group {group} is leaderless and has no primary; nothing was changed; only sync, async, raft and paxos \
                 groups have one"
            )));
        }

        let primary = view.primary(group);
        let primary = primary.ok_or_else(|| error_to_status(&RequestError::NotPrimary { hint: None }))?;
        Ok((view, primary))
    }

    /// Returns the nodes of the group's dead replicas, in sync or not. A replica counts as dead if its node has no node
    /// lease and does not answer a status request. A missing node lease alone is not enough, because a `raft` or
    /// `paxos` primary can serve without one.
    pub(super) async fn dead_replicas(&self, view: &RoutingView, group: GroupId) -> Result<Vec<u64>, Status> {
        let configuration = self.store.configuration(group).await.map_err(store_error)?;
        let live = self.store.live_nodes().await.map_err(store_error)?;
        let configuration = configuration.unwrap_or_default();
        let members = configuration.in_sync.iter().map(|member| member.node);
        let without_lease = members.chain(configuration.replicas).filter(|node| !live.contains(node));
        let without_lease: BTreeSet<NodeId> = without_lease.collect();

        let asked = without_lease
            .into_iter()
            .map(|node| async move { self.node_status(view, node).await.is_err().then_some(node.0) });
        Ok(task::join_all(asked).await.into_iter().flatten().collect())
    }

    /// Repeats the request for the change until the group has a new primary. Fails if the first request fails. Ignores
    /// errors of later requests, because the change may already be in progress.
    async fn change_primary(
        &self,
        change: &PrimaryChange,
        until: Instant,
        mut client: NodeClient,
    ) -> Result<Primary, Status> {
        let mut changes = self.dispatch.table.changes();
        change.command.send(&mut client).await?;
        let mut last_sent = Instant::now();
        let until = until - REPLY_MARGIN;

        loop {
            changes.mark_unchanged();
            if let Some(primary) = self.successor(change).await? {
                return Ok(primary);
            }

            let now = Instant::now();
            if now >= until {
                return Err(error_to_status(&RequestError::Unknown {
                    reason: format!(
                        "group {} did not get a new primary before the deadline, see `fulcrum status`",
                        change.group
                    ),
                }));
            }
            if now >= last_sent + REPEAT_INTERVAL {
                last_sent = now;
                let _ = change.command.send(&mut client).await;
            }

            // Check again after the interval, or as soon as the routing table changes.
            let _ = timeout_at(until.min(now + CHECK_INTERVAL), changes.changed()).await;
        }
    }

    /// Returns the new primary once it has taken over.
    async fn successor(&self, change: &PrimaryChange) -> Result<Option<Primary>, Status> {
        let view = self.dispatch.table.view();
        let Some(primary) = view.primary(change.group) else { return Ok(None) };
        if primary.epoch <= change.after {
            return Ok(None);
        }

        // The group has a new primary. A failover may have been faster than the requested change.
        if change.wanted.is_some_and(|wanted| wanted != primary.node) {
            let reason = format!(
                "{}, not the requested node, became primary of group {} in epoch {}; repeat the command to try again",
                primary.node, change.group, primary.epoch.0
            );
            return Err(error_to_status(&RequestError::Unfinished { reason }));
        }

        if self.has_taken_over(&view, change.group, primary).await { Ok(Some(primary)) } else { Ok(None) }
    }

    /// Whether `primary` reports that it serves the group. The routing table can name it before that.
    async fn has_taken_over(&self, view: &RoutingView, group: GroupId, primary: Primary) -> bool {
        let Ok(status) = self.node_status(view, primary.node).await else {
            return false;
        };
        let mut reports = status.groups.iter().filter(|report| report.id == group.0);
        reports.any(|report| is_from_primary(report) && report.ready && report.epoch >= primary.epoch.0)
    }
}
