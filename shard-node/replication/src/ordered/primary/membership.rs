//! Changes of the in-sync set. Within an epoch, only the primary makes them, by compare-and-swap.
//!
//! The primary removes a member for any of these reasons. Commits keep waiting for the member until the
//! compare-and-swap has succeeded.
//!
//! - It is silent or disconnected, or makes no progress.
//! - It lags too far (`async`) or is slow (`sync`).
//! - It is on probation, and begins to be silent or slow again.
//! - Its data id differs from the listed one.
//! - It is no longer a replica of the group.
//! - Its node is about to stop, or its [disk is full](super::full_disks).
//!
//! In `sync`, a member that is silent, slow or stopping stays unless `min_in_sync` other members remain (rule "minimum
//! in sync"). It has every committed entry, so the group can continue with it if this primary is lost.
//!
//! The primary adds a learner to the set once the learner has persisted all committed entries in this epoch. Commits
//! start to wait for the learner when that change is proposed. Under load, a learner that is slower than the members
//! would never quite catch up. In `sync`, the primary therefore delays commits briefly when a learner has almost caught
//! up. A learner on probation joins only if the group is short of members (rule "probation").

use super::commit::Commits;
use super::hand_over::HandOver;
use super::peers::Peers;
use super::progress::PeerProgress;
use super::read_leases::ReadLeases;
use crate::contract::{Effect, Options};
use crate::ordered::local::LocalState;
use fulcrum_types::{ConfigVersion, GroupConfiguration, Member, Mode, Mono, NodeId, Now};
use std::time::Duration;

/// Limits within which a member stays in the in-sync set.
#[derive(Clone, Copy, Debug)]
struct Tolerance {
    /// How long the member may be silent or make no progress.
    silence: Duration,
    /// Whether slow or stopping members stay, because the group would fall below `min_in_sync` without them.
    keeps_slow: bool,
    /// Whether a member on probation stays while its disk delays commits, until that disk counts as slow.
    keeps_delaying: bool,
    /// Whether a member stays although its connection has closed, or it has begun to relapse.
    keeps_disconnected: bool,
    /// Whether a member stays although the group should go on without its full disk.
    keeps_full: bool,
}

impl Tolerance {
    fn usual(options: &Options) -> Self {
        Self {
            silence: options.silent_after,
            keeps_slow: false,
            keeps_delaying: false,
            keeps_disconnected: false,
            keeps_full: false,
        }
    }

    /// Keeps every member that still has its data.
    const UNLIMITED: Self = Self {
        silence: Duration::MAX,
        keeps_slow: true,
        keeps_delaying: true,
        keeps_disconnected: true,
        keeps_full: true,
    };

    /// How long members may be silent before the primary removes them, if only `remaining` members would remain.
    ///
    /// Removed members cannot take over. If clients cannot reach this primary either, the group would then be
    /// unavailable until the fault ends. The primary therefore first gives the silent members time to take over:
    ///
    /// - If the primary can accept writes without the silent members, it removes them after `silent_after` plus one
    ///   `grace`.
    /// - Otherwise the mode is `async`, and removing them would only restore reads. The primary then waits
    ///   `silent_after` plus two `grace` periods. It does not remove them at all during the pause after a recent
    ///   failover, because they cannot take over during that pause.
    fn with_few_members(local: &LocalState, now: Mono, remaining: usize) -> Self {
        let options = local.options();
        let writes_stop = remaining < options.min_in_sync;
        let silence = if !writes_stop {
            options.silent_after + options.grace
        } else if local.failover_backoff.is_pausing(now, options) {
            Duration::MAX
        } else {
            options.silent_after + options.grace * 2
        };

        Self {
            silence,
            keeps_slow: writes_stop,
            keeps_delaying: true,
            keeps_disconnected: true,
            keeps_full: writes_stop,
        }
    }

    /// Whether a member should stay in the in-sync set.
    fn keeps(self, local: &LocalState, now: Mono, peer: &PeerProgress, member: Member) -> bool {
        let options = local.options();

        // No tolerance keeps a member that has lost its data.
        let is_gone = (peer.is_disconnected() || peer.is_relapsing(local, now)) && !self.keeps_disconnected;
        let is_silent = peer.silence(now) > self.silence;
        if is_gone || is_silent || peer.has_other_data_than(member) {
            return false;
        }

        // A member that answers must also have room, and keep up.
        if peer.is_left_behind() && !self.keeps_full {
            return false;
        }
        let is_stuck = peer.stalled_for(now) > options.lag_after.max(self.silence);
        let is_lagging = local.is_async() && peer.lagging_for(now) > options.lag_after;
        let delays_again = peer.pace.is_delaying() && peer.is_on_probation(local, now) && !self.keeps_delaying;
        let delays_commits = peer.is_leaving || delays_again || peer.pace.is_slow(now, &options.slow);
        !is_stuck && !is_lagging && (!delays_commits || self.keeps_slow)
    }
}

/// Changes the in-sync set and the mode by compare-and-swap.
pub(super) struct Membership<'a> {
    pub(super) peers: &'a mut Peers,
    pub(super) read_leases: &'a mut ReadLeases,
    pub(super) commits: &'a Commits,
    pub(super) hand_over: &'a HandOver,
}

impl Membership<'_> {
    /// Proposes a new in-sync set if it should change.
    pub(super) fn tend_in_sync(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        if !local.metadata.changes().may_try(now.mono) || self.hand_over.stops_changes() || !local.is_healthy(now.mono)
        {
            return;
        }

        // An attempt with an unknown outcome is settled only by a newer version, even one with the same members.
        let is_settled = !local.metadata.changes().has_unsettled();

        // A mode change needs a stable in-sync set. The first check avoids building the set in the usual case.
        if is_settled && self.needs_no_change(local, now.mono) {
            return self.propose_mode_change(local, now, effects);
        }
        let in_sync = self.wanted_in_sync(local, now.mono);
        if is_settled && in_sync == local.configuration().in_sync {
            return self.propose_mode_change(local, now, effects);
        }

        let removes_member = local.configuration().in_sync.iter().any(|member| !in_sync.contains(member));
        if removes_member && !local.metadata.hears_store(now.mono) {
            self.read_leases.withhold(now.mono, local.options());
            return local.metadata.read_configuration(now, effects);
        }

        debug_assert!(in_sync.contains(&local.me()), "a primary must not remove itself");
        debug_assert!(local.is_async() || self.have_learners_caught_up(local, &in_sync), "a new member lacks commits");
        let proposal = GroupConfiguration { in_sync, ..local.configuration().clone() };
        self.propose_configuration(local, now, proposal, effects);
    }

    /// Begins a compare-and-swap once all read leases have expired (rule "expire first").
    fn propose_configuration(
        &mut self,
        local: &mut LocalState,
        now: Now,
        proposal: GroupConfiguration,
        effects: &mut Vec<Effect>,
    ) {
        self.read_leases.withhold(now.mono, local.options());
        if self.read_leases.have_expired(now.mono) {
            local.compare_and_swap(now, proposal, effects);
        }
    }

    /// Whether the learners in a proposed in-sync set have persisted all committed entries.
    fn have_learners_caught_up(&self, local: &LocalState, proposed: &[Member]) -> bool {
        let learners = proposed.iter().filter(|member| !local.configuration().is_in_sync(member.node));
        learners.filter_map(|member| self.peers.progress_of(*member)).all(|peer| peer.persisted >= local.commit())
    }

    /// Updates the lag of each peer, and lets commits wait for the learners that could then join.
    pub(super) fn track_lag(&mut self, local: &LocalState, now: Mono) {
        let configuration = local.configuration();
        let may_admit = local.metadata.changes().may_try(now) && !self.hand_over.is_active();
        let present = self.peers.present_members(local, now);

        for peer in self.peers.iter_mut() {
            peer.update_lag(local, now);
            peer.was_member = peer.was_member || (peer.is_member(local) && !peer.is_catching_up());

            // A voter stays in the in-sync set even while it lags, so only its log shows that it has caught up.
            let is_learner = !configuration.is_in_sync(peer.node) && configuration.replicas.contains(&peer.node);
            let has_caught_up = if local.is_voting() { peer.persisted >= local.commit() } else { !is_learner };
            if has_caught_up {
                peer.finish_catch_up();
            }

            // Commits wait briefly for a learner that is close, so that it can close the gap.
            let is_admissible = is_learner && !peer.is_leaving && is_welcome(local, now, peer, present);
            if may_admit && is_admissible && peer.is_almost_caught_up(local, now) {
                // The wait is shorter than a read lease, so it would be in vain before the leases have expired.
                self.read_leases.withhold(now, local.options());
                if self.read_leases.have_expired(now) {
                    peer.delay_commits(now, local.options());
                }
            }
        }
    }

    /// Whether the in-sync set needs no change. This is the usual case, so the check does not allocate.
    fn needs_no_change(&self, local: &LocalState, now: Mono) -> bool {
        let usual = Tolerance::usual(local.options());
        self.peers.iter().all(|peer| self.membership_of(local, now, peer, usual) == listed_member(local, peer.node))
    }

    /// The in-sync set that the group should have. The fewer members would remain, the more the primary tolerates.
    fn wanted_in_sync(&self, local: &LocalState, now: Mono) -> Vec<Member> {
        let usual = Tolerance::usual(local.options());
        let mut wanted = self.members_within(local, now, usual);
        if wanted.len() < local.options().enough_members() {
            wanted = self.members_within(local, now, Tolerance { keeps_delaying: true, ..usual });
        }
        if wanted.len() < local.options().min_in_sync {
            wanted = self.members_within(local, now, Tolerance { keeps_slow: true, ..usual });
        }
        if self.count_dependable(local, now, &wanted) < local.in_sync_floor() {
            return self.members_within(local, now, Tolerance::UNLIMITED);
        }
        if wanted.len() < local.options().enough_members() {
            wanted = self.members_within(local, now, Tolerance::with_few_members(local, now, wanted.len()));
        }
        wanted
    }

    /// Number of these members on which the group can rely for `min_in_sync`. Nodes often fail or stop together, and the
    /// in-sync set must then stay whole, so that any two members can restart the group.
    fn count_dependable(&self, local: &LocalState, now: Mono, members: &[Member]) -> usize {
        let is_silent =
            |peer: &&PeerProgress| !peer.is_responsive(now, local.options()) || peer.is_relapsing(local, now);
        let silent = self.peers.backups(local).filter(is_silent);
        let last_sign_of_silent = silent.map(PeerProgress::newest_heartbeat).max();

        // A peer must have outlived the silent members. It can take over alone only with a confirmed log.
        let is_dependable =
            |peer: &&PeerProgress| peer.is_log_confirmed && Some(peer.newest_heartbeat()) > last_sign_of_silent;
        let peers = members.iter().filter_map(|member| self.peers.progress_of(*member)).filter(is_dependable).count();

        // A primary that is about to stop counts only without such peers, because a floor of 1 never keeps a member.
        if local.health.is_leaving { peers.max(1) } else { peers + 1 }
    }

    /// The in-sync set under one tolerance, sorted. It always contains this primary.
    fn members_within(&self, local: &LocalState, now: Mono, tolerance: Tolerance) -> Vec<Member> {
        let others = self.peers.iter().filter_map(|peer| self.membership_of(local, now, peer, tolerance));
        let mut members: Vec<Member> = others.chain([local.me()]).collect();
        members.sort_unstable();
        members
    }

    /// The entry that the in-sync set should have for this peer. None if the peer should not be in the set.
    fn membership_of(
        &self,
        local: &LocalState,
        now: Mono,
        peer: &PeerProgress,
        tolerance: Tolerance,
    ) -> Option<Member> {
        if !local.configuration().replicas.contains(&peer.node) {
            return None;
        }

        match listed_member(local, peer.node) {
            Some(member) if tolerance.keeps(local, now, peer, member) => Some(member),
            None if self.peers.may_join(self.commits, local, now, peer) => peer.member(),
            _ => None,
        }
    }

    /// Proposes the requested change of a group in `sync` or `async`, if that is safe now (rule "caught-up members").
    /// No other change of the configuration may be unsettled.
    fn propose_mode_change(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        debug_assert!(!local.is_voting(), "voters change their mode without this compare-and-swap");
        debug_assert!(local.metadata.changes().is_settled(), "a mode change must wait for other changes");
        let Some(change) = local.pending_mode_change() else { return };

        // A request for the mode that the group already has cancels an earlier request. Such a cancellation must
        // succeed even while replicas are missing.
        let is_cancellation = change.to == local.mode();
        let has_caught_up = self.commits.are_all_almost_caught_up(self.peers, local, now.mono)
            && self.peers.persisted_by_quorum(local) >= local.commit();
        if !is_cancellation && !has_caught_up {
            return;
        }

        let mut next = local.configuration().clone();
        next.mode_change = Some(change);

        // A mode with votes needs a version in its own numbering, which starts anew in each epoch.
        if change.to.is_voting() {
            // The group may have been in `raft` or `paxos` earlier in this epoch.
            next.version = ConfigVersion::first_of(next.epoch).max(next.version.next());
        }
        if local.is_async() && !is_cancellation {
            next.left_async_in = next.epoch;
        }
        self.propose_configuration(local, now, next, effects);
    }
}

impl Peers {
    /// The members that do not answer, if they stay in the in-sync set because too few others would remain.
    pub(crate) fn missing_members(&self, local: &LocalState, now: Mono) -> Vec<NodeId> {
        let configuration = local.configuration();
        let is_missing =
            |peer: &&PeerProgress| !peer.is_responsive(now, local.options()) && configuration.is_in_sync(peer.node);
        let missing = self.iter().filter(is_missing);
        if configuration.in_sync.len() - missing.clone().count() >= local.in_sync_floor() {
            return Vec::new();
        }
        missing.map(|peer| peer.node).collect()
    }

    /// Whether a learner may join the in-sync set.
    pub(super) fn may_join(&self, commits: &Commits, local: &LocalState, now: Mono, peer: &PeerProgress) -> bool {
        // Choose the index that a learner must hold to join the in-sync set. In `sync`, commits wait for every backup,
        // so the learner must hold all committed entries. In the other modes, commits do not wait for the learner, so
        // under load it never holds all of them. In those modes it needs only a small lag, this epoch's no-op and the
        // entries that rule "protected entries" protects.
        let required = match local.mode() {
            Mode::Sync => local.commit().max(commits.noop()),
            Mode::Async => commits.barrier(),
            Mode::Raft | Mode::Paxos | Mode::Leaderless => commits.noop(),
        };

        // The learner may join only if this primary's log still contains every entry that the learner lacks. After it
        // joins, it can become primary before it has received those entries. They are then lost, and this log is needed
        // to list them in the loss certificate.
        let has_entries = peer.persisted >= required.max(local.log().compacted().index);

        let is_ready = has_entries && !peer.is_leaving && peer.is_almost_caught_up(local, now);
        is_ready && is_welcome(local, now, peer, self.present_members(local, now))
    }

    /// Number of members that are responsive, keep running and have room.
    pub(super) fn present_members(&self, local: &LocalState, now: Mono) -> usize {
        // A new primary trusts the members that have had no time to answer. It would otherwise admit a nearer learner.
        let is_present = |member: &&Member| match self.get(member.node) {
            Some(peer) => {
                peer.is_responsive(now, local.options()) && !peer.is_leaving && !peer.has_other_data_than(**member)
            }
            None => !local.health.is_leaving,
        };
        let present = local.configuration().in_sync.iter().filter(is_present);
        present.filter(|member| !local.rooms.of(member.node).is_full()).count()
    }
}

/// Whether a group with this many [present members](Peers::present_members) wants a learner that has caught up.
fn is_welcome(local: &LocalState, now: Mono, peer: &PeerProgress, present: usize) -> bool {
    let options = local.options();
    // No commit waits for one voter alone.
    if local.is_voting() || present < options.min_in_sync {
        return true;
    }

    // A single member has no successor. That outweighs a probation, but not a disk that is still slow.
    let is_barred = present >= options.enough_members() && peer.is_on_probation(local, now);
    !is_barred && !peer.pace.is_slow(now, &options.slow)
}

/// The entry that the in-sync set has for a node, with any data id.
fn listed_member(local: &LocalState, node: NodeId) -> Option<Member> {
    local.configuration().in_sync.iter().copied().find(|member| member.node == node)
}
