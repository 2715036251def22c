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

use crate::contract::Effect;
use crate::ordered::core::OrderedReplica;
use crate::ordered::progress::PeerProgress;
use fulcrum_types::{ConfigVersion, GroupConfiguration, Member, Mono, NodeId, Now, Payload};

impl OrderedReplica {
    /// Makes the next configuration change, if one is needed. The target is the requested mode and the list of replicas
    /// in the metadata store.
    pub(in crate::ordered) fn tend_voters(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.note_lag(now.mono);
        if self.hard.configuration.leaving_votes {
            return self.continue_change_to_sync(now, effects);
        }
        let Some(primary) = &self.primary else { return };
        let is_settled = self.commit >= primary.barrier;
        if !primary.ready || !is_settled || primary.hand_over.is_some() || !self.is_healthy(now.mono) {
            return;
        }
        let c = &self.hard.configuration;
        let (replicas, replicas_version) = self.desired_replicas();
        let in_sync = self.next_voters(now.mono, replicas);
        let requested = self.pending_mode_change().filter(|change| change.to.is_voting());
        let mode_change = requested.or(c.mode_change);
        let is_current = replicas == c.replicas && mode_change == c.mode_change;
        if is_current && in_sync.is_none() {
            return self.begin_change_to_sync(now, effects);
        }
        let next = GroupConfiguration {
            version: c.version.next(),
            in_sync: in_sync.unwrap_or_else(|| c.in_sync.clone()),
            replicas: replicas.to_vec(),
            replicas_version,
            mode_change,
            ..c.clone()
        };
        self.change_voters(now, next, effects);
    }

    /// Adopts a new configuration and appends its barrier no-op.
    pub(super) fn change_voters(&mut self, now: Now, next: GroupConfiguration, effects: &mut Vec<Effect>) {
        // Set the barrier first, so that no other change can begin while the replica adopts this configuration.
        if let Some(primary) = &mut self.primary {
            primary.barrier = self.log.last().index.next();
        }
        self.adopt(now, next, effects);
        let barrier = self.next_entry(now, Payload::Noop);
        self.append(vec![barrier], effects);
        self.replicate(now, effects);
    }

    /// Returns the nodes that should hold a replica, and the version of the metadata record that lists them. If that
    /// record is older than the current configuration, returns the configuration's list instead: the metadata store may
    /// have been restored from a backup.
    fn desired_replicas(&self) -> (&[NodeId], ConfigVersion) {
        let c = &self.hard.configuration;
        let record = self.record.as_ref().filter(|r| r.store_version() >= c.store_version());
        let source = record.unwrap_or(c);
        (&source.replicas, source.store_version())
    }

    /// Returns the set of voters after the next change, or `None` if no change is needed or possible. The change adds a
    /// replica that has caught up. If there is none, it removes a voter that is not in `replicas` or has lost its data.
    fn next_voters(&self, now: Mono, replicas: &[NodeId]) -> Option<Vec<Member>> {
        let voters = &self.hard.configuration.in_sync;
        let peers = || self.primary.iter().flat_map(|p| p.peers.values());
        let is_listed = |node: NodeId| voters.iter().any(|m| m.node == node);
        let joins = |p: &&PeerProgress| replicas.contains(&p.node) && !is_listed(p.node) && self.joins(now, p);
        if let Some(added) = peers().find(joins).and_then(PeerProgress::member) {
            let mut more = voters.clone();
            more.push(added);
            more.sort_unstable();
            return Some(more);
        }
        let has_other_data =
            |m: &Member| peers().any(|p| p.node == m.node && p.data.is_some_and(|data| data != m.data));
        let leaves = |m: &&Member| **m != self.me && (!replicas.contains(&m.node) || has_other_data(m));
        let answers =
            |m: &Member| *m == self.me || peers().any(|p| p.is(*m) && now.since(p.heard) <= self.options.heartbeat * 4);
        // Remove silent voters first, because the responsive voters are needed for a majority.
        let removed = voters.iter().filter(leaves).min_by_key(|m| answers(m))?;
        let fewer: Vec<Member> = voters.iter().copied().filter(|m| m != removed).collect();
        // Remove the voter only if a majority of the remaining voters is responsive. That majority must commit the
        // no-op that follows the change.
        let able = fewer.iter().filter(|m| answers(m)).count() * 2 > fewer.len();
        able.then_some(fewer)
    }
}
