//! Restarts on existing data, and the deletion of data.

mod leaving;

use super::fake::*;
use crate::event::{Event, Observation, Output};
use fulcrum_cluster::map::{ClusterMap, NodeInfo};
use fulcrum_replication::{Divergence, Effect, HardState, Input, LogChange};
use fulcrum_storage::{Generation, MemoryDisk, Space, StateKind, StorageError, state_key};
use fulcrum_types::*;
use std::sync::Arc;

fn hard(data: u64) -> LogChange {
    LogChange::HardState(HardState { data: DataId(data), ..HardState::default() })
}

/// Prepares `disk` with data from an earlier run of the node, which writes a hard state and two entries and applies the
/// first entry.
fn earlier_incarnation(disk: &MemoryDisk, fsync: Fsync, clean: bool) {
    let mut bench = Bench::on(disk.clone(), options(Mode::Sync, fsync));
    bench.effects(
        0,
        vec![
            Effect::Write { id: WriteId(1), change: hard(5) },
            append(2, 1, 1, &[put("a", "1"), put("b", "2")]),
            Effect::Commit { through: Index(1) },
        ],
    );
    bench.sync(1);
    if clean {
        bench.node.close().unwrap();
        while disk.complete().is_some() {}
    } else {
        drop(bench.node);
        disk.crash(usize::MAX);
    }
}

fn restored(bench: &Bench) -> (DataId, Vec<Index>, Index) {
    let restored = bench.stage.restored.lock().unwrap();
    let last = restored.last().unwrap();
    (last.data, last.log.iter().map(|e| e.position.index).collect(), last.applied)
}

#[test]
fn an_older_disk_is_detected_when_the_metadata_store_returns() {
    for (recorded, is_older) in [(0, false), (7, true)] {
        let disk = MemoryDisk::new();
        earlier_incarnation(&disk, Fsync::Always, false);
        let mut bench = Bench::bare(disk);
        bench.handle(0, Event::DiskVersionUnknown);
        bench.handle(0, Event::Map(Arc::new(map(options(Mode::Sync, Fsync::Always)))));
        // An increment before the comparison could hide that the disk is older.
        bench.tick(10_000);
        bench.sync(10_000);
        assert!(!bench.out.iter().any(|o| matches!(o, Output::RecordDiskVersion { .. })));
        bench.handle(10_001, Event::DiskVersion { recorded });
        let is_result = |input: &Input| matches!(input, Input::DiskChecked { reverted } if *reverted == is_older);
        assert!(bench.inputs().iter().any(is_result));
    }
}

#[test]
fn the_disk_version_rises_every_500_ms_while_the_node_writes() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    bench.handle(0, Event::DiskVersion { recorded: 0 });
    for index in 1..=20 {
        bench.effects(100 * index, vec![append(index, 1, index, &[put("a", "1")])]);
        bench.sync(100 * index);
    }
    let is_increment = |output: &&Output| matches!(output, Output::RecordDiskVersion { .. });
    assert_eq!(bench.out.iter().filter(is_increment).count(), 4);
}

#[test]
fn a_replica_on_an_empty_disk_gets_a_new_data_id() {
    let bench = Bench::new(options(Mode::Sync, Fsync::Always));
    assert_eq!(restored(&bench), (DataId(101), vec![], Index(0)));
}

#[test]
fn the_data_id_survives_only_synced_writes_or_a_clean_shutdown() {
    let cases = [
        (Fsync::Always, false, 5),
        (Fsync::Always, true, 5),
        (Fsync::Interval, true, 5),
        (Fsync::Interval, false, 101),
        (Fsync::Never, false, 101),
    ];
    for (fsync, clean, data) in cases {
        let disk = MemoryDisk::new();
        earlier_incarnation(&disk, fsync, clean);
        let bench = Bench::on(disk, options(Mode::Sync, fsync));
        let (found, log, _) = restored(&bench);
        assert_eq!(found, DataId(data), "wrong data id (fsync: {fsync}, clean shutdown: {clean})");
        assert_eq!(log, [Index(1), Index(2)]);
    }
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "wrong data id")]
fn the_planted_reuse_of_a_data_id_is_found() {
    let _active = fulcrum_types::planted::activate("KeepDataId");
    the_data_id_survives_only_synced_writes_or_a_clean_shutdown();
}

#[test]
fn a_clean_shutdown_before_the_first_map_does_not_hide_an_earlier_crash() {
    let disk = MemoryDisk::new();
    earlier_incarnation(&disk, Fsync::Never, false);
    Bench::bare(disk.clone()).node.close().unwrap();
    while disk.complete().is_some() {}
    assert_eq!(restored(&Bench::on(disk, options(Mode::Sync, Fsync::Never))).0, DataId(101));
}

#[test]
fn applied_entries_stay_committed_after_the_state_is_lost() {
    let disk = MemoryDisk::new();
    earlier_incarnation(&disk, Fsync::Always, false);
    let bench = Bench::on(disk, options(Mode::Sync, Fsync::Always));
    let restored = bench.stage.restored.lock().unwrap();
    let last = restored.last().unwrap();
    assert_eq!((last.applied, last.hard_state.as_ref().map(|hard| hard.commit)), (Index(0), Some(Index(1))));
}

#[test]
fn unapplied_entries_are_applied_after_a_restart() {
    let disk = MemoryDisk::new();
    earlier_incarnation(&disk, Fsync::Always, true);
    let mut bench = Bench::on(disk, options(Mode::Sync, Fsync::Always));
    bench.effects(0, vec![Effect::Commit { through: Index(2) }]);
    assert!(bench.inputs().iter().any(|i| matches!(i, Input::Applied { through: Index(2) })));
    assert_eq!(bench.node.checksum(GROUP).unwrap().map(|(index, _)| index), Some(Index(2)));
}

#[test]
fn a_replica_that_returns_during_its_removal_gets_a_new_data_id() {
    let disk = MemoryDisk::new();
    earlier_incarnation(&disk, Fsync::Always, true);
    let options = options(Mode::Sync, Fsync::Always);
    let mut bench = Bench::on(disk, options.clone());
    let id = map(options.clone()).cluster_id().clone();
    let without = ClusterMap::new(id).with_version(MapVersion(1000));
    bench.handle(0, Event::Map(Arc::new(without)));
    let again = map(options).with_version(MapVersion(1001));
    bench.handle(1, Event::Map(Arc::new(again)));
    let (data, log, applied) = restored(&bench);
    assert_ne!(data, DataId(5));
    assert_eq!((log, applied), (vec![], Index(0)));
}

#[test]
fn a_replica_with_a_damaged_log_and_no_intact_peer_stops_and_keeps_its_data() {
    let disk = MemoryDisk::new();
    earlier_incarnation(&disk, Fsync::Always, true);
    assert!(disk.corrupt_log_entry(GROUP, Index(1)));
    let log = disk.dump(Space::Log);
    let mut bench = Bench::on(disk, options(Mode::Sync, Fsync::Always));
    bench.effects(10_000, Vec::new());
    bench.sync(10_000);

    let status = bench.node.status();
    assert!(status.stopped.contains_key(&GROUP) && status.damaged.contains_key(&GROUP));
    assert_eq!(bench.disk.dump(Space::Log), log);
}

#[test]
fn a_node_with_a_failed_disk_stops_and_acknowledges_nothing() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let reason = "input/output error".to_owned();
    bench.disk.fail_writes(StorageError::WriteFailed { path: "/data".into(), reason });
    bench.script(|_, input| match input {
        Input::Propose { commands } => {
            let proposed =
                commands.iter().map(|proposal| Effect::Proposed { id: proposal.id, position: position(1, 1) });
            std::iter::once(append(1, 1, 1, &[put("a", "1")])).chain(proposed).collect()
        }
        _ => Vec::new(),
    });
    bench.ask(0, 1, write(vec![put("a", "1")]));
    bench.iterate(0);
    bench.ask(0, 2, get("a", Level::Linearizable));
    bench.sync(1);
    let fatal = bench.out.iter().any(|o| matches!(o, Output::Fatal { reason } if reason.contains("/data")));
    assert!(fatal, "{:?}", bench.out);
    bench.ask(2, 3, get("a", Level::Eventual));
    bench.iterate(2);
    let codes: Vec<_> = bench.replies().into_iter().map(|(id, r)| (id, r.unwrap_err().code())).collect();
    assert_eq!(codes, [(1, "UNKNOWN"), (2, "STOPPED"), (3, "STOPPED")]);
    assert!(bench.node.status().fatal.is_some());
}

#[test]
fn an_entry_that_cannot_be_decoded_stops_the_replica() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let payload = Payload::Command(bytes::Bytes::from_static(b"\xff?"));
    let entry = Entry { position: position(1, 1), time: ReplicatedTime(1), payload };
    let change = LogChange::Append(vec![entry]);
    bench.effects(0, vec![Effect::Write { id: WriteId(1), change }, Effect::Commit { through: Index(1) }]);
    assert!(bench.node.status().stopped.contains_key(&GROUP));
    bench.ask(1, 1, get("a", Level::Eventual));
    bench.iterate(1);
    assert_eq!(bench.replies()[0].1.as_ref().unwrap_err().code(), "STOPPED");
}

#[test]
fn a_write_that_a_halt_has_rejected_never_enters_the_log() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    bench.disk.damage(Space::State, state_key(GROUP, Generation(0), StateKind::Value, b"a"), false);

    // The first entry takes all work of this iteration. The replica applies the second when it proposes the write.
    let large = (0..9_000).map(|key| WriteOp::new(bytes::Bytes::from(format!("k{key}")), Mutation::Delete)).collect();
    let entry =
        |index, ops| Entry { position: position(1, index), time: ReplicatedTime(1), payload: write_command(ops) };
    let change = LogChange::Append(vec![entry(1, large), entry(2, vec![put("a", "1")])]);
    bench.begin_effects(0, vec![Effect::Write { id: WriteId(1), change }, Effect::Commit { through: Index(2) }]);
    bench.ask(0, 1, write(vec![put("b", "2")]));
    assert!(bench.node.status().damaged.is_empty());

    bench.iterate(0);
    assert_eq!(bench.replies()[0].1.as_ref().unwrap_err().code(), "STOPPED");
    assert!(!bench.inputs().iter().any(|input| matches!(input, Input::Propose { .. })));
}

/// A divergence record for an entry that an old primary had but the surviving history lacks.
fn divergence() -> Divergence {
    let entry = Entry {
        position: position(1, 4),
        time: ReplicatedTime(1),
        payload: Payload::Command(bytes::Bytes::from_static(b"a client's command")),
    };
    Divergence {
        old_epoch: Epoch(1),
        new_epoch: Epoch(2),
        common: position(1, 3),
        entries: vec![entry],
        acknowledged_through: Index(4),
        complete: true,
    }
}

#[test]
fn loss_certificates_are_synced_even_without_fsync() {
    let mut bench = Bench::new(options(Mode::Async, Fsync::Never));
    let change = LogChange::Diverged(divergence());
    bench.effects(0, vec![Effect::Write { id: WriteId(1), change }]);
    assert_eq!(bench.disk.pending().map(|(_, sync)| sync), Some(true));
    let certificates = bench.node.certificates().unwrap();
    assert_eq!(certificates.len(), 1);
    assert_eq!((certificates[0].new_epoch, certificates[0].diverged.len()), (Epoch(2), 1));
    let recorded =
        |o: &Output| matches!(o, Output::Observed(Observation::DivergenceRecorded { entries: 1, acknowledged: 1, .. }));
    assert!(bench.out.iter().any(recorded));
}
