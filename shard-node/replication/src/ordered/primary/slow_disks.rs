//! Compares the disks of the replicas, by the measurements of [`crate::ordered::pace`].
//!
//! A slow primary hands over. A slow `sync` backup is on probation, and [`super::membership`] removes it.

use super::hand_over::HandOver;
use super::peers::Peers;
use super::progress::PeerProgress;
use crate::contract::{Effect, Lapse, Probation, ProbationCause};
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::pace::Pace;
use fulcrum_types::{Mono, NodeId, Now};
use std::time::Duration;

/// How often the wait of a slow primary can double after failed hand-overs.
const MAX_DOUBLINGS: u32 = 4;

/// How fast the primary's own disk is.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnDisk {
    pub(super) pace: Pace,
    /// Number of hand-overs that this primary began because its disk is slow. None of them has succeeded so far,
    /// because a successful hand-over ends the primary role.
    hand_overs: u32,
}

impl OwnDisk {
    /// Finds the replicas that delay commits. If this primary is slow, returns the fastest member as its successor.
    pub(super) fn tend_pace(
        &mut self,
        peers: &mut Peers,
        hand_over: HandOver,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<NodeId> {
        let limits = local.options().slow;
        let usual = self.usual_pace(peers, local, now.mono);
        self.pace.judge(now.mono, usual, &limits);
        for peer in peers.iter_mut() {
            if local.is_async() {
                // In `async`, backups do not delay commits. Clear any slow state from before the change to `async`.
                peer.pace.reset_slow_timer();
            } else {
                let delay = peer.pace.judge(now.mono, usual, &limits);
                if let Some(probation) = probation_of_disk(local, now.mono, peer, delay) {
                    local.announce_probation(now, peer.node, probation, effects);
                }
            }
        }

        // Double the wait after each hand-over attempt, because every attempt blocks writes until the successor leads.
        // If the successor cannot take over, writes are blocked for more than one `grace`.
        let hand_over_after = limits.remove_after * (1 << self.hand_overs.min(MAX_DOUBLINGS));
        if !self.pace.is_slow_for(now.mono, hand_over_after) || hand_over.is_active() {
            return None;
        }

        self.pace.reset_slow_timer();
        let fastest = fastest_backup(peers, local, now.mono)?;
        self.hand_overs = self.hand_overs.saturating_add(1);
        Some(fastest)
    }

    /// Time that the fastest quorum needs to persist an entry. A quorum is more than half of the members, and at least
    /// `min_in_sync`. If too few members were measured, returns `Duration::MAX`, so that no replica counts as slow.
    fn usual_pace(&self, peers: &Peers, local: &LocalState, now: Mono) -> Duration {
        let mut times: Vec<Duration> = peers
            .backups(local)
            .map(|peer| &peer.pace)
            .chain([&self.pace])
            .filter_map(|pace| pace.recent_average(now, &local.options().slow))
            .collect();
        times.sort_unstable();

        let quorum = majority_of(local.configuration().in_sync.len()).max(local.options().min_in_sync);
        times.get(quorum - 1).copied().unwrap_or(Duration::MAX)
    }
}

fn fastest_backup(peers: &Peers, local: &LocalState, now: Mono) -> Option<NodeId> {
    let (_, node) = peers
        .backups(local)
        .filter(|peer| !peer.is_leaving)
        .filter_map(|peer| Some((peer.pace.recent_average(now, &local.options().slow)?, peer.node)))
        .min()?;
    Some(node)
}

/// The probation that a backup with this delay earns now.
fn probation_of_disk(local: &LocalState, now: Mono, peer: &PeerProgress, delay: Duration) -> Option<Probation> {
    let limits = &local.options().slow;
    let cause = ProbationCause::SlowDisk;
    if local.is_voting() || delay <= limits.return_below {
        return None;
    }

    // The disk must be fast during the whole probation. Each new start costs messages, so it has a minimum interval.
    if let Some(current) = local.probations.current(peer.node, now).filter(|current| current.cause == cause) {
        let is_due = now.since(current.since) >= local.options().silent_after;
        return is_due.then(|| Probation::new(cause, current.relapses, now, limits));
    }

    let lapse = Lapse { cause, began: now, cost: limits.remove_after };
    peer.pace.is_slow(now, limits).then(|| Probation::after(lapse, local.probations.last(peer.node), now, limits))
}
