//! Says which single zones may fail without stopping the writes of a keyspace.
//!
//! A group **survives** the loss of a zone if its live members outside that zone can acknowledge writes, at the latest
//! after a failover. Learners and rebuilds do not count, because they can take minutes.

use fulcrum_cluster::{ClusterMap, Keyspace, KeyspaceOptions};
use fulcrum_placement::{Load, place, zone_counts};
use fulcrum_types::{GroupId, Mode, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Number of zones that a sentence names.
const NAMED_MAX: usize = 6;

/// A member of a group's in-sync set.
#[derive(Clone, Copy, Debug)]
pub struct Member {
    /// Its node.
    pub node: NodeId,
    /// Whether it responds and can store writes.
    pub is_live: bool,
}

/// What the loss of each zone of the cluster would do to the writes of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survival {
    /// The zones whose loss all groups survive.
    pub survived_zones: Vec<String>,
    /// The zones whose loss stops a group.
    pub fatal_zones: Vec<String>,
    /// Whether the remaining members must reach a majority of etcd.
    pub needs_etcd: bool,
    /// Whether a survived loss can take acknowledged writes with it.
    pub may_lose_writes: bool,
    /// The other fields in one sentence.
    pub summary: String,
    /// Why the options cannot survive the loss of a zone, although the replicas span several. It ends with a remedy.
    pub warning: Option<String>,
}

/// Number of members that a group with this many `members` needs for writes, while it reaches etcd.
pub(crate) fn members_needed(mode: Mode, options: &KeyspaceOptions, members: usize) -> usize {
    let quorum = options.write_quorum as usize;
    match mode {
        Mode::Sync | Mode::Async => options.min_in_sync as usize,
        Mode::Raft | Mode::Paxos => members / 2 + 1,
        // The quorum grows while a replica is replaced.
        Mode::Leaderless if quorum > 1 => quorum + members.saturating_sub(options.replication_factor as usize),
        Mode::Leaderless => quorum,
    }
}

/// Judges a keyspace by the members of each of its groups. Returns `None` in a cluster with fewer than two zones.
#[must_use]
pub fn survival(map: &ClusterMap, keyspace: &Keyspace, groups: &[Vec<Member>]) -> Option<Survival> {
    let zones: BTreeSet<&str> = map.nodes().values().filter_map(|node| node.zone.as_deref()).collect();
    if zones.len() < 2 {
        return None;
    }

    // During a change of the mode, each group can be in either mode.
    let options = &keyspace.options;
    let modes = [options.mode, keyspace.target().mode];
    let mut fatal = BTreeSet::<&str>::new();
    let mut with_write_quorum = BTreeSet::new();
    for members in groups {
        let [old, new] = modes.map(|mode| members_needed(mode, options, members.len()));
        let live = || members.iter().filter(|member| member.is_live).map(|member| map.zone(member.node));
        let Some(spare) = live().count().checked_sub(old.max(new)) else {
            fatal.clone_from(&zones);
            break;
        };
        for (zone, count) in zone_counts(live().flatten()) {
            if count > spare {
                fatal.insert(zone);
            }
            if !options.mode.is_ordered() && count >= options.write_quorum as usize {
                with_write_quorum.insert(zone);
            }
        }
    }

    let may_lose_writes = modes.iter().any(|mode| mode.may_lose_writes()) || !with_write_quorum.is_subset(&fatal);
    let mut survival = Survival {
        survived_zones: zones.difference(&fatal).map(|zone| (*zone).to_owned()).collect(),
        fatal_zones: fatal.into_iter().map(str::to_owned).collect(),
        needs_etcd: modes.iter().any(|mode| mode.is_ordered() && !mode.is_voting()),
        may_lose_writes,
        summary: String::new(),
        warning: warning(map, keyspace.target()),
    };
    let lacks_zone = groups.iter().flatten().any(|member| map.zone(member.node).is_none());
    survival.summary = survival.sentence(lacks_zone);
    Some(survival)
}

impl Survival {
    fn sentence(&self, lacks_zone: bool) -> String {
        let which = match (&self.survived_zones[..], &self.fatal_zones[..]) {
            ([], _) => return "writes stop if any one zone fails".to_owned(),
            (_, []) => "any one zone".to_owned(),
            (survived, fatal) if survived.len() <= fatal.len() => format!("only zone {}", alternatives(survived)),
            (_, fatal) => format!("any one zone except {}", alternatives(fatal)),
        };
        let etcd = if self.needs_etcd { "if etcd keeps its majority" } else { "even without etcd" };
        let loss = if self.may_lose_writes { "; acknowledged writes can be lost" } else { "" };
        let unknown = if lacks_zone { "; nodes without a zone must stay up" } else { "" };
        format!("writes survive the loss of {which}, {etcd}{loss}{unknown}")
    }
}

fn alternatives(zones: &[String]) -> String {
    match zones.split_at_checked(NAMED_MAX) {
        Some((named, others)) if !others.is_empty() => format!("{} or {} more", named.join(" or "), others.len()),
        _ => zones.join(" or "),
    }
}

/// The nodes of a cluster as placement sees them, if all are healthy and empty.
#[must_use]
pub fn empty_nodes(map: &ClusterMap) -> BTreeMap<NodeId, Load> {
    let nodes = map.nodes().iter();
    nodes
        .map(|(id, node)| (*id, Load { zone: node.zone.clone(), machine: node.machine.clone(), ..Load::default() }))
        .collect()
}

/// The zone of each replica that placement would give a group, beginning with the primary. `None` if machines lack.
pub(crate) fn planned_zones(
    mut nodes: BTreeMap<NodeId, Load>,
    options: &KeyspaceOptions,
) -> Option<Vec<Option<String>>> {
    nodes.retain(|_, node| options.zones.allows(node.zone.as_deref()));
    let placed = place(GroupId(1), options.replication_factor as usize, options.primary_zone.as_deref(), &mut nodes)?;
    Some(placed.iter().map(|node| nodes[node].zone.clone()).collect())
}

/// Judges the layout at which placement aims, so the warning neither waits for a move nor follows a fault.
fn warning(map: &ClusterMap, options: &KeyspaceOptions) -> Option<String> {
    let planned = planned_zones(empty_nodes(map), options)?;
    let replicas = planned.len();
    let most = zone_counts(planned.iter().filter_map(Option::as_deref)).into_values().max()?;
    let remaining = replicas - most;
    let needed = members_needed(options.mode, options, replicas);
    if remaining == 0 || remaining >= needed {
        return None;
    }

    // With a `min_in_sync` of 1, `sync` would acknowledge writes on a single disk.
    let remedy = if options.mode == Mode::Async || (options.mode == Mode::Sync && remaining > 1) {
        format!("set min_in_sync to {remaining}")
    } else {
        "docs/guides/zones.md lists the layouts that survive".to_owned()
    };
    Some(format!("the loss of a zone can leave {remaining} of {replicas} replicas, but writes need {needed}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Mode::{Async, Leaderless, Raft, Sync};
    use fulcrum_cluster::{ClusterId, NodeInfo};
    use fulcrum_placement::AddKeyspace;

    type Change = fn(&mut Keyspace);

    /// Each letter of `nodes` is the zone of a node, and `-` is none. Each word of `groups` lists the nodes of the
    /// members, counted from 1. `x` is a dead member.
    fn judge(mode: Mode, nodes: &str, groups: &str, change: Change) -> Option<Survival> {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        for (id, zone) in (1..).zip(nodes.chars()) {
            let zone = (zone != '-').then(|| zone.to_string());
            map.set_node(NodeId(id), NodeInfo { zone, ..NodeInfo::new(format!("n{id}:1")) });
        }
        let member =
            |digit: char| Member { node: NodeId(digit.to_digit(10).unwrap_or(1).into()), is_live: digit != 'x' };
        let groups: Vec<Vec<_>> = groups.split(' ').map(|group| group.chars().map(member).collect()).collect();
        let id = map.add_keyspace("k", KeyspaceOptions::of(mode, groups[0].len() as u32)).unwrap();
        let mut keyspace = Keyspace::clone(map.keyspace(id).unwrap());
        change(&mut keyspace);
        survival(&map, &keyspace, &groups)
    }

    #[test]
    fn the_live_members_outside_a_zone_decide_whether_it_may_fail() {
        let to_raft: Change = |keyspace| keyspace.alteration.becoming = Some(KeyspaceOptions::of(Raft, 3));
        let cases: &[(Mode, &str, &str, Change, &str)] = &[
            (Sync, "abc", "123", |_| {}, "any one zone, if etcd keeps its majority"),
            (Raft, "abc", "123", |_| {}, "any one zone, even without etcd"),
            (Async, "abc", "123", |_| {}, "any one zone, if etcd keeps its majority; acknowledged writes can be lost"),
            (Sync, "abab", "1234", |_| {}, "writes stop if any one zone fails"),
            (
                Sync,
                "abab",
                "1234",
                |keyspace| keyspace.options.min_in_sync = 2,
                "any one zone, if etcd keeps its majority",
            ),
            (Raft, "abab", "123", |_| {}, "only zone b, even without etcd"),
            (Raft, "abab", "123 124", |_| {}, "writes stop if any one zone fails"),
            (Leaderless, "abc", "123", |_| {}, "any one zone, even without etcd"),
            (Leaderless, "abab", "1234", |keyspace| keyspace.options.write_quorum = 2, "writes can be lost"),
            // Faults.
            (Sync, "abcde", "123 12", |_| {}, "any one zone except a or b, if etcd keeps its majority"),
            (Raft, "abc", "x23", |_| {}, "only zone a, even without etcd"),
            (Raft, "abcd", "xx3", |_| {}, "writes stop if any one zone fails"),
            // A move adds a member before it removes one.
            (Sync, "abca", "123 1234", |_| {}, "any one zone, if etcd keeps its majority"),
            (Raft, "abca", "123 1234", |_| {}, "any one zone except a, even without etcd"),
            (Leaderless, "abca", "123 1234", |_| {}, "except a, even without etcd"),
            // Both modes of a change count.
            (Async, "abab", "123", to_raft, "only zone b, if etcd keeps its majority; acknowledged writes can be lost"),
            (Raft, "ab-", "123", |_| {}, "any one zone, even without etcd; nodes without a zone must stay up"),
        ];
        for (number, (mode, nodes, groups, change, expected)) in cases.iter().enumerate() {
            let summary = judge(*mode, nodes, groups, *change).unwrap().summary;
            assert!(summary.ends_with(expected), "case {number}: {summary}");
        }
        assert!(["aaa", "---", "a--"].iter().all(|nodes| judge(Sync, nodes, "123", |_| {}).is_none()));
    }

    #[test]
    fn options_that_span_zones_in_vain_get_a_warning() {
        let cases: &[(Mode, &str, &str, Change, Option<&str>)] = &[
            (Sync, "abab", "1234", |_| {}, Some("leave 2 of 4 replicas, but writes need 3; set min_in_sync to 2")),
            (Sync, "abab", "1234", |keyspace| keyspace.options.min_in_sync = 2, None),
            (Sync, "abaa", "1234", |keyspace| keyspace.options.min_in_sync = 2, Some("leave 1 of 4")),
            (Raft, "abab", "123", |_| {}, Some("leave 1 of 3 replicas, but writes need 2; docs/")),
            (Sync, "abca", "123", |keyspace| keyspace.options.zones = "a,b".parse().unwrap(), Some("leave 1 of 3")),
            (Sync, "abc", "xx3", |_| {}, None),
            (Sync, "abc", "1", |_| {}, None),
        ];
        for (number, (mode, nodes, groups, change, expected)) in cases.iter().enumerate() {
            let warning = judge(*mode, nodes, groups, *change).unwrap().warning;
            assert_eq!(warning.is_some(), expected.is_some(), "case {number}: {warning:?}");
            assert!(warning.unwrap_or_default().contains(expected.unwrap_or_default()), "case {number}");
        }
    }
}
