//! Applies the steps of a move. Each step responds with the state of the move after the step, so a repeated step needs
//! no record of its own.

use super::ownership::{Incoming, Outgoing, PurgeCursor, Task};
use crate::kv::state_machine::{ApplyOutcome, Moment, StateMachine};
use bytes::Bytes;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{
    Adoption, GroupId, MoveId, MoveOperation, MoveRequest, MoveState, MoveStep, OwnershipChange, ReplicatedTime, Seal,
    SlotSet,
};

/// How long a seal that found locks prevents new locks, in milliseconds. The limit matters if the driver has stopped.
const NO_NEW_LOCKS_MS: u64 = 1_000;

impl StateMachine {
    pub(in crate::kv::state_machine) fn move_step(
        &mut self,
        store: &mut Store,
        moment: Moment,
        operation: &MoveOperation,
    ) -> Result<ApplyOutcome, StorageError> {
        let (id, mut stored) = (operation.id, false);
        let is_new = id > self.ownership.latest;
        if let MoveRequest::Step(step) = &operation.request {
            match step {
                MoveStep::Begin { owned, moving } if is_new => {
                    let outgoing = Outgoing { begun: moment.position(), moving: *moving, ..Outgoing::default() };
                    self.begin(id, *owned, Task::Source(Box::new(outgoing)));
                }
                MoveStep::Open { owned, moving, begun } if is_new => {
                    let incoming = Incoming {
                        begun: *begun,
                        moving: *moving,
                        copy_start: Some(Bytes::new()),
                        ..Incoming::default()
                    };
                    self.begin(id, *owned, Task::Destination(Box::new(incoming)));
                }
                MoveStep::End { owned } if !self.has_ended(id) => self.end(id, *owned),
                MoveStep::Purge { budget } => self.purge(store, *budget as usize)?,
                _ if id == self.ownership.latest => stored = self.continue_move(store, moment, step)?,
                _ => {}
            }
        }
        self.ownership.stage(store, self.place());
        Ok(ApplyOutcome::Move(Box::new(self.move_state(id, moment.time, stored))))
    }

    /// Applies a step of the current move. Returns whether the step was an import and its page was stored.
    fn continue_move(&mut self, store: &mut Store, moment: Moment, step: &MoveStep) -> Result<bool, StorageError> {
        match step {
            MoveStep::Import { page, copy_start, after } => {
                return self.import(store, moment, page, copy_start.as_ref(), *after);
            }
            MoveStep::Seal { round, slots } => self.seal(moment, *round, *slots),
            MoveStep::Unseal { round } => self.enter_round(*round),
            MoveStep::Adopt { from, seal } => self.adopt(moment, *from, seal),
            MoveStep::Release { slots, to, adoption } => self.release_slots(*slots, *to, *adoption),
            // The primary has checked `Confirm` before it proposed the step. The other steps are repetitions.
            MoveStep::Confirm { .. }
            | MoveStep::Begin { .. }
            | MoveStep::Open { .. }
            | MoveStep::End { .. }
            | MoveStep::Purge { .. } => {}
        }
        Ok(false)
    }

    /// The state of move `id` in this group.
    pub(super) fn move_state(&self, id: MoveId, time: ReplicatedTime, stored: bool) -> MoveState {
        match &self.ownership.task {
            _ if id < self.ownership.latest => MoveState::Ended,
            Task::Purge(_) => MoveState::Purging,
            _ if id > self.ownership.latest => MoveState::NotBegun,
            Task::Idle => MoveState::Ended,
            Task::Source(outgoing) => MoveState::Source {
                begun: outgoing.begun.into(),
                is_swept: self.next_due_ms > self.time().0 && self.ownership.postponed_until <= self.time(),
                owned: self.ownership.owned.unwrap_or_default(),
                seal: outgoing.seal,
            },
            Task::Destination(incoming) => MoveState::Destination {
                begun: incoming.begun,
                time: ReplicatedTime(time.0.saturating_sub(incoming.shift_ms)),
                copy_start: incoming.copy_start.clone(),
                imported: incoming.imported,
                stored,
                adoption: incoming.adoption,
            },
        }
    }

    /// Begins a move. If the group has not finished an earlier move, it must purge first, because a copy assumes that
    /// the destination has no keys of the moving slots.
    fn begin(&mut self, id: MoveId, owned: SlotSet, task: Task) {
        self.annotate_reset(owned);
        let ownership = &mut self.ownership;
        ownership.owned = Some(owned);
        match ownership.task {
            Task::Idle => (ownership.latest, ownership.task) = (id, task),
            Task::Purge(_) => {}
            Task::Source(_) | Task::Destination(_) => ownership.task = Task::Purge(PurgeCursor::default()),
        }
    }

    /// Marks the entry if it corrects the owned slots to `owned`. That happens only if a forced start has lost steps.
    fn annotate_reset(&mut self, owned: SlotSet) {
        self.annotation.slots_reset = self.ownership.owned.is_some_and(|known| known != owned);
    }

    fn end(&mut self, id: MoveId, owned: SlotSet) {
        self.annotate_reset(owned);
        let ownership = &mut self.ownership;
        let has_adopted_all = matches!(&ownership.task, Task::Destination(incoming) if incoming.moving.is_empty());
        ownership.task = if has_adopted_all && ownership.owned == Some(owned) {
            Task::Idle
        } else {
            Task::Purge(PurgeCursor::default())
        };
        (ownership.latest, ownership.owned) = (id, Some(owned));
    }

    /// Ends the seal of an earlier round. A driver starts a round only after it has released all decided slots.
    fn enter_round(&mut self, round: u64) {
        if let Task::Source(outgoing) = &mut self.ownership.task
            && round > outgoing.round
        {
            (outgoing.round, outgoing.seal, outgoing.locked) = (round, None, SlotSet::EMPTY);
        }
    }

    fn seal(&mut self, moment: Moment, round: u64, slots: SlotSet) {
        self.enter_round(round);
        let is_locked = self.has_locks_in(&slots);
        let time = self.id_time(moment.time);
        let Task::Source(outgoing) = &mut self.ownership.task else {
            return;
        };
        if round != outgoing.round || outgoing.seal.is_some() || !slots.is_subset(&outgoing.moving) {
            return;
        }
        if is_locked {
            outgoing.locked = slots;
            outgoing.locked_until = ReplicatedTime(moment.time.0.saturating_add(NO_NEW_LOCKS_MS));
            return;
        }
        outgoing.locked = SlotSet::EMPTY;
        outgoing.seal = Some(Seal { round, slots, position: moment.position(), time, version: moment.version });
    }

    fn adopt(&mut self, moment: Moment, from: GroupId, seal: &Seal) {
        let (ownership, slots) = (&mut self.ownership, seal.slots);
        let Task::Destination(incoming) = &mut ownership.task else {
            return;
        };
        if (slots & incoming.moving).is_empty() && incoming.adoption.is_some() {
            return;
        }
        let position = moment.position();
        let first = *ownership.first_adoption.get_or_insert(position);
        incoming.adoption = Some(Adoption { position, first });
        incoming.moving = incoming.moving - slots;
        ownership.owned = ownership.owned.map(|owned| owned | slots);
        ownership.bases.raise_above(moment.index, seal.version, moment.time);
        ownership.adopted_time = ownership.adopted_time.max(seal.time);
        let sealed_at = seal.position;
        self.annotation.ownership = Some(Box::new(OwnershipChange::Adopted { slots, from, sealed_at }));
    }

    fn release_slots(&mut self, slots: SlotSet, to: GroupId, adoption: Adoption) {
        let Task::Source(outgoing) = &mut self.ownership.task else {
            return;
        };
        if (slots & outgoing.moving).is_empty() {
            return;
        }
        outgoing.moving = outgoing.moving - slots;
        outgoing.seal = outgoing.seal.filter(|seal| seal.slots != slots);
        let owned = self.ownership.owned.unwrap_or_default() - slots;
        self.ownership.owned = Some(owned);
        let was_last = owned.is_empty();
        self.annotation.ownership = Some(Box::new(OwnershipChange::Released { slots, to, adoption, was_last }));
    }
}
