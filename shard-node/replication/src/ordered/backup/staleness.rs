//! Staleness bounds of a backup, measured on its own clock.
//!
//! 1. The backup's acknowledgement carries its clock reading `t0`.
//! 2. The primary returns the newest `t0` while it has a lease and its no-op is committed. The message also carries the
//!    commit index `i`.
//! 3. Once the backup has applied `i`, its state contains every write that was acknowledged before `t0`.
//!
//! The proof requires that the backup's state belongs to the primary's history. In `async`, the backup can be sure of
//! that only for entries that it has matched with the primary's log. A proof is valid only in the epoch in which it was
//! made (rule "staleness reset"), and only for the incarnation that sent `t0` (rule "stale acknowledgements").
//!
//! A primary records the last moment of its lease here. That proof outlasts the lease and the role, but not the epoch.

use crate::contract::{Options, ReadAnswer, ReadError, ReadPermit};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Mono, StalenessBasis};
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of staleness proofs that wait until their commit index is applied. Above this limit, the oldest proof
/// is dropped.
const MAX_PENDING: usize = 64;

/// The proofs of how fresh a backup's state is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Staleness {
    /// The state contains every write that was acknowledged before this moment on this node's clock.
    fresh_as_of: Option<Mono>,
    /// The proofs whose entries are not applied yet, oldest first.
    pending: VecDeque<Proof>,
}

/// The log up to `commit` contains every write that was acknowledged before `fresh_as_of`.
#[derive(Clone, Copy, Debug)]
struct Proof {
    fresh_as_of: Mono,
    commit: Index,
}

impl Staleness {
    /// Adds a proof. It takes effect once `commit` is applied.
    pub(crate) fn prove(&mut self, fresh_as_of: Mono, commit: Index, applied: Index) {
        if commit <= applied {
            self.fresh_as_of = self.fresh_as_of.max(Some(fresh_as_of));
            return;
        }

        // The proof must wait for its entries. It adds nothing if a waiting one is at least as fresh.
        if self.pending.back().is_some_and(|newest| newest.fresh_as_of >= fresh_as_of) {
            return;
        }

        if self.pending.len() == MAX_PENDING {
            self.pending.pop_front();
        }
        self.pending.push_back(Proof { fresh_as_of, commit });
    }

    /// Lets the proofs take effect whose entries are now applied.
    pub(crate) fn note_applied(&mut self, through: Index) {
        while let Some(proof) = self.pending.pop_front_if(|proof| proof.commit <= through) {
            self.fresh_as_of = self.fresh_as_of.max(Some(proof.fresh_as_of));
        }
    }

    /// The proven bound on the staleness of the applied state, including clock drift.
    pub(crate) fn bound(&self, now: Mono, options: &Options) -> Option<Duration> {
        Some(options.stretched(now.since(self.fresh_as_of?)))
    }

    /// Permits a read of the applied state, however stale it is.
    pub(crate) fn read_eventual(&self, local: &LocalState, read_index: Index) -> ReadAnswer {
        let is_empty_learner = local.applied() == Index::ZERO && !local.is_member();
        if is_empty_learner {
            return ReadAnswer::Rejected(ReadError::NotReady);
        }
        permit(local.options(), self.fresh_as_of, read_index)
    }

    /// Permits a read that is at most `limit` stale, if there is a proof for that.
    pub(crate) fn read_bounded(&self, local: &LocalState, now: Mono, limit: Duration) -> ReadAnswer {
        let bound = self.bound(now, local.options());
        if bound.is_some_and(|bound| bound <= limit) {
            return self.read_eventual(local, local.applied());
        }

        // The read can wait until the entries of a newer proof are applied.
        let oldest_allowed = now - local.options().unstretched(limit);
        match self.pending.iter().find(|proof| proof.fresh_as_of >= oldest_allowed) {
            Some(proof) => permit(local.options(), Some(proof.fresh_as_of), proof.commit),
            None => ReadAnswer::Rejected(ReadError::TooStale(bound)),
        }
    }
}

/// Creates the permit to read at `read_index`. Without `fresh_as_of`, it proves no staleness bound.
fn permit(options: &Options, fresh_as_of: Option<Mono>, read_index: Index) -> ReadAnswer {
    let basis = if fresh_as_of.is_some() { StalenessBasis::HeartbeatAck } else { StalenessBasis::None };
    ReadAnswer::Permit(ReadPermit {
        at: read_index,
        recheck_before: None,
        fresh_as_of,
        drift_ppm: options.drift_ppm,
        basis,
        rounds: 0,
    })
}
