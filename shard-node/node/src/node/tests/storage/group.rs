//! Storage of one group: log, hard state, certificates, snapshots and damage.

use crate::kv::state_machine::{Applied, Limits, StateMachine, encode_writes};
use bytes::Bytes;
use fulcrum_replication::{Divergence, HardState, LogChange, SnapshotChunk, SnapshotMeta, TransferId};
use fulcrum_storage::*;
use fulcrum_types::*;
use std::sync::Arc;

pub(super) const GROUP: GroupId = GroupId(3);

pub(super) fn open(disk: &MemoryDisk) -> Store {
    Store::new(Box::new(disk.open(Arc::new(|_| {})).0))
}

fn open_group(disk: &MemoryDisk) -> (Store, GroupStore) {
    let store = open(disk);
    let group = GroupStore::open(&store, GROUP).unwrap().storage;
    (store, group)
}

/// Makes the log durable, but not the applied state.
fn sync_log(store: &mut Store, disk: &MemoryDisk) {
    store.require(Durability::Synced);
    store.close_iteration().unwrap();
    store.persisted(disk.complete().unwrap().id);
}

fn settle(store: &mut Store, disk: &MemoryDisk) {
    store.checkpoint();
    store.persisted(disk.complete().unwrap().id);
}

fn install_snapshot(transfer: u64, meta: &SnapshotMeta) -> LogChange {
    let transfer = TransferId(transfer);
    LogChange::InstallSnapshot { transfer, meta: meta.clone(), hard_state: HardState::default(), kept: Vec::new() }
}

fn compact(through: LogPosition) -> LogChange {
    LogChange::Compact { through, time: entry(1, through.index.0).time }
}

pub(super) fn entry(epoch: u64, index: u64) -> Entry {
    let key = Bytes::from(format!("key{:03}", index % 300));
    let mutation = Mutation::put(vec![index as u8; 2000]);
    let idempotency = IdempotencyKey {
        client: ClientId(index % 5),
        sequence: Sequence(index),
        issued_at_ms: 1000,
        low_water: Sequence(index.saturating_sub(20)),
    };
    let op = WriteOp::new(key, mutation);
    Entry {
        position: LogPosition::new(epoch, index),
        time: ReplicatedTime(1000 + index),
        payload: Payload::Command(encode_writes(&[WriteRequest::new(Some(idempotency), vec![op])])),
    }
}

fn entries(epoch: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    indexes.map(|index| entry(epoch, index)).collect()
}

fn change(group: &mut GroupStore, store: &mut Store, change: LogChange) {
    group.change(store, &change).unwrap();
}

pub(super) fn machine(store: &Store, group: &GroupStore) -> StateMachine {
    StateMachine::open(store, GROUP, group.generation(), Limits::default(), 100_000).unwrap()
}

#[test]
fn a_log_is_unchanged_after_a_restart() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    change(&mut group, &mut store, LogChange::Append(entries(1, 1..=10)));
    change(&mut group, &mut store, LogChange::Truncate { from: Index(8) });
    change(&mut group, &mut store, LogChange::Append(entries(2, 8..=12)));
    let through = LogPosition::new(1, 3);
    let mut machine = machine(&store, &group);
    for entry in entries(1, 1..=3) {
        machine.apply(&mut store, &entry).unwrap();
    }
    change(&mut group, &mut store, compact(through));
    let hard = HardState { epoch: Epoch(2), commit: Index(9), ..HardState::default() };
    change(&mut group, &mut store, LogChange::HardState(hard.clone()));
    settle(&mut store, &disk);
    let opened = GroupStore::open(&open(&disk), GROUP).unwrap();
    assert_eq!(opened.hard_state, Some(hard));
    assert_eq!(opened.base, LogBase { position: through, time: ReplicatedTime(1003) });
    assert_eq!(opened.log, [entries(1, 4..=7), entries(2, 8..=12)].concat());
    // Entries 1 to 7 share one log record, which stays on disk until all of them are compacted.
    assert_eq!(disk.dump(Space::Log).len(), 2);
    let (mut store, mut group) = open_group(&disk);
    let mut machine = self::machine(&store, &group);
    for entry in entries(1, 4..=7) {
        machine.apply(&mut store, &entry).unwrap();
    }
    let through = LogPosition::new(1, 7);
    change(&mut group, &mut store, compact(through));
    settle(&mut store, &disk);
    assert_eq!(disk.dump(Space::Log).len(), 1, "the compacted run must be deleted");
    let opened = GroupStore::open(&open(&disk), GROUP).unwrap();
    assert_eq!((opened.base.position, opened.log), (through, entries(2, 8..=12)));
}

#[test]
fn a_log_can_be_truncated_at_any_index_and_extended() {
    for from in 1..=12 {
        let disk = MemoryDisk::new();
        let (mut store, mut group) = open_group(&disk);
        for run in [1..=1, 2..=6, 7..=11] {
            change(&mut group, &mut store, LogChange::Append(entries(1, run)));
        }
        settle(&mut store, &disk);
        store.take_accesses();
        change(&mut group, &mut store, LogChange::Truncate { from: Index(from) });
        assert_eq!(group.last(), Index(from - 1));
        assert!(store.take_accesses().iter().all(|(_, is_write)| *is_write), "a truncation must not read");
        let mut expected = entries(1, 1..=from - 1);
        // The second truncation removes the run that has ended the first one.
        for epoch in [2, 3] {
            change(&mut group, &mut store, LogChange::Truncate { from: Index(from) });
            expected.truncate(from as usize - 1);
            assert_eq!(GroupStore::open(&store, GROUP).unwrap().log, expected);
            expected.extend(entries(epoch, from..=from + 1));
            change(&mut group, &mut store, LogChange::Append(entries(epoch, from..=from + 1)));
            let read = group.entries(&store, Index(1), group.last()).unwrap();
            assert_eq!(Vec::from_iter(read.map(|noted| noted.unwrap().entry)), expected);
        }
        settle(&mut store, &disk);
        assert_eq!(GroupStore::open(&open(&disk), GROUP).unwrap().log, expected);
    }
}

#[test]
fn truncation_removes_the_annotations_of_the_entries() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    change(&mut group, &mut store, LogChange::Append(entries(1, 1..=6)));
    for index in [2, 4, 6] {
        put_annotation(&mut store, GROUP, Index(index), b"an earlier history's");
    }
    change(&mut group, &mut store, LogChange::Truncate { from: Index(4) });
    change(&mut group, &mut store, LogChange::Append(entries(2, 4..=6)));
    let noted = group.entries(&store, Index(1), Index(6)).unwrap();
    let noted: Vec<_> = noted.map(|noted| noted.unwrap().annotation.is_some()).collect();
    assert_eq!(noted, [false, true, false, false, false, false]);
}

#[test]
fn a_long_append_is_split_into_runs_of_bounded_size() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    change(&mut group, &mut store, LogChange::Append(entries(1, 1..=1000)));
    settle(&mut store, &disk);
    let records = disk.dump(Space::Log);
    assert!(records.iter().all(|(_, record)| record.len() < 140_000));
    assert!(records.len() < 20, "the log has {} runs", records.len());
    assert_eq!(GroupStore::open(&open(&disk), GROUP).unwrap().log, entries(1, 1..=1000));
}

#[test]
fn a_compaction_reaches_the_disk_only_together_with_the_applied_state() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    let mut machine = self::machine(&store, &group);

    change(&mut group, &mut store, LogChange::Append(entries(1, 1..=30)));
    for entry in entries(1, 1..=30) {
        machine.apply(&mut store, &entry).unwrap();
    }
    sync_log(&mut store, &disk);
    assert!(disk.dump(Space::State).is_empty(), "applied state must be deferred");
    let after_crash = GroupStore::open(&open(&disk.survivor()), GROUP).unwrap();
    assert_eq!(after_crash.log, entries(1, 1..=30));
    let through = LogPosition::new(1, 10);
    change(&mut group, &mut store, compact(through));
    sync_log(&mut store, &disk);
    assert_eq!(GroupStore::open(&open(&disk.survivor()), GROUP).unwrap().log, entries(1, 1..=30));
    settle(&mut store, &disk);
    let reopened = open(&disk.survivor());
    let group = GroupStore::open(&reopened, GROUP).unwrap().storage;
    assert_eq!(self::machine(&reopened, &group).applied().position.index, Index(30));
    let (start, end) = state_range(GROUP, group.generation(), StateKind::Outcome);
    assert_eq!(reopened.range(Space::State, &start, &end).count(), 20, "the clients hold the 10 outcomes with a mark");
}

#[test]
fn applied_entries_count_as_committed_after_the_state_is_lost() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    change(&mut group, &mut store, LogChange::HardState(HardState::default()));
    change(&mut group, &mut store, LogChange::Append(entries(1, 1..=30)));
    let mut machine = self::machine(&store, &group);
    for entry in entries(1, 1..=20) {
        machine.apply(&mut store, &entry).unwrap();
    }
    group.note_applied(&mut store, Index(20));
    sync_log(&mut store, &disk);
    disk.crash(0);
    let mut store = open(&disk);
    let mut opened = GroupStore::open(&store, GROUP).unwrap();
    assert_eq!(opened.hard_state.map(|hard| hard.commit), Some(Index(20)));
    assert_eq!(self::machine(&store, &opened.storage).applied(), Applied::default());
    // `DropState` also resets the applied index, so no entry counts as committed afterwards.
    change(&mut opened.storage, &mut store, LogChange::DropState { hard_state: Default::default() });
    settle(&mut store, &disk);
    let opened = GroupStore::open(&open(&disk), GROUP).unwrap();
    assert_eq!(opened.hard_state.map(|hard| hard.commit), Some(Index::ZERO));
}

#[test]
fn truncation_after_a_crash_removes_old_annotations() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    change(&mut group, &mut store, LogChange::Append(entries(1, 1..=10)));
    for index in [3, 6, 10] {
        put_annotation(&mut store, GROUP, Index(index), b"noted");
    }
    // The annotations reach the disk, but the applied state of the same entries does not. After a crash, these entries
    // count as not applied.
    sync_log(&mut store, &disk);
    disk.crash(0);
    let (mut store, mut group) = open_group(&disk);
    change(&mut group, &mut store, LogChange::Truncate { from: Index(6) });
    change(&mut group, &mut store, LogChange::Append(entries(2, 6..=12)));
    let noted = group.entries(&store, Index(1), Index(12)).unwrap();
    let noted = noted.map(Result::unwrap).filter(|noted| noted.annotation.is_some());
    assert_eq!(noted.map(|noted| noted.entry.position.index.0).collect::<Vec<_>>(), [3]);
}

#[test]
fn damage_to_one_group_does_not_affect_others() {
    type Harm = fn(&MemoryDisk) -> bool;
    let harms: [(Harm, u64); 3] = [
        (|d| d.corrupt_log_entry(GROUP, Index(4)), 4),
        (|d| d.lose_log_entry(GROUP, Index(2)), 2),
        (|d| d.lose_log_entry(GROUP, Index(6)), 4),
    ];
    for (harm, at) in harms {
        let disk = MemoryDisk::new();
        let mut store = open(&disk);
        for id in [GROUP, GroupId(4)] {
            let mut group = GroupStore::open(&store, id).unwrap().storage;
            for run in [1..=1, 2..=3, 4..=6] {
                change(&mut group, &mut store, LogChange::Append(entries(1, run)));
            }
            change(
                &mut group,
                &mut store,
                LogChange::HardState(HardState { commit: Index(6), ..HardState::default() }),
            );
        }
        settle(&mut store, &disk);
        assert!(harm(&disk));
        let mut store = open(&disk);
        let error = GroupStore::open(&store, GROUP).err().unwrap();
        assert!(matches!(error, StorageError::Corrupt { group: GROUP, index: Index(i), .. } if i == at), "{error}");
        assert_eq!(GroupStore::open(&store, GroupId(4)).unwrap().log.len(), 6);
        GroupStore::reset(&mut store, GROUP).unwrap();
        settle(&mut store, &disk);
        let opened = GroupStore::open(&open(&disk), GROUP).unwrap();
        assert_eq!((opened.hard_state, opened.log.len()), (None, 0));
    }
}

#[test]
fn a_repeated_certificate_is_stored_once_and_survives_a_reset() {
    let disk = MemoryDisk::new();
    let (mut store, mut group) = open_group(&disk);
    let promotion = LogPosition::new(1, 4);
    let (old_epoch, new_epoch) = (Epoch(1), Epoch(2));
    change(&mut group, &mut store, LogChange::OpenCertificate { old_epoch, new_epoch, promotion, deposed: None });
    let member = Member::new(3, 3);
    let missed = LogChange::EpochNeverLed { member, first: Epoch(1), last: new_epoch, before: None };
    change(&mut group, &mut store, missed);
    change(&mut group, &mut store, LogChange::EmptyEpoch { epoch: new_epoch });
    let diverged = Divergence {
        old_epoch,
        new_epoch,
        common: promotion,
        entries: entries(1, 5..=7),
        acknowledged_through: Index(6),
        complete: true,
    };
    for _ in 0..2 {
        change(&mut group, &mut store, LogChange::Diverged(diverged.clone()));
    }
    GroupStore::reset(&mut store, GROUP).unwrap();
    settle(&mut store, &disk);
    let store = open(&disk);
    let opening = Some(Opening { old_epoch, promotion, deposed: None });
    let expected = Certificate {
        group: GROUP,
        new_epoch,
        opening,
        diverged: vec![diverged],
        empty: true,
        never_led: Some(EpochNeverLed { member, first: Epoch(1), before: None }),
    };
    assert_eq!(certificates(&store, GROUP).unwrap(), [expected]);
    assert!(certificates(&store, GroupId(2)).unwrap().is_empty());
}

/// Creates a store with a group that has applied the entries 1 through `last`.
fn filled(disk: &MemoryDisk, last: u64) -> (Store, GroupStore, StateMachine) {
    let (mut store, mut group) = open_group(disk);
    let mut machine = machine(&store, &group);
    for entry in entries(1, 1..=last) {
        change(&mut group, &mut store, LogChange::Append(vec![entry.clone()]));
        machine.apply(&mut store, &entry).unwrap();
    }
    settle(&mut store, disk);
    (store, group, machine)
}

fn parts(store: &Store, group: &GroupStore) -> (Vec<SnapshotChunk>, SnapshotMeta) {
    let mut source = SnapshotSource::new(store, GROUP, group.generation());
    let parts: Vec<_> = std::iter::from_fn(|| source.next_part().unwrap()).collect();
    let meta = parts.last().unwrap().last.clone().unwrap();
    (parts, meta)
}

#[test]
fn replaying_the_log_after_any_crash_restores_the_state() {
    let (store, _, machine_) = filled(&MemoryDisk::new(), 200);
    let expected = machine_.checksum(&store).unwrap();
    for survivors in 0..4 {
        let disk = MemoryDisk::new();
        let (mut store, mut group) = open_group(&disk);
        let mut live = machine(&store, &group);
        change(&mut group, &mut store, LogChange::Append(entries(1, 1..=200)));
        store.flush(Durability::Synced);
        store.persisted(disk.complete().unwrap().id);
        for (count, entry) in entries(1, 1..=200).iter().enumerate() {
            live.apply(&mut store, entry).unwrap();
            if count % 50 == 40 {
                settle(&mut store, &disk);
            }
            if count == 50 * survivors {
                break;
            }
        }
        disk.crash(0);
        let mut store = open(&disk);
        let opened = GroupStore::open(&store, GROUP).unwrap();
        let mut machine = machine(&store, &opened.storage);
        let applied = machine.applied().position.index;
        assert_eq!(applied, Index([0, 41, 91, 141][survivors]));
        for entry in opened.log.iter().filter(|e| e.position.index > applied) {
            machine.apply(&mut store, entry).unwrap();
        }
        assert_eq!(machine.checksum(&store).unwrap(), expected);
    }
}

#[test]
fn a_snapshot_contains_the_whole_state() {
    let source_disk = MemoryDisk::new();
    let (source, source_group, source_machine) = filled(&source_disk, 900);
    let (parts, meta) = parts(&source, &source_group);
    assert!(parts.len() > 2);
    assert!(parts.iter().all(|p| p.data.len() <= SNAPSHOT_PART_BYTES + 16));
    let disk = MemoryDisk::new();
    let (mut store, mut group, _) = filled(&disk, 40);
    for part in &parts {
        group.stage_snapshot(&mut store, TransferId(7), part).unwrap();
        group.stage_snapshot(&mut store, TransferId(7), part).unwrap();
    }
    change(&mut group, &mut store, install_snapshot(7, &meta));
    settle(&mut store, &disk);
    let mut store = open(&disk);
    let opened = GroupStore::open(&store, GROUP).unwrap();
    assert_eq!((opened.base.position, opened.log.len()), (meta.position, 0));
    let mut installed = machine(&store, &opened.storage);
    assert_eq!(installed.checksum(&store).unwrap(), source_machine.checksum(&source).unwrap());
    let states = |disk: &MemoryDisk| disk.dump(Space::State).len();
    assert_eq!(states(&disk), states(&source_disk), "the old state must be deleted");
    let (mut source, mut source_machine) = (source, source_machine);
    for entry in entries(2, 901..=910) {
        let here = installed.apply(&mut store, &entry).unwrap();
        assert_eq!(here, source_machine.apply(&mut source, &entry).unwrap());
    }
}

#[test]
fn an_interrupted_snapshot_installation_keeps_the_old_state() {
    let (source, source_group, _) = filled(&MemoryDisk::new(), 900);
    let (parts, meta) = parts(&source, &source_group);
    let disk = MemoryDisk::new();
    let (mut store, mut group, before) = filled(&disk, 40);
    let checksum = before.checksum(&store).unwrap();
    let records = disk.dump(Space::State).len();
    for part in &parts {
        group.stage_snapshot(&mut store, TransferId(7), part).unwrap();
        settle(&mut store, &disk);
    }
    change(&mut group, &mut store, install_snapshot(7, &meta));
    disk.crash(0);
    let mut store = open(&disk);
    let mut opened = GroupStore::open(&store, GROUP).unwrap();
    assert_eq!(opened.log.len(), 40);
    assert_eq!(machine(&store, &opened.storage).checksum(&store).unwrap(), checksum);
    opened.storage.clear_leftovers(&mut store);
    settle(&mut store, &disk);
    assert_eq!(disk.dump(Space::State).len(), records, "the incomplete snapshot must be deleted");
}

#[test]
fn an_incomplete_or_damaged_snapshot_is_rejected() {
    let (source, source_group, _) = filled(&MemoryDisk::new(), 900);
    let (parts, meta) = parts(&source, &source_group);
    let disk = MemoryDisk::new();
    let (mut store, mut group, _) = filled(&disk, 10);
    let generation = group.generation();
    let mut install = |chunks: &[&SnapshotChunk], meta: &SnapshotMeta| {
        for chunk in chunks {
            group.stage_snapshot(&mut store, TransferId(1), chunk)?;
        }
        group.change(&mut store, &install_snapshot(1, meta))
    };
    let all: Vec<_> = parts.iter().collect();
    let mut damaged = parts[0].clone();
    damaged.data = damaged.data.slice(1..);
    let wrong = SnapshotMeta { time: ReplicatedTime(1), ..meta.clone() };
    for outcome in [
        install(&all[1..], &meta),
        install(&[&parts[0], &parts[2]], &meta),
        install(&all[..1], &meta),
        install(&[&damaged], &meta),
        install(&all, &wrong),
    ] {
        assert!(matches!(outcome, Err(StorageError::BadSnapshot { .. })), "{outcome:?}");
    }
    assert_eq!(install(&all, &meta), Ok(()));
    assert_ne!(group.generation(), generation);
}

#[test]
fn dropping_the_state_stores_the_hard_state() {
    let disk = MemoryDisk::new();
    let (mut store, mut group, _) = filled(&disk, 30);
    let hard_state = HardState { epoch: Epoch(4), ..HardState::default() };
    change(&mut group, &mut store, LogChange::DropState { hard_state });
    assert_eq!(machine(&store, &group).applied(), Applied::default());
    settle(&mut store, &disk);
    let mut store = open(&disk);
    let opened = GroupStore::open(&store, GROUP).unwrap();
    assert_eq!(opened.hard_state.map(|h| h.epoch), Some(Epoch(4)));
    assert!(opened.log.is_empty());
    GroupStore::remove(&mut store, GROUP, KeptRecords::Nothing);
    settle(&mut store, &disk);
    assert!(Space::ALL.iter().all(|space| disk.dump(*space).is_empty()));
}
