//! Slot moves at one replica: the requests of a driver, and the checks that the group serves a request's slots.
//!
//! **Guarantees.** A replica serves a slot only if its node's cluster map assigns the slot to the group, and its applied
//! state owns the slot and has not sealed it. The map is checked at admission. The state is checked when a command is
//! applied or a read is evaluated, because a seal can precede either.
//!
//! **Out of scope.** `state_machine/moves` applies the steps. `slot_moves.rs` runs the driver.

use super::KeyValueService;
use super::read_table::{Read, ReadKind, TransactionRead};
use super::transactions::{Arrival, invalid};
use crate::context::NodeContext;
use crate::kv::state_machine::{ApplyOutcome, Command, StateMachine, check_records};
use crate::log::{ReplicaFault, ReplicatedLog};
use fulcrum_storage::Durability;
use fulcrum_types::{
    Answer, ChangesQuery, Mono, MoveAnswer, MoveOperation, MoveRequest, MoveState, MoveStep, Now, Query, RequestError,
    Selection, Slot, SlotSet,
};
use std::time::Duration;

/// Time between two attempts to repair a group's record of its slots.
const REPAIR_EVERY: Duration = Duration::from_secs(1);

/// Adds what the driver needs to size its pages and to compare the times of both groups.
pub(super) fn move_answer(log: &ReplicatedLog, machine: &StateMachine, now: Mono, state: MoveState) -> Answer {
    Answer::Move(Box::new(MoveAnswer {
        state,
        added: machine.added,
        time: Some(log.replicated_time(now).unwrap_or(machine.time())),
    }))
}

impl KeyValueService {
    /// Proposes a step of a move, or starts to read a page.
    pub(super) fn admit_move(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: MoveOperation,
    ) -> Result<(), ReplicaFault> {
        let checked = match &operation.request {
            MoveRequest::Pull { pull, budget } => {
                let kind = ReadKind::Pull { id: operation.id, pull: Box::new(pull.clone()), budget: *budget };
                let level = self.mode().level_of_writes();
                let read = Read::new(arrival.now.mono, arrival.deadline, level, kind);
                return self.admitted_read(node, arrival.now, arrival.id, read);
            }
            MoveRequest::Step(MoveStep::Confirm { read_at }) => self.check_seen(node, Some(*read_at)),
            MoveRequest::Step(MoveStep::Import { .. }) if !node.may_import(self.id, arrival.now.mono) => {
                Err(RequestError::Overloaded)
            }
            MoveRequest::Step(MoveStep::Import { page, .. }) => {
                check_records(page).map_err(|error| invalid(format!("the page of a slot move is damaged: {error}")))
            }
            MoveRequest::Step(_) => Ok(()),
        };
        match checked {
            Ok(()) => {
                node.requests.insert(arrival.id, self.id, arrival.deadline);
                self.queue(arrival.id, arrival.now.mono, Command::Move(Box::new(operation)).encode(), false);
            }
            Err(error) => node.reply(arrival.id, Err(error)),
        }
        Ok(())
    }

    /// Handles an applied step of a move, on every replica.
    pub(super) fn note_move(&mut self, node: &mut NodeContext, now: Now, outcome: &ApplyOutcome) {
        let ApplyOutcome::Move(state) = outcome else { return };
        // The other group relies on this step, so sync it even if the keyspace does not sync its writes.
        node.io.store.require(Durability::Synced);
        if matches!(**state, MoveState::Destination { adoption: Some(_), .. }) {
            // Watches of the source will continue in this log.
            self.count_as_watched(node, now);
        }
    }

    /// Restores the group's slots from the cluster map if its state lacks the end of a finished move. This happens only
    /// after a loss of data, such as a forced start. The group would otherwise reject its own slots forever.
    pub(super) fn repair_slots(&mut self, node: &mut NodeContext, now: Mono) {
        let scaling = &self.keyspace.scaling;
        let id = scaling.last_move(self.id);
        let is_moving = scaling.current.as_ref().is_some_and(|current| [current.from, current.to].contains(&self.id));
        if self.machine.has_ended(id) || is_moving || !self.log.is_primary() || now < self.next_repair {
            return;
        }
        self.next_repair = now + REPAIR_EVERY;
        let request = MoveRequest::Step(MoveStep::End { owned: self.mapped_slots });
        self.propose_own(node, &Command::Move(Box::new(MoveOperation { id, request })));
    }

    /// Checks at admission that the group serves a slot. The sender may have used an older cluster map.
    pub(super) fn check_slot(&self, node: &NodeContext, slot: Slot) -> Result<(), RequestError> {
        if !self.mapped_slots.contains(slot) {
            return Err(wrong_group(node));
        }
        // Other replicas may lag behind. They redirect the request, or check the slot when they evaluate it.
        if self.machine.serves(slot) || !self.log.is_primary() { Ok(()) } else { Err(RequestError::SlotMoving) }
    }

    /// Checks at admission that the cluster map assigns all these slots to the group.
    pub(super) fn check_slots(&self, node: &NodeContext, slots: &SlotSet) -> Result<(), RequestError> {
        if slots.is_subset(&self.mapped_slots) { Ok(()) } else { Err(wrong_group(node)) }
    }

    /// The slots whose rows a scan returns. `None` if the state holds no other keys.
    pub(super) fn scanned_slots(&self, read: &Read) -> Option<SlotSet> {
        let wanted = read.slots.as_deref().unwrap_or(&self.mapped_slots);
        (self.machine.has_moved() || *wanted != self.mapped_slots).then_some(*wanted)
    }

    /// Returns an error if the applied state does not allow this replica to evaluate a read.
    pub(super) fn unserved(&self, node: &NodeContext, read: &Read) -> Option<RequestError> {
        // A replica that has not begun the group's last move has an outdated record of its slots, or none.
        let is_current = self.machine.has_begun(self.keyspace.scaling.last_move(self.id));
        if self.serves_read(read).is_none_or(|serves| serves && is_current) {
            return None;
        }
        Some(if self.log.is_primary() {
            RequestError::SlotMoving
        } else {
            RequestError::CannotServe { level: read.level, bound: None, hint: self.log.hint(&node.io) }
        })
    }

    /// Whether the applied state serves the slots of a read. `None` if the read concerns no slot.
    fn serves_read(&self, read: &Read) -> Option<bool> {
        let machine = &self.machine;
        let wanted = read.slots.as_deref().unwrap_or(&self.mapped_slots);
        Some(match &read.kind {
            ReadKind::Query(Query::Get { keys, .. }) => machine.serves_keys(keys.iter()),
            ReadKind::Transactional(TransactionRead::Observe { keys, ranges, .. }) => {
                machine.serves_keys(keys.iter().chain(ranges.iter().map(|query| &query.range.start)))
            }
            ReadKind::Transactional(TransactionRead::Validate { reads, ranges, .. }) => {
                let starts = ranges.iter().map(|check| &check.range.start);
                machine.serves_keys(reads.iter().map(|read| &read.key).chain(starts))
            }
            ReadKind::Outcome(_, slot) | ReadKind::Transactional(TransactionRead::LookUp(_, Some(slot))) => {
                machine.serves(*slot)
            }
            ReadKind::Query(Query::Scan(_) | Query::Current(_)) => {
                machine.served_slots().is_none_or(|served| wanted.is_subset(&served))
            }
            ReadKind::Query(Query::Changes(ChangesQuery { after: None, selection: Selection::Key(key), .. }))
                if read.slots.is_none() =>
            {
                machine.serves(machine.slot_of(key))
            }
            ReadKind::Query(Query::Changes(ChangesQuery { after: None, .. })) => {
                machine.owned_slots().unwrap_or(self.mapped_slots) == *wanted
            }
            ReadKind::Query(Query::Changes(_)) | ReadKind::Transactional(_) | ReadKind::Pull { .. } => return None,
        })
    }
}

fn wrong_group(node: &NodeContext) -> RequestError {
    let map_version = node.map_version();
    RequestError::WrongGroup { map_version }
}
