//! Limits in bytes on what requests can make a node hold.

use super::*;
use fulcrum_types::{KeyRange, ScanQuery};

fn large(key: &'static str, fill: u8) -> WriteOp {
    WriteOp::new(bytes::Bytes::from(key), Mutation::put(vec![fill; 1 << 20]))
}

#[test]
fn gets_of_large_objects_beyond_the_limit_are_throttled_until_the_others_are_answered() {
    let mut world = World::new(options(Mode::Leaderless, Fsync::Always));
    world.pass(3000);
    world.ask(NodeId(1), write(vec![large("large", 1)])).unwrap();
    let (now, node) = (at(world.ms), world.nodes.get_mut(&NodeId(1)).unwrap());
    for id in 1000..1100 {
        let (id, request) = (RequestId(id), group_request(get("large", Level::Session)));
        node.handle(now, Event::Request { id, request });
    }
    world.pass(20);
    let is_throttled = |result: &&Result<_, _>| matches!(result, Err(RequestError::Throttled { .. }));
    let throttled = world.replies.values().filter(is_throttled).count();
    assert!((92..100).contains(&throttled), "{throttled}");
    assert!(world.ask(NodeId(1), get("large", Level::Session)).is_ok());
}

#[test]
fn large_results_beyond_32_mib_in_one_iteration_are_throttled_and_small_ones_pass() {
    let mut world = World::new(options(Mode::Leaderless, Fsync::Always));
    world.pass(3000);
    let ops = vec![large("large", 1), put("small", "1")];
    world.ask(NodeId(1), write(ops)).unwrap();
    // Gets have a lower limit of their own.
    let scan = |start: &'static str| {
        let query = Query::Scan(ScanQuery::new(KeyRange::new(start, ""), 1, 1 << 20));
        Operation::Read(ReadRequest::new(Level::Eventual, query))
    };
    let (now, node) = (at(world.ms), world.nodes.get_mut(&NodeId(1)).unwrap());
    for id in 1000..=1040 {
        let start = if id < 1040 { "large" } else { "small" };
        let (id, request) = (RequestId(id), group_request(scan(start)));
        node.handle(now, Event::Request { id, request });
    }
    world.pass(20);
    let is_throttled = |id: &u64| matches!(world.replies[id], Err(RequestError::Throttled { .. }));
    assert_eq!(Vec::from_iter((1000..=1040).filter(is_throttled)), Vec::from_iter(1032..1040));
    assert!(world.ask(NodeId(1), scan("large")).is_ok());
}

#[test]
fn a_primary_keeps_at_most_32_mib_for_replicas_that_do_not_answer() {
    let (mut world, primary) = World::in_sync_group(Mode::Raft);
    world.isolated = Some(primary);
    let ids: Vec<u64> = (0..34).map(|_| world.begin(primary, write(vec![large("k", 1)]))).collect();
    let is_rejected = |id: &&u64| world.replies.get(*id) == Some(&Err(RequestError::Overloaded));
    assert!(ids.iter().filter(is_rejected).eq(&ids[32..]));
    let small = world.begin(primary, write(vec![put("k", "1")]));
    assert!(!world.replies.contains_key(&small), "a small write must still enter the log");
}

#[test]
fn a_batch_that_leaves_too_many_siblings_in_place_is_rejected() {
    let mut world = World::new(options(Mode::Leaderless, Fsync::Always));
    world.pass(3000);
    for fill in 0..3 {
        world.ask(NodeId(1), write(vec![large("k", fill)])).unwrap();
    }
    let delete = WriteOp::new(bytes::Bytes::from("k"), Mutation::Delete);
    let rejected = world.ask(NodeId(1), write(vec![delete.clone(); 3])).unwrap_err();
    assert!(rejected.to_string().contains("siblings in place"), "{rejected}");
    let read = world.ask(NodeId(1), get("k", Level::Session)).unwrap();
    let Answer::Objects(found) = read.answer else { panic!("expected objects") };
    let replacing = delete.with_context(found[0].context.clone());
    assert!(world.ask(NodeId(1), write(vec![replacing; 50])).is_ok());
}

#[test]
fn a_batch_whose_keys_hold_more_than_64_mib_is_rejected() {
    let mut options = options(Mode::Leaderless, Fsync::Always);
    options.conflicts = fulcrum_types::Conflicts::LastWriterWins;
    let mut world = World::new(options);
    world.pass(3000);
    let keys = || (0..64).map(|number| format!("k{number}"));
    for key in keys() {
        let put = WriteOp::new(key, Mutation::put(vec![1; 1 << 20]));
        world.ask(NodeId(1), write(vec![put])).unwrap();
    }
    let deletes = |count| write(keys().take(count).map(|key| WriteOp::new(key, Mutation::Delete)).collect());
    let rejected = world.ask(NodeId(1), deletes(64)).unwrap_err();
    assert!(rejected.to_string().contains("the keys hold more than"), "{rejected}");
    assert!(world.ask(NodeId(1), deletes(63)).is_ok());
}

#[test]
fn rewrites_of_large_siblings_are_throttled_while_8_mib_wait_for_the_peers() {
    let mut world = World::new(options(Mode::Leaderless, Fsync::Always));
    world.pass(3000);
    world.ask(NodeId(1), write(vec![large("k", 1)])).unwrap();
    world.isolated = Some(NodeId(1));
    let delete = WriteOp::new("k", Mutation::Delete);
    let ids: Vec<u64> = (0..9).map(|_| world.begin(NodeId(1), write(vec![delete.clone()]))).collect();
    let small = world.begin(NodeId(1), write(vec![put("small", "1")]));
    assert!(matches!(world.replies[&ids[8]], Err(RequestError::Throttled { .. })));
    assert!(!world.replies.contains_key(&ids[0]) && !world.replies.contains_key(&small));
}
