//! The steps of a clean shutdown. The node passes its duties to its peers, so that their groups need no failover.

use crate::runtime::inbox::{Inbox, Notice};
use crate::runtime::inquiry::Inquiry;
use crate::timers::{DRAIN_CHECK_EVERY, LEAVE_SETS_WITHIN};
use fulcrum_node::event::Event;
use fulcrum_node::{GroupStatus, NodeStatus};
use fulcrum_types::{Mode, NodeId, Role};
use std::time::Duration;
use tokio::sync::oneshot;

const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The most important duty that a stopping node still has in any of its groups.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RemainingDuty {
    /// The node is primary of a group that has other in-sync replicas.
    Primary,
    /// A split has not ended, or its child has not started. The node may become the first primary of that child.
    Split,
    /// The node is in an in-sync set with other replicas. Writes to that group would wait for the node.
    InSync,
    /// A leaderless replica with a write quorum of 1 may have the only copy of a write, and a peer can take it.
    OnlyCopy,
    Nothing,
}

impl RemainingDuty {
    fn of(status: &NodeStatus, groups: &[GroupStatus]) -> Self {
        if groups.iter().any(|group| has_peer_in_sync(group) && group.core.role == Role::Primary) {
            Self::Primary
        } else if status.has_undecided_fork || groups.iter().any(|group| group.sealed_for.is_some()) {
            Self::Split
        } else if groups.iter().any(|group| writes_wait_for(status.node, group)) {
            Self::InSync
        } else if groups.iter().any(has_only_copy) {
            Self::OnlyCopy
        } else {
            Self::Nothing
        }
    }
}

fn has_peer_in_sync(group: &GroupStatus) -> bool {
    group.core.present_members() > 1
}

/// In `raft`, `paxos` and `leaderless`, a replica stays in the configuration while it is down. No write waits for it.
fn writes_wait_for(node: NodeId, group: &GroupStatus) -> bool {
    matches!(group.mode, Mode::Sync | Mode::Async)
        && has_peer_in_sync(group)
        && group.core.configuration.is_in_sync(node)
}

/// Whether a leaderless replica can acknowledge writes alone, and every reachable peer lacks some of its writes.
fn has_only_copy(group: &GroupStatus) -> bool {
    let Some(status) = &group.leaderless else { return false };
    let smallest_backlog = status.peers.iter().filter(|peer| peer.reachable).map(|peer| peer.backlog).min();
    group.min_in_sync == 1 && smallest_backlog.is_some_and(|backlog| backlog > 0)
}

/// Transfers every primary role that another replica can take, and waits at most `within` for the transfers. Then waits
/// up to 1 s until the node has left the in-sync sets. The node stays in sets that have too few other members.
/// Within the same second, leaderless replicas pass their last writes to their peers.
pub(super) async fn drain(inbox: &Inbox, within: Duration) {
    inbox.event(Event::Drain);

    // `checks_left` counts down only while the node has no primary role left to transfer.
    let mut duty = RemainingDuty::Primary;
    let mut checks_left = LEAVE_SETS_WITHIN.as_millis() / DRAIN_CHECK_EVERY.as_millis();
    let wait_for_peers = async {
        loop {
            let (reply, status) = oneshot::channel();
            inbox.notice(Notice::Inquiry(Inquiry::Status(reply)));
            let Ok((node, groups)) = status.await else { return };

            duty = RemainingDuty::of(&node, &groups);
            match duty {
                RemainingDuty::Nothing => return,
                RemainingDuty::InSync | RemainingDuty::OnlyCopy if checks_left == 0 => return,
                RemainingDuty::InSync | RemainingDuty::OnlyCopy => checks_left -= 1,
                RemainingDuty::Primary | RemainingDuty::Split => {}
            }
            tokio::time::sleep(DRAIN_CHECK_EVERY).await;
        }
    };

    // Ignore a timeout. `duty` then contains the node's last known role, which selects the warning below.
    let _ = tokio::time::timeout(within, wait_for_peers).await;
    warn_about(duty);
}

/// Logs what it means for the groups that the node stops with this duty.
fn warn_about(duty: RemainingDuty) {
    match duty {
        RemainingDuty::Primary => tracing::warn!(
            "stopping while still the primary of some groups; other replicas take over when their promises end"
        ),
        RemainingDuty::Split => tracing::warn!("stopping during a split; its new group may need a failover"),
        RemainingDuty::InSync => tracing::warn!(
            "stopping while still in the in-sync set; writes to this node's groups stall until it is removed from \
             the set"
        ),
        RemainingDuty::OnlyCopy => tracing::warn!(
            "stopping with leaderless writes that no peer has confirmed; they may be unavailable until this node \
             returns"
        ),
        RemainingDuty::Nothing => {}
    }
}

/// Waits up to 1 s until all requests are answered, then another 20 ms so that the responses can be sent.
pub(super) async fn await_responses(inbox: &Inbox) {
    let answered = async {
        while inbox.outstanding() > 0 {
            tokio::time::sleep(DRAIN_CHECK_EVERY).await;
        }
    };
    // Requests that are unanswered after the timeout fail when the connection closes.
    let _ = tokio::time::timeout(ANSWER_WITHIN, answered).await;
    tokio::time::sleep(DRAIN_CHECK_EVERY).await;
}
