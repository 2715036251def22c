//! Snapshots for a replica whose disk has little room.

use super::rebuilds::{KEYS, ORDERED, Rebuild, VALUE_BYTES};
use super::*;
use fulcrum_placement::AddKeyspace;
use fulcrum_replication::{Message, SnapshotChunk, SnapshotMeta, SnapshotOffer, TransferId};
use fulcrum_storage::{Fullness, Generation, Reader, Space, StateKind, state_key};

const DATA_BYTES: u64 = (KEYS * VALUE_BYTES) as u64;

/// Returns a group whose learner has an outdated state, and a disk of this size.
fn outdated(mode: Mode, capacity: u64) -> Rebuild {
    let mut rebuild = Rebuild::with_intact_disk(mode);
    overwrite_all(&mut rebuild);
    rebuild.world.disks[&rebuild.learner].set_capacity(capacity);
    rebuild
}

fn overwrite_all(rebuild: &mut Rebuild) {
    for key in 0..KEYS {
        rebuild.write(key);
        rebuild.world.pass(20);
    }
}

fn learner_values(rebuild: &Rebuild) -> usize {
    let records = rebuild.world.nodes[&rebuild.learner].context.io.store.range(Space::State, &[], &[]);
    records.filter(|record| record.as_ref().unwrap().1.len() >= VALUE_BYTES).count()
}

fn count(rebuild: &Rebuild, is_counted: impl Fn(&Observation) -> bool) -> usize {
    rebuild.world.observed.iter().filter(|(node, seen)| *node == rebuild.learner && is_counted(seen)).count()
}

fn deletions(rebuild: &Rebuild) -> usize {
    count(rebuild, |seen| matches!(seen, Observation::NewData { .. }))
}

/// Starts the learner, and writes for 15 s. A full disk would reject the writes.
fn write_beside_learner(rebuild: &mut Rebuild) {
    rebuild.world.start(rebuild.learner);
    for _ in 0..30 {
        rebuild.world.pass(500);
        rebuild.write(0);
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_deletes_its_old_state_first_only_if_the_snapshot_does_not_fit_beside_it() {
    for mode in ORDERED {
        for (capacity, expected) in [(DATA_BYTES * 3 / 2, 1), (DATA_BYTES * 3, 0)] {
            let mut rebuild = outdated(mode, capacity);
            write_beside_learner(&mut rebuild);
            rebuild.world.pass(1_000);

            let world = &rebuild.world;
            assert_eq!((deletions(&rebuild), world.in_sync().len()), (expected, 3), "{mode}");
            assert_eq!(world.checksums(), [world.checksums()[0]; 3], "{mode}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_voter_keeps_its_old_state_while_the_group_cannot_commit_without_it() {
    for mode in [Mode::Raft, Mode::Paxos] {
        let mut rebuild = outdated(mode, DATA_BYTES * 3 / 2);
        let third = NodeId(6 - rebuild.writer.0 - rebuild.learner.0);
        rebuild.world.start(rebuild.learner);
        rebuild.world.pass(500);
        let old_values = learner_values(&rebuild);
        rebuild.world.kill(third);
        rebuild.world.pass(15_000);
        assert_eq!((deletions(&rebuild), learner_values(&rebuild)), (0, old_values), "{mode}");

        rebuild.world.start(third);
        rebuild.world.pass(15_000);
        assert_eq!(deletions(&rebuild), 1, "{mode}");
        assert_eq!(rebuild.world.checksums(), [rebuild.world.checksums()[0]; 3], "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn a_former_primary_records_its_lost_writes_before_it_deletes_its_state() {
    let mut rebuild = Rebuild::with_intact_disk(Mode::Async);
    rebuild.world.start(rebuild.learner);
    rebuild.world.until_in_sync(3);
    rebuild.learner = rebuild.writer;
    rebuild.world.isolated = Some(rebuild.learner);
    rebuild.write(0);
    rebuild.world.kill(rebuild.learner);
    rebuild.world.isolated = None;
    rebuild.world.pass(5_000);

    rebuild.writer = rebuild.world.primary();
    rebuild.limit_nodes();
    overwrite_all(&mut rebuild);
    rebuild.world.disks[&rebuild.learner].set_capacity(DATA_BYTES * 3 / 2);
    write_beside_learner(&mut rebuild);

    let losses = count(&rebuild, |seen| matches!(seen, Observation::DivergenceRecorded { acknowledged: 1, .. }));
    assert_eq!((losses, deletions(&rebuild), rebuild.world.in_sync().len()), (1, 1, 3));
}

#[test]
#[ignore = "slow"]
fn a_snapshot_that_cannot_fit_waits_and_stops_no_write() {
    let mut rebuild = Rebuild::new(Mode::Sync);
    rebuild.world.disks[&rebuild.learner].set_capacity(DATA_BYTES / 2);
    write_beside_learner(&mut rebuild);
    let reports = count(&rebuild, |seen| matches!(seen, Observation::SnapshotLacksSpace { .. }));
    assert_eq!((reports, learner_values(&rebuild)), (1, 0));

    rebuild.world.disks[&rebuild.learner].set_capacity(DATA_BYTES * 2);
    rebuild.world.until_in_sync(3);
}

#[test]
fn a_learner_with_a_full_disk_stops_no_write() {
    let mut rebuild = Rebuild::new(Mode::Sync);
    rebuild.world.disks[&rebuild.learner].set_fullness(Fullness::Exhausted);
    write_beside_learner(&mut rebuild);
    assert_eq!(rebuild.world.in_sync().len(), 2);
}

#[test]
#[ignore = "slow"]
fn a_snapshot_that_keeps_the_disk_full_is_abandoned_and_sent_again() {
    let mut rebuild = Rebuild::new(Mode::Sync);
    rebuild.world.wire = Some(Vec::new());
    rebuild.world.start(rebuild.learner);
    while learner_values(&rebuild) < 10 {
        rebuild.world.inbox.extend(rebuild.world.wire.replace(Vec::new()).unwrap());
        rebuild.world.pass(20);
    }

    let disk = rebuild.world.disks[&rebuild.learner].clone();
    disk.set_fullness(Fullness::Full);
    rebuild.world.wire = None;
    rebuild.world.pass(16_000);
    assert_eq!(learner_values(&rebuild), 0);

    disk.set_fullness(Fullness::Normal);
    rebuild.world.pass(50_000);
    assert_eq!((learner_values(&rebuild), rebuild.world.in_sync().len()), (KEYS, 3));
}

#[test]
#[ignore = "slow"]
fn a_replica_keeps_its_old_state_while_the_primary_is_damaged() {
    let mut rebuild = outdated(Mode::Raft, DATA_BYTES * 3 / 2);
    for node in rebuild.world.nodes.keys() {
        let key = state_key(GROUP, Generation(0), StateKind::Value, b"key99");
        rebuild.world.disks[node].damage(Space::State, key, true);
    }
    rebuild.world.pass(500);
    rebuild.world.start(rebuild.learner);
    rebuild.world.pass(15_000);
    assert_eq!(deletions(&rebuild), 0);
}

#[test]
#[ignore = "slow"]
fn a_snapshot_that_cannot_fit_is_replaced_after_deletes() {
    let mut rebuild = Rebuild::new(Mode::Sync);
    rebuild.world.disks[&rebuild.learner].set_capacity(DATA_BYTES / 2);
    rebuild.world.start(rebuild.learner);
    rebuild.world.pass(2_000);
    for key in KEYS / 4..KEYS {
        let delete = WriteOp::new(format!("key{key}"), Mutation::Delete);
        rebuild.world.ask(rebuild.writer, write(vec![delete])).unwrap();
    }

    rebuild.world.pass(40_000);
    assert_eq!((learner_values(&rebuild), rebuild.world.in_sync().len()), (KEYS / 4, 3));
}

/// Returns a `raft` group whose learner has a part of a snapshot, and receives no further chunk.
fn with_stalled_snapshot() -> Rebuild {
    let mut rebuild = Rebuild::new(Mode::Raft);
    rebuild.world.disks[&rebuild.learner].set_capacity(DATA_BYTES * 3 / 2);
    rebuild.world.wire = Some(Vec::new());
    rebuild.world.start(rebuild.learner);
    while learner_values(&rebuild) < 10 {
        rebuild.world.inbox.extend(rebuild.world.wire.replace(Vec::new()).unwrap());
        rebuild.world.pass(20);
    }

    rebuild.world.loses_snapshots = true;
    rebuild.world.wire = None;
    rebuild
}

/// Returns whether the learner's node admits a large snapshot of another group.
fn admits_other_snapshot(rebuild: &mut Rebuild, group: GroupId) -> bool {
    let meta = SnapshotMeta { position: LogPosition::new(1, 1), time: Default::default(), epoch_starts: Vec::new() };
    let offer = Some(Box::new(SnapshotOffer { bytes: DATA_BYTES, meta, is_dispensable: false }));
    let chunk = SnapshotChunk { offer, number: 0, data: Default::default(), last: None };
    let body = Body::Snapshot { transfer: TransferId(1), chunk, covers: Index(1) };
    let message = Message { header: Default::default(), body };

    let node = rebuild.world.nodes.get_mut(&rebuild.learner).unwrap();
    node.disk_budget.admit(&mut node.context, &mut node.replicas, at(rebuild.world.ms), rebuild.writer, group, &message)
}

#[test]
#[ignore = "slow"]
fn a_stalled_snapshot_keeps_its_space_only_until_another_one_needs_it() {
    let mut rebuild = with_stalled_snapshot();
    let mut two_groups = map(rebuild.world.options.clone());
    let keyspace = two_groups.add_keyspace("other", rebuild.world.options.clone()).unwrap();
    let other = two_groups.groups_of(keyspace).next().unwrap();
    rebuild.world.iterate(rebuild.learner, Event::Map(Arc::new(two_groups.with_version(MapVersion(2)))));

    rebuild.world.pass(10_000);
    assert!(!admits_other_snapshot(&mut rebuild, other));
    rebuild.world.pass(20_000);
    assert!(learner_values(&rebuild) >= 10);

    assert!(!admits_other_snapshot(&mut rebuild, other));
    rebuild.world.pass(1_000);
    assert_eq!(learner_values(&rebuild), 0);
    assert!(admits_other_snapshot(&mut rebuild, other));

    rebuild.world.loses_snapshots = false;
    rebuild.world.pass(50_000);
    assert_eq!(learner_values(&rebuild), KEYS);
}

/// Starts a leaderless learner whose messages take 20 ms, and checks for 15 s that its disk does not fill up.
fn run_leaderless_learner(rebuild: &mut Rebuild) {
    rebuild.world.wire = Some(Vec::new());
    rebuild.world.start(rebuild.learner);
    for _ in 0..750 {
        rebuild.world.inbox.extend(rebuild.world.wire.replace(Vec::new()).unwrap());
        rebuild.world.pass(20);
        assert_eq!(rebuild.world.nodes[&rebuild.learner].context.io.store.fullness(), Fullness::Normal);
    }
    rebuild.world.inbox.extend(rebuild.world.wire.take().unwrap());
}

#[test]
#[ignore = "slow"]
fn a_leaderless_copy_or_repair_that_cannot_fit_waits_and_stops_no_write() {
    // Only a full copy brings the writes that all replicas have once had.
    let mut with_empty_disk = Rebuild::with_intact_disk(Mode::Leaderless);
    let Rebuild { world, learner, .. } = &mut with_empty_disk;
    world.start(*learner);
    world.pass(5_000);
    world.kill(*learner);
    world.disks.insert(*learner, MemoryDisk::new());

    let mut returning = Rebuild::with_intact_disk(Mode::Leaderless);
    (KEYS..2 * KEYS).for_each(|key| returning.write(key));

    for (mut rebuild, old_keys) in [(with_empty_disk, 0), (returning, KEYS)] {
        let old_bytes = (old_keys * VALUE_BYTES) as u64;
        rebuild.world.disks[&rebuild.learner].set_capacity(old_bytes + DATA_BYTES / 2);
        run_leaderless_learner(&mut rebuild);
        assert_eq!(count(&rebuild, |seen| matches!(seen, Observation::SnapshotLacksSpace { .. })), 1);
        assert!(learner_values(&rebuild) < old_keys + KEYS / 8);
        rebuild.world.ask(rebuild.writer, write(vec![put("small", "1")])).unwrap();

        // The copy fits now, but not beside the usual headroom.
        rebuild.world.disks[&rebuild.learner].set_capacity(old_bytes + DATA_BYTES * 9 / 8);
        rebuild.world.pass(12_000);
        assert_eq!(learner_values(&rebuild), old_keys + KEYS);
    }
}
