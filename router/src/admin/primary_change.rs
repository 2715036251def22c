//! Waits for an operator-requested change of primary to complete.
//!
//! A shard-node can only confirm that it has started the change. The change completes on another node or is abandoned.
//! This module therefore waits, within the deadline, until the routing table shows a newer epoch and the new primary is
//! ready. Meanwhile the router repeats the request, which restarts an abandoned change and does not affect one in
//! progress.

use super::cluster_status::is_from_primary;
use super::{AdminService, ShardClient, timed};
use fulcrum_api::wire::internal;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_server::routing::{Primary, RoutingView};
use fulcrum_types::{Epoch, GroupId, NodeId, RequestError};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Interval between two checks, unless the routing table changes earlier.
const LOOK: Duration = Duration::from_millis(50);
/// Interval between two repetitions of the request.
const REPEAT: Duration = Duration::from_millis(500);
/// Part of the deadline that is reserved for sending the response.
const TRAVEL: Duration = Duration::from_millis(100);

/// A request that asks a shard-node to start a change of primary.
pub(crate) enum PromotionCommand {
    /// Ask the primary to transfer its role.
    HandOver(internal::HandOverRequest),
    /// Ask a replica to force-start a group whose configured replicas have all lost their data.
    ForceStart(internal::ForceStartRequest),
}

impl PromotionCommand {
    async fn give(&self, client: &mut ShardClient) -> Result<(), Status> {
        match self {
            PromotionCommand::HandOver(command) => client.hand_over(timed(*command)).await.map(drop),
            PromotionCommand::ForceStart(command) => client.force_start(timed(command.clone())).await.map(drop),
        }
    }
}

/// Rejects a change of primary in a `leaderless` group.
pub(crate) fn has_primary(view: &RoutingView, group: GroupId) -> Result<(), Status> {
    if !view.map.is_leaderless(group) {
        return Ok(());
    }
    let reason = format!(
        "group {group} is leaderless and has no primary; nothing was changed; only sync, async, raft and paxos groups \
         have one"
    );
    Err(error_to_status(&RequestError::Invalid { reason }))
}

/// A change of primary to wait for.
pub(crate) struct PrimaryChange {
    pub(crate) group: GroupId,
    pub(crate) command: PromotionCommand,
    /// The change is complete only when the group has a primary in an epoch later than this one.
    pub(crate) after: Epoch,
    /// The node that should become primary, if a particular one is required.
    pub(crate) wanted: Option<NodeId>,
}

impl AdminService {
    /// Repeats the request for the change until the group has a new primary. Fails if the first request fails. Ignores
    /// errors of later requests, because the change may already be in progress.
    pub(crate) async fn until_led(
        &self,
        primary_change: &PrimaryChange,
        until: Instant,
        mut client: ShardClient,
    ) -> Result<Primary, Status> {
        let mut changes = self.dispatch.table.changes();
        primary_change.command.give(&mut client).await?;
        let mut asked = Instant::now();
        let until = until - TRAVEL;
        loop {
            changes.mark_unchanged();
            if let Some(primary) = self.successor(primary_change).await? {
                return Ok(primary);
            }
            let now = Instant::now();
            if now >= until {
                return Err(error_to_status(&RequestError::Unknown {
                    reason: format!(
                        "group {} did not get a new primary before the deadline, see `fulcrum status`",
                        primary_change.group
                    ),
                }));
            }
            if now >= asked + REPEAT {
                asked = now;
                let _ = primary_change.command.give(&mut client).await;
            }
            let _ = timeout_at(until.min(now + LOOK), changes.changed()).await;
        }
    }

    /// Returns the new primary once it has taken over.
    async fn successor(&self, primary_change: &PrimaryChange) -> Result<Option<Primary>, Status> {
        let view = self.dispatch.table.view();
        let newer = view.primary(primary_change.group).filter(|p| p.epoch > primary_change.after);
        let Some(primary) = newer else { return Ok(None) };
        if primary_change.wanted.is_some_and(|wanted| wanted != primary.node) {
            let reason = format!(
                "{}, not the requested node, became primary of group {} in epoch {}; repeat the command to try again",
                primary.node, primary_change.group, primary.epoch.0
            );
            return Err(error_to_status(&RequestError::Invalid { reason }));
        }
        Ok(self.has_taken_over(&view, primary_change.group, primary).await.then_some(primary))
    }

    async fn has_taken_over(&self, view: &RoutingView, group: GroupId, primary: Primary) -> bool {
        let Ok(status) = self.node_status(view, primary.node).await else {
            return false;
        };
        let mut reports = status.groups.iter().filter(|report| report.id == group.0);
        reports.any(|report| is_from_primary(report) && report.ready && report.epoch >= primary.epoch.0)
    }
}
