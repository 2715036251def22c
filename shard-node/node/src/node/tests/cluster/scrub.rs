//! Tests the comparison of the replicas' checksums.

use super::*;
use crate::settings::ScrubSettings;
use bytes::Bytes;
use fulcrum_storage::{Generation, Reader, Space, StateKind, state_key};

const MODES: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];
const KEYS: usize = 600;
/// A pass has two ranges, and each takes two steps.
const SETTINGS: ScrubSettings =
    ScrubSettings { every: Duration::from_secs(3_600), timeout: Duration::from_secs(20), range_records: 400 };
/// The first pass has ended this long after the start.
const PASS_MS: u64 = 25_000;

impl World {
    /// Restarts a group with [`KEYS`] keys, so that only the disks hold them. `change` edits the store of n3 meanwhile.
    fn before_scrub(mode: Mode, change: impl FnOnce(&mut Store)) -> (Self, NodeId) {
        let (mut world, primary) = World::in_sync_group(mode);
        let puts = (0..KEYS).map(|number| WriteOp::new(format!("{number:03}"), Mutation::put("value")));
        world.ask(primary, write(puts.collect())).unwrap();
        world.pass(200);
        for node in std::mem::take(&mut world.nodes).into_values() {
            node.close().unwrap();
        }

        let mut store = Store::new(Box::new(world.disks[&NodeId(3)].open(Arc::new(|_| {})).0));
        change(&mut store);
        store.close().unwrap();

        world.scrub = SETTINGS;
        (1..=3).for_each(|node| world.start(NodeId(node)));
        world.pass(10_000);
        let primary = world.primary();
        (world, primary)
    }

    /// Returns both nodes of each comparison that had this result.
    fn comparisons(&self, result: bool) -> Vec<[NodeId; 2]> {
        let nodes = |(primary, observation): &(NodeId, Observation)| match observation {
            Observation::RangeCompared { peer, is_equal, .. } if *is_equal == result => Some([*primary, *peer]),
            _ => None,
        };
        self.observed.iter().filter_map(nodes).collect()
    }
}

fn stored_key(key: &str) -> Bytes {
    state_key(GROUP, Generation(0), StateKind::Value, key.as_bytes())
}

#[test]
#[ignore = "slow"]
fn a_changed_missing_or_additional_record_is_reported() {
    let changes: [fn(&mut Store); 3] = [
        |store| {
            let mut record = store.get(Space::State, &stored_key("500")).unwrap().unwrap().to_vec();
            *record.last_mut().unwrap() ^= 1;
            store.put(Space::State, stored_key("500"), record.into());
        },
        |store| store.delete(Space::State, stored_key("000")),
        |store| {
            let record = store.get(Space::State, &stored_key("599")).unwrap().unwrap();
            store.put(Space::State, stored_key("600"), record);
        },
    ];

    for (mode, change) in MODES.into_iter().flat_map(|mode| changes.map(|change| (mode, change))) {
        let (mut world, _) = World::before_scrub(mode, change);
        world.pass(PASS_MS);
        let differences = world.comparisons(false);
        assert!(!differences.is_empty(), "{mode}");
        assert!(differences.iter().all(|nodes| nodes.contains(&NodeId(3))), "{mode}: {differences:?}");
    }
}

#[test]
#[ignore = "slow"]
fn an_idle_group_is_compared_once_and_stays_quiescent() {
    for mode in MODES {
        let (mut world, _) = World::before_scrub(mode, |_| {});
        world.group_messages = 0;
        world.pass(PASS_MS + 10_000);

        // Each of two ranges costs a request and a response for each of two backups.
        assert_eq!((world.comparisons(true).len(), world.comparisons(false).len()), (4, 0), "{mode}");
        assert_eq!(world.group_messages, 8, "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn equal_replicas_are_compared_during_writes() {
    for mode in MODES {
        let (mut world, primary) = World::before_scrub(mode, |_| {});
        for number in 0..PASS_MS / 40 {
            let op = WriteOp::new(format!("{:03}", number * 7 % 600), Mutation::put(number.to_string()));
            world.begin(primary, write(vec![op]));
            world.pass(20);
        }
        assert_eq!((world.comparisons(true).len(), world.comparisons(false).len()), (4, 0), "{mode}");
    }
}

#[test]
fn a_range_is_repeated_for_a_member_that_has_missed_it() {
    let (mut world, primary) = World::before_scrub(Mode::Raft, |_| {});
    let absent = NodeId(primary.0 % 3 + 1);
    world.isolated = Some(absent);
    world.pass(PASS_MS);
    world.isolated = None;
    world.pass(2 * PASS_MS);

    let with_absent = world.comparisons(true).into_iter().filter(|nodes| nodes.contains(&absent));
    assert_eq!((with_absent.count(), world.comparisons(false).len()), (2, 0));
}
