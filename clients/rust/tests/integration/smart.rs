//! Tests that a smart client sends requests directly to shard-nodes and follows changes of the cluster map.

use crate::support::{FakeServer, Reaction};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_client::{Client, Config, NodeId, RequestError};

struct Cluster {
    router: FakeServer,
    nodes: [FakeServer; 2],
    addresses: Vec<(u64, std::net::SocketAddr)>,
    client: Client,
}

async fn cluster() -> Cluster {
    let (router, nodes) = (FakeServer::new(99), [FakeServer::new(1), FakeServer::new(2)]);
    let addresses = vec![(1, nodes[0].start().await), (2, nodes[1].start().await)];
    router.publish(1, &addresses, 1);
    let address = router.start().await;
    let client = Client::connect_smart(Config::new(address.to_string())).await.unwrap();
    Cluster { router, nodes, addresses, client }
}

#[tokio::test]
async fn requests_go_directly_to_the_primary() {
    let cluster = cluster().await;
    let keyspace = cluster.client.keyspace("k");
    keyspace.put("a", "1").await.unwrap();
    assert_eq!(keyspace.get("a").await.unwrap().receipt.replica, NodeId(1));
    assert_eq!(cluster.router.with(|state| state.requests), 0);
    assert_eq!(cluster.nodes[1].with(|state| state.requests), 0);
}

#[tokio::test]
async fn the_client_follows_redirects_and_newer_maps() {
    let cluster = cluster().await;
    let keyspace = cluster.client.keyspace("k");
    let hint = Some(NodeId(2));
    cluster.nodes[0].react([Reaction::Refuse(RequestError::NotPrimary { hint })]);
    assert_eq!(keyspace.get("a").await.unwrap().receipt.replica, NodeId(2));
    cluster.router.publish(2, &cluster.addresses, 2);
    let until = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
    while keyspace.get("a").await.unwrap().receipt.replica != NodeId(2) {
        assert!(tokio::time::Instant::now() < until, "the client did not apply the newer map within 10 s");
    }
}

#[tokio::test]
async fn requests_for_unknown_keyspaces_go_through_the_router() {
    let cluster = cluster().await;
    let got = cluster.client.keyspace("new").get("a").await.unwrap();
    assert_eq!(got.receipt.replica, NodeId(99));
}

#[tokio::test]
async fn requests_for_unreachable_nodes_go_through_the_router() {
    let port = ReservedPort::any().unwrap();
    let unused_address = port.address().unwrap();
    let unreachable = [(1, unused_address), (2, unused_address)];
    let router = FakeServer::new(99);
    router.publish(1, &unreachable, 1);
    let address = router.start().await;
    let client = Client::connect_smart(Config::new(address.to_string())).await.unwrap();
    assert_eq!(client.keyspace("k").put("a", "1").await.unwrap().receipt.replica, NodeId(99));
}

#[tokio::test]
async fn a_pipeline_uses_the_router_after_errors_of_the_primary() {
    let cluster = cluster().await;
    let (pipeline, keyspace) = (cluster.client.pipeline(), cluster.client.keyspace("k"));
    let reactions = [Reaction::Answer, Reaction::Refuse(RequestError::NotPrimary { hint: None }), Reaction::Lose];
    cluster.nodes[0].react(reactions);
    let mut pending = Vec::new();
    for n in 0..10 {
        pending.push(keyspace.put(format!("{n}"), "v").submit(&pipeline).await.unwrap());
    }
    for written in pending {
        assert!(written.await.unwrap().applied());
    }
    assert!(cluster.nodes[0].with(|state| state.requests) > 0);
    assert!(cluster.router.with(|state| state.requests) >= 2);
}
