//! Reads that find intents, at each level (rule "intent reads").

mod rows;

use super::*;
use fulcrum_cluster::limits::MAX_GROUP_TIME_SPREAD;

fn linearizable(key: &'static str) -> Operation {
    get(key, Level::Linearizable)
}

fn values(result: Result<Answered, RequestError>) -> Vec<Option<String>> {
    let text = |value: Bytes| String::from_utf8(value.to_vec()).unwrap();
    match result.unwrap().answer {
        Answer::Values(values) => values.into_iter().map(|v| v.map(|v| text(v.value))).collect(),
        Answer::Rows { rows, .. } => {
            rows.into_iter().map(|(key, v)| Some(format!("{}={}", text(key), text(v.value)))).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn one(value: &str) -> Vec<Option<String>> {
    vec![Some(value.to_owned())]
}

/// A group with a key that has a value and an intent.
fn key_with_intent() -> (World, NodeId, TransactionId, Index) {
    let (mut world, primary) = World::settled();
    world.ask(primary, write(vec![put("a", "old")])).unwrap();
    let id = world.id(1);
    let answered = world.ask(primary, prepare(id, part(&[], &[("a", "new")]))).unwrap();
    let at = answered.receipt.index;
    assert!(is_prepared(Ok(answered)));
    (world, primary, id, at)
}

/// Asserts that exactly one call is in flight and that it is a lookup of transaction `id`. Removes and returns that
/// call.
fn looked_up(world: &mut World, id: TransactionId) -> (NodeId, CallId) {
    let calls = world.calls();
    let [(node, call, to, operation)] = &calls[..] else { panic!("{calls:?}") };
    assert_eq!((*to, operation), (elsewhere(), &TransactionOperation::LookUp(id)));
    (*node, *call)
}

#[test]
fn a_committed_intent_is_read_before_it_is_resolved() {
    let (mut world, primary, id, version) = key_with_intent();
    let read = world.begin(primary, linearizable("a"));
    assert!(world.is_waiting(read));
    let (node, call) = looked_up(&mut world, id);
    world.other_answers(node, call, decided(committed(id)));
    let answered = world.reply(read).unwrap().unwrap();
    let Answer::Values(found) = &answered.answer else { panic!() };
    assert_eq!(
        found[0].as_ref().unwrap().version,
        Version(version.0),
        "the value must have the version of the prepare"
    );
    assert_eq!(values(Ok(answered)), one("new"));
    world.pass(20);
    assert!(world.has_no_locks(primary), "a primary that learns a decision must resolve the transaction");
    assert_eq!(values(world.ask(primary, linearizable("a"))), one("new"));
    assert!(world.calls().is_empty());
}

/// Delivers a transaction's decision to the primary while both backups are down. The decision's entry is then in the
/// primary's log but is not applied.
fn decided_and_not_resolved(reported: impl FnOnce(TransactionId) -> Operation) -> (World, NodeId, TransactionId) {
    let (mut world, primary, id, _) = key_with_intent();
    let backups: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != primary).collect();
    backups.into_iter().for_each(|backup| world.crash(backup));
    let resolving = world.begin(primary, reported(id));
    assert!(world.is_waiting(resolving) && !world.has_no_locks(primary));
    (world, primary, id)
}

#[test]
fn a_read_uses_an_ordered_decision_without_a_call() {
    let (mut world, primary, _) = decided_and_not_resolved(commit);
    assert_eq!(values(world.ask(primary, linearizable("a"))), one("new"));
    assert!(world.calls().is_empty());
    let (mut world, primary, _) = decided_and_not_resolved(abort);
    assert_eq!(values(world.ask(primary, linearizable("a"))), one("old"));
    assert!(world.calls().is_empty());
}

#[test]
fn a_read_ignores_a_decision_with_another_fingerprint() {
    let other = Fingerprint(5);
    for commits in [true, false] {
        let (mut world, primary, id) = decided_and_not_resolved(|id| {
            let commit = Resolution::new(id, Decision::recorded_commit(other));
            resolve(if commits { commit } else { Resolution::abort(id, other, AbortCause::Client) })
        });
        let read = world.begin(primary, linearizable("a"));
        let (node, call) = looked_up(&mut world, id);
        world.other_answers(node, call, decided(committed(id)));
        assert_eq!(values(world.reply(read).unwrap()), one("new"), "commits: {commits}");
    }
}

#[test]
fn an_aborted_or_unknown_transaction_leaves_the_old_value() {
    let aborted = TransactionState::Decided(Decision::Aborted(AbortCause::Client));
    for (state, resolves) in [(TransactionState::NotSeen, false), (TransactionState::Expired, true), (aborted, true)] {
        let (mut world, primary, id, _) = key_with_intent();
        let read = world.begin(primary, linearizable("a"));
        let (node, call) = looked_up(&mut world, id);
        world.other_answers(node, call, TransactionAnswer::State(state.clone()));
        assert_eq!(values(world.reply(read).unwrap()), one("old"), "{state:?}");
        world.pass(20);
        assert_eq!(world.has_no_locks(primary), resolves, "{state:?}");
    }
}

/// After a long outage of the participant, the home group removes its record as soon as the commit is resolved.
#[test]
fn a_read_sees_a_commit_that_the_home_group_forgets_during_the_lookup() {
    let (mut world, primary, id, _) = key_with_intent();
    let read = world.begin(primary, linearizable("a"));
    let (node, call) = looked_up(&mut world, id);

    world.ask(primary, commit(id)).unwrap();
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::Expired));
    assert_eq!(values(world.reply(read).unwrap()), one("new"));
}

/// A successor of this primary may have resolved a commit before the home group was drained.
#[test]
fn a_read_does_not_trust_an_uncommitted_abort_after_the_drain_of_the_home_group() {
    let (mut world, primary, _, prepared) = key_with_intent();
    world.pass(900);
    let backups: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != primary).collect();
    backups.into_iter().for_each(|backup| world.crash(backup));

    let mut drained = map(world.options.clone());
    drained.note_drained(elsewhere().group);
    world.iterate(primary, Event::Map(Arc::new(drained.with_version(MapVersion(2)))));
    world.pass(300);
    assert!(world.calls().is_empty(), "the primary must have proposed the abort without a call");

    let seen = Some(LogPosition { epoch: world.configuration.epoch, index: prepared });
    let request = ReadRequest { seen, ..ReadRequest::new(Level::Session, Query::get(vec!["a".into()])) };
    let read = world.begin(primary, Operation::Read(request));
    assert!(world.is_waiting(read), "{:?}", world.reply(read));
}

#[test]
fn a_commit_with_another_fingerprint_counts_as_an_abort() {
    let (mut world, primary, id, _) = key_with_intent();
    let read = world.begin(primary, linearizable("a"));
    let (node, call) = looked_up(&mut world, id);
    let other = Decision::Committed { fingerprint: Fingerprint(5), parts: vec![] };
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::Decided(other)));
    assert_eq!(values(world.reply(read).unwrap()), one("old"));
    world.pass(20);
    assert!(world.has_no_locks(primary));
    assert_eq!(world.value(primary, "a").as_deref(), Some("old"));
}

#[test]
fn a_read_without_a_known_decision_fails_as_locked() {
    let (mut world, primary, id, _) = key_with_intent();
    let read = world.begin(primary, linearizable("a"));
    for _ in 0..60 {
        for (node, call, _, operation) in world.calls() {
            // Besides the read's lookups, expect `Close` calls: the primary also asks the home group to decide the
            // in-doubt transaction.
            let is_look_up = matches!(operation, TransactionOperation::LookUp(_));
            assert!(is_look_up || matches!(operation, TransactionOperation::Close(_)));
            world.other_is_silent(node, call);
        }
        world.pass(100);
    }
    assert_eq!(world.reply(read), Some(Err(RequestError::Locked { by: id })));
}

#[test]
fn a_coalesced_read_fails_at_once_if_it_finds_an_intent() {
    let (mut world, primary, id, _) = key_with_intent();
    world.ask(primary, write(vec![put("b", "new")])).unwrap();
    let coalesced = |keys: [&'static str; 2], level| {
        let query = Query::Get { keys: keys.map(Bytes::from).to_vec(), coalesced: true };
        Operation::Read(ReadRequest::new(level, query))
    };
    let with_intent = world.ask(primary, coalesced(["b", "a"], Level::Linearizable));
    assert_eq!(with_intent, Err(RequestError::Locked { by: id }));
    assert!(world.calls().is_empty(), "a coalesced read must not wait for a lookup");
    let none = world.ask(primary, coalesced(["b", "c"], Level::Linearizable));
    assert_eq!(values(none), [Some("new".to_owned()), None]);
    let eventual = world.ask(primary, coalesced(["b", "a"], Level::Eventual));
    assert_eq!(values(eventual), [Some("new".to_owned()), Some("old".to_owned())]);
}

#[test]
fn only_levels_that_require_the_latest_value_look_up_intents() {
    let (mut world, primary, id, prepared) = key_with_intent();
    assert_eq!(values(world.ask(primary, get("a", Level::Eventual))), one("old"));
    let session = |index| {
        let query = Query::get(vec!["a".into()]);
        let seen = Some(LogPosition { epoch: Epoch(1), index });
        Operation::Read(ReadRequest { seen, ..ReadRequest::new(Level::Session, query) })
    };
    let epoch = world.configuration.epoch;
    assert_eq!(epoch, Epoch(1));
    assert_eq!(values(world.ask(primary, session(prepared.prev()))), one("old"));
    assert!(world.calls().is_empty());
    let bounded = get("a", Level::Bounded(Duration::from_secs(5)));
    for operation in [session(prepared), bounded, linearizable("a")] {
        let read = world.begin(primary, operation);
        let (node, call) = looked_up(&mut world, id);
        world.other_answers(node, call, TransactionAnswer::State(TransactionState::NotSeen));
        assert_eq!(values(world.reply(read).unwrap()), one("old"));
    }
}

#[test]
fn a_backup_looks_up_intents_for_bounded_reads() {
    let (mut world, primary, id, _) = key_with_intent();
    world.pass(200);
    let backup = (1..=3).map(NodeId).find(|node| *node != primary).unwrap();
    let read = world.begin(backup, get("a", Level::Bounded(Duration::from_secs(5))));
    let (node, call) = looked_up(&mut world, id);
    assert_eq!(node, backup);
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::Decided(committed(id))));
    assert_eq!(values(world.reply(read).unwrap()), one("new"));
}

#[test]
fn a_read_counts_the_yes_of_the_home_group_only_for_its_own_plan() {
    for (home, expected) in [(elsewhere(), "new"), (here(), "old")] {
        let (mut world, primary, id, _) = key_with_intent();
        let read = world.begin(primary, linearizable("a"));
        let (node, call) = looked_up(&mut world, id);
        world.other_answers(node, call, in_doubt(id, home, &[here(), elsewhere()], 9));
        assert_eq!(values(world.reply(read).unwrap()), one(expected));
    }
}

#[test]
fn concurrent_reads_share_a_call_and_later_ones_do_not() {
    let (mut world, primary, id, _) = key_with_intent();
    let mut requests = Vec::new();
    for request in [501, 502] {
        let request_of = group_request(linearizable("a"));
        let event = Event::Request { id: RequestId(request), request: request_of };
        let now = at(world.ms);
        world.nodes.get_mut(&primary).unwrap().handle(now, event);
        requests.push(request);
    }
    world.inbox.push_back((primary, Event::Tick { disk_healthy: true }));
    world.settle();
    let (node, call) = looked_up(&mut world, id);
    let later = world.begin(primary, linearizable("a"));
    let (_, later_call) = looked_up(&mut world, id);
    assert_ne!(call, later_call);
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::NotSeen));
    assert!(requests.iter().all(|request| !world.is_waiting(*request)));
    assert!(world.is_waiting(later), "a read must not use a lookup that was sent before the read began");
}

#[test]
fn a_transaction_can_read_a_group_that_was_idle_for_90_seconds() {
    let (mut world, primary) = World::settled();
    world.pass(90_000);
    let read = |begun_at_ms| read_keys(begun_at_ms, &["a"]);
    let now = world.id(1).begun_at_ms;
    assert!(world.ask(primary, read(now)).is_ok(), "the replicated time of an idle group may lag behind");
    let spread = u64::try_from(MAX_GROUP_TIME_SPREAD.as_millis()).unwrap();
    assert!(
        world.ask(primary, read(now + spread)).is_ok(),
        "the time of another group may be ahead by the allowed spread"
    );
    assert_eq!(world.ask(primary, read(now + spread + 1)).unwrap_err().code(), "INVALID");
}

#[test]
fn validation_reports_intents_before_outdated_reads() {
    let (mut world, primary, id, _) = key_with_intent();
    let begun_at_ms = id.begun_at_ms;
    let observe = read_keys(begun_at_ms, &["a", "none"]);
    let read = world.begin(primary, observe.clone());
    let (node, call) = looked_up(&mut world, id);
    world.other_answers(node, call, TransactionAnswer::State(TransactionState::NotSeen));
    let TransactionAnswer::Observations(seen) = answer_of(world.reply(read).unwrap()) else { panic!() };
    assert!(seen.met_intents);
    assert_eq!(seen.observed[0].value.as_ref().unwrap().value, "old");
    assert_eq!(seen.observed[1].value, None);
    let check = |key: &'static str, observed: &Observed| observed.check(key.into());
    let reads = vec![check("a", &seen.observed[0]), check("none", &seen.observed[1])];
    let validated = |world: &mut World, reads: &[ReadCheck]| {
        let reads = reads.to_vec();
        let validate = TransactionOperation::Validate { begun_at_ms, reads, ranges: vec![], is_local: false };
        match answer_of(world.ask(primary, Operation::Transaction(validate))) {
            TransactionAnswer::Validation(validation) => validation,
            other => panic!("{other:?}"),
        }
    };
    let home = elsewhere();
    assert_eq!(validated(&mut world, &reads), Validation::Intents(vec![IntentSeen { id, home }]));
    let outdated = ReadCheck { version: Version(1), exists: true, ..reads[1].clone() };
    assert_eq!(
        validated(&mut world, &[outdated, reads[0].clone()]),
        Validation::Intents(vec![IntentSeen { id, home }]),
        "validation must report intents first"
    );
    world.ask(primary, abort(id)).unwrap();
    assert_eq!(validated(&mut world, &reads), Validation::Valid);
    world.ask(primary, write(vec![put("none", "1")])).unwrap();
    assert_eq!(validated(&mut world, &reads), Validation::Invalidated { read: 1 });
    let TransactionAnswer::Observations(seen) = answer_of(world.ask(primary, observe)) else { panic!() };
    assert!(!seen.met_intents);
}

#[test]
fn a_key_is_dirty_from_its_prepare_until_a_backup_has_applied_the_resolution() {
    let (mut world, primary, backup) = World::with_read_lease();
    let id = world.id(1);
    for step in [prepare(id, part(&["read"], &[("k", "2")])), commit(id)] {
        world.ask(primary, step).unwrap();
        assert!(world.is_dirty(backup, &["k"]));
        assert!(!world.is_dirty(backup, &["read"]));
    }

    world.pass(100);
    assert!(!world.is_dirty(backup, &["k"]));
    world.ask(primary, transact(world.id(2), part(&[], &[("k", "3")]))).unwrap();
    assert!(world.is_dirty(backup, &["k"]));
}
