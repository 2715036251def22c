//! The epoch and the configuration of a replica, and its right to lead that epoch.
//!
//! An epoch belongs to one incarnation of one primary (rule "new epoch"). A replica first *wins* an epoch, in an
//! election or by a forced start. It then *claims* the epoch on disk, and leads once the claim is durable.
//!
//! A *forced start* makes a replica primary when too few members have their data for an election. It can lose
//! acknowledged entries, so the hard state remembers its epoch in `forced`.
//!
//! The `set_` methods change the hard state only in memory, so that a new epoch, its vote and its configuration can
//! share one atomic write. Methods with an `effects` parameter emit their write themselves.

use super::{LocalState, placeholders};
use crate::contract::Effect;
use fulcrum_types::{Epoch, GroupConfiguration, Index, Mono, NodeId};

/// Number of epochs by which a forced start advances a `raft` or `paxos` group.
const FORCED_EPOCHS: u64 = 1000;

/// What this incarnation has done to become primary. A restart forgets it.
#[derive(Clone, Debug, Default)]
pub(crate) struct EpochClaims {
    /// The highest epoch that this incarnation has won.
    won: Epoch,
    /// The epoch that this incarnation has written to the hard state as `led`. The write may still be in flight. An
    /// incarnation cannot lead an epoch that an earlier incarnation led (rule "new epoch").
    claimed: Epoch,
    /// Whether a forced start was requested, and neither a heartbeat nor a new epoch has made it obsolete.
    is_forcing: bool,
}

impl EpochClaims {
    pub(crate) fn note_win(&mut self, epoch: Epoch) {
        self.won = self.won.max(epoch);
    }

    /// Makes sure that this incarnation does not lead the claimed epoch again.
    pub(crate) fn give_up_claim(&mut self) {
        self.claimed = Epoch::ZERO;
    }

    pub(crate) fn is_forcing_start(&self) -> bool {
        self.is_forcing
    }

    pub(crate) fn cancel_forced_start(&mut self) {
        self.is_forcing = false;
    }
}

impl LocalState {
    /// Whether the configuration is that of the current epoch. A replica can learn of an epoch before its
    /// configuration.
    pub(crate) fn has_current_configuration(&self) -> bool {
        self.hard.configuration.epoch == self.hard.epoch
    }

    /// Whether the configuration names this node as the primary of the current epoch.
    pub(crate) fn is_elected(&self) -> bool {
        self.has_current_configuration() && self.hard.configuration.primary == Some(self.me.node)
    }

    /// Changes the epoch. The caller must persist the hard state.
    pub(crate) fn set_epoch(&mut self, epoch: Epoch) {
        self.hard.epoch = epoch;
        self.claims.cancel_forced_start();
    }

    /// Changes the vote. The caller must persist the hard state.
    pub(crate) fn set_vote(&mut self, vote: Option<(Epoch, NodeId)>) {
        self.hard.voted = vote;
    }

    /// Records the highest index that a departing primary may have acknowledged. The caller must persist the hard
    /// state.
    pub(crate) fn set_acknowledged(&mut self, through: Index) {
        self.hard.acknowledged = Some((self.hard.epoch, through));
    }

    /// Persists a newer configuration. No compare-and-swap on the older one can succeed any more.
    pub(crate) fn install_configuration(&mut self, now: Mono, mut next: GroupConfiguration, effects: &mut Vec<Effect>) {
        debug_assert!(next.version >= self.hard.configuration.version, "the configuration must not go back");
        debug_assert!(next.epoch <= self.hard.epoch, "a replica must enter an epoch before its configuration");

        // The author of `next` may not know yet that a placeholder was filled.
        placeholders::fill(&mut next, &self.hard.configuration.in_sync);
        if let Some(record) = self.metadata.record() {
            placeholders::fill(&mut next, &record.in_sync);
        }

        self.metadata.forget_attempts();
        self.failover_backoff.note_change(now, &self.hard.configuration, &next, &self.options);
        self.hard.configuration = next;
        self.persist_hard_state(effects);
    }

    // ---- claims ----

    /// Whether this replica won the current epoch but must not lead it. This applies if its disk may be an older copy
    /// and this incarnation did not see the compare-and-swap succeed. An earlier incarnation may already have led the
    /// epoch, so the replica needs a new one (rule "new epoch").
    pub(crate) fn may_have_led_before_restart(&self) -> bool {
        !self.restart.is_log_confirmed() && self.claims.won < self.hard.epoch && !self.has_claimed_epoch()
    }

    pub(crate) fn has_claimed_epoch(&self) -> bool {
        self.claims.claimed == self.hard.epoch
    }

    /// Whether no incarnation has claimed the current epoch yet.
    pub(crate) fn may_claim_epoch(&self) -> bool {
        !self.has_claimed_epoch() && self.hard.led < self.hard.epoch
    }

    /// Records on disk that this replica leads the current epoch. A later incarnation then knows that it needs a new
    /// epoch (rule "new epoch").
    pub(crate) fn claim_epoch(&mut self, effects: &mut Vec<Effect>) {
        debug_assert!(self.is_elected() && self.is_member(), "only the elected member may claim an epoch");
        debug_assert!(self.hard.epoch > self.hard.led, "an epoch must be claimed only once");
        self.claims.claimed = self.hard.epoch;
        self.hard.led = self.hard.epoch;
        self.persist_hard_state(effects);
    }

    /// Records that this replica has no more losses to report for the last epoch that it led.
    pub(crate) fn forget_led_epoch(&mut self, effects: &mut Vec<Effect>) {
        self.hard.led = Epoch::ZERO;
        self.persist_hard_state(effects);
    }

    // ---- forced starts ----

    /// Prepares a forced start by persisting its epoch. The replica campaigns once that write is durable.
    pub(crate) fn prepare_forced_start(&mut self, effects: &mut Vec<Effect>) {
        self.hard.forced = self.next_forced_epoch();
        self.claims.is_forcing = true;
        self.persist_hard_state(effects);
    }

    /// Persists the epoch of a forced start that the primary has reported.
    pub(crate) fn note_forced_epoch(&mut self, epoch: Epoch, effects: &mut Vec<Effect>) {
        if epoch > self.hard.forced {
            self.hard.forced = epoch;
            self.persist_hard_state(effects);
        }
    }

    /// The epoch that a forced start begins.
    ///
    /// A voting group can also begin epochs without the metadata store. Voters that are still running must not begin an
    /// epoch with the same number, so a forced start advances the epoch by [`FORCED_EPOCHS`].
    pub(crate) fn next_forced_epoch(&self) -> Epoch {
        if self.is_voting() { Epoch(self.hard.epoch.0 + FORCED_EPOCHS) } else { self.hard.configuration.epoch.next() }
    }

    /// Updates a pending forced start for the configuration `next`, and cancels it if it is obsolete. Call this before
    /// adopting `next`.
    ///
    /// A forced start abandons the data of the in-sync set as it was when the start was decided. It must not apply to a
    /// different in-sync set, whose members may still have their data.
    pub(crate) fn review_forced_start(&mut self, next: &GroupConfiguration) {
        if next.in_sync != self.hard.configuration.in_sync {
            self.claims.cancel_forced_start();
        }

        let is_won = next.primary == Some(self.me.node);
        let precedes_forced_epoch = (self.hard.epoch.next()..self.hard.forced).contains(&next.epoch);
        if is_won && self.is_voting() && precedes_forced_epoch {
            // The compare-and-swap of an earlier forced start has succeeded late. Mark its epoch as forced, so that
            // this epoch gets a loss certificate too.
            self.hard.forced = next.epoch;
        }

        // Clear `forced` if another replica won the epoch that this replica wanted to force. If the winner also used a
        // forced start, its next heartbeat sets `forced` again.
        let has_begun = (self.hard.configuration.epoch.next()..=next.epoch).contains(&self.hard.forced);
        let is_lost = has_begun && !is_won;

        // Never cancel the forced start in `raft` and `paxos`. These groups change their configuration without the
        // metadata store, so the forced start's compare-and-swap can still succeed in the store.
        let is_cancelled = self.hard.forced > next.epoch && !self.claims.is_forcing && !self.is_voting();
        if is_lost || is_cancelled {
            self.hard.forced = Epoch::ZERO;
        }
    }
}
