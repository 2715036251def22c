//! Changes the set of voters. The primary makes each change without a compare-and-swap, and does not store the change
//! in the log.
//!
//! This follows MongoDB's logless reconfiguration (Schultz, Dardik, Tripakis: *Design and Analysis of a Logless Dynamic
//! Reconfiguration Protocol*, OPODIS 2021). Each change adds or removes one voter. The new configuration has a higher
//! version, and it is in force on each replica as soon as the replica knows it. A no-op follows each change, the
//! *barrier*. The next change waits until the barrier is committed (rule "one voter change"). Acknowledgements count
//! only from replicas that know the newest configuration (rule "stale acknowledgements"). Once the barrier is
//! committed, a majority of the new voters therefore knows the configuration and holds everything that was committed
//! before.

use super::commit::Commits;
use super::hand_over::HandOver;
use super::peers::Peers;
use super::to_sync::ChangeToSync;
use crate::contract::Effect;
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::timers::PLACEHOLDER_GRACES;
use fulcrum_types::{GroupConfiguration, Member, Mono, NodeId, Now};
use std::collections::BTreeSet;

/// Decides on the changes of the configuration in `raft` and `paxos`.
pub(super) struct Voters<'a> {
    pub(super) to_sync: &'a mut ChangeToSync,
    pub(super) peers: &'a Peers,
    pub(super) commits: &'a Commits,
    pub(super) hand_over: &'a HandOver,
}

impl Voters<'_> {
    /// Returns the configuration that the primary must adopt now, if any. The target is the requested mode and the list
    /// of replicas in the metadata store.
    pub(super) fn tend_voters(
        &mut self,
        local: &mut LocalState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<GroupConfiguration> {
        let current = local.configuration();
        if current.leaving_votes {
            return self.to_sync.proceed(self.peers, self.commits, *self.hand_over, local, now, effects);
        }

        // The next change waits for the barrier of the last one (rule "one voter change").
        let is_changing = local.commit() < self.commits.barrier();
        if !self.commits.is_ready() || is_changing || self.hand_over.is_active() || !local.is_healthy(now.mono) {
            return None;
        }

        // A record can be older than the configuration, if the metadata store was restored from a backup.
        let placement = match local.metadata.record() {
            Some(record) if record.store_version() >= current.store_version() => record,
            _ => current,
        };
        let voters = self.next_voters(local, now.mono, &placement.replicas);

        // A change between `raft` and `paxos` is an ordinary new configuration.
        let mode_change = match local.pending_mode_change() {
            Some(change) if change.to.is_voting() => Some(change),
            _ => current.mode_change,
        };

        // A change to `sync` waits for all other changes.
        if voters.is_none() && placement.replicas == current.replicas && mode_change == current.mode_change {
            return self.to_sync.begin(self.peers, self.commits, local, now, effects);
        }

        Some(GroupConfiguration {
            version: current.version.next(),
            in_sync: voters.unwrap_or_else(|| current.in_sync.clone()),
            replicas: placement.replicas.clone(),
            replicas_version: placement.store_version(),
            mode_change,
            ..current.clone()
        })
    }

    /// Returns the set of voters after the next change, or `None` if no change is needed or possible. The change adds a
    /// replica that has caught up. If there is none, it removes a voter that is not in `replicas` or has lost its data.
    fn next_voters(&self, local: &LocalState, now: Mono, replicas: &[NodeId]) -> Option<Vec<Member>> {
        let voters = &local.configuration().in_sync;
        if let Some(added) = self.voter_to_add(local, now, replicas) {
            let mut extended = voters.clone();
            extended.push(added);
            extended.sort_unstable();
            return Some(extended);
        }

        // Remove silent voters first, because the responsive voters are needed for a majority.
        let removed = voters
            .iter()
            .copied()
            .filter(|voter| {
                *voter != local.me() && (!replicas.contains(&voter.node) || self.has_lost_data(local, now, *voter))
            })
            .min_by_key(|voter| self.is_voter_alive(local, now, *voter))?;
        let remaining: Vec<Member> = voters.iter().copied().filter(|voter| *voter != removed).collect();

        // Remove the voter only if a majority of the remaining voters is responsive. That majority must commit the
        // no-op that follows the change.
        let alive = remaining.iter().filter(|voter| self.is_voter_alive(local, now, **voter)).count();
        if alive >= majority_of(remaining.len()) { Some(remaining) } else { None }
    }

    /// The first learner among `replicas` that has caught up.
    fn voter_to_add(&self, local: &LocalState, now: Mono, replicas: &[NodeId]) -> Option<Member> {
        let learner = self
            .peers
            .iter()
            .filter(|peer| replicas.contains(&peer.node) && !local.configuration().is_in_sync(peer.node))
            .find(|peer| self.peers.may_join(self.commits, local, now, peer))?;
        learner.member()
    }

    /// Whether the voter's node answers with another data id. A replica that cannot fill its placeholder in time also
    /// counts, so that it joins without the metadata store.
    fn has_lost_data(&self, local: &LocalState, now: Mono, voter: Member) -> bool {
        let Some(peer) = self.peers.get(voter.node) else { return false };
        let may_fill = voter.is_placeholder() && peer.known_for(now) < local.options().grace * PLACEHOLDER_GRACES;
        peer.has_other_data_than(voter) && !may_fill
    }

    fn is_voter_alive(&self, local: &LocalState, now: Mono, voter: Member) -> bool {
        let Some(peer) = self.peers.progress_of(voter) else { return voter == local.me() };
        peer.silence(now) <= local.options().prompt_within() && !peer.is_left_behind()
    }

    /// Copies the configuration of a ready primary to the metadata store, if the record is older and no change of the
    /// voters is in progress.
    pub(super) fn report_configuration(&self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        let current = local.configuration();
        let is_settled = self.commits.is_ready() && local.commit() >= self.commits.barrier();
        let is_recorded = local.metadata.record().is_some_and(|record| record.version >= current.version);

        // A write would cancel a change to `sync`.
        if local.is_voting() && is_settled && !is_recorded && !current.leaving_votes {
            local.write_record(now, effects);
        }
    }
}

/// Number of voters that only one of two configurations has.
pub(super) fn changed_voters(old: &GroupConfiguration, new: &GroupConfiguration) -> usize {
    BTreeSet::from_iter(&old.in_sync).symmetric_difference(&BTreeSet::from_iter(&new.in_sync)).count()
}
