//! Loss certificates: records of what a failover in `async`, a forced start or an unverified election has lost.
//!
//! - The new primary opens the certificate. The extent of the loss is unknown at that time.
//! - A replica with a diverged log records the lost entries on disk before it removes them ([`LogChange::Diverged`]).
//! - An old primary that lost nothing writes an empty record. The record of an old primary is always complete, because
//!   its log has every entry that it acknowledged. Records of other replicas can be incomplete.
//!
//! # Unverified elections
//! An election with a restarted replica usually loses nothing (`local::restart`), so the winner opens no certificate.
//! A replica that then has to remove entries from before that election records them. It cannot rely on its commit index
//! for that, because a primary acknowledges an entry before the new commit index is durable.
//!
//! # Empty epochs
//! An epoch is empty if no write was acknowledged in it, because its elected primary never led or never had a lease.
//! The primary of the preceding epoch must report the losses in that case ([`fulcrum_types::LossReports`]). Three
//! records show that an epoch is empty:
//!
//! - The winner records that it never led the epoch, as soon as a newer one begins ([`LogChange::EmptyEpoch`]).
//! - A winner that never learned of its election records which epochs it missed ([`LogChange::EpochNeverLed`]). The
//!   next certificate names the winner.
//! - The next primary records the epoch as empty if that replica was in the epoch's in-sync set and acknowledged no
//!   heartbeat. Without its promise, the empty epoch's primary could not get a lease.

use super::Backup;
use crate::contract::{Divergence, Effect, LogChange};
use crate::ordered::local::LocalState;
use fulcrum_types::{Epoch, GroupConfiguration, LogPosition};

impl Backup {
    /// Writes the records for the epochs that end with `next`. Call this before adopting `next`.
    pub(crate) fn record_ended_epochs(
        &self,
        local: &mut LocalState,
        next: &GroupConfiguration,
        effects: &mut Vec<Effect>,
    ) {
        self.open_certificate(local, next, effects);
        if local.is_async() {
            self.record_leaseless_epoch(local, next, effects);
            record_missed_epochs(local, next, effects);
        }
    }

    /// Opens a loss certificate if this replica has won the epoch of `next` and entries may have been lost. The
    /// certificate is written before the new configuration, so that the deposed primary is still known after a crash.
    ///
    /// Nothing can be lost if the group had no primary, if the old primary handed over, or if this replica led the old
    /// epoch itself.
    fn open_certificate(&self, local: &mut LocalState, next: &GroupConfiguration, effects: &mut Vec<Effect>) {
        let current = local.configuration();
        let epoch = next.epoch;
        if next.primary != Some(local.me().node) || epoch <= current.epoch {
            return;
        }

        // This replica can tell that it has the whole log of the old epoch only if it has missed no epoch.
        let knows_old_epoch = epoch == current.epoch.next();
        let led_old_epoch =
            current.primary == Some(local.me().node) && local.is_member() && local.hard_state().led == current.epoch;
        let has_whole_log =
            knows_old_epoch && (current.primary.is_none() || led_old_epoch || self.campaign.is_planned());
        let may_have_lost = next.may_have_lost(epoch.prev(), local.options().mode) && !has_whole_log;
        if !may_have_lost && local.hard_state().forced != epoch {
            return;
        }

        // The end of this log is the point after which the entries of the old primary are lost.
        let change = LogChange::OpenCertificate {
            old_epoch: epoch.prev(),
            new_epoch: epoch,
            promotion: local.log().last(),
            deposed: if knows_old_epoch { current.listed_primary() } else { None },
        };
        local.write(change, effects);
        self.record_missing_tail(local, epoch, effects);
    }

    /// Records how many committed entries this log lacks, based on the last commit index that the old primary reported.
    /// If the old primary returns with its data, its own record replaces this one.
    fn record_missing_tail(&self, local: &mut LocalState, new_epoch: Epoch, effects: &mut Vec<Effect>) {
        let common = local.log().last();
        if !local.is_async() || self.leader_commit <= common.index || !local.has_current_configuration() {
            return;
        }

        let missing = Divergence {
            old_epoch: local.epoch(),
            new_epoch,
            common,
            entries: Vec::new(),
            acknowledged_through: self.leader_commit,
            complete: false,
        };
        local.write(LogChange::Diverged(missing), effects);
    }

    /// Records that the ending epoch is empty (no write was acknowledged) if its primary never had a lease.
    ///
    /// A lease needs a heartbeat acknowledgement from every in-sync replica. So the primary had no lease if this
    /// replica was in sync from the start of the epoch and acknowledged no heartbeat. A replica that restarted during
    /// the epoch records nothing, because it no longer knows whether it acknowledged a heartbeat.
    fn record_leaseless_epoch(&self, local: &mut LocalState, next: &GroupConfiguration, effects: &mut Vec<Effect>) {
        let epoch = local.configuration().epoch;
        let wins_next_epoch = next.primary == Some(local.me().node) && next.epoch == epoch.next();
        let had_other_primary = local.configuration().primary.is_some_and(|primary| primary != local.me().node);
        let was_present = local.is_member() && self.entered_epoch == Some(epoch);
        let heard_nothing = self.promises.heartbeat_ack().is_none() && local.log().last().epoch < epoch;

        if wins_next_epoch && had_other_primary && was_present && heard_nothing {
            local.write(LogChange::EmptyEpoch { epoch }, effects);
        }
    }

    /// Records that no entries were lost from the last epoch that this replica led. This is certain once its log
    /// matches the primary's log up to an entry of a newer epoch.
    pub(super) fn close_certificate(&self, local: &mut LocalState, effects: &mut Vec<Effect>) {
        let led_epoch = local.hard_state().led;
        let must_report = local.may_have_lost(led_epoch) || led_epoch < local.hard_state().forced;
        if !must_report || !has_led_earlier_epoch(local) {
            return;
        }

        // Wait until the match with the primary's log extends beyond the led epoch.
        let Some(first_newer) = local.log().first_index_after_epoch(led_epoch) else { return };
        if first_newer > self.matched {
            return;
        }

        let common = local.log().position_at(first_newer.prev()).unwrap_or_default();
        let new_epoch = local.log().epoch_at(first_newer).unwrap_or_default();
        record_nothing_lost(local, new_epoch, common, effects);
        local.forget_led_epoch(effects);
    }
}

/// Whether this replica has led an earlier epoch, and has not reported its losses.
pub(super) fn has_led_earlier_epoch(local: &LocalState) -> bool {
    last_led_epoch(local).is_some_and(|epoch| epoch < local.epoch())
}

/// Records that no entries were lost from the last epoch that this replica led. This is certain because the replica
/// is about to lead again with the same log.
pub(crate) fn record_log_kept(local: &mut LocalState, effects: &mut Vec<Effect>) {
    if local.is_async() && has_led_earlier_epoch(local) {
        record_nothing_lost(local, local.epoch(), local.log().last(), effects);
    }
}

/// Records that the current epoch is empty if this replica won it but never led it. Called before a newer epoch
/// begins.
pub(crate) fn record_unused_win(local: &mut LocalState, effects: &mut Vec<Effect>) {
    let epoch = local.epoch();
    let has_won = local.is_elected() && local.configuration().has_member(local.me());
    if local.is_async() && has_won && local.hard_state().led != epoch {
        local.write(LogChange::EmptyEpoch { epoch }, effects);
    }
}

/// Records that this replica led none of the epochs that it missed between the current epoch and `next.epoch`.
///
/// The record also names the primary of the current epoch. Normally, the winner of the following epoch records that
/// name. But this replica may have won that epoch without learning of its win, and then no other record has the
/// name.
fn record_missed_epochs(local: &mut LocalState, next: &GroupConfiguration, effects: &mut Vec<Effect>) {
    let first = local.configuration().epoch.next();
    if first < next.epoch {
        let before = local.configuration().listed_primary();
        local.write(LogChange::EpochNeverLed { member: local.me(), first, last: next.epoch.prev(), before }, effects);
    }
}

/// Records that the history of `new_epoch` contains every entry that this replica had when it was last primary.
pub(super) fn record_nothing_lost(
    local: &mut LocalState,
    new_epoch: Epoch,
    common: LogPosition,
    effects: &mut Vec<Effect>,
) {
    let divergence = Divergence {
        old_epoch: local.hard_state().led,
        new_epoch,
        common,
        entries: Vec::new(),
        acknowledged_through: common.index,
        complete: true,
    };
    local.write(LogChange::Diverged(divergence), effects);
}

/// The last epoch that this replica led. `None` if it never led, or has no more losses to report for that epoch.
pub(super) fn last_led_epoch(local: &LocalState) -> Option<Epoch> {
    let led = local.hard_state().led;
    if led == Epoch::ZERO { None } else { Some(led) }
}
