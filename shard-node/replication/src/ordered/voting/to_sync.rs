//! Changes a group from `raft` or `paxos` to `sync`.
//!
//! Votes and the metadata store must never both be able to elect a primary. The change is a two-phase commit. The
//! voters are its participants, and one compare-and-swap on the group's record is its decision.
//!
//! 1. The primary waits until all voters keep up. It then rewrites the record, which shows that the store accepts
//!    writes. Call the revision of that write *R*.
//! 2. The primary installs a configuration that has `leaving_votes` set and names *R*. Commits and the lease now need
//!    all voters. A voter with this configuration is *frozen*: it neither votes nor campaigns.
//! 3. Once the barrier is committed, all voters are frozen and hold all committed entries. The primary proposes the
//!    `sync` configuration by compare-and-swap on *R*. Epoch, primary and members stay the same.
//!
//! Any other write of the record cancels the change, because the compare-and-swap on *R* can no longer succeed. A
//! frozen voter that hears no primary makes such a write itself. If it wins, it votes again. If it loses, it reads the
//! outcome. The next primary starts the change again.

use crate::contract::Effect;
use crate::ordered::core::OrderedReplica;
use fulcrum_types::{Epoch, GroupConfiguration, ModeChange, Mono, Now};

/// The primary's state of a change to `sync`.
#[derive(Clone, Debug, Default)]
pub(in crate::ordered) struct ChangeToSync {
    /// When the metadata store last accepted a write of this primary.
    pub(super) store_accepted: Option<Mono>,
    /// The earliest start of the next attempt. An attempt can delay commits, so a failed one is not repeated at once.
    next_attempt: Mono,
    /// Set while the configuration has `leaving_votes`.
    attempt: Option<Attempt>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    change: ModeChange,
    since: Mono,
    /// Whether the primary has sent the compare-and-swap. From then on, only the store can cancel the change.
    is_proposed: bool,
}

impl OrderedReplica {
    /// Whether the compare-and-swap of a change to `sync` may have succeeded or can still succeed (rule
    /// "frozen voter").
    pub(super) fn is_frozen(&self) -> bool {
        self.hard.configuration.leaving_votes && !self.has_newer_record()
    }

    /// Whether the record was written after the revision that the configuration names.
    pub(in crate::ordered) fn has_newer_record(&self) -> bool {
        let named = self.hard.configuration.store_version();
        self.record.as_ref().is_some_and(|r| r.store_version() > named)
    }

    /// Takes the first two steps of a requested change to `sync`. No change of the voters may be due or in progress.
    pub(super) fn begin_change_to_sync(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let Some(change) = self.pending_mode_change() else {
            return;
        };
        if !self.are_all_replicas_close(now.mono) {
            return;
        }
        let (c, retry_after) = (&self.hard.configuration, self.options.retry_after);
        let Some(primary) = self.primary.as_mut().filter(|p| now.mono >= p.to_sync.next_attempt) else {
            return;
        };
        let accepted = primary.to_sync.store_accepted;
        let is_store_up = accepted.is_some_and(|at| now.mono.since(at) <= retry_after);
        let Some(record) = self.record.as_ref().filter(|r| is_store_up && r.version == c.version) else {
            return self.write_record(now, effects);
        };
        let next = GroupConfiguration {
            version: c.version.next(),
            replicas_version: record.store_version(),
            leaving_votes: true,
            ..c.clone()
        };
        primary.to_sync.attempt = Some(Attempt { change, since: now.mono, is_proposed: false });
        self.change_voters(now, next, effects);
    }

    /// Proposes `sync` once all voters are frozen, or ends an attempt that cannot succeed.
    pub(super) fn continue_change_to_sync(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let Some(primary) = &self.primary else { return };
        let Some(attempt) = primary.to_sync.attempt else { return };
        let is_cancelled = !self.is_frozen();
        if is_cancelled || (!attempt.is_proposed && self.should_withdraw(now.mono, attempt)) {
            return self.end_attempt(now, effects);
        }
        if self.commit < primary.barrier || (attempt.is_proposed && !self.changes.may_try(now.mono)) {
            return;
        }
        if let Some(attempt) = self.primary.as_mut().and_then(|p| p.to_sync.attempt.as_mut()) {
            attempt.is_proposed = true;
        }
        let proposal = GroupConfiguration {
            mode_change: Some(attempt.change),
            leaving_votes: false,
            ..self.hard.configuration.clone()
        };
        self.compare_and_swap(now, proposal, effects);
    }

    /// Whether the attempt is no longer wanted, or delays commits or a hand-over for too long.
    fn should_withdraw(&self, now: Mono, attempt: Attempt) -> bool {
        let heard_from_all = self.reached(now, attempt.since, |peer| peer.heard);
        self.pending_mode_change() != Some(attempt.change)
            || self.primary.as_ref().is_some_and(|p| p.hand_over.is_some())
            || now.since(heard_from_all) > self.options.heartbeat * 4
            || now.since(attempt.since) > self.options.silent_after
    }

    /// Returns to majorities. The voters stay the same, so this change need not wait for the last barrier.
    fn end_attempt(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if let Some(primary) = &mut self.primary {
            primary.to_sync =
                ChangeToSync { next_attempt: now.mono + self.options.lag_after, ..ChangeToSync::default() };
        }
        let c = &self.hard.configuration;
        let next = GroupConfiguration { version: c.version.next(), leaving_votes: false, ..c.clone() };
        self.change_voters(now, next, effects);
    }

    /// Tries to cancel the change, because this frozen voter hears no primary (rule "cancellation").
    pub(super) fn cancel_change_to_sync(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if now.mono >= self.backup.election_timeout_until && self.changes.may_try(now.mono) {
            self.compare_and_swap(now, self.hard.configuration.clone(), effects);
        }
    }

    /// Returns to the epoch of `next` if that configuration ends this replica's time in `raft` or `paxos` (rule
    /// "failed epochs"). Call this before adopting `next`.
    ///
    /// A failed election can have raised this replica's epoch above the group's. No replica has led such an epoch,
    /// because all voters were frozen before it. A replica that kept the epoch would reject every `sync` primary.
    pub(in crate::ordered) fn forget_failed_elections(&mut self, now: Now, next: &GroupConfiguration) {
        if !self.is_voting() || !next.has_left_votes() || next.epoch >= self.hard.epoch {
            return;
        }
        self.hard.epoch = next.epoch;
        self.hard.voted = None;
        // A primary that stepped down for the failed election must not lead its epoch again.
        self.claimed_epoch = Epoch::ZERO;
        self.backup.enter_epoch(next.epoch, now.mono + self.options.grace);
    }
}
