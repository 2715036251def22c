//! The removal of old records in groups with few or no writes.

use super::*;
use fulcrum_storage::{Generation, Reader, Space, StateKind, state_range};

impl World {
    /// Returns a world that keeps outcomes for a minute, and the id of the primary.
    fn with_short_retention(mode: Mode) -> (Self, NodeId) {
        let idempotency_retention = Duration::from_secs(60);
        let mut world = World::new(KeyspaceOptions { idempotency_retention, ..options(mode, Fsync::Always) });
        let primary = world.primary();
        world.until_in_sync(3);
        (world, primary)
    }

    /// Counts the records of a kind on each node.
    fn count_records(&self, kind: StateKind) -> Vec<usize> {
        let (start, end) = state_range(GROUP, Generation(0), kind);
        self.nodes.values().map(|node| node.context.io.store.range(Space::State, &start, &end).count()).collect()
    }
}

fn numbered_write(sequence: u64) -> Operation {
    let key = IdempotencyKey {
        client: ClientId(9),
        sequence: Sequence(sequence),
        issued_at_ms: 1,
        low_water: Sequence::ZERO,
    };
    Operation::Write(vec![WriteRequest::new(Some(key), vec![put("k", "v")])])
}

#[test]
#[ignore = "slow"]
fn an_idle_group_sweeps_after_the_retention_and_becomes_quiescent_again() {
    let (mut world, primary) = World::with_short_retention(Mode::Sync);
    for number in 1..=600 {
        world.ask(primary, transact(world.id(number), part(&[], &[("k", "v")]))).unwrap();
        world.ask(primary, numbered_write(number)).unwrap();
    }

    for (pause_ms, count) in [(55_000, 600), (210_000, 0)] {
        world.pass(pause_ms);
        for kind in [StateKind::Transaction, StateKind::TransactionDue, StateKind::Outcome] {
            assert_eq!(world.count_records(kind), [count; 3], "{kind:?}");
        }
        assert!(world.nodes.values().all(|node| node.status().quiescent == 1));
    }
    assert!(world.nodes[&primary].applied_position(GROUP).unwrap().index < Index(1_215));
    assert!(world.ask(primary, numbered_write(600)).is_err(), "a late request must be rejected");
}

#[test]
fn rare_writes_do_not_keep_old_outcomes() {
    for mode in [Mode::Async, Mode::Raft] {
        let (mut world, primary) = World::with_short_retention(mode);
        for number in 1..=20 {
            world.ask(primary, numbered_write(number)).unwrap();
            world.pass(10_000);
        }
        let counts = world.count_records(StateKind::Outcome);
        assert!(counts.iter().all(|count| (6..=14).contains(count)), "{mode}: {counts:?}");
    }
}

#[test]
#[ignore = "slow"]
fn an_idle_group_finally_forgets_its_clients_and_stops_sweeping() {
    let (mut world, primary) = World::with_short_retention(Mode::Raft);
    world.ask(primary, numbered_write(1)).unwrap();
    world.pass(3_650_000);
    assert_eq!(world.count_records(StateKind::ClientDue), [1; 3]);
    world.pass(150_000);
    assert_eq!(world.count_records(StateKind::ClientDue), [0; 3]);

    let applied = world.nodes[&primary].applied_position(GROUP);
    world.pass(200_000);
    assert_eq!(world.nodes[&primary].applied_position(GROUP), applied);
}
