//! Decides when a restarted replica may take part in an election.
//!
//! After a restart, a log can lack entries that the replica has acknowledged. The disk can be an older copy, or the
//! recovery has dropped an unreadable tail. The replica therefore asks the other members for the ends of their logs. A
//! candidate's log is **verified** if no member has reported a longer log, and one of these conditions holds:
//!
//! - All members have answered.
//! - Too few members are silent or suspect to have committed an entry without the others. Every member with a dropped
//!   tail is suspect. If there is none, any one member is assumed to run on an older copy.
//!
//! The replica waits for that without a time limit in three cases: it has dropped a tail, the keyspace has the option
//! `wait_after_restart`, or the runner has not checked the disk version yet. Otherwise it stops waiting after some
//! seconds, and the election begins an **unverified** epoch ([`fulcrum_types::GroupConfiguration::unverified`]). A
//! replica that later truncates entries from before that epoch lists them in a loss certificate.
//!
//! None of this applies once a primary has confirmed the log.

use super::body::LogExtent;
use super::campaign::log_order;
use super::core::OrderedReplica;
use crate::contract::{Effect, Header};
use fulcrum_types::{Epoch, LogPosition, Member, Mono, NodeId};
use std::collections::BTreeMap;

/// For this many `grace` periods after a restart, every voter waits for all other voters before it votes.
const CAUTIOUS_GRACES: u32 = 4;

/// What a restarted replica knows about its disk and the other members, until its log is confirmed.
#[derive(Clone, Debug)]
pub(super) struct Restart {
    /// See [`crate::Restored::dropped_tail`].
    dropped_tail: u64,
    /// See [`crate::Restored::unchecked`].
    unchecked: bool,
    /// The last answer of each peer to a probe of this incarnation.
    answers: BTreeMap<NodeId, (Header, LogExtent)>,
    /// The newest epoch in the first answers of the peers.
    epoch: Epoch,
}

impl Restart {
    pub(super) fn new(dropped_tail: u64, unchecked: bool) -> Self {
        Self { dropped_tail, unchecked, answers: BTreeMap::new(), epoch: Epoch::ZERO }
    }
}

/// How another member's answer compares with a candidate's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Silent,
    Longer,
    /// The member has another data id than the configuration lists.
    DataLost,
    /// The member's log is not longer, but it has dropped a tail.
    TailDropped,
    Covered,
}

impl OrderedReplica {
    pub(super) fn has_dropped_tail(&self) -> bool {
        self.hard.checked_tail != self.restart.dropped_tail
    }

    /// Ends the doubt about this replica's log.
    pub(super) fn confirm_log(&mut self, effects: &mut Vec<Effect>) {
        self.confirmed = true;
        if self.has_dropped_tail() {
            self.hard.checked_tail = self.restart.dropped_tail;
            self.persist_hard_state(effects);
        }
    }

    pub(super) fn on_disk_checked(&mut self, reverted: bool, effects: &mut Vec<Effect>) {
        if std::mem::take(&mut self.restart.unchecked) && reverted {
            self.step_down("the primary's disk is an older copy", effects);
            self.give_up_data_id(effects);
        }
    }

    pub(super) fn note_answer(&mut self, from: NodeId, header: Header, extent: LogExtent) {
        if self.confirmed || extent.asked_by != self.boot {
            return;
        }
        if self.restart.answers.insert(from, (header, extent)).is_none() {
            self.restart.epoch = self.restart.epoch.max(header.epoch);
        }
    }

    /// The newest epoch in which this replica may have voted without remembering it.
    pub(super) fn forgettable_epoch(&self) -> Epoch {
        if self.confirmed { Epoch::ZERO } else { self.restart.epoch }
    }

    /// Compares the answer of each other member with a candidate's log. Yields nothing once the log is confirmed.
    fn comparisons(&self, candidate: LogPosition) -> impl Iterator<Item = (NodeId, Comparison)> {
        let c = &self.hard.configuration;
        let compare = move |member: &Member| match self.restart.answers.get(&member.node) {
            None => Comparison::Silent,
            // A newer configuration can have members that this replica has not asked.
            Some((header, _)) if header.version > c.version => Comparison::Silent,
            Some((header, _)) if header.data != member.data => Comparison::DataLost,
            Some((_, extent)) if log_order(extent.last) > log_order(candidate) => Comparison::Longer,
            Some((_, extent)) if extent.has_dropped_tail => Comparison::TailDropped,
            Some(_) => Comparison::Covered,
        };
        let is_in_doubt = !self.confirmed;
        let others = c.in_sync.iter().filter(move |m| is_in_doubt && m.node != self.me.node);
        others.map(move |member| (member.node, compare(member)))
    }

    /// The members that have not answered, or have a longer log than the candidate.
    fn objectors(&self, candidate: LogPosition) -> impl Iterator<Item = NodeId> {
        let objects = |(_, found): &(NodeId, Comparison)| matches!(found, Comparison::Silent | Comparison::Longer);
        self.comparisons(candidate).filter(objects).map(|(node, _)| node)
    }

    /// Whether a log that ends at `candidate` holds every committed entry that this replica may have forgotten.
    pub(super) fn is_verified(&self, candidate: LogPosition) -> bool {
        let count = |wanted| self.comparisons(candidate).filter(|(_, found)| *found == wanted).count();
        let members = self.hard.configuration.in_sync.len();
        let commit_quorum = if self.is_voting() { members / 2 + 1 } else { members };
        let suspects = (count(Comparison::TailDropped) + usize::from(self.has_dropped_tail())).max(1);
        let silent = count(Comparison::Silent);
        let has_witness = silent + count(Comparison::DataLost) + suspects < commit_quorum;
        count(Comparison::Longer) == 0 && (silent == 0 || has_witness)
    }

    /// Whether this replica must not help to elect the candidate, however long the other members stay silent.
    pub(super) fn must_wait(&self, candidate: LogPosition) -> bool {
        let waits = self.options.wait_after_restart || self.restart.unchecked || self.has_dropped_tail();
        waits && !self.is_async() && self.is_member() && !self.is_verified(candidate)
    }

    fn is_cautious(&self, now: Mono) -> bool {
        now.since(self.started.mono) < self.options.grace * CAUTIOUS_GRACES
    }

    /// Whether this voter must not support the candidate now, because the candidate may lack entries that this voter
    /// once acknowledged.
    pub(super) fn may_have_reverted(&self, now: Mono, candidate: LogPosition) -> bool {
        self.must_wait(candidate) || (self.is_cautious(now) && self.objectors(candidate).next().is_some())
    }

    /// See [`crate::Status::waits_for`]. Empty in the first seconds after a start, when such a wait is normal.
    pub(super) fn waits_for(&self, now: Mono) -> Vec<NodeId> {
        let (last, has_primary) = (self.log.last(), now < self.backup.trusts_until);
        if !has_primary && !self.is_cautious(now) && self.must_wait(last) {
            self.objectors(last).collect()
        } else {
            Vec::new()
        }
    }
}
