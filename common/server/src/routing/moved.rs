//! Detects requests whose slots have moved to another group.
//!
//! The check hashes every key of a request, so the first attempt of an `InFlightRequest` skips it.

use bytes::Bytes;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_types::{Operation, Part, Participant, Query, ReadRequest, Slot, SlotSet, TransactionOperation};

/// Returns whether `map` shows that a retry of `operation` at the group `to` cannot succeed. This holds if another
/// group owns a slot of the operation, or if a scale has removed the group.
#[must_use]
pub fn has_moved(map: &ClusterMap, to: Participant, operation: &Operation) -> bool {
    let Some(keyspace) = map.keyspace(to.keyspace) else {
        return false;
    };
    if map.is_removed(to.group) {
        return true;
    }
    let slot_left = |slot: Slot| keyspace.slots.group_of(slot) != to.group;
    let key_left = |key: &Bytes| slot_left(keyspace.slot_of(key));
    match operation {
        Operation::Read(read) => read_has_moved(read, key_left, || keyspace.slots.set_of(to.group)),
        Operation::Write(requests) => requests.iter().flat_map(|one| &one.ops).any(|op| key_left(&op.key)),
        Operation::Outcome { slot, .. } => slot_left(*slot),
        Operation::Transaction(step) => match step {
            TransactionOperation::Transact(transact) => keys_of(&transact.part).any(key_left),
            TransactionOperation::Prepare(prepare) => keys_of(&prepare.part).any(key_left),
            TransactionOperation::Read { keys, ranges, .. } => {
                keys.iter().chain(ranges.iter().map(|query| &query.range.start)).any(key_left)
            }
            TransactionOperation::Validate { reads, ranges, .. } => {
                reads.iter().map(|read| &read.key).chain(ranges.iter().map(|check| &check.range.start)).any(key_left)
            }
            _ => home_slot(operation).is_some_and(slot_left),
        },
        Operation::Cut(_) | Operation::Move(_) => false,
    }
}

/// Returns the slot whose current owner must answer, if the operation asks for a transaction's decision by slot.
#[must_use]
pub fn home_slot(operation: &Operation) -> Option<Slot> {
    match operation {
        Operation::Transaction(TransactionOperation::Decide(decide)) => decide.home_slot,
        Operation::Transaction(TransactionOperation::LookUpBySlot { home_slot, .. }) => Some(*home_slot),
        _ => None,
    }
}

fn read_has_moved(read: &ReadRequest, key_left: impl Fn(&Bytes) -> bool, owned: impl Fn() -> SlotSet) -> bool {
    let expected = read.slots.as_deref();
    match &read.query {
        Query::Get { keys, .. } => keys.iter().any(key_left),
        Query::Scan(_) | Query::Current(_) => expected.is_some_and(|slots| !slots.is_subset(&owned())),
        Query::Changes(changes) => changes.after.is_none() && expected.is_some_and(|slots| *slots != owned()),
    }
}

fn keys_of(part: &Part) -> impl Iterator<Item = &Bytes> {
    let reads = part.reads.iter().map(|read| &read.key).chain(part.ranges.iter().map(|check| &check.range.start));
    let conditions = part.conditions.iter().map(|condition| &condition.key);
    reads.chain(conditions).chain(part.writes.iter().map(|write| &write.key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::keyspace::KeyspaceOptions;
    use fulcrum_cluster::map::{ClusterId, NodeInfo};
    use fulcrum_types::{
        AbortCause, Decide, KeyRange, Level, Mode, Mutation, NodeId, ScanQuery, TransactionId, WriteOp, WriteRequest,
    };

    #[test]
    fn only_operations_with_a_slot_of_another_group_have_moved() {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        let id = map.add_keyspace("k", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        let keyspace = map.keyspace(id).unwrap();
        let owner = Participant::new(id, keyspace.group_of(b"a"));
        let other = map.participants_of(id).find(|at| *at != owner).unwrap();
        let decide = |home_slot| {
            Operation::Transaction(TransactionOperation::Decide(Decide {
                id: TransactionId::default(),
                fingerprint: None,
                cause: AbortCause::Client,
                home_slot,
            }))
        };
        let scan = Query::Scan(ScanQuery::new(KeyRange::default(), 1, 1));
        for operation in [
            Operation::Read(ReadRequest::new(Level::Eventual, Query::get(vec!["a".into()]))),
            Operation::Read(ReadRequest {
                slots: Some(Box::new([keyspace.slot_of(b"a")].into_iter().collect())),
                ..ReadRequest::new(Level::Eventual, scan)
            }),
            Operation::Write(vec![WriteRequest::new(None, vec![WriteOp::new("a", Mutation::Delete)])]),
            decide(Some(keyspace.slot_of(b"a"))),
        ] {
            assert!(!has_moved(&map, owner, &operation), "{operation:?}");
            assert!(has_moved(&map, other, &operation), "{operation:?}");
        }
        assert!(!has_moved(&map, other, &decide(None)), "the old home group must answer");
    }
}
