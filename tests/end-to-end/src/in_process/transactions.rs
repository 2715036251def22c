//! Transactions end to end, with a client, a router and three nodes.

use crate::in_process::support::*;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_cluster::limits::{MAX_TRANSACTION_AGE, MAX_TRANSACTION_KEYS, MAX_VALUE_BYTES};
use fulcrum_types::*;
use std::collections::BTreeSet;
use std::time::Duration;

fn committed(result: &Result<Committed, RequestError>) -> bool {
    matches!(result, Ok(Committed { outcome: CommitOutcome::Committed { .. }, .. }))
}

fn aborted(result: Result<Committed, RequestError>) -> AbortCause {
    match result {
        Err(RequestError::Aborted { cause, .. }) => cause,
        other => panic!("{other:?}"),
    }
}

#[fulcrum_sim_hosts::test]
async fn a_committed_transaction_is_visible_in_all_groups_and_keyspaces() {
    let world = World::new().await;
    let named = [("accounts", "a"), ("accounts", "b"), ("stock", "x"), ("stock", "y")];
    let all = named.map(|(keyspace, name)| key(keyspace, name));
    let map = world.map().await;
    let groups: BTreeSet<_> = all.iter().map(|key| world.group_of(&map, key)).collect();
    assert!(groups.len() > 1, "the keys must be in several groups");

    let request = writes(named.map(|(keyspace, name)| put(keyspace, name, "1")).to_vec());
    let id = request.id;
    let first = world.transactions.commit(request.clone()).await.unwrap();
    assert_eq!(rounds(&first), 1, "the first commit of a router asks for all votes at once");
    assert_eq!(first.receipts.len(), groups.len());
    let CommitOutcome::Committed { versions, .. } = first.outcome.clone() else { panic!("{first:?}") };
    let seen = world.transactions.consistent(&all).await;
    assert_eq!(seen.iter().map(|one| one.version).collect::<Vec<_>>(), versions);
    assert!(seen.iter().all(|one| text(one).as_deref() == Some("1")));

    let again = world.transactions.commit(request.clone()).await.unwrap();
    let CommitOutcome::Committed { versions: repeated, .. } = again.outcome else { panic!("{again:?}") };
    assert_eq!(repeated, versions, "a repeated commit returns the same versions");
    let other = CommitRequest { writes: vec![put("accounts", "a", "2")], ..request };
    let refused = world.transactions.commit(other).await.unwrap_err();
    assert_eq!(refused, RequestError::TransactionIdReused { id });
    world.settled().await;
    // The outcome query must succeed even if `first_written` wrongly names a key that the transaction did not write.
    // The wrong key may belong to any group.
    let wrong = (0..16).map(|n| Some(key("stock", &format!("wrong{n}"))));
    for first_written in [Some(key("accounts", "a")), None].into_iter().chain(wrong) {
        let asked = OutcomeRequest { id, first_written, settle: true };
        let reported = world.transactions.outcome(asked).await.unwrap();
        let TransactionOutcome::Committed(parts) = reported.outcome else { panic!("{reported:?}") };
        assert_eq!(parts.len(), groups.len());
    }

    let of_one_group = writes(vec![put("stock", "{s}1", "1"), put("stock", "{s}2", "2")]);
    let one = world.transactions.commit(of_one_group).await.unwrap();
    assert_eq!((rounds(&one), one.receipts.len()), (1, 1));
    assert!(world.settled().await < Duration::from_secs(3));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn conditions_and_reads_are_validated() {
    let world = World::new().await;
    let transactions = &world.transactions;
    let keys = [key("accounts", "a"), key("stock", "x")];
    let request = writes(vec![put("accounts", "a", "1"), put("stock", "x", "1")]);
    assert!(committed(&transactions.commit(request).await));

    // A failed condition is returned as an outcome, not as an error. The outcome names the key.
    let mut request = writes(vec![put("accounts", "a", "2"), put("stock", "x", "2")]);
    request.conditions = vec![
        condition("accounts", "a", Condition::Exists),
        condition("stock", "x", Condition::ValueIs(Bytes::from_static(b"1"))),
        condition("stock", "none", Condition::Exists),
    ];
    let failed = transactions.commit(request.clone()).await.unwrap();
    let expected = CommitOutcome::ConditionFailed { key: key("stock", "none"), current: None, is_fence: false };
    assert_eq!(failed.outcome, expected);
    assert_eq!(
        transactions.commit(request).await.unwrap().outcome,
        expected,
        "the outcome of a failed condition is final"
    );
    let asked = |first_written| OutcomeRequest { id: attempt(), first_written, settle: false };
    let never = transactions.outcome(asked(Some(key("stock", "x")))).await.unwrap();
    assert_eq!(never.outcome, TransactionOutcome::NotSeen);

    // The transaction aborts if a key that it read has changed. Unchanged keys cause no abort.
    let mut late = writes(vec![put("accounts", "a", "3"), put("stock", "y", "3")]);
    let seen = transactions.observe(late.id, &keys).await;
    late.reads = keys.iter().zip(&seen).map(|(key, seen)| check(key, seen)).collect();
    let mut early = writes(vec![put("stock", "x", "4")]);
    early.reads.clone_from(&late.reads);
    assert!(committed(&transactions.commit(early).await));
    assert!(matches!(aborted(transactions.commit(late).await), AbortCause::ReadInvalidated { .. }));
    let now = transactions.consistent(&keys).await;
    assert_eq!(now.iter().map(text).collect::<Vec<_>>(), [Some("1".into()), Some("4".into())]);

    // A commit without writes checks that its reads form a consistent snapshot.
    let only_reads = |seen: &[Observed]| CommitRequest {
        reads: keys.iter().zip(seen).map(|(key, seen)| check(key, seen)).collect(),
        ..writes(vec![])
    };
    let valid = transactions.commit(only_reads(&now)).await.unwrap();
    assert_eq!(rounds(&valid), 0);
    let stale = transactions.commit(only_reads(&seen)).await;
    assert!(matches!(aborted(stale), AbortCause::ReadInvalidated { .. }));
    // Reads of absent keys are validated, too.
    let gone = key("accounts", "absent");
    let mut first = writes(vec![put("accounts", "absent", "1"), put("stock", "z", "1")]);
    let seen = transactions.observe(first.id, std::slice::from_ref(&gone)).await;
    first.reads = vec![check(&gone, &seen[0])];
    let mut second = writes(vec![put("accounts", "absent", "2")]);
    second.reads.clone_from(&first.reads);
    assert!(committed(&transactions.commit(first).await));
    assert!(matches!(aborted(transactions.commit(second).await), AbortCause::ReadInvalidated { .. }));
    world.settled().await;
}

#[fulcrum_sim_hosts::test]
async fn invalid_transactions_are_rejected_and_leave_no_locks() {
    let world = World::new().await;
    let transactions = &world.transactions;
    let refused = async |request| transactions.commit(request).await.unwrap_err();
    let cache = refused(writes(vec![put("accounts", "a", "1"), put("cache", "a", "1")])).await;
    let no_transactions = RequestError::NoTransactions { keyspace: "cache".into(), mode: Mode::Async };
    assert_eq!(cache, no_transactions);
    let read_cache = TransactionRead { id: attempt(), keys: vec![key("cache", "a")], ..TransactionRead::default() };
    assert_eq!(transactions.read(read_cache).await.unwrap_err(), no_transactions);
    let unknown = refused(writes(vec![put("none", "a", "1")])).await;
    assert_eq!(unknown, RequestError::UnknownKeyspace { keyspace: "none".into() });
    let twice = refused(writes(vec![put("accounts", "a", "1"), put("accounts", "a", "2")])).await;
    assert!(twice.to_string().contains("written twice"), "{twice}");
    let empty = refused(writes(vec![])).await;
    assert!(empty.to_string().contains("empty"), "{empty}");
    let many = (0..=MAX_TRANSACTION_KEYS).map(|n| put("accounts", &format!("k{n}"), "1")).collect();
    let many = refused(writes(many)).await;
    assert!(many.to_string().contains("at most 1024"), "{many}");
    let large = "x".repeat(MAX_VALUE_BYTES);
    let large = (0..9).map(|n| put("accounts", &format!("k{n}"), &large)).collect();
    let large = refused(writes(large)).await;
    assert!(large.to_string().contains("bytes of keys and values"), "{large}");

    let moved = |request: CommitRequest, by: i64| {
        let begun_at_ms = request.id.begun_at_ms.saturating_add_signed(by);
        let id = TransactionId { begun_at_ms, ..request.id };
        CommitRequest { id, priority: Priority(id), ..request }
    };
    let max_age = i64::try_from(MAX_TRANSACTION_AGE.as_millis()).unwrap();
    for writes in [
        writes(vec![put("accounts", "a", "1")]),
        writes(vec![put("accounts", "a", "1"), put("accounts", "b", "1"), put("stock", "x", "1")]),
    ] {
        let old = refused(moved(writes.clone(), -2 * max_age)).await;
        assert_eq!(old, RequestError::OutcomeExpired);
        let future = refused(moved(writes, 2 * max_age)).await;
        assert_eq!(future.code(), "INVALID", "{future}");
    }
    let unborn = OutcomeRequest {
        id: moved(writes(vec![]), 2 * max_age).id,
        first_written: Some(key("accounts", "a")),
        settle: true,
    };
    assert_eq!(transactions.outcome(unborn).await.unwrap_err().code(), "INVALID");
    let group = GroupId(999);
    assert_eq!(transactions.resolve(attempt(), group).await.unwrap_err().code(), "INVALID");
    world.settled().await;
    let seen = transactions.consistent(&[key("accounts", "a"), key("stock", "x")]).await;
    assert!(seen.iter().all(|one| one.value.is_none()), "{seen:?}");
}

/// Commits a transaction in at most 5 attempts. Like the client library, it starts a new attempt if a timeout has
/// aborted the last one. A busy machine can need more than the in-doubt timeout of 1 s for a large transaction.
async fn commit_despite_timeouts(world: &World, attempt: impl Fn() -> CommitRequest) {
    let mut causes = Vec::new();
    while causes.len() < 5 {
        let result = world.transactions.commit(attempt()).await;
        if committed(&result) {
            return;
        }
        let cause = aborted(result);
        assert!(
            matches!(cause, AbortCause::Abandoned | AbortCause::OutOfTime | AbortCause::NotPrepared { .. }),
            "{cause:?}"
        );
        causes.push(cause);
    }
    panic!("all attempts were aborted: {causes:?}");
}

/// A transaction of the maximum size must fit the size limit of every queue and message on its path.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_transaction_of_the_maximum_size_succeeds() {
    let world = World::new().await;
    let value = "x".repeat(MAX_VALUE_BYTES);
    let names: Vec<String> = (0..9).map(|number| format!("large/{number}")).collect();
    let large = |names: &[String]| writes(names.iter().map(|name| put("accounts", name, &value)).collect());
    for part in [&names[..7], &names[7..]] {
        commit_despite_timeouts(&world, || large(part)).await;
    }
    let many = || (0..MAX_TRANSACTION_KEYS).map(|n| put("stock", &format!("many/{n}"), "1"));
    commit_despite_timeouts(&world, || writes(many().collect())).await;
    let keys: Vec<_> = names.iter().map(|name| key("accounts", name)).collect();
    let seen = world.transactions.consistent(&keys[..7]).await;
    assert!(seen.iter().all(|one| text(one).is_some_and(|text| text == value)));
    let read = TransactionRead { id: attempt(), keys, ..TransactionRead::default() };
    let refused = world.transactions.read(read).await.unwrap_err();
    assert!(refused.to_string().contains("read fewer keys"), "{refused}");
    world.settled().await;
}

/// Sends several copies of one commit concurrently, together with different transactions that reuse its id. At most one
/// transaction takes effect, and only once. All callers of the same transaction receive the same outcome.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_id_identifies_at_most_one_transaction() {
    let world = World::new().await;
    for round in 0..12 {
        let name = format!("once/{round}");
        let of = |value: &str| vec![put("accounts", &name, value), put("stock", &name, value)];
        let one = writes(of("one"));
        let other = CommitRequest { writes: of("other"), ..one.clone() };
        let all = [one.clone(), other.clone(), one.clone(), other];
        let calls = all.into_iter().map(|request| world.transactions.commit(request));
        let results = task::join_all(calls).await;
        let both = [&results[0], &results[1]].map(committed);
        assert!(!(both[0] && both[1]), "two transactions under one id: {results:?}");
        for (first, again) in [(0, 2), (1, 3)] {
            assert_eq!(committed(&results[first]), committed(&results[again]), "{results:?}");
        }
        for result in &results {
            let is_known =
                matches!(result, Ok(_) | Err(RequestError::Aborted { .. } | RequestError::TransactionIdReused { .. }));
            assert!(is_known, "{result:?}");
        }
        world.settled().await;
        let seen = world.transactions.consistent(&[key("accounts", &name), key("stock", &name)]).await;
        let expected = match both {
            [true, _] => Some("one".to_owned()),
            [_, true] => Some("other".to_owned()),
            _ => None,
        };
        assert!(seen.iter().all(|one| text(one) == expected), "{seen:?}, {results:?}");
    }
}

#[fulcrum_sim_hosts::test]
async fn a_settled_transaction_can_no_longer_commit() {
    let world = World::new().await;
    let request = writes(vec![put("accounts", "a", "1"), put("stock", "x", "1")]);
    let unverified = OutcomeRequest { id: request.id, first_written: Some(key("stock", "x")), settle: true };
    let reported = world.transactions.outcome(unverified).await.unwrap();
    assert_eq!(
        reported.outcome,
        TransactionOutcome::NotSeen,
        "with an unconfirmed first key, the transaction can still commit"
    );
    let reported = world.transactions.settle(&request).await.unwrap();
    assert_eq!(reported.outcome, TransactionOutcome::Aborted(AbortCause::Client));
    let late = world.transactions.commit(request.clone()).await.unwrap_err();
    assert!(matches!(late, RequestError::Aborted { cause: AbortCause::Client, .. }), "{late}");
    assert_eq!(late.action(), ErrorAction::FixRequest);
    world.settled().await;

    let map = world.map().await;
    let home = world.group_of(&map, &key("accounts", "a"));
    let other = writes(vec![put("accounts", "a", "1"), put("stock", "x", "1")]);
    let reported = world.transactions.resolve(other.id, home).await.unwrap();
    assert_eq!(reported.outcome, TransactionOutcome::Aborted(AbortCause::Operator));
    assert!(matches!(aborted(world.transactions.commit(other).await), AbortCause::Operator));
    let third = writes(vec![put("accounts", "a", "1"), put("stock", "x", "1")]);
    assert!(committed(&world.transactions.commit(third.clone()).await));
    let reported = world.transactions.resolve(third.id, home).await.unwrap();
    assert!(
        matches!(reported.outcome, TransactionOutcome::Committed(_)),
        "a committed transaction cannot be aborted: {reported:?}"
    );
}

/// A call that is dropped at any moment must leave no locks. Its transaction must be applied completely or not at all.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_disconnected_client_leaves_no_locks() {
    let world = World::new().await;
    let mut gone = Vec::new();
    for number in 0..40_u64 {
        let name = format!("v{number}");
        let request = writes(vec![put("accounts", &name, "1"), put("stock", &name, "1")]);
        // Each call has its own connection, so aborting the call also closes the connection.
        let transactions = Transactions::at(world.cluster.router_address());
        let call = task::spawn({
            let request = request.clone();
            async move { transactions.commit(request).await }
        });
        tokio::time::sleep(Duration::from_micros(400 * number)).await;
        call.abort();
        gone.push((name, request));
    }
    let took = world.settled().await;
    assert!(took < Duration::from_secs(5), "in doubt for {took:?}");
    let mut there = 0;
    for (name, request) in gone {
        let keys = [key("accounts", &name), key("stock", &name)];
        let seen = world.transactions.consistent(&keys).await;
        assert_eq!(seen[0].value.is_some(), seen[1].value.is_some(), "{name} was applied only partly");
        // The repeated commit must succeed, because a broken connection does not abort a transaction.
        there += usize::from(seen[0].value.is_some());
        let again = world.transactions.commit(request).await;
        assert!(committed(&again), "{name}: {again:?}");
        for at in &keys {
            let keyspace = world.client.keyspace(&at.keyspace);
            keyspace.put(at.what.clone(), "2").await.unwrap();
        }
    }
    assert!(there > 0, "no call reached its commit before it was dropped");
}

#[fulcrum_sim_hosts::test]
async fn a_commit_after_its_deadline_has_no_effect() {
    let world = World::new().await;
    let request = writes(vec![put("accounts", "a", "1"), put("stock", "x", "1")]);
    let mut message = tonic::Request::new(request.clone().into());
    message.metadata_mut().insert("grpc-timeout", "0n".parse().unwrap());
    let status = world.transactions.rpc.clone().commit(message).await.unwrap_err();
    let error = error_from_status(&status);
    assert!(matches!(error, RequestError::DeadlineExceeded | RequestError::Unknown { .. }), "{error}");
    world.settled().await;
    let reported = world.transactions.settle(&request);
    assert_eq!(reported.await.unwrap().outcome, TransactionOutcome::Aborted(AbortCause::Client));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn metrics_count_transactions() {
    let world = World::new().await;
    let pair = || vec![put("accounts", "a", "1"), put("stock", "x", "1")];
    assert!(committed(&world.transactions.commit(writes(pair())).await));
    let mut stale = as_retry(writes(pair()));
    stale.reads = vec![check(&key("accounts", "a"), &Observed::default())];
    aborted(world.transactions.commit(stale).await);
    world.settled().await;
    let metrics = scrape(world.cluster.router_metrics_address().unwrap()).await;
    for line in [
        "fulcrum_coordinator_transactions_total{outcome=\"committed\"} 1",
        "fulcrum_coordinator_transactions_total{outcome=\"aborted\"} 1",
        "fulcrum_coordinator_aborts_total{cause=\"read_invalidated\"} 1",
        "fulcrum_coordinator_commits_total{schedule=\"parallel\"} 1",
        "fulcrum_coordinator_commits_total{schedule=\"home_last\"} 0",
        // The count includes the aborted transaction. It is a retry, so its home group has voted last.
        "fulcrum_coordinator_phase_seconds_count{phase=\"prepare\"} 2",
        "fulcrum_coordinator_commit_rounds_sum 1",
        "fulcrum_coordinator_open_transactions{stage=\"preparing\"} 0",
        "fulcrum_coordinator_undecided_oldest_seconds 0",
        "fulcrum_coordinator_read_restarts_total 0",
    ] {
        assert!(metrics.contains(line), "missing metric {line} in:\n{metrics}");
    }

    // A commit is a request in each of its keyspaces. The series of failures exist before the first failure.
    for keyspace in ["accounts", "stock"] {
        for (outcome, count) in [("ok", 1), ("restart_transaction", 1), ("retry", 0)] {
            let start = format!("fulcrum_router_requests_total{{keyspace=\"{keyspace}\",level=\"transaction\"");
            let end = format!("outcome=\"{outcome}\"}} {count}");
            assert!(metrics.lines().any(|line| line.starts_with(&start) && line.ends_with(&end)), "{end}\n{metrics}");
        }
    }
    for family in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE fulcrum_coordinator_")) {
        let name = family.split(' ').next().unwrap();
        assert!(metrics.contains(&format!("# HELP fulcrum_coordinator_{name} ")), "metric {name} has no help text");
    }
    let wanted = [
        "fulcrum_shard_node_transactions_committed_total{keyspace=\"accounts\"}",
        "fulcrum_shard_node_transactions_in_doubt{keyspace=\"accounts\"} 0",
        "fulcrum_shard_node_transactions_in_doubt_oldest_seconds{keyspace=\"accounts\"} 0",
        "# HELP fulcrum_shard_node_transaction_in_doubt_seconds ",
        "fulcrum_shard_node_transactions_unresolved{keyspace=\"stock\"} 0",
        "fulcrum_shard_node_lock_waiters{keyspace=\"stock\"} 0",
    ];
    let began = tokio::time::Instant::now();
    loop {
        // Nodes update their gauges once a second.
        let mut all = String::new();
        for node in world.cluster.nodes().collect::<Vec<_>>() {
            all += &scrape(world.cluster.node_metrics_address(node).unwrap()).await;
        }
        let Some(missing) = wanted.iter().find(|name| !all.contains(**name)) else {
            break;
        };
        assert!(began.elapsed() < TIMEOUT, "missing metric {missing} in:\n{all}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
