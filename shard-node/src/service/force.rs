//! Checks whether an operator may force a group to start without its in-sync set (`fulcrum failover force`).
//!
//! A forced start can lose acknowledged writes, so it must be the last resort and must use the longest surviving log.
//! The replica knows the logs of its peers from their recent reports (`Status::reported`).

use anyhow::{Result, bail};
use fulcrum_replication::Status;
use fulcrum_types::{GroupId, LogPosition, Member, Mode, NodeId, Role};
use std::collections::BTreeSet;
use std::time::Duration;

/// A `leaderless` member counts as down after this long without a message. Idle replicas probe each other every 3 s.
const MEMBER_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Checks that an operator may start a group from `replica`, which is on `node`. `dead` lists the nodes that do not
/// answer and have no valid lease.
///
/// The group must be unable to elect a primary: all members of the in-sync set are dead or have lost their data. In
/// `raft` and `paxos`, the loss of half the voters is enough. Every other live replica must have reported its log
/// position, and none of these logs may be longer than the log of `replica`.
pub(super) fn may_force(
    group: GroupId,
    mode: Mode,
    node: NodeId,
    replica: &Status,
    dead: &BTreeSet<NodeId>,
) -> Result<()> {
    if replica.role == Role::Primary {
        return may_force_primary(group, replica, dead);
    }
    if !mode.is_ordered() {
        return may_force_leaderless(group, replica);
    }

    check_no_election_possible(group, mode, node, replica, dead)?;
    check_all_have_reported(group, node, replica, dead)?;
    check_log_is_longest(group, replica, dead)
}

/// Fails if a replica has no keys, while the node `holder` has a spare of the group.
pub(super) fn check_no_spare(group: GroupId, keys: u64, holder: Option<&NodeId>) -> Result<()> {
    match holder {
        Some(holder) if keys == 0 => bail!(
            "{group} was not started: this replica is empty, but {holder} has the group's keys from an older disk, \
             and would delete them; run `fulcrum failover force {group} {holder} --accept-loss`"
        ),
        _ => Ok(()),
    }
}

/// A primary has every acknowledged write. It needs a forced start only to give up members that `min_in_sync` needs.
fn may_force_primary(group: GroupId, replica: &Status, dead: &BTreeSet<NodeId>) -> Result<()> {
    if replica.missing_members.is_empty() {
        bail!("this node leads {group} already");
    }
    match replica.missing_members.iter().find(|member| !dead.contains(member)) {
        Some(alive) => bail!(
            "{group} was not started: the in-sync member {alive} does not answer its primary, but is considered alive. \
             Repair its network or disk. If it is lost, retry after its node lease expires (`times.node_lease`, \
             default 10 s)"
        ),
        None => Ok(()),
    }
}

/// A `leaderless` group merges the data of all its members, so each of them must answer.
fn may_force_leaderless(group: GroupId, replica: &Status) -> Result<()> {
    if !replica.needs_forced_start {
        bail!(
            "{group} was not started: it is leaderless, and this node knows of no loss that stops it. If members are \
             down, start them, or drain their nodes (`fulcrum status`)"
        );
    }
    match replica.peers.iter().find(|peer| peer.in_sync && peer.silent_for > MEMBER_SILENCE_MAX) {
        Some(silent) => bail!(
            "{group} was not started: {node} does not answer, and may have the only copies of writes. Start {node}. \
             If it is lost, run `fulcrum node drain {node}`",
            node = silent.node
        ),
        None => Ok(()),
    }
}

/// Fails if the in-sync set can still elect a primary by itself.
fn check_no_election_possible(
    group: GroupId,
    mode: Mode,
    node: NodeId,
    replica: &Status,
    dead: &BTreeSet<NodeId>,
) -> Result<()> {
    // `raft` and `paxos` need a majority of the voters. In the other modes, one member is enough.
    let in_sync = &replica.configuration.in_sync;
    let alive: Vec<String> = in_sync
        .iter()
        .filter(|member| can_vote(member, node, replica, dead))
        .map(|member| member.node.to_string())
        .collect();
    let can_elect = if mode.is_voting() { alive.len() * 2 > in_sync.len() } else { !alive.is_empty() };

    // The replica itself can know better, from its peers' reports of their data.
    if can_elect && !replica.needs_forced_start {
        bail!(
            "{group} was not started: these in-sync members are considered alive and can elect a primary: {}. \
             Wait for the election (`fulcrum status`). If a member is lost, retry after its node lease expires \
             (`times.node_lease`, default 10 s)",
            alive.join(" ")
        );
    }
    Ok(())
}

/// Fails until every live peer has reported its log position. After a restart, this replica knows none of them.
fn check_all_have_reported(group: GroupId, node: NodeId, replica: &Status, dead: &BTreeSet<NodeId>) -> Result<()> {
    let is_silent = |other: &NodeId| {
        *other != node && !dead.contains(other) && replica.reported.iter().all(|peer| peer.member.node != *other)
    };
    if let Some(silent) = replica.configuration.replicas.iter().copied().find(is_silent) {
        bail!(
            "{group} was not started: {silent} has a node lease but has not reported its log position, so it \
             may have a longer log. Retry in 5 s. If the error persists, repair the network or disk of \
             {silent}. If that is impossible, stop {silent} and retry after its lease expires \
             (`times.node_lease`, default 10 s)"
        );
    }
    Ok(())
}

/// Fails if the log of a live peer ends in a later epoch, or later in the same epoch.
fn check_log_is_longest(group: GroupId, replica: &Status, dead: &BTreeSet<NodeId>) -> Result<()> {
    let log_rank = |last: LogPosition| (last.epoch, last.index);
    let live_peers = replica.reported.iter().filter(|peer| !dead.contains(&peer.member.node));
    match live_peers.max_by_key(|peer| log_rank(peer.last)) {
        Some(ahead) if log_rank(ahead.last) > log_rank(replica.last) => bail!(
            "{group} was not started: {node} has a longer log (it ends at {}, the requested node's log at {}); run \
             `fulcrum failover force {group} {node} --accept-loss`",
            ahead.last,
            replica.last,
            node = ahead.member.node
        ),
        _ => Ok(()),
    }
}

/// Whether an in-sync member can take part in an election, as far as the `replica` on `node` knows.
fn can_vote(member: &Member, node: NodeId, replica: &Status, dead: &BTreeSet<NodeId>) -> bool {
    // A restarted member can wait for others that may have writes which it lacks. It does not vote meanwhile, so it
    // counts as stuck if a member is dead.
    let is_any_dead = replica.configuration.in_sync.iter().any(|other| dead.contains(&other.node));

    // The replica knows its own state.
    if member.node == node {
        let has_lost_data = replica.role == Role::Learner;
        let is_stuck = is_any_dead && !replica.waits_for.is_empty();
        return !has_lost_data && !is_stuck;
    }

    // It knows the state of a peer from that peer's last report.
    let has_lost_data =
        replica.reported.iter().any(|peer| peer.member.node == member.node && peer.member.data != member.data);
    let is_stuck = is_any_dead && replica.reported.iter().any(|peer| peer.member == *member && peer.waits);
    !dead.contains(&member.node) && !has_lost_data && !is_stuck
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_replication::ordered::OrderedReplica;
    use fulcrum_replication::{Options, PeerStatus, Replica, ReportedLog, RestoredState};
    use fulcrum_types::{BootId, DataId, Index, Mode, Mono, Now, ReplicatedTime};

    fn member(node: u64, data: u64) -> Member {
        Member::new(node, data)
    }

    fn at(index: u64) -> LogPosition {
        LogPosition::new(1, index)
    }

    /// Returns the status of n3, a learner in a group on n1, n2 and n3. Only n2 has reported its log.
    fn learner(in_sync: Vec<Member>, n2_ends_at: u64) -> Status {
        let now = Now { mono: Mono(1), wall_ms: 1 };
        let restored = RestoredState {
            boot: BootId(1),
            data: DataId(3),
            reverted: false,
            is_new_fork: false,
            unchecked: false,
            dropped_tail: 0,
            hard_state: None,
            compacted: LogPosition::default(),
            compacted_time: ReplicatedTime::default(),
            log: Vec::new(),
            evicted: Vec::new(),
            applied: Index::ZERO,
        };
        let core = OrderedReplica::new(Options::new(GroupId(1), NodeId(3), Mode::Sync), restored, now);
        let mut status = core.status(now);
        status.configuration.in_sync = in_sync;
        status.configuration.replicas = [1, 2, 3].map(NodeId).to_vec();
        status.last = at(10);
        status.reported = vec![ReportedLog { member: member(2, 2), last: at(n2_ends_at), waits: false }];
        status
    }

    fn error_of(status: &Status, dead: &[u64]) -> Option<String> {
        error_in(Mode::Sync, status, dead)
    }

    fn error_in(mode: Mode, status: &Status, dead: &[u64]) -> Option<String> {
        let dead = dead.iter().copied().map(NodeId).collect();
        may_force(GroupId(1), mode, NodeId(3), status, &dead).err().map(|error| error.to_string())
    }

    #[test]
    fn an_empty_replica_does_not_start_by_force_while_another_node_has_a_spare() {
        let holder = Some(&NodeId(4));
        assert!(check_no_spare(GroupId(2), 0, holder).unwrap_err().to_string().contains("n4 has the group's keys"));
        check_no_spare(GroupId(2), 1, holder).unwrap();
        check_no_spare(GroupId(2), 0, None).unwrap();
    }

    #[test]
    fn a_primary_starts_by_force_only_without_members_that_are_dead() {
        let mut primary = Status { role: Role::Primary, ..learner(vec![member(1, 1), member(3, 3)], 10) };
        assert!(error_of(&primary, &[1]).unwrap().contains("leads g1 already"));
        primary.missing_members = vec![NodeId(1)];
        assert!(error_of(&primary, &[]).unwrap().contains("n1 does not answer its primary, but is considered alive"));
        assert_eq!(error_of(&primary, &[1]), None);
    }

    #[test]
    fn a_group_starts_by_force_only_when_every_member_in_sync_is_lost() {
        let only_n1 = learner(vec![member(1, 1)], 10);
        assert!(error_of(&only_n1, &[]).unwrap().contains("can elect a primary: n1."));
        assert_eq!(error_of(&only_n1, &[1]), None);
        let both = learner(vec![member(1, 1), member(2, 2)], 10);
        assert!(error_of(&both, &[1]).unwrap().contains("can elect a primary: n2."));
        let n2_has_new_data = learner(vec![member(1, 1), member(2, 9)], 10);
        assert_eq!(error_of(&n2_has_new_data, &[1]), None);
    }

    #[test]
    fn a_leaderless_group_starts_by_force_only_if_it_has_stopped_and_all_members_answer() {
        let mut status = learner(vec![member(1, 1), member(2, 2)], 0);
        assert!(error_in(Mode::Leaderless, &status, &[]).unwrap().contains("knows of no loss"));
        status.needs_forced_start = true;
        assert_eq!(error_in(Mode::Leaderless, &status, &[]), None);

        status.peers = vec![PeerStatus {
            node: NodeId(1),
            in_sync: true,
            matched: Index::ZERO,
            silent_for: MEMBER_SILENCE_MAX * 2,
            probation: Default::default(),
            lag_entries: 0,
            lag: Duration::ZERO,
            snapshot: false,
        }];
        assert!(error_in(Mode::Leaderless, &status, &[]).unwrap().contains("`fulcrum node drain n1`"));
    }

    #[test]
    fn a_voting_group_starts_by_force_only_without_a_majority() {
        let mut voter = learner(vec![member(1, 1), member(2, 2), member(3, 3)], 10);
        voter.role = Role::Backup;
        let refused = error_in(Mode::Raft, &voter, &[1]).unwrap();
        assert!(refused.contains("can elect a primary: n2 n3."), "{refused}");
        assert_eq!(error_in(Mode::Raft, &voter, &[1, 2]), None);
        voter.reported[0].last = at(12);
        assert!(error_in(Mode::Raft, &voter, &[1]).is_some());
        voter.reported[0].member = member(2, 9);
        let longer = error_in(Mode::Raft, &voter, &[1]).unwrap();
        assert!(longer.contains("n2 has a longer log"), "{longer}");
    }

    #[test]
    fn a_group_starts_by_force_if_a_restarted_voter_waits_for_a_dead_one() {
        let mut voter = learner(vec![member(1, 1), member(2, 2), member(3, 3)], 10);
        voter.role = Role::Backup;
        voter.reported[0].waits = true;
        assert_eq!(error_in(Mode::Raft, &voter, &[1]), None);
        voter.reported[0].waits = false;
        voter.waits_for = vec![NodeId(1)];
        assert_eq!(error_in(Mode::Raft, &voter, &[1]), None);
        assert!(error_in(Mode::Raft, &voter, &[]).unwrap().contains("can elect"));
    }

    #[test]
    fn a_group_starts_by_force_only_after_each_living_replica_has_reported_its_log() {
        let mut just_started = learner(vec![member(1, 1)], 12);
        let report = std::mem::take(&mut just_started.reported);
        let refused = error_of(&just_started, &[1]).unwrap();
        assert!(refused.contains("n2 has a node lease but has not"), "{refused}");
        assert_eq!(error_of(&just_started, &[1, 2]), None);
        just_started.reported = report;
        assert!(error_of(&just_started, &[1]).unwrap().contains("n2 has a longer log"));
    }

    #[test]
    fn a_group_starts_by_force_from_the_living_replica_that_holds_most() {
        let status = learner(vec![member(1, 1)], 12);
        let refused = error_of(&status, &[1]).unwrap();
        assert!(refused.contains("ends at 12@e1, the requested node's log at 10@e1"), "{refused}");
        assert!(refused.contains("`fulcrum failover force g1 n2 --accept-loss`"), "{refused}");
        assert_eq!(error_of(&status, &[1, 2]), None);
    }
}
