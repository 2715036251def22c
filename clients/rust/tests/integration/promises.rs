//! Tests the client's guarantees when servers return errors, lose responses or disappear.

use crate::support::{FakeServer, Reaction, connected};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_client::{Client, Config, Error, ErrorAction, Outcome, Range, RequestError, Session};
use futures::TryStreamExt;
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(150);

#[fulcrum_sim_hosts::test]
async fn a_write_with_a_lost_response_is_retried_with_the_same_idempotency_key() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Lose, Reaction::Refuse(RequestError::Overloaded)]);
    let written = client.keyspace("k").put("a", "1").await.unwrap();
    assert!(written.applied());
    fake.with(|state| {
        assert_eq!(state.writes.len(), 3);
        assert!(state.writes.iter().all(|key| *key == state.writes[0]));
        assert_eq!(state.index, 1, "applied once");
    });
}

#[fulcrum_sim_hosts::test]
async fn an_unknown_outcome_can_be_looked_up() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Hang]);
    let orders = client.keyspace("k");
    let error = orders.put("a", "1").within(SHORT).await.unwrap_err();
    assert_eq!(error.action(), ErrorAction::CheckOutcome);
    assert!(!error.nothing_applied());
    let Error::Unknown { write, .. } = error else {
        panic!("{error}");
    };
    assert!(matches!(client.outcome(&write).await.unwrap(), Outcome::Known(outcomes) if outcomes.len() == 1));
    // While the unfinished write exists, the low-water mark stays at its sequence number, so the servers keep its
    // outcome.
    let held = write.idempotency().sequence.0;
    orders.put("b", "2").await.unwrap();
    assert_eq!(fake.with(|state| state.writes.last().unwrap().low_water), held);
    drop(write);
    orders.put("b", "3").await.unwrap();
    let last = fake.with(|state| *state.writes.last().unwrap());
    assert_eq!(last.low_water, last.sequence);
}

#[fulcrum_sim_hosts::test]
async fn an_error_that_needs_another_request_is_not_retried() {
    let (fake, client) = connected().await;
    let expected = RequestError::UnknownKeyspace { keyspace: "k".into() };
    fake.react([Reaction::Refuse(expected.clone())]);
    let error = client.keyspace("k").get("a").await.unwrap_err();
    assert_eq!(error.request_error(), Some(&expected));
    assert_eq!((error.action(), error.code()), (ErrorAction::FixRequest, "UNKNOWN_KEYSPACE"));
    assert!(error.nothing_applied());
    assert_eq!(fake.with(|state| state.requests), 1);
}

#[fulcrum_sim_hosts::test]
async fn the_deadline_ends_all_retries() {
    let (fake, client) = connected().await;
    fake.react(std::iter::repeat_n(Reaction::Refuse(RequestError::NotReady), 10_000));
    let begun = tokio::time::Instant::now();
    let error = client.keyspace("k").get("a").within(SHORT).await.unwrap_err();
    assert_eq!(error.request_error(), Some(&RequestError::NotReady));
    assert!(begun.elapsed() < SHORT * 10, "{:?}", begun.elapsed());
    assert!(fake.with(|state| state.requests) > 1);
}

#[fulcrum_sim_hosts::test]
async fn an_expired_client_id_is_renewed() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Refuse(RequestError::OutcomeExpired)]);
    client.keyspace("k").put("a", "1").await.unwrap();
    fake.with(|state| {
        assert_eq!(state.writes.len(), 2);
        assert_ne!(state.writes[0].client, state.writes[1].client);
    });
}

#[fulcrum_sim_hosts::test]
async fn the_client_switches_to_another_router() {
    let fake = FakeServer::new(1);
    let address = fake.start().await;
    let port = ReservedPort::any().unwrap();
    let unused_address = port.address().unwrap();
    let config = Config::new(unused_address.to_string()).or(address.to_string());
    let client = Client::connect(config).await.unwrap();
    client.keyspace("k").put("a", "1").await.unwrap();
    assert_eq!(fake.with(|state| state.index), 1);
}

#[fulcrum_sim_hosts::test]
async fn without_a_router_the_error_suggests_fulcrum_dev() {
    let port = ReservedPort::any().unwrap();
    let unused_address = port.address().unwrap();
    let connecting = Client::connect(Config::new(unused_address.to_string()).deadline(SHORT));
    let error = connecting.await.err().expect("no router listens");
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    assert!(error.to_string().contains("fulcrum dev"), "{error}");
}

#[fulcrum_sim_hosts::test]
async fn reads_send_the_positions_that_the_session_has_seen() {
    let (fake, client) = connected().await;
    let session = Session::new();
    let orders = client.keyspace("k").in_session(&session);
    for n in 0..3 {
        orders.put("a", format!("{n}")).await.unwrap();
    }
    orders.get("a").await.unwrap();
    let sent = fake.with(|state| state.sessions.last().unwrap().clone().unwrap());
    assert_eq!((sent.map_version, sent.groups[&1].index), (1, 3));
    assert_eq!(session.token().groups[&fulcrum_types::GroupId(1)].index.0, 3);
}

#[fulcrum_sim_hosts::test]
async fn a_scan_resumes_after_its_stream_has_broken() {
    let (fake, client) = connected().await;
    let orders = client.keyspace("k");
    for key in ["a:1", "a:2", "a:3", "b:1"] {
        orders.put(key, "v").await.unwrap();
    }
    fake.react([Reaction::Lose, Reaction::Lose]);
    let rows: Vec<_> = orders.scan(Range::prefix("a:")).rows().try_collect().await.unwrap();
    let keys: Vec<_> = rows.iter().map(|row| row.key.as_ref()).collect();
    assert_eq!(keys, [b"a:1", b"a:2", b"a:3"]);

    let pages: Vec<_> = orders.scan(Range::all()).limit(2).pages().try_collect().await.unwrap();
    assert_eq!(pages.iter().map(|page| page.rows.len()).sum::<usize>(), 2);
    let none: Vec<_> = orders.scan(Range::prefix("c")).rows().try_collect().await.unwrap_or_default();
    assert!(none.is_empty());
}

#[fulcrum_sim_hosts::test]
async fn a_short_scan_needs_its_own_call_only_for_a_second_page_or_after_a_failure() {
    let (fake, client) = connected().await;
    let orders = client.keyspace("k");
    for key in ["a", "b", "c"] {
        orders.put(key, "v").await.unwrap();
    }
    for (limit, reaction, calls) in [(1, Reaction::Answer, 0), (3, Reaction::Answer, 1), (1, Reaction::Lose, 1)] {
        fake.react([reaction]);
        let rows: Vec<_> = orders.scan(Range::all()).limit(limit).rows().try_collect().await.unwrap();
        assert!(rows.iter().map(|row| &row.key).eq(&["a", "b", "c"][..limit as usize]));
        assert_eq!(fake.with(|state| std::mem::take(&mut state.unary_calls)), calls);
    }
}

#[fulcrum_sim_hosts::test]
async fn a_range_delete_resumes_after_a_broken_stream_and_never_hides_deleted_keys() {
    let (fake, client) = connected().await;
    let orders = client.keyspace("orders");
    fake.react([Reaction::Lose, Reaction::Refuse(RequestError::Overloaded)]);
    let counted = async || orders.delete_prefix("a").await.map(|done| (done.deleted, done.is_lower_bound)).unwrap();
    assert_eq!(counted().await, (30, true));
    fake.react([Reaction::Refuse(RequestError::Overloaded)]);
    assert_eq!(counted().await, (30, false), "a router that rejects a page has reported all its deletes");
    fake.react([Reaction::Refuse(RequestError::NoDataLeft)]);
    let error = orders.delete_prefix("a").await.unwrap_err();
    assert!(error.action() == ErrorAction::CheckOutcome && error.to_string().contains("at least 10 keys"), "{error}");
}

#[fulcrum_sim_hosts::test]
async fn a_failed_item_of_a_batch_is_in_doubt_after_a_lost_response() {
    let (fake, client) = connected().await;
    for (reaction, code) in [(Reaction::Answer, "UNREACHABLE"), (Reaction::Lose, "UNKNOWN")] {
        fake.react([reaction]);
        let delete = fulcrum_types::WriteOp::new(bytes::Bytes::from("a"), fulcrum_types::Mutation::Delete);
        let error = client.keyspace("k").batch_write([delete]).await.unwrap_err();
        assert_eq!((error.code(), error.nothing_applied()), ("BATCH", code == "UNREACHABLE"), "{error}");
        let fulcrum_client::Error::Batch(written) = error else { panic!("{error}") };
        assert_eq!(written.items[0].as_ref().unwrap_err().code(), code);
    }
}
