//! Calls between two groups whose primaries cannot reach each other.

use crate::support::{Cluster, channel, scrape};
use fulcrum_api::sockets;
use fulcrum_api::task;
use fulcrum_api::wire::batch::BatchBuilder;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::shard::{push_request, response_from_wire};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_server::tls::Detour;
use fulcrum_shard_node::{ShardNode, ShardNodeConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::*;
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::DuplexStream;

/// Refuses new connections to one address.
#[derive(Debug)]
struct Firewall {
    blocked: String,
}

impl Detour for Firewall {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>> {
        let address = address.to_owned();
        let is_blocked = self.blocked == address;
        Box::pin(async move {
            if is_blocked {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let mut node = sockets::connect(&address).await?;

            let (caller_end, mut firewall_end) = tokio::io::duplex(64 * 1024);
            task::spawn(async move { tokio::io::copy_bidirectional(&mut firewall_end, &mut node).await });
            Ok(caller_end)
        })
    }
}

/// Sends an operation to group 1.
async fn ask(cluster: &Cluster, operation: TransactionOperation) -> Result<TransactionAnswer, RequestError> {
    let request = GroupRequest {
        keyspace: KeyspaceId(1),
        group: GroupId(1),
        map_version: MapVersion(1),
        deadline: Duration::from_secs(5),
        operation: Operation::Transaction(operation),
    };
    let mut batch = BatchBuilder::default();
    push_request(&mut batch, 1, &request.as_ref());
    let node = cluster.store.load_map().await.unwrap().replicas(GroupId(1))[0];
    let mut shard = ShardClient::new(channel(cluster.nodes[&node.0].local_addr()).await);
    let answers = shard.exchange(futures::stream::iter([batch.take()])).await.unwrap();
    let batch = answers.into_inner().message().await.unwrap().unwrap();
    let response = batch.items().next().unwrap().unwrap();
    match response_from_wire(response).unwrap()?.answer {
        Answer::Transaction(answer) => Ok(answer),
        other => panic!("{other:?}"),
    }
}

/// A prepare for group 1 of a transaction whose home group is group 2.
fn prepare() -> TransactionOperation {
    let id = TransactionId::new(SystemClock.now().wall_ms, 1, 1);
    let home = Participant::new(KeyspaceId(2), GroupId(2));
    TransactionOperation::Prepare(Box::new(PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: Fingerprint(7),
        home,
        purpose: LockPurpose::Vote(vec![Participant::new(KeyspaceId(1), GroupId(1)), home]),
        seen: None,
        votes: vec![],
        is_limited: false,
        part: Part { writes: vec![KeyWrite::new("order", Mutation::put("paid"))], ..Part::default() },
    }))
}

#[fulcrum_sim_hosts::test]
async fn a_participant_learns_the_decision_of_its_home_group_through_a_third_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Sync, 1)).await;
    cluster.create("orders", KeyspaceOptions::of(Mode::Sync, 1)).await;
    let map = cluster.store.load_map().await.unwrap();
    let [own_node, home_node] = [1, 2].map(|group| map.replicas(GroupId(group))[0].0);
    assert_ne!(own_node, home_node);

    // The node of the participant restarts without a route to the home group.
    cluster.nodes.remove(&own_node).unwrap().shutdown().await.unwrap();
    let firewall = Arc::new(Firewall { blocked: cluster.nodes[&home_node].local_addr().to_string() });
    let config = ShardNodeConfig { detour: Some(firewall), ..cluster.config(own_node) };
    let metadata = Arc::new(cluster.metadata.clone());
    let started = ShardNode::start_in(cluster.network.clone(), config, metadata, Arc::new(SystemClock));
    cluster.nodes.insert(own_node, started.await.unwrap());
    cluster.write("users", "k", "v").await;

    let vote = ask(&cluster, prepare()).await.unwrap();
    assert!(matches!(vote, TransactionAnswer::Vote(Vote::Prepared { .. })), "{vote:?}");
    eventually!("the participant has resolved the transaction", {
        ask(&cluster, TransactionOperation::List { limit: 10 }).await.unwrap() == TransactionAnswer::List(vec![])
    });
    let metrics = cluster.nodes[&own_node].metrics_addr().unwrap();
    let line = "fulcrum_shard_node_transaction_in_doubt_seconds_count{by=\"participant\",keyspace=\"users\"} 1";
    eventually!("the time in doubt is counted", scrape(metrics).await.contains(line));
}
