//! Transactions in a keyspace that is above its quota.

use super::super::quota::{EXCEEDED, Tenant, sized};
use super::*;

fn id(tenant: &Tenant, sequence: u64) -> TransactionId {
    TransactionId { begun_at_ms: at(tenant.world.ms).wall_ms, client: ClientId(1), sequence: Sequence(sequence) }
}

fn writing<const N: usize>(writes: [(&'static str, Mutation); N]) -> Part {
    Part { writes: writes.map(|(key, mutation)| KeyWrite::new(key, mutation)).into(), ..Part::default() }
}

#[test]
fn a_part_passes_above_the_quota_if_it_does_not_grow_the_data() {
    for request in [transact, prepare, commit_here] {
        let mut tenant = Tenant::full(Mode::Sync);
        assert_eq!(tenant.ask(request(id(&tenant, 1), part(&[], &[("new", "1")]))), EXCEEDED);
        let cleanup =
            writing([("a", Mutation::Delete), ("count", Mutation::increment(-1)), ("new", Mutation::put("1"))]);
        assert_eq!(tenant.ask(request(id(&tenant, 2), cleanup)), Ok(()));
    }
}

#[test]
fn the_retry_of_a_committed_transaction_passes_above_the_quota() {
    for request in [transact, prepare, commit_here] {
        let mut tenant = Tenant::new(Mode::Raft);
        let id = id(&tenant, 1);
        let attempt = request(id, part(&[], &[("new", "1")]));
        assert_eq!(tenant.ask(attempt.clone()), Ok(()));
        assert_eq!(tenant.ask(commit(id)), Ok(()));
        let committed = tenant.world.ask(tenant.node, attempt.clone()).unwrap().answer;

        // The writes of the transaction would now grow the data.
        assert_eq!(tenant.write([WriteOp::new("new", Mutation::Delete), sized("a", 2_000)]), Ok(()));
        tenant.world.pass(2_100);
        assert_eq!(tenant.write([put("new", "1")]), EXCEEDED);
        assert_eq!(tenant.world.ask(tenant.node, attempt).unwrap().answer, committed);
    }
}

#[test]
fn the_quota_judges_a_key_only_after_its_intent_is_resolved() {
    let mut tenant = Tenant::full(Mode::Sync);
    let first = id(&tenant, 1);
    assert_eq!(
        tenant.ask(prepare(first, writing([("a", Mutation::Delete), ("d", sized("d", 1_000).mutation)]))),
        Ok(())
    );
    tenant.world.pass(5_000);
    assert_eq!(tenant.write([WriteOp::new("a", Mutation::Delete), sized("e", 1_000)]), Err("LOCKED"));
    assert_eq!(tenant.write([sized("d", 10)]), Err("LOCKED"));
    assert_eq!(tenant.ask(commit(first)), Ok(()));
    assert_eq!(tenant.write([sized("d", 10)]), Ok(()));
}

#[test]
#[ignore = "slow"]
fn a_part_beside_a_delete_in_another_group_passes_despite_too_many_tombstones() {
    let mut tenant = Tenant::full(Mode::Sync);
    tenant.flood_with_deletes();
    let decrement = || writing([("count", Mutation::increment(-1))]);
    assert_eq!(tenant.ask(transact(id(&tenant, 1), decrement())), EXCEEDED);
    assert_eq!(tenant.ask(commit_here(id(&tenant, 2), decrement())), Ok(()));

    // A client can repeat a delete whose read is invalid without end.
    let failing = Part { reads: part(&["a"], &[]).reads, ..writing([("a", Mutation::Delete)]) };
    let accepted =
        (3..1_000).take_while(|sequence| tenant.ask(transact(id(&tenant, *sequence), failing.clone())).is_ok());
    assert!((100..900).contains(&accepted.count()));
}

#[test]
fn the_records_of_transactions_count_until_they_are_removed() {
    let mut tenant = Tenant::new(Mode::Sync);
    let [committed, resolved, refused] = [1, 2, 3].map(|sequence| id(&tenant, sequence));
    let writes = || part(&[], &[("a", "1")]);
    for request in [transact(committed, writes()), prepare(resolved, writes()), commit(resolved), abort(refused)] {
        assert_eq!(tenant.ask(request), Ok(()));
    }
    tenant.world.crash(tenant.node);
    tenant.world.start(tenant.node);
    tenant.world.pass(4_000);
    assert_eq!(tenant.retained_bytes(), 3 * 96 + 16);
    tenant.wait_minutes(15);
    assert_eq!(tenant.retained_bytes(), 0);
}
