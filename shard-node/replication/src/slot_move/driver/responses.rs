//! What a driver learns from the responses of the groups and the metadata store.
//!
//! These functions only update what the driver knows. The driver derives its next action afterwards.
//!
//! [`super`] explains the steps of a move, its seals and its rounds. A failure has one of three consequences:
//!
//! | failure | consequence |
//! | --- | --- |
//! | a request fails | the driver repeats it after a pause |
//! | a request fails while a batch is sealed, before its decision | the driver abandons the batch, and unseals it |
//! | a group contradicts its earlier reports | the group has lost progress, and the driver cancels the move |

use super::{BatchAdoption, Destination, Driver, SlotPause, Source};
use crate::slot_move::batch::Stage;
use crate::slot_move::burst::PulledPage;
use crate::slot_move::times::{Reading, TOLERANCE};
use fulcrum_types::{
    GroupId, Index, Mono, MoveAnswer, MoveAssignment, MovePage, MoveRequest, MoveState, MoveStep, Pull, ReplicatedTime,
    RequestError, Seal,
};
use std::time::Duration;

/// Pause after a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two attempts to seal locked slots.
const LOCK_PAUSE: Duration = Duration::from_millis(2);
/// How long the driver waits for the locks in a batch to be released.
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// Each attempt of a batch adds a cluster map to the history of the metadata store. A stuck move therefore pauses for
/// the time that it has waited, divided by this number.
const STUCK_PAUSE_DIVISOR: u32 = 30;
const STUCK_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Before a seal, the metadata store must have responded within this time. Slots that were sealed while the store is
/// down would be unavailable until it returns.
const STORE_SILENCE_MAX: Duration = Duration::from_secs(1);

impl Driver {
    /// Continues with the record that the metadata store holds after a change.
    pub(super) fn on_stored(&mut self, now: Mono, assignment: MoveAssignment) {
        self.store_answered_at = now;
        let is_unchanged = assignment.record.round <= self.assignment.record.round;
        // Without a pause, two drivers would take the move from each other forever.
        let is_contested = assignment.record.driver != self.id && !assignment.record.cancelled;
        if is_unchanged || is_contested {
            self.sleep = RETRY_PAUSE;
        }
        self.follow_assignment(assignment);
    }

    pub(super) fn retry_later(&mut self, reason: String) {
        self.progress.waiting = Some(reason);
        self.sleep = RETRY_PAUSE;
    }

    /// Gives up the current batch, so that the source serves its slots again. No other driver can decide a seal of this
    /// round, so this needs no metadata store.
    fn abandon_batch(&mut self, reason: String) {
        self.abandoned_round = Some(self.assignment.record.round);
        self.batch = None;
        self.burst.clear();
        self.progress.waiting = Some(reason);
    }

    /// Handles a group's response to a request that was `sent` at that time.
    pub(super) fn on_answer(
        &mut self,
        now: Mono,
        sent: Mono,
        group: GroupId,
        request: MoveRequest,
        result: Result<MoveAnswer, RequestError>,
    ) {
        let answer = match result {
            Ok(answer) => answer,
            Err(error) => return self.on_error(group, &error),
        };

        // Every answer tells how fast the group grows, and what its replicated time is.
        self.sample_growth(group, &request, answer.added);
        let reading = answer.time.map(|time| Reading { time, sent, received: now });
        if let Some(reading) = reading
            && group == self.assignment.record.to
        {
            self.note_destination_time(reading);
        }

        // The state in the answer shows the group's part in the move. Each page carries the difference between the two
        // groups' times.
        match (request, answer.state) {
            (MoveRequest::Pull { pull, .. }, MoveState::Page(page)) => {
                let shift_ms = match (reading, self.destination_time) {
                    (Some(source), Some(destination)) => source.shift_to(destination),
                    _ => 0,
                };
                self.on_page(pull, MovePage { shift_ms, ..page });
            }
            (MoveRequest::Step(step), MoveState::Source { begun, is_swept, owned, seal }) => {
                // A source that reports another start has lost its progress.
                if let (MoveStep::Seal { .. }, Some(batch)) = (&step, &mut self.batch) {
                    batch.is_swept = is_swept;
                }
                self.has_lost_progress |= self.source.is_some_and(|known| known.begun != begun);
                self.source = Some(Source { begun, owned });
                self.on_source(now, sent, &step, seal);
            }
            (MoveRequest::Step(step), state @ MoveState::Destination { .. }) => self.on_destination(now, &step, state),
            (request, state) => self.on_inactive(group, &request, &state),
        }
    }

    /// Records how much clients have added to a group, once per burst.
    fn sample_growth(&mut self, group: GroupId, request: &MoveRequest, added: u64) {
        let begins_burst = matches!(request, MoveRequest::Pull { .. }) && self.burst.is_empty();
        if begins_burst || matches!(request, MoveRequest::Step(MoveStep::Purge { .. })) {
            self.growth.observe(group, added);
        }
    }

    /// Watches for a jump of the destination's time, which may have expired imported values.
    fn note_destination_time(&mut self, reading: Reading) {
        let earlier = self.destination_time.replace(reading);
        self.has_time_jumped |= earlier.is_some_and(|earlier| reading.has_jumped_since(earlier));
    }

    /// Repeats a failed request later, or gives up the batch whose slots wait for it.
    fn on_error(&mut self, group: GroupId, error: &RequestError) {
        let reason = format!("a request to group {group} failed: {}", error.why());
        if matches!(error, RequestError::HistoryLost { .. }) {
            // A failover lost writes that the page may contain.
            self.burst.clear();
        }

        // Sealed slots are unavailable, so they must not wait for a retry.
        match self.batch.as_ref().map(|batch| batch.stage) {
            Some(Stage::Sealing { .. } | Stage::Sealed(_) | Stage::Closing(_)) => self.abandon_batch(reason),
            _ => self.retry_later(reason),
        }
    }

    /// Handles the response of a group in which the move is not active.
    fn on_inactive(&mut self, group: GroupId, request: &MoveRequest, state: &MoveState) {
        let is_purging = *state == MoveState::Purging;
        self.cleanup.set_purging(group, is_purging);

        match request {
            MoveRequest::Step(MoveStep::End { .. }) => self.cleanup.note_ended(group),
            MoveRequest::Step(MoveStep::Purge { .. }) => self.progress.waiting = None,
            MoveRequest::Step(MoveStep::Begin { .. } | MoveStep::Open { .. }) if is_purging => {}
            // The group has ended or lost the move. If the move is not over, it cannot continue.
            _ => self.has_lost_progress = true,
        }
    }

    /// Handles the source's response to a step. `seal` is the seal that the source holds afterwards.
    fn on_source(&mut self, now: Mono, sent: Mono, step: &MoveStep, seal: Option<Seal>) {
        match step {
            MoveStep::Confirm { .. } => self.burst.confirm(),
            MoveStep::Seal { round, slots } => match seal {
                Some(seal) if seal.round == *round && seal.slots == *slots => self.on_sealed(sent, seal),
                _ => self.on_seal_refused(now),
            },
            MoveStep::Unseal { round } => self.on_unseal(*round),
            MoveStep::Release { .. } => {
                // A release also ends the round of its seal.
                if let Some(adoption) = self.adoption {
                    self.source_round = self.source_round.max(adoption.round + 1);
                }
                self.batch_slots = self.settings.batch_slots;
                self.progress.waiting = None;
            }
            _ => {}
        }
    }

    /// Records that the source has entered `round`, and holds no earlier seal.
    fn on_unseal(&mut self, round: u64) {
        self.source_round = self.source_round.max(round);
        let Some(abandoned_round) = self.abandoned_round else { return };

        // After a failed attempt, let the slots serve before the next one.
        let stuck_pause = self.progress.waiting_for / STUCK_PAUSE_DIVISOR;
        if stuck_pause > LOCK_WAIT {
            self.sleep = stuck_pause.min(STUCK_PAUSE_MAX);
        } else if abandoned_round == self.assignment.record.round {
            self.sleep = LOCK_WAIT;
        }
    }

    /// Continues with the last pass, because the source has sealed the batch.
    fn on_sealed(&mut self, sent: Mono, seal: Seal) {
        let Some(batch) = &mut self.batch else { return };
        let since = match (self.slot_pause, batch.stage) {
            // Only a renewed seal interrupts a pass. Its pause has begun earlier.
            (Some(pause), _) if batch.is_within_pass() => pause.since,
            // The pause began with the seal in the cluster map.
            (_, Stage::Sealing { since }) if self.assignment.is_leaderless => since,
            _ => sent,
        };

        batch.stage = Stage::Sealed(seal);
        self.slot_pause = Some(SlotPause { round: seal.round, since });
    }

    /// Waits for the locks that prevent a seal. If they stay, tries again with half as many slots.
    fn on_seal_refused(&mut self, now: Mono) {
        let Some(batch) = &self.batch else { return };
        if let Stage::Sealing { since } = batch.stage
            && now.since(since) < LOCK_WAIT
        {
            self.sleep = LOCK_PAUSE;
            return;
        }

        self.batch_slots = batch.slots.len().div_ceil(2);
        self.abandon_batch("transactions hold locks in the moving slots; see `fulcrum txn list`".to_owned());
    }

    /// Adds a page that the source has read to the burst.
    fn on_page(&mut self, pull: Pull, page: MovePage) {
        // An imported page is never lost by a failover. An older page shows that the source has lost committed entries.
        self.has_lost_progress |= self.destination.as_ref().is_some_and(|known| page.read_at.index < known.imported);

        // Pages from before and after a failover do not fit together.
        let has_failed_over = self.source_epoch != page.read_at.epoch;
        self.source_epoch = page.read_at.epoch;
        let copy_start = match pull {
            Pull::Copy { .. } if has_failed_over && !self.burst.is_empty() => return self.burst.clear(),
            Pull::Copy { start } => Some(start),
            Pull::Changes { .. } if has_failed_over => return self.restart_catch_up(),
            Pull::Changes { .. } => None,
        };

        self.burst.push(PulledPage { page, copy_start });
        if !self.assignment.may_lose_writes {
            self.burst.confirm();
        }
    }

    /// Reads all changes again. After a forced start, the source reuses indexes and versions that the driver has
    /// passed.
    fn restart_catch_up(&mut self) {
        self.markers_after = Index::ZERO;
        if let Some(batch) = &mut self.batch {
            batch.restart_passes();
        }
    }

    /// Handles the destination's response to a step.
    fn on_destination(&mut self, now: Mono, step: &MoveStep, state: MoveState) {
        let MoveState::Destination { begun, time, copy_start, imported, stored, adoption } = state else {
            return;
        };

        // A report that contradicts earlier ones shows that a group has lost a part of the move.
        self.has_lost_progress |= self.source.is_some_and(|source| source.begun != begun);
        self.has_lost_progress |= self.destination.as_ref().is_some_and(|known| imported < known.imported);
        self.destination = Some(Destination { copy_start: copy_start.clone(), imported });

        // Only three steps tell the driver more.
        match step {
            MoveStep::Import { page, copy_start: page_start, .. } => {
                self.burst.finish(copy_start.as_ref(), &mut self.progress);
                if stored && page_start.is_none() {
                    self.on_imported(now, page, time);
                }
            }
            MoveStep::Seal { .. } => {
                if let Some(batch) = &mut self.batch
                    && let Stage::Closing(seal) = batch.stage
                {
                    batch.stage = Stage::Deciding(seal);
                }
            }
            MoveStep::Adopt { seal, .. } => {
                self.adoption = adoption.map(|adoption| BatchAdoption { round: seal.round, adoption });
                if let Some(pause) = self.slot_pause.take_if(|pause| pause.round == seal.round) {
                    self.ended_pauses.push(now.since(pause.since));
                }
            }
            _ => {}
        }
    }

    /// Handles a page of changes that the destination has stored at its replicated time `time`.
    fn on_imported(&mut self, now: Mono, page: &MovePage, time: ReplicatedTime) {
        self.progress.keys += u64::from(page.keys);
        self.progress.bytes += page.records.len() as u64;
        let Some(batch) = &mut self.batch else { return };
        let Some(pass) = batch.note_import(page) else { return };
        self.markers_after = pass.through;

        // The pass is complete, so the batch may enter its next stage.
        match batch.stage {
            Stage::CatchingUp if !pass.should_seal => {}
            Stage::CatchingUp if !batch.has_checked_store && now.since(self.store_answered_at) > STORE_SILENCE_MAX => {
                // Starting a new round tests the store. The source holds no seal, so it needs no `Unseal`.
                batch.has_checked_store = true;
                let round = self.assignment.record.round;
                self.abandoned_round = Some(round);
                self.source_round = round + 1;
            }
            Stage::CatchingUp => batch.stage = Stage::Sealing { since: now },
            Stage::Sealed(seal) if pass.through >= seal.position.index => self.on_caught_up(seal, time),
            _ => {}
        }
    }

    /// Decides the batch once no value that has expired at the source can reappear. Either the destination's time has
    /// reached the seal's, or the source has replaced these values by tombstones.
    fn on_caught_up(&mut self, seal: Seal, time: ReplicatedTime) {
        let Some(batch) = &mut self.batch else { return };
        let lag = Duration::from_millis(seal.time.0.saturating_sub(time.0));

        // A large lag would make expired values visible again at the destination.
        if lag > TOLERANCE && !batch.is_swept {
            let advice = if self.assignment.is_leaderless {
                "correct the clocks of their nodes"
            } else {
                "the source must first remove its expired values"
            };
            let lag = lag.as_millis();
            return self.abandon_batch(format!("the destination's time is {lag} ms behind the source's; {advice}"));
        }

        // A small lag passes while the slots stay sealed.
        if !lag.is_zero() && lag <= TOLERANCE {
            self.sleep = lag;
            return;
        }
        batch.stage = if self.assignment.is_leaderless { Stage::Closing(seal) } else { Stage::Deciding(seal) };
    }
}
