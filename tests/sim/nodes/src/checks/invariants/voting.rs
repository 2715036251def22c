//! Voting groups (`raft` and `paxos`) follow the voting rules of `fulcrum_replication::ordered`.
//!
//! - A replica votes for one candidate per epoch, and the vote is durable before it leaves the node (rule "one vote").
//! - A new primary commits inherited entries only together with its own no-op (rule "inherited entries").
//! - A primary that has stopped leading an epoch never leads it again (rule "check quorum").
//! - Each configuration version identifies one configuration. Within an epoch, successive configurations differ by one
//!   voter. The next change waits until the no-op that followed the previous change is committed (rules
//!   "one voter change" and "voter replacement").
//! - Only one data id ever fills a placeholder (rule "founding").

use crate::run::situations::Situation;
use fulcrum_replication::Status;
use fulcrum_types::{ConfigVersion, Epoch, GroupConfiguration, GroupId, Index, Member, ModeChange, NodeId, Role};
use std::collections::{BTreeMap, BTreeSet};

/// Checks the voting rules of `raft` and `paxos` groups. Stores the votes, configurations and primaries observed so
/// far.
#[derive(Debug, Default)]
pub struct Voting {
    /// The candidate for which a replica voted.
    votes: BTreeMap<(GroupId, Epoch, Member), NodeId>,
    /// The primary and the voters of each configuration.
    configurations: BTreeMap<(GroupId, ConfigVersion), (Option<NodeId>, Vec<Member>)>,
    primaries: BTreeMap<(GroupId, NodeId), PrimaryObservation>,
    /// Epochs whose primary has stopped leading.
    ended_epochs: BTreeSet<(GroupId, Epoch)>,
    /// The number of the last change to `sync`, and the epoch in which a replica first showed it.
    changes_to_sync: BTreeMap<GroupId, (u64, Epoch)>,
}

/// A primary, as last observed in its epoch.
#[derive(Clone, Copy, Debug)]
struct PrimaryObservation {
    epoch: Epoch,
    version: ConfigVersion,
    /// Commit index when the replica began to lead.
    inherited: Index,
    /// End of the log.
    last: Index,
    /// The last log index before the most recent change of voters. The no-op entry that follows that change has a
    /// higher index.
    before_change: Index,
    /// Whether the configuration has `leaving_votes`. The primary may withdraw such a configuration at any time.
    is_frozen: bool,
}

impl PrimaryObservation {
    /// Returns the first observation of a primary in its epoch.
    fn new(status: &Status) -> Self {
        Self {
            epoch: status.epoch,
            version: status.version,
            inherited: status.commit,
            last: status.last.index,
            before_change: Index::ZERO,
            is_frozen: false,
        }
    }

    /// Checks the rules "inherited entries" and "one voter change" against a later status, and records that status.
    fn advance(&mut self, group: GroupId, node: NodeId, status: &Status) -> Result<(), String> {
        if !status.ready && status.commit > self.inherited {
            return Err(format!(
                "{node} committed {} of {group} before an entry of its own epoch {}",
                status.commit, status.epoch
            ));
        }

        if status.version != self.version {
            if status.commit <= self.before_change && !self.is_frozen {
                return Err(format!(
                    "{node} changed {group} from {} to {} before the last change was committed",
                    self.version, status.version
                ));
            }
            self.version = status.version;
            self.before_change = self.last;
        }
        self.last = status.last.index;
        self.is_frozen = status.configuration.leaving_votes;
        Ok(())
    }
}

impl Voting {
    /// Checks a vote that a node sends. `on_disk` is the last vote on the disk of the node. A candidate votes for
    /// itself when it requests votes.
    ///
    /// # Errors
    /// The vote is not durable, or the replica has voted for another candidate in this epoch.
    pub fn check_vote(
        &mut self,
        group: GroupId,
        epoch: Epoch,
        (voter, candidate): (Member, NodeId),
        on_disk: Option<(Epoch, NodeId)>,
    ) -> Result<(), String> {
        let node = voter.node;
        let is_durable = on_disk.is_some_and(|(stored_epoch, stored_candidate)| {
            stored_epoch > epoch || (stored_epoch == epoch && stored_candidate == candidate)
        });
        if !is_durable {
            return Err(format!(
                "{node} sends its vote for {candidate} in {epoch} of {group}, but its disk has {on_disk:?}"
            ));
        }

        let first = *self.votes.entry((group, epoch, voter)).or_insert(candidate);
        if first != candidate {
            return Err(format!("{node} voted for {first} and for {candidate} in {epoch} of {group}"));
        }
        Ok(())
    }

    /// Clears the votes of `node` for itself that an older disk has erased, unless it won with them. `kept` is the
    /// epoch of the last vote on that disk. Only the crashed process could count such a vote, and possibly no peer
    /// knows its epoch.
    pub fn forget_failed_campaigns(&mut self, group: GroupId, node: NodeId, kept: Epoch) {
        let configurations = &self.configurations;
        self.votes.retain(|&(voted_in, epoch, voter), candidate| {
            let is_erased = voted_in == group && voter.node == node && epoch > kept;
            let winner = configurations.get(&(group, ConfigVersion::first_of(epoch))).and_then(|first| first.0);
            !is_erased || *candidate != node || winner == Some(node)
        });
    }

    /// Checks the status of a replica after an iteration of its event loop. If the status shows a configuration not
    /// seen before, returns the situation that created the configuration: an election or a change of voters.
    ///
    /// # Errors
    /// The rule that the group breaks.
    pub fn check(&mut self, group: GroupId, node: NodeId, status: &Status) -> Result<Option<Situation>, String> {
        let configuration = &status.configuration;
        let number = ModeChange::number_of(configuration.mode_change);
        if configuration.has_left_votes() {
            self.note_sync(group, node, status);
            return Ok(None);
        }
        if let Some((sync_number, epoch)) = self.changes_to_sync.get(&group)
            && number < *sync_number
            && configuration.epoch > *epoch
        {
            return Err(format!("votes elected a primary of {group} after it changed to sync in {epoch}"));
        }

        self.check_primary(group, node, status)?;
        self.check_configuration(group, &status.configuration)
    }

    /// Records that a replica has changed to `sync`. It forgets its votes in later epochs (rule "failed epochs").
    fn note_sync(&mut self, group: GroupId, node: NodeId, status: &Status) {
        let configuration = &status.configuration;
        let number = ModeChange::number_of(configuration.mode_change);
        let is_newer = self.changes_to_sync.get(&group).is_none_or(|(newest, _)| number > *newest);
        if is_newer {
            self.changes_to_sync.insert(group, (number, configuration.epoch));
        }

        self.primaries.remove(&(group, node));
        self.votes.retain(|(vote_group, epoch, voter), _| {
            let is_own = *vote_group == group && voter.node == node;
            !is_own || *epoch <= configuration.epoch
        });
    }

    fn check_primary(&mut self, group: GroupId, node: NodeId, status: &Status) -> Result<(), String> {
        let epoch = status.epoch;
        let is_primary = status.role == Role::Primary;
        let known = self.primaries.remove(&(group, node));
        if let Some(old) = known.filter(|known| !is_primary || known.epoch != epoch) {
            self.ended_epochs.insert((group, old.epoch));
        }
        if !is_primary {
            return Ok(());
        }
        if self.ended_epochs.contains(&(group, epoch)) {
            return Err(format!("{node} leads {group} again in {epoch}, after it had stopped"));
        }

        let mut primary = known.filter(|known| known.epoch == epoch).unwrap_or_else(|| PrimaryObservation::new(status));
        primary.advance(group, node, status)?;
        self.primaries.insert((group, node), primary);
        Ok(())
    }

    fn check_configuration(
        &mut self,
        group: GroupId,
        configuration: &GroupConfiguration,
    ) -> Result<Option<Situation>, String> {
        let GroupConfiguration { version, epoch, .. } = *configuration;
        let primary = configuration.primary;
        let voters = &configuration.in_sync;
        if let Some(known) = self.configurations.get_mut(&(group, version)) {
            let (known_primary, known_voters) = &mut *known;
            if *known_primary != primary || differences(known_voters, voters) > 0 {
                return Err(format!("{group} has two configurations {version}: {known:?} and {:?}", (primary, voters)));
            }

            // Remember the first data id that fills a placeholder, so that a second one is a difference.
            for (known_voter, voter) in known_voters.iter_mut().zip(voters) {
                if known_voter.is_placeholder() {
                    *known_voter = *voter;
                }
            }
            return Ok(None);
        }

        let previous = self.configurations.get(&(group, version.prev()));
        let changes = previous.map_or(0, |(_, previous_voters)| differences(previous_voters, voters));
        self.configurations.insert((group, version), (primary, voters.clone()));
        if version == ConfigVersion::first_of(epoch) {
            // Epoch 1 does not count as an election, because the metadata store chooses its primary.
            return Ok((epoch > Epoch(1)).then_some(Situation::Election));
        }
        match changes {
            0 => Ok(None),
            1 => Ok(Some(Situation::VoterChange)),
            _ => Err(format!("{group} changed {changes} voters in one step: {configuration:?}")),
        }
    }
}

/// Returns the number of members that only one of the two sets has. A placeholder matches any data id of its node.
fn differences(one: &[Member], other: &[Member]) -> usize {
    let is_same = |a: &Member, b: &Member| a == b || (a.node == b.node && (a.is_placeholder() || b.is_placeholder()));
    let only_in = |a: &[Member], b: &[Member]| a.iter().filter(|x| !b.iter().any(|y| is_same(x, y))).count();
    only_in(one, other) + only_in(other, one)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn configuration(epoch: u64, change: u64, voters: &[u64]) -> GroupConfiguration {
        GroupConfiguration {
            version: ConfigVersion(ConfigVersion::first_of(Epoch(epoch)).0 + change),
            epoch: Epoch(epoch),
            primary: Some(NodeId(1)),
            in_sync: voters.iter().map(|n| Member::new(*n, *n)).collect(),
            ..GroupConfiguration::default()
        }
    }

    #[test]
    fn a_replica_votes_once_per_epoch_and_durably() {
        let mut invariant = Voting::default();
        let mut votes = |epoch, candidate, on_disk: (u64, u64)| {
            let voter = Member::new(3, 3);
            let on_disk = (Epoch(on_disk.0), NodeId(on_disk.1));
            invariant.check_vote(GROUP, Epoch(epoch), (voter, NodeId(candidate)), Some(on_disk))
        };
        assert_eq!(votes(2, 1, (2, 1)), Ok(()));
        assert_eq!(votes(2, 1, (3, 2)), Ok(()), "a late message of an earlier epoch");
        assert!(votes(2, 2, (2, 2)).is_err(), "a second candidate");
        assert!(votes(4, 1, (3, 2)).is_err(), "the vote is not on disk");
    }

    #[test]
    fn an_older_disk_excuses_only_an_erased_campaign_that_failed() {
        let vote = |invariant: &mut Voting, epoch: u64, candidate: u64| {
            let (epoch, candidate) = (Epoch(epoch), NodeId(candidate));
            invariant.check_vote(GROUP, epoch, (Member::new(3, 3), candidate), Some((epoch, candidate)))
        };
        let mut invariant = Voting::default();
        for (epoch, candidate) in [(1, 3), (2, 1), (3, 3), (4, 3)] {
            assert_eq!(vote(&mut invariant, epoch, candidate), Ok(()));
        }
        invariant.configurations.insert((GROUP, ConfigVersion::first_of(Epoch(3))), (Some(NodeId(3)), Vec::new()));

        invariant.forget_failed_campaigns(GROUP, NodeId(3), Epoch(1));
        assert!(vote(&mut invariant, 1, 2).is_err(), "the vote is still on disk");
        assert!(vote(&mut invariant, 2, 2).is_err(), "another candidate can count the vote");
        assert!(vote(&mut invariant, 3, 2).is_err(), "the node has won");
        assert_eq!(vote(&mut invariant, 4, 2), Ok(()));
    }

    #[test]
    fn a_placeholder_is_filled_once() {
        let mut invariant = Voting::default();
        let mut observe = |data: u64| {
            let mut founded = configuration(1, 0, &[1, 2]);
            founded.in_sync.push(Member::new(3, data));
            invariant.check_configuration(GROUP, &founded)
        };
        assert_eq!([observe(0), observe(3), observe(0)], [Ok(None), Ok(None), Ok(None)]);
        assert!(observe(4).is_err(), "a second data id");
    }

    #[test]
    fn configurations_change_by_one_voter() {
        let mut invariant = Voting::default();
        let mut observe = |configuration: GroupConfiguration| invariant.check_configuration(GROUP, &configuration);
        assert_eq!(observe(configuration(1, 0, &[1])), Ok(None));
        assert_eq!(observe(configuration(1, 1, &[1, 2])), Ok(Some(Situation::VoterChange)));
        assert_eq!(observe(configuration(1, 1, &[1, 2])), Ok(None));
        assert!(observe(configuration(1, 1, &[1, 3])).is_err(), "two configurations with one version");
        assert!(observe(configuration(1, 2, &[1, 3])).is_err(), "two changes in one step");
        assert_eq!(observe(configuration(2, 0, &[1, 2])), Ok(Some(Situation::Election)));
    }
}
