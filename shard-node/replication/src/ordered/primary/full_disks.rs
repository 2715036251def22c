//! Lets a group go on without the replicas whose disks are full (rule "full disks").
//!
//! The primary *suspends* a full peer if the members with ample room suffice for writes. A suspended peer receives
//! heartbeats, but no entries. A voter stays a voter. In `sync` and `async`, [`super::membership`] first removes the
//! peer from the in-sync set. A full primary hands over, and its successor suspends it.
//!
//! If too few members have ample room, all of them keep following the log, and the runner rejects new data.
//!
//! No decision here affects safety, because a peer counts only for the entries that it has acknowledged.

use super::peers::Peers;
use super::progress::PeerProgress;
use crate::contract::{Effect, Options, ProposalError, Room};
use crate::ordered::limits::members_for_writes;
use crate::ordered::local::LocalState;
use crate::ordered::timers::FULL_HAND_OVER_GRACES;
use fulcrum_types::{Member, Mono, NodeId, Now};

/// A full peer can take entries of this size from the reserve of its disk.
const SMALL_LAG_BYTES: usize = 64 * 1024;

/// Decides when a primary hands over because its own disk is full.
#[derive(Clone, Debug)]
pub(super) struct OwnRoom {
    next_hand_over: Mono,
}

impl OwnRoom {
    pub(super) fn new(now: Mono) -> Self {
        Self { next_hand_over: now }
    }

    /// The member with ample room that should take over, if this disk is full and the group could go on without it.
    pub(super) fn successor(
        &self,
        peers: &Peers,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<NodeId> {
        if now.mono < self.next_hand_over || !peers.should_yield_for_room(local, now.mono) {
            return None;
        }
        // Without the metadata store, the successor could not take over, and the attempt would only stop reads.
        if !local.is_voting() && !local.metadata.hears_store(now.mono) {
            local.metadata.read_configuration(now, effects);
            return None;
        }

        let candidates = peers.backups(local).filter(|peer| usable_room(local, now.mono, peer) == Room::Ample);
        let best = candidates.max_by_key(|peer| (peer.is_past_start_grace(now.mono, local.options()), peer.persisted));
        best.map(|peer| peer.node)
    }

    pub(super) fn note_hand_over(&mut self, now: Mono, options: &Options) {
        self.next_hand_over = now + options.grace * FULL_HAND_OVER_GRACES;
    }
}

impl Peers {
    /// Decides without which peers the group goes on.
    pub(super) fn tend_full_peers(&mut self, local: &LocalState, now: Mono, effects: &mut Vec<Effect>) {
        if !local.rooms.has_full_disk() && !self.iter().any(PeerProgress::is_left_behind) {
            return;
        }

        let quorum_room = self.quorum_room(local, now);
        for peer in self.iter_mut() {
            let is_left_behind = should_leave_behind(local, now, peer, quorum_room);
            peer.set_left_behind(now, is_left_behind, effects);
        }
    }

    pub(super) fn should_yield_for_room(&self, local: &LocalState, now: Mono) -> bool {
        local.rooms.of(local.me().node).is_full() && self.quorum_room(local, now) == Room::Ample
    }

    /// Fails if a majority answers only with the help of suspended voters, so that no proposal could commit.
    pub(super) fn check_writable_majority(&self, local: &LocalState, now: Mono) -> Result<(), ProposalError> {
        if !local.is_voting() || !self.backups(local).any(PeerProgress::is_left_behind) {
            return Ok(());
        }

        let is_writable = |peer: &&PeerProgress| !peer.is_left_behind() && peer.is_responsive(now, local.options());
        let have = 1 + self.backups(local).filter(is_writable).count();
        let need = needed_members(local);
        if have < need { Err(ProposalError::NotEnoughReplicas { have, need }) } else { Ok(()) }
    }

    /// The best room that enough members for a write have.
    fn quorum_room(&self, local: &LocalState, now: Mono) -> Room {
        // A new primary trusts the members that have had no time to answer. It would otherwise flood a full peer.
        let room_of = |member: &Member| match self.get(member.node) {
            Some(peer) if peer.has_other_data_than(*member) => Room::Exhausted,
            Some(peer) => usable_room(local, now, peer),
            None => local.rooms.of(member.node),
        };
        let mut rooms: Vec<Room> = local.configuration().in_sync.iter().map(room_of).collect();
        rooms.sort_unstable();
        rooms.get(needed_members(local) - 1).copied().unwrap_or(Room::Exhausted)
    }
}

fn needed_members(local: &LocalState) -> usize {
    members_for_writes(local.is_voting(), local.configuration().in_sync.len(), local.options().min_in_sync)
}

/// The room of a peer. A peer that could not store the next write counts as exhausted.
fn usable_room(local: &LocalState, now: Mono, peer: &PeerProgress) -> Room {
    let is_available = peer.is_responsive(now, local.options()) && !peer.is_leaving && !peer.receives_snapshot();
    if is_available { local.rooms.of(peer.node) } else { Room::Exhausted }
}

fn should_leave_behind(local: &LocalState, now: Mono, peer: &PeerProgress, quorum_room: Room) -> bool {
    let room = local.rooms.of(peer.node);
    if !room.is_full() {
        // A silent node reports nothing. After its return, an acknowledgement can precede the next report.
        return peer.is_left_behind() && !peer.answers_steadily(now, local.options());
    }

    // A peer that needs more than the log in memory was probably suspended by an earlier primary.
    let is_far_behind = peer.next <= local.log().compacted().index;
    if quorum_room == Room::Ample || (quorum_room == Room::Tight && is_far_behind) {
        return true;
    }

    // The disks fill together, so the peer must receive the deletes. But many entries would exhaust its reserve, and an
    // exhausted member pauses all deletes.
    let is_stuck = room == Room::Exhausted && peer.stalled_for(now) > local.options().lag_after;
    (peer.is_left_behind() || is_stuck) && lacks_many_commits(local, peer)
}

fn lacks_many_commits(local: &LocalState, peer: &PeerProgress) -> bool {
    if peer.persisted < local.log().compacted().index {
        return true;
    }

    let mut bytes = 0;
    for entry in local.log().entries_from(peer.persisted.next()) {
        if entry.position.index > local.commit() || bytes > SMALL_LAG_BYTES {
            break;
        }
        bytes += entry.size();
    }
    bytes > SMALL_LAG_BYTES
}
