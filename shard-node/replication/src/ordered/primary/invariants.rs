//! Invariants of the primary role.
//!
//! The assertions run after every step in all builds, and no message can break them. The other checks also assume
//! correct peers, so only tests and debug builds run them.

use super::Primary;
use super::progress::PeerProgress;
use crate::contract::{BrokenInvariant, ensure};
use crate::ordered::local::LocalState;
use fulcrum_types::Mode;

impl Primary {
    /// Panics if the primary serves or answers ahead of its commit index. Takes constant time.
    pub(crate) fn assert_invariants(&self, local: &LocalState) {
        let group = local.options().group;
        let commit = local.commit();
        let noop = self.commits.noop();
        let is_ready = self.commits.is_ready();
        let barrier = self.commits.barrier();
        let answered = self.proposals.answered();

        assert!(!is_ready || commit >= noop, "group {group}: the primary is ready before its no-op is committed");
        assert!(answered <= commit.max(noop), "group {group}: answered index {answered} exceeds commit index {commit}");
        debug_assert!(is_ready || answered == noop, "a primary must answer nothing before it is ready");
        debug_assert!((noop..=local.log().last().index).contains(&barrier), "the barrier must be in this epoch");
    }

    /// Checks that this replica may lead, that no peer is ahead of its log, and that its commits are durable.
    pub(crate) fn check_invariants(&self, local: &LocalState) -> Result<(), BrokenInvariant> {
        let epoch = local.epoch();
        let last = local.log().last();
        let may_lead = local.hard_state().led == epoch && local.is_elected() && local.is_member();
        ensure!(may_lead, "leads epoch {epoch} but is not the primary in {:?}", local.configuration());
        ensure!(last.epoch == epoch, "leads epoch {epoch} but its log ends with {last}");

        for &PeerProgress { node, persisted, next, .. } in self.peers.iter() {
            let is_within_log = persisted <= last.index && next <= last.index.next();
            ensure!(is_within_log, "the progress of {node} is {persisted}, beyond the end of the log ({last})");
        }
        self.check_commit_is_durable(local)
    }

    /// Checks that all members durably hold the entries that the primary committed in its epoch.
    fn check_commit_is_durable(&self, local: &LocalState) -> Result<(), BrokenInvariant> {
        // Check only `sync` groups. In `raft` and `paxos`, a committed entry may be missing on a voter that has since
        // lost its disk or been replaced.
        let commit = local.commit();
        if local.mode() != Mode::Sync || local.log().epoch_at(commit) != Some(local.epoch()) {
            return Ok(());
        }

        let backups = self.peers.backups(local).map(|peer| (peer.node, peer.persisted));
        for (node, persisted) in backups.chain([(local.me().node, local.disk().persisted())]) {
            ensure!(
                persisted >= commit,
                "the commit index is {commit}, but {node} has persisted entries only up to index {persisted}"
            );
        }
        Ok(())
    }
}
