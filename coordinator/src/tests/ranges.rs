//! Tests of ranges over several groups.

use super::read_locks::WriterOf;
use super::*;
use fulcrum_server::pools::{Account, Pools};

/// A read of ranges that have a part in each of the 4 groups of `orders`.
fn read_of(ranges: impl Iterator<Item = KeyRange>) -> TransactionRead {
    let ranges = ranges.map(|within| named(RangeRead { within, ..RangeRead::default() })).collect();
    TransactionRead { id: attempt(1), ranges, ..TransactionRead::default() }
}

fn checks_of(values: TransactionValues) -> Vec<InKeyspace<Bytes>> {
    values.ranges.into_iter().map(|rows| named(rows.check)).collect()
}

#[tokio::test]
async fn the_locks_of_a_range_are_limited_in_each_group_without_the_right_to_write() {
    for (writable, limited) in [(&["orders", "prices"][..], 0), (&["prices"], 4)] {
        let groups = FakeGroups::new(true);
        let mut map = map();
        map.add_keyspace("prices", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        let coordinator = coordinator_with(groups.clone(), map);
        let read = TransactionRead { locking: Locking::Acquire, ..read_of([KeyRange::default()].into_iter()) };
        let values = coordinator.read(read, &WriterOf(writable), until(), None).await.unwrap();
        assert_eq!(*groups.locks.lock(), [(limited > 0, 0); 4]);

        let mut request = CommitRequest { ranges: checks_of(values), ..write_of(&["a"]) };
        request.writes[0].keyspace = "prices".into();
        coordinator.commit(request, &WriterOf(writable), until(), None).await.unwrap();
        assert_eq!(groups.limited_prepares.lock().len(), limited);
    }
}

#[tokio::test]
async fn reads_and_commits_reserve_the_bounds_of_their_ranges_for_each_group() {
    let (coordinator, _) = coordinator(FakeGroups::new(true), TRANSACTIONS_MAX);
    let pools = Pools::new(1 << 30);
    let account = Account::open(&pools.connection(([127, 0, 0, 1], 1).into()));
    let bound = |number: u8| vec![number; 4_000];
    let read = read_of((0..16).map(|number| KeyRange::new(bound(2 * number), bound(2 * number + 1))));
    let bytes = 4 * 16 * 8_000;

    let values = account.clone().scope(coordinator.read(read, ANYONE, until(), None)).await.unwrap();
    assert!(pools.used() >= bytes, "{}", pools.used());
    for (count, writes) in [(2, &["a"][..]), (3, &[])] {
        let request = CommitRequest { ranges: checks_of(values.clone()), ..write_of(writes) };
        account.clone().scope(coordinator.commit(request, ANYONE, until(), None)).await.unwrap();
        assert!(pools.used() >= count * bytes, "{}", pools.used());
    }
}
