//! A router that cannot reach shard-nodes, although they are healthy.

use crate::in_process::support::{TIMEOUT, connect, create, start};
use fulcrum_client::{Client, Config, Range};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_os::SystemClock;
use fulcrum_router::{Router, RouterConfig, RunningRouter};
use fulcrum_server::tls::Detour;
use fulcrum_test_support::{eventually, http};
use fulcrum_types::{Mutation, NodeId, WriteOp};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
use tokio::io::DuplexStream;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// Resets and refuses the connections to some addresses.
#[derive(Debug, Default)]
pub(super) struct Firewall {
    blocked: watch::Sender<Vec<String>>,
}

impl Firewall {
    pub(super) fn block_only(&self, cluster: &LocalCluster, nodes: &[u64]) {
        let addresses = nodes.iter().map(|node| cluster.node_address(NodeId(*node)).unwrap().to_string());
        self.blocked.send_replace(addresses.collect());
    }
}

impl Detour for Firewall {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>> {
        let address = address.to_owned();
        let mut blocked = self.blocked.subscribe();
        Box::pin(async move {
            if blocked.borrow().contains(&address) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let mut node = TcpStream::connect(&address).await?;
            node.set_nodelay(true)?;

            let (router_end, mut firewall_end) = tokio::io::duplex(64 * 1024);
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = blocked.wait_for(|blocked| blocked.contains(&address)) => {}
                    _ = tokio::io::copy_bidirectional(&mut firewall_end, &mut node) => {}
                }
            });
            Ok(router_end)
        })
    }
}

pub(super) async fn router_behind_firewall(cluster: &LocalCluster) -> (RunningRouter, Arc<Firewall>) {
    let firewall = Arc::new(Firewall::default());
    let listen = "127.0.0.1:0".parse().unwrap();
    let config = RouterConfig {
        listen,
        metrics_listen: Some(listen),
        detour: Some(firewall.clone()),
        ..RouterConfig::default()
    };
    let router = Router::start(config, cluster.store().clone(), Arc::new(SystemClock)).await.unwrap();
    (router, firewall)
}

pub(super) fn is_ready(router: &RunningRouter) -> bool {
    http::get(router.metrics_address().unwrap(), "/readyz", TIMEOUT).unwrap().status == 200
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_router_that_reaches_no_node_is_not_ready_and_every_kind_of_call_leaves_it() {
    let cluster = start(3).await;
    create(&connect(&cluster).await, "k", "sync", 2).await;
    let (router, firewall) = router_behind_firewall(&cluster).await;
    eventually!("the router is ready", is_ready(&router));

    firewall.block_only(&cluster, &[1, 2, 3]);
    eventually!("the router is not ready", !is_ready(&router));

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

    firewall.block_only(&cluster, &[]);
    eventually!("the router is ready again", is_ready(&router));
    router.crash();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_router_serves_all_groups_while_it_reaches_any_node() {
    let cluster = start(3).await;
    let (router, firewall) = router_behind_firewall(&cluster).await;
    let client = Client::connect(Config::new(router.address().to_string()).deadline(TIMEOUT)).await.unwrap();
    create(&client, "k", "sync", 3).await;
    let keyspace = client.keyspace("k");

    // The second partition also removes the relay of the first one.
    for blocked in [[1, 2], [1, 3]] {
        firewall.block_only(&cluster, &blocked);
        for key in 0..20 {
            keyspace.put(key.to_string(), "v").await.unwrap();
        }
        assert_eq!(keyspace.scan(Range::all()).count().await.unwrap(), 20);
        assert!(is_ready(&router));
    }
    router.crash();
    cluster.stop().await;
}
