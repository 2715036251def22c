//! Tests that a pipeline answers every request, even if its stream breaks.

use crate::support::{FakeServer, Reaction, connected};
use fulcrum_client::v1::pipeline_op::Op;
use fulcrum_client::{Client, Config, ErrorAction, RequestError};
use futures::FutureExt;
use std::time::Duration;

#[fulcrum_sim_hosts::test]
async fn each_response_reaches_its_request() {
    let (_fake, client) = connected().await;
    let (pipeline, orders) = (client.pipeline(), client.keyspace("k"));
    let mut pending = Vec::new();
    for n in 0..3_000 {
        pending.push(orders.put(format!("{n:04}"), format!("v{n}")).submit(&pipeline).await.unwrap());
    }
    for written in pending {
        assert!(written.await.unwrap().applied());
    }
    let mut pending = Vec::new();
    for n in 0..3_000 {
        pending.push((n, orders.get(format!("{n:04}")).submit(&pipeline).await.unwrap()));
    }
    for (n, got) in pending {
        assert_eq!(got.await.unwrap().value.unwrap().value, format!("v{n}"));
    }
}

#[fulcrum_sim_hosts::test]
async fn a_broken_stream_is_reopened_and_no_write_is_applied_twice() {
    let (fake, client) = connected().await;
    let (pipeline, orders) = (client.pipeline(), client.keyspace("k"));
    let error = RequestError::NotReady;
    fake.react([Reaction::Answer, Reaction::Lose, Reaction::Refuse(error), Reaction::Lose]);
    let mut pending = Vec::new();
    for n in 0..20 {
        pending.push(orders.put(format!("{n}"), "v").submit(&pipeline).await.unwrap());
    }
    for written in pending {
        assert!(written.await.unwrap().applied());
    }
    fake.with(|state| {
        assert_eq!((state.index, state.applied.len()), (20, 20));
        assert!(state.writes.len() > 20, "some writes were sent twice");
    });
}

#[fulcrum_sim_hosts::test]
async fn requests_without_a_response_fail_at_their_deadline() {
    let (fake, client) = connected().await;
    let (pipeline, orders) = (client.pipeline(), client.keyspace("k"));
    fake.react([Reaction::Hang, Reaction::Hang]);
    let short = Duration::from_millis(100);
    let got = orders.get("a").within(short).submit(&pipeline).await.unwrap();
    let written = orders.put("a", "v").within(short).submit(&pipeline).await.unwrap();
    assert_eq!(got.await.unwrap_err().action(), ErrorAction::Retry);
    assert_eq!(written.await.unwrap_err().action(), ErrorAction::CheckOutcome);
    assert!(orders.get("a").submit(&pipeline).await.unwrap().await.is_ok(), "the stream still works");
}

#[fulcrum_sim_hosts::test]
async fn submitted_requests_complete_after_the_pipeline_is_dropped() {
    let (_fake, client) = connected().await;
    let pipeline = client.pipeline();
    let written = client.keyspace("k").put("a", "v").submit(&pipeline).await.unwrap();
    drop(pipeline);
    assert!(written.await.unwrap().applied());
}

#[fulcrum_sim_hosts::test]
async fn writes_are_sent_in_order_even_if_they_are_large_or_wait_for_room() {
    const WRITES: usize = 5_000;
    let (fake, client) = connected().await;
    let (pipeline, orders) = (client.pipeline(), client.keyspace("k").within(Duration::from_secs(60)));
    let mut pending = Vec::new();
    for n in 0..WRITES {
        let bytes = if n % 1000 == 7 { 100_000 } else { 1 };
        pending.push(orders.put(n.to_string(), "v".repeat(bytes)).submit(&pipeline).await.unwrap());
    }
    for written in pending.into_iter().rev() {
        written.await.unwrap();
    }
    let arrivals = fake.with(|state| std::mem::take(&mut state.arrivals));
    assert_eq!(arrivals.len(), WRITES);
    for (n, op) in arrivals.iter().enumerate() {
        assert!(matches!(op, Op::Put(put) if put.key == n.to_string()), "write {n}");
    }
}

#[fulcrum_sim_hosts::test]
async fn a_write_whose_response_is_dropped_is_retried_and_holds_the_low_water_mark() {
    let (fake, client) = connected().await;
    let (pipeline, orders) = (client.pipeline(), client.keyspace("k"));
    fake.react([Reaction::Refuse(RequestError::NotReady)]);
    for key in ["a", "b"] {
        drop(orders.put(key, "v").submit(&pipeline).await.unwrap());
    }
    let both_applied = async {
        while fake.with(|state| state.index) < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), both_applied).await.unwrap();
    assert!(fake.with(|state| state.writes.iter().all(|key| key.low_water == 1)));
}

#[fulcrum_sim_hosts::test]
async fn writes_keep_their_order_after_a_broken_stream() {
    const WRITES: usize = 200;
    let (fake, client) = connected().await;
    let (pipeline, orders) = (client.pipeline(), client.keyspace("k").within(Duration::from_secs(60)));
    fake.react([Reaction::Vanish]);
    let mut pending = Vec::new();
    for n in 0..WRITES {
        // The second half is submitted while the first half fails and waits for its retry.
        if n >= WRITES / 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        pending.push(orders.put(n.to_string(), "v").submit(&pipeline).await.unwrap());
    }
    for written in pending {
        written.await.unwrap();
    }

    let arrivals = fake.with(|state| std::mem::take(&mut state.arrivals));
    assert!(arrivals.len() > WRITES);
    for (n, op) in arrivals[arrivals.len() - WRITES..].iter().enumerate() {
        assert!(matches!(op, Op::Put(put) if put.key == n.to_string()), "write {n}");
    }
}

#[fulcrum_sim_hosts::test]
async fn a_busy_pipeline_keeps_its_router_until_its_own_stream_fails() {
    let first = FakeServer::new(1);
    let second = FakeServer::new(2);
    let config = Config::new(first.start().await.to_string()).or(second.start().await.to_string());
    let client = Client::connect(config.connect_timeout(Duration::from_secs(60))).await.unwrap();
    let pipeline = client.pipeline();
    let orders = client.keyspace("k").within(Duration::from_secs(60));
    let server_of_next_put = async || {
        let pending = orders.put("a", "v").submit(&pipeline).await.unwrap();
        pending.await.unwrap().receipt.replica.0
    };
    first.react([Reaction::Hang]);
    let unanswered = orders.get("a").submit(&pipeline).await.unwrap();
    assert_eq!(server_of_next_put().await, 1);

    first.react([Reaction::Vanish]);
    assert_eq!(orders.get("a").await.unwrap().receipt.replica.0, 2, "the client has switched");
    assert_eq!(server_of_next_put().await, 1);

    first.react([Reaction::Vanish]);
    assert_eq!(server_of_next_put().await, 2);
    assert_eq!(unanswered.await.unwrap().receipt.replica.0, 2);

    second.react([Reaction::Vanish]);
    assert_eq!(orders.get("a").await.unwrap().receipt.replica.0, 1, "the client has switched back");
    assert_eq!(server_of_next_put().await, 1, "an idle pipeline follows the client");
}

#[fulcrum_sim_hosts::test]
async fn a_get_keeps_its_key_beside_requests_of_other_sizes_and_dropped_ones() {
    let (_fake, client) = connected().await;
    let pipeline = client.pipeline();
    let orders = client.keyspace("k").within(Duration::from_secs(60));
    let mut pending = Vec::new();
    for n in 1..100 {
        let key = "k".repeat(n);
        orders.put(&key, "v".repeat(n * n)).submit(&pipeline).await.unwrap().await.unwrap();
        drop(orders.get("dropped").submit(&pipeline).await.unwrap());
        pending.push((n, orders.get(key).submit(&pipeline).await.unwrap()));
    }
    for (n, got) in pending.into_iter().rev() {
        let got = got.await.unwrap();
        assert_eq!(got.key, "k".repeat(n));
        assert_eq!(got.value.unwrap().value.len(), n * n);
    }
}

#[fulcrum_sim_hosts::test]
async fn the_session_takes_the_receipt_of_a_write_that_is_never_awaited() {
    let (_fake, client) = connected().await;
    let pipeline = client.pipeline();
    let session = fulcrum_client::Session::new();
    drop(client.keyspace("k").in_session(&session).put("a", "v").submit(&pipeline).await.unwrap());
    let observed = async {
        while session.token().groups.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), observed).await.unwrap();
}

#[test]
fn requests_fail_when_their_runtime_stops() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (got, written) = runtime.block_on(async {
        let (fake, client) = connected().await;
        let pipeline = client.pipeline();
        let orders = client.keyspace("k");
        orders.put("a", "v").await.unwrap();
        fake.react([Reaction::Hang, Reaction::Hang]);
        (orders.get("a").submit(&pipeline).await.unwrap(), orders.put("a", "v").submit(&pipeline).await.unwrap())
    });
    drop(runtime);
    assert_eq!(got.now_or_never().unwrap().unwrap_err().action(), ErrorAction::Retry);
    assert_eq!(written.now_or_never().unwrap().unwrap_err().action(), ErrorAction::CheckOutcome);
}
