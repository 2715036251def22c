//! Detects requests whose slots a split has given to another group.
//!
//! The check hashes every key of a request, so the first attempt of a request without a task skips it.

use bytes::Bytes;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_types::{GroupId, Operation, Part, Participant, Query, ReadRequest, Slot, SlotSet, TransactionOperation};

/// Returns whether `map` assigns a slot of `operation` to another group than `to`. A retry there cannot succeed.
#[must_use]
pub fn has_moved(map: &ClusterMap, to: Participant, operation: &Operation) -> bool {
    let Some(keyspace) = map.keyspace(to.keyspace) else {
        return false;
    };

    let target = Target { keyspace, group: to.group };
    match operation {
        Operation::Read(read) => target.lacks_slot_of_read(read),
        Operation::Write(requests) => {
            requests.iter().flat_map(|request| &request.ops).any(|op| target.lacks_key(&op.key))
        }
        Operation::Outcome { slot, .. } => target.lacks_slot(*slot),
        Operation::Transaction(step) => match home_slot(operation) {
            Some(slot) => target.lacks_slot(slot),
            None => target.lacks_key_of_step(step),
        },
        Operation::Cut(_) | Operation::Scan(_) => false,
    }
}

/// Returns the slot whose current owner must answer, if the operation asks for a transaction's decision by slot.
#[must_use]
pub fn home_slot(operation: &Operation) -> Option<Slot> {
    match operation {
        Operation::Transaction(TransactionOperation::Close(close)) => close.home_slot,
        Operation::Transaction(TransactionOperation::LookUpBySlot { home_slot, .. }) => Some(*home_slot),
        _ => None,
    }
}

/// The group that a request was sent to, with the current owners of its keyspace's slots.
struct Target<'a> {
    keyspace: &'a Keyspace,
    group: GroupId,
}

impl Target<'_> {
    fn lacks_slot(&self, slot: Slot) -> bool {
        self.keyspace.slots.group_of(slot) != self.group
    }

    fn lacks_key(&self, key: &Bytes) -> bool {
        self.lacks_slot(self.keyspace.slot_of(key))
    }

    fn lacks_slots(&self, slots: &SlotSet) -> bool {
        !slots.is_subset(&self.keyspace.slots.set_of(self.group))
    }

    fn lacks_slot_of_part(&self, part: &Part) -> bool {
        keys_of(part).any(|key| self.lacks_key(key)) || part.ranges.iter().any(|check| self.lacks_slots(&check.slots))
    }

    fn lacks_slot_of_read(&self, read: &ReadRequest) -> bool {
        let slots = &self.keyspace.slots;
        match (&read.query, read.slots.as_deref()) {
            (Query::Get { keys, .. }, _) => keys.iter().any(|key| self.lacks_key(key)),
            (Query::Scan(_) | Query::Current(_) | Query::Count(_), Some(expected)) => self.lacks_slots(expected),
            // Only the start of a watch depends on the map. It must name exactly the slots of the group.
            (Query::Changes(changes), Some(expected)) => {
                changes.after.is_none() && *expected != slots.set_of(self.group)
            }
            (_, None) => false,
        }
    }

    fn lacks_key_of_step(&self, step: &TransactionOperation) -> bool {
        match step {
            TransactionOperation::Transact(transact) => self.lacks_slot_of_part(&transact.part),
            TransactionOperation::Prepare(prepare) => self.lacks_slot_of_part(&prepare.part),
            TransactionOperation::Read { keys, ranges, .. } => {
                keys.iter().any(|key| self.lacks_key(key)) || ranges.iter().any(|query| self.lacks_slots(&query.slots))
            }
            TransactionOperation::Validate { reads, ranges, .. } => {
                reads.iter().any(|read| self.lacks_key(&read.key))
                    || ranges.iter().any(|check| self.lacks_slots(&check.slots))
            }
            _ => false,
        }
    }
}

fn keys_of(part: &Part) -> impl Iterator<Item = &Bytes> {
    let reads = part.reads.iter().map(|read| &read.key);
    let conditions = part.conditions.iter().map(|condition| &condition.key);
    let writes = part.writes.iter().map(|write| &write.key);
    reads.chain(conditions).chain(writes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::keyspace::KeyspaceOptions;
    use fulcrum_cluster::map::{ClusterId, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{
        AbortCause, Close, KeyRange, Level, Mode, Mutation, NodeId, ScanQuery, TransactionId, WriteOp, WriteRequest,
    };

    #[test]
    fn only_operations_with_a_slot_of_another_group_have_moved() {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        let id = map.add_keyspace("k", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        let keyspace = map.keyspace(id).unwrap();
        let owner = Participant::new(id, keyspace.group_of(b"a"));
        let other = map.participants_of(id).find(|at| *at != owner).unwrap();
        let close = |home_slot| {
            Operation::Transaction(TransactionOperation::Close(Close {
                id: TransactionId::default(),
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
            close(Some(keyspace.slot_of(b"a"))),
        ] {
            assert!(!has_moved(&map, owner, &operation), "{operation:?}");
            assert!(has_moved(&map, other, &operation), "{operation:?}");
        }
        assert!(!has_moved(&map, other, &close(None)), "the old home group must answer");
    }
}
