//! Decides which applied entries the log keeps, in memory or only on disk.
//!
//! The log keeps the entries that lagging peers need, up to a size limit. When the node lacks memory, the replica evicts
//! them. A peer then catches up from the disk, so the memory of a rebuild depends on neither its duration nor the load.
//!
//! Backups keep the same entries as their primary, and a restart keeps them too. Any later primary can thus send them.

use super::core::OrderedReplica;
use super::progress::PeerProgress;
use crate::contract::{Effect, LogChange};
use fulcrum_types::{Index, Mono};
use std::time::Duration;

/// How often the size limit of a log on a full disk can double.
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
            (None, false) => self.backup.matched.min(self.backup.held),
        };
        self.shorten_log(limit, unneeded, effects);
    }

    /// Whether the log still keeps entries for a peer that was absent. Only an active replica releases them.
    pub(super) fn has_surplus_entries(&self) -> bool {
        self.serves_absent_peers() && (self.is_log_long() || self.log.evicted_after().is_some())
    }

    /// False while the disk is full.
    pub(super) fn serves_absent_peers(&self) -> bool {
        self.options.catch_up_bytes > 0
    }

    /// How long this replica keeps entries and snapshots for a silent peer.
    pub(super) fn absence_max(&self) -> Duration {
        if self.serves_absent_peers() { ABSENCE_MAX } else { self.options.silent_after }
    }

    fn is_log_long(&self) -> bool {
        self.log.bytes() > self.options.retain_bytes + self.options.retain_bytes / 4
    }

    /// Highest index that no peer needs. A backup also keeps the entries that do not match the primary's log of this
    /// epoch yet, because they may be needed for a loss certificate.
    fn unneeded(&self, now: Mono) -> Index {
        if self.primary.is_some() {
            return self.needed_after(now, self.held_by_all(now));
        }
        let held = self.backup.matched.min(self.backup.held);
        if self.serves_absent_peers() { held.min(self.backup.needed_after) } else { held }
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
    /// every voter, so this function ignores voters that are silent or lag too far.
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
            is_alive
                && p.next > self.log.stored_after()
                && self.may_keep(p.persisted, self.catch_up_log_bytes(p.transfers))
        };
        let peers = primary.peers.values().filter(needs_log);
        peers.fold(own.min(self.commit), |held, peer| held.min(peer.persisted))
    }

    /// Highest index up to which the replicas may compact their logs. The in-sync set needs the entries after `held`.
    /// Up to a size limit, the logs also keep the entries that learners and absent peers need.
    pub(super) fn needed_after(&self, now: Mono, held: Index) -> Index {
        let peers = self.primary.iter().flat_map(|primary| primary.peers.values());
        peers.filter_map(|peer| self.kept_for(now, peer)).fold(held, Index::min)
    }

    fn kept_for(&self, now: Mono, peer: &PeerProgress) -> Option<Index> {
        let after = peer.kept_from(self.log.stored_after())?;
        let silence = now.since(peer.heard);
        let limit = if silence <= self.options.silent_after || peer.is_catching_up() {
            self.catch_up_log_bytes(peer.transfers)
        } else {
            self.options.catch_up_bytes.max(self.options.retain_bytes.saturating_mul(8))
        };
        (silence <= self.absence_max() && self.may_keep(after, limit)).then_some(after)
    }

    /// Whether the log may keep the entries after an index. A log above `limit` first gives up older entries, so that
    /// the lag of one peer does not count against another.
    fn may_keep(&self, after: Index, limit: usize) -> bool {
        self.log.stored_bytes() <= limit || self.log.can_shrink_to(after)
    }

    /// Maximum size of the log while a peer catches up, in bytes. It can exceed the size of a snapshot, because the peer
    /// would have to catch up again after that snapshot.
    ///
    /// On a full disk, the limit starts small. It doubles with each of the peer's `transfers` that was too slow.
    pub(super) fn catch_up_log_bytes(&self, transfers: u32) -> usize {
        let options = &self.options;
        if !self.serves_absent_peers() {
            let first = options.retain_bytes.saturating_mul(8).max(options.in_flight_bytes);
            return first.saturating_mul(1 << transfers.saturating_sub(1).min(MAX_DOUBLINGS));
        }
        let least = options.retain_bytes.saturating_mul(64).max(options.in_flight_bytes.saturating_mul(16));
        least.max(options.catch_up_bytes.saturating_mul(2))
    }
}
