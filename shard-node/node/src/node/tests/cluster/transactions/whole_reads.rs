//! The last transaction in the receipt of a read.

use super::super::local_reads::local_read;
use super::*;
use fulcrum_types::LastTransaction::{NoneInKeysAfter, Unresolved};
use fulcrum_types::whole_read::applied_position;

fn linearizable(query: Query) -> Operation {
    Operation::Read(ReadRequest::new(Level::Linearizable, query))
}

fn batch(key: &'static str) -> Query {
    Query::get(vec![key.into()])
}

fn scan(direction: Direction, limit: u32) -> Query {
    Query::Scan(ScanQuery { direction, ..ScanQuery::new(KeyRange::default(), limit, 0) })
}

impl World {
    fn upgraded() -> (Self, NodeId) {
        let (mut world, primary) = World::settled();
        world.upgrade();
        (world, primary)
    }

    /// Commits a transaction on one key, and returns what a read of that key must then report.
    fn commit_write(&mut self, number: u64, write: KeyWrite) -> Option<LastTransaction> {
        let primary = self.primary();
        let transaction = transact(self.id(number), Part { writes: vec![write], ..Part::default() });
        Some(NoneInKeysAfter(self.ask(primary, transaction).unwrap().receipt.index))
    }

    fn last_transaction(&mut self, node: NodeId, operation: Operation) -> Option<LastTransaction> {
        self.ask(node, operation).unwrap().receipt.last_transaction
    }
}

#[test]
fn only_a_linearizable_read_of_its_own_in_version_2_reports_a_transaction() {
    let (mut world, primary) = World::settled();
    assert_eq!(world.last_transaction(primary, linearizable(batch("a"))), None);
    world.upgrade();
    let written = world.commit_write(1, write_of("a", "1"));
    assert_eq!(world.last_transaction(primary, linearizable(batch("a"))), written);
    assert_eq!(world.last_transaction(primary, get("a", Level::Eventual)), None);
    let coalesced = Query::Get { keys: vec!["a".into()], coalesced: true };
    assert_eq!(world.last_transaction(primary, linearizable(coalesced)), None);

    // A batch of several calls asks each group in this way.
    let of_no_key = world.last_transaction(primary, linearizable(Query::get(Vec::new())));
    assert!(matches!(of_no_key, Some(NoneInKeysAfter(_))), "{of_no_key:?}");
}

#[test]
fn an_intent_counts_only_if_it_has_committed() {
    for query in [batch("a"), scan(Direction::Forward, 10)] {
        let (mut world, primary) = World::upgraded();
        let earlier = world.commit_write(1, write_of("a", "1"));
        let id = world.id(2);
        assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("a", "2")])))));

        let undecided = TransactionAnswer::State(TransactionState::NotSeen);
        for (state, expected) in [(undecided, earlier), (decided(committed(id)), Some(Unresolved))] {
            let read = world.begin(primary, linearizable(query.clone()));
            let (node, call, ..) = world.calls().remove(0);
            world.other_answers(node, call, state);
            assert_eq!(world.reply(read).unwrap().unwrap().receipt.last_transaction, expected);
        }
    }
}

#[test]
fn a_page_reports_the_transactions_up_to_the_start_of_the_next_one() {
    let (mut world, primary) = World::upgraded();
    world.ask(primary, write(["a", "b", "c", "d", "e"].map(|key| put(key, "1")).into())).unwrap();
    let in_last_row = world.commit_write(1, write_of("a", "2"));
    world.commit_write(2, write_of("c", "2"));
    assert_eq!(world.last_transaction(primary, linearizable(scan(Direction::Forward, 1))), in_last_row);

    // The next page begins at `c`, so no later page would report this delete.
    let after_last_row = world.commit_write(3, KeyWrite::new("d", Mutation::Delete));
    assert_eq!(world.last_transaction(primary, linearizable(scan(Direction::Reverse, 1))), after_last_row);
}

#[test]
fn a_backup_with_a_read_lease_proves_only_what_it_has_applied() {
    let (mut world, primary, backup) = World::with_read_lease();
    world.upgrade();
    let written = world.commit_write(1, write_of("k", "2"));
    assert!(world.is_dirty(backup, &["k"]), "the backup has not applied the commit");

    // This write tells the backup of the commit, and is itself not applied there.
    let seen = world.ask(primary, write(vec![put("other", "1")])).unwrap().receipt.position();
    let receipt = world.ask(backup, local_read(batch("k"), Some(seen))).unwrap().receipt;
    assert_eq!((receipt.basis, receipt.position()), (StalenessBasis::ReadLease, seen));
    assert_eq!(receipt.last_transaction, written);
    assert_eq!(Some(NoneInKeysAfter(applied_position(&receipt).index)), written);
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_whole_reads_are_found() {
    let tests: [(&str, fn()); 3] = [
        ("CommittedIntentIsNotReported", an_intent_counts_only_if_it_has_committed),
        ("CheckEndsBeforeLastRow", a_page_reports_the_transactions_up_to_the_start_of_the_next_one),
        ("SessionPositionCountsAsApplied", a_backup_with_a_read_lease_proves_only_what_it_has_applied),
    ];
    for (bug, test) in tests {
        let _active = fulcrum_types::planted::activate(bug);
        assert!(std::panic::catch_unwind(test).is_err(), "{bug}");
    }
}
