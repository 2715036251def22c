//! Calls between two groups whose primaries cannot reach each other.

use crate::support::Cluster;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_server::tls::Detour;
use fulcrum_shard_node::{ShardNode, ShardNodeConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::{GroupId, Mode};
use futures::future::BoxFuture;
use std::io;
use std::sync::{Arc, Mutex};
use tokio::io::DuplexStream;
use tokio::net::TcpStream;

/// Refuses new connections to some addresses.
#[derive(Debug)]
struct Firewall {
    blocked: Mutex<Vec<String>>,
}

impl Detour for Firewall {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>> {
        let address = address.to_owned();
        let is_blocked = self.blocked.lock().unwrap().contains(&address);
        Box::pin(async move {
            if is_blocked {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let mut node = TcpStream::connect(&address).await?;
            node.set_nodelay(true)?;

            let (caller_end, mut firewall_end) = tokio::io::duplex(64 * 1024);
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut firewall_end, &mut node).await });
            Ok(caller_end)
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_ends_although_its_driver_reaches_the_destination_only_through_a_third_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Sync, 1)).await;
    let source = cluster.write("users", "k", "v").await;

    // The node of the source restarts without a route to the other nodes.
    cluster.nodes.remove(&source).unwrap().shutdown().await.unwrap();
    let others = cluster.nodes.values().map(|node| node.local_addr().to_string());
    let firewall = Arc::new(Firewall { blocked: Mutex::new(others.collect()) });
    let config = ShardNodeConfig { detour: Some(firewall.clone()), ..cluster.config(source) };
    let metadata = Arc::new(cluster.metadata.clone());
    let started = ShardNode::start_in(cluster.network.clone(), config, metadata, Arc::new(SystemClock));
    cluster.nodes.insert(source, started.await.unwrap());
    eventually!("the node has its lease", cluster.store.live_nodes().await.unwrap().len() == 3);

    let map = cluster
        .store
        .begin_scale("users", 2, Default::default(), SystemClock.now().wall_ms, &Default::default())
        .await
        .unwrap();
    let keyspace = map.keyspace_of(GroupId(1)).unwrap();
    let destination = map.replicas(keyspace.scaling.current.as_ref().unwrap().to)[0];
    assert_ne!(destination.0, source);
    *firewall.blocked.lock().unwrap() = vec![cluster.nodes[&destination.0].local_addr().to_string()];

    eventually!("the move has ended", {
        let map = cluster.store.load_map().await.unwrap();
        map.keyspace(keyspace.id).unwrap().scaling.current.is_none()
    });
}
