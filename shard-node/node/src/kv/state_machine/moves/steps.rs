//! Applies the steps of a move. Each step responds with the state of the move after the step, so a repeated step needs
//! no record of its own.
//!
//! | step | group | effect |
//! | --- | --- | --- |
//! | `Begin` | source | starts to list the changes of the moving slots |
//! | `Open` | destination | starts to accept pages |
//! | `Import` | destination | stores a page of records |
//! | `Seal` | source | stops serving a batch of slots |
//! | `Unseal` | source | ends the seal of an earlier round |
//! | `Adopt` | destination | starts serving the sealed batch |
//! | `Release` | source | gives the batch up |
//! | `End` | both | sets the final slots |
//! | `Purge` | both | deletes some of the records that the group no longer needs |
//!
//! The move's driver sends these steps. Each batch has a *round* number, so that a late `Seal` has no effect.

use super::Moves;
use super::import::import_page;
use super::ownership::{Incoming, Outgoing, PurgeCursor, Task};
use crate::kv::state_machine::ApplyOutcome;
use crate::kv::state_machine::annotation::EntryAnnotation;
use crate::kv::state_machine::retry::RetryTable;
use crate::kv::state_machine::transactions::Transactions;
use crate::kv::state_machine::values::Values;
use crate::kv::state_machine::writer::{EntryWriter, Moment};
use bytes::Bytes;
use fulcrum_storage::StorageError;
use fulcrum_types::{
    Adoption, GroupId, MoveId, MoveOperation, MoveRequest, MoveState, MoveStep, OwnershipChange, ReplicatedTime, Seal,
    SlotSet,
};

/// How long a seal that found locks prevents new locks, in milliseconds. The limit matters if the driver has stopped.
const NO_NEW_LOCKS_MS: u64 = 1_000;

/// Applies a step of a move. `applied_time` is the time of the expiry clock at the previous entry.
pub(crate) fn apply(
    writer: &mut EntryWriter<'_>,
    retries: &mut RetryTable,
    transactions: &mut Transactions,
    operation: &MoveOperation,
    applied_time: ReplicatedTime,
) -> Result<ApplyOutcome, StorageError> {
    // Imports and purges change keys. The other steps change only the ownership, and a pull is no log entry.
    let id = operation.id;
    let mut has_stored_page = false;
    match &operation.request {
        MoveRequest::Step(MoveStep::Import { page, copy_start, after }) if id == writer.moves.ownership.latest => {
            has_stored_page = import_page(writer, retries, transactions, page, copy_start.as_ref(), *after)?;
        }
        MoveRequest::Step(MoveStep::Purge { budget }) => {
            writer.moves.purge(writer.store, writer.values, *budget as usize)?
        }
        MoveRequest::Step(step) => {
            writer.moves.apply_ownership_step(writer.moment, &mut writer.annotation, transactions, id, step)
        }
        MoveRequest::Pull { .. } => {}
    }
    writer.moves.ownership.stage(writer.store, writer.moves.place);

    // The response is the state after the step. It also tells the driver whether its page was stored.
    let mut state = writer.moves.state_of(id, writer.values, applied_time, writer.moment.expiry_time);
    if let MoveState::Destination { stored, .. } = &mut state {
        *stored = has_stored_page;
    }
    Ok(ApplyOutcome::Move(Box::new(state)))
}

impl Moves {
    /// Applies a step that changes no keys.
    fn apply_ownership_step(
        &mut self,
        moment: Moment,
        annotation: &mut EntryAnnotation,
        transactions: &Transactions,
        id: MoveId,
        step: &MoveStep,
    ) {
        let is_new = id > self.ownership.latest;
        match step {
            MoveStep::Begin { owned, moving } if is_new => {
                let outgoing = Outgoing { begun: moment.position(), moving: *moving, ..Outgoing::default() };
                self.begin(annotation, id, *owned, Task::Source(Box::new(outgoing)));
            }
            MoveStep::Open { owned, moving, begun } if is_new => {
                let copy_start = Some(Bytes::new());
                let incoming = Incoming { begun: *begun, moving: *moving, copy_start, ..Incoming::default() };
                self.begin(annotation, id, *owned, Task::Destination(Box::new(incoming)));
            }
            MoveStep::End { owned } if !self.has_ended(id) => self.end(annotation, id, *owned),

            // The remaining steps apply only to the current move.
            _ if id != self.ownership.latest => {}
            MoveStep::Seal { round, slots } => self.seal(moment, transactions, *round, *slots),
            MoveStep::Unseal { round } => self.enter_round(*round),
            MoveStep::Adopt { from, seal } => self.adopt(annotation, moment, *from, seal),
            MoveStep::Release { slots, to, adoption } => self.release(annotation, *slots, *to, *adoption),

            // The primary has checked `Confirm` before it proposed the step. The other steps are repetitions.
            MoveStep::Confirm { .. } | MoveStep::Begin { .. } | MoveStep::Open { .. } | MoveStep::End { .. } => {}
            // These steps change keys, so `apply` handles them.
            MoveStep::Import { .. } | MoveStep::Purge { .. } => {}
        }
    }

    /// The state of move `id` in this group at `now`. The last sweep of expired values ran at `applied_time`. Both are
    /// times of the expiry clock.
    pub(super) fn state_of(
        &self,
        id: MoveId,
        values: &Values,
        applied_time: ReplicatedTime,
        now: ReplicatedTime,
    ) -> MoveState {
        match &self.ownership.task {
            _ if id < self.ownership.latest => MoveState::Ended,
            Task::Purge(_) => MoveState::Purging,
            _ if id > self.ownership.latest => MoveState::NotBegun,
            Task::Idle => MoveState::Ended,

            // The move is running.
            Task::Source(outgoing) => MoveState::Source {
                begun: outgoing.begun.into(),
                is_swept: values.due().next_ms() > applied_time.0 && self.ownership.postponed_until <= applied_time,
                owned: self.ownership.owned.unwrap_or_default(),
                seal: outgoing.seal,
            },
            Task::Destination(incoming) => MoveState::Destination {
                begun: incoming.begun,
                time: ReplicatedTime(now.0.saturating_sub(incoming.shift_ms)),
                copy_start: incoming.copy_start.clone(),
                imported: incoming.imported,
                stored: false,
                adoption: incoming.adoption,
            },
        }
    }

    /// Begins a move. If the group has not finished an earlier move, it must purge first, because a copy assumes that
    /// the destination has no keys of the moving slots.
    fn begin(&mut self, annotation: &mut EntryAnnotation, id: MoveId, owned: SlotSet, task: Task) {
        self.set_owned(annotation, owned);
        match self.ownership.task {
            Task::Idle => {
                self.ownership.latest = id;
                self.ownership.task = task;
            }
            Task::Purge(_) => {}
            Task::Source(_) | Task::Destination(_) => self.ownership.task = Task::Purge(PurgeCursor::default()),
        }
    }

    /// Sets the owned slots, and marks the entry if they differ. That happens only if a forced start has lost steps.
    fn set_owned(&mut self, annotation: &mut EntryAnnotation, owned: SlotSet) {
        annotation.slots_reset = self.ownership.owned.is_some_and(|known| known != owned);
        self.ownership.owned = Some(owned);
    }

    /// Ends a move. Only a destination that has adopted all its imports has nothing to purge.
    fn end(&mut self, annotation: &mut EntryAnnotation, id: MoveId, owned: SlotSet) {
        let has_adopted_all = matches!(&self.ownership.task, Task::Destination(incoming) if incoming.moving.is_empty());
        let owns_all_keys = has_adopted_all && self.ownership.owned == Some(owned);

        self.ownership.task = if owns_all_keys { Task::Idle } else { Task::Purge(PurgeCursor::default()) };
        self.ownership.latest = id;
        self.set_owned(annotation, owned);
    }

    /// Ends the seal of an earlier round. A driver starts a round only after it has released all decided slots.
    fn enter_round(&mut self, round: u64) {
        if let Task::Source(outgoing) = &mut self.ownership.task
            && round > outgoing.round
        {
            outgoing.round = round;
            outgoing.seal = None;
            outgoing.locked = SlotSet::EMPTY;
        }
    }

    /// Stops serving `slots`, so that the destination can catch up with their last changes.
    fn seal(&mut self, moment: Moment, transactions: &Transactions, round: u64, slots: SlotSet) {
        self.enter_round(round);
        let time = self.id_time(moment.time);
        let Task::Source(outgoing) = &mut self.ownership.task else {
            return;
        };
        if round != outgoing.round || outgoing.seal.is_some() || !slots.is_subset(&outgoing.moving) {
            return;
        }

        // Locks do not move. Prevent new ones, so that the driver's next attempt finds none.
        if transactions.has_locks_in(&slots) {
            outgoing.locked = slots;
            outgoing.locked_until = ReplicatedTime(moment.time.0.saturating_add(NO_NEW_LOCKS_MS));
            return;
        }

        outgoing.locked = SlotSet::EMPTY;
        outgoing.seal = Some(Seal { round, slots, position: moment.position(), time, version: moment.version });
    }

    /// Takes over the slots that the source has sealed.
    fn adopt(&mut self, annotation: &mut EntryAnnotation, moment: Moment, from: GroupId, seal: &Seal) {
        let ownership = &mut self.ownership;
        let slots = seal.slots;
        let Task::Destination(incoming) = &mut ownership.task else {
            return;
        };
        let is_repeated = (slots & incoming.moving).is_empty() && incoming.adoption.is_some();
        if is_repeated {
            return;
        }

        // The group serves the slots from this entry on.
        let position = moment.position();
        let first = *ownership.first_adoption.get_or_insert(position);
        incoming.adoption = Some(Adoption { position, first });
        incoming.moving = incoming.moving - slots;
        ownership.owned = ownership.owned.map(|owned| owned | slots);

        // Neither the versions of the adopted keys nor the expiry of ids may go back.
        ownership.bases.raise_above(moment.index, seal.version, moment.time);
        ownership.adopted_time = ownership.adopted_time.max(seal.time);

        // The annotation tells watches that they follow these slots here.
        let sealed_at = seal.position;
        annotation.ownership = Some(Box::new(OwnershipChange::Adopted { slots, from, sealed_at }));
    }

    /// Gives up the slots that the destination has adopted.
    fn release(&mut self, annotation: &mut EntryAnnotation, slots: SlotSet, to: GroupId, adoption: Adoption) {
        let Task::Source(outgoing) = &mut self.ownership.task else {
            return;
        };
        if (slots & outgoing.moving).is_empty() {
            return;
        }

        // The slots leave the move, the seal and this group.
        outgoing.moving = outgoing.moving - slots;
        outgoing.seal = outgoing.seal.filter(|seal| seal.slots != slots);
        let owned = self.ownership.owned.unwrap_or_default() - slots;
        self.ownership.owned = Some(owned);

        // The annotation tells watches to continue at the destination.
        let was_last = owned.is_empty();
        annotation.ownership = Some(Box::new(OwnershipChange::Released { slots, to, adoption, was_last }));
    }
}
