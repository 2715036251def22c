//! Compares a candidate's log with the logs that the other members have reported to a restarted replica.
//!
//! The parent module defines when a log is verified, and how long the replica waits for that.

use super::Restart;
use crate::contract::body::LogExtent;
use crate::contract::{Header, Options};
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::log::log_order;
use crate::ordered::timers::AWAIT_VOTERS_GRACES;
use fulcrum_types::{BootId, Epoch, GroupConfiguration, LogPosition, Member, Mode, Mono, NodeId};
use std::collections::BTreeMap;

/// The answers to the canvasses of this incarnation.
#[derive(Clone, Debug, Default)]
pub(super) struct Answers {
    /// The last answer of each peer.
    last: BTreeMap<NodeId, (Header, LogExtent)>,
    /// The newest epoch in the first answer of any peer. It bounds the epochs that this replica may have forgotten.
    /// Epochs in later answers have begun after the restart.
    newest_epoch: Epoch,
}

/// How another member's answer compares with a candidate's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    /// The member has not answered, or has answered under a newer configuration.
    Silent,
    /// The member's log is more advanced than the candidate's.
    Longer,
    /// The member has another data id than the configuration lists.
    DataLost,
    /// The member's log is not longer, but it has dropped a tail.
    TailDropped,
    /// The member has its data, and its log is not longer than the candidate's.
    NotLonger,
}

impl Restart {
    /// Records a peer's answer to a canvass of the incarnation `boot`.
    pub(crate) fn note_answer(&mut self, boot: BootId, from: NodeId, header: Header, extent: LogExtent) {
        if self.is_log_confirmed() || extent.asked_by != boot {
            return;
        }

        let answers = &mut self.answers;
        let is_first = answers.last.insert(from, (header, extent)).is_none();
        if is_first {
            answers.newest_epoch = answers.newest_epoch.max(header.epoch);
        }
    }

    /// The newest epoch in which this replica may have voted without remembering it. 0 once the log is confirmed.
    pub(crate) fn forgettable_epoch(&self) -> Epoch {
        if self.is_log_confirmed() { Epoch::ZERO } else { self.answers.newest_epoch }
    }
}

/// Judges the log of a candidate by the answers. It changes nothing.
pub(crate) struct Verification<'a> {
    restart: &'a Restart,
    options: &'a Options,
    configuration: &'a GroupConfiguration,
    me: Member,
    is_member: bool,
    mode: Mode,
    in_sync_floor: usize,
    has_dropped_tail: bool,
}

impl LocalState {
    pub(crate) fn verification(&self) -> Verification<'_> {
        Verification {
            restart: &self.restart,
            options: &self.options,
            configuration: self.configuration(),
            me: self.me,
            is_member: self.is_member(),
            mode: self.mode(),
            in_sync_floor: self.in_sync_floor(),
            has_dropped_tail: self.has_dropped_tail(),
        }
    }
}

impl Verification<'_> {
    /// Whether this replica must not help to elect the candidate, however long the other members stay silent.
    pub(crate) fn must_wait(&self, candidate: LogPosition) -> bool {
        if self.mode == Mode::Async || !self.is_member {
            return false;
        }

        let always_waits = self.options.wait_after_restart || self.in_sync_floor > 1;
        let doubts_own_disk = self.restart.awaits_disk_check || self.has_dropped_tail;
        (always_waits || doubts_own_disk) && !self.is_verified(candidate)
    }

    /// Whether this voter must not support the candidate now, because the candidate may lack entries that this voter
    /// once acknowledged.
    pub(crate) fn must_withhold_vote(&self, now: Mono, candidate: LogPosition) -> bool {
        if self.must_wait(candidate) {
            return true;
        }
        self.is_soon_after_start(now) && self.silent_or_longer_members(candidate).next().is_some()
    }

    /// See [`crate::Status::waits_for`]. Empty in the first seconds after a start, when such a wait is normal.
    pub(crate) fn waits_for(&self, now: Mono, last: LogPosition) -> Vec<NodeId> {
        if self.is_soon_after_start(now) || !self.must_wait(last) {
            return Vec::new();
        }
        self.silent_or_longer_members(last).collect()
    }

    /// Whether a log that ends at `candidate` holds every committed entry that this replica may have forgotten.
    pub(crate) fn is_verified(&self, candidate: LogPosition) -> bool {
        // A voter's longer log disproves the candidate's. In `sync`, such a member counts as silent.
        let longer = self.count_members(candidate, Comparison::Longer);
        if longer > 0 && self.mode.is_voting() {
            return false;
        }

        // A complete set of answers proves the candidate's log.
        let silent = self.count_members(candidate, Comparison::Silent) + longer;
        if silent == 0 {
            return true;
        }

        // Otherwise every commit quorum must include a member that has answered with an intact log.
        let without_data = self.count_members(candidate, Comparison::DataLost);
        let members = self.configuration.in_sync.len();
        let commit_quorum = if self.mode.is_voting() { majority_of(members) } else { members };
        silent + without_data + self.count_suspects(candidate) < commit_quorum
    }

    /// Counts the members with a dropped tail, including this replica. Even without any, one member may run on an older
    /// copy.
    fn count_suspects(&self, candidate: LogPosition) -> usize {
        let peers = self.count_members(candidate, Comparison::TailDropped);
        (peers + usize::from(self.has_dropped_tail)).max(1)
    }

    fn count_members(&self, candidate: LogPosition, wanted: Comparison) -> usize {
        self.comparisons(candidate).filter(|(_, comparison)| *comparison == wanted).count()
    }

    fn silent_or_longer_members(&self, candidate: LogPosition) -> impl Iterator<Item = NodeId> {
        self.comparisons(candidate)
            .filter(|(_, comparison)| matches!(comparison, Comparison::Silent | Comparison::Longer))
            .map(|(node, _)| node)
    }

    /// Compares the answer of each other member with a candidate's log. Yields nothing once the log is confirmed.
    fn comparisons(&self, candidate: LogPosition) -> impl Iterator<Item = (NodeId, Comparison)> {
        let members: &[Member] = if self.restart.is_log_confirmed { &[] } else { &self.configuration.in_sync };
        members
            .iter()
            .filter(|member| member.node != self.me.node)
            .map(move |member| (member.node, self.compare_answer(*member, candidate)))
    }

    /// Classifies the last answer of one member.
    fn compare_answer(&self, member: Member, candidate: LogPosition) -> Comparison {
        match self.restart.answers.last.get(&member.node) {
            None => Comparison::Silent,
            // A newer configuration can have members that this replica has not asked.
            Some((header, _)) if header.version > self.configuration.version => Comparison::Silent,
            Some((header, _)) if header.data != member.data => Comparison::DataLost,
            Some((_, extent)) if log_order(extent.last) > log_order(candidate) => Comparison::Longer,
            Some((_, extent)) if extent.has_dropped_tail => Comparison::TailDropped,
            Some(_) => Comparison::NotLonger,
        }
    }

    fn is_soon_after_start(&self, now: Mono) -> bool {
        self.restart.uptime(now) < self.options.grace * AWAIT_VOTERS_GRACES
    }
}
