//! A router that cannot reach shard-nodes, although they are healthy.

use crate::in_process::support::{TIMEOUT, connect, create, start};
use fulcrum_client::{Client, Config, Range};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_os::SystemClock;
use fulcrum_router::{Router, RouterConfig, RunningRouter};
use fulcrum_sim_hosts::{Host, LinkState, http};
use fulcrum_test_support::eventually;
use fulcrum_types::{Mutation, WriteOp};
use futures::TryStreamExt;
use std::sync::Arc;

/// Resets and refuses the router's connections to these nodes, and to no others.
pub(super) fn block_only(router: &RunningRouter, cluster: &LocalCluster, blocked: &[u64]) {
    for node in cluster.nodes() {
        let state = if blocked.contains(&node.0) { LinkState::Rejecting } else { LinkState::Up };
        Host::at(router.address()).set_link_state(Host::at(cluster.node_address(node).unwrap()), state);
    }
}

pub(super) async fn router_with_metrics(cluster: &LocalCluster) -> RunningRouter {
    let listen = "127.0.0.1:0".parse().unwrap();
    let config = RouterConfig { listen, metrics_listen: Some(listen), ..RouterConfig::default() };
    Router::start(config, cluster.store().clone(), Arc::new(SystemClock)).await.unwrap()
}

pub(super) async fn is_ready(router: &RunningRouter) -> bool {
    http::is_ready(router.metrics_address().unwrap()).await
}

#[fulcrum_sim_hosts::test]
async fn a_router_that_reaches_no_node_is_not_ready_and_every_kind_of_call_leaves_it() {
    let cluster = start(3).await;
    create(&connect(&cluster).await, "k", "sync", 2).await;
    let router = router_with_metrics(&cluster).await;
    eventually!("the router is ready", is_ready(&router).await);

    block_only(&router, &cluster, &[1, 2, 3]);
    eventually!("the router is not ready", !is_ready(&router).await);

    // Each call has a new client, which starts at the faulty router.
    let config = Config::new(router.address().to_string()).or(cluster.router_address().to_string()).deadline(TIMEOUT);
    let new_client = async || Client::connect(config.clone()).await.unwrap();
    let keyspace = async || new_client().await.keyspace("k");
    keyspace().await.put("a", "1").await.unwrap();
    keyspace().await.get("a").await.unwrap();
    assert!(keyspace().await.batch_get(["a"]).await.unwrap().items[0].is_ok());
    let delete = WriteOp::new(bytes::Bytes::from("b"), Mutation::Delete);
    assert!(keyspace().await.batch_write([delete]).await.unwrap().items[0].is_ok());
    assert_eq!(keyspace().await.scan(Range::all()).count().await.unwrap(), 1);
    keyspace().await.watch().with_current().events().try_next().await.unwrap();
    new_client().await.transactions().snapshot([("k", "a")]).await.unwrap();
    let client = new_client().await;
    client.keyspace("k").put("a", "2").submit(&client.pipeline()).await.unwrap().await.unwrap();

    block_only(&router, &cluster, &[]);
    eventually!("the router is ready again", is_ready(&router).await);
    router.crash().await;
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_router_serves_all_groups_while_it_reaches_any_node() {
    let cluster = start(3).await;
    let router = router_with_metrics(&cluster).await;
    let client = Client::connect(Config::new(router.address().to_string()).deadline(TIMEOUT)).await.unwrap();
    create(&client, "k", "sync", 3).await;
    let keyspace = client.keyspace("k");

    // The second partition also removes the relay of the first one.
    for blocked in [[1, 2], [1, 3]] {
        block_only(&router, &cluster, &blocked);
        for key in 0..20 {
            keyspace.put(key.to_string(), "v").await.unwrap();
        }
        assert_eq!(keyspace.scan(Range::all()).count().await.unwrap(), 20);
        assert!(is_ready(&router).await);
    }
    router.crash().await;
    cluster.stop().await;
}
