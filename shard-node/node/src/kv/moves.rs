//! Slot moves at one replica: the requests of a move's driver, and the repair of a group's slots after a loss of data.
//!
//! A move transfers slots from one group to another. Its driver reads pages of keys from the source (`Pull`), which
//! takes the read path. All its other requests are steps, which take the write path.
//!
//! `state_machine/moves` applies the steps. `replica/slot_checks.rs` rejects the requests for slots that have left.

use super::KeyValueService;
use super::admission::Arrival;
use super::read_table::ReadKind;
use super::replica::invalid;
use super::state_machine::{Command, check_records};
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use fulcrum_storage::Durability;
use fulcrum_types::{Mono, MoveOperation, MoveRequest, MoveState, MoveStep, Now, RequestError};
use std::time::Duration;

/// Time between two attempts to repair a group's record of its slots.
const REPAIR_EVERY: Duration = Duration::from_secs(1);

impl KeyValueService {
    /// Proposes a step of a move, or starts to read a page.
    pub(super) fn admit_move(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: MoveOperation,
    ) -> Result<(), ReplicaFault> {
        // A page is a read at the level of the group's writes, so it sees every acknowledged write.
        match &operation.request {
            MoveRequest::Pull { pull, budget } => {
                let kind = ReadKind::Pull { id: operation.id, pull: Box::new(pull.clone()), budget: *budget };
                let read = arrival.read(self.replica.mode().level_of_writes(), kind);
                self.start_new_read(node, arrival, read)
            }

            MoveRequest::Step(step) => {
                if let Err(error) = self.check_move_step(node, arrival.now.mono, step) {
                    return arrival.reject(node, error);
                }
                node.requests.insert(arrival.id, self.replica.id, arrival.deadline);
                self.writes.queue(arrival.id, arrival.now.mono, Command::Move(Box::new(operation)).encode());
                Ok(())
            }
        }
    }

    /// Rejects a step that refers to lost entries, would overload the disk, or has a damaged page.
    fn check_move_step(&self, node: &NodeContext, now: Mono, step: &MoveStep) -> Result<(), RequestError> {
        match step {
            MoveStep::Confirm { read_at } => self.replica.check_seen(node, Some(*read_at)),
            MoveStep::Import { .. } if !node.may_import(self.replica.id, now) => Err(RequestError::Overloaded),
            MoveStep::Import { page, .. } => {
                check_records(page).map_err(|error| invalid(format!("the page of a slot move is damaged: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// Handles an applied step of a move, on every replica.
    pub(super) fn on_move_step(&mut self, node: &mut NodeContext, now: Now, state: &MoveState) {
        // The other group relies on this step, so sync it even if the keyspace does not sync its writes.
        node.io.store.require(Durability::Synced);
        if matches!(state, MoveState::Destination { adoption: Some(_), .. }) {
            // Watches of the source will continue in this log.
            self.watches.count_as_watched(&mut self.replica.log, node, now.mono);
        }
    }

    /// Restores the group's slots from the cluster map if its state lacks the end of a finished move. This happens only
    /// after a loss of data, such as a forced start. The group would otherwise reject its own slots forever.
    pub(super) fn repair_slots(&mut self, node: &mut NodeContext, now: Mono) {
        // Only the primary repairs, and only while the group takes part in no move.
        let scaling = &self.replica.keyspace().scaling;
        let id = scaling.last_move(self.replica.id);
        let is_moving =
            scaling.current.as_ref().is_some_and(|current| [current.from, current.to].contains(&self.replica.id));
        let lacks_end = !self.replica.machine.moves().has_ended(id) && !is_moving;
        if !lacks_end || !self.replica.log.is_primary() || now < self.next_repair {
            return;
        }

        self.next_repair = now + REPAIR_EVERY;
        let request = MoveRequest::Step(MoveStep::End { owned: self.replica.mapped_slots() });
        self.writes.queue_own(node, &Command::Move(Box::new(MoveOperation { id, request })));
    }
}
