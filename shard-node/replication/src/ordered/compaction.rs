//! Decides which applied entries the log keeps, in memory or only on disk.
//!
//! The log keeps the entries that lagging peers need, up to a size limit. When the node lacks memory, the replica evicts
//! them. A peer then catches up from the disk, so the memory of a rebuild depends on neither its duration nor the load.

use super::core::OrderedReplica;
use super::progress::PeerProgress;
use crate::contract::{Effect, LogChange};
use fulcrum_types::{Index, Mono};
use std::time::Duration;

/// The log may grow up to a size limit while a learner catches up. This is the maximum number of times that the limit
/// doubles.
const MAX_DOUBLINGS: u32 = 4;
/// The log keeps nothing for a peer that has been silent for longer.
const ABSENCE_MAX: Duration = Duration::from_secs(300);

impl OrderedReplica {
    /// Removes applied entries that no peer needs.
    pub(super) fn compact(&mut self, now: Mono, effects: &mut Vec<Effect>) {
        if self.is_log_long() || self.log.evicted_after().is_some() {
            let unneeded = self.unneeded(now);
            self.shorten_log(unneeded, unneeded, effects);
        }
    }

    /// Evicts applied entries. Without votes, those that a member of the in-sync set lacks stay in memory, because a
    /// loss certificate may have to list them.
    pub(super) fn on_evict(&mut self, now: Mono, effects: &mut Vec<Effect>) {
        let unneeded = self.unneeded(now);
        let limit = match (&self.primary, self.is_voting()) {
            (Some(_), true) => self.commit,
            (Some(_), false) => self.held_by_all(now),
            (None, true) => self.backup.matched,
            (None, false) => unneeded,
        };
        self.shorten_log(limit, unneeded, effects);
    }

    fn is_log_long(&self) -> bool {
        self.log.bytes() > self.options.retain_bytes + self.options.retain_bytes / 4
    }

    /// Highest index that no peer needs. A backup also keeps the entries that do not match the primary's log of this
    /// epoch yet, because they may be needed for a loss certificate.
    fn unneeded(&self, now: Mono) -> Index {
        match &self.primary {
            Some(_) => self.needed_by_peers(now),
            None => self.backup.matched.min(self.backup.held),
        }
    }

    /// Removes entries up to `limit` from memory, and those up to `unneeded` also from the disk.
    fn shorten_log(&mut self, limit: Index, unneeded: Index, effects: &mut Vec<Effect>) {
        let (kept, limit) = (self.log.evicted_after(), self.applied.min(self.disk.persisted()).min(limit));
        let through = self.is_log_long().then(|| self.log.compaction_point(self.options.retain_bytes, limit));
        let change = through.flatten().map(|through| LogChange::Compact { through, time: self.log.evict(through) });
        self.log.release(unneeded);
        if self.log.evicted_after() != kept {
            effects.push(Effect::KeepEntries { after: self.log.evicted_after() });
        }
        let Some(change) = change else { return };
        if self.hard.epoch_starts != self.log.starts() {
            self.persist_hard_state(effects);
        }
        self.write(change, effects);
    }

    /// Highest index that every member of the in-sync set has on disk. In `raft` and `paxos`, commits do not wait for
    /// every voter, so this function ignores voters that are silent or lag too far. The ignored voters get a snapshot
    /// later.
    pub(super) fn held_by_all(&self, now: Mono) -> Index {
        let Some(primary) = &self.primary else {
            return Index::ZERO;
        };
        let own = self.disk.persisted();
        if !self.is_voting() {
            return self.reached(own, Index::ZERO, |peer| peer.persisted);
        }
        let needs_log = |p: &&PeerProgress| {
            let is_alive = now.since(p.heard) <= self.options.silent_after;
            is_alive && p.next > self.log.stored_after() && self.log.stored_bytes() <= self.catch_up_log_bytes(p)
        };
        let peers = primary.peers.values().filter(needs_log);
        peers.fold(own.min(self.commit), |held, peer| held.min(peer.persisted))
    }

    /// Highest index up to which the primary may compact its log. The primary keeps the entries that members of the
    /// in-sync set need. Up to a size limit, it also keeps the entries that learners and absent peers need.
    ///
    /// If a learner still cannot catch up after a snapshot transfer, the size limit doubles for the next transfer. The
    /// learner eventually catches up, unless writes arrive faster than it can persist them.
    fn needed_by_peers(&self, now: Mono) -> Index {
        let needed = self.held_by_all(now);
        let Some(primary) = &self.primary else { return needed };
        let alive = primary.peers.values().filter(|p| now.since(p.heard) <= self.options.silent_after);
        let within_reason = alive.filter(|p| self.log.stored_bytes() <= self.catch_up_log_bytes(p));
        let kept = within_reason.filter_map(|p| p.kept_from(self.log.stored_after()));
        let is_short = self.log.stored_bytes() < self.options.catch_up_bytes;
        let may_return = primary.peers.values().filter(|p| is_short && now.since(p.heard) <= ABSENCE_MAX);
        // A peer that has not answered in this epoch, such as the last primary, may lack any entry.
        let persisted = may_return.map(|p| if p.data.is_some() { p.persisted } else { self.log.stored_after() });
        let lacked = persisted.filter(|persisted| *persisted >= self.log.stored_after());
        kept.chain(lacked).fold(needed, Index::min)
    }

    /// Maximum size of the log while a learner catches up, in bytes.
    pub(super) fn catch_up_log_bytes(&self, peer: &PeerProgress) -> usize {
        let first = (self.options.retain_bytes.saturating_mul(8)).max(self.options.in_flight_bytes);
        let doublings = peer.transfers.saturating_sub(1).min(MAX_DOUBLINGS);
        first.saturating_mul(1 << doublings).max(self.options.catch_up_bytes.saturating_mul(1 << doublings.min(1)))
    }
}
