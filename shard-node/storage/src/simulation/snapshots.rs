//! The scenario with snapshots, and what a snapshot costs. One group sends its state to another in the same store.
//!
//! Transfers meet crashes, I/O errors and full disks, or are abandoned. The receiver must always hold one whole
//! snapshot, and no file of the others may remain.

use super::driver::{Driver, IDLE_AFTER, Outcome, files_in, key, table_bytes};
use crate::keys::GENERATION_END;
use crate::os::os;
use crate::os::simulated::machine::{INJECTED, Machine, with_disk};
use crate::record::add_checksum;
use crate::*;
use bytes::Bytes;
use fulcrum_cluster::Partitioning;
use fulcrum_replication::contract::{HardState, LogChange, SnapshotChunk, TransferId};
use fulcrum_types::{DataSize, GroupId, KeyRange, LogPosition, SlotSet};
use std::time::Duration;

const SENDER: GroupId = GroupId(1);
const RECEIVER: GroupId = GroupId(2);
const TRANSFER: TransferId = TransferId(1);
const TICK: Duration = Duration::from_millis(3);
const MIB: u64 = 1024 * 1024;

/// Records without their group and generation.
type State = Vec<(Bytes, Bytes)>;

/// Reads a state by a walk, and checks that lookups agree.
fn state_of(store: &Store, group: GroupId, generation: Generation) -> Outcome<State> {
    let keys = generation_range(group, generation);
    let mut state = State::new();
    for record in store.range(Space::State, &keys.start, &keys.end) {
        let (key, value) = record?;
        assert!(store.get(Space::State, &key)?.as_ref() == Some(&value), "a lookup misses {key:?}");
        state.push((key.slice(GENERATION_END..), value));
    }
    Ok(state)
}

fn commit(driver: &mut Driver) -> Outcome {
    driver.end_step(Durability::Synced)?;
    driver.await_batches()
}

fn put(driver: &mut Driver, number: u32, random_bytes: usize, zeros: usize) {
    let mut value = vec![0; random_bytes + zeros];
    driver.random.fill(&mut value[..random_bytes]);
    driver.store().put(Space::State, key(SENDER.0, number), value.into());
}

/// Plays both nodes of a transfer.
struct Transfer {
    state: State,
    source: SnapshotSource,
    receiver: GroupStore,
    offered_bytes: u64,
    sent_bytes: u64,
}

impl Transfer {
    fn begin(driver: &mut Driver) -> Outcome<Self> {
        let store = driver.store();
        let state = state_of(store, SENDER, Generation(0))?;
        let bytes = state.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        let size = DataSize { keys: state.len() as u64, bytes };
        Applied { position: LogPosition::new(1, 7), size, ..Applied::default() }.stage(store, SENDER, Generation(0));

        let mut source = SnapshotSource::new(store, SENDER, Generation(0));
        source.part_bytes = 16 * 1024;
        let state = state_of(store, SENDER, Generation(0))?;
        Ok(Self {
            state,
            source,
            receiver: GroupStore::open(store, RECEIVER)?.storage,
            offered_bytes: 0,
            sent_bytes: 0,
        })
    }

    /// Takes up to `steps` steps. Returns whether the snapshot is durably installed.
    fn run(&mut self, driver: &mut Driver, steps: u32) -> Outcome<bool> {
        let deadline = os().now() + 100 * IDLE_AFTER;
        for _ in 0..steps {
            assert!(os().now() < deadline, "the transfer does not end");
            driver.idle(TICK)?;
            match self.receiver.staging_progress() {
                StagingProgress::Failed => break,
                StagingProgress::Writing => continue,
                StagingProgress::Syncing => {
                    // Only a batch reports a failure of the store.
                    driver.store().require(Durability::Written);
                    continue;
                }
                StagingProgress::Ready | StagingProgress::Written => {}
            }

            let Some(part) = self.source.next_part()? else { continue };
            self.offered_bytes += part.offer.as_ref().map_or(0, |offer| offer.bytes);
            self.sent_bytes += part.data.len() as u64;
            self.receiver.stage_snapshot(driver.store(), TRANSFER, &part)?;
            if let Some(meta) = part.last {
                let hard_state = HardState::default();
                let install = LogChange::InstallSnapshot { transfer: TRANSFER, meta, hard_state, kept: Vec::new() };
                self.receiver.change(driver.store(), &install)?;
                return commit(driver).map(|()| true);
            }
        }
        Ok(false)
    }

    fn complete(&mut self, driver: &mut Driver) {
        assert_eq!(self.run(driver, u32::MAX), Ok(true));
        assert!(state_of(driver.store(), RECEIVER, self.receiver.generation()).unwrap() == self.state);
    }
}

pub(super) fn run(driver: &mut Driver) {
    driver.options.checkpoint_bytes = 1 << driver.random.u32(13..18);
    driver.options.cache_bytes = MIB;
    let mut allowed = vec![State::new()];
    for _ in 0..driver.random.u32(2..5) {
        match run_process(driver, &mut allowed) {
            Ok(()) => {}
            Err(StorageError::Full { .. }) => assert!(with_disk(|disk| disk.was_ever_full())),
            Err(error) => assert!(error.to_string().contains(INJECTED), "no fault explains this error: {error}"),
        }
        if driver.random.u32(..3) == 0 { driver.kill() } else { driver.lose_power() }
    }

    // Without faults, a transfer succeeds after an abandoned one.
    driver.open().unwrap();
    check_receiver(driver, &allowed).unwrap();
    let steps = driver.random.u32(..60);
    Transfer::begin(driver).unwrap().run(driver, steps).unwrap();
    Transfer::begin(driver).unwrap().complete(driver);

    for group in [SENDER, RECEIVER] {
        GroupStore::remove(driver.store(), group, KeptRecords::Nothing);
    }
    driver.idle(20 * IDLE_AFTER).unwrap();
    assert_eq!(table_bytes(), 0, "files remain");
}

/// `allowed` has the states that the receiver may hold.
fn run_process(driver: &mut Driver, allowed: &mut Vec<State>) -> Outcome {
    driver.open()?;
    for _ in 0..driver.random.u32(1..3) {
        check_receiver(driver, allowed)?;
        (0..driver.random.u32(1..4)).try_for_each(|_| change_sender(driver))?;
        let mut transfer = Transfer::begin(driver)?;
        allowed.push(transfer.state.clone());
        change_sender(driver)?;

        let operations = driver.random.u64(..300);
        match driver.random.u32(..6) {
            0 => with_disk(|disk| disk.crash_after(operations)),
            1 => with_disk(|disk| disk.fail_after(operations)),
            2 => with_disk(|disk| disk.fill(300 * operations, IDLE_AFTER)),
            _ => {}
        }
        let steps = if driver.random.u32(..4) == 0 { driver.random.u32(..80) } else { u32::MAX };
        if transfer.run(driver, steps)? {
            *allowed = vec![transfer.state];
        } else {
            allowed.pop();
        }
    }
    Ok(())
}

fn check_receiver(driver: &mut Driver, allowed: &[State]) -> Outcome {
    let generation = GroupStore::open(driver.store(), RECEIVER)?.storage.generation();
    let state = state_of(driver.store(), RECEIVER, generation)?;
    assert!(allowed.contains(&state), "the receiver has {} records of no whole snapshot", state.len());
    Ok(())
}

/// Leaves overwritten and deleted records, narrowed tables and orphaned keys, on disk or in memory.
fn change_sender(driver: &mut Driver) -> Outcome {
    for _ in 0..40 {
        let [written, deleted] = [300, 1_000].map(|keys| driver.random.u32(..keys));
        let [random_bytes, zeros] = [(); 2].map(|()| driver.random.usize(..1_000));
        put(driver, written, random_bytes, zeros);
        driver.store().delete(Space::State, key(SENDER.0, deleted));
    }

    let number = driver.random.u32(..300);
    match driver.random.u32(..12) {
        0..3 => driver.store().clear(Space::State, KeyRange::new(key(SENDER.0, number), key(SENDER.0, number + 20))),
        3 => retain(driver, SlotSet::ALL.iter().skip(number as usize).collect()),
        4..7 => driver.idle(3 * IDLE_AFTER)?,
        _ => {}
    }
    commit(driver)
}

fn retain(driver: &mut Driver, slots: SlotSet) {
    driver.store().retain_slots(SENDER, Generation(0), KeptSlots { partitioning: Partitioning::HashTag, slots });
}

/// Returns an idle store whose sender has these values in three overlapping runs.
fn filled(count: u32, random_bytes: usize, zeros: usize) -> Driver {
    Machine::new(1).enter();
    let mut driver = Driver::new();
    driver.options = DiskOptions { idle_after: IDLE_AFTER, ..DiskOptions::default() };
    for run in [0..6, 6..9, 9..10] {
        driver.open().unwrap();
        for number in (0..count).filter(|number| run.contains(&(number % 10))) {
            put(&mut driver, number, random_bytes, zeros);
        }
        driver.close().unwrap();
    }
    driver.open().unwrap();
    driver.idle(10 * IDLE_AFTER).unwrap();
    driver
}

#[test]
#[ignore = "slow"]
fn a_large_snapshot_writes_each_byte_once_and_its_offer_is_its_size() {
    for (count, value_bytes) in [(8_000, 500), (4, MIB as usize)] {
        let mut driver = filled(count, value_bytes, 0);
        let mut transfer = Transfer::begin(&mut driver).unwrap();
        let before = with_disk(|disk| disk.written_bytes);
        transfer.complete(&mut driver);
        driver.idle(10 * IDLE_AFTER).unwrap();

        let written = with_disk(|disk| disk.written_bytes) - before;
        let data: usize = transfer.state.iter().map(|(key, value)| key.len() + value.len()).sum();
        println!("wrote {written} bytes for {data} of data");
        assert!(written < data as u64 * 13 / 10);
        assert!(driver.store().state_bytes(RECEIVER).abs_diff(transfer.offered_bytes) < transfer.offered_bytes / 100);
        assert!(transfer.sent_bytes > transfer.offered_bytes / 100 * 98);
    }
}

#[test]
fn compressed_blocks_travel_as_they_are_stored_and_keep_their_slots() {
    let mut driver = filled(2_000, 100, 400);
    retain(&mut driver, SlotSet::ALL.iter().step_by(2).collect());
    commit(&mut driver).unwrap();
    driver.idle(20 * IDLE_AFTER).unwrap();

    let mut transfer = Transfer::begin(&mut driver).unwrap();
    transfer.complete(&mut driver);
    assert!(transfer.sent_bytes < 200 * transfer.state.len() as u64, "{}", transfer.sent_bytes);
    assert!(!driver.store().has_orphaned_keys(RECEIVER));
}

#[test]
fn garbage_and_orphaned_keys_stay_at_the_sender() {
    let delete = |driver: &mut Driver| (0..300).for_each(|number| driver.store().delete(Space::State, key(1, number)));
    let split = |driver: &mut Driver| retain(driver, SlotSet::ALL.iter().step_by(4).collect());
    for remove_most in [delete, split] {
        let mut driver = filled(400, 1_000, 0);
        remove_most(&mut driver);
        let mut transfer = Transfer::begin(&mut driver).unwrap();
        transfer.complete(&mut driver);
        assert!(transfer.offered_bytes.max(driver.store().state_bytes(RECEIVER)) < 1_100 * transfer.state.len() as u64);
    }
}

#[test]
fn the_sender_repairs_one_page_and_never_skips_an_unreadable_block() {
    for (damaged, is_repairable) in [(50_000..50_100, true), (50_000..70_000, false)] {
        let mut driver = filled(400, 1_000, 0);
        let mut transfer = Transfer::begin(&mut driver).unwrap();
        let largest = files_in("tables").into_iter().max_by_key(|file| file.lock().bytes.len()).unwrap();
        largest.lock().bytes[damaged].fill(0);

        if is_repairable {
            transfer.complete(&mut driver);
            continue;
        }
        for _ in 0..5 {
            assert!(matches!(transfer.run(&mut driver, u32::MAX), Err(StorageError::Unreadable { group: SENDER, .. })));
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_malformed_part_or_a_full_disk_fails_only_the_snapshot() {
    let block = |first, second| vec![254, 21, 1, 0, 1, first, 1, 0, 1, second, 0, 0, 0, 0, 4, 0, 0, 0, 2, 0, 0, 0, 0];
    let record = |key: &[u8], value: &[u8]| [&[2], &fulcrum_types::codec::encode(&(key, value))[..]].concat();
    let mut driver = filled(0, 0, 0);
    let mut noise = vec![0; 9 * MIB as usize];
    driver.random.fill(&mut noise);
    with_disk(|disk| disk.limit(1024 * MIB, MIB));

    for (content, expected) in [
        ([block(2, 3), record(b"key", b"value")].concat(), StagingProgress::Written),
        (block(3, 2), StagingProgress::Failed),
        (block(2, 99), StagingProgress::Failed),
        (block(2, 3)[..20].to_vec(), StagingProgress::Failed),
        (block(2, 3).repeat(30), StagingProgress::Failed),
        (record(&[0; 1 << 16], b""), StagingProgress::Failed),
        ([record(b"a", &noise), record(b"b", b"")].concat(), StagingProgress::Failed),
    ] {
        let mut receiver = GroupStore::open(driver.store(), RECEIVER).unwrap().storage;
        for (number, content) in [(0, &[255][..]), (1, &content)] {
            let chunk = SnapshotChunk { number, data: add_checksum(content), last: None, offer: None };
            receiver.stage_snapshot(driver.store(), TRANSFER, &chunk).unwrap();
        }
        assert!(driver.store().pending_bytes() >= content.len());
        driver.idle(2 * IDLE_AFTER).unwrap();
        assert_eq!(receiver.staging_progress(), expected);
        commit(&mut driver).unwrap();
    }
    assert_eq!(table_bytes(), 0);
}
