//! Objects and pages that take longer to send than the replicas wait for a response.

use super::script::{A, B, BLIND, C, D, ONE, group};
use super::world::World;
use fulcrum_types::{Answer, Conflicts, KeyRange, Level, Mutation, Query, ReadRequest, ScanQuery};

/// Each replica has 2 MiB of siblings that the others lack.
fn partitioned() -> World {
    let mut world = group(Conflicts::Siblings, ONE);
    world.keeps_disks = false;
    [A, B, C].into_iter().for_each(|node| world.isolate(node));
    for (byte, node) in (0..).zip([A, B, C].repeat(2)) {
        world.apply(node, Mutation::put(vec![byte; 1 << 20]), BLIND);
    }
    world.run(1000);
    world
}

/// The number of siblings in each row that all replicas return together.
fn scan(world: &mut World) -> Vec<usize> {
    let query = Query::Scan(ScanQuery::new(KeyRange::new("k", ""), 10, 1 << 20));
    let mut request = ReadRequest::new(Level::Eventual, query);
    request.quorum = 3;
    match world.ask(A, request).unwrap().answer {
        Answer::ObjectRows { rows, .. } => rows.iter().map(|(_, found)| found.values.len()).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn scan_gets_a_large_object_only_from_peers_that_have_another_one() {
    let mut world = partitioned();
    world.settle();
    let before = world.sent_bytes;
    assert_eq!(scan(&mut world), [6]);
    assert!(world.sent_bytes - before < 10_000);

    world.isolate(B);
    let context = world.get(B).context;
    world.put(B, "merged", context);
    world.cuts.clear();
    assert_eq!(scan(&mut world), [1]);
}

#[test]
fn repair_keeps_a_large_page_that_arrives_after_its_timeout() {
    let mut world = partitioned();
    world.large_delay_ms = 600;
    world.cuts.clear();
    world.run(5000);
    assert_eq!([A, B, C].map(|node| world.values(node, b"k").len()), [6; 3]);
}

#[test]
fn full_copy_sends_its_data_once_while_its_link_becomes_slow() {
    const DATA_BYTES: u64 = 4_000_000;
    let mut world = group(Conflicts::Siblings, ONE);
    world.keeps_disks = false;
    world.fill(A, 0..400, &Mutation::put(vec![0; 10_000]));
    world.settle();

    let before = world.sent_bytes;
    world.add_replica(D);
    assert!(world.run_until(|world| world.sent_bytes - before > DATA_BYTES / 4));
    world.bytes_per_ms = 300;
    assert!(world.run_until(World::is_ready));
    assert!(world.sent_bytes - before < DATA_BYTES * 5 / 4, "{} bytes", world.sent_bytes - before);
}
