//! Decides which entries are committed, in each mode and while a group enters or leaves `async`.
//!
//! | mode | an entry is committed once it is durable on |
//! | --- | --- |
//! | `sync` | all members of the in-sync set |
//! | `async` | the primary |
//! | `raft`, `paxos` | a majority of the voters, and the primary |
//!
//! Some entries must survive a failover even in `async`, such as the steps of a split. The primary *protects* them:
//! it moves its `barrier` to the end of the log, and commits as in `sync` up to there.

use super::Primary;
use crate::contract::Effect;
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mode, Mono, Now};

impl Primary {
    /// Raises the commit index as far as possible. The primary is ready once that includes its no-op.
    pub(super) fn advance_commit(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        let committable = self.committable(local, now.mono);
        debug_assert!(
            !local.is_voting() || committable <= local.commit() || committable >= self.noop,
            "a majority must commit inherited entries only with an entry of this epoch"
        );
        local.raise_commit(now, committable, effects);
        if local.commit() >= self.noop {
            self.is_ready = true;
        }
    }

    /// Highest index that can be committed. In `async`, an entry must be durable on the primary. In the other modes, it
    /// must be durable on a quorum, as defined by [`Self::quorum_value`].
    fn committable(&self, local: &LocalState, now: Mono) -> Index {
        let own = local.disk().persisted();
        if !self.commits_wait_for_members(local, now) {
            return own;
        }

        let replicated = self.quorum_value(local, own, Index::ZERO, |peer| peer.persisted);
        if local.is_voting() {
            // An entry of an earlier epoch can be lost even if a majority holds it (Raft, section 5.4.2). Such entries
            // are committed only together with an entry of this epoch. The primary's own disk must also hold the
            // entries, because the primary serves reads and lists itself in receipts.
            let durable = replicated.min(own);
            return if durable >= self.noop { durable } else { local.commit() };
        }

        // Commits also wait briefly for a learner that has almost caught up.
        self.peers
            .values()
            .filter(|peer| peer.is_awaited(now, local.options()))
            .map(|peer| peer.persisted)
            .fold(replicated, Index::min)
    }

    /// Whether a commit needs a quorum. In `async`, it does only in three cases.
    pub(super) fn commits_wait_for_members(&self, local: &LocalState, now: Mono) -> bool {
        if !local.is_async() {
            return true;
        }

        // The members must catch up before a change to `sync` (rule "caught-up members").
        let is_sync_requested = local.pending_mode_change().is_some_and(|change| change.to == Mode::Sync);
        if is_sync_requested && self.are_all_almost_caught_up(local, now) {
            return true;
        }

        // The group may already be in `sync` (rule "unsettled change").
        if local.changes().proposals().any(|proposal| local.mode_of(proposal) == Mode::Sync) {
            return true;
        }

        // No failover may lose the entries up to the barrier (rule "protected entries").
        let has_barrier = self.has_protected_entries || local.configuration().mode_change.is_some();
        has_barrier && local.commit() < self.barrier && !self.has_quorum(local, |peer| peer.persisted >= self.barrier)
    }

    /// Sets `barrier` to the last log index. Commits in `async` then wait until all members of the in-sync set hold the
    /// log up to that index (rule "protected entries").
    pub(super) fn protect_log(&mut self, local: &LocalState) {
        self.barrier = local.log().last().index;
        self.has_protected_entries = true;
    }
}
