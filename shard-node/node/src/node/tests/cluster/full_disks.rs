//! One full disk in a group with a log, whose other members have room.

use super::rebuilds::ORDERED;
use super::storage::stored;
use super::*;
use fulcrum_storage::{Fullness, Reader, Space};

const VALUE_BYTES: usize = 32 * 1024;

/// A group, and a backup whose disk has been full for some time.
fn with_full_backup(mode: Mode) -> (World, NodeId) {
    let (mut world, primary) = stored(mode);
    let full = NodeId(primary.0 % 3 + 1);
    world.disks[&full].set_fullness(Fullness::Full);
    world.pass(2_500);
    (world, full)
}

impl World {
    fn mutate(&mut self, key: usize, mutation: Mutation) -> Result<Answered, RequestError> {
        let primary = self.primary();
        let result = self.ask(primary, write(vec![WriteOp::new(format!("key{key}"), mutation)]));
        self.pass(40);
        result
    }

    fn put_large(&mut self, key: usize) -> Result<Answered, RequestError> {
        self.mutate(key, Mutation::put(vec![key as u8; VALUE_BYTES]))
    }

    fn stored_bytes(&self, node: NodeId, space: Space) -> usize {
        self.nodes[&node].context.io.store.range(space, &[], &[]).map(|record| record.unwrap().1.len()).sum()
    }

    #[track_caller]
    fn assert_complete(&self) {
        assert_eq!(self.in_sync().len(), 3, "{}", self.options.mode);
        assert_eq!(self.checksums(), [self.checksums()[0]; 3], "{}", self.options.mode);
    }
}

#[test]
#[ignore = "slow"]
fn a_group_goes_on_without_any_full_replica_until_it_has_room() {
    for (mode, full) in ORDERED.into_iter().flat_map(|mode| (1..=3).map(move |node| (mode, NodeId(node)))) {
        for fullness in [Fullness::Full, Fullness::Exhausted] {
            let (mut world, _) = stored(mode);
            world.disks[&full].set_fullness(fullness);
            world.pass(500);

            let receipt = world.put_large(0).unwrap().receipt;
            assert!(!receipt.acknowledged_by.contains(&full), "{mode}");
            assert!(world.stored_bytes(full, Space::Log) < VALUE_BYTES, "{mode}");
            assert_eq!(world.in_sync().contains(&full.0), mode.is_voting(), "{mode}");
            let redirect = RequestError::NotPrimary { hint: Some(world.primary()) };
            assert_eq!(world.ask(full, write(vec![put("c", "3")])).unwrap_err(), redirect, "{mode}");

            world.disks[&full].set_fullness(Fullness::Normal);
            world.pass(1_000);
            world.assert_complete();
        }
    }
}

#[test]
fn a_full_async_primary_hands_over_with_all_its_writes() {
    let (mut world, full) = stored(Mode::Async);
    world.isolated = Some(full);
    world.ask(full, write(vec![put("c", "3")])).unwrap();
    world.disks[&full].set_fullness(Fullness::Full);
    assert_eq!(world.ask(full, write(vec![put("d", "4")])).unwrap_err(), RequestError::NotReady);
    world.pass(100);
    world.isolated = None;

    let successor = world.writer();
    assert_ne!(successor, full);
    assert_eq!(world.read(successor, "c", Level::Eventual).0.unwrap(), b"3");
}

#[test]
#[ignore = "slow"]
fn logs_stay_bounded_and_the_full_replica_keeps_its_state() {
    for mode in ORDERED {
        let (mut world, full) = with_full_backup(mode);
        world.nodes.values_mut().for_each(|node| node.context.settings.log_bytes = VALUE_BYTES);
        let before = (world.configuration.in_sync.clone(), world.nodes[&full].checksum(GROUP).unwrap());
        for _ in 0..100 {
            world.put_large(0).unwrap();
        }
        assert!(world.nodes.keys().all(|node| world.stored_bytes(*node, Space::Log) < 12 * VALUE_BYTES), "{mode}");

        world.pass(12_000);
        assert_eq!((world.configuration.in_sync.clone(), world.nodes[&full].checksum(GROUP).unwrap()), before);
        world.disks[&full].set_fullness(Fullness::Normal);
        world.pass(2_000);
        world.assert_complete();
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_returns_once_the_data_that_filled_its_disk_is_deleted() {
    for (mode, kept) in ORDERED.into_iter().flat_map(|mode| [(mode, 0), (mode, 12)]) {
        let (mut world, small) = stored(mode);
        world.disks[&small].set_capacity(20 * VALUE_BYTES as u64);
        for key in 0..30 {
            world.put_large(key).unwrap();
        }
        // The stop writes the applied state to the disk.
        world.nodes.remove(&small).unwrap().close().unwrap();
        world.start(small);
        world.pass(5_000);
        assert_ne!(world.nodes[&small].context.io.store.fullness(), Fullness::Normal);

        for key in kept..30 {
            world.mutate(key, Mutation::Delete).unwrap();
        }
        world.pass(20_000);
        world.assert_complete();
    }
}

#[test]
fn all_copies_stay_if_the_other_disks_fill_before_many_writes() {
    for mode in ORDERED {
        let (mut world, _) = with_full_backup(mode);
        world.put_large(0).unwrap();
        world.disks.values().for_each(|disk| disk.set_fullness(Fullness::Full));
        world.pass(500);

        assert!(matches!(world.put_large(1), Err(RequestError::DiskFull { .. })), "{mode}");
        world.mutate(0, Mutation::Delete).unwrap();
        world.pass(200);
        world.assert_complete();
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_that_lacks_many_writes_stays_suspended_when_the_others_fill_or_fail() {
    for mode in ORDERED {
        let (mut world, full) = with_full_backup(mode);
        for key in 0..4 {
            world.put_large(key).unwrap();
        }
        world.tighten_disks();
        world.isolated = Some(full);
        world.pass(2_000);
        world.isolated = None;
        world.pass(1_000);
        world.put_large(4).unwrap();

        let primary = world.primary();
        world.kill(NodeId(6 - primary.0 - full.0));
        world.pass(5_000);
        if mode != Mode::Async {
            assert_eq!(world.put_large(5).unwrap_err(), RequestError::NotEnoughReplicas { have: 1, need: 2 }, "{mode}");
        }
        assert!(world.stored_bytes(full, Space::Log) < VALUE_BYTES, "{mode}");
    }
}

#[test]
fn a_full_member_stays_if_the_group_needs_it() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
        let (mut world, primary) = stored(mode);
        let full = NodeId(primary.0 % 3 + 1);
        let keyed = |sequence| {
            let key = IdempotencyKey { sequence: Sequence(sequence), ..IdempotencyKey::default() };
            Operation::Write(vec![WriteRequest::new(Some(key), vec![put("c", "3")])])
        };
        let first = world.ask(primary, keyed(1)).unwrap().answer;
        world.kill(NodeId(6 - primary.0 - full.0));
        world.disks[&full].set_fullness(Fullness::Full);
        world.pass(3_000);

        assert_eq!(world.put_large(0).unwrap_err(), RequestError::DiskFull { node: full }, "{mode}");
        assert_eq!(world.ask(primary, keyed(2)).unwrap_err(), RequestError::DiskFull { node: full }, "{mode}");
        assert_eq!(world.ask(primary, keyed(1)).unwrap().answer, first, "{mode}: a repeated write");
        world.mutate(0, Mutation::Delete).unwrap();
    }
}

#[test]
fn the_next_primary_keeps_a_replica_suspended_although_the_other_disks_are_tight() {
    for mode in ORDERED {
        let (mut world, full) = with_full_backup(mode);
        world.nodes.values_mut().for_each(|node| node.context.settings.log_bytes = VALUE_BYTES);
        for _ in 0..20 {
            world.put_large(0).unwrap();
        }
        world.tighten_disks();

        let former = world.primary();
        world.iterate(former, Event::HandOver { group: GROUP, to: None });
        assert!(![former, full].contains(&world.writer()), "{mode}");
        world.put_large(1).unwrap();
    }
}
