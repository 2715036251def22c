//! Changes of the in-sync set. Within an epoch, only the primary makes them, by compare-and-swap.
//!
//! The primary removes a member for any of these reasons. Commits keep waiting for the member until the
//! compare-and-swap has succeeded.
//!
//! - It is silent or disconnected, or makes no progress.
//! - It lags too far (`async`) or is slow (`sync`).
//! - Its data id differs from the listed one.
//! - It is no longer a replica of the group.
//! - Its node is about to stop.
//!
//! The primary adds a learner to the set once the learner has persisted all committed entries in this epoch. Commits
//! start to wait for the learner when that change is proposed. Under load, a learner that is slower than the members
//! would never quite catch up. In `sync`, the primary therefore delays commits briefly when a learner has almost caught
//! up.

use crate::contract::Effect;
use crate::ordered::core::OrderedReplica;
use crate::ordered::progress::{Flow, PeerProgress};
use fulcrum_types::{GroupConfiguration, Member, Mode, Mono, Now};
use std::time::Duration;

/// Limits within which a member stays in the in-sync set.
#[derive(Clone, Copy, Debug)]
struct Tolerance {
    /// How long the member may be silent or make no progress.
    silence: Duration,
    /// Whether the group would fall below `min_in_sync` without its slow or stopping members. If so, these members stay
    /// in the set.
    every_member: bool,
    /// Whether a member stays although its connection has closed.
    keeps_disconnected: bool,
}

impl OrderedReplica {
    /// Updates the lag of each peer and proposes a new in-sync set if it should change.
    pub(in crate::ordered) fn tend_membership(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if self.is_voting() {
            return self.tend_voters(now, effects);
        }
        self.note_lag(now.mono);
        let Some(primary) = &self.primary else { return };
        if !self.changes.may_try(now.mono) || primary.hand_over.is_some() || !self.is_healthy(now.mono) {
            return;
        }
        if self.needs_no_change(now.mono) && !self.changes.has_unsettled() {
            return self.propose_mode_change(now, effects);
        }
        let usual = self.usual_tolerance();
        let mut wanted = self.wanted_in_sync(now.mono, usual);
        if wanted.len() < self.options.min_in_sync {
            let every_member = true;
            wanted = self.wanted_in_sync(now.mono, Tolerance { every_member, ..usual });
        }
        if wanted.len() < self.enough_members() {
            wanted = self.wanted_in_sync(now.mono, self.tolerance_when_short(now.mono, wanted.len()));
        }
        let c = &self.hard.configuration;
        if wanted == c.in_sync && !self.changes.has_unsettled() {
            return self.propose_mode_change(now, effects);
        }
        let proposal = GroupConfiguration { in_sync: wanted, ..c.clone() };
        self.compare_and_swap(now, proposal, effects);
    }

    /// Minimum number of members that a primary expects to reach, including itself. If it reaches fewer, its own links
    /// may be broken, so it gives the other members time to take over.
    pub(in crate::ordered) fn enough_members(&self) -> usize {
        self.options.min_in_sync.max(2)
    }

    /// How long members may be silent before the primary removes them, if only `left` members would remain.
    ///
    /// Removed members cannot take over. If clients cannot reach this primary either, the group would then be
    /// unavailable until the fault ends. The primary therefore first gives the silent members time to take over:
    ///
    /// - If the primary can accept writes without the silent members, it removes them after `silent_after` plus one
    ///   `grace`.
    /// - Otherwise, removing them would only restore reads, so the primary waits `silent_after` plus two `grace`
    ///   periods. It does not remove them at all during the pause after a recent failover, because they cannot take
    ///   over during that pause.
    fn tolerance_when_short(&self, now: Mono, left: usize) -> Tolerance {
        let options = &self.options;
        let writes_stop = left < options.min_in_sync;
        let silence = if !writes_stop {
            options.silent_after + options.grace
        } else if self.failover_backoff.is_pausing(now, options) {
            Duration::MAX
        } else {
            options.silent_after + options.grace * 2
        };
        Tolerance { silence, every_member: writes_stop, keeps_disconnected: true }
    }

    fn usual_tolerance(&self) -> Tolerance {
        Tolerance { silence: self.options.silent_after, every_member: false, keeps_disconnected: false }
    }

    pub(in crate::ordered) fn note_lag(&mut self, now: Mono) {
        let (last, commit, allowed) = (self.log.last().index, self.commit, self.options.lag_entries);
        let c = &self.hard.configuration;
        let may_admit = self.changes.may_try(now);
        let (needs_slow, is_voting) = (self.needs_slow_replicas(now), self.is_voting());
        let Some(primary) = &mut self.primary else { return };
        let may_admit = may_admit && primary.hand_over.is_none();
        for peer in primary.peers.values_mut() {
            if peer.persisted >= last {
                peer.moved = now;
            }
            let lag = last.0.saturating_sub(peer.persisted.0);
            peer.lagging = if lag > allowed { peer.lagging.or(Some(now)) } else { None };
            peer.behind = if peer.persisted < commit { peer.behind.or(Some(now)) } else { None };
            let rested = peer.awaited.is_none_or(|since| now.since(since) > self.options.lag_after);
            let outside = !c.in_sync.iter().any(|m| m.node == peer.node) && c.replicas.contains(&peer.node);
            // Decide whether the peer has caught up. A voter stays in the in-sync set even while it lags, so check its
            // persisted index instead of its membership.
            let is_recovered = if is_voting { peer.persisted >= commit } else { !outside };
            if is_recovered {
                peer.transfers = 0;
                peer.reads_evicted = false;
            }
            let welcome = outside && !peer.leaving && (needs_slow || !peer.pace.is_held(now));
            if may_admit && rested && welcome && peer.is_near(now, last, c.version, &self.options) {
                peer.awaited = Some(now);
            }
        }
    }

    fn wanted_in_sync(&self, now: Mono, tolerance: Tolerance) -> Vec<Member> {
        let peers = self.primary.iter().flat_map(|p| p.peers.values());
        let wanted = peers.filter_map(|peer| self.membership_of(now, peer, tolerance));
        let mut wanted: Vec<_> = wanted.chain([self.me]).collect();
        wanted.sort_unstable();
        wanted
    }

    /// The entry that the in-sync set should have for this peer. None if the peer should not be in the set.
    fn membership_of(&self, now: Mono, peer: &PeerProgress, tolerance: Tolerance) -> Option<Member> {
        let c = &self.hard.configuration;
        if !c.replicas.contains(&peer.node) {
            return None;
        }
        match self.listed(peer) {
            Some(member) => Some(member).filter(|m| self.stays(now, peer, *m, tolerance)),
            None => {
                let data = peer.data.filter(|_| self.joins(now, peer))?;
                Some(Member { node: peer.node, data })
            }
        }
    }

    fn listed(&self, peer: &PeerProgress) -> Option<Member> {
        let in_sync = &self.hard.configuration.in_sync;
        in_sync.iter().find(|m| m.node == peer.node).copied()
    }

    /// Whether the in-sync set needs no change. This is the usual case, so the check does not allocate.
    fn needs_no_change(&self, now: Mono) -> bool {
        let mut peers = self.primary.iter().flat_map(|p| p.peers.values());
        peers.all(|peer| self.membership_of(now, peer, self.usual_tolerance()) == self.listed(peer))
    }

    /// Whether a member should stay in the in-sync set.
    fn stays(&self, now: Mono, peer: &PeerProgress, member: Member, tolerance: Tolerance) -> bool {
        let options = &self.options;
        let same_data = peer.data.is_none_or(|data| data == member.data);
        let is_gone = peer.is_disconnected() && !tolerance.keeps_disconnected;
        let silent = is_gone || now.since(peer.heard) > tolerance.silence;
        let stuck = now.since(peer.moved) > options.lag_after.max(tolerance.silence);
        let lags = self.is_async() && peer.lagging.is_some_and(|since| now.since(since) > options.lag_after);
        let slow = peer.pace.is_slow(now, &options.slow);
        let dispensable = (peer.leaving || slow) && !tolerance.every_member;
        same_data && !silent && !stuck && !lags && !dispensable
    }

    pub(in crate::ordered) fn joins(&self, now: Mono, peer: &PeerProgress) -> bool {
        let Some(primary) = &self.primary else { return false };
        // Choose the index that a learner must hold to join the in-sync set. In `sync`, commits wait for every backup,
        // so the learner must hold all committed entries. In the other modes, commits do not wait for the learner, so
        // under load it never holds all of them. In those modes it needs only a small lag, this epoch's no-op and the
        // entries that rule "protected entries" protects.
        let holds = match self.mode() {
            Mode::Sync => self.commit.max(primary.noop),
            Mode::Async => primary.barrier,
            Mode::Raft | Mode::Paxos | Mode::Leaderless => primary.noop,
        };
        // The learner may join only if this primary's log still contains every entry that the learner lacks. After it
        // joins, it can become primary before it has received those entries. They are then lost, and this log is needed
        // to list them in the loss certificate.
        let kept = peer.persisted >= self.log.compacted().index;
        let (last, current) = (self.log.last().index, self.hard.configuration.version);
        let near = peer.is_near(now, last, current, &self.options);
        let welcome = !peer.leaving && (!peer.pace.is_held(now) || self.needs_slow_replicas(now));
        near && kept && peer.persisted >= holds && welcome
    }

    /// Whether fewer than `min_in_sync` members are responsive. Writes then need the replicas that were removed for
    /// being slow.
    pub(in crate::ordered) fn needs_slow_replicas(&self, now: Mono) -> bool {
        let peers = self.primary.iter().flat_map(|p| p.peers.values());
        let answers = |p: &&PeerProgress| p.answers(now, self.options.silent_after);
        let members = peers.filter(|p| self.listed(p).is_some_and(|member| p.is(member)));
        1 + members.filter(answers).count() < self.options.min_in_sync
    }

    pub(in crate::ordered) fn compare_and_swap(
        &mut self,
        now: Now,
        proposal: GroupConfiguration,
        effects: &mut Vec<Effect>,
    ) {
        // A voting group writes on top of the newest record. A frozen one writes on the revision that it has named.
        let c = &self.hard.configuration;
        let uses_record = self.is_voting() && (!c.leaving_votes || self.has_newer_record());
        let record = self.record.as_ref().filter(|_| uses_record);
        let expected = record.unwrap_or(c).store_version();
        let (attempt, proposal) = self.changes.begin(now.mono, self.options.retry_after, proposal);
        effects.push(Effect::CompareAndSwap { attempt, expected, proposal });
    }

    /// Applies a new configuration of the current epoch: adds and removes peers, informs them, and updates the commit
    /// index.
    pub(in crate::ordered) fn configuration_changed(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let nodes: Vec<_> = self.peers().collect();
        let next = self.log.last().index.next();
        let Some(primary) = &mut self.primary else { return };
        primary.peers.retain(|node, peer| {
            let stays = nodes.contains(node);
            if let (false, Flow::Snapshot(outgoing)) = (stays, &peer.flow) {
                effects.push(outgoing.done());
            }
            stays
        });
        for node in &nodes {
            let peer = primary.peers.entry(*node).or_insert_with(|| PeerProgress::new(*node, next, now.mono));
            peer.configuration_sent = Some(now.mono);
        }
        for node in nodes {
            self.send_configuration(now, node, effects);
        }
        self.advance(now, effects);
    }
}
