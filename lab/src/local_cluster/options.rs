//! Options of a one-process cluster.

use crate::local_cluster::topology::Topology;
use crate::message_recorder::Recorder;
use fulcrum_metadata::error::StartError;
use fulcrum_metadata::{EmbeddedMetadata, Metadata};
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::memory::ByteSize;
use fulcrum_server::tls::TlsConfig;
use fulcrum_shard_node::config::{SlowReplicasConfig, TimesConfig};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Addresses of the metrics endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetricsPorts {
    /// No metrics endpoints.
    #[default]
    None,
    /// Any free ports of the loopback address.
    Any,
    /// The router serves its metrics at this address. Node n uses this port plus n.
    From(SocketAddr),
}

/// Options of a one-process cluster.
#[derive(Clone, Debug)]
pub struct LocalClusterOptions {
    /// Number of shard-nodes. They are named n1, n2 and so on. Default: 3.
    pub nodes: u64,
    /// The data directory. Without it, the cluster uses a temporary directory and deletes it at the end.
    pub data_dir: Option<PathBuf>,
    /// Listen address of the router. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Allows unencrypted listeners on addresses that other machines can reach.
    pub insecure_listen: bool,
    /// Addresses of the metrics endpoints.
    pub metrics: MetricsPorts,
    /// Number of zones. Nodes are assigned to z1, z2 and so on in turn. With 0, the default, nodes have no zone.
    pub zones: u64,
    /// Puts the nodes and a router into each of the zones a, b and c, with these delays. It replaces `zones`, and
    /// excludes `tls`. Default: none.
    pub topology: Option<Topology>,
    /// The setting `memory` of each node. By default, the nodes share a quarter of the machine's memory.
    pub memory: Option<ByteSize>,
    /// Timeouts of the nodes.
    pub times: TimesConfig,
    /// When the nodes remove slow replicas from in-sync sets.
    pub slow_replicas: SlowReplicasConfig,
    /// Authentication and authorization, for all parts.
    pub auth: AuthConfig,
    /// Audit log of operator commands, for all routers.
    pub audit: AuditConfig,
    /// Encryption of all connections except those for metrics.
    pub tls: TlsConfig,
    /// Observes all nodes and routers. By default, nothing observes them.
    pub recorder: Option<Recorder>,
    /// Gives keyspaces and groups random ids, as with etcd. The cluster then recognises the tokens of one that ran at
    /// its address before. By default, the ids count from 1, which makes runs repeatable.
    pub random_ids: bool,
    /// Returns the way from the services to the metadata store. By default, they call it directly.
    pub metadata_link: fn(EmbeddedMetadata) -> Arc<dyn Metadata>,
}

impl Default for LocalClusterOptions {
    fn default() -> Self {
        Self {
            nodes: 3,
            data_dir: None,
            listen: loopback(),
            insecure_listen: false,
            metrics: MetricsPorts::None,
            zones: 0,
            topology: None,
            memory: None,
            times: TimesConfig::default(),
            slow_replicas: SlowReplicasConfig::default(),
            auth: AuthConfig::default(),
            audit: AuditConfig::default(),
            tls: TlsConfig::default(),
            recorder: None,
            random_ids: false,
            metadata_link: |store| Arc::new(store),
        }
    }
}

/// Any free port of the loopback address.
pub(crate) fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

impl MetricsPorts {
    /// Returns the metrics address of the node with this `number`, or of the router if `number` is 0.
    pub(crate) fn address(self, number: u64) -> Result<Option<SocketAddr>, StartError> {
        match self {
            MetricsPorts::None => Ok(None),
            MetricsPorts::Any => Ok(Some(loopback())),
            MetricsPorts::From(first) if first.port() == 0 => Ok(Some(first)),
            MetricsPorts::From(first) => {
                let port = u64::from(first.port()) + number;
                let port = u16::try_from(port).map_err(|_| {
                    StartError::Config(format!(
                        "not enough ports above {first} for the metrics of all nodes: use a lower port"
                    ))
                })?;
                Ok(Some(SocketAddr::new(first.ip(), port)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_use_consecutive_ports() {
        let from = |port| MetricsPorts::From(SocketAddr::from(([127, 0, 0, 1], port)));
        assert_eq!(from(9000).address(3).unwrap().map(|a| a.port()), Some(9003));
        assert_eq!(from(0).address(3).unwrap().map(|a| a.port()), Some(0));
        assert!(from(65_534).address(2).is_err());
        assert!(MetricsPorts::None.address(1).unwrap().is_none());
    }
}
