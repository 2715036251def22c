//! How many replicas a request needs, also while the set of replicas changes.
//!
//! N is the replication factor, and W the write quorum. A replica is *ready* once it has the data to serve requests.
//!
//! One invariant makes quorums intersect: *at most N - W ready members lack an acknowledged write.* A member is a
//! replica in `in_sync`. These rules keep the invariant:
//!
//! 1. While there are more than N members, a write needs as many more acknowledgements.
//! 2. A replica with new data first takes over the data of N - W + 1 ready members, and then becomes a member.
//! 3. It is ready once it has done that again, with members that knew about its admission. Responses carry the
//!    configuration, so a write that these members store later is counted under the new configuration.
//! 4. After a removal, writes wait until the replicas that may not know about it are too few for a quorum.
//! 5. With W = 1, a member can have the only copy of a write. It leaves `in_sync` itself, after it has handed over.
//! 6. A restarted member may run on an older disk, or have a wrong wall clock. It therefore repeats step 3. It stops
//!    waiting after `silent_after`, unless it has dropped a tail or has the option `wait_after_restart`.
//!
//! This module has rule 1. `takeover` has rules 2, 3 and 6, `removals` has rule 4, and `handover` has rule 5.

use super::contract::Options;
use super::peers::Peers;
use super::state::DurableState;
use fulcrum_types::{Mono, NodeId, RequestError};
use std::collections::BTreeSet;
use std::time::Duration;

/// A read-only view of a replica that computes its quorums.
#[derive(Clone, Copy)]
pub(super) struct Quorums<'a> {
    options: &'a Options,
    state: &'a DurableState,
    peers: &'a Peers,
}

impl<'a> Quorums<'a> {
    pub fn new(options: &'a Options, state: &'a DurableState, peers: &'a Peers) -> Self {
        Self { options, state, peers }
    }

    /// Number of members that must store a write. With W = 1, one replica is always enough, and reads need more.
    pub fn write(self) -> usize {
        if self.options.write_quorum == 1 { 1 } else { self.options.write_quorum + self.extra_members() }
    }

    /// Number of members that must answer a session read.
    pub fn read(self) -> usize {
        // With W = 1, the write quorum does not grow with extra members. A read quorum that overlaps it must grow
        // instead.
        if self.options.write_quorum == 1 && self.options.read_quorum > self.max_lacking() {
            self.options.read_quorum + self.extra_members()
        } else {
            self.options.read_quorum
        }
    }

    /// The size of a *complete quorum*: any so many ready members together have every acknowledged write. `None` while
    /// a removed replica may have the only copy of one.
    pub fn complete(self) -> Option<usize> {
        // In a new group, other replicas may have become members meanwhile.
        let replicas = (self.peers.configured().len() + 1).min(self.options.replication_factor);
        let members = self.state.membership.in_sync.len().max(replicas);

        match self.options.write_quorum {
            1 if self.state.departed.is_empty() => Some(members),
            1 => None,
            // One member alone proves nothing if there are others, because it may not know that it was removed.
            _ => Some((self.max_lacking() + 1).max(2).min(members)),
        }
    }

    /// Number of replicas that a write asks for its earlier attempts. This is a complete quorum, but at most the write
    /// quorum, so that asking does not make writes less available.
    pub fn inquiry(self) -> usize {
        self.write().min(self.complete().unwrap_or(usize::MAX))
    }

    /// Number of ready members whose data a new replica takes over.
    pub fn takeover(self) -> usize {
        // With W = 1, a replica that replaces a lost one cannot wait for the lost one.
        let others = self.options.replication_factor.saturating_sub(1).max(1);
        (self.max_lacking() + 1).min(others)
    }

    /// Number of members that answer, including this replica.
    pub fn reachable(self) -> usize {
        self.state.membership.in_sync.iter().filter(|member| self.peers.is_reachable(member.node)).count()
    }

    /// Whether the other members that answer can form the quorums of reads and writes.
    pub fn others_suffice(self) -> bool {
        let others = self.state.membership.members_except(self.options.node);
        let reachable = others.filter(|member| self.peers.is_reachable(member.node)).count();
        reachable >= self.write().max(self.read())
    }

    /// The error of a request that has not reached `required` replicas.
    pub fn no_quorum(self, required: usize) -> RequestError {
        let reachable = self.reachable().min(required.saturating_sub(1));
        RequestError::NoQuorum { reachable: reachable as u32, required: required as u32 }
    }

    /// The replicas that may not know about a removal, if they could form a quorum that misses a new write (rule 4).
    pub fn fenced_by(self) -> Option<BTreeSet<NodeId>> {
        if self.options.write_quorum == 1 {
            return None;
        }
        self.state.removals.outdated_quorum(&self.state.membership, self.max_lacking() + 1)
    }

    /// Whether a write must be durable on this replica before it is acknowledged. With W = 1, a new member could
    /// otherwise have the only copy. A crash would make this replica forget that member, and its reads miss the write.
    pub fn needs_own_copy(self) -> bool {
        self.options.write_quorum == 1 && !self.state.is_membership_durable()
    }

    /// The replica has every write that was acknowledged before this time.
    pub fn fresh_at(self, now: Mono) -> Option<Mono> {
        if !self.state.ready {
            return None;
        }
        let needed_peers = self.complete()?.saturating_sub(1);
        if needed_peers == 0 {
            return Some(now);
        }

        // A covered report proves that this replica has all that the peer had when the probe left.
        let membership = &self.state.membership;
        let mut probe_times = Vec::new();
        for member in membership.members_except(self.options.node) {
            let report = self.peers.covered_report(member.node);
            if let Some(report) = report
                && membership.counts_for_reads(member.node, report.responder)
            {
                probe_times.push(report.probe.sent);
            }
        }

        // The proof needs `needed_peers` reports, so the oldest of that many newest ones counts.
        probe_times.sort_unstable();
        probe_times.into_iter().nth_back(needed_peers - 1)
    }

    /// The staleness bound that the replica can prove without a message.
    pub fn staleness(self, now: Mono) -> Option<Duration> {
        let fresh_at = self.fresh_at(now)?;
        Some(self.options.with_drift(now.since(fresh_at)))
    }

    /// N - W: the number of ready members that may lack an acknowledged write.
    fn max_lacking(self) -> usize {
        self.options.replication_factor.saturating_sub(self.options.write_quorum)
    }

    /// Number of members beyond N.
    fn extra_members(self) -> usize {
        self.state.membership.in_sync.len().saturating_sub(self.options.replication_factor)
    }
}
