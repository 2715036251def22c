//! The routers' metrics of calls agree with what the application has seen.

use crate::in_process::pipeline::kv;
use crate::in_process::router_partitions::{block_only, is_ready, router_with_metrics};
use crate::in_process::support::{GROUPS, TIMEOUT, World, connect, create, key, put, start, timed, writes};
use crate::in_process::zones::sum;
use fulcrum_api::wire::{call_history, v1};
use fulcrum_client::{Client, Config, Error, Range, outside_transaction};
use fulcrum_test_support::eventually;
use fulcrum_types::{Mutation, OutcomeRequest, WriteOp};
use futures::future::LocalBoxFuture;
use futures::future::join_all;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The sum of a router's metric over all labels.
async fn total(router: SocketAddr, name: &str) -> f64 {
    sum(router, &format!("fulcrum_router_{name}"), &[]).await
}

/// The calls, the failures, the recoveries and the latencies that a router has counted.
async fn counts(router: SocketAddr) -> Vec<f64> {
    let names = ["calls_total", "calls_failed_total", "calls_recovered_total", "request_duration_seconds_count"];
    join_all(names.map(|name| total(router, name))).await
}

/// One call of each kind, each with a client of its own. They share no key, so they do not conflict.
fn calls_of_each_kind(config: &Config) -> Vec<LocalBoxFuture<'_, Result<(), Error>>> {
    let client = || Client::new(config.clone()).unwrap();
    let keyspace = move || client().keyspace("k");
    let keys = || (0..20).map(|number| format!("batch/{number}"));
    let deletes = move || keys().map(|key| WriteOp::new(key, Mutation::Delete));
    let transaction = async |transaction: fulcrum_client::Transaction| {
        transaction.get("k", "read").await?;
        transaction.put("k", "written", "1");
        Ok::<_, Error>(())
    };

    vec![
        Box::pin(async move { keyspace().get("a").await.map(drop) }),
        Box::pin(async move { keyspace().put("b", "1").await.map(drop) }),
        Box::pin(async move { keyspace().put("own gRPC call", vec![0; 100_000]).await.map(drop) }),
        Box::pin(async move { keyspace().batch_get(keys()).await.map(drop) }),
        Box::pin(async move { keyspace().batch_write(deletes()).await.map(drop) }),
        Box::pin(async move { keyspace().scan(Range::prefix("batch/")).count().await.map(drop) }),
        Box::pin(async move { keyspace().delete_range(Range::prefix("old/")).await.map(drop) }),
        Box::pin(async move { client().transactions().snapshot([("k", "c")]).await.map(drop) }),
        Box::pin(async move { client().transaction(transaction).await.map(drop) }),
        Box::pin(async move {
            let client = client();
            client.keyspace("k").put("d", "1").submit(&client.pipeline()).await?.await.map(drop)
        }),
    ]
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_call_counts_once_if_it_is_repeated_at_any_router_or_cancelled() {
    let cluster = start(3).await;
    create(&connect(&cluster).await, "k", "sync", GROUPS).await;
    let router = router_with_metrics(&cluster).await;
    eventually!("the router is ready", is_ready(&router).await);
    block_only(&router, &cluster, &[1, 2, 3]);
    eventually!("the router is not ready", !is_ready(&router).await);
    let cut_off = router.metrics_address().unwrap();
    let healthy = cluster.router_metrics_address().unwrap();

    // Each call fails at the first router, and recovers at the second.
    let only_cut_off = Config::new(router.address().to_string()).deadline(TIMEOUT);
    let both = only_cut_off.clone().or(cluster.router_address().to_string());
    join_all(calls_of_each_kind(&both)).await.into_iter().for_each(Result::unwrap);
    assert_eq!(counts(cut_off).await, [10.0, 10.0, 0.0, 0.0]);
    assert_eq!(counts(healthy).await, [0.0, 0.0, 10.0, 10.0]);

    // The application cancels its calls after many attempts.
    let has_retried = async || total(cut_off, "call_attempts_total").await > 50.0 && counts(cut_off).await[1] >= 20.0;
    tokio::select! {
        results = join_all(calls_of_each_kind(&only_cut_off)) => panic!("the calls have ended: {results:?}"),
        () = async { eventually!("the clients retry", has_retried().await) } => {}
    }
    assert_eq!(counts(cut_off).await, [20.0, 20.0, 0.0, 0.0]);

    router.crash().await;
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_transaction_is_one_call_whose_latency_includes_all_attempts() {
    const WORK: Duration = Duration::from_millis(100);
    let cluster = start(1).await;
    let client = connect(&cluster).await;
    let other_client = connect(&cluster).await;
    for name in ["stock", "orders"] {
        let spec = fulcrum_client::KeyspaceSpec { replication_factor: Some(1), ..Default::default() };
        client.admin().create_keyspace(name, spec).await.unwrap();
    }

    // A put invalidates the read of the first attempt.
    let runs = AtomicU32::new(0);
    let began = Instant::now();
    let committed = client.transaction(async |transaction| {
        futures::try_join!(transaction.get("stock", "tea"), transaction.get("stock", "milk"))?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            tokio::time::sleep(WORK).await;
            outside_transaction(other_client.keyspace("stock").put("tea", "0")).await?;
        }
        transaction.put("orders", "1", "tea");
        Ok::<_, Error>(())
    });
    let attempts = committed.await.unwrap().attempts;
    let took = began.elapsed();
    assert!(attempts > 1);

    let router = cluster.router_metrics_address().unwrap();
    let in_stock = async |name| sum(router, name, &["level=\"transaction\"", "keyspace=\"stock\""]).await;
    assert_eq!(total(router, "calls_total").await, 2.0, "the put and the transaction");
    assert_eq!(total(router, "calls_failed_total").await, total(router, "calls_recovered_total").await);
    assert_eq!(total(router, "transaction_attempts_sum").await, f64::from(attempts));
    assert_eq!(in_stock("fulcrum_router_request_duration_seconds_count").await, 1.0);
    let shown = Duration::from_secs_f64(in_stock("fulcrum_router_request_duration_seconds_sum").await);
    assert!((WORK..took).contains(&shown), "{shown:?} of {took:?}");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn one_false_history_sets_no_pause_and_adds_few_attempts() {
    let mut world = World::new().await;
    let router = world.cluster.router_metrics_address().unwrap();
    let history = v1::CallHistory { elapsed_us: u64::MAX, transaction_attempt: u32::MAX, ..Default::default() };

    let mut commit = timed(v1::CommitRequest::from(writes(vec![put("stock", "tea", "1")])));
    call_history::into_metadata(&history, commit.metadata_mut());
    let attempts = total(router, "transaction_attempts_sum").await;
    world.transactions.rpc.commit(commit).await.unwrap();
    assert_eq!(total(router, "transaction_attempts_sum").await - attempts, 21.0);

    // A process cannot date a call before its own start.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let mut get = timed(v1::GetRequest { keyspace: "stock".into(), key: "tea".into(), ..Default::default() });
    call_history::into_metadata(&v1::CallHistory { elapsed_us: 20_000_000, ..Default::default() }, get.metadata_mut());
    kv(world.cluster.router_address()).get(get).await.unwrap();
    let pause = sum(router, "fulcrum_router_longest_pause_seconds", &["operation=\"get\""]).await;
    assert!(pause < 10.0, "{pause}");
}

#[fulcrum_sim_hosts::test]
async fn a_lookup_recovers_a_call_only_if_its_transaction_has_committed() {
    let mut world = World::new().await;
    let router = world.cluster.router_metrics_address().unwrap();
    let before = total(router, "calls_recovered_total").await;
    let [unsent, committed] = [(); 2].map(|()| writes(vec![put("stock", "tea", "1")]));
    world.transactions.commit(committed.clone()).await.unwrap();

    let history = v1::CallHistory { state: v1::call_history::State::Failed.into(), ..Default::default() };
    for (id, recovered) in [(unsent.id, 0.0), (committed.id, 1.0)] {
        let lookup = OutcomeRequest { id, first_written: Some(key("stock", "tea")), settle: true };
        let mut request = timed(v1::TransactionOutcomeRequest { first_written_verified: true, ..lookup.into() });
        call_history::into_metadata(&history, request.metadata_mut());
        world.transactions.rpc.get_outcome(request).await.unwrap();
        assert_eq!(total(router, "calls_recovered_total").await - before, recovered);
    }
}
