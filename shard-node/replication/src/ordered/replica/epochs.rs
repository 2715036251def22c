//! Changes of the epoch, the configuration and the role. Only this file creates and ends the primary role.
//!
//! A backup becomes primary in four steps:
//!
//! 1. It campaigns, by votes or by a compare-and-swap on the group's *record* in the metadata store.
//! 2. It adopts the configuration that names it as primary.
//! 3. Once its promises to the old primary have ended, it *claims* the epoch on disk. No later incarnation can then
//!    lead the same epoch.
//! 4. It leads once the claim is durable.
//!
//! A primary steps down if it learns of a newer epoch, loses its majority, or finds that its disk is an older copy.

use super::OrderedReplica;
use crate::contract::{CasId, CasOutcome, Effect};
use crate::ordered::backup::{CampaignReason, record_log_kept, record_unused_win};
use crate::ordered::primary::Primary;
use fulcrum_types::{Epoch, GroupConfiguration, Mono, Now};

/// A newer configuration that has passed fencing, and has been compared with the current one.
///
/// The comparison records what the ending epochs may have lost. It needs the old epoch and configuration, which the
/// installation overwrites. The installation therefore takes only this type.
struct ReviewedConfiguration(GroupConfiguration);

impl OrderedReplica {
    // ---- newer epochs and configurations ----

    /// Accepts a newer epoch that a peer has reported. A primary of an older epoch steps down.
    pub(super) fn observe_epoch(&mut self, now: Now, epoch: Epoch, effects: &mut Vec<Effect>) {
        if epoch <= self.local.epoch() {
            return;
        }

        self.begin_epoch(now.mono, epoch, effects);
        self.backup.stop_supplying(effects);
        self.local.persist_hard_state(effects);
        self.local.metadata.allow_next_read(now.mono);
    }

    /// Leaves the current epoch for a newer one. The caller must persist the hard state.
    fn begin_epoch(&mut self, now: Mono, epoch: Epoch, effects: &mut Vec<Effect>) {
        debug_assert!(epoch > self.local.epoch(), "a new epoch must be higher");
        self.step_down("a newer epoch began", effects);
        record_unused_win(&mut self.local, effects);
        self.local.set_epoch(epoch);
        self.backup.enter_epoch(&self.local, now);
    }

    /// Accepts a newer configuration from the metadata store, from a peer or from this replica's own compare-and-swap.
    /// An older one can only fill placeholders.
    pub(super) fn adopt(&mut self, now: Now, next: GroupConfiguration, effects: &mut Vec<Effect>) {
        self.local.fill_placeholders(&next, effects);
        if let Some(reviewed) = self.review(now.mono, next, effects) {
            self.install(now, reviewed, effects);
        }
    }

    /// Settles what ends with the current configuration. Returns `None` if `next` is outdated.
    fn review(
        &mut self,
        now: Mono,
        next: GroupConfiguration,
        effects: &mut Vec<Effect>,
    ) -> Option<ReviewedConfiguration> {
        if next.version <= self.local.configuration().version {
            return None;
        }
        self.forget_failed_elections(now, &next);

        // In `raft` and `paxos`, voting raises a replica's epoch without a new configuration. A configuration with a
        // lower epoch is therefore not rejected there.
        if next.epoch < self.local.epoch() && !self.local.mode_of(&next).is_voting() {
            return None;
        }

        self.local.review_forced_start(&next);
        self.backup.record_ended_epochs(&mut self.local, &next, effects);
        Some(ReviewedConfiguration(next))
    }

    /// Enters the epoch of a configuration, and takes the role that it assigns.
    fn install(&mut self, now: Now, ReviewedConfiguration(next): ReviewedConfiguration, effects: &mut Vec<Effect>) {
        if next.epoch > self.local.epoch() {
            self.begin_epoch(now.mono, next.epoch, effects);
        }
        self.backup.note_configuration(&self.local, now.mono, &next, effects);
        if let Some(primary) = &mut self.primary {
            return primary.reconfigure(&mut self.local, now, next, effects);
        }

        // The primary counts only acknowledgements under the newest configuration, so a backup repeats its last one.
        self.local.install_configuration(now.mono, next, effects);
        self.try_to_lead(now, effects);
        if !self.is_primary() {
            self.backup.acknowledge(&self.local, now, effects);
        }
    }

    /// Returns to the epoch of `next` if that configuration ends this replica's time in `raft` or `paxos` (rule
    /// "failed epochs").
    ///
    /// A failed election can have raised this replica's epoch above the group's. No replica has led such an epoch,
    /// because all voters were frozen before it. A replica that kept the epoch would reject every `sync` primary.
    fn forget_failed_elections(&mut self, now: Mono, next: &GroupConfiguration) {
        if !self.local.is_voting() || !next.has_left_votes() || next.epoch >= self.local.epoch() {
            return;
        }

        self.local.set_epoch(next.epoch);
        self.local.set_vote(None);
        // A primary that stepped down for the failed election must not lead its epoch again.
        self.local.claims.give_up_claim();
        self.backup.enter_epoch(&self.local, now);
    }

    // ---- the metadata store ----

    /// Handles a read or a watch event, and continues a change that has waited for a response of the store.
    pub(super) fn on_store_response(&mut self, now: Now, record: GroupConfiguration, effects: &mut Vec<Effect>) {
        let may_have_waited = !self.local.metadata.hears_store(now.mono);
        self.local.metadata.note_store_response(now.mono);
        self.on_record(now, record, effects);

        if !may_have_waited || self.local.is_voting() {
            return;
        }
        match &mut self.primary {
            Some(primary) => primary.tend_membership(&mut self.local, now, effects),
            None => self.campaign(now, effects),
        }
    }

    /// Handles the group's record, as the metadata store has returned it.
    fn on_record(&mut self, now: Now, record: GroupConfiguration, effects: &mut Vec<Effect>) {
        if self.local.is_voting() || self.local.mode_of(&record).is_voting() {
            self.local.metadata.note_record(&record);
        }

        // Placement does not raise the version of a voting group. Without a primary, only the record tells a removed
        // replica that it is placed again, and may thus start by force.
        let known = self.local.configuration();
        let own = self.local.me().node;
        let is_removed = !known.replicas.contains(&own) && !known.is_in_sync(own);
        let is_later_copy = record.version == known.version && record.store_version() > known.store_version();
        if is_removed && is_later_copy && record.replicas.contains(&own) && !known.leaving_votes {
            return self.local.install_configuration(now.mono, record, effects);
        }
        self.adopt(now, record, effects);
    }

    pub(super) fn on_cas_outcome(&mut self, now: Now, attempt: CasId, outcome: CasOutcome, effects: &mut Vec<Effect>) {
        if !matches!(outcome, CasOutcome::Unknown) {
            self.local.metadata.note_store_response(now.mono);
        }

        if self.local.is_voting() {
            self.on_cas_outcome_of_voter(now, attempt, outcome, effects);
        } else {
            self.on_deciding_cas_outcome(now, attempt, outcome, effects);
        }
    }

    /// In `sync` and `async`, the record decides the configuration.
    fn on_deciding_cas_outcome(&mut self, now: Now, attempt: CasId, outcome: CasOutcome, effects: &mut Vec<Effect>) {
        match outcome {
            CasOutcome::Won(configuration) => {
                self.local.claims.note_win(configuration.epoch);
                self.adopt(now, configuration, effects);
            }
            CasOutcome::Lost(configuration) => {
                self.local.metadata.forget_attempt(attempt);
                self.adopt(now, configuration, effects);
            }
            CasOutcome::Unknown => self.local.metadata.on_unknown_outcome(now, attempt, effects),
        }
    }

    /// In `raft` and `paxos`, the record is usually only a copy of the configuration.
    fn on_cas_outcome_of_voter(&mut self, now: Now, attempt: CasId, outcome: CasOutcome, effects: &mut Vec<Effect>) {
        // A compare-and-swap that succeeds late is harmless. It stores a configuration that was in force, or creates
        // the group. A primary that has proposed `sync` remembers that itself (`to_sync`).
        self.local.metadata.forget_attempt(attempt);

        match outcome {
            CasOutcome::Won(record) => {
                // A write that cancels a change to `sync` elects no primary. An earlier incarnation has led that epoch.
                if record.primary == Some(self.local.me().node) && !record.leaving_votes {
                    self.local.claims.note_win(record.epoch);
                }
                if let Some(primary) = &mut self.primary {
                    primary.to_sync.note_record_written(now.mono);
                }
                self.on_record(now, record, effects);
            }
            CasOutcome::Lost(record) => self.on_record(now, record, effects),
            CasOutcome::Unknown => self.local.metadata.read_configuration(now, effects),
        }
    }

    // ---- becoming primary ----

    /// Starts or continues a campaign, if this replica has a reason and may campaign now.
    pub(super) fn campaign(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.is_primary() {
            return;
        }
        let Some(reason) = self.backup.campaigner().campaign_reason(&self.local, now.mono) else { return };

        // Only a restarted primary keeps all members, and thus the holders of its read leases (rule "own grants").
        if reason != CampaignReason::Restarted && now.mono < self.local.earlier_grants_end() {
            return;
        }

        self.note_stalled_primary(now.mono, reason);
        let has_voters = self.local.is_voting() && !matches!(reason, CampaignReason::NewGroup | CampaignReason::Forced);
        if has_voters {
            self.campaign_for_votes(now, effects);
        } else {
            self.backup.campaigner().campaign_by_compare_and_swap(&mut self.local, now, reason, effects);
        }
    }

    /// Starts to lead if the configuration names this replica as primary and all its promises have ended (rule
    /// "lasting promises").
    pub(super) fn try_to_lead(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let Self { local, backup, primary: None, .. } = self else { return };

        // Winning is not enough: the old primary's lease can last until this replica's promises end.
        let has_won = local.is_elected() && local.is_member() && !local.may_have_led_before_restart();
        if !has_won || !local.is_healthy(now.mono) || !backup.promises.have_ended(now.mono) {
            return;
        }

        if local.may_claim_epoch() {
            record_log_kept(local, effects);
            local.claim_epoch(effects);
        }

        // The claim must be durable before the first entry of the epoch exists.
        if local.has_claimed_epoch() && local.disk().is_hard_state_durable() {
            backup.stop_following();
            let silent_predecessor = backup.campaigner().silent_predecessor(local.epoch());
            self.primary = Some(Primary::lead(local, now, silent_predecessor, effects));
            self.blame_stalled_primary(now, effects);
        }
    }

    // ---- stepping down ----

    /// Ends the primary role, if this replica has it. Clients see `reason`.
    fn step_down(&mut self, reason: &'static str, effects: &mut Vec<Effect>) {
        if let Some(primary) = self.primary.take() {
            primary.resign(&mut self.local, reason, effects);
        }
    }

    /// Steps down, because this primary cannot commit anything (rule "check quorum").
    pub(super) fn give_up_epoch(&mut self, now: Now, effects: &mut Vec<Effect>) {
        debug_assert!(self.is_primary(), "only a primary can give up its epoch");
        self.step_down("the primary lost the majority", effects);
        self.local.claims.give_up_claim();

        // Store what this primary has acknowledged, so that its last entries cause no loss certificate after a crash.
        self.local.persist_hard_state(effects);
        self.backup.promises.set_election_timeout(now.mono + self.local.options().retry_after);
    }

    /// Begins a forced start. A primary does so only if missing members stop its group.
    pub(super) fn on_force_promotion(&mut self, now: Mono, effects: &mut Vec<Effect>) {
        let Some(primary) = &self.primary else {
            return self.backup.campaigner().force_start(&mut self.local, now, effects);
        };
        if primary.peers.missing_members(&self.local, now).is_empty() {
            return;
        }

        self.step_down("an operator forced a start", effects);
        self.local.claims.give_up_claim();
        self.local.prepare_forced_start(effects);
    }

    /// Becomes a learner if the postponed check has found that the disk is an older copy.
    pub(super) fn on_disk_checked(&mut self, has_reverted: bool, effects: &mut Vec<Effect>) {
        let was_unchecked = self.local.restart.finish_disk_check();
        if was_unchecked && has_reverted {
            self.step_down("the primary's disk is an older copy", effects);
            self.backup.staleness = Default::default();
            self.local.give_up_data_id(effects);
        }
    }
}
