//! Tests which ordinary calls use the shared stream, and which are sent as unary calls.

use crate::support::{FakeServer, Reaction, connected};
use fulcrum_api::task;
use fulcrum_client::{Client, Config, Keyspace, RequestError, TraceContext};
use std::time::Duration;

/// A value size above the limit of 64 KiB for requests on the shared stream.
const LARGE_BYTES: usize = 65 * 1024;

#[fulcrum_sim_hosts::test]
async fn concurrent_calls_of_two_clients_share_one_stream_and_few_messages() {
    const CALLERS: usize = 200;
    let fake = FakeServer::new(1);
    let address = fake.start().await.to_string();
    let first = Client::connect(Config::new(address.clone())).await.unwrap();
    let second = Client::connect(Config::new(address)).await.unwrap();
    let keyspaces = [first.keyspace("k"), second.keyspace("k")];
    let callers = (0..CALLERS).map(|n| {
        let orders = &keyspaces[n % 2];
        async move {
            let written = orders.put(format!("{n}"), format!("v{n}")).await.unwrap();
            assert!(written.applied());
            let got = orders.get(format!("{n}")).await.unwrap();
            assert_eq!(got.value.unwrap().value, format!("v{n}"));
        }
    });
    task::join_all(callers).await;
    fake.with(|state| {
        assert_eq!((state.streams, state.unary_calls), (1, 0));
        assert_eq!((state.requests, state.applied.len()), (2 * CALLERS, CALLERS));
        assert!(state.messages <= state.requests / 10, "{} messages", state.messages);
    });
}

#[fulcrum_sim_hosts::test]
async fn a_call_in_an_unsampled_trace_stays_on_the_stream() {
    let fake = FakeServer::new(1);
    let config = Config::new(fake.start().await.to_string());
    let unsampled = || Some(TraceContext { trace: 5, span: 6, sampled: false });
    let client = Client::connect(config.trace_parent(unsampled)).await.unwrap();

    client.keyspace("k").put("key", "v").await.unwrap();
    assert_eq!(fake.with(|state| (state.unary_calls, state.messages)), (0, 1));
}

#[fulcrum_sim_hosts::test]
async fn a_large_value_is_sent_as_a_unary_call() {
    let (fake, client) = connected().await;
    let orders = client.keyspace("k");
    orders.put("large", "v".repeat(LARGE_BYTES)).await.unwrap();
    assert_eq!(fake.with(|state| (state.unary_calls, state.messages)), (1, 0));
    orders.put("small", "v").await.unwrap();
    assert_eq!(fake.with(|state| (state.unary_calls, state.messages)), (1, 1));
}

#[fulcrum_sim_hosts::test]
async fn a_unary_write_with_a_lost_response_is_retried_with_the_same_idempotency_key() {
    let (fake, client) = connected().await;
    fake.react([Reaction::Lose, Reaction::Refuse(RequestError::Overloaded)]);
    let orders = client.keyspace("k");
    let written = orders.put("a", "v".repeat(LARGE_BYTES)).await.unwrap();
    assert!(written.applied());
    fake.with(|state| {
        assert_eq!((state.unary_calls, state.writes.len()), (3, 3));
        assert!(state.writes.iter().all(|key| *key == state.writes[0]));
        assert_eq!(state.index, 1, "applied once");
    });
}

/// Sends gets that the server never answers. Their callers stop waiting, but the calls remain in their stream.
async fn send_stuck_gets(fake: &FakeServer, keyspace: &Keyspace, count: usize) {
    fake.with(|state| state.requests = 0);
    fake.react((0..count).map(|_| Reaction::Hang));
    let stuck = task::join_all((0..count).map(|_| keyspace.get("a").send()));
    let all_arrived = async {
        while fake.with(|state| state.requests) < count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        _ = stuck => panic!("the server must not answer"),
        () = all_arrived => {}
    }
}

#[fulcrum_sim_hosts::test]
async fn calls_pass_a_stuck_stream_and_wait_only_if_all_streams_are_full() {
    const ROOM: usize = 4096;
    let (fake, client) = connected().await;
    let orders = client.keyspace("k").within(Duration::from_secs(60));
    send_stuck_gets(&fake, &orders, 3 * ROOM).await;
    let gets = task::join_all((0..ROOM + 100).map(|_| orders.get("a").send())).await;
    assert!(gets.iter().all(Result::is_ok));

    send_stuck_gets(&fake, &orders, ROOM).await;
    let error = orders.put("a", "v").within(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error.request_error(), Some(&RequestError::DeadlineExceeded));
    assert_eq!(fake.with(|state| (state.requests, state.unary_calls)), (ROOM, 0));
}

#[fulcrum_sim_hosts::test]
async fn a_rejected_stream_leaves_its_writes_in_doubt() {
    let (fake, client) = connected().await;
    let invalid = RequestError::Invalid { reason: "the message has too many operations".into() };
    fake.react([Reaction::Abort(invalid.clone()), Reaction::Refuse(invalid)]);
    assert!(!client.keyspace("k").put("a", "v").await.unwrap_err().nothing_applied());
}
