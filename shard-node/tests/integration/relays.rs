//! Calls between two groups whose primaries cannot reach each other.

use crate::support::Cluster;
use crate::transactions::{ask, begun_now, participant, prepare};
use fulcrum_api::sockets;
use fulcrum_api::task;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_os::SystemClock;
use fulcrum_server::tls::Detour;
use fulcrum_shard_node::{ShardNode, ShardNodeConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::{GroupId, KeyspaceId, Mode, Participant, TransactionAnswer, TransactionOperation, Vote};
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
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

#[fulcrum_simulator::test]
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

    let TransactionOperation::Prepare(mut request) = prepare(begun_now()) else { panic!("expected a prepare") };
    request.home = Participant::new(KeyspaceId(2), GroupId(2));
    request.participants = vec![participant(GroupId(1)), request.home];
    let vote = ask(&cluster, TransactionOperation::Prepare(request)).await.unwrap();
    assert!(matches!(vote, TransactionAnswer::Vote(Vote::Prepared { .. })), "{vote:?}");
    eventually!("the participant has resolved the transaction", {
        ask(&cluster, TransactionOperation::List { limit: 10 }).await.unwrap() == TransactionAnswer::List(vec![])
    });
}
