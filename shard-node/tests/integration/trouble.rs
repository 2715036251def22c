//! Tests of failed starts and invalid input. Each must cause a specific error and no damage.

use crate::support::{Cluster, channel};
use fulcrum_api::recipient::ClusterCredentials;
use fulcrum_api::sockets;
use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::task;
use fulcrum_api::wire::internal::peer_batch::Hello;
use fulcrum_api::wire::internal::peer_client::PeerClient;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::internal::{PeerBatch, PeerMessage, ProbeRequest};
use fulcrum_cluster::{ClusterId, KeyspaceOptions};
use fulcrum_metadata::StartError;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_shard_node::{ShardNode, ShardNodeConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::codec::FORMAT;
use fulcrum_types::{ClusterVersion, Mode, NodeId, Now, Release};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn hello() -> Hello {
    Hello { from: 2, boot: 5, release: Some(Release::current().into()) }
}

async fn refused(cluster: &Cluster, config: ShardNodeConfig) -> StartError {
    let started = ShardNode::start(config, Arc::new(cluster.metadata.clone()), Arc::new(SystemClock)).await;
    started.err().expect("the node must not start")
}

/// A test clock that records, each time it is read, whether the starting node already accepts connections.
struct ConnectionProbe {
    at: SocketAddr,
    accepted: Mutex<Vec<bool>>,
}

impl Clock for ConnectionProbe {
    fn now(&self) -> Now {
        let taken = std::net::TcpStream::connect(self.at).is_ok();
        self.accepted.lock().unwrap().push(taken);
        SystemClock.now()
    }
}

/// A node must not accept connections while it opens its data, which can be slow. A client that connected would have to
/// wait, although another replica could answer.
/// The probe needs real sockets.
#[tokio::test]
async fn a_node_accepts_no_connections_before_its_data_is_open() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes.remove(&2).unwrap().shutdown().await.unwrap();
    let port = ReservedPort::any().unwrap();
    let clock = Arc::new(ConnectionProbe { at: port.address().unwrap(), accepted: Mutex::default() });
    let config = ShardNodeConfig { listen: clock.at, ..cluster.config(2) };
    let node = ShardNode::start(config, Arc::new(cluster.metadata.clone()), clock.clone()).await.unwrap();
    std::net::TcpStream::connect(clock.at).expect("a started node must accept connections");
    node.shutdown().await.unwrap();
    let accepted = clock.accepted.lock().unwrap();
    assert_eq!(accepted.first(), Some(&false), "{accepted:?}");
}

/// Only real directories have locks and owners.
#[tokio::test]
async fn each_failed_start_has_its_own_error() {
    let mut cluster = Cluster::start(2).await;
    let taken = cluster.nodes[&1].local_addr();
    let error = refused(&cluster, ShardNodeConfig { listen: taken, ..cluster.config(2) }).await;
    assert!(matches!(&error, StartError::PortInUse { address, .. } if *address == taken.to_string()), "{error}");

    let error = refused(&cluster, cluster.config(1)).await;
    assert!(matches!(error, StartError::DirectoryLocked { .. }), "{error}");

    cluster.nodes.remove(&1).unwrap().shutdown().await.unwrap();
    let other = ShardNodeConfig { cluster_id: "other".into(), ..cluster.config(1) };
    let error = refused(&cluster, other).await;
    assert!(matches!(&error, StartError::OtherCluster { found, .. } if found == "test"), "{error}");

    let other_node = ShardNodeConfig { node: 9, ..cluster.config(1) };
    let error = refused(&cluster, other_node).await.to_string();
    assert!(error.contains("belongs to node") && error.contains("node id"), "{error}");

    let without_id = ShardNodeConfig { node: 0, ..cluster.config(1) };
    let error = refused(&cluster, without_id).await;
    assert!(matches!(&error, StartError::Config(reason) if reason.contains("node")), "{error}");

    // The node must still start normally after the failed starts.
    cluster.start_node(1).await;
}

#[fulcrum_sim_hosts::test]
async fn random_bytes_on_the_port_do_not_stop_the_node() {
    let cluster = Cluster::start(1).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Sync, 1)).await;
    let address = cluster.nodes[&1].local_addr();
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..64 {
        let mut noise: Vec<u8> = Vec::new();
        if round % 2 == 0 {
            noise.extend(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        }
        noise.extend((0..round * 64).map(|_| random.u8(..)));
        let mut stream = sockets::connect(address).await.unwrap();
        // The node may close the connection during the write.
        let _ = stream.write_all(&noise).await;
        let _ = stream.shutdown().await;
        let _ = tokio::time::timeout(Duration::from_millis(50), stream.read(&mut [0; 256])).await;
    }
    assert_eq!(cluster.write("users", "k", "v").await, 1);
}

#[fulcrum_sim_hosts::test]
async fn calls_and_links_for_another_cluster_or_node_are_rejected() {
    let cluster = Cluster::start(1).await;
    let channel = channel(cluster.nodes[&1].local_addr()).await;
    let of = |name| ClusterCredentials::new(Default::default(), ClusterId::new(name).unwrap());
    for (headers, why) in [(of("other").to(NodeId(1)), "another cluster"), (of("test").to(NodeId(3)), "another node")] {
        let first = PeerBatch { hello: Some(hello()), messages: Vec::new() };
        let mut peer = PeerClient::with_interceptor(channel.clone(), headers.clone());
        let mut shard = ShardClient::with_interceptor(channel.clone(), headers.clone());
        let mut relay = ShardClient::with_interceptor(channel.clone(), headers.relayed_to(NodeId(1)));
        for status in [
            peer.link(futures::stream::iter([first])).await.unwrap_err(),
            shard.exchange(futures::stream::empty()).await.unwrap_err(),
            shard.probe(ProbeRequest {}).await.unwrap_err(),
            relay.probe(ProbeRequest {}).await.unwrap_err(),
        ] {
            assert!(status.message().contains(why), "{status}");
        }
    }
}

#[fulcrum_sim_hosts::test]
async fn invalid_links_are_rejected() {
    let cluster = Cluster::start(1).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Sync, 1)).await;
    let up_to = |newest| Some(Release::new("old", ClusterVersion::FIRST, newest).into());
    let cases = [
        (None, "must contain `hello`"),
        (Some(Hello { from: 1, ..hello() }), "two processes"),
        (Some(Hello { release: up_to(ClusterVersion::SECOND), ..hello() }), "n2 cannot take part: cluster version"),
        (Some(Hello { release: up_to(ClusterVersion::FIRST), ..hello() }), "by one release at a time"),
    ];
    for (hello, why) in cases {
        let mut peer = PeerClient::new(channel(cluster.nodes[&1].local_addr()).await);
        let first = PeerBatch { hello, messages: Vec::new() };
        let status = peer.link(futures::stream::iter([first])).await.unwrap_err();
        assert!(status.message().contains(why), "{status}");
    }
    assert_eq!(cluster.write("users", "k", "v").await, 1);
}

#[fulcrum_sim_hosts::test]
async fn unknown_messages_are_counted_and_the_link_stays_open() {
    let cluster = Cluster::start(1).await;
    let unknown = |format| vec![PeerMessage { group: 1, body: vec![format, 255].into(), ..Default::default() }];
    let batches = [
        PeerBatch { hello: Some(hello()), messages: unknown(FORMAT) },
        PeerBatch { hello: None, messages: unknown(FORMAT + 1) },
    ];
    let mut peer = PeerClient::new(channel(cluster.nodes[&1].local_addr()).await);
    let closed = peer.link(futures::stream::iter(batches)).await.unwrap().into_inner();
    assert_eq!(closed.reason, "the sender closed the link");
    let metrics = cluster.nodes[&1].registry().gather();
    let counter = metrics.iter().find(|family| family.name() == "fulcrum_shard_node_peer_messages_unknown_total");
    assert_eq!(counter.unwrap().get_metric()[0].get_counter().get_value(), 2.0);
}

#[fulcrum_sim_hosts::test]
async fn a_link_from_a_previous_incarnation_is_closed() {
    let cluster = Cluster::start(1).await;
    let address = cluster.nodes[&1].local_addr();
    let hello = |boot| PeerBatch { hello: Some(Hello { boot, ..hello() }), messages: Vec::new() };
    let (early, batches) = tokio::sync::mpsc::channel(4);
    early.send(hello(5)).await.unwrap();
    let mut peer = PeerClient::new(channel(address).await);
    let link = task::spawn(async move {
        let batches = futures::stream::unfold(batches, |mut batches| async {
            let batch = batches.recv().await?;
            Some((batch, batches))
        });
        peer.link(batches).await
    });
    // A second link from the same incarnation (boot id 5) must leave the first link open. Only a link from a newer
    // incarnation (boot id 6) closes it.
    for boot in [5, 6] {
        early.send(PeerBatch::default()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!link.is_finished(), "the link was closed before incarnation {boot} connected");
        let mut peer = PeerClient::new(channel(address).await);
        peer.link(futures::stream::iter([hello(boot)])).await.unwrap();
    }
    early.send(PeerBatch::default()).await.unwrap();
    let status = link.await.unwrap().unwrap_err();
    assert!(status.message().contains("previous incarnation"), "{status}");
}

/// Only real disks have files.
#[tokio::test]
async fn a_node_with_a_damaged_manifest_catches_up_and_deletes_the_old_files() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Raft, 3)).await;
    cluster.all_in_sync().await;
    cluster.nodes.remove(&3).unwrap().shutdown().await.unwrap();
    let directory = cluster.config(3).data_dir;
    std::fs::write(directory.join("checkpoint"), "damaged").unwrap();

    cluster.start_node(3).await;
    let set_aside = directory.join("damaged");
    eventually!("the old files are deleted", !set_aside.exists());
    eventually!("the replica has caught up", {
        let status = cluster.status(3).await;
        status.groups.iter().flat_map(|group| &group.replicas).any(|own| own.node == 3 && own.applied_index > 1)
    });
}
