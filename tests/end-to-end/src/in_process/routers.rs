//! Several routers. One crashes together with its coordinator while it has transactions in flight.

use crate::in_process::support::{TIMEOUT, connect, create};
use fulcrum_client::{Client, Config, Error, ListInDoubt};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_test_support::eventually;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Once};
use tokio::task::JoinSet;

const COUNTERS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const CLIENTS: usize = 4;
const EACH: usize = 15;
/// The first client that reaches this turn pauses all nodes before its commit, so that the commit stays undecided.
const PAUSED_TURN: usize = 5;

async fn add_one(client: &Client, counters: [&str; 2], before_commit: &(dyn Fn() + Sync)) -> Result<bool, Error> {
    let done = client
        .transaction(async |t| -> Result<_, Error> {
            for (counter, seen) in counters.iter().zip(t.get_many(counters.map(|name| ("k", name))).await?) {
                t.put("k", *counter, (number(seen.as_deref()) + 1).to_string());
            }
            before_commit();
            Ok(())
        })
        .await?;
    Ok(done.committed())
}

fn number(value: Option<&[u8]>) -> usize {
    value.map_or(0, |value| std::str::from_utf8(value).unwrap().parse().unwrap())
}

/// The age of the oldest undecided transaction at a router's coordinator, as of its last tick. 0 if it has none.
fn undecided_seconds(cluster: &LocalCluster, router: SocketAddr) -> f64 {
    let families = cluster.added_router(router).unwrap().registry().gather();
    let family = families.iter().find(|family| family.name() == "fulcrum_coordinator_undecided_oldest_seconds");
    family.unwrap().get_metric()[0].get_gauge().get_value()
}

#[fulcrum_sim_hosts::test]
async fn clients_switch_to_another_router_and_every_transaction_is_applied_once() {
    let mut cluster = LocalCluster::start(LocalClusterOptions::default()).await.unwrap();
    let first = cluster.router_address();
    let admin = connect(&cluster).await;
    create(&admin, "k", "sync", 4).await;
    let second = cluster.add_router().await.unwrap();
    assert_ne!(first, second);

    let pause = Arc::new(Once::new());
    let mut working = JoinSet::new();
    for client in 0..CLIENTS {
        let config = Config::new(second.to_string()).or(first.to_string()).deadline(TIMEOUT);
        let connected = Client::connect(config).await.unwrap();
        let network = cluster.network().clone();
        let nodes = Vec::from_iter(cluster.nodes());
        let pause = pause.clone();
        working.spawn(async move {
            for turn in 0..EACH {
                let at = (client + turn) % COUNTERS.len();
                let two = [COUNTERS[at], COUNTERS[(at + 1 + turn % 3) % COUNTERS.len()]];
                let before_commit = || {
                    if turn == PAUSED_TURN {
                        pause.call_once(|| nodes.iter().for_each(|node| network.set_paused(*node, true)));
                    }
                };
                let has_committed = add_one(&connected, two, &before_commit).await.unwrap();
                assert!(has_committed, "a transaction without conditions commits");
            }
        });
    }

    eventually!("a client has paused the nodes", pause.is_completed());
    let earlier_age = undecided_seconds(&cluster, second);
    eventually!("the router has a transaction in flight during the pause", {
        let age = undecided_seconds(&cluster, second);
        age > 0.0 && age != earlier_age
    });
    assert!(cluster.crash_router(second).await);
    cluster.network().heal();
    assert!(!cluster.crash_router(second).await, "the router is already gone");
    while let Some(ended) = working.join_next().await {
        ended.unwrap();
    }

    let seen = admin.transactions().snapshot(COUNTERS.map(|name| ("k", name))).await.unwrap();
    let values = seen.values.iter().map(|found| number(found.as_ref().map(|found| found.value.as_ref())));
    let values: BTreeMap<&str, usize> = COUNTERS.into_iter().zip(values).collect();
    assert_eq!(values.values().sum::<usize>(), 2 * CLIENTS * EACH, "{values:?}");
    eventually!("all transactions are resolved", {
        let listed = admin.admin().in_doubt(ListInDoubt { unresolved: true, ..ListInDoubt::default() }).await.unwrap();
        listed.transactions.is_empty() && listed.silent.is_empty()
    });
    cluster.stop().await;
}
