//! What pins cost in writes, runs and memory. `faults` checks pins against crashes.
//!
//! In the scenario, each write is followed by a pin. Most pins end soon, and the others last.

use super::driver::{Driver, IDLE_AFTER, check_walk, key, table_bytes};
use super::model::{Change, Records};
use crate::os::simulated::machine::{Machine, with_disk};
use crate::*;
use fulcrum_types::{Direction, GroupId};
use std::collections::VecDeque;

/// Its changes are deferred, as those of an ordered group.
const GROUP: GroupId = GroupId(2);
const VALUE_BYTES: u64 = 1_000;
const LAYERS_MAX: usize = 8;

struct TakenPin {
    id: PinId,
    state: StoreSnapshot,
    expected: Records,
}

fn pin(driver: &mut Driver, group: GroupId) -> TakenPin {
    let id = PinId { group, label: driver.random.u64(..).to_string().into() };
    TakenPin { state: driver.store().pin(id.clone()), id, expected: driver.model.records(Space::State).clone() }
}

impl TakenPin {
    fn check(&self, state: &StoreSnapshot) {
        check_walk(state, &self.expected, Space::State, &group_range(self.id.group), Direction::Forward).unwrap();
    }

    fn check_written(&self, driver: &mut Driver) {
        self.check(&driver.store().written_pin(&self.id).expect("the pin must be written"));
    }

    fn release(self, driver: &mut Driver) {
        driver.store().unpin(self.id.group, Some(&self.id.label));
    }
}

pub(super) fn run(driver: &mut Driver) {
    driver.options.checkpoint_bytes = 1 << driver.random.u32(13..17);
    driver.start().unwrap();
    let group = GroupId(driver.random.u64(1..=2));
    let keys = 1 << driver.random.u32(4..10);
    let lasting_percent = driver.random.u32(10..100);

    let mut short = VecDeque::new();
    let mut lasting = Vec::new();
    for _ in 0..200 {
        for _ in 0..driver.random.u32(..4) {
            let key = key(group.0, driver.random.u32(..keys));
            match driver.random.usize(..700) {
                ..100 => driver.stage(Space::State, Change::Delete(key)),
                length => driver.put(Space::State, key, length),
            }
        }
        driver.end_step(Durability::Written).unwrap();
        driver.await_batches().unwrap();

        let taken = pin(driver, group);
        let most_layers = taken.state.layers().iter().map(|batch| batch.state_layers(group).count()).max();
        assert!(most_layers <= Some(LAYERS_MAX), "a read passes {most_layers:?} layers");
        if driver.random.u32(..100) < lasting_percent {
            lasting.push(taken)
        } else {
            short.push_back(taken)
        }
        if let Some(ended) = short.pop_front_if(|_| driver.random.bool()) {
            ended.check(&ended.state);
            ended.release(driver);
        }
        assert_eq!(driver.store().pin_room(), PinRoom::Ample);
    }

    driver.idle(3 * IDLE_AFTER).unwrap();
    driver.lose_power();
    driver.start().unwrap();
    lasting.iter().for_each(|pin| pin.check_written(driver));
}

/// Returns a store that begins no checkpoint by itself for a while.
fn start() -> Driver {
    Machine::new(1).enter();
    let mut driver = Driver::new();
    driver.options.checkpoint_bytes = 64 * 1024 * 1024;
    driver.start().unwrap();
    driver
}

/// Stages values that do not compress, under random keys.
fn write(driver: &mut Driver, count: u64) {
    for _ in 0..count {
        let mut value = vec![0; VALUE_BYTES as usize];
        driver.random.fill(&mut value);
        let key = key(GROUP.0, driver.random.u32(..));
        driver.stage(Space::State, Change::Put(key, value.into()));
    }
}

/// Returns the size of all tables after a clean stop, in values.
fn stored_values(driver: &mut Driver) -> u64 {
    driver.close().unwrap();
    table_bytes() / VALUE_BYTES
}

#[test]
fn a_change_is_written_once_however_many_pins_share_it() {
    let mut driver = start();
    let mut pins = Vec::new();
    for _ in 0..3 {
        write(&mut driver, 50);
        pins.extend((0..100).map(|_| pin(&mut driver, GROUP)));
    }
    write(&mut driver, 50);
    let stored = stored_values(&mut driver);
    assert!((200..230).contains(&stored), "{stored}");

    driver.start().unwrap();
    assert_eq!(driver.store().counts().most_runs, 4);
    pins.iter().step_by(33).for_each(|pin| pin.check_written(&mut driver));
}

#[test]
fn many_different_pins_add_few_runs_to_the_live_tree() {
    let mut driver = start();
    write(&mut driver, 300);
    let pins = Vec::from_iter((0..100).map(|_| {
        write(&mut driver, 1);
        pin(&mut driver, GROUP)
    }));
    // The changes among the pins are written three times: as they are, for every 16th pin, and for the live tree.
    let stored = stored_values(&mut driver);
    assert!((400..650).contains(&stored), "{stored}");

    driver.start().unwrap();
    assert_eq!(driver.store().counts().most_runs, 4);
    pins.iter().step_by(8).for_each(|pin| pin.check_written(&mut driver));
}

#[test]
fn pins_that_end_before_their_checkpoint_cost_no_write() {
    let written_bytes = |takes_pins: bool| {
        let mut driver = start();
        for number in 0..200 {
            let id = PinId { group: GROUP, label: number.to_string().into() };
            let state = takes_pins.then(|| driver.store().pin(id.clone()));
            driver.stage(Space::State, Change::Put(key(GROUP.0, number % 50), id.label.clone()));
            drop(state);
            driver.store().unpin(GROUP, Some(&id.label));
        }
        driver.close().unwrap();
        with_disk(|disk| disk.written_bytes)
    };
    assert_eq!(written_bytes(true), written_bytes(false));
}

#[test]
fn a_pin_during_a_checkpoint_shares_the_tables_of_that_checkpoint() {
    let mut driver = start();
    write(&mut driver, 200);
    let running = driver.store().checkpoint();
    write(&mut driver, 10);
    let taken = pin(&mut driver, GROUP);
    driver.store().persisted(running);
    let stored = stored_values(&mut driver);
    assert!((210..240).contains(&stored), "{stored}");

    driver.start().unwrap();
    taken.check_written(&mut driver);
}

#[test]
fn a_new_key_that_is_removed_after_a_pin_stays_only_in_that_pin() {
    let mut driver = start();
    let key = key(GROUP.0, 1);
    driver.store().deferring(|store| store.put_new(Space::State, key.clone(), "new".into()));
    let first = pin(&mut driver, GROUP);
    driver.store().deferring(|store| store.delete(Space::State, key.clone()));
    // The write after a second pin merges both layers, which leaves no tombstone.
    let second = pin(&mut driver, GROUP);
    write(&mut driver, 1);
    let third = pin(&mut driver, GROUP);
    assert!(third.state.layers()[0].change(Space::State, &key).is_none());
    second.release(&mut driver);
    driver.close().unwrap();

    // The start compares the live state with the model, which never had the key.
    driver.start().unwrap();
    let found = driver.store().written_pin(&first.id).unwrap().get(Space::State, &key).unwrap();
    assert_eq!(found, Some("new".into()));
}

#[test]
fn an_idle_store_writes_a_pin_with_its_next_checkpoint() {
    let mut driver = start();
    write(&mut driver, 10);
    driver.idle(10 * IDLE_AFTER).unwrap();
    let before = table_bytes();
    let taken = pin(&mut driver, GROUP);
    driver.idle(3 * IDLE_AFTER).unwrap();
    taken.check_written(&mut driver);
    assert_eq!(table_bytes(), before);
}

/// Returns a store with this much room for a checkpoint, in values.
fn start_on_small_disk(free_values: u64) -> Driver {
    Machine::new(1).enter();
    with_disk(|disk| disk.limit(64 * 1024 * 1024, free_values * VALUE_BYTES));
    let mut driver = Driver::new();
    driver.options.checkpoint_bytes = 64 * 1024 * 1024;
    driver.start().unwrap();
    driver
}

#[test]
fn a_checkpoint_without_room_for_its_pins_goes_ahead_and_leaves_them_readable() {
    let mut driver = start_on_small_disk(1_000);
    let pins = Vec::from_iter((0..10).map(|_| {
        (0..4).for_each(|number| driver.put(Space::State, key(GROUP.0, number), 50_000));
        pin(&mut driver, GROUP)
    }));
    driver.end_step(Durability::Synced).unwrap();
    driver.idle(5 * IDLE_AFTER).unwrap();

    assert!(table_bytes() >= 100_000, "the checkpoint must have finished");
    for pin in &pins {
        assert!(driver.store().written_pin(&pin.id).is_none());
        pin.check(&pin.state);
    }
}

#[test]
fn a_clear_that_overtakes_a_blocked_checkpoint_changes_no_pin() {
    let mut driver = start_on_small_disk(1_000);
    write(&mut driver, 50);
    driver.end_step(Durability::Synced).unwrap();
    driver.idle(5 * IDLE_AFTER).unwrap();

    // Only the changes of another group block the checkpoint.
    (0..30).for_each(|number| driver.put(Space::State, key(GROUP.0 + 2, number), 100_000));
    let taken = pin(&mut driver, GROUP);
    driver.end_step(Durability::Synced).unwrap();
    driver.idle(5 * IDLE_AFTER).unwrap();
    assert_eq!(driver.store().fullness(), Fullness::Exhausted);

    driver.stage(Space::State, Change::Remove(GROUP));
    driver.end_step(Durability::Synced).unwrap();
    driver.idle(IDLE_AFTER).unwrap();
    with_disk(|disk| disk.limit(64 * 1024 * 1024, 32 * 1024 * 1024));
    driver.idle(5 * IDLE_AFTER).unwrap();
    let (_, state) = driver.store().pins(GROUP).pop().unwrap();
    taken.check(&state);
}
