//! Test cluster: shard-nodes in one process, connected over loopback, with an embedded metadata store.

use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::internal::{NodeStatusRequest, NodeStatusResponse};
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_cluster::{ClusterId, KeyspaceOptions};
use fulcrum_metadata::{ClusterStore, EmbeddedMetadata};
use fulcrum_os::SystemClock;
use fulcrum_server::tls::Dialer;
use fulcrum_shard_node::{Network, RunningShardNode, ShardNode, ShardNodeConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::{ErrorAction, RequestError};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tempfile::TempDir;
use tonic::transport::Channel;

pub use fulcrum_sim_hosts::http::scrape;

const CLUSTER: &str = "test";

pub struct Cluster {
    pub metadata: EmbeddedMetadata,
    pub store: ClusterStore,
    pub network: Network,
    directories: BTreeMap<u64, TempDir>,
    pub nodes: BTreeMap<u64, RunningShardNode>,
}

impl Cluster {
    pub async fn start(nodes: u64) -> Self {
        let id = ClusterId::new(CLUSTER).unwrap();
        let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(SystemClock));
        let store = ClusterStore::open(Arc::new(metadata.clone()), id).await.unwrap();
        let directories = (1..=nodes).map(|node| (node, tempfile::tempdir().unwrap())).collect();
        let mut cluster = Self { metadata, store, network: Network::default(), directories, nodes: BTreeMap::new() };
        for node in 1..=nodes {
            cluster.start_node(node).await;
        }
        let store = cluster.store.clone();
        eventually!("every node has registered", store.live_nodes().await.unwrap().len() as u64 == nodes);
        cluster
    }

    pub fn config(&self, node: u64) -> ShardNodeConfig {
        ShardNodeConfig {
            node,
            cluster_id: CLUSTER.into(),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            metrics_listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            data_dir: self.directories[&node].path().to_owned(),
            ..ShardNodeConfig::default()
        }
    }

    pub async fn start_node(&mut self, node: u64) {
        let metadata = Arc::new(self.metadata.clone());
        let started = ShardNode::start_in(self.network.clone(), self.config(node), metadata, Arc::new(SystemClock));
        self.nodes.insert(node, started.await.unwrap());
    }

    /// Creates a keyspace with one group and waits until it accepts writes.
    pub async fn create(&self, name: &str, options: KeyspaceOptions) {
        self.store.create_keyspace(name, KeyspaceOptions { groups: 1, ..options }).await.unwrap();
        self.write(name, "first", "write").await;
    }

    pub async fn kv(&self, node: u64) -> KvClient<Channel> {
        KvClient::new(channel(self.nodes[&node].local_addr()).await)
    }

    /// Writes to the current primary. Retries after errors that guarantee that the write was not applied. Returns the
    /// primary's node id.
    pub async fn write(&self, keyspace: &str, key: &str, value: &str) -> u64 {
        eventually!("a write is acknowledged", {
            for node in self.nodes.keys() {
                match self.kv(*node).await.put(put(keyspace, key, value)).await {
                    Ok(_) => return Some(*node),
                    Err(status) => {
                        let error = error_from_status(&status);
                        assert!(
                            matches!(error.action(), ErrorAction::Redirect | ErrorAction::Retry)
                                || matches!(error, RequestError::UnknownKeyspace { .. }),
                            "{error}"
                        );
                    }
                }
            }
            None
        })
    }

    /// Sends a linearizable read to the nodes until one answers.
    pub async fn read(&self, keyspace: &str, key: &str) -> (u64, v1::GetResponse) {
        eventually!("a linearizable read succeeds", {
            for node in self.nodes.keys() {
                if let Ok(answer) = self.kv(*node).await.get(get(keyspace, key)).await {
                    return Some((*node, answer.into_inner()));
                }
            }
            None
        })
    }

    pub async fn status(&self, node: u64) -> NodeStatusResponse {
        let mut shard = ShardClient::new(channel(self.nodes[&node].local_addr()).await);
        shard.node_status(NodeStatusRequest {}).await.unwrap().into_inner()
    }

    /// Waits until all nodes are in the in-sync set of the only group.
    pub async fn all_in_sync(&self) {
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        eventually!("all replicas are in sync", {
            for node in self.nodes.keys() {
                let status = self.status(*node).await;
                if status.groups.iter().any(|group| group.ready && group.in_sync == all) {
                    return Some(());
                }
            }
            None
        });
    }
}

pub fn put(keyspace: &str, key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest {
        keyspace: keyspace.into(),
        key: key.as_bytes().to_vec().into(),
        value: value.as_bytes().to_vec().into(),
        ..Default::default()
    }
}

pub fn get(keyspace: &str, key: &str) -> v1::GetRequest {
    v1::GetRequest { keyspace: keyspace.into(), key: key.as_bytes().to_vec().into(), options: None }
}

pub async fn channel(address: SocketAddr) -> Channel {
    Dialer::default().now(&Channel::from_shared(format!("http://{address}")).unwrap()).await.unwrap()
}
