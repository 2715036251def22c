//! What a node knows about the room on all disks, and the writes that this room allows.

use super::NodeContext;
use crate::timers::{LEAVE_BEHIND_WITHIN, ROOM_LIFETIME};
use fulcrum_replication::{Room, Rooms};
use fulcrum_storage::Fullness;
use fulcrum_types::{Mono, Mutation, NodeId, RequestError};
use std::collections::BTreeMap;

/// The journal may lag by the spare disk space divided by this number, so that the admitted writes fit.
const STAGED_SPACE_DIVISOR: u64 = 4;
/// It may always lag by this many bytes.
const STAGED_BYTES_MIN: u64 = 256 * 1024;

/// The recent reports of all nodes on their disks, including this node's.
#[derive(Default)]
pub(crate) struct RoomReports {
    rooms: Rooms,
    times: BTreeMap<NodeId, ReportTimes>,
}

struct ReportTimes {
    newest: Mono,
    /// When the disk last became full, or last had room.
    full_since: Mono,
}

impl RoomReports {
    pub(crate) fn rooms(&self) -> &Rooms {
        &self.rooms
    }

    pub(crate) fn note(&mut self, now: Mono, node: NodeId, room: Room) {
        let times = self.times.entry(node).or_insert(ReportTimes { newest: now, full_since: now });
        times.newest = now;
        if !room.is_full() || !self.rooms.of(node).is_full() {
            times.full_since = now;
        }
        self.rooms.set(node, room);
    }

    /// Forgets old reports, so that a node that is down blocks no write.
    pub(crate) fn expire(&mut self, now: Mono) {
        for (node, _) in self.times.extract_if(.., |_, times| now.since(times.newest) >= ROOM_LIFETIME) {
            self.rooms.set(node, Room::Ample);
        }
    }

    /// Whether a group may not have reacted yet to the full disk of `node`. Its time starts again at `reconfigured_at`,
    /// because a new group or a new primary can begin with a member that has been full for long.
    pub(crate) fn is_newly_full(&self, node: NodeId, reconfigured_at: Mono) -> bool {
        let Some(times) = self.times.get(&node) else { return true };
        times.newest.since(times.full_since.max(reconfigured_at)) < LEAVE_BEHIND_WITHIN
    }
}

impl NodeContext {
    /// The room of this node or of a peer. A peer that is down counts as [`Room::Ample`].
    pub(crate) fn room_of(&self, node: NodeId) -> Room {
        let reported = self.room_reports.rooms.of(node);
        if node != self.io.node {
            return reported;
        }
        match self.io.store.fullness() {
            Fullness::Normal => reported.min(Room::Tight),
            Fullness::Full => Room::Full,
            Fullness::Exhausted => Room::Exhausted,
        }
    }

    /// Rejects writes that add data while this node or one of `members` has a full disk, and deletes while that
    /// disk is exhausted. Rejects all writes while the journal lags.
    pub(crate) fn check_room<'a>(
        &self,
        members: &[NodeId],
        mutations: impl Iterator<Item = &'a Mutation>,
    ) -> Result<(), RequestError> {
        let own = self.io.node;
        let peers = members.iter().copied().filter(|member| *member != own);
        let mut nodes = std::iter::once(own).chain(peers);
        if let Some(node) = nodes.clone().find(|node| self.room_of(*node).is_full()) {
            // A full disk still accepts renewals and deletes.
            let mut has_deletes = false;
            for mutation in mutations {
                match mutation {
                    Mutation::Renew { .. } => {}
                    Mutation::Delete => has_deletes = true,
                    _ => return Err(RequestError::DiskFull { node }),
                }
            }
            // Merges usually make room within seconds, so the client should retry.
            if has_deletes && nodes.any(|node| self.room_of(node) == Room::Exhausted) {
                return Err(RequestError::Overloaded);
            }
        }

        if self.is_journal_behind() { Err(RequestError::Overloaded) } else { Ok(()) }
    }

    /// Whether the writes that are not durable yet exceed their limit in memory, or their share of the free disk space.
    fn is_journal_behind(&self) -> bool {
        let pending = self.io.store.pending_bytes();
        if pending > self.settings.staged_bytes_max {
            return true;
        }
        let is_large = pending as u64 > STAGED_BYTES_MIN;
        is_large && pending as u64 > self.io.store.spare_bytes() / STAGED_SPACE_DIVISOR
    }
}
