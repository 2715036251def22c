//! Tests the lifetime of transaction records. Restarts, snapshots and repeated commands must not change the records.

use super::*;
use fulcrum_storage::Reader;

/// A sweep must not rescan the index entries that earlier sweeps deleted, because the store can keep many of them for a
/// while. The test inserts an index entry with time 0 to represent the deleted entries, and checks that the sweep does
/// not touch it.
#[test]
fn a_sweep_does_not_scan_before_the_next_due_record() {
    let mut bench = Bench::new(Limits::default());
    bench.close(T, id(1), AbortCause::Client);
    let behind = fulcrum_storage::state_key(GROUP, bench.machine.place.generation, StateKind::TransactionDue, &[0; 32]);
    bench.store.put(Space::State, behind.clone(), Bytes::new());
    assert_eq!(bench.count(StateKind::TransactionDue), 2);
    bench.apply(T + MAX_AGE + 9, Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Transaction), 0, "the due record must be removed");
    assert_eq!(bench.count(StateKind::TransactionDue), 1);
    assert!(bench.store.get(Space::State, &behind).unwrap().is_some(), "the sweep scanned before the due record");
}

#[test]
fn transaction_markers_are_removed_after_the_maximum_age() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    bench.commit(id(1));
    bench.abort(id(2));
    bench.close(T, id(3), AbortCause::Client);
    bench.prepare(id(4), part().read("none", 9));
    bench.prepare(id(5), part().put("b", "1"));
    assert_eq!((bench.count(StateKind::Transaction), bench.count(StateKind::TransactionDue)), (5, 4));
    bench.apply(T + MAX_AGE + 1, Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Transaction), 5);
    bench.apply(T + MAX_AGE + 9, Payload::Noop).unwrap();
    assert_eq!(
        (bench.count(StateKind::Transaction), bench.count(StateKind::TransactionDue)),
        (1, 0),
        "a prepared transaction must stay until its decision"
    );
    assert!(bench.machine.transactions.find_prepared(id(5)).is_some());
    assert_eq!(bench.apply_resolution(T + MAX_AGE + 9, abort_of(id(5), None)), Resolved::Now);
    assert_eq!(bench.count(StateKind::Transaction), 0);
}

#[test]
fn a_commit_record_is_kept_until_all_participants_have_resolved_it() {
    let limits = Limits { retention: Duration::from_secs(60), ..Limits::default() };
    let mut bench = Bench::new(limits);
    bench.prepare_home(id(1), part().put("a", "1"));
    bench.transact(T, id(2), part().put("b", "1"));
    bench.apply(T + 60_001, Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Transaction), 1, "an unresolved commit must stay");
    let state = |bench: &Bench, id| bench.machine.state_of(&bench.store, id).unwrap();
    assert_eq!(state(&bench, id(1)), TransactionState::Decided(committed(id(1), 1)));
    assert_eq!(state(&bench, id(2)), TransactionState::Expired);
    bench.command(T + 60_001, Command::Forget(vec![id(1)]));
    bench.apply(T + 60_001, Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Transaction), 0);
    assert_eq!(bench.count(StateKind::TransactionDue), 0);
}

#[test]
fn a_participant_keeps_a_commit_only_while_the_home_group_may_lack_it() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    bench.prepare(id(2), part().put("b", "1"));
    bench.resolve(T, id(1), committed(id(1), 1));
    bench.commit(id(2));
    let later = T + MAX_AGE + 9;
    bench.apply(later, Payload::Noop).unwrap();
    bench.restart();
    assert_eq!(bench.close(later, id(1), AbortCause::Client), reported_state(resolved(id(1), 1)));
    assert_eq!(bench.close(later, id(2), AbortCause::Client), reported_state(TransactionState::Expired));

    bench.command(later, Command::Forget(vec![id(1)]));
    bench.apply(later, Payload::Noop).unwrap();
    assert_eq!(bench.count(StateKind::Transaction), 0, "only the home group keeps the outcome for clients");
}

#[test]
fn opening_a_state_reads_only_the_open_transactions() {
    let mut bench = Bench::new(Limits::default());
    bench.transact(T, id(1), part().put("a", "1"));
    bench.prepare_home(id(2), part().put("b", "1"));
    bench.prepare_home(id(3), part().put("c", "1"));
    bench.command(T, Command::Forget(vec![id(3)]));
    bench.prepare(id(4), part().put("d", "1"));
    bench.prepare(id(5), part().put("e", "1"));
    bench.commit(id(5));
    assert_eq!(bench.count(StateKind::OpenTransaction), 2);
    bench.restart();
    assert!(bench.machine.transactions.unresolved().map(|(id, _)| id).eq([id(2)]));
    assert!(bench.machine.transactions.prepared().map(|(id, _)| id).eq([id(4)]));
}

#[test]
fn a_group_reports_the_state_of_each_transaction() {
    let mut bench = Bench::new(Limits::default());
    let state = |bench: &Bench, id| bench.machine.state_of(&bench.store, id).unwrap();
    bench.apply(T, Payload::Noop).unwrap();
    assert_eq!(state(&bench, id(1)), TransactionState::NotSeen);
    bench.prepare_home(id(1), part().put("a", "1"));
    let decided = TransactionState::Decided(committed(id(1), 2));
    assert_eq!(state(&bench, id(1)), decided.clone());
    bench.prepare(id(2), part().put("b", "1"));
    bench.prepare(id(4), part().put("c", "1"));
    bench.commit(id(4));
    let in_doubt = in_doubt(id(2), elsewhere(), 3);
    assert_eq!(state(&bench, id(2)), in_doubt.clone());
    assert_eq!(state(&bench, id(4)), resolved(id(4), 4));
    bench.apply(T + MAX_AGE + 9, Payload::Noop).unwrap();
    assert_eq!(state(&bench, id(1)), decided, "an unresolved commit must stay");
    assert_eq!(state(&bench, id(2)), in_doubt);
    assert_eq!(state(&bench, id(3)), TransactionState::Expired);
}

#[test]
fn locks_survive_a_restart() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(2), part().put("a", "1").read("b", 0));
    bench.prepare(id(3), part().read("b", 0));
    bench.prepare_home(id(4), part().put("c", "1"));
    bench.reopen();
    assert_eq!(bench.write(T, None, put("a", "x")), blocked(id(2)));
    assert_eq!(bench.write(T, None, put("b", "x")), blocked(id(2)));
    assert_eq!(bench.machine.transactions.prepared().count(), 2);
    assert_eq!(bench.machine.transactions.unresolved().count(), 1);
    bench.commit(id(2));
    assert_eq!(bench.write(T, None, put("b", "x")), blocked(id(3)));
    assert_eq!(bench.get("a"), Some(("1".into(), 1)));
}

#[test]
fn expired_records_are_removed_after_a_restart() {
    let mut bench = Bench::new(Limits::default());
    bench.abort(id(1));
    bench.transact(T, id(2), part().put("a", "1"));
    bench.reopen();
    bench.apply(T + 3_700_000, Payload::Noop).unwrap();
    assert_eq!((bench.count(StateKind::Transaction), bench.count(StateKind::TransactionDue)), (0, 0));
}

#[test]
fn a_snapshot_contains_intents_and_transaction_records() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("a", "1"));
    bench.abort(id(2));
    let mut source = fulcrum_storage::SnapshotSource::new(&bench.store, GROUP, bench.machine.place.generation);
    let mut kinds = std::collections::BTreeSet::new();
    let (start, end) = (GROUP.0.to_be_bytes().to_vec(), (GROUP.0 + 1).to_be_bytes().to_vec());
    for record in bench.store.range(Space::State, &start, &end) {
        kinds.insert(record.unwrap().0[12]);
    }
    for kind in [StateKind::Intent, StateKind::Transaction, StateKind::TransactionDue] {
        assert!(kinds.contains(&(kind as u8)), "{kind:?} records are missing");
    }
    assert!(source.next_part().unwrap().unwrap().data.len() > 100);
}

/// Compares a state machine that is reopened after every command with one that is never reopened. A repeated command
/// must get the same answer as the original.
#[test]
#[ignore = "slow"]
fn restarts_and_repeated_commands_change_nothing() {
    for seed in 0..30 {
        let mut random = Rng::with_seed(seed);
        let limits = Limits {
            tombstones: Duration::from_millis(100),
            retention: Duration::from_millis(90),
            max_transaction_age: Duration::from_millis(40),
            prepared: 5,
            ..Limits::default()
        };
        let [mut steady, mut restarted] = [(); 2].map(|()| Bench::new(limits.clone()));
        let mut time = T;
        for step in 0..400u64 {
            time += random.u64(..6);
            let command = any_command(&mut random, time);
            let outcome = steady.command(time, command.clone());
            assert_eq!(
                restarted.command(time, command.clone()),
                outcome,
                "seed {seed}, step {step}: the restart changed the outcome"
            );
            restarted.reopen();
            assert_eq!(
                steady.checksum(),
                restarted.checksum(),
                "seed {seed}, step {step}: the restart changed the state"
            );
            if random.u64(..3) == 0 {
                let again = steady.command(time, command.clone());
                assert_eq!(restarted.command(time, command.clone()), again);
                assert!(
                    is_the_same_answer(&outcome, &again),
                    "seed {seed}: {command:?} returned {outcome:?}, then {again:?}"
                );
            }
            check_locks(&steady);
        }
    }
}

fn any_command(random: &mut Rng, time: u64) -> Command {
    let n = (time - T).saturating_sub(random.u64(..50));
    let id = id(n / 4 * 4);
    let key = || ["a", "b", "c"];
    let mut wanted = part();
    for key in key() {
        wanted = match random.u64(..4) {
            0 => wanted.put(key, "x"),
            1 => wanted.delete(key),
            2 => wanted.read(key, 0),
            _ => wanted,
        };
    }
    let home = if n % 8 < 4 { here() } else { elsewhere() };
    match random.u64(..6) {
        0 => Command::Transact {
            at: here(),
            request: Box::new(Transact {
                id: super::id(n / 4 * 4 + 1),
                priority: Priority(super::id(n / 4 * 4 + 1)),
                fingerprint: Fingerprint(1),
                seen: None,
                part: wanted.0,
            }),
        },
        1 | 2 => Command::Prepare { at: here(), request: Box::new(prepare_at(id, home, wanted)), give_way: None },
        3 => Command::Close(Close { id, cause: AbortCause::Client, home_slot: None }),
        4 => Command::Resolve(vec![match random.u64(..4) {
            0 | 1 => abort_of(id, any_fingerprint(random, id)),
            2 => Resolution::new(id, committed(id, 1)),
            _ => Resolution::new(id, Decision::recorded_commit(fingerprint(id))),
        }]),
        _ => Command::Forget(vec![id]),
    }
}

/// Randomly returns the transaction's fingerprint, the fingerprint of another transaction with the same id, or `None`.
fn any_fingerprint(random: &mut Rng, id: TransactionId) -> Option<Fingerprint> {
    match random.u64(..4) {
        0 => None,
        1 => Some(Fingerprint(7)),
        _ => Some(fingerprint(id)),
    }
}

/// Whether a repeated command got the same decision or vote as the original command.
fn is_the_same_answer(first: &ApplyOutcome, again: &ApplyOutcome) -> bool {
    use ApplyOutcome as O;
    use TransactionAnswer as A;
    match (first, again) {
        (O::Transaction(A::Resolved(_)), O::Transaction(A::Resolved(again))) => {
            again.iter().all(|resolved| *resolved != Resolved::Now)
        }
        // The record has expired, so the command is now rejected because the transaction is too old.
        (O::Transaction(A::Vote(Vote::Refused(_) | Vote::Decided(Decision::Aborted(_)))), O::Rejected(error)) => {
            *error == ApplyRejection::OutcomeExpired
        }
        (
            O::Transaction(A::State(
                TransactionState::Decided(Decision::Aborted(_)) | TransactionState::Resolved { .. },
            )),
            O::Transaction(A::State(TransactionState::Expired)),
        ) => true,
        (O::Blocked { .. }, O::Blocked { .. }) => true,
        (first, again) => first == again,
    }
}

/// Asserts that each intent belongs to the holder of its lock, and that there are no other intents or locks.
fn check_locks(bench: &Bench) {
    let machine = &bench.machine;
    let written: usize = machine.transactions.prepared().map(|(_, prepared)| prepared.exclusive.len()).sum();
    assert_eq!(bench.count(StateKind::Intent), written);
    for (id, prepared) in machine.transactions.prepared() {
        for key in &prepared.exclusive {
            assert_eq!(machine.transactions.writer_of(key), Some(id));
            assert_eq!(machine.intent_on(&bench.store, key).unwrap().unwrap().id, id);
        }
    }
    assert_eq!(
        machine.transactions.holds_locks(),
        machine.transactions.prepared().any(|(_, prepared)| prepared.keys() > 0)
    );
}
