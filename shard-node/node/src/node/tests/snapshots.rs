//! Snapshots that one replica sends and another installs.

use super::fake::*;
use crate::event::{Observation, Output};
use bytes::Bytes;
use fulcrum_replication::{Effect, Input, LogChange, SnapshotChunk, TransferId};
use fulcrum_types::*;

const TO: NodeId = NodeId(2);
const TRANSFER: TransferId = TransferId(9);

/// A replica that has applied this many writes of 100 KiB each.
fn source(writes: u64) -> Bench {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let large =
        |i: u64| WriteOp::new(Bytes::from(format!("key{i}")), Mutation::put(Bytes::from(vec![b'x'; 100 * 1024])));
    let ops: Vec<WriteOp> = (1..=writes).map(large).collect();
    bench.effects(0, vec![append(1, 1, 1, &ops), Effect::Commit { through: Index(writes) }]);
    bench.sync(0);
    bench.inputs();
    bench
}

fn part(bench: &mut Bench, effect: Effect) -> Option<SnapshotChunk> {
    bench.effects(1, vec![effect]);
    bench.inputs().into_iter().find_map(|input| match input {
        Input::SnapshotPart { to: TO, transfer: TRANSFER, chunk } => Some(chunk),
        _ => None,
    })
}

fn next(number: u64) -> Effect {
    Effect::SnapshotNext { to: TO, transfer: TRANSFER, number }
}

fn all_parts(bench: &mut Bench) -> Vec<SnapshotChunk> {
    let mut parts = vec![part(bench, Effect::SnapshotWanted { to: TO, transfer: TRANSFER }).unwrap()];
    while parts.last().is_some_and(|last| last.last.is_none()) {
        let number = parts.len() as u64;
        parts.push(part(bench, next(number)).unwrap());
    }
    parts
}

fn install(bench: &mut Bench, parts: &[SnapshotChunk]) {
    for chunk in parts {
        bench.effects(1, vec![Effect::SnapshotStage { transfer: TRANSFER, chunk: chunk.clone() }]);
        bench.sync(1);
    }
    let meta = parts.last().and_then(|chunk| chunk.last.clone()).unwrap();
    let change =
        LogChange::InstallSnapshot { transfer: TRANSFER, meta, hard_state: Default::default(), kept: Vec::new() };
    bench.effects(2, vec![Effect::Write { id: WriteId(1), change }]);
    bench.sync(2);
}

#[test]
fn a_snapshot_excludes_writes_during_its_transfer() {
    let mut from = source(10);
    let before = from.node.checksum(GROUP).unwrap();
    let mut parts = vec![part(&mut from, Effect::SnapshotWanted { to: TO, transfer: TRANSFER }).unwrap()];
    from.effects(1, vec![append(2, 1, 11, &[put("late", "1")]), Effect::Commit { through: Index(11) }]);
    while parts.last().unwrap().last.is_none() {
        let number = parts.len() as u64;
        parts.push(part(&mut from, next(number)).unwrap());
    }
    assert!(parts.len() > 2, "{} parts", parts.len());
    let mut to = Bench::new(options(Mode::Sync, Fsync::Always));
    install(&mut to, &parts);
    assert_eq!(to.node.checksum(GROUP).unwrap(), before);
    let installed = |o: &Output| matches!(o, Output::Observed(Observation::SnapshotInstalled { position, .. }) if position.index.0 == 10);
    assert!(to.out.iter().any(installed));
    to.effects(3, vec![append(2, 1, 11, &[put("late", "1")]), Effect::Commit { through: Index(11) }]);
    assert_eq!(to.node.checksum(GROUP).unwrap(), from.node.checksum(GROUP).unwrap());
}

#[test]
fn a_transfer_has_no_part_after_its_last_one_or_after_its_end() {
    let mut from = source(10);
    let count = all_parts(&mut from).len() as u64;
    assert_eq!(part(&mut from, next(count)), None);
    part(&mut from, Effect::SnapshotWanted { to: TO, transfer: TRANSFER }).unwrap();
    from.effects(1, vec![Effect::SnapshotDone { to: TO, transfer: TRANSFER }]);
    assert_eq!(part(&mut from, next(1)), None);
}

#[test]
fn large_records_beyond_the_memory_for_a_peer_wait() {
    let mut from = source(10);
    from.node.context.io.transfer_bytes = 16 * 1024;
    part(&mut from, Effect::SnapshotWanted { to: TO, transfer: TRANSFER }).unwrap();
    // Each call is a tick, at which the scripted core reports all parts as confirmed.
    for effects in [(1..5).map(next).collect(), Vec::new()] {
        from.effects(1, effects);
        assert_eq!(from.inputs().iter().filter(|input| matches!(input, Input::SnapshotPart { .. })).count(), 1);
    }
}

#[test]
fn a_snapshot_with_a_missing_part_is_not_installed() {
    let mut from = source(10);
    let mut parts = all_parts(&mut from);
    parts.remove(1);
    let mut to = Bench::new(options(Mode::Sync, Fsync::Always));
    install(&mut to, &parts);
    let rebuilding = |o: &Output| matches!(o, Output::Observed(Observation::Rebuilding { .. }));
    assert!(to.out.iter().any(rebuilding), "the replica must be rebuilt");
    assert_eq!(to.node.checksum(GROUP).unwrap().map(|(index, _)| index), Some(Index::ZERO));
    assert_eq!(to.node.status().fatal, None);
}
