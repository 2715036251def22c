//! Checks that the group serves the slots of a request.
//!
//! A replica serves a slot only if its node's cluster map assigns the slot to the group, and its applied state owns the
//! slot and has not sealed it. The map is checked at admission. The state is checked when a command is applied or a
//! read is evaluated, because a seal can precede either.
//!
//! A split *seals* a slot with a log entry, after which the parent no longer serves it. The errors tell the router
//! what to do: `WrongGroup` asks for a newer map, `SlotMoving` for a retry, and `CannotServe` for another replica.
//!
//! Eventual gets and scans are the exception. They read sealed slots as of the seal, because only the metadata store
//! can end a seal. The child may already take writes, so their receipts state no staleness bound.

use super::LocalReplica;
use crate::context::NodeContext;
use crate::kv::requests::{Read, ReadKind, TransactionRead};
use bytes::Bytes;
use fulcrum_types::{ChangesQuery, Level, Query, RequestError, Selection, Slot, SlotSet};

impl LocalReplica {
    /// Checks at admission that the group serves a slot. The sender may have used an older cluster map.
    pub(crate) fn check_slot(&self, node: &NodeContext, slot: Slot) -> Result<(), RequestError> {
        self.check_mapped(node, slot)?;
        // Other replicas may lag behind. They redirect the request, or check the slot when they evaluate it.
        if self.machine.ownership().serves(slot) || !self.log.is_primary() {
            Ok(())
        } else {
            Err(RequestError::SlotMoving)
        }
    }

    /// Checks at admission that the cluster map assigns a slot to the group.
    pub(super) fn check_mapped(&self, node: &NodeContext, slot: Slot) -> Result<(), RequestError> {
        if self.mapped_slots.contains(slot) { Ok(()) } else { Err(node.wrong_group()) }
    }

    /// Runs [`LocalReplica::check_slot`] for the slot of a key.
    pub(crate) fn check_owner(&self, node: &NodeContext, key: &Bytes) -> Result<(), RequestError> {
        self.check_slot(node, self.keyspace.slot_of(key))
    }

    /// Checks at admission that the cluster map assigns all these slots to the group.
    pub(crate) fn check_slots(&self, node: &NodeContext, slots: &SlotSet) -> Result<(), RequestError> {
        if slots.is_subset(&self.mapped_slots) { Ok(()) } else { Err(node.wrong_group()) }
    }

    /// The slots whose rows a scan returns. `None` if the state holds no other keys.
    pub(crate) fn scanned_slots(&self, read: &Read) -> Option<SlotSet> {
        let wanted = read.slots.as_deref().unwrap_or(&self.mapped_slots);
        let owned = self.machine.ownership().owned_slots().unwrap_or(self.mapped_slots);
        (*wanted != owned).then_some(*wanted)
    }

    /// Checks that the applied state allows this replica to evaluate a read.
    pub(crate) fn check_served(&self, node: &NodeContext, read: &Read) -> Result<(), RequestError> {
        let Some(is_served) = self.serves_read(read) else { return Ok(()) };
        let is_served = is_served || self.reads_past_seal(read);
        // A state from before the group's first split does not know its slots. In a child, it lacks the parent's keys.
        let is_current = (self.machine.ownership().has_split() || !self.has_split) && !self.predates_group();

        // The primary will serve the slot again or lose it soon. Another replica may only lag.
        if is_served && is_current {
            Ok(())
        } else if self.log.is_primary() {
            Err(RequestError::SlotMoving)
        } else {
            Err(RequestError::CannotServe { level: read.level, bound: None, hint: self.log.hint(&node.io) })
        }
    }

    /// Whether a read needs sealed slots, and may have them.
    pub(crate) fn reads_past_seal(&self, read: &Read) -> bool {
        let ownership = self.machine.ownership();
        let Some(seal) = ownership.seal() else { return false };
        let is_fork_of_ancestor = ownership.is_fork() && seal.child != self.id;
        if read.level != Level::Eventual || is_fork_of_ancestor {
            return false;
        }

        let wanted: SlotSet = match &read.kind {
            ReadKind::Query(Query::Get { keys, .. }) => keys.iter().map(|key| ownership.slot_of(key)).collect(),
            ReadKind::Query(Query::Scan(_)) => *read.slots.as_deref().unwrap_or(&self.mapped_slots),
            _ => return false,
        };
        !(wanted & seal.slots).is_empty() && ownership.owned_slots().is_some_and(|owned| wanted.is_subset(&owned))
    }

    /// Whether the applied state serves the slots of a read. `None` if the read concerns no slot.
    fn serves_read(&self, read: &Read) -> Option<bool> {
        let ownership = self.machine.ownership();
        let wanted = read.slots.as_deref().unwrap_or(&self.mapped_slots);

        Some(match &read.kind {
            ReadKind::Query(Query::Get { keys, .. }) => ownership.serves_keys(keys.iter()),
            ReadKind::Transactional(TransactionRead::Observe { keys, ranges, .. }) => {
                ownership.serves_keys(keys.iter()) && ranges.iter().all(|query| ownership.serves_slots(&query.slots))
            }
            ReadKind::Transactional(TransactionRead::Validate { reads, ranges, .. }) => {
                ownership.serves_keys(reads.iter().map(|read| &read.key))
                    && ranges.iter().all(|check| ownership.serves_slots(&check.slots))
            }
            ReadKind::Outcome(_, slot) | ReadKind::Transactional(TransactionRead::LookUp(_, Some(slot))) => {
                ownership.serves(*slot)
            }
            ReadKind::Query(Query::Scan(_) | Query::Current(_) | Query::Count(_)) => ownership.serves_slots(wanted),

            // Only the first poll of a watch depends on the state. Later polls follow the slots through the log.
            ReadKind::Query(Query::Changes(ChangesQuery { after: None, selection: Selection::Key(key), .. }))
                if read.slots.is_none() =>
            {
                ownership.serves(ownership.slot_of(key))
            }
            ReadKind::Query(Query::Changes(ChangesQuery { after: None, .. })) => {
                ownership.seal().is_none() && ownership.owned_slots().unwrap_or(self.mapped_slots) == *wanted
            }
            ReadKind::Query(Query::Changes(_)) | ReadKind::Transactional(_) | ReadKind::Pin(_) => return None,
        })
    }
}
