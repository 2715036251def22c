//! Problems of groups: no writes, less redundancy, slow replicas, and stuck splits.
//!
//! Each function checks one condition in a [`View`], and words the [`Problem`] for the page: what is wrong, and its
//! effect on clients. Groups with the same problem share one entry.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names};
use crate::model::{Group, Keyspace};
use crate::view::View;
use fulcrum_api::wire::v1::{GroupState, Mode, Role};
use fulcrum_types::GroupId;

/// Lag from which a replica counts as behind.
const LAG_MS: u64 = 5_000;
/// Age from which the repair backlog of a leaderless replica is a problem. A few seconds are normal.
const BACKLOG_MS: u64 = 60_000;
/// A keyspace that has waited this long for a split counts as stuck.
const STUCK_MS: u64 = 10_000;
/// The slowest replica is a problem once the median write takes this share of the latency goal. A fixed time would
/// always report the farthest replica of a cluster that spans regions.
const SLOW_WRITE_SHARE: f64 = 0.25;

/// The groups that match, or `None` if there are none.
fn groups_where<'a>(view: &View<'a>, matches: impl Fn(&Group) -> bool) -> Option<Vec<&'a Group>> {
    let groups: Vec<&Group> = view.groups.iter().copied().filter(|group| matches(group)).collect();
    (!groups.is_empty()).then_some(groups)
}

fn group_names(groups: &[&Group]) -> String {
    names('g', groups.iter().map(|group| GroupId(group.id).number()))
}

/// "g1 has" or "g1 and g2 have".
fn groups_have(groups: &[&Group]) -> String {
    let verb = if groups.len() == 1 { "has" } else { "have" };
    format!("{} {verb}", group_names(groups))
}

/// One problem for each reason why groups do not accept writes.
pub(super) fn unavailable(view: &View<'_>) -> Vec<Problem> {
    type Describe = fn(&View<'_>, &[&Group]) -> Problem;
    let reasons: [(GroupState, Describe); 7] = [
        (GroupState::NeedsForcedStart, needs_forced_start),
        (GroupState::NoMajority, no_majority),
        (GroupState::NoPrimary, no_primary),
        (GroupState::NoQuorum, no_quorum),
        (GroupState::BelowMinimum, below_minimum),
        (GroupState::Waiting, waiting),
        (GroupState::Sealed, sealed),
    ];

    let mut problems = Vec::new();
    for (state, describe) in reasons {
        if let Some(groups) = groups_where(view, |group| group.state() == state) {
            problems.push(describe(view, &groups).about_groups(&groups));
        }
    }
    problems
}

fn needs_forced_start(_: &View<'_>, groups: &[&Group]) -> Problem {
    let what = format!("{} no in-sync replica with data.", groups_have(groups));
    let effect = "Writes fail until an operator forces a start, which can lose acknowledged writes.";
    Problem::new("needs-forced-start", Critical, what, effect).runbook("group-without-primary")
}

fn no_majority(_: &View<'_>, groups: &[&Group]) -> Problem {
    let missing = names('n', groups.iter().flat_map(|group| group.missing_voters.clone()));
    let what = format!("{} no majority: no answer from {missing}.", groups_have(groups));
    let effect = "Writes and linearizable reads fail until a majority of the replicas answers.";
    Problem::new("majority-lost", Critical, what, effect)
}

fn no_primary(view: &View<'_>, groups: &[&Group]) -> Problem {
    // Tell the operator what the groups are waiting for. Epoch 0 is that of a new group, unless no replica answers.
    let is_new = |group: &Group| group.epoch == 0 && group.replicas.iter().any(|replica| replica.status.reachable);
    let needs_store = groups.iter().any(|group| matches!(group.mode(), Mode::Sync | Mode::Async));
    let effect = if groups.iter().any(|group| !is_new(group) && group.live_in_sync() == 0) {
        "Writes and linearizable reads wait until an in-sync replica is back."
    } else if needs_store && !view.snapshot.cluster.metadata {
        "Writes wait. In sync and async keyspaces, no backup replica can take over without the metadata store."
    } else {
        "Writes and linearizable reads wait until another replica takes over."
    };
    let what = format!("{} no primary.", groups_have(groups));
    Problem::new("group-without-primary", Critical, what, effect)
}

fn no_quorum(_: &View<'_>, groups: &[&Group]) -> Problem {
    let what = format!("{} fewer ready replicas than the write quorum.", groups_have(groups));
    let effect = "Writes fail until more replicas answer. Eventual reads need only one replica.";
    Problem::new("no-quorum", Critical, what, effect).runbook("process-down")
}

fn below_minimum(_: &View<'_>, groups: &[&Group]) -> Problem {
    let what = format!("{} fewer in-sync replicas than the setting min_in_sync requires.", groups_have(groups));
    let effect = "Writes fail until another replica is in sync. Eventual reads continue.";
    Problem::new("in-sync-below-minimum", Critical, what, effect)
}

fn waiting(view: &View<'_>, groups: &[&Group]) -> Problem {
    let silent = names('n', groups.iter().flat_map(|group| group.blocked_by.clone()));
    let what = format!("Writes to {} wait for {silent}.", group_names(groups));
    let effect = if view.snapshot.cluster.metadata {
        "A replica does not answer its primary. Writes continue when the group drops it from the in-sync set or changes its primary."
    } else {
        "A replica does not answer its primary. Without the metadata store, the group cannot drop it from the in-sync set."
    };
    Problem::new("writes-wait", Critical, what, effect).runbook("replication-lag")
}

fn sealed(_: &View<'_>, groups: &[&Group]) -> Problem {
    let what = format!("{} slots that an unfinished split has sealed.", groups_have(groups));
    let effect = "Their keys serve only eventual reads until the metadata store ends the split.";
    Problem::new("slots-sealed", Critical, what, effect).runbook("split-stuck")
}

/// Groups that accept writes with fewer live in-sync replicas than their replication factor.
pub(super) fn under_replicated(view: &View<'_>) -> Option<Problem> {
    // One line describes all these groups, by the numbers of the worst one.
    let groups = groups_where(view, |group| group.writable && group.live_in_sync() < group.wanted)?;
    let worst = groups.iter().min_by_key(|group| group.live_in_sync())?;
    let live = worst.live_in_sync();
    let wanted = worst.wanted;
    let are_all_alike = groups.iter().all(|group| group.live_in_sync() == live && group.wanted == wanted);
    let least = if are_all_alike { "" } else { "as few as " };
    let what = format!("{} {least}{live} of {wanted} replicas in sync.", groups_have(&groups));

    // Only a leaderless group with more replicas than its write quorum certainly survives another failure.
    let has_spare = |group: &&Group| group.is_leaderless() && group.live_in_sync() > group.write_quorum as usize;
    let effect = if groups.iter().all(has_spare) {
        "Writes continue, with fewer copies."
    } else {
        "Writes continue, but one more failure can stop them."
    };
    Some(Problem::new("under-replicated", Warning, what, effect).about_groups(&groups))
}

/// Nodes that have repeatedly delayed their groups.
pub(super) fn on_probation(view: &View<'_>) -> Vec<Problem> {
    view.snapshot.nodes.iter().filter_map(|node| probation_of(view, node.id)).collect()
}

fn probation_of(view: &View<'_>, node: u64) -> Option<Problem> {
    let left_ms = |group: &Group| group.replica(node).map_or(0, |replica| replica.probation_ms);
    let groups = groups_where(view, |group| left_ms(group) > 0)?;
    let seconds = groups.iter().map(|group| left_ms(group)).max()?.div_ceil(1000);

    let what = format!("n{node} is on probation, because it was slow or repeatedly silent.");
    let effect = format!("Its groups have less redundancy until it has been healthy for another {seconds} s.");
    let problem = Problem::new("probation", Warning, what, effect).runbook("under-replicated");
    Some(problem.about_groups(&groups).about_node(node))
}

/// Groups with a replica that reports no role, although its node answers.
pub(super) fn damaged(view: &View<'_>) -> Option<Problem> {
    let groups = groups_where(view, |group| {
        group.replicas.iter().any(|replica| replica.status.reachable && replica.status.role() == Role::Unspecified)
    })?;
    let what = format!("{} a damaged or stopped replica.", groups_have(&groups));
    let effect = "It cannot replace an intact replica. The log of its node has the reason.";
    Some(Problem::new("data-damaged", Warning, what, effect).about_groups(&groups))
}

/// Groups with two replicas on one machine.
pub(super) fn sharing_machine(view: &View<'_>) -> Option<Problem> {
    let groups = groups_where(view, |group| view.snapshot.sharing_machine.contains(&group.id))?;
    let what = format!("{} two replicas on one machine.", groups_have(&groups));
    let problem = Problem::new("replicas-share-machine", Warning, what, "The loss of that machine can stop writes.");
    Some(problem.runbook("replicas-share-zone").about_groups(&groups))
}

/// Keyspaces whose zones cannot hold them, or whose data stays outside on nodes that are down. A move is no problem.
pub(super) fn outside_zones(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for found in &view.snapshot.moves {
        let name = &found.keyspace;
        if !view.keyspaces.iter().any(|keyspace| keyspace.name == *name) {
            continue;
        }

        if let Some(shortage) = &found.shortage {
            let what = format!("The zones of {name} cannot hold all its replicas: {shortage}.");
            let effect = "Its rebuilds, drains and moves wait, because they never use other zones.";
            problems.push(Problem::new("zone-shortage", Warning, what, effect).about_keyspace(name));
        }
        if !found.nodes_down.is_empty() {
            let what = format!("{name} has data outside its zones, on {}.", names('n', found.nodes_down.clone()));
            let effect =
                "A node that is down deletes it when it returns. Otherwise erase its disk, and remove the node.";
            let problem = Problem::new("data-outside-zones", Warning, what, effect).runbook("zone-shortage");
            problems.push(Problem { nodes: found.nodes_down.clone(), ..problem.about_keyspace(name) });
        }
    }
    problems
}

/// Groups whose change history has given way to a lack of disk space.
pub(super) fn short_history(view: &View<'_>) -> Option<Problem> {
    let groups = groups_where(view, |group| {
        group.replicas.iter().any(|replica| replica.status.history.is_some_and(|history| history.lacks_space))
    })?;
    let what = format!("{} too little disk space for the change history.", groups_have(&groups));
    let problem = Problem::new("history-shortened", Warning, what, "Watches that resume can fail with COMPACTED.");
    Some(problem.runbook("disk-almost-full").about_groups(&groups))
}

/// Nodes that answer, but whose replicas are more than 5 s behind.
pub(super) fn lagging(view: &View<'_>) -> Vec<Problem> {
    view.snapshot.nodes.iter().filter(|node| node.reachable).filter_map(|node| lag_of(view, node.id)).collect()
}

/// The lag of one node in ordered groups, if it is a problem.
fn lag_of(view: &View<'_>, node: u64) -> Option<Problem> {
    let groups = groups_where(view, |group| !group.is_leaderless() && lag_ms(group, node) > LAG_MS)?;
    let seconds = groups.iter().map(|group| lag_ms(group, node)).max()? / 1000;

    let what = format!("n{node} is {seconds} s behind in {}.", counted(groups.len() as u64, "group"));
    let effect = "Reads from these replicas can return old values until they have caught up.";
    let problem = Problem::new("replication-lag", Warning, what, effect);
    Some(problem.about_groups(&groups).about_node(node))
}

/// The lag of the group's replica on `node`. 0 if it has none there.
fn lag_ms(group: &Group, node: u64) -> u64 {
    group.replica(node).map_or(0, |replica| replica.lag_ms)
}

/// Nodes whose leaderless replicas have lacked writes for more than a minute, whether or not they answer.
pub(super) fn repair_backlogs(view: &View<'_>) -> Vec<Problem> {
    view.snapshot.nodes.iter().filter_map(|node| backlog_of(view, node.id)).collect()
}

/// The writes that one node lacks in leaderless groups, if they are a problem.
fn backlog_of(view: &View<'_>, node: u64) -> Option<Problem> {
    let groups = groups_where(view, |group| group.is_leaderless() && lag_ms(group, node) > BACKLOG_MS)?;
    let replicas = groups.iter().filter_map(|group| group.replica(node));
    let writes = counted(replicas.map(|replica| replica.lag_entries).sum(), "write");

    let what = format!("n{node} lacks {writes} of {}.", group_names(&groups));
    let effect = "Its eventual reads return old values, and the other replicas cannot free the space of deleted keys.";
    let problem = Problem::new("repair-backlog", Warning, what, effect);
    Some(problem.about_groups(&groups).about_node(node))
}

/// Keyspaces whose splits make no progress.
pub(super) fn stuck_splits(view: &View<'_>) -> Vec<Problem> {
    view.keyspaces.iter().copied().filter(|keyspace| keyspace.split_wait_ms >= STUCK_MS).map(stuck_split).collect()
}

fn stuck_split(keyspace: &Keyspace) -> Problem {
    let what = format!("The splits of {} make no progress.", keyspace.name);
    let effect = "The keyspace gets no new groups. A split needs the metadata store and all replicas of its group.";
    Problem::new("split-stuck", Warning, what, effect).command("fulcrum status").about_keyspace(&keyspace.name)
}

/// The node that the commits of slow `sync` keyspaces wait for.
pub(super) fn slow_replica(view: &View<'_>) -> Option<Problem> {
    let node = view.snapshot.traffic.slowest_node?;
    let slow_ms = SLOW_WRITE_SHARE * view.snapshot.traffic.latency_goal.as_secs_f64() * 1e3;
    let groups = groups_where(view, |group| {
        let is_backup = group.primary != Some(node) && group.in_sync.contains(&node);
        group.mode() == Mode::Sync && group.writable && is_backup && median_write_ms(view, group) >= slow_ms
    })?;

    let median = groups.iter().map(|group| median_write_ms(view, group)).fold(0.0, f64::max);
    let what = format!("Writes to sync keyspaces wait for the slow node n{node}.");
    let effect = format!("The median write takes {median:.0} ms. Only sync keyspaces wait for every in-sync replica.");
    let problem = Problem::new("slow-replica", Warning, what, effect).runbook("latency-budget-burns");
    Some(problem.about_groups(&groups).about_node(node))
}

/// The median latency of the writes to a group's keyspace, or else that of its commits. 0 if it has neither.
fn median_write_ms(view: &View<'_>, group: &Group) -> f64 {
    let median =
        |level: &str| view.costs.iter().find(|cost| cost.keyspace == group.keyspace && cost.level == level)?.p50_ms;
    ["write", "transaction"].into_iter().find_map(median).unwrap_or(0.0)
}
