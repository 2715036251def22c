//! Decides which groups of a status response accept writes, and sums the groups of each keyspace.
//!
//! The console calls this module once per poll. A replica is *silent* if its peers have not heard from it for a while.
//! A group is *paused* while it accepts no writes.

use crate::model::{Certificate, Group, GroupState, Keyspace, Node, Quorums, Replica};
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1::{Role, StatusResponse, status_response as wire};
use fulcrum_cluster::{ClusterMap, KeyspaceOptions};
use fulcrum_types::{GroupId, Mode};
use std::collections::BTreeMap;

/// The read levels that the key browser offers, strongest first.
const LEVELS: &[&str] = &["linearizable", "bounded:500ms", "session", "eventual"];
/// The same for `leaderless`. Its replicas prove a staleness bound by repair, which takes seconds.
const LEADERLESS_LEVELS: &[&str] = &["bounded:5s", "session", "eventual"];
/// Time without a message from which a leaderless replica counts as silent. An idle one sends every 1 to 3 s.
const PEER_SILENT_MS: u64 = 5_000;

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

    /// Describes the groups, and records which of them have stopped accepting writes. Omits the groups of keyspaces
    /// that are being dropped.
    pub(crate) fn groups(&mut self, map: &ClusterMap, status: &StatusResponse, now_ms: u64) -> Vec<Group> {
        let mut groups = Vec::new();
        for wire in &status.groups {
            let Some(keyspace) = map.keyspace_of(GroupId(wire.id)) else { continue };
            if !keyspace.dropping {
                groups.push(describe_group(wire, &keyspace.options));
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
    let silent_from_ms = if wire.is_leaderless() { PEER_SILENT_MS } else { millis(options.timing.lease / 2) };
    let (state, blocked_by) = state(wire, options);
    let replica = |replica: &wire::Replica| Replica {
        // These numbers differ in every poll. The page gets only the flag `silent`.
        status: wire::Replica { silent_ms: 0, staleness_us: None, traffic: None, ..*replica },
        silent: replica.silent_ms >= silent_from_ms,
    };

    Group {
        status: wire::Group { replicas: Vec::new(), ..wire.clone() },
        replicas: wire.replicas.iter().map(replica).collect(),
        data: wire.data(),
        quorums: wire.is_leaderless().then_some(Quorums { write: wire.write_quorum, read: wire.read_quorum }),
        writable: state == GroupState::Ok,
        state,
        blocked_by,
        paused_since_ms: None,
        wanted: options.replication_factor as usize,
    }
}

/// Returns the state of a group, and the replicas that its writes wait for.
fn state(group: &wire::Group, options: &KeyspaceOptions) -> (GroupState, Vec<u64>) {
    if !options.mode.is_ordered() {
        return (leaderless_state(group, options.write_quorum), Vec::new());
    }

    // An `async` primary acknowledges writes until its lease ends. All other modes wait for replicas at once.
    let lease = millis(options.timing.lease);
    let blocks_from_ms = if options.mode.may_lose_writes() { lease } else { lease / 2 };
    let silent = group.replicas.iter().filter(|replica| replica.silent_ms >= blocks_from_ms);
    let silent: Vec<u64> = silent.map(|replica| replica.node).filter(|node| group.in_sync.contains(node)).collect();
    let tolerated = if options.mode.is_voting() { group.in_sync.len().saturating_sub(1) / 2 } else { 0 };

    // A `sync` primary keeps silent members rather than fall below `min_in_sync`.
    let is_kept = |replica: &&wire::Replica| replica.silent_ms > lease && group.in_sync.contains(&replica.node);
    let kept = if options.mode == Mode::Sync { group.replicas.iter().filter(is_kept).count() } else { 0 };
    let is_below_minimum = group.in_sync.len().saturating_sub(kept) < options.min_in_sync as usize;

    // The first cause that applies is the state, beginning with the most severe one.
    let state = if group.needs_forced_start {
        GroupState::NeedsForcedStart
    } else if !group.ready && !group.missing_voters.is_empty() {
        GroupState::NoMajority
    } else if is_below_minimum && (group.ready || kept > 0) {
        GroupState::BelowMinimum
    } else if !group.ready {
        GroupState::NoPrimary
    } else if silent.len() > tolerated {
        return (GroupState::Waiting, silent);
    } else {
        GroupState::Ok
    };
    (state, Vec::new())
}

/// A replica counts for the write quorum if it has taken over the data. A silent one is enough only for a quorum of 1.
fn leaderless_state(group: &wire::Group, write_quorum: u32) -> GroupState {
    if group.needs_forced_start {
        return GroupState::NeedsForcedStart;
    }

    let serving = group.replicas.iter().filter(|replica| {
        let is_heard = write_quorum == 1 || replica.silent_ms < PEER_SILENT_MS;
        replica.reachable && replica.role() == Role::Peer && is_heard
    });
    if serving.count() >= write_quorum as usize { GroupState::Ok } else { GroupState::NoQuorum }
}

/// Returns the keyspaces with the sums of their groups and certificates.
pub(crate) fn keyspaces(map: &ClusterMap, groups: &[Group], certificates: &[Certificate]) -> Vec<Keyspace> {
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
        keyspaces.push(Keyspace {
            name: keyspace.name.clone(),
            mode: options.mode.name(),
            groups: groups.iter().map(|group| group.id).collect(),
            replication_factor: options.replication_factor,
            min_in_sync: options.min_in_sync,
            default_level: options.default_level.to_string(),
            primary_zone: options.primary_zone.clone(),
            levels: levels_of(options.mode),
            keys: groups.iter().map(|group| group.data.keys).sum(),
            bytes: groups.iter().map(|group| group.data.bytes).sum(),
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

    fn state_with_silence(mode: Mode, silent_ms: [u64; 2]) -> (GroupState, Vec<u64>) {
        let mut group = Recording::healthy().status.groups.remove(0);
        (group.replicas[1].silent_ms, group.replicas[2].silent_ms) = silent_ms.into();
        state(&group, &KeyspaceOptions::of(mode, 3))
    }

    #[test]
    fn the_mode_decides_which_silent_replicas_stop_writes() {
        use GroupState::{Ok, Waiting};
        assert_eq!(state_with_silence(Mode::Sync, [100, 100]), (Ok, vec![]));
        assert_eq!(state_with_silence(Mode::Sync, [600, 100]), (Waiting, vec![2]));
        assert_eq!(state_with_silence(Mode::Async, [600, 600]), (Ok, vec![]));
        assert_eq!(state_with_silence(Mode::Async, [0, 1100]), (Waiting, vec![3]));
        assert_eq!(state_with_silence(Mode::Raft, [5000, 100]), (Ok, vec![]));
        assert_eq!(state_with_silence(Mode::Paxos, [600, 600]), (Waiting, vec![2, 3]));
    }

    #[test]
    fn an_outage_keeps_the_time_of_its_first_poll_until_it_ends() {
        let (healthy, broken) = (Recording::healthy(), Recording::healthy().without_node(1));
        let mut tracker = ClusterTracker::default();
        let mut poll = |recording: &Recording, now| {
            let paused = tracker.groups(&recording.map, &recording.status, now)[0].paused_since_ms;
            (tracker.nodes(&recording.status, now)[0].down_since_ms, paused)
        };
        assert_eq!(poll(&broken, 1), (Some(1), Some(1)));
        assert_eq!(poll(&broken, 2), (Some(1), Some(1)));
        assert_eq!(poll(&healthy, 3), (None, None));
        assert_eq!(poll(&broken, 4), (Some(4), Some(4)));
    }
}
