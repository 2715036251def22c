//! The change history: its limits, and how it survives the faults of replicas.

use super::*;
use crate::HistoryStatus;
use crate::node::change_history::discard_history;
use fulcrum_storage::{Fullness, Space};
use fulcrum_types::CutRetention;

const VALUE_BYTES: u64 = 8 * 1024;
const DAY: Duration = Duration::from_secs(86_400);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A group whose logs are compacted after a few writes.
struct Feed {
    world: World,
    /// The versions of the acknowledged puts.
    written: Vec<Version>,
}

impl Feed {
    fn new(mode: Mode, history: Duration, history_bytes: u64) -> Self {
        Self::with(KeyspaceOptions { history, history_bytes, ..options(mode, Fsync::Always) })
    }

    fn with(options: KeyspaceOptions) -> Self {
        let mut world = World::new(options);
        world.primary();
        world.until_in_sync(3);
        Self { world, written: Vec::new() }
    }

    /// Each entry also has a delete without effect, which only its annotation hides from a watch.
    fn write(&mut self, count: usize) {
        for node in self.world.nodes.values_mut() {
            node.context.settings.log_bytes = 2 * VALUE_BYTES as usize;
            node.context.settings.watch_log_bytes = 50 * VALUE_BYTES as usize;
        }
        let primary = self.world.primary();
        for _ in 0..count {
            let put = WriteOp::new("key", Mutation::put(vec![7; VALUE_BYTES as usize]));
            let answered = self.world.ask(primary, write(vec![put, WriteOp::new("absent", Mutation::Delete)])).unwrap();
            let Some([WriteOutcome::Applied { version, .. }, _]) = answered.answer.written() else { panic!() };
            self.written.push(*version);
            self.world.pass(20);
        }
        self.world.pass(400);
    }

    /// Reads all changes since the group began.
    fn read(&mut self, node: NodeId) -> Result<Vec<Version>, &'static str> {
        let mut versions = Vec::new();
        let mut after = Some(Cursor::default());
        loop {
            let query = ChangesQuery {
                after,
                selection: Selection::All,
                max_bytes: 50_000,
                wait: Duration::ZERO,
                through: None,
            };
            let poll = Operation::Read(ReadRequest::new(Level::Eventual, Query::Changes(query)));
            let answer = self.world.ask(node, poll).map_err(|error| error.code())?.answer;
            let Answer::Changes { changes, reached, .. } = answer else { panic!("{answer:?}") };
            if after.replace(reached) == Some(reached) {
                return Ok(versions);
            }
            for change in changes {
                let ChangeKind::Put(value) = change.kind else { panic!("{change:?}") };
                versions.push(value.version);
            }
        }
    }

    #[track_caller]
    fn assert_complete(&mut self) {
        for node in NODES {
            assert_eq!(self.read(node).as_ref(), Ok(&self.written), "{node}");
        }
    }

    #[track_caller]
    fn assert_kept_for_a_day(&mut self, values: u64) {
        for (hours, values) in [(23, values), (1, 0)] {
            self.world.ms += hours * 3_600_000;
            self.world.pass(400);
            assert_eq!(self.kept_values(), [values; 3]);
        }
    }

    fn status(&self, node: NodeId) -> HistoryStatus {
        self.world.nodes[&node].group_statuses(at(self.world.ms)).next().unwrap().history
    }

    /// The number of values in the backlog of each node.
    fn kept_values(&self) -> [u64; 3] {
        NODES.map(|node| self.status(node).bytes / VALUE_BYTES)
    }

    fn snapshots(&self) -> usize {
        self.world.observed.iter().filter(|(_, seen)| matches!(seen, Observation::SnapshotInstalled { .. })).count()
    }

    fn step(&mut self, step: CutStep) {
        let primary = self.world.primary();
        self.world.ask(primary, Operation::Cut(CutOperation::Step(step))).unwrap();
    }

    /// Renews a cut for 150 s, and writes 60 values.
    fn hold(&mut self, pause: CutPause) {
        let id = pause.id;
        self.step(CutStep::Pause(pause));
        self.write(60);
        for _ in 0..5 {
            self.world.pass(30_000);
            self.step(CutStep::Keep { id });
        }
    }

    fn replace_disk(&mut self, node: NodeId) {
        self.world.crash(node);
        self.world.disks.insert(node, MemoryDisk::new());
        self.world.start(node);
        self.world.pass(8_000);
        self.world.until_in_sync(3);
    }
}

#[test]
fn by_default_all_replicas_keep_history_while_one_is_watched_even_after_a_crash() {
    let mut feed = Feed::new(Mode::Sync, Duration::ZERO, 0);
    feed.read(NodeId(2)).unwrap();
    feed.world.pass(61_000);
    feed.write(20);
    NODES.into_iter().for_each(|node| feed.world.crash(node));
    NODES.into_iter().for_each(|node| feed.world.start(node));
    feed.write(20);
    feed.replace_disk(NodeId(3));
    feed.assert_complete();

    // The recent changes stay beyond the size.
    feed.write(60);
    feed.assert_complete();
    feed.world.pass(31_000);
    assert_eq!(feed.kept_values(), [50; 3]);
    assert_eq!(feed.read(NodeId(1)), Err("COMPACTED"));
    feed.assert_kept_for_a_day(50);
}

#[test]
fn a_new_disk_gets_the_default_history_of_an_idle_group_at_once() {
    let mut feed = Feed::new(Mode::Async, Duration::ZERO, 0);
    feed.read(NodeId(2)).unwrap();
    feed.write(30);
    feed.world.pass(2_000);
    let primary = feed.world.primary();
    let backup = NODES.into_iter().find(|node| *node != primary).unwrap();
    feed.replace_disk(backup);
    assert_eq!(feed.read(backup), Ok(feed.written));
}

#[test]
fn a_replica_without_the_pin_of_a_snapshot_copies_the_later_changes_and_keeps_them_for_a_day() {
    let mut feed = Feed::new(Mode::Sync, Duration::ZERO, 0);
    let primary = feed.world.primary();
    let pause = CutPause {
        is_limited: true,
        retention: CutRetention::StateAndHistory,
        ..CutPause::of_backup(CutId(1), Duration::from_millis(100))
    };
    feed.world.ask(primary, Operation::Cut(CutOperation::Step(CutStep::Pause(pause)))).unwrap();
    feed.write(40);
    feed.replace_disk(NodeId(3));
    assert!(feed.kept_values().iter().all(|values| *values >= 36), "{:?}", feed.kept_values());

    let primary = feed.world.primary();
    feed.world.ask(primary, Operation::Cut(CutOperation::Step(CutStep::End { id: CutId(1) }))).unwrap();
    feed.world.pass(63_000);
    feed.write(60);
    feed.assert_kept_for_a_day(50);
}

#[test]
fn a_running_watch_protects_recent_changes_beyond_the_limits_on_all_replicas() {
    let mut feed = Feed::new(Mode::Sync, DAY, 20 * VALUE_BYTES);
    feed.read(NodeId(2)).unwrap();
    feed.write(40);
    feed.world.pass(27_000);
    feed.assert_complete();

    // Further polls do not protect changes that are older than 30 s.
    feed.world.pass(4_000);
    assert_eq!(NODES.map(|node| feed.read(node).err()), [Some("COMPACTED"); 3]);

    // A watch that has stopped protects nothing.
    feed.world.pass(62_000);
    feed.write(40);
    assert_eq!(feed.kept_values(), [20; 3]);
}

#[test]
fn a_node_is_not_ready_while_it_copies_history() {
    let mut feed = Feed::new(Mode::Sync, DAY, 0);
    let node = NodeId(3);
    feed.write(150);
    let readiness = |feed: &Feed| feed.world.nodes[&node].readiness(at(feed.world.ms), true);
    assert_eq!(readiness(&feed), Ok(()));

    let damaged = feed.world.nodes.get_mut(&node).unwrap();
    assert!(discard_history(&mut damaged.context, &mut damaged.replicas, GROUP, &(Index(1)..=Index(140))));
    assert!(feed.status(node).kept_after >= Index(140));
    let deadline = feed.world.ms + 5_000;
    while feed.status(node).kept_after > Index::ZERO {
        assert!(readiness(&feed).unwrap_err().to_string().contains("change history"));
        assert!(feed.world.ms < deadline);
        feed.world.pass(20);
    }

    feed.world.pass(400);
    assert_eq!(readiness(&feed), Ok(()));
    feed.assert_complete();
}

#[test]
fn a_watch_can_begin_at_a_snapshot_that_has_just_ended() {
    for history_bytes in [0, 20 * VALUE_BYTES] {
        let mut feed = Feed::new(Mode::Sync, Duration::ZERO, history_bytes);
        let primary = feed.world.primary();
        let pause = CutPause { is_limited: true, ..CutPause::of_backup(CutId(1), Duration::from_millis(100)) };
        for step in [CutStep::Pause(pause), CutStep::End { id: CutId(1) }] {
            feed.world.ask(primary, Operation::Cut(CutOperation::Step(step))).unwrap();
            feed.write(40);
        }
        feed.assert_complete();
    }
}

fn pause(id: u64, is_limited: bool, retention: CutRetention) -> CutPause {
    CutPause { is_limited, retention, ..CutPause::of_backup(CutId(id), Duration::from_millis(100)) }
}

#[test]
fn a_closed_snapshot_that_has_not_asked_for_the_history_leaves_none() {
    let mut feed = Feed::new(Mode::Sync, Duration::ZERO, 0);
    feed.step(CutStep::Pause(pause(1, true, CutRetention::State)));
    feed.write(20);
    feed.step(CutStep::End { id: CutId(1) });
    feed.world.pass(63_000);
    assert_eq!(feed.kept_values(), [0; 3]);
}

#[test]
#[ignore = "slow"]
fn cuts_that_keep_only_the_history_pin_nothing_and_protect_all_later_changes() {
    let mut feed = Feed::new(Mode::Sync, Duration::ZERO, 0);
    for id in 1..10 {
        feed.step(CutStep::Pause(pause(id, false, CutRetention::History)));
    }
    assert!(feed.world.nodes.values().all(|node| node.status().pinned == 0));

    feed.hold(pause(10, false, CutRetention::History));
    assert!(feed.kept_values().iter().all(|values| *values >= 56), "{:?}", feed.kept_values());
    feed.world.pass(125_000);
    feed.assert_kept_for_a_day(50);
}

#[test]
#[ignore = "slow"]
fn a_quota_limits_the_history_even_beside_an_open_snapshot() {
    let options = KeyspaceOptions { history: DAY, max_bytes: 20 * VALUE_BYTES, ..options(Mode::Sync, Fsync::Always) };
    let mut feed = Feed::with(options);
    feed.hold(pause(1, true, CutRetention::StateAndHistory));
    assert_eq!(feed.kept_values(), [20; 3]);
}

#[test]
#[ignore = "slow"]
fn the_history_that_an_operator_needs_stays_above_a_quota_and_stops_the_writes() {
    let options = KeyspaceOptions { max_bytes: 20 * VALUE_BYTES, ..options(Mode::Sync, Fsync::Always) };
    let mut feed = Feed::with(options);
    feed.hold(pause(1, false, CutRetention::History));
    assert!(feed.kept_values().iter().all(|values| *values >= 56), "{:?}", feed.kept_values());

    let primary = feed.world.primary();
    let overwrite = write(vec![WriteOp::new("key", Mutation::put(vec![7; 12 * VALUE_BYTES as usize]))]);
    let refusal = (0..200).find_map(|_| {
        feed.world.pass(100);
        feed.world.ask(primary, overwrite.clone()).err()
    });
    assert_eq!(refusal.unwrap().code(), "QUOTA_EXCEEDED");
    assert!((8_000_000..11_000_000).contains(&feed.status(primary).bytes), "{}", feed.status(primary).bytes);
}

#[test]
fn the_history_ends_at_its_size_and_expires_in_an_idle_group() {
    let mut feed = Feed::new(Mode::Raft, Duration::from_secs(10), 20 * VALUE_BYTES);
    feed.write(40);
    feed.world.pass(5_000);
    assert_eq!(feed.kept_values(), [20; 3]);
    assert_eq!(feed.status(NodeId(1)).age.unwrap().as_secs(), 5);

    feed.world.pass(5_000);
    assert_eq!(feed.kept_values(), [0; 3]);
    for (id, node) in &mut feed.world.nodes {
        assert_eq!(node.status().quiescent, 1);
        node.context.io.store.checkpoint();
        feed.world.disks[id].complete();
        assert!(feed.world.disks[id].dump(Space::Log).len() < 5);
    }
}

#[test]
fn the_safe_lag_is_half_of_the_limit_that_a_watch_reaches_first() {
    let mut feed = Feed::new(Mode::Sync, DAY, 40 * VALUE_BYTES);
    feed.write(15);
    feed.world.pass(20_000);
    assert_eq!(feed.status(NodeId(1)).safe_lag, Some(DAY / 2));

    for seconds in [21, 15] {
        feed.write(15);
        assert_eq!(feed.status(NodeId(1)).safe_lag.unwrap().as_secs(), seconds);
    }
}

#[test]
#[ignore = "slow"]
fn the_history_survives_the_replacement_of_all_disks() {
    for mode in [Mode::Async, Mode::Raft] {
        let mut feed = Feed::new(mode, DAY, 0);
        for node in NODES {
            feed.write(70);
            feed.replace_disk(node);
        }
        assert_eq!(feed.snapshots(), 3, "{mode}");
        feed.assert_complete();
    }
}

#[test]
fn a_lagging_replica_gets_a_snapshot_and_keeps_its_older_history() {
    let mut feed = Feed::new(Mode::Raft, DAY, 0);
    feed.write(30);
    feed.world.nodes.remove(&NodeId(3)).unwrap().close().unwrap();
    feed.write(100);
    feed.world.pass(2_000);

    // Only the absent replica still has the first entries.
    for node in feed.world.nodes.values_mut() {
        assert!(discard_history(&mut node.context, &mut node.replicas, GROUP, &(Index(1)..=Index(10))));
    }
    assert_eq!(feed.read(NodeId(1)), Err("COMPACTED"));
    feed.world.start(NodeId(3));
    feed.world.pass(5_000);
    assert_eq!(feed.snapshots(), 1);
    feed.assert_complete();
}

#[test]
fn writes_that_a_failover_has_lost_leave_the_history() {
    let mut feed = Feed::new(Mode::Async, DAY, 0);
    feed.write(20);
    let old = feed.world.primary();
    feed.world.isolated = Some(old);
    feed.write(10);
    feed.written.truncate(20);
    feed.world.nodes.remove(&old).unwrap().close().unwrap();
    feed.world.isolated = None;

    feed.write(100);
    feed.world.start(old);
    feed.world.pass(5_000);
    feed.assert_complete();
}

#[test]
fn a_restart_reads_no_history_and_damage_there_costs_no_snapshot() {
    for space in [Space::Log, Space::Annotations] {
        let mut feed = Feed::new(Mode::Sync, DAY, 0);
        let node = NodeId(3);
        feed.write(30);
        feed.world.nodes.remove(&node).unwrap().close().unwrap();
        let (key, _) = feed.world.disks[&node].dump(space).remove(10);
        feed.world.disks[&node].damage(space, key, false);
        feed.world.start(node);
        feed.world.pass(3_000);
        assert!(feed.read(node).is_err(), "only this read may find the damage");

        feed.world.pass(1_000);
        feed.assert_complete();
        assert_eq!(feed.snapshots(), 0);
    }
}

#[test]
fn the_history_gives_way_before_the_disk_is_full_and_returns_with_the_space() {
    let mut feed = Feed::new(Mode::Sync, DAY, 0);
    let node = NodeId(1);
    feed.write(60);
    let reserve_bytes = feed.world.nodes[&node].context.io.store.reserve_bytes();
    feed.world.disks[&node].set_capacity(2 * reserve_bytes - 20 * VALUE_BYTES);
    feed.write(10);
    assert_eq!(feed.world.nodes[&node].context.io.store.fullness(), Fullness::Normal);
    assert!(matches!(feed.kept_values(), [35..=48, 68, 68]), "{:?}", feed.kept_values());
    assert_eq!(NODES.map(|node| feed.status(node).lacks_space), [true, false, false]);

    feed.world.disks[&node].set_capacity(u64::MAX);
    feed.world.pass(62_000);
    feed.assert_complete();
}

#[test]
fn only_a_restore_into_an_unwatched_group_keeps_a_short_log() {
    let is_compacted = |condition: Condition, is_watched: bool| {
        let mut feed = Feed::new(Mode::Sync, Duration::ZERO, 0);
        let primary = feed.world.primary();
        if is_watched {
            feed.read(primary).unwrap();
        }
        for number in 0..60 {
            let put = WriteOp::new(format!("key {number}"), Mutation::put(vec![7; VALUE_BYTES as usize]));
            feed.world.ask(primary, write(vec![WriteOp { condition: condition.clone(), ..put }])).unwrap();
        }
        feed.world.pass(400);
        NODES.map(|node| feed.status(node).kept_after > Index::ZERO)
    };
    assert_eq!(is_compacted(Condition::UnchangedSince(Version(0)), false), [true; 3]);
    assert_eq!(is_compacted(Condition::UnchangedSince(Version(0)), true), [false; 3]);
    assert_eq!(is_compacted(Condition::None, false), [false; 3]);
}
