//! Detects that a disk has reverted to an older copy of itself. Causes are restored volume snapshots, reverted virtual
//! machines and lost synced writes.
//!
//! Such a replica holds fewer entries than it once acknowledged, but cannot tell this from its disk. Three other
//! sources reveal the loss:
//!
//! - A primary remembers the highest index that each backup has acknowledged in its epoch, and sends that index in
//!   every heartbeat.
//! - In `sync`, every member of the in-sync set holds all committed entries. In `async`, the primary of an epoch holds
//!   all entries that it has committed. If such a replica lacks a committed entry, its disk has reverted.
//! - The runner compares the disk version on the disk with the one in the metadata store
//!   ([`crate::Restored::reverted`]).
//!
//! The replica then takes a new data id. No configuration lists that id, so the replica returns as a learner. Before a
//! restarted replica campaigns, it asks the other members for the extent of their logs. It never campaigns while one of
//! them has a longer log.
//!
//! If the disks of all members of the in-sync set have reverted, the replica with the most advanced log becomes
//! primary, even if it was not a member. It follows the forced start procedure and opens a loss certificate. If any
//! replica has not answered, the group waits for an operator, because that replica may have a longer log.
//!
//! A reversion goes undetected if the copy was made after the last increment of the disk version and no other holder of
//! the missing entries answers. [`super::restart`] covers that case.

use super::body::{HeartbeatClocks, LogExtent};
use super::campaign::log_order;
use super::core::OrderedReplica;
use crate::contract::{Effect, Header};
use fulcrum_types::{BootId, Epoch, Index, LogPosition, Member, Mode, Mono, NodeId, Now};
use std::cmp::Reverse;

impl OrderedReplica {
    pub(super) fn extent(&self) -> LogExtent {
        LogExtent {
            last: self.log.last(),
            committed: self.log.position_at(self.commit).unwrap_or_default(),
            leader_commit: self.backup.leader_commit,
            reverted_from: self.hard.reverted_from,
            has_dropped_tail: self.has_dropped_tail(),
            waits: self.must_wait(self.log.last()),
            asked_by: BootId::ZERO,
        }
    }

    /// Whether the sender has the same configuration as this replica, and that configuration lists this replica as a
    /// member.
    fn is_member_by(&self, header: Header) -> bool {
        let c = &self.hard.configuration;
        header.version == c.version && c.epoch == self.hard.epoch && self.is_member()
    }

    /// Whether the primary's message proves that this replica's log has lost entries that the replica acknowledged.
    pub(super) fn lacks_acknowledged(
        &self,
        header: Header,
        previous: LogPosition,
        commit: Index,
        heartbeat: HeartbeatClocks,
    ) -> bool {
        let last = self.log.last().index;
        let ours = heartbeat.acknowledged_data == self.me.data;
        let contradicted = previous.index <= heartbeat.acknowledged && !self.log.holds(previous);
        let acknowledged_more = ours && (heartbeat.acknowledged > last || contradicted);
        acknowledged_more || (self.mode() == Mode::Sync && commit > last && self.is_member_by(header))
    }

    /// Compares this replica's log with that of another replica. Gives up the data id if a committed entry is missing
    /// here.
    ///
    /// The sender's committed position counts only if the configuration lists the sender as a member. After a forced
    /// start, other replicas can still hold committed entries of the lost history.
    pub(super) fn compare_extent(
        &mut self,
        from: NodeId,
        header: Header,
        theirs: LogExtent,
        effects: &mut Vec<Effect>,
    ) {
        let sender = Member { node: from, data: header.data };
        let listed = self.hard.configuration.has_member(sender);
        let led = self.hard.configuration.primary == Some(self.me.node);
        let lacks_reported = theirs.leader_commit > self.log.last().index;
        let lacks = match self.mode() {
            Mode::Async => led && lacks_reported,
            Mode::Sync => lacks_reported || (listed && !self.log.holds(theirs.committed)),
            // A voter can lack committed entries even with an intact disk, so the comparison proves nothing.
            // `may_have_reverted` protects elections instead.
            Mode::Raft | Mode::Paxos | Mode::Leaderless => false,
        };
        if self.primary.is_none() && lacks && self.is_member_by(header) {
            self.give_up_data_id(effects);
        }
    }

    /// Takes a new data id, because this replica has lost entries that it acknowledged. The replica becomes a learner
    /// and no longer reports losses of epochs that it led.
    pub(super) fn give_up_data_id(&mut self, effects: &mut Vec<Effect>) {
        self.hard.reverted_from = self.me.data;
        self.hard.led = Epoch::ZERO;
        self.take_new_data_id();
        self.persist_hard_state(effects);
    }

    /// Whether a member gave up its listed data id because its disk had reverted.
    fn has_reverted(&self, member: Member) -> bool {
        let reverted_from = match self.backup.campaign.seen.get(&member.node) {
            _ if member.node == self.me.node => self.hard.reverted_from,
            Some(report) => report.extent.reverted_from,
            None => return false,
        };
        reverted_from == member.data
    }

    /// Whether the members with intact disks are too few to elect a primary.
    fn has_too_many_reverted(&self) -> bool {
        let members = self.hard.configuration.in_sync.iter();
        !self.can_elect(members.filter(|member| !self.has_reverted(**member)).count())
    }

    /// Whether the group may still start without an operator, although the disks of all members have reverted. After a
    /// restart, the replicas need up to four `grace` periods to report their logs.
    pub(super) fn awaits_start_after_reversion(&self, now: Mono) -> bool {
        let reports_pending = now.since(self.started.mono) <= self.options.grace * 4;
        self.starter_after_reversion().is_some() || (self.has_too_many_reverted() && reports_pending)
    }

    /// Returns the replica that becomes primary without an operator after the disks of all members have reverted. This
    /// is the replica with the most advanced log. Returns `None` if any replica has not answered, because it may have a
    /// longer log. Also returns `None` if a replica knows a newer configuration, which may list members with intact
    /// disks.
    pub(super) fn starter_after_reversion(&self) -> Option<NodeId> {
        let c = &self.hard.configuration;
        if c.in_sync.is_empty() || !self.has_too_many_reverted() {
            return None;
        }
        let mut newest = (log_order(self.log.last()), Reverse(self.me.node));
        for node in self.peers() {
            let report = self.backup.campaign.seen.get(&node);
            let report = report.filter(|report| report.version <= c.version)?;
            newest = newest.max((log_order(report.extent.last), Reverse(node)));
        }
        let (_, Reverse(node)) = newest;
        Some(node).filter(|node| c.replicas.contains(node))
    }

    pub(super) fn start_after_reversion(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.starter_after_reversion() == Some(self.me.node) {
            self.on_force(now, effects);
        }
    }
}
