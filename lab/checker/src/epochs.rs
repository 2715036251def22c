//! Checks that each epoch has one primary, that epochs never decrease, and that old primaries are fenced.
//!
//! A compare-and-swap in the metadata store decides each election. In `raft` and `paxos`, a majority vote decides it
//! instead. Replicas reject messages of older epochs. `async` keyspaces acknowledge writes only under a lease, so two
//! primaries never acknowledge at the same time.
//!
//! [`check`] verifies the responses to clients:
//!
//! - If one write was acknowledged before another write of the group was requested, the second one must have the
//!   greater position.
//! - After two different nodes have acknowledged writes of one epoch, no new write may be ordered in that epoch.
//!   Acknowledgements from two nodes are legal by themselves: a new primary answers a retry with the position that its
//!   predecessor assigned.
//!
//! A `place` is the index of an operation in the history.

use crate::history::{History, Operation};
use crate::violation::Violation;
use fulcrum_types::{Epoch, GroupId, Index, LogPosition, NodeId};
use std::collections::BTreeMap;

/// An acknowledged write: the times of its request and response, and the node that answered.
#[derive(Clone, Copy)]
struct Ack {
    place: usize,
    begin: u64,
    end: u64,
    /// `None` if the write has no receipt.
    node: Option<NodeId>,
    group: GroupId,
    position: LogPosition,
}

impl Ack {
    fn of(place: usize, operation: &Operation) -> Option<Self> {
        let (group, position) = operation.written_position()?;
        let node = operation.receipt.as_ref().map(|receipt| receipt.replica);
        Some(Self { place, begin: operation.invoked, end: operation.returned?, node, group, position })
    }

    fn log_order(&self) -> (Epoch, Index) {
        (self.position.epoch, self.position.index)
    }
}

/// Checks the acknowledgements that clients received.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut groups: BTreeMap<GroupId, Vec<Ack>> = BTreeMap::new();
    for (place, operation) in history.operations().iter().enumerate() {
        if let Some(ack) = Ack::of(place, operation) {
            groups.entry(ack.group).or_default().push(ack);
        }
    }

    let mut violations = Vec::new();
    for (group, acks) in &groups {
        violations.extend(check_primaries(*group, acks));
        violations.extend(check_fencing(*group, acks));
    }
    violations
}

/// Searches for a write that was ordered in an epoch after two different nodes had acknowledged writes of that epoch.
/// Such a write is a violation. An epoch has only one primary, so one of the two nodes must have been the primary of a
/// later epoch that answered a retry. The old epoch had therefore already ended. The check considers only three
/// sequential writes: each was requested after the previous acknowledgement arrived.
fn check_primaries(group: GroupId, acks: &[Ack]) -> Vec<Violation> {
    let mut epochs: BTreeMap<Epoch, Vec<Ack>> = BTreeMap::new();
    for ack in acks.iter().filter(|ack| ack.node.is_some()) {
        epochs.entry(ack.position.epoch).or_default().push(*ack);
    }

    let mut violations = Vec::new();
    for (epoch, acks) in epochs {
        if let Some([first, second, third]) = answered_after_two_nodes(&acks)
            && let [Some(first_node), Some(second_node), Some(third_node)] = [first.node, second.node, third.node]
        {
            let why = format!(
                "{first_node} and {second_node} both acknowledged writes in {epoch} of {group}, \
                 and {third_node} acknowledged another one afterwards"
            );
            let places = vec![third.place, second.place, first.place];
            violations.push(Violation::new("one primary per epoch", places, why));
        }
    }
    violations
}

/// Searches for three sequential acknowledgements, of which the first two came from different nodes (see
/// `check_primaries`). `acks` must belong to one epoch and be sorted by start time.
fn answered_after_two_nodes(acks: &[Ack]) -> Option<[Ack; 3]> {
    let mut ended = sorted_by_end(acks).into_iter().peekable();
    let mut first: Option<Ack> = None;
    let mut first_of_other_node: Option<Ack> = None;
    // Holds two sequential acknowledgements from different nodes. If several such pairs exist, the loop keeps the pair
    // that completed first.
    let mut pair: Option<(Ack, Ack)> = None;

    for &ack in acks {
        // Among the writes that ended before this one began, keep the first ones of two different nodes.
        while let Some(earlier) = ended.next_if(|earlier| earlier.end < ack.begin) {
            let first = *first.get_or_insert(earlier);
            if first.node != earlier.node {
                first_of_other_node.get_or_insert(earlier);
            }
        }

        // This write can be the third of the sequence.
        if let Some((first, second)) = pair.filter(|(_, second)| second.end < ack.begin) {
            return Some([first, second, ack]);
        }

        // Otherwise, it can be the second.
        let of_other_node = [first, first_of_other_node].into_iter().flatten().find(|earlier| earlier.node != ack.node);
        if let Some(earlier) = of_other_node
            && pair.is_none_or(|(_, second)| ack.end < second.end)
        {
            pair = Some((earlier, ack));
        }
    }
    None
}

/// Checks that each acknowledged write has a greater log position than all writes that were acknowledged before it was
/// requested.
fn check_fencing(group: GroupId, acks: &[Ack]) -> Vec<Violation> {
    let mut ended = sorted_by_end(acks).into_iter().peekable();
    let mut greatest: Option<Ack> = None;
    let mut violations = Vec::new();

    for ack in acks {
        // Find the greatest position that was acknowledged before this write began.
        while let Some(earlier) = ended.next_if(|earlier| earlier.end < ack.begin) {
            if greatest.is_none_or(|known| known.log_order() < earlier.log_order()) {
                greatest = Some(earlier);
            }
        }

        if let Some(earlier) = greatest
            && ack.log_order() < earlier.log_order()
        {
            let why = format!(
                "{group} acknowledged a write at {}, then placed a new write at the earlier position {}",
                earlier.position, ack.position
            );
            violations.push(Violation::new("fencing", vec![ack.place, earlier.place], why));
        }
    }
    violations
}

fn sorted_by_end(acks: &[Ack]) -> Vec<Ack> {
    let mut sorted = acks.to_vec();
    sorted.sort_unstable_by_key(|ack| (ack.end, ack.place));
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;

    fn broken(operations: impl IntoIterator<Item = Operation>) -> Vec<&'static str> {
        let violations = check(&history(operations));
        violations.iter().map(|v| v.property).collect()
    }

    fn ack(begin: u64, index: u64, node: u64) -> Operation {
        let put = put((begin, begin + 5), index, index).by(begin).receipt(2, index);
        put.with(|r| r.replica = NodeId(node))
    }

    #[test]
    fn two_alternating_primaries_in_one_epoch_are_found() {
        let turns = [ack(0, 5, 1), ack(10, 6, 2), ack(20, 7, 1)];
        assert_eq!(broken(turns.clone()), ["one primary per epoch"]);
        assert!(broken([ack(0, 5, 1), ack(10, 6, 1), ack(20, 7, 1)]).is_empty());
        let [first, second, third] = turns;
        let elsewhere = second.with(|r| r.group = GroupId(2));
        assert!(broken([first, elsewhere, third]).is_empty());
    }

    #[test]
    fn a_retry_answered_by_the_next_primary_is_not_a_violation() {
        let next_epoch = ack(30, 8, 2).with(|r| r.position = at(3, 8));
        let retried = [ack(0, 5, 1), ack(10, 6, 2), next_epoch];
        assert!(broken(retried).is_empty());
        let overlapping = Operation { invoked: 12, ..ack(20, 7, 1) };
        assert!(broken([ack(0, 5, 1), ack(10, 6, 2), overlapping]).is_empty());
    }

    #[test]
    fn an_acknowledgement_from_a_replaced_primary_is_found() {
        let by_new = put((0, 10), 1, 5).receipt(2, 5).with(|r| r.replica = NodeId(2));
        let by_old = put((20, 30), 2, 9).by(2).receipt(1, 9);
        assert_eq!(broken([by_new.clone(), by_old.clone()]), ["fencing"]);
        let overlapping = Operation { invoked: 10, ..by_old };
        assert!(broken([by_new, overlapping]).is_empty());
    }

    #[test]
    fn a_decreasing_index_within_an_epoch_is_found() {
        let first = put((0, 10), 1, 5).receipt(1, 5);
        let second = put((20, 30), 2, 4).on("other").receipt(1, 4);
        assert_eq!(broken([first.clone(), second]), ["fencing"]);
        let used_again = put((20, 30), 2, 4).on("other").receipt(2, 4);
        let after_a_loss = used_again.with(|r| r.replica = NodeId(2));
        assert!(broken([first, after_a_loss]).is_empty(), "an async keyspace can lose the end of its log");
    }
}
