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

mod verification;

use super::LocalState;
use crate::contract::{Effect, HardState, Options, RestoredState};
use fulcrum_types::{BootId, DataId, Epoch, Member, Mode, Mono, splitmix};
use std::time::Duration;
use verification::Answers;

/// What a restarted replica knows about its disk and the other members, until its log is confirmed.
#[derive(Clone, Debug)]
pub(crate) struct Restart {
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
    answers: Answers,
}

impl Restart {
    pub(super) fn new(restored: &RestoredState, now: Mono) -> Self {
        let stored = restored.hard_state.as_ref();
        Self {
            started: now,
            has_stepped: false,
            is_data_id_stored: stored.is_some_and(|hard| hard.data == restored.data),
            // Only an empty disk or a new fork proves that this replica acknowledged nothing. A stored hard state with
            // epoch 0 is no proof, because the disk may have reverted to an older copy.
            is_log_confirmed: stored.is_none() || restored.is_new_fork,
            dropped_tail_id: restored.dropped_tail,
            awaits_disk_check: stored.is_some() && restored.unchecked,
            answers: Answers::default(),
        }
    }

    pub(crate) fn uptime(&self, now: Mono) -> Duration {
        now.since(self.started)
    }

    pub(crate) fn is_log_confirmed(&self) -> bool {
        self.is_log_confirmed
    }

    /// Records that the runner has checked the disk version. Returns whether that check was still due.
    pub(crate) fn finish_disk_check(&mut self) -> bool {
        std::mem::take(&mut self.awaits_disk_check)
    }
}

/// Takes the hard state out of `restored`, and corrects it for what the disk may have lost.
pub(super) fn take_hard_state(options: &Options, restored: &mut RestoredState) -> HardState {
    let Some(mut hard) = restored.hard_state.take() else {
        return HardState { data: restored.data, checked_tail: restored.dropped_tail, ..HardState::default() };
    };

    // A former primary that may lack its last entries must not report that nothing was lost.
    let is_async = hard.configuration.mode(options.mode) == Mode::Async;
    let has_new_data_id = hard.data != restored.data;
    let has_dropped_tail = hard.checked_tail != restored.dropped_tail;
    if has_new_data_id || (is_async && has_dropped_tail) {
        hard.led = Epoch::ZERO;
    }

    // A reverted replica remembers its old data id, even if the restored configuration does not list it. The replica
    // may have joined the in-sync set after the disk was copied. An earlier id that is still listed has precedence.
    let earlier = Member { node: options.node, data: hard.reverted_from };
    if restored.reverted && !hard.configuration.has_member(earlier) {
        hard.reverted_from = hard.data;
    }

    hard.data = restored.data;
    hard
}

/// Derives a new data id from the old id, the boot id and the epoch. The result is never 0.
fn next_data_id(data: DataId, boot: BootId, epoch: Epoch) -> DataId {
    let seed = data.0 ^ boot.0.rotate_left(24) ^ epoch.0.rotate_left(48);
    DataId(splitmix::hash(seed).max(1))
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
}
