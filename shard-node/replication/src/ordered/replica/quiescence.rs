//! Decides whether a replica is idle, and applies the heartbeats that the runner exchanged for it.
//!
//! A [`Contact`] has the same effect on leases, promises and staleness bounds as the heartbeat or acknowledgement that
//! it replaces. See [`crate::contract::NodeHeartbeat`].

use super::OrderedReplica;
use crate::contract::{Contact, Idle, IdleState};
use crate::ordered::local::LocalState;
use crate::ordered::timers::SILENT_HEARTBEATS;
use fulcrum_types::{Mono, NodeId, Now};
use std::time::Duration;

impl OrderedReplica {
    /// See [`crate::Replica::idle`].
    pub(super) fn as_idle(&self, now: Now) -> Option<Idle> {
        let local = &self.local;
        if !is_at_rest(local, now.mono) {
            return None;
        }

        // A quiescent replica resumes after this much silence, and in any case before the lease ends.
        let options = local.options();
        let round_trip = match &self.primary {
            Some(primary) => primary.peers.longest_round_trip(local, now.mono),
            None => Duration::ZERO,
        };
        let silent_after = (options.gap_after() + round_trip * 2).min(options.lease);

        if let Some(primary) = &self.primary {
            let silent_at = primary.idle_until(local, now, silent_after)?;
            return Some(describe_idle(local, local.me().node, primary.peers.nodes(), silent_at, silent_after));
        }

        // A backup exchanges heartbeats only with its primary, which it trusts for `grace` after the last one.
        let leader = self.backup.idle_leader(local)?;
        let last_heartbeat = self.backup.promises.trusts_until() - options.grace;
        let idle = describe_idle(local, leader, vec![leader], last_heartbeat + silent_after, silent_after);
        Some(Idle { promise: self.backup.promises.next_length(local), ..idle })
    }

    pub(super) fn on_resume(&mut self, now: Now, contacts: &[Contact]) {
        for contact in contacts {
            self.local.wall_clocks.note_reading(contact.from, contact.wall_ms, contact.received);
        }

        match &mut self.primary {
            Some(primary) => primary.resume(&mut self.local, now, contacts),
            None => self.backup.resume(&mut self.local, contacts),
        }
    }
}

/// Checks the idle conditions that apply to both primaries and backups.
fn is_at_rest(local: &LocalState, now: Mono) -> bool {
    let last = local.log().last().index;
    let is_complete = local.disk().persisted() == last && local.commit() == last && local.applied() == last;
    let is_settled = local.has_current_configuration() && local.disk().after_appends().is_none();
    let stays_member = local.is_member() && local.is_healthy(now) && !local.health.is_leaving;

    // The runner may notice a silent peer one heartbeat interval and one tick late. The replica must still resume
    // before any timeout.
    let options = local.options();
    let noticed_within = options.heartbeat * (SILENT_HEARTBEATS + 2);
    let resumes_in_time = noticed_within <= options.lease.min(options.silent_after);

    is_complete && is_settled && stays_member && resumes_in_time
}

/// Describes an idle replica that makes no promises.
fn describe_idle(
    local: &LocalState,
    primary: NodeId,
    peers: Vec<NodeId>,
    silent_at: Mono,
    silent_after: Duration,
) -> Idle {
    // Only an active replica releases the entries that it has kept for an absent peer.
    let options = local.options();
    let keeps_entries = options.serves_absent_peers() && local.has_surplus_entries();

    Idle {
        state: IdleState { epoch: local.epoch(), version: local.configuration().version, index: local.commit() },
        primary,
        peers,
        heartbeat: options.heartbeat,
        promise: Duration::ZERO,
        silent_at,
        silent_after,
        drift_ppm: options.drift_ppm,
        needs_ticks: keeps_entries || !local.metadata.changes().is_settled() || !local.transfers.detached().is_empty(),
    }
}
