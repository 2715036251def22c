//! Decides whether a group accepts writes. A router does that for `Status`, after it has merged the nodes' reports.

use super::types::millis;
use super::v1::status_response::{Group, Replica};
use super::v1::{GroupState, Role};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_types::Mode;

/// Time without a message from which a leaderless replica counts as silent. An idle one sends every 1 to 3 s.
const PEER_SILENT_MS: u64 = 5_000;

impl Replica {
    /// Whether the primary has not heard this replica for half a lease, or no leaderless peer for 5 s.
    #[must_use]
    pub fn is_silent(&self, options: &KeyspaceOptions) -> bool {
        let silent_from_ms = if options.mode.is_ordered() { millis(options.timing.lease / 2) } else { PEER_SILENT_MS };
        self.silent_ms >= silent_from_ms
    }
}

impl Group {
    /// Sets `state` and `blocked_by` from the other fields.
    pub fn derive_state(&mut self, options: &KeyspaceOptions) {
        self.blocked_by = blocking_members(self, options);
        let state = if self.needs_forced_start {
            GroupState::NeedsForcedStart
        } else if options.mode.is_ordered() {
            ordered_state(self, options)
        } else {
            leaderless_state(self, options)
        };
        self.set_state(if state == GroupState::Ok && self.has_overdue_seal { GroupState::Sealed } else { state });
    }
}

fn members(group: &Group) -> impl Iterator<Item = &Replica> {
    group.replicas.iter().filter(|replica| group.in_sync.contains(&replica.node))
}

/// Returns the silent members of an ordered group, if they are more than its mode tolerates.
fn blocking_members(group: &Group, options: &KeyspaceOptions) -> Vec<u64> {
    if !options.mode.is_ordered() {
        return Vec::new();
    }

    // An `async` primary acknowledges writes until its lease ends. All other modes wait for replicas at once.
    let lease = millis(options.timing.lease);
    let blocks_from_ms = if options.mode.may_lose_writes() { lease } else { lease / 2 };
    let silent = members(group).filter(|member| member.silent_ms >= blocks_from_ms);
    let silent: Vec<u64> = silent.map(|member| member.node).collect();
    let tolerated = if options.mode.is_voting() { group.in_sync.len().saturating_sub(1) / 2 } else { 0 };
    if silent.len() > tolerated { silent } else { Vec::new() }
}

/// Returns the first cause that applies, beginning with the most severe one.
fn ordered_state(group: &Group, options: &KeyspaceOptions) -> GroupState {
    // A `sync` primary keeps silent members rather than fall below `min_in_sync`.
    let expired = members(group).filter(|member| member.silent_ms > millis(options.timing.lease));
    let kept = if options.mode == Mode::Sync { expired.count() } else { 0 };
    let is_below_minimum = group.in_sync.len().saturating_sub(kept) < options.min_in_sync as usize;

    if !group.ready && !group.missing_voters.is_empty() {
        GroupState::NoMajority
    } else if is_below_minimum && (group.ready || kept > 0) {
        GroupState::BelowMinimum
    } else if !group.ready {
        GroupState::NoPrimary
    } else if !group.blocked_by.is_empty() {
        GroupState::Waiting
    } else {
        GroupState::Ok
    }
}

/// A replica counts for the write quorum if it has taken over the data. A silent one is enough only for a quorum of 1.
fn leaderless_state(group: &Group, options: &KeyspaceOptions) -> GroupState {
    let serving = group.replicas.iter().filter(|replica| {
        let is_heard = options.write_quorum == 1 || !replica.is_silent(options);
        replica.reachable && replica.role() == Role::Peer && is_heard
    });
    if serving.count() >= options.write_quorum as usize { GroupState::Ok } else { GroupState::NoQuorum }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state_with_silence(mode: Mode, [second_ms, third_ms]: [u64; 2]) -> (GroupState, Vec<u64>) {
        let replica = |node, silent_ms| Replica { node, silent_ms, reachable: true, ..Replica::default() };
        let replicas = vec![replica(1, 0), replica(2, second_ms), replica(3, third_ms)];
        let mut group = Group { ready: true, in_sync: vec![1, 2, 3], replicas, ..Group::default() };
        group.derive_state(&KeyspaceOptions::of(mode, 3));
        (group.state(), group.blocked_by)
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
}
