//! Prepared transactions during failovers.

use super::*;

#[test]
fn prepared_transactions_survive_a_failover_and_a_rebuilt_replica() {
    let (mut world, old) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(old, prepare(id, part(&["r"], &[("a", "1")])))));
    world.crash(old);
    let new = world.primary();
    let blocked = world.begin(new, write(vec![put("a", "x")]));
    let reader = world.begin(new, write(vec![put("r", "x")]));
    world.pass(100);
    assert!(world.is_waiting(blocked) && world.is_waiting(reader), "both keys must still be locked");
    world.disks.insert(old, MemoryDisk::new());
    world.start(old);
    world.until_in_sync(3);
    let info = world.pending(new);
    assert_eq!((info[0].id, info[0].pending, info[0].keys), (id, Pending::InDoubt, 2));
    assert_eq!(answer_of(world.ask(new, commit(id))), TransactionAnswer::Resolved(vec![Resolved::Now]));
    world.pass(500);
    world.assert_equal_replicas();
    assert!(world.has_no_locks(new));
}

#[test]
fn a_lone_primary_resolves_after_a_forced_start_but_does_not_prepare() {
    let (mut world, primary) = World::settled();
    let [id, other] = [world.id(1), world.id(2)];
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "1")])))));
    for node in (1..=3).map(NodeId).filter(|node| *node != primary) {
        world.crash(node);
    }
    world.pass(2000);
    assert_eq!(world.ask(primary, commit(id)).unwrap_err().code(), "NOT_ENOUGH_REPLICAS");
    world.inbox.push_back((primary, Event::ForcePromotion { group: GROUP, checked: world.configuration.version }));
    world.pass(2000);

    let refused = world.ask(primary, prepare(other, part(&[], &[("b", "1")])));
    assert_eq!(refused.unwrap_err().code(), "NOT_ENOUGH_REPLICAS");
    let refused = world.ask(primary, commit_here(other, part(&[], &[("b", "1")])));
    assert_eq!(refused.unwrap_err().code(), "NOT_ENOUGH_REPLICAS", "a primary below min_in_sync must not commit");
    let aborted = Decision::Aborted(AbortCause::Operator);
    assert_eq!(answer_of(world.ask(primary, close(other, AbortCause::Operator))), decided(aborted));
    assert_eq!(answer_of(world.ask(primary, commit(id))), TransactionAnswer::Resolved(vec![Resolved::Now]));
    assert_eq!(world.value(primary, "a").as_deref(), Some("1"));
}
