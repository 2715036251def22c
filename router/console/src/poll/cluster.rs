//! Describes the nodes and groups of a status response, and sums the groups of each keyspace.
//!
//! The console calls this module once per poll. A replica is *silent* if its peers have not heard from it for a while.
//! A group is *paused* while it accepts no writes.

use crate::model::{Certificate, Group, Keyspace, Node, Quorums, Quota, Replica};
use fulcrum_api::wire::v1::{GroupState, StatusResponse, status_response as wire};
use fulcrum_cluster::{ClusterMap, KeyspaceOptions};
use fulcrum_types::{GroupId, Mode};
use std::collections::BTreeMap;

/// The read levels that the key browser offers, strongest first.
const LEVELS: &[&str] = &["linearizable", "bounded:500ms", "session", "eventual"];
/// The same for `leaderless`. Its replicas prove a staleness bound by repair, which takes seconds.
const LEADERLESS_LEVELS: &[&str] = &["bounded:5s", "session", "eventual"];

/// Remembers since when nodes have been unreachable and groups have not accepted writes.
#[derive(Default)]
pub(crate) struct ClusterTracker {
    /// Time of day in milliseconds, by node id.
    down_since: BTreeMap<u64, u64>,
    /// Time of day in milliseconds, by group id.
    paused_since: BTreeMap<u64, u64>,
}

impl ClusterTracker {
    /// Describes the nodes, and records which of them have become unreachable.
    pub(crate) fn nodes(&mut self, status: &StatusResponse, now_ms: u64) -> Vec<Node> {
        let down = status.nodes.iter().filter(|node| !node.reachable);
        self.down_since = first_seen_times(&self.down_since, down.map(|node| node.id), now_ms);
        let node =
            |node: &wire::Node| Node { status: node.clone(), down_since_ms: self.down_since.get(&node.id).copied() };
        status.nodes.iter().map(node).collect()
    }

    /// Since when each group has accepted no writes, as of the last poll.
    pub(crate) fn paused_since(&self) -> &BTreeMap<u64, u64> {
        &self.paused_since
    }

    /// Describes the groups, and records which of them have stopped accepting writes. Omits the groups of keyspaces
    /// that are being dropped.
    pub(crate) fn groups(&mut self, map: &ClusterMap, status: &StatusResponse, now_ms: u64) -> Vec<Group> {
        let full: Vec<u64> = status.nodes.iter().filter(|node| node.disk_full).map(|node| node.id).collect();
        let mut groups = Vec::new();
        for wire in &status.groups {
            let Some(keyspace) = map.keyspace_of(GroupId(wire.id)) else { continue };
            if !keyspace.dropping {
                let mut group = describe_group(wire, &keyspace.options);
                let is_above_quota = Quota::of(&keyspace.name, status).is_some_and(Quota::is_exceeded);
                group.rejects_data = is_above_quota || full.iter().any(|node| group.writes_to(*node));
                groups.push(group);
            }
        }

        let paused = groups.iter().filter(|group| !group.writable);
        self.paused_since = first_seen_times(&self.paused_since, paused.map(|group| group.id), now_ms);
        for group in &mut groups {
            group.paused_since_ms = self.paused_since.get(&group.id).copied();
        }
        groups
    }
}

/// Returns the known start for each id, or `now_ms` for a new id.
fn first_seen_times(known: &BTreeMap<u64, u64>, ids: impl Iterator<Item = u64>, now_ms: u64) -> BTreeMap<u64, u64> {
    ids.map(|id| (id, known.get(&id).copied().unwrap_or(now_ms))).collect()
}

/// Describes a group for the page.
fn describe_group(wire: &wire::Group, options: &KeyspaceOptions) -> Group {
    let replica = |replica: &wire::Replica| Replica {
        // These numbers differ in every poll. The page gets only the flag `silent`.
        status: wire::Replica { silent_ms: 0, staleness_us: None, traffic: None, ..*replica },
        silent: replica.is_silent(options),
    };

    Group {
        status: wire::Group { replicas: Vec::new(), ..wire.clone() },
        replicas: wire.replicas.iter().map(replica).collect(),
        data: wire.data(),
        quorums: wire.is_leaderless().then_some(Quorums { write: wire.write_quorum, read: wire.read_quorum }),
        writable: wire.state() == GroupState::Ok,
        rejects_data: false,
        paused_since_ms: None,
        wanted: options.replication_factor as usize,
    }
}

/// Returns the keyspaces with the sums of their groups and certificates.
pub(crate) fn keyspaces(
    map: &ClusterMap,
    status: &StatusResponse,
    groups: &[Group],
    certificates: &[Certificate],
) -> Vec<Keyspace> {
    let mut by_keyspace: BTreeMap<&str, Vec<&Group>> = BTreeMap::new();
    for group in groups {
        by_keyspace.entry(&group.keyspace).or_default().push(group);
    }

    // `SlotTracker` adds the wait for a split and the hot slots.
    let mut keyspaces = Vec::new();
    for keyspace in map.keyspaces().values().filter(|keyspace| !keyspace.dropping) {
        let options = &keyspace.options;
        let groups = by_keyspace.remove(keyspace.name.as_str()).unwrap_or_default();
        let losses = || certificates.iter().filter(|loss| loss.keyspace == keyspace.name);
        let is_size_known = groups.iter().all(|group| group.replicas.iter().any(|replica| replica.status.reachable));
        keyspaces.push(Keyspace {
            id: keyspace.id.to_string(),
            name: keyspace.name.clone(),
            mode: options.mode.name(),
            groups: keyspace.slots.sets().keys().map(|group| group.0).collect(),
            replication_factor: options.replication_factor,
            min_in_sync: options.min_in_sync,
            default_level: options.default_level.to_string(),
            primary_zone: options.primary_zone.clone(),
            zones: options.zones.to_string(),
            survival: status.survival.get(&keyspace.name).cloned(),
            levels: levels_of(options.mode),
            keys: is_size_known.then(|| groups.iter().map(|group| group.data.keys).sum()),
            bytes: is_size_known.then(|| groups.iter().map(|group| group.data.bytes).sum()),
            quota: Quota::of(&keyspace.name, status),
            lost: losses().map(|loss| loss.acknowledged_lost).sum(),
            lost_unknown: losses().any(|loss| !loss.extent_known),
            scale_target: keyspace.scaling.target,
            splitting: keyspace.scaling.plans.keys().map(|parent| parent.0).collect(),
            split_wait_ms: 0,
            hot_slots: Vec::new(),
        });
    }
    keyspaces
}

/// The levels that a keyspace of this mode can serve.
fn levels_of(mode: Mode) -> &'static [&'static str] {
    match mode {
        Mode::Leaderless => LEADERLESS_LEVELS,
        _ if mode.is_strict() => LEVELS,
        // Only strict modes offer the first level.
        _ => &LEVELS[1..],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Recording;

    #[test]
    fn an_outage_keeps_the_time_of_its_first_poll_until_it_ends() {
        let (healthy, broken) = (Recording::healthy(), Recording::healthy().without_node(1));
        let mut tracker = ClusterTracker::default();
        let mut poll = |recording: &Recording, now| {
            let paused = tracker.groups(&recording.map, &recording.response(), now)[0].paused_since_ms;
            (tracker.nodes(&recording.status, now)[0].down_since_ms, paused)
        };
        assert_eq!(poll(&broken, 1), (Some(1), Some(1)));
        assert_eq!(poll(&broken, 2), (Some(1), Some(1)));
        assert_eq!(poll(&healthy, 3), (None, None));
        assert_eq!(poll(&broken, 4), (Some(4), Some(4)));
    }
}
