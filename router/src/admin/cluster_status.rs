//! Merges the reports of the shard-nodes into the response of `Status`.
//!
//! Each node describes a group as its own replica sees it. In that report, only the node's replica is `reachable`.

use fulcrum_advice::Member;
use fulcrum_api::wire::v1::status_response::{Group, HotKey, Node, Replica, Survival, UnreadableKeyspace};
use fulcrum_api::wire::{NodeAnswers, v1};
use fulcrum_cluster::{ClusterMap, Keyspace, KeyspaceOptions, NodeInfo, ShardGroup};
use fulcrum_routing::RoutingView;
use fulcrum_types::{GroupId, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Merges the reports of all nodes. `only` restricts the groups to one keyspace.
pub(crate) fn status_response(
    view: &RoutingView,
    only: Option<&Keyspace>,
    answers: &NodeAnswers,
) -> v1::StatusResponse {
    // Each node reports the failovers that made it a primary. The newest come first.
    let is_wanted = |group: &ShardGroup| only.is_none_or(|only| only.id == group.keyspace);
    let mut failovers: Vec<_> = answers.values().flatten().flat_map(|report| &report.failovers).copied().collect();
    failovers.retain(|failover| view.map.groups().get(&GroupId(failover.group)).is_some_and(is_wanted));
    failovers.sort_by_key(|failover| failover.age_ms);

    // An unreadable keyspace cannot be the selected one, so only the status of all keyspaces lists it.
    let mut unreadable_keyspaces = Vec::new();
    if only.is_none() {
        for keyspace in view.map.unreadable_keyspaces() {
            unreadable_keyspaces
                .push(UnreadableKeyspace { name: keyspace.name.clone(), reason: keyspace.reason.clone() });
        }
    }

    // The map determines which nodes and groups are listed. The caller adds what the metadata store knows.
    let groups = view.map.groups().iter().filter(|(_, group)| is_wanted(group));
    let groups: Vec<Group> = groups.map(|(id, group)| merge_group(view, *id, group, answers)).collect();
    let (routers, clients) = super::routers::merge(answers);
    let keyspaces = view.map.keyspaces().values().filter(|keyspace| only.is_none_or(|only| only.id == keyspace.id));

    v1::StatusResponse {
        cluster_id: view.map.cluster_id().to_string(),
        map_version: view.map.version().0,
        cluster_version: view.map.cluster_version.0,
        nodes: view.map.nodes().iter().map(|(id, info)| merge_node(*id, info, answers)).collect(),
        survival: survival_by_keyspace(&view.map, &groups),
        groups,
        failovers,
        unreadable_keyspaces,
        routers,
        clients: Some(clients),
        hot_keys: merge_hot_keys(only, answers),
        quotas: keyspaces.filter_map(|keyspace| Some((keyspace.name.clone(), keyspace.options.quota()?))).collect(),
        quota_used_bytes: merge_quota_use(only, answers),
        ..Default::default()
    }
}

/// Says which zones may fail, for each keyspace of these groups.
fn survival_by_keyspace(map: &ClusterMap, groups: &[Group]) -> BTreeMap<String, Survival> {
    let mut keyspaces: BTreeMap<&str, Vec<&Group>> = BTreeMap::new();
    for group in groups {
        keyspaces.entry(&group.keyspace).or_default().push(group);
    }

    let judge = |(name, groups): (&str, Vec<&Group>)| {
        let keyspace = map.keyspace_by_name(name)?;
        let members = Vec::from_iter(groups.iter().map(|group| members_of(group, &keyspace.options)));
        let fulcrum_advice::Survival { survived_zones, fatal_zones, needs_etcd, may_lose_writes, summary, warning } =
            fulcrum_advice::survival(map, keyspace, &members)?;
        Some((name.to_owned(), Survival { survived_zones, fatal_zones, needs_etcd, may_lose_writes, summary, warning }))
    };
    keyspaces.into_iter().filter_map(judge).collect()
}

/// The in-sync set. A member is not live if it is down, damaged, silent or suspended, or must still catch up.
fn members_of(group: &Group, options: &KeyspaceOptions) -> Vec<Member> {
    let is_live = |replica: &&Replica| {
        let has_data = !matches!(replica.role(), v1::Role::Unspecified | v1::Role::Learner);
        replica.reachable && has_data && !replica.is_silent(options) && !group.suspended.contains(&replica.node)
    };
    let live = Vec::from_iter(group.replicas.iter().filter(is_live).map(|replica| replica.node));
    group.in_sync.iter().map(|node| Member { node: NodeId(*node), is_live: live.contains(node) }).collect()
}

/// Takes the highest size of each keyspace, because a node rejects new data by its own figure.
fn merge_quota_use(only: Option<&Keyspace>, answers: &NodeAnswers) -> BTreeMap<String, u64> {
    let reported = answers.values().flatten().flat_map(|report| &report.quota_used_bytes);
    let mut highest = BTreeMap::new();
    for (name, bytes) in reported.filter(|(name, _)| only.is_none_or(|only| only.name == **name)) {
        let known = highest.entry(name.clone()).or_insert(*bytes);
        *known = *bytes.max(known);
    }
    highest
}

/// By how many seconds a node's clock is at least ahead of the router's. The node has read its clock between the
/// router's two readings, so a slow response is no offset.
pub(super) fn clock_offset(node_ms: u64, asked_ms: u64, answered_ms: u64) -> i64 {
    let nearest_ms = node_ms.max(asked_ms).min(answered_ms);
    ((i128::from(node_ms) - i128::from(nearest_ms)) / 1000) as i64
}

/// Adds up the rates of each key at all replicas, and keeps the hottest key of each slot.
fn merge_hot_keys(only: Option<&Keyspace>, answers: &NodeAnswers) -> Vec<HotKey> {
    let reported = answers.values().flatten().flat_map(|report| &report.hot_keys);
    let mut sums = BTreeMap::new();
    for hot in reported.filter(|hot| only.is_none_or(|only| only.name == hot.keyspace)) {
        let entry = sums.entry((&hot.keyspace, hot.slot, &hot.key[..]));
        let sum = entry.or_insert_with(|| HotKey { requests_per_second: 0, ..hot.clone() });
        sum.requests_per_second = sum.requests_per_second.saturating_add(hot.requests_per_second);
    }

    let mut keys: Vec<HotKey> = sums.into_values().collect();
    keys.sort_by_key(|hot| Reverse(hot.requests_per_second));
    let mut slots = BTreeSet::new();
    keys.retain(|hot| slots.insert((hot.keyspace.clone(), hot.slot)));
    keys
}

/// Whether the node that sent this report of a group is its primary. A damaged primary reports no role, but can serve.
pub(crate) fn is_from_primary(report: &Group) -> bool {
    let serves = |own: &Replica| own.reachable && report.ready && report.primary == Some(own.node);
    report.replicas.iter().any(|replica| replica.role() == v1::Role::Primary || serves(replica))
}

/// Combines a node's entry in the map with its report, or with the reason why there is none.
fn merge_node(id: NodeId, info: &NodeInfo, answers: &NodeAnswers) -> Node {
    let unreachable = |why: &str| Node { error: Some(why.to_owned()), ..Node::default() };
    let reported = match answers.get(&id) {
        Some(Ok(report)) => report.node.clone().unwrap_or_default(),
        Some(Err(why)) => unreachable(&why.0),
        None => unreachable("its status was not requested"),
    };

    // Each primary counts how often it has waited for this node.
    let commit_waits = answers.values().flatten().filter_map(|report| report.commit_waits.get(&id.0));
    Node {
        id: id.0,
        address: info.address.clone(),
        zone: info.zone.clone().unwrap_or_default(),
        machine: info.machine.clone(),
        commit_waits: commit_waits.copied().fold(0, u64::saturating_add),
        ..reported
    }
}

/// Combines the reports of a group's replicas. The newest configuration provides the remaining fields.
fn merge_group(view: &RoutingView, id: GroupId, group: &ShardGroup, answers: &NodeAnswers) -> Group {
    let keyspace = view.map.keyspace(group.keyspace);
    let report_of = |node: &NodeId| group_report(answers, *node, id);
    let reports: Vec<&Group> = group.replicas.iter().filter_map(report_of).collect();
    let newest = reports.iter().copied().max_by_key(|report| (report.epoch, report.config_version));
    let primary = reports.iter().copied().filter(|report| is_from_primary(report)).max_by_key(|report| report.epoch);

    // Each replica reports the voters that it cannot reach, or an empty list if it reaches a majority. Use the shortest
    // list, so that a replica that is itself partitioned does not make the whole group look unavailable.
    let missing = reports.iter().map(|report| &report.missing_voters).min_by_key(|missing| missing.len());
    let waits_for: BTreeSet<u64> = reports.iter().flat_map(|report| &report.waits_for).copied().collect();

    // A leaderless group is ready with a quorum, and any other group with its primary.
    let options = keyspace.map(|keyspace| &keyspace.options);
    let leaderless = options.filter(|options| !options.mode.is_ordered());
    let ready = match leaderless {
        Some(options) => {
            let serving = reports.iter().filter(|report| report.ready).count();
            serving >= options.write_quorum.max(options.read_quorum) as usize
        }
        None => primary.is_some_and(|primary| primary.ready),
    };

    // The observers are the replicas that know the lag and the silence of the others.
    let observers = if leaderless.is_some() { reports.as_slice() } else { primary.as_slice() };

    // An ordered group needs one replica that can start it. One leaderless replica suffices to prove a loss.
    let waiting = reports.iter().filter(|report| report.needs_forced_start).count();
    let needs_forced_start = waiting > 0 && (leaderless.is_some() || waiting == reports.len());

    // Writes wait only if every replica that could accept them is sealed.
    let mut serving = observers.iter().filter(|report| report.ready).peekable();
    let has_overdue_seal = serving.peek().is_some() && serving.all(|report| report.has_overdue_seal);
    let suspended: BTreeSet<u64> = observers.iter().flat_map(|report| &report.suspended).copied().collect();

    let mut merged = Group {
        id: id.0,
        keyspace: keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
        mode: options.map_or(0, |options| v1::Mode::from(options.mode).into()),
        slots: keyspace.map_or(0, |keyspace| keyspace.slots.set_of(id).len() as u32),
        replicas: group.replicas.iter().map(|node| merge_replica(*node, report_of(node), observers)).collect(),
        ready,
        needs_forced_start,
        has_overdue_seal,
        missing_voters: missing.cloned().unwrap_or_default(),
        waits_for: waits_for.into_iter().collect(),
        suspended: suspended.into_iter().collect(),
        write_quorum: leaderless.map_or(0, |options| options.write_quorum),
        read_quorum: leaderless.map_or(0, |options| options.read_quorum),
        ..newest.cloned().unwrap_or_default()
    };
    if let Some(options) = options {
        merged.derive_state(options);
    }
    merged
}

/// Combines a replica's own report with the reports of the `observers`: the primary, or all replicas of a `leaderless`
/// group. Takes the highest lag. Takes the shortest silence, so that a partitioned replica does not make the others
/// look silent.
fn merge_replica(node: NodeId, own: Option<&Group>, observers: &[&Group]) -> Replica {
    let own = own.and_then(|report| report.replicas.iter().find(|replica| replica.reachable));
    let peers = observers.iter().flat_map(|report| &report.replicas);
    let observed: Vec<&Replica> = peers.filter(|peer| peer.node == node.0 && !peer.reachable).collect();
    let silent_ms = observed.iter().map(|peer| peer.silent_ms).min().unwrap_or(0);
    let probation_ms = observed.iter().map(|peer| peer.probation_ms).max().unwrap_or(0);

    let Some(own) = own else {
        return Replica { node: node.0, silent_ms, probation_ms, ..Replica::default() };
    };
    Replica {
        lag_entries: observed.iter().map(|peer| peer.lag_entries).max().unwrap_or(0),
        lag_ms: observed.iter().map(|peer| peer.lag_ms).max().unwrap_or(0),
        silent_ms,
        probation_ms,
        ..own.clone()
    }
}

/// Returns a node's report of a group, if the node has answered and holds a replica.
fn group_report(answers: &NodeAnswers, node: NodeId, group: GroupId) -> Option<&Group> {
    let status = answers.get(&node)?.as_ref().ok()?;
    status.groups.iter().find(|report| report.id == group.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_is_no_clock_offset() {
        let offsets = [9_000, 20_000, 35_000, 40_000, 52_500].map(|node_ms| clock_offset(node_ms, 20_000, 40_000));
        assert_eq!(offsets, [-11, 0, 0, 0, 12]);
    }

    #[test]
    fn a_damaged_primary_that_serves_still_describes_its_group() {
        let without_role = |node| Replica { node, reachable: true, ..Replica::default() };
        let report =
            |node, ready| Group { primary: Some(1), ready, replicas: vec![without_role(node)], ..Group::default() };
        assert!(is_from_primary(&report(1, true)));
        assert!(!is_from_primary(&report(1, false)));
        assert!(!is_from_primary(&report(2, true)));
    }
}
