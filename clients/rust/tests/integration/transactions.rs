//! Tests what a transaction's closure reads, which requests the client sends for it, and how the client handles each
//! response, including lost ones.

use crate::support::{FakeServer, Reaction};
use fulcrum_api::task;
use fulcrum_client::{
    AbortCause, Client, Config, Error, ErrorAction, GroupId, InDoubt, ListInDoubt, PendingTransaction, RequestError,
    Session, TransactionId, TransactionInfo, TransactionOutcome, Version,
};
use fulcrum_types::{CommitRequest, Mutation, Participant, Priority};
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(400);

async fn connected() -> (FakeServer, Client) {
    let (fake, client) = crate::support::connected().await;
    fake.with(|state| {
        state.transactions.set("accounts", "anne", "10");
        state.transactions.set("savings", "bert", "1");
    });
    (fake, client)
}

fn commits(fake: &FakeServer) -> Vec<CommitRequest> {
    fake.with(|state| state.transactions.commits.clone())
}

fn value(fake: &FakeServer, keyspace: &str, key: &str) -> Option<String> {
    fake.with(|state| state.transactions.get(keyspace, key))
}

fn conflict() -> RequestError {
    let id = TransactionId::default();
    let cause = AbortCause::Conflict { with: id };
    RequestError::Aborted { id, cause }
}

#[fulcrum_sim_hosts::test]
async fn reads_are_cached_and_writes_are_sent_in_one_commit() {
    let (fake, client) = connected().await;
    let done = client
        .transaction(async |t| -> Result<_, Error> {
            let found = t.get_many([("accounts", "anne"), ("savings", "missing"), ("accounts", "anne")]).await?;
            assert_eq!(found, [Some("10".into()), None, Some("10".into())]);
            assert_eq!(t.get("accounts", "anne").await?.unwrap(), "10");
            t.put("savings", "bert", "2").expires_in(Duration::from_secs(9));
            t.put("accounts", "anne", "8");
            t.put("accounts", "anne", "9");
            t.delete("accounts", "carl");
            assert_eq!(t.get("accounts", "anne").await?.unwrap(), "9");
            assert_eq!(t.get("accounts", "carl").await?, None);
            t.if_version_is("savings", "bert", Version(2));
            Ok("moved")
        })
        .await
        .unwrap();
    assert_eq!((done.outcome, done.attempts, done.rounds), (Ok("moved"), 1, 1));
    assert_eq!((done.versions, done.receipts.len()), (vec![Version(3); 3], 1));
    assert!(done.retries.is_empty());

    fake.with(|state| {
        let transactions = &state.transactions;
        assert_eq!(transactions.reads.len(), 1);
        assert_eq!(transactions.reads[0].keys.len(), 2, "each key is read once");
        let commit = &transactions.commits[0];
        assert_eq!((commit.id, commit.priority), (done.id, Priority(done.id)));
        assert_eq!(transactions.reads[0].id, done.id);
        let reads: Vec<_> = commit.reads.iter().map(|read| (read.what.version.0, read.what.exists)).collect();
        assert_eq!(reads, [(1, true), (0, false)]);
        assert_eq!((commit.conditions.len(), commit.writes.len()), (1, 3));
        let ttl = Some(Duration::from_secs(9));
        let value = "2".into();
        assert_eq!(
            commit.writes[0].what.mutation,
            Mutation::Put { value, ttl },
            "writes are sent in the order in which the keys were first written"
        );
    });
    assert_eq!(value(&fake, "accounts", "anne").as_deref(), Some("9"));
}

#[fulcrum_sim_hosts::test]
async fn an_aborted_transaction_is_retried_with_a_new_id_and_the_same_priority() {
    let (fake, client) = connected().await;
    let mut runs = 0;
    let done = client
        .transaction(|t| {
            runs += 1;
            // In the first two attempts, another client changes the value after the read.
            let (fake, disturb) = (fake.clone(), runs < 3);
            async move {
                let balance: u64 = text(t.get("accounts", "anne").await?).parse().unwrap();
                if disturb {
                    fake.with(|state| state.transactions.set("accounts", "anne", &(balance + 1).to_string()));
                }
                t.put("accounts", "anne", (balance * 2).to_string());
                Ok::<_, Error>(balance)
            }
        })
        .await
        .unwrap();
    assert_eq!((done.outcome, done.attempts), (Ok(12), 3));
    assert_eq!(done.retries, [("read_invalidated", 2)].into());
    assert!(done.took.pausing > Duration::ZERO);
    assert_eq!(value(&fake, "accounts", "anne").as_deref(), Some("24"));
    let sent = commits(&fake);
    assert_eq!(sent.len(), 3);
    assert!(sent.windows(2).all(|two| two[0].id < two[1].id));
    assert!(sent.iter().all(|commit| commit.priority == Priority(sent[0].id)));
}

/// Simulates a client that was suspended while replicated time advanced, so its attempt fails with `OutcomeExpired`.
/// The client must request a new client id, which gives the next attempt a current begin time.
#[fulcrum_sim_hosts::test]
async fn after_an_expired_attempt_the_client_requests_a_new_client_id() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Refuse(RequestError::OutcomeExpired)]);
    let done = client.transaction(async |t| -> Result<_, Error> { t.get("accounts", "anne").await }).await.unwrap();
    assert_eq!((done.attempts, done.retries), (2, [("expired", 1)].into()));
    assert_eq!(done.outcome.unwrap().unwrap(), "10");
    let read_by = |at: usize| fake.with(|state| state.transactions.reads[at].id.client);
    assert_ne!(read_by(0), read_by(1));

    fake.react([Reaction::Refuse(RequestError::OutcomeExpired)]);
    let done = client.commit().put("accounts", "anne", "1").await.unwrap();
    assert_eq!(done.attempts, 2);
    let sent = commits(&fake);
    assert_eq!(sent[0].id.client, read_by(1));
    assert_ne!(sent[0].id.client, sent[1].id.client);
}

#[fulcrum_sim_hosts::test]
async fn a_transaction_restarts_if_its_reads_expire_before_validation() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Answer, Reaction::Answer, Reaction::Refuse(RequestError::OutcomeExpired)]);
    let done = client
        .transaction(async |t| -> Result<_, Error> {
            t.get("accounts", "anne").await?;
            t.get("savings", "bert").await
        })
        .await
        .unwrap();
    assert_eq!((done.outcome, done.attempts), (Ok(Some("1".into())), 2));
    assert_eq!(done.retries, [("expired", 1)].into());
}

fn text(value: Option<bytes::Bytes>) -> String {
    String::from_utf8(value.unwrap().to_vec()).unwrap()
}

#[fulcrum_sim_hosts::test]
async fn a_failed_condition_is_an_outcome_and_not_an_error() {
    let (fake, client) = connected().await;
    let done = client
        .transaction(async |t| -> Result<_, Error> {
            t.if_absent("savings", "bert");
            t.put("accounts", "anne", "0");
            Ok(())
        })
        .await
        .unwrap();
    assert!(!done.committed());
    let failed = done.outcome.unwrap_err();
    assert_eq!((failed.keyspace.as_str(), failed.current), ("savings", Some(Version(2))));
    assert_eq!((done.attempts, commits(&fake).len()), (1, 1));
    assert_eq!(value(&fake, "accounts", "anne").as_deref(), Some("10"));
}

#[derive(Debug)]
enum WithdrawalError {
    InsufficientFunds(u64),
    Client(Error),
}

impl From<Error> for WithdrawalError {
    fn from(error: Error) -> Self {
        WithdrawalError::Client(error)
    }
}

#[fulcrum_sim_hosts::test]
async fn an_error_of_the_closure_ends_the_transaction_without_a_commit() {
    let (fake, client) = connected().await;
    let ended = client
        .transaction(async |t| {
            let balance = text(t.get("accounts", "anne").await?).parse().unwrap();
            t.put("accounts", "anne", "0");
            if balance < 100 {
                return Err(WithdrawalError::InsufficientFunds(balance));
            }
            Ok(())
        })
        .await;
    assert!(matches!(ended, Err(WithdrawalError::InsufficientFunds(10))), "{ended:?}");
    fake.react([Reaction::Refuse(RequestError::Invalid { reason: "no".into() })]);
    let ended =
        client.transaction(async |t| -> Result<_, WithdrawalError> { Ok(t.get("accounts", "anne").await?) }).await;
    assert!(matches!(&ended, Err(WithdrawalError::Client(error)) if error.code() == "INVALID"), "{ended:?}");
    assert!(commits(&fake).is_empty());
}

#[fulcrum_sim_hosts::test]
async fn a_transaction_with_a_failed_read_is_not_committed() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Refuse(RequestError::UnknownKeyspace { keyspace: "nowhere".into() })]);
    let ended = client
        .transaction(async |t| -> Result<_, Error> {
            let seen = t.get("nowhere", "x").await.ok();
            t.put("accounts", "anne", "0");
            Ok(seen)
        })
        .await;
    assert_eq!(ended.unwrap_err().code(), "UNKNOWN_KEYSPACE");
    assert!(commits(&fake).is_empty());
}

#[fulcrum_sim_hosts::test]
async fn a_read_only_transaction_validates_two_or_more_reads() {
    let (fake, client) = connected().await;
    let one = client.transaction(async |t| t.get("accounts", "anne").await).await.unwrap();
    assert!(one.committed() && one.receipts.len() == 1 && commits(&fake).is_empty());
    let two = client
        .transaction(async |t| -> Result<_, Error> {
            Ok((t.get("accounts", "anne").await?, t.get("savings", "bert").await?))
        })
        .await
        .unwrap();
    assert!(two.committed() && two.versions.is_empty());
    assert_eq!((commits(&fake)[0].reads.len(), two.rounds), (2, 0));

    let snapshot = client.transactions().snapshot([("accounts", "anne"), ("savings", "x")]).await.unwrap();
    assert_eq!(snapshot.values[0].as_ref().unwrap().value, "10");
    assert!(snapshot.values[1].is_none() && snapshot.receipts.len() == 1);
    assert!(fake.with(|state| state.transactions.reads.last().unwrap().consistent));
}

#[fulcrum_sim_hosts::test]
async fn the_number_of_attempts_and_the_total_time_are_limited() {
    let (fake, client) = connected().await;
    fake.react(std::iter::repeat_n(Reaction::Refuse(conflict()), 3));
    let ended = client.transactions().attempts(3).run(write_anne).await.unwrap_err();
    assert_eq!(
        (ended.action(), ended.code(), ended.nothing_applied()),
        (ErrorAction::RestartTransaction, "ABORTED", true)
    );
    assert!(matches!(ended, Error::GaveUp { attempts: 3, .. }), "{ended}");
    assert_eq!(commits(&fake).len(), 3);

    fake.react(std::iter::repeat_n(Reaction::Refuse(conflict()), 1_000));
    let begun = tokio::time::Instant::now();
    let ended = client.transactions().within(SHORT).run(write_anne).await.unwrap_err();
    assert!(matches!(ended, Error::GaveUp { attempts: 2.., .. }), "{ended}");
    assert!(begun.elapsed() < SHORT * 5, "{:?}", begun.elapsed());
}

async fn write_anne(t: fulcrum_client::Transaction) -> Result<(), Error> {
    t.put("accounts", "anne", "0");
    Ok(())
}

#[fulcrum_sim_hosts::test]
async fn a_closure_that_never_returns_is_cancelled_at_the_deadline() {
    let (_fake, client) = connected().await;
    let ended =
        client.transactions().within(SHORT).run(async |_t| -> Result<(), Error> { std::future::pending().await }).await;
    assert_eq!(ended.unwrap_err().request_error(), Some(&RequestError::DeadlineExceeded));
}

#[fulcrum_sim_hosts::test]
async fn a_commit_with_a_lost_response_is_resent_unchanged() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Lose, Reaction::Vanish, Reaction::Refuse(RequestError::Overloaded)]);
    let done = client.transaction(write_anne).await.unwrap();
    assert_eq!((done.attempts, done.versions), (1, vec![Version(3)]));
    let sent = commits(&fake);
    assert_eq!(sent.len(), 4);
    assert!(sent.iter().all(|commit| *commit == sent[0]));
    assert_eq!(fake.with(|state| state.transactions.version), 3, "applied once");
}

#[fulcrum_sim_hosts::test]
async fn concurrent_callers_share_a_stream_and_get_their_own_responses() {
    let (fake, client) = connected().await;
    let callers = (0..200).map(|caller| {
        let client = client.clone();
        async move {
            let key = format!("account-{caller}");
            assert!(client.commit().put("accounts", key.clone(), key.clone()).await.unwrap().committed());
            let read = client.transaction(async |t| t.get("accounts", key.clone()).await);
            assert_eq!(read.await.unwrap().outcome.unwrap().unwrap(), key);
        }
    });
    task::join_all(callers).await;
    assert_eq!(fake.with(|state| state.transactions.streams), 1);
    assert_eq!(fake.with(|state| state.transactions.version), 202, "each commit is applied once");
}

#[fulcrum_sim_hosts::test]
async fn every_commit_gets_a_response_although_streams_break() {
    let (fake, client) = connected().await;
    let broken = [Reaction::Answer, Reaction::Hang, Reaction::Lose];
    fake.react(broken.into_iter().cycle().take(90));
    let callers = (0..60).map(|caller| {
        let commit = client.commit().put("accounts", format!("account-{caller}"), "1");
        async move { commit.await.unwrap() }
    });
    task::join_all(callers).await;
    let (streams, version) = fake.with(|state| (state.transactions.streams, state.transactions.version));
    assert!(streams > 1);
    assert_eq!(version, 62, "each commit is applied once");
}

#[test]
fn the_stream_is_reopened_after_its_runtime_has_stopped() {
    let serving = tokio::runtime::Runtime::new().unwrap();
    let (fake, client) = serving.block_on(connected());
    for round in 1..=3 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(async { client.transaction(write_anne).await }).unwrap().committed());
        assert_eq!(fake.with(|state| state.transactions.version), 2 + round);
    }
}

#[fulcrum_sim_hosts::test]
async fn an_abort_is_certain_even_after_lost_responses() {
    let (fake, client) = connected().await;
    let aborted = |cause| RequestError::Aborted { id: TransactionId::default(), cause };
    let lost_then = |error| [Reaction::Vanish, Reaction::Refuse(error)];
    fake.react(lost_then(aborted(AbortCause::Abandoned)));
    fake.react(lost_then(aborted(AbortCause::Client)));
    let done = client.transaction(write_anne).await.unwrap();
    assert_eq!(done.retries, [("abandoned", 1), ("client", 1)].into());
    fake.react(lost_then(aborted(AbortCause::Operator)));
    let ended = client.transaction(write_anne).await.unwrap_err();
    assert_eq!(ended.action(), ErrorAction::FixRequest, "the client must not retry after an operator's abort: {ended}");
    assert!(ended.nothing_applied());
}

#[fulcrum_sim_hosts::test]
async fn an_unanswered_commit_is_settled_by_an_outcome_lookup() {
    let (fake, client) = connected().await;
    // The client reserves a quarter of the deadline for the outcome lookup. The deadline is long so that this quarter
    // suffices on a busy machine.
    let deadline = SHORT * 5;
    let in_time = client.transactions().within(deadline);
    fake.react([Reaction::Hang]);
    let done = in_time.run(write_anne).await.unwrap();
    assert_eq!(done.versions, [Version(3)], "after the lookup, the client requests the complete response");
    let look_ups = fake.with(|state| state.transactions.look_ups.clone());
    assert!(look_ups[0].settle);
    assert_eq!(look_ups[0].first_written.as_ref().unwrap().keyspace, "accounts");

    // The commit gets no response and its condition fails. The client must still report the failed condition after the
    // outcome lookup.
    fake.react([Reaction::Hang]);
    let done = client.commit().if_absent("savings", "bert").put("a", "b", "c").within(deadline).await;
    assert_eq!(done.unwrap().outcome.unwrap_err().current, Some(Version(2)));

    // The fake server drops every commit without applying it. The outcome lookup then aborts the transaction, and no
    // time is left for another attempt.
    fake.react(std::iter::repeat_n(Reaction::Vanish, 1_000));
    let ended = in_time.run(write_anne).await.unwrap_err();
    assert!(ended.nothing_applied(), "{ended}");
    assert!(
        matches!(ended, Error::GaveUp { attempts: 1, .. }),
        "another attempt would leave too little time for its own outcome lookup: {ended}"
    );
    assert!(matches!(ended.request_error(), Some(RequestError::Aborted { cause: AbortCause::Client, .. })), "{ended}");
}

/// A commit's response is lost, and the outcome lookup returns only the receipt of the home group. The session
/// therefore lacks the positions of the other groups, so the client must report an unknown outcome.
#[fulcrum_sim_hosts::test]
async fn a_commit_in_a_session_stays_unknown_if_receipts_are_missing() {
    let (fake, client) = connected().await;
    let session = Session::new();
    let in_session = || client.transactions().within(SHORT).in_session(&session);
    let hang = || fake.react(std::iter::repeat_n(Reaction::Hang, 2));
    hang();
    let done = in_session().run(write_anne).await.unwrap();
    assert_eq!((done.versions.len(), done.receipts.len()), (1, 1), "the lookup is complete for one group");

    fake.with(|state| state.transactions.spanning = true);
    hang();
    let error = in_session().run(write_anne).await.unwrap_err();
    assert_eq!((error.action(), error.code()), (ErrorAction::CheckOutcome, "UNKNOWN"));
    assert!(error.to_string().contains("is committed"), "{error}");
    hang();
    let done = client.transactions().within(SHORT).run(write_anne).await.unwrap();
    assert!(done.committed() && done.versions.is_empty(), "without a session, missing receipts do not matter");
}

#[fulcrum_sim_hosts::test]
async fn an_unknown_outcome_is_reported_and_can_be_looked_up() {
    let (fake, client) = connected().await;
    fake.with(|state| state.transactions.forgetful = true);
    fake.react([Reaction::Hang]);
    let error = client.transactions().within(SHORT).run(write_anne).await.unwrap_err();
    assert_eq!((error.action(), error.code(), error.nothing_applied()), (ErrorAction::CheckOutcome, "UNKNOWN", false));
    let Error::UnknownTransaction { transaction, .. } = error else {
        panic!("{error}");
    };
    fake.with(|state| state.transactions.forgetful = false);
    let outcome = client.transaction_outcome(&transaction).await.unwrap();
    assert!(matches!(outcome, TransactionOutcome::Committed(parts) if parts.len() == 1));

    let never = TransactionId { begun_at_ms: 5, ..transaction.id() };
    assert_eq!(client.transaction_outcome(never).await.unwrap(), TransactionOutcome::NotSeen);
    let settled = client.transaction_outcome(never).first_written("accounts", "anne").settle().await.unwrap();
    assert_eq!(settled, TransactionOutcome::Aborted(AbortCause::Client));
}

#[fulcrum_sim_hosts::test]
async fn a_session_is_sent_and_observes_all_receipts() {
    let (fake, client) = connected().await;
    let session = Session::new();
    let transactions = client.transactions().in_session(&session);
    assert!(
        transactions
            .run(async |t| -> Result<_, Error> {
                t.get("accounts", "anne").await?;
                t.put("accounts", "anne", "3");
                Ok(())
            })
            .await
            .unwrap()
            .committed()
    );
    assert_eq!(session.token().groups[&fulcrum_types::GroupId(1)].index.0, 3);
    fake.with(|state| {
        let seen = &state.transactions.commits[0].session.groups[&GroupId(1)];
        assert_eq!(seen.index.0, 2, "the commit carries the position that the read observed");
    });
    assert!(client.commit().put("accounts", "anne", "4").in_session(&session).await.unwrap().committed());
    assert_eq!(session.token().groups[&fulcrum_types::GroupId(1)].index.0, 4);
}

#[fulcrum_sim_hosts::test]
async fn one_commit_writes_many_keys_with_conditions() {
    let (fake, client) = connected().await;
    let order = || {
        client
            .commit()
            .if_absent("savings", "order")
            .if_value_is("accounts", "anne", "10")
            .put("savings", "order", "1")
            .delete("accounts", "anne")
    };
    fake.react([Reaction::Refuse(conflict())]);
    let done = order().await.unwrap();
    assert_eq!((done.outcome, done.attempts), (Ok(()), 2));
    assert_eq!(value(&fake, "accounts", "anne"), None);
    let again = order().await.unwrap();
    assert_eq!(again.outcome.unwrap_err().keyspace, "savings");
}

#[fulcrum_sim_hosts::test]
async fn a_transaction_that_outlives_its_closure_is_not_committed() {
    let (fake, client) = connected().await;
    let ended = client
        .transaction(async |t| -> Result<_, Error> {
            t.put("accounts", "anne", "0");
            Ok(t)
        })
        .await;
    let error = ended.map(|_| ()).unwrap_err();
    assert!(matches!(error, Error::Config { .. }), "{error}");
    assert!(commits(&fake).is_empty());
}

#[fulcrum_sim_hosts::test]
async fn transactions_can_be_spawned_and_their_reads_joined() {
    let (fake, client) = connected().await;
    let (from, to) = (String::from("anne"), String::from("bert"));
    let task = task::spawn(async move {
        let moving = client.transaction(async |t| -> Result<_, Error> {
            let (a, b) = futures::try_join!(t.get("accounts", &from), t.get("savings", &to))?;
            t.put("accounts", &from, b.unwrap_or_default());
            t.put("savings", &to, a.unwrap_or_default());
            Ok(())
        });
        moving.await
    });
    assert!(task.await.unwrap().unwrap().committed());
    assert_eq!(value(&fake, "savings", "bert").as_deref(), Some("10"));
}

#[fulcrum_sim_hosts::test]
async fn operators_can_list_and_abort_transactions() {
    let (fake, client) = connected().await;
    let id: TransactionId = "5-6-7".parse().unwrap();
    let info = TransactionInfo {
        id,
        pending: PendingTransaction::InDoubt,
        fingerprint: fulcrum_types::Fingerprint(7),
        home: Participant::default(),
        participants: vec![Participant::default()],
        age: Duration::from_secs(3),
        silent: None,
        keys: 2,
    };
    let list = InDoubt { transactions: vec![(GroupId(1), info)], silent: vec![GroupId(4)] };
    fake.with(|state| state.transactions.in_doubt = list.clone());
    let admin = client.admin();
    assert_eq!(admin.in_doubt(ListInDoubt::default()).await.unwrap(), list);
    let outcome = admin.abort_transaction(id, GroupId(1)).await.unwrap();
    assert_eq!(outcome, TransactionOutcome::Aborted(AbortCause::Operator));
}

#[fulcrum_sim_hosts::test]
async fn an_abort_without_a_response_has_an_unknown_outcome() {
    let fake = FakeServer::new(1);
    let address = fake.start().await;
    let config = Config::new(address.to_string()).deadline(SHORT);
    let client = Client::connect(config).await.unwrap();
    let id: TransactionId = "5-6-7".parse().unwrap();
    fake.react(std::iter::repeat_n(Reaction::Lose, 1_000));
    let error = client.admin().abort_transaction(id, GroupId(1)).await.unwrap_err();
    assert_eq!(error.action(), ErrorAction::CheckOutcome, "{error}");

    fake.with(|state| state.transactions.forgetful = true);
    let look_up = || client.transaction_outcome(id).first_written("accounts", "anne");
    let error = look_up().settle().await.unwrap_err();
    assert_eq!(error.action(), ErrorAction::CheckOutcome, "{error}");
    let error = look_up().await.unwrap_err();
    assert_eq!(error.action(), ErrorAction::Retry, "a plain lookup changes nothing: {error}");
}

#[fulcrum_sim_hosts::test]
async fn inner_calls_join_the_outer_transaction() {
    let (fake, client) = connected().await;
    let charge = || {
        client.transaction(async |t| -> Result<_, Error> {
            let balance: u64 = text(t.get("accounts", "anne").await?).parse().unwrap();
            tokio::task::yield_now().await;
            t.put("accounts", "anne", (balance - 1).to_string());
            Ok(())
        })
    };
    let outer = client.transaction(async |_| -> Result<_, Error> {
        let (first, second) = tokio::try_join!(charge(), charge())?;
        assert!(first.committed() && second.committed());
        assert!(client.commit().put("savings", "bert", "2").await?.committed());
        client.transactions().snapshot([("accounts", "anne")]).await
    });
    let snapshot = outer.await.unwrap().outcome.unwrap();
    assert_eq!(snapshot.values[0].as_ref().unwrap().value, "8");
    assert_eq!(commits(&fake).iter().map(|commit| commit.writes.len()).collect::<Vec<_>>(), [2]);
}

#[fulcrum_sim_hosts::test]
async fn half_of_an_inner_call_is_never_committed() {
    let (fake, client) = connected().await;
    let outer = client.transaction(async |_| -> Result<_, Error> {
        let inner = client.transaction(async |t| -> Result<(), Error> {
            t.put("accounts", "anne", "0");
            Err(Error::Request(RequestError::Overloaded))
        });
        Ok(inner.await.is_ok())
    });
    assert_eq!(outer.await.unwrap_err().code(), "CONFIG");
    assert!(commits(&fake).is_empty());
}

#[fulcrum_sim_hosts::test]
async fn a_repeated_audit_reads_a_snapshot_and_validates_only_if_it_reads_more() {
    for (later_key, validations) in [("bert", 1), ("carl", 2)] {
        let (fake, client) = connected().await;
        fake.react([Reaction::Answer, Reaction::Answer, Reaction::Refuse(conflict())]);
        let audit = client.transaction(async |t| -> Result<_, Error> {
            t.get("accounts", "anne").await?;
            t.get("savings", if commits(&fake).is_empty() { "bert" } else { later_key }).await
        });
        assert_eq!(audit.await.unwrap().attempts, 2);
        assert!(fake.with(|state| state.transactions.reads[2].consistent));
        assert_eq!(commits(&fake).len(), validations);
    }
}
