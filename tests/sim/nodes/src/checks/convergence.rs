//! Checks that replicas of a group hold the same data after they have applied the same entries.
//!
//! The replicas agree because the state machine is deterministic, and because replicas install snapshots completely or
//! not at all.

use fulcrum_checker::Violation;
use fulcrum_types::{GroupId, Index, NodeId};
use std::collections::BTreeMap;

/// The data of one replica at one applied index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's node.
    pub node: NodeId,
    /// Index of the last applied entry.
    pub applied: Index,
    /// Checksum of all the replica's data.
    pub checksum: u64,
}

/// Checks that replicas with equal applied indices have equal checksums. The states may have been recorded at different
/// times. They must not include entries that a failover later discarded.
#[must_use]
pub fn check(states: &[ReplicaState]) -> Vec<Violation> {
    let mut first: BTreeMap<(GroupId, Index), &ReplicaState> = BTreeMap::new();
    let mut violations = Vec::new();
    for state in states {
        let other = *first.entry((state.group, state.applied)).or_insert(state);
        if other.checksum != state.checksum {
            let why = format!(
                "different data in {} at index {}: checksum {:x} on {}, {:x} on {}",
                state.group, state.applied, state.checksum, state.node, other.checksum, other.node
            );
            violations.push(Violation::new("convergence", Vec::new(), why));
        }
    }
    violations
}

/// Compares states that were taken after load and faults have ended. All replicas of a group must also have the same
/// applied index.
#[must_use]
pub fn check_settled(states: &[ReplicaState]) -> Vec<Violation> {
    let mut newest: BTreeMap<GroupId, &ReplicaState> = BTreeMap::new();
    for state in states {
        let newest = newest.entry(state.group).or_insert(state);
        if newest.applied < state.applied {
            *newest = state;
        }
    }

    let mut violations = check(states);
    for state in states {
        let ahead = newest[&state.group];
        if state.applied < ahead.applied {
            let why = format!(
                "{} of {} stopped at index {}, but {} is at {}",
                state.node, state.group, state.applied, ahead.node, ahead.applied
            );
            violations.push(Violation::new("convergence", Vec::new(), why));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(node: u64, applied: u64, checksum: u64) -> ReplicaState {
        ReplicaState { group: GroupId(1), node: NodeId(node), applied: Index(applied), checksum }
    }

    #[test]
    fn a_lagging_replica_is_a_violation_only_after_the_load_has_ended() {
        let states = [state(1, 7, 0xa), state(2, 7, 0xa), state(3, 5, 0xb)];
        assert_eq!(check(&states), []);
        assert_eq!(check_settled(&states).len(), 1);
    }

    #[test]
    fn different_data_at_one_index_is_found() {
        let states = [state(1, 7, 0xa), state(2, 7, 0xb)];
        assert_eq!(check(&states).len(), 1);
    }

    #[test]
    fn groups_are_not_compared_with_each_other() {
        let mut states = [state(1, 7, 0xa), state(2, 7, 0xb)];
        states[1].group = GroupId(2);
        assert_eq!(check_settled(&states), []);
    }
}
