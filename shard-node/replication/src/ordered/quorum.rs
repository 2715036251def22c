//! Quorum rules of each replication mode. Commit, lease and confirming rounds all use [`OrderedReplica::reached`].

use super::core::OrderedReplica;
use super::progress::PeerProgress;
use fulcrum_types::Member;

impl OrderedReplica {
    /// Returns the highest value that a quorum has reached, such as a persisted index or an acknowledged heartbeat.
    /// `own` is this replica's value, `of` returns a peer's value, and `nothing` is the value for an unknown peer.
    ///
    /// In `sync` and `async`, the quorum is all members of the current in-sync set and of every unsettled proposal
    /// (rule "joint quorum"). In `raft` and `paxos`, it is a majority of the voters, or all voters during a change to
    /// `sync` (rule "unanimous freeze").
    pub(super) fn reached<T: Ord + Copy>(&self, own: T, nothing: T, of: impl Fn(&PeerProgress) -> T) -> T {
        let Some(primary) = &self.primary else { return nothing };
        let of = |member: Member| match primary.peers.get(&member.node).filter(|p| p.is(member)) {
            _ if member == self.me => own,
            Some(peer) => of(peer),
            None => nothing,
        };
        if !self.is_voting() {
            let mut least = own;
            self.each_counted(|member| least = least.min(of(member)));
            return least;
        }
        let voters = &self.hard.configuration.in_sync;
        let values = || voters.iter().map(|member| of(*member));
        if self.hard.configuration.leaving_votes {
            return values().min().unwrap_or(nothing);
        }
        let by_majority = |value: &T| values().filter(|other| other >= value).count() * 2 > voters.len();
        values().filter(by_majority).max().unwrap_or(nothing)
    }

    /// Whether this many members of the in-sync set suffice to elect a primary without losing committed entries.
    pub(super) fn can_elect(&self, members: usize) -> bool {
        if self.is_voting() { members * 2 > self.hard.configuration.in_sync.len() } else { members > 0 }
    }

    /// Calls `f` for every other member of the current in-sync set and of every unsettled proposal.
    fn each_counted(&self, mut f: impl FnMut(Member)) {
        let c = &self.hard.configuration;
        let proposed = self.changes.proposals();
        for member in &c.in_sync {
            if member.node != self.me.node {
                f(*member);
            }
        }
        for member in proposed.flat_map(|p| &p.in_sync) {
            if member.node != self.me.node && !c.in_sync.contains(member) {
                f(*member);
            }
        }
    }
}
