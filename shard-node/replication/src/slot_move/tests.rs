//! The order of a driver's actions, with scripted responses. The simulation tests the driver with real groups.

use super::*;
use crate::slot_move::batch::{Batch, Stage};
use bytes::Bytes;
use fulcrum_types::{
    Adoption, Epoch, GroupId, LogPosition, Mono, MoveAnswer, MoveAssignment, MoveChange, MoveId, MovePage, MoveRequest,
    MoveState, MoveStep, Pull, ReplicatedTime, RequestError, Seal, Slot, SlotMove, SlotSet,
};
use std::time::Duration;

const SOURCE: GroupId = GroupId(1);

/// Two groups, and the record of a move of two slots.
struct World {
    driver: Driver,
    now: Mono,
    next: Effect,
    assignment: MoveAssignment,
    owned: SlotSet,
    /// The copy has this many pages. The length of a page's start is its number.
    pages: usize,
    copy_start: Option<Bytes>,
    epoch: Epoch,
    is_locked: bool,
    is_swept: bool,
    destination_lag_ms: u64,
}

impl World {
    fn new(may_lose_writes: bool) -> Self {
        let record = SlotMove {
            id: MoveId(1),
            from: SOURCE,
            to: GroupId(2),
            remaining: SlotSet::from_iter([Slot(3), Slot(9)]),
            ..SlotMove::default()
        };
        let assignment = MoveAssignment {
            record,
            source_slots: SlotSet::ALL,
            destination_slots: SlotSet::EMPTY,
            may_lose_writes,
            ..MoveAssignment::default()
        };
        Self {
            driver: Driver::new(7, assignment.clone(), Settings::default()),
            now: Mono::default(),
            next: Effect::Sleep(Duration::ZERO),
            assignment,
            owned: SlotSet::ALL,
            pages: 1,
            copy_start: Some(Bytes::new()),
            epoch: Epoch::ZERO,
            is_locked: false,
            is_swept: false,
            destination_lag_ms: 0,
        }
    }

    fn name(&self) -> &'static str {
        match &self.next {
            Effect::Call { operation, .. } => operation.name().trim_start_matches("move_"),
            Effect::Store { change: MoveChange::Claim { .. }, .. } => "CLAIM",
            Effect::Store { change: MoveChange::Decide(_), .. } => "DECIDE",
            Effect::Store { change: MoveChange::Cancel, .. } => "CANCEL",
            Effect::Store { change: MoveChange::Finish, .. } => "FINISH",
            Effect::Store { change: MoveChange::Seal(_), .. } => "SEAL",
            Effect::Send { .. } => "send",
            Effect::Sleep(_) => "",
            Effect::Done => "done",
        }
    }

    fn give(&mut self, input: Input) {
        self.next = self.driver.step(self.now, input);
    }

    /// Runs effects until the next one is `stop`. Returns their names.
    fn run_until(&mut self, stop: &str) -> String {
        let mut names = Vec::new();
        while self.name() != stop {
            names.extend(Some(self.name()).filter(|name| !name.is_empty()));
            assert!(names.len() < 1_000, "no {stop} after {:?}", &names[..30]);
            let input = self.run();
            self.give(input);
        }
        names.dedup();
        names.join(" ")
    }

    fn run(&mut self) -> Input {
        match self.next.clone() {
            Effect::Call { to, operation } => {
                let state = self.answer(to, operation.request);
                Input::Answered(Ok(MoveAnswer {
                    state,
                    added: 0,
                    time: Some(ReplicatedTime(10_000 - if to == SOURCE { 0 } else { self.destination_lag_ms })),
                }))
            }
            Effect::Send { to, operation } => {
                self.answer(to, operation.request);
                Input::Wake
            }
            Effect::Store { round, change } => self.change(round, change),
            Effect::Sleep(pause) => {
                self.now = self.now + pause;
                Input::Wake
            }
            Effect::Done => panic!("the driver is done"),
        }
    }

    fn change(&mut self, round: u64, change: MoveChange) -> Input {
        let record = &mut self.assignment.record;
        if round == record.round {
            (record.round, record.sealed) = (round + 1, SlotSet::EMPTY);
            match change {
                MoveChange::Seal(slots) => record.sealed = *slots,
                MoveChange::Claim { driver } => record.driver = driver,
                MoveChange::Decide(seal) => {
                    (record.remaining, record.decided) = (record.remaining - seal.slots, Some(*seal))
                }
                MoveChange::Cancel => record.cancelled = true,
                MoveChange::Finish => return Input::Stored(None),
            }
        }
        Input::Stored(Some(self.assignment.clone()))
    }

    fn answer(&mut self, group: GroupId, request: MoveRequest) -> MoveState {
        let (begun, time) = (LogPosition::default().into(), ReplicatedTime(10_000));
        let (mut seal, mut adoption) = (None, None);
        match request {
            MoveRequest::Pull { pull: Pull::Copy { start }, .. } => {
                let next = (start.len() + 1 < self.pages).then(|| vec![0; start.len() + 1].into());
                let read_at = LogPosition { epoch: self.epoch, ..LogPosition::default() };
                return MoveState::Page(MovePage { next, read_at, keys: 1, ..MovePage::default() });
            }
            MoveRequest::Pull { .. } => return MoveState::Page(MovePage::default()),
            MoveRequest::Step(MoveStep::End { .. }) if group == SOURCE => return MoveState::Purging,
            MoveRequest::Step(MoveStep::End { .. } | MoveStep::Purge { .. }) => return MoveState::Ended,
            MoveRequest::Step(MoveStep::Seal { round, slots }) if !self.is_locked => {
                seal = Some(Seal { round, slots, time, ..Seal::default() });
            }
            MoveRequest::Step(MoveStep::Import { page, copy_start, .. }) if copy_start == self.copy_start => {
                self.copy_start = page.next
            }
            MoveRequest::Step(MoveStep::Adopt { .. }) => adoption = Some(Adoption::default()),
            MoveRequest::Step(MoveStep::Release { slots, .. }) => self.owned = self.owned - slots,
            MoveRequest::Step(_) => {}
        }
        match group {
            SOURCE => MoveState::Source { begun, is_swept: self.is_swept, owned: self.owned, seal },
            _ => MoveState::Destination {
                begun,
                time: ReplicatedTime(time.0 - self.destination_lag_ms),
                copy_start: self.copy_start.clone(),
                imported: Default::default(),
                stored: true,
                adoption,
            },
        }
    }
}

#[test]
fn a_move_copies_seals_decides_and_cleans_up() {
    let mut world = World::new(false);
    assert_eq!(world.run_until("seal"), "begin CLAIM unseal open pull import pull import");
    assert_eq!(world.run_until("done"), "seal pull import DECIDE adopt release end purge FINISH");
    assert_eq!(world.driver.take_pauses().len(), 1);
}

#[test]
fn in_async_every_page_is_confirmed_before_its_import() {
    let mut world = World::new(true);
    world.run_until("confirm");
    let lost = RequestError::HistoryLost { group: SOURCE, seen: LogPosition::default() };
    world.give(Input::Answered(Err(lost)));
    assert_eq!(world.run_until("import"), "pull confirm");
    world.run_until("seal");
    assert_eq!(world.run_until("DECIDE"), "seal pull confirm import");
}

#[test]
fn the_copy_awaits_only_the_last_page_and_continues_at_a_page_that_was_lost() {
    let mut world = World { pages: 4, ..World::new(false) };
    world.run_until("send");
    world.run_until("pull");
    world.run_until("send");
    world.give(Input::Wake);
    assert_eq!(world.run_until("seal"), "pull send pull import pull send pull send pull import pull import");
    assert_eq!(world.driver.progress().keys, 4);
}

#[test]
fn in_async_one_confirmation_covers_the_pages_of_one_epoch() {
    let mut world = World { pages: 3, ..World::new(true) };
    world.run_until("pull");
    let first_page = world.run();
    world.give(first_page);
    world.epoch = Epoch(2);
    assert_eq!(world.run_until("send"), "pull confirm");
    let Effect::Send { operation, .. } = &world.next else { unreachable!() };
    let MoveRequest::Step(MoveStep::Import { page, .. }) = &operation.request else { unreachable!() };
    assert_eq!(page.read_at.epoch, Epoch(2), "the page from before the failover is discarded");
    assert_eq!(world.run_until("pull"), "send import");
}

#[test]
fn a_failed_import_ends_the_seal_without_the_metadata_store() {
    let mut world = World::new(false);
    world.run_until("seal");
    world.run_until("import");
    world.give(Input::Answered(Err(RequestError::DeadlineExceeded)));
    assert_eq!(world.run_until("seal"), "unseal CLAIM pull import");
}

#[test]
fn slots_stay_sealed_while_the_outcome_of_the_decision_is_unknown() {
    let mut world = World::new(false);
    world.run_until("DECIDE");
    for _ in 0..3 {
        world.give(Input::StoreFailed);
        assert_eq!(world.run_until("DECIDE"), "");
    }
    assert!(world.driver.progress().waiting.is_some());
}

#[test]
fn a_silent_metadata_store_is_tested_before_a_seal() {
    let mut world = World::new(false);
    world.run_until("pull");
    world.now = world.now + Duration::from_secs(2);
    assert_eq!(world.run_until("seal"), "pull import pull import CLAIM pull import");
}

#[test]
fn a_cancel_before_the_decision_wins() {
    let mut world = World::new(false);
    world.run_until("DECIDE");
    world.change(world.assignment.record.round, MoveChange::Cancel);
    assert_eq!(world.run_until("done"), "DECIDE end purge FINISH");
    assert_eq!(world.owned, SlotSet::ALL);
}

#[test]
fn a_new_driver_completes_a_decided_batch_first() {
    let mut world = World::new(false);
    world.run_until("adopt");
    world.driver = Driver::new(8, world.assignment.clone(), Settings::default());
    world.give(Input::Wake);
    assert_eq!(world.run_until("end"), "begin adopt release");
}

#[test]
fn locks_and_expired_values_at_a_source_that_is_ahead_postpone_a_batch() {
    let mut world = World::new(false);
    world.is_locked = true;
    world.run_until("seal");
    assert_eq!(world.run_until("pull"), "seal unseal CLAIM");
    (world.is_locked, world.destination_lag_ms) = (false, 5_000);
    assert_eq!(world.run_until("CLAIM"), "pull import seal pull import unseal");
    assert!(world.driver.progress().waiting.as_ref().is_some_and(|reason| reason.contains("5000 ms")));
    world.run_until("pull");
    let waited = world.driver.progress().waiting_for;
    assert!(waited >= Duration::from_secs(2), "both reasons count, but the move has waited {waited:?}");
    world.is_swept = true;
    world.run_until("end");
    assert_eq!(world.driver.progress().waiting_for, Duration::ZERO);
}

#[test]
fn a_stuck_move_changes_the_cluster_map_less_and_less_often() {
    let mut world = World::new(false);
    world.is_locked = true;
    for _ in 0..200 {
        world.run_until("CLAIM");
        world.run_until("seal");
    }
    assert!(world.driver.progress().waiting_for > Duration::from_secs(3600));
}

#[test]
fn a_move_starts_again_if_the_time_of_its_destination_jumps() {
    let mut world = World::new(false);
    world.destination_lag_ms = 5_000;
    world.run_until("import");
    world.destination_lag_ms = 0;
    assert_eq!(world.run_until("done"), "import CANCEL end purge FINISH");
}

#[test]
fn a_move_is_cancelled_if_a_group_has_lost_it() {
    let mut world = World::new(false);
    world.run_until("import");
    world.give(Input::Answered(Ok(MoveAnswer { state: MoveState::NotBegun, added: 0, time: None })));
    assert_eq!(world.run_until("done"), "CANCEL end purge FINISH");
}

fn between_leaderless_groups() -> World {
    let mut world = World::new(false);
    world.assignment.is_leaderless = true;
    world.driver = Driver::new(7, world.assignment.clone(), Settings::default());
    world.give(Input::Wake);
    world
}

#[test]
fn leaderless_groups_confirm_the_seal_of_the_map_before_the_decision() {
    let mut world = between_leaderless_groups();
    assert_eq!(world.run_until("SEAL"), "begin open CLAIM unseal pull import pull import");
    assert_eq!(world.run_until("end"), "SEAL unseal seal pull import seal DECIDE adopt release");
}

#[test]
fn a_pause_ends_without_a_response_from_a_leaderless_source() {
    let mut world = between_leaderless_groups();
    world.run_until("seal");
    world.give(Input::Answered(Err(RequestError::DeadlineExceeded)));
    assert_eq!(world.name(), "CLAIM");
    world.run_until("seal");
    world.driver = Driver::new(8, world.assignment.clone(), Settings::default());
    world.give(Input::Wake);
    assert_eq!(world.name(), "CLAIM");
}

#[test]
fn a_batch_stops_catching_up_once_a_pass_costs_more_than_the_last() {
    let mut batch = Batch::new(SlotSet::ALL);
    let should_seal = [500, 400, 401].map(|cost| {
        let page = MovePage { keys: 5_000, cost, ..MovePage::default() };
        batch.note_import(&page).unwrap().should_seal
    });
    assert_eq!(should_seal, [false, false, true]);
}

#[test]
fn a_long_last_pass_renews_its_seal_in_the_map_after_1_s() {
    let (mut batch, sealed) = (Batch::new(SlotSet::ALL), Stage::Sealed(Seal::default()));
    (batch.stage, batch.sealed_in_map_at, batch.pass.resume) = (sealed, Some(Mono(0)), "more".into());
    let [early, since] = [999, 1_000].map(|ms| Mono(0) + Duration::from_millis(ms));
    batch.reseal_if_old(early);
    assert_eq!(batch.stage, sealed);
    batch.reseal_if_old(since);
    assert_eq!((batch.stage, batch.sealed_in_map_at), (Stage::Sealing { since }, None));
    assert_eq!(batch.pass.resume, "more");
}
