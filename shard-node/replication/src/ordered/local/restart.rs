//! Decides when a restarted replica may take part in an election.
//!
//! After a restart, a log can lack entries that the replica has acknowledged. The disk can be an older copy, or the
//! recovery has dropped the unreadable end of the journal (a **dropped tail**). The replica could then help to elect a
//! candidate that lacks committed entries. This doubt lasts until a primary or an election **confirms** the log.
//!
//! Until then, the replica asks the other members for the ends of their logs. A candidate's log is **verified** if no
//! member has reported a longer log, and one of these conditions holds:
//!
//! - All members have answered.
//! - Too few members are silent or suspect to have committed an entry without the others. Every member with a dropped
//!   tail is suspect. If there is none, any one member is assumed to run on an older copy.
//!
//! In `sync`, a member with a longer log counts as silent instead. It has no other committed entries than the members
//! with intact disks, and it may have failed since it answered.
//!
//! For example, a commit needs 3 of 5 voters. One silent voter and one suspect cannot have committed anything alone, so
//! the log is verified. With two silent voters, it is not.
//!
//! | situation | wait for a verified log |
//! | --- | --- |
//! | `sync` with a `min_in_sync` of 2 or more | unlimited |
//! | the replica has dropped a tail | unlimited |
//! | the keyspace has the option `wait_after_restart` | unlimited |
//! | the runner has not checked yet whether the disk is an older copy | unlimited |
//! | otherwise, and always in `async` | a few `grace` periods |
//!
//! An election without a verified log begins an **unverified** epoch
//! ([`fulcrum_types::GroupConfiguration::unverified`]). A replica that later truncates entries from before that epoch
//! lists them in a loss certificate.

use super::LocalState;
use crate::contract::{Effect, HardState, Header, Options, RestoredState};
use crate::ordered::body::LogExtent;
use crate::ordered::limits::majority_of;
use crate::ordered::log::log_order;
use fulcrum_types::{BootId, DataId, Epoch, LogPosition, Member, Mode, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// For this many `grace` periods after a restart, every voter waits for all other voters before it votes.
const AWAIT_VOTERS_GRACES: u32 = 4;

/// What a restarted replica knows about its disk and the other members, until its log is confirmed.
#[derive(Clone, Debug)]
pub(super) struct Restart {
    /// When this incarnation started.
    started: Mono,
    /// Whether the runner has stepped this incarnation.
    has_stepped: bool,
    /// Whether the restored hard state contains the current data id.
    is_data_id_stored: bool,
    /// Whether the log is known to hold every entry that this replica has acknowledged. After a restart, the disk may
    /// be an older copy, so this is false until a primary or an election confirms the log.
    is_log_confirmed: bool,
    /// Identifies the last recovery that dropped a tail, or 0. Confirming the log copies it to
    /// [`HardState::checked_tail`].
    dropped_tail_id: u64,
    /// Whether the runner has yet to check if the disk is an older copy.
    awaits_disk_check: bool,
    /// The last answer of each peer to a probe of this incarnation.
    answers: BTreeMap<NodeId, (Header, LogExtent)>,
    /// The newest epoch in the first answer of any peer. It bounds the epochs that this replica may have forgotten.
    newest_peer_epoch: Epoch,
}

impl Restart {
    pub(super) fn new(restored: &RestoredState, now: Mono) -> Self {
        let stored = restored.hard_state.as_ref();
        Self {
            started: now,
            has_stepped: false,
            is_data_id_stored: stored.is_some_and(|hard| hard.data == restored.data),
            // Only an empty disk proves that this replica acknowledged nothing. A stored hard state with epoch 0 is no
            // proof, because the disk may have reverted to an older copy.
            is_log_confirmed: stored.is_none(),
            dropped_tail_id: restored.dropped_tail,
            awaits_disk_check: stored.is_some() && restored.unchecked,
            answers: BTreeMap::new(),
            newest_peer_epoch: Epoch::ZERO,
        }
    }
}

/// Takes the hard state out of `restored`, and corrects it for what the disk may have lost.
pub(super) fn take_hard_state(options: &Options, restored: &mut RestoredState) -> HardState {
    let Some(mut hard) = restored.hard_state.take() else {
        return HardState { data: restored.data, checked_tail: restored.dropped_tail, ..HardState::default() };
    };

    let is_async = hard.configuration.mode(options.mode) == Mode::Async;
    let has_new_data_id = hard.data != restored.data;
    let has_dropped_tail = hard.checked_tail != restored.dropped_tail;
    if has_new_data_id || (is_async && has_dropped_tail) {
        // The last entries that this replica appended as primary may be missing. The replica must therefore not
        // report that nothing was lost.
        hard.led = Epoch::ZERO;
    }

    // Store the old data id in `reverted_from` even if the restored configuration does not list it. This replica
    // may have joined the in-sync set after the disk was copied. Exception: if the configuration still lists the id
    // in `reverted_from`, keep that id.
    let given_up = Member { node: options.node, data: hard.reverted_from };
    if restored.reverted && !hard.configuration.has_member(given_up) {
        hard.reverted_from = hard.data;
    }
    hard.data = restored.data;
    hard
}

/// Derives a new data id by hashing the old id, the boot id and the epoch with splitmix64.
fn next_data_id(data: DataId, boot: BootId, epoch: Epoch) -> DataId {
    let mut x = data.0 ^ boot.0.rotate_left(24) ^ epoch.0.rotate_left(48);
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    DataId((x ^ (x >> 31)).max(1))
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

impl LocalState {
    /// Runs once, in the first step after a start. Persists a new data id before any message is sent, and applies the
    /// entries that are known to be committed.
    pub(crate) fn begin_once(&mut self, effects: &mut Vec<Effect>) {
        if self.restart.has_stepped {
            return;
        }
        self.restart.has_stepped = true;

        // Tell the runner what the restored state implies.
        if !self.restart.is_data_id_stored {
            self.persist_hard_state(effects);
        }
        if let Some(after) = self.log.evicted_after() {
            effects.push(Effect::KeepEntries { after: Some(after) });
        }
        if self.commit > self.applied {
            effects.push(Effect::Commit { through: self.commit });
        }
    }

    pub(crate) fn uptime(&self, now: Mono) -> Duration {
        now.since(self.restart.started)
    }

    pub(crate) fn is_log_confirmed(&self) -> bool {
        self.restart.is_log_confirmed
    }

    /// Whether a recovery has dropped a tail since the log was last confirmed.
    pub(crate) fn has_dropped_tail(&self) -> bool {
        self.hard.checked_tail != self.restart.dropped_tail_id
    }

    /// Ends the doubt about this replica's log.
    pub(crate) fn confirm_log(&mut self, effects: &mut Vec<Effect>) {
        self.restart.is_log_confirmed = true;
        if self.has_dropped_tail() {
            self.hard.checked_tail = self.restart.dropped_tail_id;
            self.persist_hard_state(effects);
        }
    }

    /// Records that the runner has checked the disk version. Returns whether that check was still due.
    pub(crate) fn finish_disk_check(&mut self) -> bool {
        std::mem::take(&mut self.restart.awaits_disk_check)
    }

    /// Takes a new data id, because this replica has lost entries that it acknowledged. The replica becomes a learner
    /// and no longer reports losses of epochs that it led.
    pub(crate) fn give_up_data_id(&mut self, effects: &mut Vec<Effect>) {
        self.hard.reverted_from = self.me.data;
        self.hard.led = Epoch::ZERO;
        self.take_new_data_id();
        self.persist_hard_state(effects);
    }

    /// Changes the data id. The caller must persist the hard state.
    pub(crate) fn take_new_data_id(&mut self) {
        self.me.data = next_data_id(self.me.data, self.boot, self.hard.epoch);
        self.hard.data = self.me.data;
    }

    // ---- comparison with the other members ----

    /// Records a peer's answer to a probe of this incarnation.
    pub(crate) fn note_answer(&mut self, from: NodeId, header: Header, extent: LogExtent) {
        if self.restart.is_log_confirmed || extent.asked_by != self.boot {
            return;
        }

        // Only a peer's first answer counts for the epoch. Later epochs have begun after the restart.
        let earlier_answer = self.restart.answers.insert(from, (header, extent));
        if earlier_answer.is_none() {
            self.restart.newest_peer_epoch = self.restart.newest_peer_epoch.max(header.epoch);
        }
    }

    /// The newest epoch in which this replica may have voted without remembering it. 0 once the log is confirmed.
    pub(crate) fn forgettable_epoch(&self) -> Epoch {
        if self.restart.is_log_confirmed { Epoch::ZERO } else { self.restart.newest_peer_epoch }
    }

    /// Compares the answer of each other member with a candidate's log. Yields nothing once the log is confirmed.
    fn comparisons(&self, candidate: LogPosition) -> impl Iterator<Item = (NodeId, Comparison)> {
        let members: &[Member] = if self.is_log_confirmed() { &[] } else { &self.hard.configuration.in_sync };
        members
            .iter()
            .filter(|member| member.node != self.me.node)
            .map(move |member| (member.node, self.compare_answer(*member, candidate)))
    }

    /// Classifies the last answer of one member.
    fn compare_answer(&self, member: Member, candidate: LogPosition) -> Comparison {
        match self.restart.answers.get(&member.node) {
            None => Comparison::Silent,
            // A newer configuration can have members that this replica has not asked.
            Some((header, _)) if header.version > self.hard.configuration.version => Comparison::Silent,
            Some((header, _)) if header.data != member.data => Comparison::DataLost,
            Some((_, extent)) if log_order(extent.last) > log_order(candidate) => Comparison::Longer,
            Some((_, extent)) if extent.has_dropped_tail => Comparison::TailDropped,
            Some(_) => Comparison::NotLonger,
        }
    }

    /// The members that have not answered, or have a longer log than the candidate.
    fn silent_or_longer_members(&self, candidate: LogPosition) -> impl Iterator<Item = NodeId> {
        self.comparisons(candidate)
            .filter(|(_, comparison)| matches!(comparison, Comparison::Silent | Comparison::Longer))
            .map(|(node, _)| node)
    }

    /// Whether a log that ends at `candidate` holds every committed entry that this replica may have forgotten.
    pub(crate) fn is_verified(&self, candidate: LogPosition) -> bool {
        // A voter's longer log disproves the candidate's, and a complete set of answers proves it.
        let count = |wanted| self.comparisons(candidate).filter(|(_, comparison)| *comparison == wanted).count();
        let longer = count(Comparison::Longer);
        if longer > 0 && self.is_voting() {
            return false;
        }
        let silent = count(Comparison::Silent) + longer;
        if silent == 0 {
            return true;
        }

        // Even without a dropped tail, one member may run on an older copy.
        let dropped_tails = count(Comparison::TailDropped);
        let suspects = if self.has_dropped_tail() { dropped_tails + 1 } else { dropped_tails.max(1) };

        // Every commit quorum must include a member that has answered with an intact log.
        let members = self.hard.configuration.in_sync.len();
        let commit_quorum = if self.is_voting() { majority_of(members) } else { members };
        silent + count(Comparison::DataLost) + suspects < commit_quorum
    }

    /// Whether this replica must not help to elect the candidate, however long the other members stay silent.
    pub(crate) fn must_wait(&self, candidate: LogPosition) -> bool {
        let always_waits = self.options.wait_after_restart || self.in_sync_floor() > 1;
        let needs_proof = always_waits || self.restart.awaits_disk_check || self.has_dropped_tail();
        needs_proof && !self.is_async() && self.is_member() && !self.is_verified(candidate)
    }

    fn is_soon_after_start(&self, now: Mono) -> bool {
        self.uptime(now) < self.options.grace * AWAIT_VOTERS_GRACES
    }

    /// Whether this voter must not support the candidate now, because the candidate may lack entries that this voter
    /// once acknowledged.
    pub(crate) fn must_withhold_vote(&self, now: Mono, candidate: LogPosition) -> bool {
        self.must_wait(candidate)
            || (self.is_soon_after_start(now) && self.silent_or_longer_members(candidate).next().is_some())
    }

    /// See [`crate::Status::waits_for`]. Empty in the first seconds after a start, when such a wait is normal.
    pub(crate) fn waits_for(&self, now: Mono) -> Vec<NodeId> {
        let last = self.log.last();
        if self.is_soon_after_start(now) || !self.must_wait(last) {
            return Vec::new();
        }
        self.silent_or_longer_members(last).collect()
    }
}
