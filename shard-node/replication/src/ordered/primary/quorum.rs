//! Quorum rules of each replication mode. Commit, lease and confirming rounds all use [`Peers::quorum_value`].

use super::peers::Peers;
use super::progress::PeerProgress;
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, Member};

impl Peers {
    /// Returns the highest value that a quorum has reached, such as a persisted index or an acknowledged heartbeat.
    /// `own` is this replica's value, and `unknown` is the value of a member that has not answered.
    ///
    /// In `sync` and `async`, the quorum is all members of the current in-sync set and of every unsettled proposal
    /// (rule "joint quorum"). In `raft` and `paxos`, it is a majority of the voters, or all voters during a change to
    /// `sync` (rule "unanimous freeze").
    pub(super) fn quorum_value<T: Ord + Copy>(
        &self,
        local: &LocalState,
        own: T,
        unknown: T,
        of_peer: impl Fn(&PeerProgress) -> T,
    ) -> T {
        let members = &local.configuration().in_sync;
        let of_member = |member: &Member| {
            if *member == local.me() {
                return own;
            }
            self.progress_of(*member).map_or(unknown, &of_peer)
        };

        // Without votes, the slowest member decides.
        if !local.is_voting() {
            let proposed = local.metadata.changes().proposals().flat_map(|proposal| &proposal.in_sync);
            let others = members.iter().chain(proposed).filter(|member| member.node != local.me().node);
            return others.map(of_member).fold(own, T::min);
        }

        // During a change to `sync`, so does the slowest voter.
        let values = members.iter().map(of_member);
        if local.configuration().leaving_votes {
            return values.min().unwrap_or(unknown);
        }

        // A group has few voters. Counting needs no allocation, unlike sorting.
        let majority = majority_of(members.len());
        let has_majority = |value: &T| values.clone().filter(|other| other >= value).count() >= majority;
        values.clone().filter(has_majority).max().unwrap_or(unknown)
    }

    /// Whether this replica and the peers that meet the condition form a quorum.
    pub(super) fn has_quorum(&self, local: &LocalState, condition: impl Fn(&PeerProgress) -> bool) -> bool {
        let counts_itself = true;
        let counts_unknown = false;
        self.quorum_value(local, counts_itself, counts_unknown, condition)
    }

    /// Highest index that a quorum has on disk.
    pub(super) fn persisted_by_quorum(&self, local: &LocalState) -> Index {
        self.quorum_value(local, local.disk().persisted(), Index::ZERO, |peer| peer.persisted)
    }
}
