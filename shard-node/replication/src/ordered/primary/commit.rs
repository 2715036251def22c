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

use super::peers::Peers;
use crate::contract::Effect;
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mode, Mono, Now};

/// The marks in this epoch's log on which commits depend.
#[derive(Clone, Debug)]
pub(super) struct Commits {
    /// Index of this epoch's no-op. Once it is committed, all inherited entries are committed as well (rule
    /// "new epoch").
    noop: Index,
    /// Whether the no-op is committed, so that the primary may serve clients.
    is_ready: bool,
    /// An index that must be replicated before the primary proceeds. In `raft` and `paxos`, it is the no-op after the
    /// last change of the voters, and the next change waits until it is committed. In `async`, it is the last index
    /// that every member must hold (rule "protected entries").
    barrier: Index,
    /// Whether this primary has raised `barrier` to protect entries in `async`.
    has_protected_entries: bool,
}

impl Commits {
    pub(super) fn new(noop: Index) -> Self {
        Self { noop, is_ready: false, barrier: noop, has_protected_entries: false }
    }

    /// Raises the commit index as far as possible. The primary is ready once that includes its no-op.
    pub(super) fn advance_commit(
        &mut self,
        peers: &Peers,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let committable = self.committable(peers, local, now.mono);
        debug_assert!(
            !local.is_voting() || committable <= local.commit() || committable >= self.noop,
            "a majority must commit inherited entries only with an entry of this epoch"
        );
        local.raise_commit(now, committable, effects);
        if local.commit() >= self.noop {
            self.is_ready = true;
        }
    }

    /// Highest index that can be committed.
    fn committable(&self, peers: &Peers, local: &LocalState, now: Mono) -> Index {
        // `async`: the primary's disk is enough.
        let own = local.disk().persisted();
        if !self.wait_for_members(peers, local, now) {
            return own;
        }

        // `sync`: all members, and briefly a learner that has almost caught up.
        let replicated = peers.quorum_value(local, own, Index::ZERO, |peer| peer.persisted);
        if !local.is_voting() {
            let awaited = peers.iter().filter(|peer| peer.is_awaited(now, local.options()));
            return awaited.map(|peer| peer.persisted).fold(replicated, Index::min);
        }

        // `raft` and `paxos`: a majority, and the primary, because it serves reads and lists itself in receipts.
        // An entry of an earlier epoch can be lost even if a majority holds it (Raft, section 5.4.2). Such entries are
        // committed only together with an entry of this epoch.
        let durable = replicated.min(own);
        if durable >= self.noop { durable } else { local.commit() }
    }

    /// Whether commits need a quorum. In `async`, they do only in three cases, and then follow the rule of `sync`.
    pub(super) fn wait_for_members(&self, peers: &Peers, local: &LocalState, now: Mono) -> bool {
        if !local.is_async() {
            return true;
        }

        // The members must catch up before a change to `sync` (rule "caught-up members").
        let is_sync_requested = local.pending_mode_change().is_some_and(|change| change.to == Mode::Sync);
        if is_sync_requested && self.are_all_almost_caught_up(peers, local, now) {
            return true;
        }

        // The group may already be in `sync` (rule "unsettled change").
        if local.metadata.changes().proposals().any(|proposal| local.mode_of(proposal) == Mode::Sync) {
            return true;
        }

        // No failover may lose the entries up to the barrier (rule "protected entries").
        let has_barrier = self.has_protected_entries || local.configuration().mode_change.is_some();
        has_barrier && local.commit() < self.barrier && !peers.has_quorum(local, |peer| peer.persisted >= self.barrier)
    }

    /// Whether all replicas are in the in-sync set, are responsive, and lack at most a few entries.
    pub(super) fn are_all_almost_caught_up(&self, peers: &Peers, local: &LocalState, now: Mono) -> bool {
        self.is_ready && peers.iter().all(|peer| peer.is_member(local) && peer.is_almost_caught_up(local, now))
    }

    /// Sets `barrier` to the last log index. Commits in `async` then wait until all members of the in-sync set hold the
    /// log up to that index (rule "protected entries").
    pub(super) fn protect_log(&mut self, local: &LocalState) {
        self.barrier = local.log().last().index;
        self.has_protected_entries = true;
    }

    /// Makes the next entry the barrier of a change of the voters (rule "one voter change").
    pub(super) fn set_barrier_at_next_entry(&mut self, local: &LocalState) {
        self.barrier = local.log().last().index.next();
    }

    pub(super) fn noop(&self) -> Index {
        self.noop
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub(super) fn barrier(&self) -> Index {
        self.barrier
    }
}
