//! What a driver learns from the responses of the groups and the metadata store.

use crate::slot_move::batch::{Pass, Stage};
use crate::slot_move::burst::PulledPage;
use crate::slot_move::driver::{Destination, Driver, Source};
use crate::slot_move::times::{Reading, TOLERANCE};
use fulcrum_types::{
    GroupId, Index, Mono, MoveAnswer, MoveAssignment, MovePage, MoveRequest, MoveState, MoveStep, Pull, ReplicatedTime,
    RequestError, Seal, Version,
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
    pub(crate) fn on_stored(&mut self, now: Mono, assignment: MoveAssignment) {
        self.store_answered = now;
        let is_unchanged = assignment.record.round <= self.assignment.record.round;
        // Without a pause, two drivers would take the move from each other forever.
        let is_contested = assignment.record.driver != self.id && !assignment.record.cancelled;
        if is_unchanged || is_contested {
            self.rest = RETRY_PAUSE;
        }
        self.follow(assignment);
    }

    pub(crate) fn retry_later(&mut self, reason: String) {
        self.progress.waiting = Some(reason);
        self.rest = RETRY_PAUSE;
    }

    /// Gives up the current batch, so that the source serves its slots again. No other driver can decide a seal of this
    /// round, so this needs no metadata store.
    fn abandon_batch(&mut self, reason: String) {
        self.spent_round = Some(self.assignment.record.round);
        self.batch = None;
        self.burst.clear();
        self.progress.waiting = Some(reason);
    }

    pub(crate) fn on_answer(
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
        let begins_burst = matches!(request, MoveRequest::Pull { .. }) && self.burst.is_empty();
        if begins_burst || matches!(request, MoveRequest::Step(MoveStep::Purge { .. })) {
            self.growth.observe(group, answer.added);
        }
        let reading = answer.time.map(|time| Reading { time, sent, received: now });
        if let Some(reading) = reading.filter(|_| group == self.assignment.record.to) {
            let earlier = self.destination_time.replace(reading);
            self.has_time_jumped |= earlier.is_some_and(|earlier| reading.has_jumped_since(earlier));
        }
        match (request, answer.state) {
            (MoveRequest::Pull { pull, .. }, MoveState::Page(page)) => {
                let times = reading.zip(self.destination_time);
                let shift_ms = times.map_or(0, |(source, destination)| source.shift_to(destination));
                self.on_page(pull, MovePage { shift_ms, ..page });
            }
            (MoveRequest::Step(step), MoveState::Source { begun, is_swept, owned, seal }) => {
                if let (MoveStep::Seal { .. }, Some(batch)) = (&step, &mut self.batch) {
                    batch.is_swept = is_swept;
                }
                self.is_broken |= self.source.is_some_and(|known| known.begun != begun);
                self.source = Some(Source { begun, owned });
                self.on_source(now, sent, &step, seal);
            }
            (MoveRequest::Step(step), state @ MoveState::Destination { .. }) => self.on_destination(now, &step, state),
            (request, state) => self.on_inactive(group, &request, &state),
        }
    }

    fn on_error(&mut self, group: GroupId, error: &RequestError) {
        let reason = format!("a request to group {group} failed: {}", error.why());
        if matches!(error, RequestError::HistoryLost { .. }) {
            // A failover lost writes that the page may contain.
            self.burst.clear();
        }
        match self.batch.as_ref().map(|batch| batch.stage) {
            Some(Stage::Sealing { .. } | Stage::Sealed(_) | Stage::Closing(_)) => self.abandon_batch(reason),
            _ => self.retry_later(reason),
        }
    }

    /// Handles the response of a group in which the move is not active.
    fn on_inactive(&mut self, group: GroupId, request: &MoveRequest, state: &MoveState) {
        let is_purging = *state == MoveState::Purging;
        if is_purging {
            self.purging.insert(group)
        } else {
            self.purge_steps = 0;
            self.purging.remove(&group)
        };
        match request {
            MoveRequest::Step(MoveStep::End { .. }) => {
                self.ended.insert(group);
            }
            MoveRequest::Step(MoveStep::Purge { .. }) => self.progress.waiting = None,
            MoveRequest::Step(MoveStep::Begin { .. } | MoveStep::Open { .. }) if is_purging => {}
            // The group has ended or lost the move. If the move is not over, it cannot continue.
            _ => self.is_broken = true,
        }
    }

    fn on_source(&mut self, now: Mono, sent: Mono, step: &MoveStep, seal: Option<Seal>) {
        match step {
            MoveStep::Confirm { .. } => self.burst.confirm(),
            MoveStep::Seal { round, slots } => {
                let own = seal.filter(|seal| (seal.round, seal.slots) == (*round, *slots));
                self.on_seal(now, sent, own);
            }
            MoveStep::Unseal { round } => {
                self.source_round = self.source_round.max(*round);
                if self.spent_round == Some(self.assignment.record.round) {
                    // Let the slots serve for a while before the next attempt.
                    self.rest = LOCK_WAIT;
                }
                let pause = self.progress.waiting_for / STUCK_PAUSE_DIVISOR;
                if self.spent_round.is_some() && pause > LOCK_WAIT {
                    self.rest = pause.min(STUCK_PAUSE_MAX);
                }
            }
            MoveStep::Release { .. } => {
                let released = self.adoption.map_or(0, |(round, _)| round + 1);
                self.source_round = self.source_round.max(released);
                self.batch_slots = self.settings.batch_slots;
                self.progress.waiting = None;
            }
            _ => {}
        }
    }

    fn on_seal(&mut self, now: Mono, sent: Mono, seal: Option<Seal>) {
        let Some(batch) = &mut self.batch else { return };
        let sent = match batch.stage {
            // The pause began with the seal in the cluster map.
            Stage::Sealing { since } if self.assignment.is_leaderless => since,
            _ => sent,
        };
        match (seal, batch.stage) {
            (Some(seal), _) => {
                batch.stage = Stage::Sealed(seal);
                // Only a renewed seal interrupts a pass.
                let renewed = self.sealed_since.filter(|_| !batch.pass.resume.is_empty());
                self.sealed_since = Some((seal.round, renewed.map_or(sent, |(_, since)| since)));
            }
            (None, Stage::Sealing { since }) if now.since(since) < LOCK_WAIT => self.rest = LOCK_PAUSE,
            (None, _) => {
                self.batch_slots = batch.slots.len().div_ceil(2);
                self.abandon_batch("transactions hold locks in the moving slots; see `fulcrum txn list`".to_owned());
            }
        }
    }

    fn on_page(&mut self, pull: Pull, page: MovePage) {
        // An imported page is never lost by a failover. An older page shows that the source has lost committed entries.
        self.is_broken |= self.destination.as_ref().is_some_and(|known| page.read_at.index < known.imported);
        let has_failed_over = std::mem::replace(&mut self.epoch, page.read_at.epoch) != page.read_at.epoch;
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

    /// Reads all changes again. After a forced start, the source reuses indexes and versions that the driver has passed.
    fn restart_catch_up(&mut self) {
        self.markers_after = Index::ZERO;
        if let Some(batch) = &mut self.batch {
            (batch.keys_after, batch.pass) = (Version::default(), Pass::default());
        }
    }

    fn on_destination(&mut self, now: Mono, step: &MoveStep, state: MoveState) {
        let MoveState::Destination { begun, time, copy_start, imported, stored, adoption } = state else {
            return;
        };
        self.is_broken |= self.source.is_some_and(|source| source.begun != begun);
        self.is_broken |= self.destination.as_ref().is_some_and(|known| imported < known.imported);
        self.destination = Some(Destination { copy_start: copy_start.clone(), imported });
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
                self.adoption = adoption.map(|adoption| (seal.round, adoption));
                let since = self.sealed_since.take_if(|(round, _)| *round == seal.round);
                self.pauses.extend(since.map(|(_, since)| now.since(since)));
            }
            _ => {}
        }
    }

    /// Handles a page of changes that the destination has stored at its replicated time `time`.
    fn on_imported(&mut self, now: Mono, page: &MovePage, time: ReplicatedTime) {
        self.progress.keys += u64::from(page.keys);
        self.progress.bytes += page.records.len() as u64;
        let Some(batch) = &mut self.batch else { return };
        let Some(pass) = batch.imported(page) else { return };
        self.markers_after = pass.through;
        match batch.stage {
            Stage::CatchingUp if !pass.is_close => {}
            Stage::CatchingUp if !batch.checked_store && now.since(self.store_answered) > STORE_SILENCE_MAX => {
                // Starting a new round tests the store. The source holds no seal, so it needs no `Unseal`.
                batch.checked_store = true;
                let round = self.assignment.record.round;
                (self.spent_round, self.source_round) = (Some(round), round + 1);
            }
            Stage::CatchingUp => batch.stage = Stage::Sealing { since: now },
            Stage::Sealed(seal) if pass.through >= seal.position.index => self.on_caught_up(seal, time),
            _ => {}
        }
    }

    /// Decides the batch once no value that has expired at the source can reappear. Either the destination's time has
    /// reached the seal's, or the source has replaced these values by tombstones.
    fn on_caught_up(&mut self, seal: Seal, time: ReplicatedTime) {
        let mut lag = Duration::from_millis(seal.time.0.saturating_sub(time.0));
        if lag > TOLERANCE {
            if !self.batch.as_ref().is_some_and(|batch| batch.is_swept) {
                let advice = if self.assignment.is_leaderless {
                    "correct the clocks of their nodes"
                } else {
                    "the source must first remove its expired values"
                };
                let lag = lag.as_millis();
                return self.abandon_batch(format!("the destination's time is {lag} ms behind the source's; {advice}"));
            }
            lag = Duration::ZERO;
        }
        self.rest = lag;
        if let Some(batch) = self.batch.as_mut().filter(|_| lag.is_zero()) {
            batch.stage = if self.assignment.is_leaderless { Stage::Closing(seal) } else { Stage::Deciding(seal) };
        }
    }
}
