//! Compares the disks of the replicas, by the measurements of [`crate::ordered::pace`].
//!
//! A slow primary hands over. A slow `sync` backup is on probation, and [`super::membership`] removes it.

use super::Primary;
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

impl Primary {
    /// Finds the replicas that delay commits. A slow primary hands over to the fastest member.
    pub(super) fn tend_pace(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        let limits = local.options().slow;
        let usual = self.usual_pace(local, now.mono);
        self.own_disk.pace.judge(now.mono, usual, &limits);
        for peer in self.peers.values_mut() {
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
        let hand_over_after = limits.remove_after * (1 << self.own_disk.hand_overs.min(MAX_DOUBLINGS));
        if !self.own_disk.pace.is_slow_for(now.mono, hand_over_after) || self.hand_over.is_some() {
            return;
        }

        self.own_disk.pace.reset_slow_timer();
        if let Some(fastest) = self.fastest_backup(local, now.mono) {
            self.own_disk.hand_overs = self.own_disk.hand_overs.saturating_add(1);
            self.begin_hand_over(local, now, Some(fastest), effects);
        }
    }

    fn fastest_backup(&self, local: &LocalState, now: Mono) -> Option<NodeId> {
        let (_, node) = self
            .backups(local)
            .filter(|peer| !peer.is_leaving)
            .filter_map(|peer| Some((peer.pace.recent_average(now, &local.options().slow)?, peer.node)))
            .min()?;
        Some(node)
    }

    /// Time that the fastest quorum needs to persist an entry. A quorum is more than half of the members, and at least
    /// `min_in_sync`. If too few members were measured, returns `Duration::MAX`, so that no replica counts as slow.
    fn usual_pace(&self, local: &LocalState, now: Mono) -> Duration {
        let mut times: Vec<Duration> = self
            .backups(local)
            .map(|peer| &peer.pace)
            .chain([&self.own_disk.pace])
            .filter_map(|pace| pace.recent_average(now, &local.options().slow))
            .collect();
        times.sort_unstable();

        let quorum = majority_of(local.configuration().in_sync.len()).max(local.options().min_in_sync);
        times.get(quorum - 1).copied().unwrap_or(Duration::MAX)
    }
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
