//! What a driver knows, and how it derives its next action from that.
//!
//! A move takes slots from a *source* group to a *destination* group:
//!
//! 1. `Begin` and `Open` prepare the two groups.
//! 2. The driver copies all keys of the moving slots, in [bursts](Burst) of pages. The source keeps serving them.
//! 3. The slots change their owner in [batches](Batch). The driver copies the recent changes of a batch, *seals* it so
//!    that the source stops serving it, and copies the last changes.
//! 4. The metadata store *decides* the batch. The destination then *adopts* it, and the source *releases* it.
//! 5. After the last batch, both groups `End` the move, and *purge* the keys that they do not own.
//!
//! The move's record in the metadata store has a *round*, which fences competing drivers. A seal can be decided only in
//! its own round. A driver *claims* the move to get a round of its own.
//!
//! [`responses`] updates the driver's knowledge. [`leaderless`] adds the steps for groups without a log.

mod leaderless;
mod responses;

use crate::slot_move::batch::{Batch, Stage};
use crate::slot_move::burst::{Burst, BurstStep, PulledPage};
use crate::slot_move::cleanup::{Cleanup, PurgeStep};
use crate::slot_move::contract::{Effect, Input, Phase, Progress};
use crate::slot_move::growth::Growth;
use crate::slot_move::times::Reading;
use bytes::Bytes;
use fulcrum_types::{
    Adoption, Epoch, GroupId, Index, Mono, MoveAssignment, MoveChange, MoveOperation, MoveRequest, MoveStartId,
    MoveStep, Pull, Slot, SlotMove, SlotSet,
};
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
struct Source {
    /// Changes if the source has lost its progress.
    begun: MoveStartId,
    owned: SlotSet,
}

/// The destination's last report.
#[derive(Clone, Debug)]
struct Destination {
    /// Where the next page of the copy begins. `None` once the copy is complete.
    copy_start: Option<Bytes>,
    /// The source's index at the newest imported page.
    imported: Index,
}

/// An effect whose result has not arrived.
#[derive(Debug)]
struct PendingEffect {
    effect: Effect,
    since: Mono,
}

/// Where the destination has adopted the slots that were sealed in a round.
#[derive(Clone, Copy, Debug)]
struct BatchAdoption {
    round: u64,
    adoption: Adoption,
}

/// Since when the slots that were sealed in a round have been unavailable.
#[derive(Clone, Copy, Debug)]
struct SlotPause {
    round: u64,
    since: Mono,
}

/// Drives one slot move. See [the module](crate::slot_move).
#[derive(Debug)]
pub struct Driver {
    id: u64,
    settings: Settings,
    assignment: MoveAssignment,
    /// The newest assignment from [`Driver::observe`]. It takes effect after the pending result.
    observed_assignment: Option<MoveAssignment>,
    pending: Option<PendingEffect>,
    /// A pause before the next action.
    sleep: Duration,
    /// When the metadata store last responded.
    store_answered_at: Mono,

    source: Option<Source>,
    destination: Option<Destination>,
    /// The source holds no seal of an earlier round, and accepts none.
    source_round: u64,
    /// A round that this driver has given up. It must start a new round before it seals again.
    abandoned_round: Option<u64>,
    /// The adoption of the last decided batch.
    adoption: Option<BatchAdoption>,
    /// Whether a group has lost a part of this move, for example by a forced start.
    has_lost_progress: bool,
    /// The last reading of the destination's replicated time.
    destination_time: Option<Reading>,
    /// Whether that time has jumped. The imported values may then have expired early, so the move must start again.
    has_time_jumped: bool,
    cleanup: Cleanup,

    burst: Burst,
    /// The source's epoch at the last page.
    source_epoch: Epoch,
    batch: Option<Batch>,
    /// The next batch starts at this slot. It advances, so that a locked slot does not delay the others.
    next_slot: Slot,
    /// Size of the next batch. It is halved when locks prevent a seal.
    batch_slots: usize,
    /// The destination has all retry outcomes and transaction markers up to this index of the source.
    markers_after: Index,

    growth: Growth,
    /// The pause that the last seal has begun.
    slot_pause: Option<SlotPause>,
    /// The lengths of the pauses that have ended since [`Driver::take_pauses`].
    ended_pauses: Vec<Duration>,
    progress: Progress,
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
            observed_assignment: None,
            pending: None,
            sleep: Duration::ZERO,
            store_answered_at: Mono::default(),

            // A driver starts without knowledge. It learns the progress of earlier drivers from both groups.
            source: None,
            destination: None,
            source_round: 0,
            abandoned_round: None,
            adoption: None,
            has_lost_progress: false,
            destination_time: None,
            has_time_jumped: false,
            cleanup: Cleanup::default(),

            burst: Burst::default(),
            source_epoch: Epoch::ZERO,
            batch: None,
            next_slot: Slot(0),
            batch_slots: settings.batch_slots,
            markers_after: Index::ZERO,

            growth: Growth::default(),
            slot_pause: None,
            ended_pauses: Vec::new(),
            progress: Progress::default(),
            waiting_since: None,
        }
    }

    /// Tells the driver about a newer cluster map. The driver ignores other moves and older rounds.
    pub fn observe(&mut self, assignment: &MoveAssignment) {
        let known = &self.observed_assignment.as_ref().unwrap_or(&self.assignment).record;
        if assignment.record.id == known.id && assignment.record.round > known.round {
            self.observed_assignment = Some(assignment.clone());
        }
    }

    /// The progress of this driver.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns for how long each batch was unavailable, for the batches that moved since the last call.
    pub fn take_pauses(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.ended_pauses)
    }

    /// Handles the result of the previous effect, and returns the next effect.
    pub fn step(&mut self, now: Mono, input: Input) -> Effect {
        let pending = self.pending.take();
        let began = pending.as_ref().map_or(now, |pending| pending.since);

        // Update the driver's knowledge with the result, and then with the newest cluster map.
        match input {
            Input::Wake => {}
            Input::Stored(None) => return Effect::Done,
            Input::Stored(Some(assignment)) => self.on_stored(now, assignment),
            Input::StoreFailed => self.retry_later("the metadata store does not respond".to_owned()),
            Input::Answered(result) => {
                if let Some(PendingEffect { effect: Effect::Call { to, operation }, since }) = pending {
                    self.on_answer(now, since, to, operation.request, result);
                }
            }
        }
        if let Some(observed_assignment) = self.observed_assignment.take() {
            self.follow_assignment(observed_assignment);
        }

        // A requested pause comes before the next action.
        let sleep = std::mem::take(&mut self.sleep);
        let effect = if sleep.is_zero() { self.next_action(now) } else { Effect::Sleep(sleep) };
        self.pending = Some(PendingEffect { effect: effect.clone(), since: now });

        self.update_waiting_time(now, began);
        self.assert_invariants();
        effect
    }

    /// Measures for how long the move has made no progress. `began` is the start of the last effect.
    fn update_waiting_time(&mut self, now: Mono, began: Mono) {
        if self.progress.waiting.is_some() {
            let since = *self.waiting_since.get_or_insert(began);
            self.progress.waiting_for = now.since(since);
        } else {
            self.waiting_since = None;
            self.progress.waiting_for = Duration::ZERO;
        }
    }

    /// Panics if the driver contradicts itself. This takes constant time, and no response can cause it.
    fn assert_invariants(&self) {
        self.burst.assert_invariants(&self.settings);
        if let Some(batch) = &self.batch {
            let allowed = 1..=self.settings.batch_slots.max(1);
            assert!(allowed.contains(&batch.slots.len()), "a batch of a slot move is empty or exceeds `batch_slots`");
        }
    }

    /// Continues with a newer record. A seal of an earlier round was either decided or can no longer be decided.
    fn follow_assignment(&mut self, newer: MoveAssignment) {
        if newer.record.round <= self.assignment.record.round {
            return;
        }

        // The batch survives if it still catches up on slots that remain, or if the record holds this driver's seal.
        if let Some(batch) = &self.batch {
            let may_catch_up = batch.stage == Stage::CatchingUp && batch.slots.is_subset(&newer.record.remaining);
            if !may_catch_up && !batch.is_sealed_by(&newer.record, self.id) {
                self.batch = None;
                self.burst.clear();
            }
        }
        self.assignment = newer;
    }

    /// Chooses the next action. Actions that end a pause of slots come first.
    fn next_action(&mut self, now: Mono) -> Effect {
        let record = &self.assignment.record;
        let is_over = record.cancelled || record.remaining.is_empty();
        if self.has_lost_progress && !is_over {
            return self.change_record(MoveChange::Cancel);
        }

        // Finish what this driver or an earlier one has begun.
        if let Some(effect) = self.claim_to_end_foreign_seal() {
            return effect;
        }
        if !self.has_lost_progress
            && let Some(effect) = self.begin_or_complete_batch()
        {
            return effect;
        }
        if let Some(effect) = self.end_and_purge(is_over) {
            return effect;
        }

        // Otherwise continue the transfer. It usually needs a round of this driver.
        if self.has_time_jumped {
            return self.change_record(MoveChange::Cancel);
        }
        if self.opens_before_claim() {
            return self.transfer(now);
        }

        if let Some(effect) = self.acquire_round() {
            return effect;
        }
        self.transfer(now)
    }

    /// A seal needs an unused round that belongs to this driver, and that the source knows. Returns the next step
    /// towards such a round, or `None` if the driver has one.
    fn acquire_round(&self) -> Option<Effect> {
        let SlotMove { from, round, driver, .. } = self.assignment.record;

        // An abandoned round is unsealed at the source first, and then replaced by a claim.
        let is_abandoned = self.abandoned_round == Some(round);
        if is_abandoned && self.source_round <= round {
            return Some(self.call(from, MoveStep::Unseal { round: round + 1 }));
        }
        if is_abandoned || driver != self.id {
            return Some(self.change_record(MoveChange::Claim { driver: self.id }));
        }

        // The source must know the round before it accepts a seal.
        if self.source_round < round {
            return Some(self.call(from, MoveStep::Unseal { round }));
        }
        None
    }

    /// Begins the move at the source, and completes a decided batch.
    fn begin_or_complete_batch(&self) -> Option<Effect> {
        let record = &self.assignment.record;
        let from = record.from;
        let to = record.to;
        if self.cleanup.has_ended(from) || self.cleanup.is_purging(from) {
            return None;
        }
        let Some(source) = self.source else {
            let owned = self.assignment.source_slots;
            let moving = record.remaining;
            return Some(self.call(from, MoveStep::Begin { owned, moving }));
        };

        let seal = record.decided?;
        let is_released = (seal.slots & source.owned).is_empty();
        if is_released {
            return None;
        }

        // The source releases the slots only after the destination has adopted them.
        match self.adoption {
            Some(BatchAdoption { round, adoption }) if round == seal.round => {
                Some(self.call(from, MoveStep::Release { slots: seal.slots, to, adoption }))
            }
            _ => Some(self.call(to, MoveStep::Adopt { from, seal })),
        }
    }

    /// Ends the move in both groups if it is over, and deletes the keys that a group does not own.
    fn end_and_purge(&mut self, is_over: bool) -> Option<Effect> {
        let MoveAssignment { record, source_slots, destination_slots, .. } = &self.assignment;
        if is_over {
            self.progress.phase = Phase::Cleaning;
            let groups = [(record.from, *source_slots), (record.to, *destination_slots)];
            if let Some((group, owned)) = groups.into_iter().find(|(group, _)| !self.cleanup.has_ended(*group)) {
                return Some(self.call(group, MoveStep::End { owned }));
            }
        }

        if let Some(PurgeStep { group, is_awaited }) = self.cleanup.next_purge_step(self.settings.burst_pages) {
            let step = MoveStep::Purge { budget: self.page_budget() };
            return Some(if is_awaited { self.call(group, step) } else { self.send(group, step) });
        }
        if is_over { Some(self.change_record(MoveChange::Finish)) } else { None }
    }

    /// Takes the next step of the copy or of the current batch.
    fn transfer(&mut self, now: Mono) -> Effect {
        let from = self.assignment.record.from;
        let to = self.assignment.record.to;

        // The destination reports its progress when the driver opens it.
        let Some(destination) = self.destination.clone() else {
            let owned = self.assignment.destination_slots;
            let moving = self.assignment.record.remaining;
            let begun = self.source.map(|source| source.begun).unwrap_or_default();
            return self.call(to, MoveStep::Open { owned, moving, begun });
        };

        let after = destination.imported;
        let import = |PulledPage { page, copy_start }| MoveStep::Import { page, copy_start, after };

        // A new burst continues the copy where the destination needs it.
        let step = if self.burst.is_empty() {
            destination.copy_start.map(BurstStep::Pull)
        } else {
            self.burst.next_step(&self.settings)
        };
        match step {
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

    /// Takes the next step of the current batch, or begins the next batch.
    fn advance_batch(&mut self, now: Mono) -> Effect {
        self.progress.phase = Phase::Switching;
        let mut batch = match self.batch.take() {
            Some(batch) => batch,
            None => self.next_batch(),
        };
        batch.reseal_if_old(now);

        let burst_bytes = self.settings.burst_bytes;
        let SlotMove { from, to, round, .. } = self.assignment.record;
        let slots = batch.slots;
        let changes = batch.next_pull(self.markers_after);

        // Each stage has one action. A pass starts with small pages, except after the seal, when clients wait.
        let effect = match batch.stage {
            Stage::CatchingUp => {
                self.pull(changes, batch.page_budget(burst_bytes / self.settings.burst_pages, burst_bytes))
            }
            Stage::Sealing { .. } if self.must_seal_in_map(&batch) => {
                batch.sealed_in_map_at = Some(now);
                self.change_record(MoveChange::Seal(Box::new(slots)))
            }
            Stage::Sealing { .. } => self.call(from, MoveStep::Seal { round, slots }),
            Stage::Sealed(_) => self.pull(changes, batch.page_budget(burst_bytes, burst_bytes)),
            Stage::Closing(_) => self.call(to, MoveStep::Seal { round, slots }),
            Stage::Deciding(seal) => self.change_record(MoveChange::Decide(Box::new(seal))),
        };
        self.batch = Some(batch);
        effect
    }

    /// Chooses the next remaining slots, wrapping around after the last one.
    fn next_batch(&mut self) -> Batch {
        let remaining = self.assignment.record.remaining;
        let start = self.next_slot;
        let later = remaining.iter().filter(|slot| *slot >= start);
        let rotated = later.chain(remaining.iter().filter(|slot| *slot < start));
        let chosen: Vec<Slot> = rotated.take(self.batch_slots.max(1)).collect();

        if let Some(last) = chosen.last() {
            self.next_slot = Slot(last.0 + 1);
        }
        Batch::new(chosen.into_iter().collect())
    }

    fn change_record(&self, change: MoveChange) -> Effect {
        let round = self.assignment.record.round;
        Effect::Store { round, change }
    }

    /// A step whose response the driver awaits.
    fn call(&self, to: GroupId, step: MoveStep) -> Effect {
        self.request(to, MoveRequest::Step(step))
    }

    /// A step whose response the driver does not await.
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
