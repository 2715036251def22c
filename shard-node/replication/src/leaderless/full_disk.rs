//! Lets a group continue without the replicas whose disks are full.
//!
//! A full replica is *suspended* if it is a learner, or if the members with ample room form a write quorum. It then
//! stores no writes, as if their messages were lost. It stays a member, and repair updates it once it has room.
//!
//! The *floor* is the set of writes that every replica is known to have. It would stop at such a replica, and the peers
//! would keep all index entries and tombstones. A replica that is far behind therefore *waives* the writes that it
//! lacks: it stops being ready, and the floor rises without it. It returns by a full copy.
//!
//! A replica *clears* its store if the group has deleted the data that fills the disk. It *owes* the waived and cleared
//! writes, and is ready again once any peer has supplied them. If no member can, a cleared replica takes a new data id.

use super::dot_index::BYTES_PER_DOT;
use super::message::Report;
use super::replica::Replica;
use super::replica::transfer;
use crate::Room;
use fulcrum_types::{Dot, Member, Mono, NodeId, VersionVector};

/// The peers keep the missed writes of a replica up to its number of keys divided by this number.
const BACKLOG_DIVISOR: u64 = 8;
/// They keep so many times more if the read quorum needs the replica, because its waiver stops those reads.
const BACKLOG_FACTOR_FOR_READS: u64 = 4;

impl Replica {
    fn room_of(&self, node: NodeId) -> Room {
        if node == self.options.node { self.room } else { self.peers.get(node).map_or(Room::Ample, |peer| peer.room()) }
    }

    /// Whether a node answers, and has ample room.
    pub fn can_store(&self, node: NodeId) -> bool {
        self.room_of(node) == Room::Ample && self.peers.is_reachable(node)
    }

    /// Number of members that have ample room, and whose acknowledgements would count.
    pub fn members_with_room(&self) -> usize {
        let membership = self.membership();
        let counts = |member: &&Member| {
            let has_its_data =
                self.peers.latest_report(member.node).is_none_or(|report| report.responder.data == member.data);
            has_its_data && membership.replicas.contains(&member.node) && self.can_store(member.node)
        };
        membership.in_sync.iter().filter(counts).count()
    }

    /// Whether the group continues without the replica on `node`, because its disk is full.
    pub fn suspends(&self, node: NodeId) -> bool {
        self.room_of(node).is_full()
            && (!self.membership().is_in_sync(node) || self.members_with_room() >= self.quorums().write())
    }

    pub fn is_suspended(&self) -> bool {
        self.suspends(self.options.node)
    }

    pub fn suspended_peers(&self) -> Vec<NodeId> {
        self.peers.configured().iter().copied().filter(|node| self.suspends(*node)).collect()
    }

    /// Whether a full disk rejects the objects of a peer. It takes only writes whose quorum needs it. A peer that cannot
    /// hear this replica does not know that the disk is full, and still accepts new data.
    pub fn lacks_room_for(&self, from: NodeId, is_awaited: bool) -> bool {
        self.room.is_full() && (!is_awaited || !self.peers.is_reachable(from) || self.is_suspended())
    }
}

/// The latest reports of the other members that are ready and have ample room.
fn reports_with_room(replica: &Replica) -> Vec<&Report> {
    let membership = replica.membership();
    let report_of = |member: Member| {
        let report = replica.peers.latest_report(member.node)?;
        let has_room = report.has_ample_room && replica.can_store(member.node);
        (has_room && membership.counts_for_reads(member.node, report.responder)).then_some(report)
    };
    membership.members_except(replica.options.node).filter_map(report_of).collect()
}

/// How many writes the replica may miss before it waives them.
fn backlog_limit(replica: &Replica, peers_with_room: usize) -> u64 {
    let is_needed_for_reads = replica.state.ready && peers_with_room < replica.quorums().read();
    let factor = if is_needed_for_reads { BACKLOG_FACTOR_FOR_READS } else { 1 };
    let writes_per_page = replica.options.page_bytes.div_ceil(BYTES_PER_DOT) as u64;
    factor * writes_per_page.max(replica.state.totals.keys / BACKLOG_DIVISOR)
}

/// Returns the writes that the replica should waive now. A write quorum has them, so each later takeover brings them.
pub(super) fn writes_to_waive(replica: &Replica, now: Mono) -> Option<VersionVector> {
    // A waiver makes a running copy obsolete, so a short wait for merges must not cause one.
    let paused_for = transfer::paused_for(replica, now)?;
    if !replica.is_suspended() && paused_for < replica.options.hand_over_within {
        return None;
    }

    let reports = reports_with_room(replica);
    if reports.len() < replica.quorums().write() {
        return None;
    }

    // The backlog consists of the writes that this replica lacks, and that the peers still keep.
    let Report { clock, floor, .. } = reports.first()?;
    let backlog = clock.count_ahead_of(&replica.state.clock).min(clock.count_above(floor));
    if backlog <= backlog_limit(replica, reports.len()) {
        return None;
    }

    // The waiver names no retired actors. The replica would have to discard its data if the peers forgot them.
    let bases: Vec<VersionVector> = reports.iter().map(|report| report.clock.base()).collect();
    let lowest =
        |dot: Dot| Dot { counter: bases.iter().map(|base| base.get(dot.actor)).fold(dot.counter, u64::min), ..dot };
    Some(bases.first()?.actors().map(lowest).collect())
}

/// What the replica owes during a copy from `source`. `None` if the full disk does not explain that peer's floor.
pub(super) fn owed_during_copy(replica: &Replica, source: NodeId) -> Option<VersionVector> {
    let mut owed = replica.state.owed.clone()?;
    owed.merge(&replica.state.clock.base());
    owed.covers_all(&replica.peers.latest_report(source)?.floor).then_some(owed)
}

/// Whether a member that was ready has regained all writes that it has waived or cleared.
pub(super) fn has_owed_writes(replica: &Replica) -> bool {
    let state = &replica.state;
    let Some(owed) = &state.owed else { return false };
    let is_copying = state.has_partial_copy() || replica.transfers.copy_position().is_some();
    replica.is_member() && !is_copying && !state.lacks_cleared_writes() && state.clock.base().covers_all(owed)
}

/// See [`super::Core::has_lost_cleared_writes`].
pub(super) fn has_lost_cleared_writes(replica: &Replica) -> bool {
    let lacks_them = |member: Member| {
        replica.peers.latest_report(member.node).is_some_and(|report| !report.clock.includes(&replica.state.cleared))
    };
    replica.state.lacks_cleared_writes() && replica.membership().members_except(replica.options.node).all(lacks_them)
}

/// See [`super::Core::obsolete_bytes`].
pub(super) fn obsolete_bytes(replica: &Replica) -> u64 {
    let mut holders = reports_with_room(replica);
    holders
        .retain(|report| report.clock.includes(&replica.state.clock) && report.clock.includes(&replica.state.cleared));

    // With W = 1, a single remaining copy suffices only if no other member has room for a second one.
    let quorums = replica.quorums();
    let others = replica.membership().members_except(replica.options.node);
    let possible_holders = others.filter(|member| replica.room_of(member.node) == Room::Ample).count();
    let is_dispensable = holders.len() >= quorums.write().max(possible_holders.min(2));
    if !is_dispensable || !replica.is_suspended() || replica.slots.is_splitting {
        return 0;
    }
    holders.iter().map(|report| replica.state.totals.bytes.saturating_sub(report.data_bytes)).min().unwrap_or(0)
}
