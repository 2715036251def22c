//! What a split costs in time, writes and space. `faults` checks splits against crashes.

use super::driver::{Driver, IDLE_AFTER, files_in, key};
use super::model::Change;
use crate::os::simulated::machine::{Machine, with_disk};
use crate::os::{os, scaled};
use crate::*;
use fulcrum_replication::contract::{HardState, TransferId};
use fulcrum_types::{GroupId, LogPosition};
use std::collections::BTreeSet;
use std::time::Duration;

const MIB: u64 = 1024 * 1024;
const TICK: Duration = Duration::from_millis(1);

fn start(checkpoint_bytes: u64, disk_bytes: u64) -> Driver {
    Machine::new(1).enter();
    with_disk(|disk| disk.limit(disk_bytes, disk_bytes));
    let mut driver = Driver::new();
    driver.options.checkpoint_bytes = checkpoint_bytes;
    driver.start().unwrap();
    driver
}

/// Writes values of 1 kB that do not compress, under random keys.
fn write(driver: &mut Driver, group: u64, count: u32) {
    for _ in 0..count {
        let mut value = vec![0; 1_000];
        driver.random.fill(&mut value);
        let key = key(group, driver.random.u32(..));
        driver.stage(Space::State, Change::Put(key, value.into()));
    }
    driver.end_step(Durability::Written).unwrap();
    driver.await_batches().unwrap();
}

fn file_bytes() -> u64 {
    files_in("tables").iter().map(|file| file.lock().bytes.len() as u64).sum()
}

fn run_until(driver: &mut Driver, limit: Duration, mut condition: impl FnMut(&mut Driver) -> bool) {
    let deadline = os().now() + limit;
    while !condition(driver) {
        assert!(os().now() < deadline, "the condition does not hold after {limit:?}");
        driver.idle(TICK).unwrap();
    }
}

/// Forks each of the groups `1..=count` at once.
fn fork_all(driver: &mut Driver, count: u64) {
    (1..=count).for_each(|parent| driver.fork(parent, parent + count));
    driver.end_step(Durability::Synced).unwrap();
    for child in count + 1..=2 * count {
        run_until(driver, IDLE_AFTER, |driver| driver.poll_fork(child) == ForkProgress::Durable);
    }
}

fn split_all(driver: &mut Driver, count: u64) {
    fork_all(driver, count);
    for parent in 1..=count {
        driver.halves(parent, parent + count).into_iter().for_each(|half| driver.stage(Space::State, half));
    }
    driver.end_step(Durability::Synced).unwrap();
}

fn has_orphaned_keys(driver: &mut Driver, groups: u64) -> bool {
    (1..=groups).any(|group| driver.store().has_orphaned_keys(GroupId(group)))
}

#[test]
#[ignore = "slow"]
fn a_group_with_three_quarters_of_the_disk_splits_without_filling_it() {
    const DISK_BYTES: u64 = 8 * MIB;
    let mut driver = start(64 * 1024, DISK_BYTES);
    while driver.model.live_bytes() < DISK_BYTES / 100 * 68 {
        write(&mut driver, 1, 64);
        driver.idle(IDLE_AFTER / 4).unwrap();
    }
    driver.idle(30 * IDLE_AFTER).unwrap();
    let before = file_bytes();
    assert!(before >= DISK_BYTES / 4 * 3, "{before}");

    // The work continues after a restart.
    split_all(&mut driver, 1);
    split_all(&mut driver, 2);
    driver.close().unwrap();
    driver.open().unwrap();
    assert!(has_orphaned_keys(&mut driver, 4));
    let share = driver.store().state_bytes(GroupId(3));
    assert!((before / 5..before / 3).contains(&share), "{share} of {before}");

    let mut peak = 0;
    run_until(&mut driver, 30 * IDLE_AFTER, |driver| {
        peak = peak.max(file_bytes());
        assert_eq!(driver.store().fullness(), Fullness::Normal);
        !has_orphaned_keys(driver, 4)
    });
    println!("the tables took {before} bytes before the split, and at most {peak} afterwards");
    driver.check_all().unwrap();
}

/// Returns an idle store whose only group has 1 MB, and a pin of it.
fn start_with_pin() -> Driver {
    let mut driver = start(64 * 1024, 1024 * MIB);
    (0..20).for_each(|_| write(&mut driver, 1, 50));
    driver.idle(10 * IDLE_AFTER).unwrap();
    driver.store().pin(PinId { group: GroupId(1), label: "cut".into() });
    driver
}

fn pinned_percent(driver: &mut Driver, total_bytes: u64) -> u64 {
    100 * driver.store().pin_costs().bytes() / total_bytes
}

#[test]
fn a_split_copies_pinned_data_only_with_room_for_all_of_it() {
    let mut driver = start_with_pin();
    let before = file_bytes();
    driver.store().allow_pinned_copies(before / 2);
    split_all(&mut driver, 1);
    driver.idle(10 * IDLE_AFTER).unwrap();
    assert!(file_bytes() < before / 10 * 11, "{} after {before}", file_bytes());
    assert!(pinned_percent(&mut driver, before) < 10);

    // Writes continue, and the driver checks the number of runs.
    (0..40).for_each(|_| write(&mut driver, 1, 64));
    assert!(has_orphaned_keys(&mut driver, 2));

    driver.store().allow_pinned_copies(before);
    run_until(&mut driver, 10 * IDLE_AFTER, |driver| {
        !has_orphaned_keys(driver, 2) && pinned_percent(driver, before) > 80
    });
    driver.store().unpin(GroupId(1), None);
    run_until(&mut driver, IDLE_AFTER, |driver| pinned_percent(driver, before) == 0);
    driver.check_all().unwrap();
}

#[test]
fn garbage_that_waits_for_a_pin_counts_as_its_cost() {
    for is_split in [false, true] {
        let mut driver = start_with_pin();
        let before = file_bytes();
        if is_split {
            split_all(&mut driver, 1);
        }
        let range = state_range(GroupId(1), Generation(0), StateKind::Value);
        let keys = Vec::from_iter(driver.store().range(Space::State, &range.0, &range.1).map(|found| found.unwrap().0));
        for key in keys.into_iter().take(300) {
            driver.stage(Space::State, Change::Put(key, "small".into()));
        }
        driver.end_step(Durability::Synced).unwrap();
        driver.idle(10 * IDLE_AFTER).unwrap();
        assert!(file_bytes() < before / 10 * 11, "{} after {before}", file_bytes());
        assert!((15..50).contains(&pinned_percent(&mut driver, before)));

        driver.store().unpin(GroupId(1), None);
        run_until(&mut driver, 10 * IDLE_AFTER, |_| file_bytes() < before / 10 * 9);
    }
}

#[test]
#[ignore = "slow"]
fn quick_splits_into_64_groups_read_the_data_only_a_few_times() {
    let mut driver = start(256 * 1024, 1024 * MIB);
    (0..20).for_each(|_| write(&mut driver, 1, 100));
    driver.idle(10 * IDLE_AFTER).unwrap();
    let read_bytes = |driver: &mut Driver| with_disk(|disk| disk.read_bytes) - driver.store().counts().scrubbed_bytes;
    let before = read_bytes(&mut driver);

    (0..6).for_each(|round| split_all(&mut driver, 1 << round));
    run_until(&mut driver, 30 * IDLE_AFTER, |driver| !has_orphaned_keys(driver, 64));

    let read = read_bytes(&mut driver) - before;
    println!("read {read} bytes for {} of data", driver.model.live_bytes());
    assert!(read < 4 * driver.model.live_bytes());
    driver.check_all().unwrap();
}

#[test]
fn a_prepared_fork_writes_little() {
    let mut driver = start(8 * MIB, 1024 * MIB);
    write(&mut driver, 1, 1_000);
    assert!(!driver.store().prepare_fork(GroupId(1)));
    run_until(&mut driver, IDLE_AFTER / 3, |driver| driver.store().prepare_fork(GroupId(1)));

    write(&mut driver, 1, 5);
    let before = with_disk(|disk| disk.written_bytes);
    fork_all(&mut driver, 1);
    let written = with_disk(|disk| disk.written_bytes) - before;
    println!("the fork wrote {written} bytes");
    assert!(written < scaled(20_000_000));

    driver.lose_power();
    driver.start().unwrap();
}

#[test]
#[ignore = "slow"]
fn a_fork_becomes_ready_in_a_flood_and_merges_resume() {
    let mut driver = start(16 * 1024, 1024 * MIB);
    (0..100).for_each(|_| write(&mut driver, 1, 8));

    let deadline = os().now() + IDLE_AFTER / 2;
    while !driver.store().prepare_fork(GroupId(1)) {
        assert!(os().now() < deadline);
        // Like a node, the test does not wait for its batches. After 40 ms without a call, the preparation restarts.
        let key = key(1, driver.random.u32(..));
        driver.put(Space::State, key, 1_000);
        driver.end_step(Durability::Written).unwrap();
        driver.idle(TICK).unwrap();
    }
    split_all(&mut driver, 1);

    // The driver checks the number of runs.
    (0..200).for_each(|_| write(&mut driver, 1, 8));
    assert!(!has_orphaned_keys(&mut driver, 2));
    driver.check_all().unwrap();
}

#[test]
fn a_fork_becomes_ready_although_no_checkpoint_catches_up() {
    let mut driver = start(8 * MIB, 1024 * MIB);
    // The test never submits this change, so it stays in memory.
    driver.put(Space::State, key(1, 0), 2 * scaled(16 * MIB) as usize);
    let began = os().now();
    while !driver.store().prepare_fork(GroupId(1)) {
        assert!(os().now().since(began) < IDLE_AFTER / 2);
        os().sleep(TICK);
    }
    assert!(os().now().since(began) > IDLE_AFTER / 4);
}

#[test]
fn a_fork_does_not_wait_for_a_paced_checkpoint() {
    let mut driver = start(8 * MIB, 1024 * MIB);
    write(&mut driver, 1, 3);
    write(&mut driver, 9, 2_000);
    driver.end_step(Durability::Lazy).unwrap();
    run_until(&mut driver, 3 * IDLE_AFTER, |_| file_bytes() > 100_000);

    let began = os().now();
    fork_all(&mut driver, 1);
    println!("the fork took {:?}", os().now().since(began));
    assert!(os().now().since(began) < Duration::from_millis(50) && file_bytes() < MIB);

    driver.close().unwrap();
    driver.start().unwrap();
}

#[test]
fn damage_of_a_shared_table_is_reported_for_each_group() {
    let mut driver = start(8 * MIB, 1024 * MIB);
    write(&mut driver, 1, 100);
    driver.close().unwrap();
    driver.open().unwrap();
    fork_all(&mut driver, 1);

    let largest = files_in("tables").into_iter().max_by_key(|file| file.lock().bytes.len()).unwrap();
    largest.lock().bytes[20_000..40_000].fill(0);
    assert!(driver.check_all().is_err());

    let groups = driver.store().take_damage().into_iter().map(|error| match error {
        StorageError::Unreadable { group, .. } => group.0,
        other => panic!("{other}"),
    });
    assert_eq!(BTreeSet::from_iter(groups), BTreeSet::from([1, 2]));
}

#[test]
fn a_created_child_opens_and_its_snapshot_has_no_orphaned_keys() {
    let mut driver = start(16 * 1024, 1024 * MIB);
    write(&mut driver, 1, 100);
    let position = LogPosition::new(1, 7);
    Applied { position, ..Applied::default() }.stage(driver.store(), GroupId(1), Generation(0));
    GroupStore::create(driver.store(), GroupId(2), LogBase { position, ..LogBase::default() }, &HardState::default());
    split_all(&mut driver, 1);
    assert_eq!(GroupStore::open(driver.store(), GroupId(2)).unwrap().base.position, position);

    // Each part of the snapshot reaches the tables with a checkpoint of its own.
    let mut source = SnapshotSource::new(driver.store(), GroupId(2), Generation(0));
    source.part_bytes = 20_000;
    let mut receiver = GroupStore::open(driver.store(), GroupId(3)).unwrap().storage;
    let mut is_complete = false;
    while !is_complete {
        driver.idle(TICK).unwrap();
        let Some(part) = source.next_part().unwrap() else { continue };
        is_complete = part.last.is_some();
        receiver.stage_snapshot(driver.store(), TransferId(1), &part).unwrap();
        driver.idle(3 * IDLE_AFTER).unwrap();
    }

    let [sent, received] = [2, 3].map(|group| {
        let range = group_range(GroupId(group));
        Vec::from_iter(driver.store().range(Space::State, &range.start, &range.end).map(|record| record.unwrap().1))
    });
    assert!(sent == received && (30..70).contains(&sent.len()));
    assert!(!driver.store().has_orphaned_keys(GroupId(3)));
}

#[test]
fn both_halves_report_the_bookkeeping_until_its_space_is_free() {
    let mut driver = start(8 * MIB, 1024 * MIB);
    let keys = |group| {
        (0..500_u32).map(move |id| state_key(GroupId(group), Generation(0), StateKind::Transaction, &id.to_be_bytes()))
    };
    let assert_reported = |driver: &mut Driver, group| {
        let bytes = driver.store().bookkeeping_bytes(GroupId(group));
        assert!((50_000..60_000).contains(&bytes), "group {group} reports {bytes} bytes");
    };
    for key in keys(1) {
        let mut value = vec![0; 100];
        driver.random.fill(&mut value);
        driver.stage(Space::State, Change::Put(key, value.into()));
    }
    assert_reported(&mut driver, 1);

    write(&mut driver, 1, 20);
    split_all(&mut driver, 1);
    run_until(&mut driver, 30 * IDLE_AFTER, |driver| !has_orphaned_keys(driver, 2));
    for group in [1, 2] {
        assert_reported(&mut driver, group);
        keys(group).for_each(|key| driver.stage(Space::State, Change::Delete(key)));
    }
    driver.end_step(Durability::Synced).unwrap();
    run_until(&mut driver, 30 * IDLE_AFTER, |driver| {
        file_bytes() < 50_000 && driver.store().bookkeeping_bytes(GroupId(2)) == 0
    });
}
