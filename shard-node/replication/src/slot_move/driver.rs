//! What a driver knows, and how it derives its next action from that.

use crate::slot_move::batch::{Batch, Stage};
use crate::slot_move::burst::{Burst, BurstStep, PulledPage};
use crate::slot_move::contract::{Effect, Input, Phase, Progress};
use crate::slot_move::growth::Growth;
use crate::slot_move::times::Reading;
use bytes::Bytes;
use fulcrum_types::{
    Adoption, Epoch, GroupId, Index, LogPosition, Mono, MoveAssignment, MoveChange, MoveOperation, MoveRequest,
    MoveStep, Pull, Seal, Slot, SlotSet,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// Settings of a driver. They affect only speed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum number of slots that are sealed together.
    pub batch_slots: usize,
    /// Approximate maximum size of the pages in flight, in bytes. Only long passes and very fast inserts exceed it.
    pub burst_bytes: u32,
    /// The copy and the purge divide `burst_bytes` into this many pages. At least 1.
    pub burst_pages: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self { batch_slots: 16, burst_bytes: 4 << 20, burst_pages: 64 }
    }
}

/// The source's last report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) begun: LogPosition,
    pub(crate) owned: SlotSet,
}

/// The destination's last report.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    pub(crate) copy_start: Option<Bytes>,
    pub(crate) imported: Index,
}

/// Drives one slot move. See the documentation of the crate.
#[derive(Debug)]
pub struct Driver {
    pub(crate) id: u64,
    pub(crate) settings: Settings,
    pub(crate) assignment: MoveAssignment,
    /// The newest assignment from [`Driver::observe`]. It takes effect after the pending result.
    observed: Option<MoveAssignment>,
    /// The effect whose result is pending, and when it was returned.
    pub(crate) pending: Option<(Effect, Mono)>,
    /// A pause before the next action.
    pub(crate) rest: Duration,
    /// When the metadata store last responded.
    pub(crate) store_answered: Mono,

    pub(crate) source: Option<Source>,
    pub(crate) destination: Option<Destination>,
    /// The source holds no seal of an earlier round, and accepts none.
    pub(crate) source_round: u64,
    /// A round that this driver has given up. It must start a new round before it seals again.
    pub(crate) spent_round: Option<u64>,
    /// The round of a decided seal, and where the destination adopted its slots.
    pub(crate) adoption: Option<(u64, Adoption)>,
    /// Whether a group has lost a part of this move, for example by a forced start.
    pub(crate) is_broken: bool,
    /// The last reading of the destination's replicated time.
    pub(crate) destination_time: Option<Reading>,
    /// Whether that time has jumped. The imported values may then have expired early, so the move must start again.
    pub(crate) has_time_jumped: bool,
    /// The groups that have applied `End`.
    pub(crate) ended: BTreeSet<GroupId>,
    /// The groups that must delete keys before the move can continue.
    pub(crate) purging: BTreeSet<GroupId>,
    /// Number of steps of the current purge.
    pub(crate) purge_steps: u32,

    pub(crate) burst: Burst,
    /// The source's epoch at the last page.
    pub(crate) epoch: Epoch,
    pub(crate) batch: Option<Batch>,
    /// The next batch starts at this slot. It advances, so that a locked slot does not delay the others.
    next_slot: Slot,
    /// Size of the next batch. It is halved when locks prevent a seal.
    pub(crate) batch_slots: usize,
    /// The destination has all retry outcomes and transaction markers up to this index of the source.
    pub(crate) markers_after: Index,

    pub(crate) growth: Growth,
    /// The round of the last seal, and when the driver sent the request that made it.
    pub(crate) sealed_since: Option<(u64, Mono)>,
    pub(crate) pauses: Vec<Duration>,
    pub(crate) progress: Progress,
    /// When the driver returned the first effect that has failed since the last progress.
    waiting_since: Option<Mono>,
}

impl Driver {
    /// Creates a driver. `id` must be random and not 0.
    #[must_use]
    pub fn new(id: u64, assignment: MoveAssignment, settings: Settings) -> Self {
        Self {
            id,
            settings,
            assignment,
            observed: None,
            pending: None,
            rest: Duration::ZERO,
            store_answered: Mono::default(),
            source: None,
            destination: None,
            source_round: 0,
            spent_round: None,
            adoption: None,
            is_broken: false,
            destination_time: None,
            has_time_jumped: false,
            ended: BTreeSet::new(),
            purging: BTreeSet::new(),
            purge_steps: 0,
            burst: Burst::default(),
            epoch: Epoch::ZERO,
            batch: None,
            next_slot: Slot(0),
            batch_slots: settings.batch_slots,
            markers_after: Index::ZERO,
            growth: Growth::default(),
            sealed_since: None,
            pauses: Vec::new(),
            progress: Progress::default(),
            waiting_since: None,
        }
    }

    /// Tells the driver about a newer cluster map. The driver ignores other moves and older rounds.
    pub fn observe(&mut self, assignment: &MoveAssignment) {
        let known = &self.observed.as_ref().unwrap_or(&self.assignment).record;
        if assignment.record.id == known.id && assignment.record.round > known.round {
            self.observed = Some(assignment.clone());
        }
    }

    /// The progress of this driver.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns for how long each batch was unavailable, for the batches that moved since the last call.
    pub fn take_pauses(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.pauses)
    }

    /// Handles the result of the previous effect, and returns the next effect.
    pub fn step(&mut self, now: Mono, input: Input) -> Effect {
        let began = self.pending.as_ref().map_or(now, |(_, began)| *began);
        match (self.pending.take(), input) {
            (_, Input::Stored(None)) => return Effect::Done,
            (_, Input::Stored(Some(assignment))) => self.on_stored(now, assignment),
            (_, Input::StoreFailed) => self.retry_later("the metadata store does not respond".to_owned()),
            (Some((Effect::Call { to, operation }, sent)), Input::Answered(result)) => {
                self.on_answer(now, sent, to, operation.request, result);
            }
            (_, Input::Wake | Input::Answered(_)) => {}
        }
        if let Some(observed) = self.observed.take() {
            self.follow(observed);
        }
        let effect = match std::mem::take(&mut self.rest) {
            Duration::ZERO => self.next_action(now),
            rest => Effect::Sleep(rest),
        };
        self.waiting_since = (self.progress.waiting.as_ref()).map(|_| self.waiting_since.unwrap_or(began));
        self.progress.waiting_for = now.since(self.waiting_since.unwrap_or(now));
        self.pending = Some((effect.clone(), now));
        effect
    }

    /// Continues with a newer record. A seal of an earlier round was either decided or can no longer be decided.
    pub(crate) fn follow(&mut self, newer: MoveAssignment) {
        if newer.record.round <= self.assignment.record.round {
            return;
        }
        let remaining = newer.record.remaining;
        let is_over = |batch: &mut Batch| batch.stage != Stage::CatchingUp || !batch.slots.is_subset(&remaining);
        let is_sealed = |batch: &Batch| batch.is_sealed_by(&newer.record, self.id);
        if !self.batch.as_ref().is_some_and(is_sealed) && self.batch.take_if(is_over).is_some() {
            self.burst.clear();
        }
        self.assignment = newer;
    }

    /// Chooses the next action. Actions that end a pause of slots come first.
    fn next_action(&mut self, now: Mono) -> Effect {
        let record = &self.assignment.record;
        let (from, round) = (record.from, record.round);
        let is_over = record.cancelled || record.remaining.is_empty();
        if self.is_broken && !is_over {
            return self.store(MoveChange::Cancel);
        }
        if let Some(effect) = self.end_pause_without_source() {
            return effect;
        }
        if let Some(effect) = self.settle().filter(|_| !self.is_broken) {
            return effect;
        }
        if let Some(effect) = self.clean(is_over) {
            return effect;
        }
        if self.has_time_jumped {
            return self.store(MoveChange::Cancel);
        }
        if self.opens_before_claim() {
            return self.transfer(now);
        }
        let is_spent = self.spent_round == Some(round);
        if is_spent && self.source_round <= round {
            return self.call(from, MoveStep::Unseal { round: round + 1 });
        }
        if is_spent || self.assignment.record.driver != self.id {
            return self.store(MoveChange::Claim { driver: self.id });
        }
        if self.source_round < round {
            return self.call(from, MoveStep::Unseal { round });
        }
        self.transfer(now)
    }

    /// Begins the move at the source, and completes a decided batch.
    fn settle(&self) -> Option<Effect> {
        let record = &self.assignment.record;
        let (from, to) = (record.from, record.to);
        if self.ended.contains(&from) || self.purging.contains(&from) {
            return None;
        }
        let Some(source) = self.source else {
            let (owned, moving) = (self.assignment.source_slots, record.remaining);
            return Some(self.call(from, MoveStep::Begin { owned, moving }));
        };
        let seal = record.decided.filter(|seal| !(seal.slots & source.owned).is_empty())?;
        let slots = seal.slots;
        Some(match self.adoption.filter(|(round, _)| *round == seal.round) {
            Some((_, adoption)) => self.call(from, MoveStep::Release { slots, to, adoption }),
            None => self.call(to, MoveStep::Adopt { from, seal }),
        })
    }

    /// Ends the move in both groups if it is over, and deletes the keys that a group does not own.
    fn clean(&mut self, is_over: bool) -> Option<Effect> {
        let MoveAssignment { record, source_slots, destination_slots, .. } = &self.assignment;
        if is_over {
            self.progress.phase = Phase::Cleaning;
            let groups = [(record.from, *source_slots), (record.to, *destination_slots)];
            if let Some((group, owned)) = groups.into_iter().find(|(group, _)| !self.ended.contains(group)) {
                return Some(self.call(group, MoveStep::End { owned }));
            }
        }
        if let Some(group) = self.purging.first() {
            // The driver awaits the first step, which ends a small purge, and then the last step of each burst.
            let is_awaited = self.purge_steps.is_multiple_of(self.settings.burst_pages);
            self.purge_steps = self.purge_steps.wrapping_add(1);
            let step = MoveStep::Purge { budget: self.page_budget() };
            return Some(if is_awaited { self.call(*group, step) } else { self.send(*group, step) });
        }
        is_over.then(|| self.store(MoveChange::Finish))
    }

    /// Takes the next step of the copy or of the current batch.
    fn transfer(&mut self, now: Mono) -> Effect {
        let (from, to) = (self.assignment.record.from, self.assignment.record.to);
        let Some(destination) = self.destination.clone() else {
            let (owned, moving) = (self.assignment.destination_slots, self.assignment.record.remaining);
            let begun = self.source.map(|source| source.begun).unwrap_or_default();
            return self.call(to, MoveStep::Open { owned, moving, begun });
        };
        let after = destination.imported;
        let import = |PulledPage { page, copy_start }| MoveStep::Import { page, copy_start, after };
        match self.burst.next_step(&self.settings).or(destination.copy_start.map(BurstStep::Pull)) {
            Some(BurstStep::Pull(start)) => {
                self.progress.phase = Phase::Copying;
                self.pull(Pull::Copy { start }, self.page_budget())
            }
            Some(BurstStep::Confirm(read_at)) => self.call(from, MoveStep::Confirm { read_at }),
            Some(BurstStep::Send(page)) => self.send(to, import(page)),
            Some(BurstStep::Finish(page)) => self.call(to, import(page)),
            None => self.advance_batch(now),
        }
    }

    /// The cost that a page of the copy or the purge may have.
    fn page_budget(&self) -> u32 {
        self.growth.budget(self.settings.burst_bytes) / self.settings.burst_pages
    }

    fn advance_batch(&mut self, now: Mono) -> Effect {
        self.progress.phase = Phase::Switching;
        let mut batch = self.batch.take().unwrap_or_else(|| self.next_batch());
        batch.renew_seal(now);
        let most = self.settings.burst_bytes;
        let (from, round, slots) = (self.assignment.record.from, self.assignment.record.round, batch.slots);
        let changes = Pull::Changes {
            slots,
            keys_after: batch.keys_after,
            keys_through: batch.keys_through(),
            markers_after: self.markers_after,
            resume: batch.pass.resume.clone(),
        };
        let effect = match batch.stage {
            Stage::CatchingUp => self.pull(changes, batch.budget(most / self.settings.burst_pages, most)),
            Stage::Sealing { .. } if self.must_seal_in_map(&batch) => {
                batch.sealed_in_map = Some(now);
                self.store(MoveChange::Seal(Box::new(slots)))
            }
            Stage::Sealing { .. } => self.call(from, MoveStep::Seal { round, slots }),
            Stage::Sealed(_) => self.pull(changes, batch.budget(most, most)),
            Stage::Closing(_) => self.call(self.assignment.record.to, MoveStep::Seal { round, slots }),
            Stage::Deciding(seal) => self.decide(seal),
        };
        self.batch = Some(batch);
        effect
    }

    fn next_batch(&mut self) -> Batch {
        let (remaining, start) = (self.assignment.record.remaining, self.next_slot);
        let later = remaining.iter().filter(|slot| *slot >= start);
        let rotated = later.chain(remaining.iter().filter(|slot| *slot < start));
        let chosen: Vec<Slot> = rotated.take(self.batch_slots.max(1)).collect();
        self.next_slot = chosen.last().map_or(start, |last| Slot(last.0 + 1));
        Batch::new(chosen.into_iter().collect())
    }

    fn decide(&self, seal: Seal) -> Effect {
        self.store(MoveChange::Decide(Box::new(seal)))
    }

    pub(crate) fn store(&self, change: MoveChange) -> Effect {
        let round = self.assignment.record.round;
        Effect::Store { round, change }
    }

    pub(crate) fn call(&self, to: GroupId, step: MoveStep) -> Effect {
        self.request(to, MoveRequest::Step(step))
    }

    fn send(&self, to: GroupId, step: MoveStep) -> Effect {
        let operation = MoveOperation { id: self.assignment.record.id, request: MoveRequest::Step(step) };
        Effect::Send { to, operation }
    }

    fn pull(&self, pull: Pull, budget: u32) -> Effect {
        self.request(self.assignment.record.from, MoveRequest::Pull { pull, budget })
    }

    fn request(&self, to: GroupId, request: MoveRequest) -> Effect {
        let id = self.assignment.record.id;
        let operation = MoveOperation { id, request };
        Effect::Call { to, operation }
    }
}
