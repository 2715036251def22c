//! The reads and validations of transactions at a backup with a read lease.

use super::super::expiry::put_for;
use super::*;

impl World {
    fn local_read(&self, key: &'static str, ranges: Vec<RangeQuery>) -> Operation {
        let begun_at_ms = self.id(1).begun_at_ms;
        let keys = vec![key.into()];
        let read =
            TransactionOperation::Read { begun_at_ms, seen: None, keys, ranges, reservation: None, is_local: true };
        Operation::Transaction(read)
    }

    /// Reads a key at a node. Returns the local validation of that read.
    fn local_validation(&mut self, node: NodeId, key: &'static str) -> Operation {
        let read = self.local_read(key, Vec::new());
        let TransactionAnswer::Observations(found) = answer_of(self.ask(node, read)) else { panic!() };
        let reads = vec![found.observed[0].check(key.into())];
        let begun_at_ms = self.id(1).begun_at_ms;
        Operation::Transaction(TransactionOperation::Validate {
            begun_at_ms,
            reads,
            ranges: Vec::new(),
            is_local: true,
        })
    }

    /// Returns the answer of a backup, or `None` if it sends the request to the primary.
    fn local_answer(&mut self, backup: NodeId, operation: &Operation) -> Option<TransactionAnswer> {
        match self.ask(backup, operation.clone()) {
            Err(RequestError::CannotServe { .. } | RequestError::NotPrimary { .. }) => None,
            result => {
                assert_eq!(result.as_ref().unwrap().receipt.basis, StalenessBasis::ReadLease);
                Some(answer_of(result))
            }
        }
    }
}

const VALID: Option<TransactionAnswer> = Some(TransactionAnswer::Validation(Validation::Valid));

#[test]
fn the_reads_of_transactions_alone_get_a_lease_and_then_need_no_message() {
    let (mut world, primary) = World::quiescent(Mode::Sync);
    let backup = NodeId(primary.0 % 3 + 1);
    let read = world.local_read("k", Vec::new());
    assert_eq!(world.local_answer(backup, &read), None);
    world.pass(40);

    world.group_messages = 0;
    let validation = world.local_validation(backup, "k");
    assert_eq!(world.local_answer(backup, &validation), VALID);
    assert_eq!(world.group_messages, 0);
    assert_eq!(world.local_answer(backup, &read), Some(answer_of(world.ask(primary, read.clone()))));
}

#[test]
fn a_backup_serves_neither_a_range_nor_a_key_with_an_intent() {
    let (mut world, primary, backup) = World::with_read_lease();
    let range = RangeQuery::new(
        KeyRange::new("{a}1", "{a}2"),
        fulcrum_types::SlotSet::from_iter([fulcrum_cluster::slot_of(b"{a}", Default::default())]),
    );
    assert_eq!(world.local_answer(backup, &world.local_read("k", vec![range])), None);

    let validation = world.local_validation(backup, "k");
    let id = world.id(2);
    world.ask(primary, prepare(id, part(&[], &[("k", "2")]))).unwrap();
    world.pass(100);
    assert_eq!(world.local_answer(backup, &world.local_read("k", Vec::new())), None);
    assert_eq!(world.local_answer(backup, &validation), None);

    world.ask(primary, commit(id)).unwrap();
    world.pass(100);
    let invalidated = TransactionAnswer::Validation(Validation::Invalidated { read: 0 });
    assert_eq!(world.local_answer(backup, &validation), Some(invalidated));
}

/// Whether a backup validates a read, or denies the newer one, after a write that it has not applied.
fn validates_across_a_pending_write() -> bool {
    let (mut world, primary, backup) = World::with_read_lease();
    let old = world.local_validation(backup, "k");
    world.ask(primary, write(vec![put("k", "2")])).unwrap();
    let new = world.local_validation(primary, "k");
    assert_eq!(world.local_answer(backup, &world.local_read("k", Vec::new())), None);
    world.local_answer(backup, &old).is_some() || world.local_answer(backup, &new).is_some()
}

/// Whether a backup validates a value that has expired at the primary.
fn validates_across_a_pending_expiry() -> bool {
    let (mut world, primary, backup) = World::with_read_lease();
    world.ask(primary, write(vec![put_for("brief", 10)])).unwrap();
    world.ask(primary, write(vec![put("k", "2")])).unwrap();
    let validation = world.local_validation(backup, "brief");
    assert_eq!(world.local_answer(backup, &validation), VALID);

    world.ms += 15;
    world.ask(primary, write(vec![put("k", "3")])).unwrap();
    assert_eq!(world.read(primary, "brief", Level::Linearizable).0, None);
    assert_eq!(world.local_answer(backup, &world.local_read("brief", Vec::new())), None);
    world.local_answer(backup, &validation).is_some()
}

/// Whether a backup answers the lookup of a commit that it has not applied.
fn looks_up_a_pending_commit() -> bool {
    let (mut world, primary, backup) = World::with_read_lease();
    let id = world.id(1);
    world.ask(primary, transact(id, part(&[], &[("k", "2")]))).unwrap();
    world.local_answer(backup, &Operation::Transaction(TransactionOperation::LookUp(id))).is_some()
}

#[test]
fn only_the_primary_validates_a_key_with_a_pending_write() {
    assert!(!validates_across_a_pending_write());
}

#[test]
fn only_the_primary_validates_a_value_that_a_pending_entry_lets_expire() {
    assert!(!validates_across_a_pending_expiry());
}

#[test]
fn a_read_lease_covers_no_lookup() {
    assert!(!looks_up_a_pending_commit());
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_local_steps_are_found() {
    let is_found = |bug, is_wrong: fn() -> bool| {
        let _active = fulcrum_types::planted::activate(bug);
        is_wrong()
    };
    assert!(is_found("LeaseHolderAnswersLookUp", looks_up_a_pending_commit));
    assert!(is_found("LocalValidationMissesWrite", validates_across_a_pending_write));
    assert!(is_found("LocalValidationMissesExpiry", validates_across_a_pending_expiry));
}
