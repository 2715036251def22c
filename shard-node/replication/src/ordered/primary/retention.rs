//! Decides which applied entries the peers still need.
//!
//! The primary compacts its own log by the result, and sends the result to the backups with each heartbeat.
//!
//! The entries that a member of the in-sync set lacks always stay in `sync` and `async`. Those that other peers lack
//! stay only within limits of size and time, because a snapshot can replace them.

use super::peers::Peers;
use super::progress::PeerProgress;
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mono};
use std::time::Duration;

impl Peers {
    /// Highest index that every member of the in-sync set has on disk. In `raft` and `paxos`, commits do not wait for
    /// every voter, so this function ignores voters that are silent or lag too far.
    pub(super) fn held_by_all(&self, local: &LocalState, now: Mono) -> Index {
        if !local.is_voting() {
            return self.persisted_by_quorum(local);
        }

        let options = local.options();
        let mut held = local.disk().persisted().min(local.commit());
        for peer in self.iter() {
            let follows_log = peer.silence(now) <= options.silent_after && peer.next > local.log().stored_after();
            let limit = options.catch_up_log_bytes(peer.snapshot_count());
            if follows_log && !peer.is_left_behind() && local.log().may_keep(peer.persisted, limit) {
                held = held.min(peer.persisted);
            }
        }
        held
    }

    /// Highest index up to which the replicas may compact their logs. The in-sync set needs the entries after `held`.
    /// Up to a size limit, the logs also keep the entries that learners and absent peers need.
    pub(super) fn needed_after(&self, local: &LocalState, now: Mono, held: Index) -> Index {
        self.iter().filter_map(|peer| kept_for(local, now, peer)).fold(held, Index::min)
    }

    /// Highest index that no peer needs.
    pub(crate) fn last_unneeded(&self, local: &LocalState, now: Mono) -> Index {
        self.needed_after(local, now, self.held_by_all(local, now))
    }

    /// Highest index that may leave the memory.
    pub(crate) fn last_evictable(&self, local: &LocalState, now: Mono) -> Index {
        if local.is_voting() { local.commit() } else { self.held_by_all(local, now) }
    }
}

/// The index after which the log keeps entries for a peer. None if the peer must catch up from a new snapshot.
fn kept_for(local: &LocalState, now: Mono, peer: &PeerProgress) -> Option<Index> {
    let options = local.options();
    let after = peer.needs_entries_after(local.log().stored_after())?;
    // A peer with a full disk counts as absent.
    let silence = peer.silence(now);
    let full_for = if peer.receives_snapshot() { Duration::ZERO } else { peer.left_behind_for(now) };
    if silence.max(full_for) > options.absence_max() {
        return None;
    }

    // A peer that answers, or has begun to catch up, may keep a longer log than an absent one.
    let is_present = silence <= options.silent_after || peer.is_catching_up();
    let limit = if is_present && !peer.is_left_behind() {
        options.catch_up_log_bytes(peer.snapshot_count())
    } else {
        options.absence_log_bytes()
    };
    if local.log().may_keep(after, limit) { Some(after) } else { None }
}
