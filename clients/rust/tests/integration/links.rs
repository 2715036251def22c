//! Tests the client behind a proxy, and without a server.

use crate::support::{FakeServer, Reaction};
use fulcrum_api::task;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_client::{Client, Config, Keyspace};
use std::time::Duration;

/// Starts a server that allows as few streams as a proxy.
async fn behind_proxy(streams_max: u32) -> (FakeServer, Client, Keyspace) {
    let fake = FakeServer::new(1);
    let address = fake.start_with_streams(streams_max).await.to_string();
    let client = Client::connect(Config::new(address).deadline(Duration::from_secs(60))).await.unwrap();
    let keyspace = client.keyspace("k");
    (fake, client, keyspace)
}

#[fulcrum_sim_hosts::test]
async fn streams_behind_a_proxy_carry_less_than_1_mib_and_a_pipeline_keeps_its_order() {
    const PUTS: usize = 100;
    let (fake, client, keyspace) = behind_proxy(128).await;
    let value = "v".repeat(32 * 1024);

    // A stuck call in the first stream does not delay the later streams.
    fake.react([Reaction::Hang]);
    let stuck = keyspace.clone();
    task::spawn(async move { stuck.get("stuck").await });
    while fake.with(|state| state.requests) == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    task::try_join_all((0..PUTS).map(|n| keyspace.put(format!("{n}"), &value).send())).await.unwrap();
    assert!(fake.with(|state| state.streams >= 4 && state.writes.len() == PUTS));

    fake.with(|state| (state.streams, state.arrivals) = (0, Vec::new()));
    let pipeline = client.pipeline();
    let mut pending = Vec::new();
    for n in 0..PUTS {
        pending.push(keyspace.put(format!("{n:03}"), &value).submit(&pipeline).await.unwrap());
    }
    task::try_join_all(pending).await.unwrap();
    fake.with(|state| {
        assert!(state.streams >= 4 && state.arrivals.len() == PUTS);
        assert!(state.arrivals.is_sorted_by_key(|op| if let Op::Put(put) = op { Some(put.key.clone()) } else { None }));
    });
}

#[fulcrum_sim_hosts::test]
async fn calls_above_the_limit_of_streams_get_another_connection() {
    const CALLS: usize = 10;
    let (fake, _, keyspace) = behind_proxy(4).await;
    fake.react(vec![Reaction::Hang; CALLS]);

    // Each large value has a stream of its own.
    let stuck = task::join_all((0..CALLS).map(|_| keyspace.put("a", vec![0; 65 * 1024]).send()));
    let all_arrived = async {
        while fake.with(|state| state.unary_calls) < CALLS {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        _ = stuck => panic!("some calls have waited for a stream until their deadline"),
        () = all_arrived => {}
    }
}

#[fulcrum_sim_hosts::test]
async fn all_first_calls_without_a_server_name_the_cause() {
    let client = Client::new(Config::new("127.0.0.1:1").deadline(Duration::from_secs(2))).unwrap();
    let keyspace = client.keyspace("k");
    let puts = task::join_all((0..3).map(|_| keyspace.put("a", "v").send()));
    let lock = keyspace.lock("a").wait_at_most(Duration::from_secs(1));
    let (puts, time, lock) = tokio::join!(puts, client.time_ms(), lock);

    for error in puts.into_iter().map(Result::err).chain([time.err(), lock.err()]) {
        let error = error.expect("no call succeeds");
        assert!(error.nothing_applied() && error.to_string().contains("refused"), "{error}");
    }
}
