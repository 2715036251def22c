//! Tests how soon backups serve a write, and for how long a lone primary serves bounded reads.

use super::*;

const MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];

/// Creates a group with one key, and lets time pass. Returns the primary and the backups, too.
fn group_after(mode: Mode, ms: u64) -> (World, NodeId, Vec<NodeId>) {
    let (mut world, primary) = World::in_sync_group(mode);
    world.ask(primary, write(vec![put("k", "1")])).unwrap();
    world.pass(ms);
    (world, primary, (1..=3).map(NodeId).filter(|node| *node != primary).collect())
}

/// Lets time pass without a tick, and delivers the notices that are due. Returns the number of all resulting messages.
fn send_notices_after(world: &mut World, primary: NodeId, ms: u64) -> usize {
    world.ms += ms;
    world.group_messages = 0;
    let mut out = Vec::new();
    world.nodes.get_mut(&primary).unwrap().send_commit_notices(at(world.ms).mono, &mut out);
    out.into_iter().for_each(|output| OneGroup::intercept(world, primary, output));
    world.settle();
    world.group_messages
}

#[test]
fn only_the_last_of_consecutive_writes_needs_a_notice() {
    for mode in MODES {
        let (mut world, primary, backups) = group_after(mode, 10_000);
        for value in ["2", "3", "4", "5"] {
            world.ask(primary, write(vec![put("k", value)])).unwrap();
            assert_eq!(send_notices_after(&mut world, primary, 2), 0, "{mode}");
        }

        // The backups neither respond nor write to their disks.
        let open_batches = |world: &World| world.nodes.values().map(Node::open_batch).collect::<Vec<_>>();
        let before = open_batches(&world);
        assert_eq!(send_notices_after(&mut world, primary, 1), 2, "{mode}");
        assert_eq!(open_batches(&world), before, "{mode}");
        for backup in backups {
            assert_eq!(world.read(backup, "k", Level::Eventual).0, Some(b"5".to_vec()), "{mode}");
        }
    }
}

#[test]
fn a_notice_does_not_wait_for_entries_in_flight() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
        let (mut world, primary, backups) = group_after(mode, 200);
        world.wire = Some(Vec::new());
        world.begin(primary, write(vec![put("k", "2")]));
        let first_appends = world.wire.replace(Vec::new()).unwrap();
        world.begin(primary, write(vec![put("k", "3")]));

        world.ms += 80;
        world.wire = None;
        world.inbox.extend(first_appends);
        world.settle();
        assert_eq!(send_notices_after(&mut world, primary, 3), 2, "{mode}");
        assert_eq!(world.read(backups[0], "k", Level::Eventual).0, Some(b"2".to_vec()), "{mode}");
    }
}

#[test]
fn a_lone_primary_serves_the_bounds_that_its_last_lease_proves() {
    let bounded = |seconds| Level::Bounded(Duration::from_secs(seconds));
    // In `async`, the primary removes its backups and regains its lease. After 20 s, a group is quiescent.
    for (mode, idle_ms) in [(Mode::Sync, 200), (Mode::Sync, 20_000), (Mode::Raft, 20_000), (Mode::Paxos, 200)] {
        let (mut world, primary, backups) = group_after(mode, idle_ms);
        backups.into_iter().for_each(|backup| world.crash(backup));
        for _ in 0..30 {
            world.pass(100);
            assert_eq!(world.read(primary, "k", bounded(4)).0, Some(b"1".to_vec()), "{mode}");
        }
        assert!(world.ask(primary, get("k", bounded(2))).is_err(), "{mode}");
    }
}

#[test]
fn a_position_is_lost_if_a_later_primary_has_kept_an_older_entry_there() {
    let mut world = World::new(options(Mode::Async, Fsync::Always));
    for _ in 0..2 {
        let old = world.primary();
        world.until_in_sync(3);
        world.pass(500);
        world.crash(old);
        world.start(old);
        world.pass(8_000);
    }

    let primary = world.primary();
    let seen = LogPosition::new(2, 1);
    for level in [Level::Eventual, Level::Session] {
        let read = ReadRequest { seen: Some(seen), ..ReadRequest::new(level, Query::get(vec!["a".into()])) };
        let error = world.ask(primary, Operation::Read(read)).unwrap_err();
        assert_eq!(error, RequestError::HistoryLost { group: GROUP, seen }, "{level:?}");
    }
}

#[test]
fn only_scans_within_one_slot_count_as_load_that_a_split_divides() {
    for (prefix, is_divisible) in [("k", false), ("k{a}", true)] {
        let (mut world, primary) = World::in_sync_group(Mode::Sync);
        world.ask(primary, write(vec![put("k{a}1", "v")])).unwrap();
        for _ in 0..100 {
            let scan = Query::Scan(ScanQuery::new(KeyRange::prefix(prefix.as_bytes()), 10, 1_000));
            world.ask(primary, Operation::Read(ReadRequest::new(Level::Eventual, scan))).unwrap();
        }
        world.pass(1_100);

        let traffic = world.nodes[&primary].group_statuses(at(world.ms)).next().unwrap().traffic;
        assert!(traffic.total.requests > 3, "{traffic:?}");
        assert_eq!(traffic.divisible().requests > 1, is_divisible, "{traffic:?}");
    }
}
