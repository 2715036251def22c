//! A replica must stop, and keep its data, if its group has a cluster version that this release does not support.

use super::*;
use crate::log::ReplicaFault;
use fulcrum_replication::contract::{HardState, LogChange, TransferId};
use fulcrum_storage::SnapshotSource;
use fulcrum_types::Release;

fn too_new() -> ClusterVersion {
    ClusterVersion(Release::current().newest.0 + 1)
}

fn stops_the_replica(fault: impl Into<ReplicaFault>) -> bool {
    matches!(fault.into(), ReplicaFault::Stopped(reason) if reason.contains("does not support it"))
}

#[test]
fn an_upgrade_to_an_unknown_version_is_not_applied() {
    let mut bench = Bench::new(Limits::default());
    let upgrade = |version| Payload::Command(Command::Upgrade(version).encode());
    assert_eq!(bench.apply(1, upgrade(ClusterVersion(0))), Ok(ApplyOutcome::Noop));
    assert!(stops_the_replica(bench.apply(1, upgrade(too_new())).unwrap_err()));
    bench.restart();
    assert_eq!(bench.machine.cluster_version(), ClusterVersion::FIRST);
    assert_eq!(bench.machine.applied().position.index, Index(1));
}

#[test]
fn a_snapshot_carries_the_version_and_an_unknown_one_is_not_taken_for_damage() {
    let mut source = Bench::new(Limits::default());
    source.write(1, None, put("a", "1"));
    let place = source.machine.place;
    source.store.put(Space::State, place.key(StateKind::ClusterVersion, &[]), codec::encode(&too_new()));
    source.store.put(Space::State, place.key(StateKind::Slots, &[]), "a newer format".into());
    let chunk = SnapshotSource::new(&source.store, GROUP, place.generation).next_part().unwrap().unwrap();

    let Bench { mut store, .. } = Bench::new(Limits::default());
    let (mut group, transfer) = (GroupStore::open(&store, GROUP).unwrap().storage, TransferId(1));
    group.stage_snapshot(&mut store, transfer, &chunk).unwrap();
    let install = LogChange::InstallSnapshot {
        transfer,
        meta: chunk.last.unwrap(),
        hard_state: HardState::default(),
        kept: Vec::new(),
    };
    group.change(&mut store, &install).unwrap();
    let opened = StateMachine::open(&store, GROUP, group.generation(), Limits::default(), 10_000);
    assert!(stops_the_replica(opened.err().unwrap()));
}

#[test]
fn a_snapshot_that_cannot_be_decoded_does_not_discard_the_replica() {
    let mut source = Bench::new(Limits::default());
    source.write(1, None, put("a", "1"));
    let mut chunk = SnapshotSource::new(&source.store, GROUP, Generation(0)).next_part().unwrap().unwrap();
    chunk.data = [&[codec::FORMAT + 1], &chunk.data[1..]].concat().into();

    let Bench { mut store, .. } = Bench::new(Limits::default());
    let mut group = GroupStore::open(&store, GROUP).unwrap().storage;
    let error = group.stage_snapshot(&mut store, TransferId(1), &chunk).unwrap_err();
    assert!(matches!(error.into(), ReplicaFault::Damaged(reason) if reason.contains("of a snapshot")));
}
