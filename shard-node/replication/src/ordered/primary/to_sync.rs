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
//! The *barrier* is the no-op that follows each new configuration ([`super::voters`]).
//!
//! Any other write of the record cancels the change, because the compare-and-swap on *R* can no longer succeed. A
//! frozen voter that hears no primary makes such a write itself. If it wins, it votes again. If it loses, it reads the
//! outcome. The next primary starts the change again.

use super::commit::Commits;
use super::hand_over::HandOver;
use super::peers::Peers;
use crate::contract::Effect;
use crate::ordered::local::LocalState;
use fulcrum_types::{GroupConfiguration, ModeChange, Mono, Now};

/// The primary's state of a change to `sync`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeToSync {
    /// When the metadata store last accepted a write of this primary.
    store_accepted: Option<Mono>,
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

impl Attempt {
    /// Whether the attempt is no longer wanted, or delays commits or a hand-over for too long.
    fn should_withdraw(self, peers: &Peers, hand_over: HandOver, local: &LocalState, now: Mono) -> bool {
        let heard_from_all = peers.quorum_value(local, now, self.since, |peer| peer.last_heard());
        let is_unwanted = local.pending_mode_change() != Some(self.change) || hand_over.is_active();
        let has_silent_voter = now.since(heard_from_all) > local.options().prompt_within();
        let is_overdue = now.since(self.since) > local.options().silent_after;
        is_unwanted || has_silent_voter || is_overdue
    }
}

impl ChangeToSync {
    /// Records that the metadata store has accepted a write.
    pub(crate) fn note_record_written(&mut self, now: Mono) {
        self.store_accepted = Some(now);
    }

    /// Takes the first two steps of a requested change to `sync`. No change of the voters may be due or in progress.
    /// Returns the configuration that freezes the voters.
    pub(super) fn begin(
        &mut self,
        peers: &Peers,
        commits: &Commits,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<GroupConfiguration> {
        let change = local.pending_mode_change()?;
        if !commits.are_all_almost_caught_up(peers, local, now.mono) || now.mono < self.next_attempt {
            return None;
        }

        // Frozen voters depend on the store, so it must have accepted a write just now.
        let current = local.configuration();
        let is_store_up = self.store_accepted.is_some_and(|at| now.mono.since(at) <= local.options().retry_after);
        let revision = match local.metadata.record() {
            Some(record) if is_store_up && record.version == current.version => record.store_version(),
            _ => {
                local.write_record(now, effects);
                return None;
            }
        };

        // Freeze the voters. The configuration names the revision on which the decision will depend.
        let frozen = GroupConfiguration {
            version: current.version.next(),
            replicas_version: revision,
            leaving_votes: true,
            ..current.clone()
        };
        debug_assert!(
            !current.leaving_votes && local.commit() >= commits.barrier(),
            "the last change must be complete"
        );
        self.attempt = Some(Attempt { change, since: now.mono, is_proposed: false });
        Some(frozen)
    }

    /// Proposes `sync` once all voters are frozen, or ends an attempt that cannot succeed. Returns the configuration
    /// that ends it.
    pub(super) fn proceed(
        &mut self,
        peers: &Peers,
        commits: &Commits,
        hand_over: HandOver,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<GroupConfiguration> {
        let attempt = self.attempt?;

        // The change is cancelled if another write of the record has unfrozen this replica.
        let is_cancelled = !local.is_frozen();
        let is_withdrawn = !attempt.is_proposed && attempt.should_withdraw(peers, hand_over, local, now.mono);
        if is_cancelled || is_withdrawn {
            return Some(self.end_attempt(local, now.mono));
        }

        // Propose only once the barrier is committed. Repeat the proposal while its outcome is unknown.
        let are_all_frozen = local.commit() >= commits.barrier();
        let awaits_outcome = attempt.is_proposed && !local.metadata.changes().may_try(now.mono);
        if !are_all_frozen || awaits_outcome {
            return None;
        }

        debug_assert!(local.is_frozen(), "a cancelled change must not be proposed");
        self.attempt = Some(Attempt { is_proposed: true, ..attempt });
        let proposal = GroupConfiguration {
            mode_change: Some(attempt.change),
            leaving_votes: false,
            ..local.configuration().clone()
        };
        local.compare_and_swap(now, proposal, effects);
        None
    }

    /// Returns to majorities. The voters stay the same, so this change need not wait for the last barrier.
    fn end_attempt(&mut self, local: &LocalState, now: Mono) -> GroupConfiguration {
        debug_assert!(
            !(local.is_frozen() && self.attempt.is_some_and(|attempt| attempt.is_proposed)),
            "only the metadata store can cancel a proposed change"
        );
        *self = Self { next_attempt: now + local.options().lag_after, ..Self::default() };

        let current = local.configuration();
        GroupConfiguration { version: current.version.next(), leaving_votes: false, ..current.clone() }
    }
}
