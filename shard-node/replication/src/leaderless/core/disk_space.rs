//! What the core and its runner exchange about disk space. The module `full_disk` states the rules.

use super::Core;
use crate::Room;
use crate::leaderless::replica::transfer;
use crate::leaderless::{ClearedState, full_disk};
use fulcrum_types::{Mono, NodeId};

impl Core {
    /// Tells the core the room on the disks of its own node and its peers.
    pub fn set_rooms(&mut self, room_of: impl Fn(NodeId) -> Room) {
        self.replica.room = room_of(self.replica.options.node);
        self.replica.peers.set_rooms(room_of);
    }

    /// Pauses or continues a full copy or a long repair, which could fill the disk. A tick continues after a pause.
    pub fn set_transfer_admitted(&mut self, is_admitted: bool) {
        self.replica.transfers.set_admitted(is_admitted);
    }

    /// The bytes that the running transfer will still add to the disk, as an estimate. `None` for a repair that is
    /// likely to fit into one page.
    #[must_use]
    pub fn transfer_growth(&self) -> Option<u64> {
        transfer::growth(&self.replica)
    }

    /// Whether the group continues without the replica on `node`, because its disk is full.
    #[must_use]
    pub fn suspends(&self, node: NodeId) -> bool {
        self.replica.suspends(node)
    }

    /// Number of members that answer and have ample room.
    #[must_use]
    pub fn members_with_room(&self) -> usize {
        self.replica.members_with_room()
    }

    /// Whether a new group will have a write quorum with ample room, once its other founders are members.
    #[must_use]
    pub fn awaits_members_with_room(&self) -> bool {
        let membership = self.replica.membership();
        let with_room = membership.replicas.iter().filter(|node| self.replica.can_store(**node)).count();
        membership.in_sync.len() < self.replica.options.replication_factor
            && with_room >= self.replica.quorums().write()
    }

    /// By how many bytes of [`Self::totals`] the group has shrunk since it suspended this replica.
    ///
    /// A result above 0 proves that a write quorum of other members has all writes of this replica. The runner may then
    /// open it on an empty store with the same data id and [`Self::cleared_state`], because the group loses nothing.
    #[must_use]
    pub fn obsolete_bytes(&self) -> u64 {
        full_disk::obsolete_bytes(&self.replica)
    }

    /// The state with which the replica continues on an empty store.
    #[must_use]
    pub fn cleared_state(&self) -> ClearedState {
        self.replica.state.to_cleared()
    }

    /// Whether no member still has the writes that this replica has cleared. The runner must then open it with a new
    /// data id.
    #[must_use]
    pub fn has_lost_cleared_writes(&self) -> bool {
        full_disk::has_lost_cleared_writes(&self.replica)
    }

    /// Makes the replica ready once it has what it has waived or cleared. It then equals a member that was down.
    pub(super) fn return_from_full_disk(&mut self, now: Mono) {
        let options = &self.replica.options;
        let awaits_peers = options.wait_after_restart || now.since(self.started) < options.silent_after;
        if (self.was_ready_before_waiver || !awaits_peers) && full_disk::has_owed_writes(&self.replica) {
            self.replica.state.forget_copies();
            self.replica.state.become_ready();
        }
    }

    /// Lets the floor of the peers pass this replica, if a lack of room has put it far behind.
    pub(super) fn waive_backlog(&mut self, now: Mono) {
        if let Some(writes) = full_disk::writes_to_waive(&self.replica, now) {
            let owed = self.replica.state.owed_with(&writes);
            self.was_ready_before_waiver |= self.replica.state.ready;
            self.start_takeover(now);
            self.replica.state.set_owed(owed);
            self.replica.transfers.waive(now, writes);
        }
    }
}
