//! Settings of a shard-node, from `shard_node.toml`, `FULCRUM__...` variables and flags.
//!
//! A node runs only one event loop, on one thread, because several loops would compete for the lock of the node's
//! journal (its write-ahead log). To use more cores, run more nodes (`nodes_per_machine`).

pub(crate) mod memory;

use crate::config::memory::{MEMORY_MIN, MemoryShares, default_memory};
use crate::timers::{DEFAULT_HAND_OVER, DEFAULT_NODE_LEASE, DEFAULT_SYNC_OVERDUE};
use fulcrum_api::config::{ConfigError, Validate, duration, invalid};
use fulcrum_cluster::ClusterId;
use fulcrum_cluster::limits::MAX_LOCATION_BYTES;
use fulcrum_replication::SlowLimits;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::config::check_ports;
use fulcrum_server::listener::ConnectionsConfig;
use fulcrum_server::memory::{ByteSize, check_setting};
use fulcrum_server::timers::DEFAULT_DEADLINE;
use fulcrum_server::tls::{Detour, TlsConfig};
use fulcrum_types::NodeId;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

fulcrum_api::declare_section! {
    /// All settings of a shard-node.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct ShardNodeConfig {
        /// Number of this node, 1 or more. It is required, and must stay the same after restarts.
        pub node: u64,
        /// Name of the cluster that the node belongs to.
        pub cluster_id: String,
        /// Address for clients, routers and peers. Port 0 selects a free port.
        pub listen: SocketAddr,
        /// Address that the node advertises to the rest of the cluster. Default: `listen`.
        pub advertise: Option<String>,
        /// Allows unencrypted connections on an address that other machines can reach.
        pub insecure_listen: bool,
        /// Address of `/metrics`, `/healthz` and `/readyz`. Without it they are not served.
        pub metrics_listen: Option<SocketAddr>,
        /// Data directory. It belongs to this node of this cluster only.
        pub data_dir: PathBuf,
        /// Failure zone of the node. Replicas of one group are placed in different zones.
        pub zone: Option<String>,
        /// Name of the machine. Placement keeps the replicas of a group on different machines. Default: the host name
        /// if `nodes_per_machine` is above 1, and otherwise the host of `advertise`. With a loopback address there, the
        /// node counts as a machine of its own.
        pub machine: Option<String>,
        /// Number of nodes that run on this machine with these settings, each with its own `index`.
        pub nodes_per_machine: u16,
        /// Position of this node on its machine, from 0. It is added to `node` and to all ports. Above 0, `-INDEX` is
        /// appended to `data_dir`.
        pub index: u16,
        /// Memory for caches, logs and recent changes, at least 32 MiB. Default: a quarter of the memory of the machine
        /// or container, divided by `nodes_per_machine`. The process needs up to a quarter more, plus 64 MiB.
        pub memory: Option<ByteSize>,
        /// File that lists the faults that the node injects into itself, for tests of a whole cluster. Default: none.
        /// Never use it with data that matters.
        pub failpoints: Option<PathBuf>,
        /// Limits of queues.
        pub limits: LimitsConfig,
        /// Intervals, deadlines and timeouts.
        pub times: TimesConfig,
        /// Limits for replicas with slow disks.
        pub slow_replicas: SlowReplicasConfig,
        /// Connection limits, and the timeout that detects dead connections.
        pub connections: ConnectionsConfig,
        /// Authentication. It has its own section in the configuration file.
        #[serde(skip)]
        pub auth: AuthConfig,
        /// Encryption. It has its own section in the configuration file.
        #[serde(skip)]
        pub tls: TlsConfig,
        /// Replaces TCP for connections to shard-nodes. Only a cluster in one process sets it.
        #[serde(skip)]
        pub detour: Option<Arc<dyn Detour>>,
        /// No process opens the data directory after this one. Only a cluster in one process sets it.
        #[serde(skip)]
        pub is_temporary: bool,
    }
}

fulcrum_api::declare_section! {
    /// Limits of queues. The node rejects and counts the requests above a limit.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct LimitsConfig {
        /// Requests that wait for the event loop.
        pub queued_requests: usize,
    }
}

fulcrum_api::declare_section! {
    /// When a replica that delays commits leaves the in-sync set, and when it returns.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct SlowReplicasConfig {
        /// A replica that delays commits by more than this is slow.
        #[serde(with = "duration")]
        pub remove_above: Duration,
        /// A replica leaves the in-sync set after it has been slow for this long.
        #[serde(with = "duration")]
        pub remove_after: Duration,
        /// A replica that was removed for being slow counts as fast again when it delays commits by less than this.
        #[serde(with = "duration")]
        pub return_below: Duration,
        /// The probation of a slow replica. That of a flapping one grows to 3 times this length.
        #[serde(with = "duration")]
        pub return_after: Duration,
    }
}

fulcrum_api::declare_section! {
    /// Intervals, deadlines and timeouts.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct TimesConfig {
        /// Deadline for requests that do not specify one.
        #[serde(with = "duration")]
        pub default_deadline: Duration,
        /// An fsync that takes longer than this marks the disk unhealthy. The node then renews no lease until the fsync
        /// returns.
        #[serde(with = "duration")]
        pub sync_overdue: Duration,
        /// Duration of the node's lease in the metadata store. The node counts as dead if it does not renew the lease
        /// within this time.
        #[serde(with = "duration")]
        pub node_lease: Duration,
        /// Minimum pause between two failovers of one group. The pause doubles if the next failover happens within
        /// twice the current pause. No pause applies if the primary's node has no lease in the metadata store.
        #[serde(with = "duration")]
        pub failover_pause: Duration,
        /// Upper limit of the pause between two failovers.
        #[serde(with = "duration")]
        pub failover_pause_max: Duration,
        /// Longest time that a shutdown spends on transferring primary roles to other nodes.
        #[serde(with = "duration")]
        pub hand_over: Duration,
    }
}

impl Default for ShardNodeConfig {
    fn default() -> Self {
        Self {
            // Identity and addresses.
            node: 1,
            cluster_id: "fulcrum".to_owned(),
            listen: SocketAddr::from(([127, 0, 0, 1], 7401)),
            advertise: None,
            insecure_listen: false,
            metrics_listen: None,
            // The node's place: its disk, zone and machine.
            data_dir: PathBuf::from("data/shard-node"),
            zone: None,
            machine: None,
            nodes_per_machine: 1,
            index: 0,
            memory: None,
            failpoints: None,
            // The sections have their own defaults.
            limits: LimitsConfig::default(),
            times: TimesConfig::default(),
            slow_replicas: SlowReplicasConfig::default(),
            connections: ConnectionsConfig::default(),
            auth: AuthConfig::default(),
            tls: TlsConfig::default(),
            detour: None,
            is_temporary: false,
        }
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self { queued_requests: 8_192 }
    }
}

impl Default for SlowReplicasConfig {
    fn default() -> Self {
        let SlowLimits { remove_above, remove_after, return_below, return_after } = SlowLimits::default();
        Self { remove_above, remove_after, return_below, return_after }
    }
}

impl SlowReplicasConfig {
    /// Converts the settings for the replication cores.
    pub(crate) fn limits(&self) -> SlowLimits {
        SlowLimits {
            remove_above: self.remove_above,
            remove_after: self.remove_after,
            return_below: self.return_below,
            return_after: self.return_after,
        }
    }
}

impl Default for TimesConfig {
    fn default() -> Self {
        Self {
            default_deadline: DEFAULT_DEADLINE,
            sync_overdue: DEFAULT_SYNC_OVERDUE,
            node_lease: DEFAULT_NODE_LEASE,
            failover_pause: Duration::from_secs(2),
            failover_pause_max: Duration::from_secs(30),
            hand_over: DEFAULT_HAND_OVER,
        }
    }
}

impl ShardNodeConfig {
    /// Id of this node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    pub(crate) fn memory_shares(&self) -> MemoryShares {
        MemoryShares::of(self.memory.unwrap_or_else(|| default_memory(self.nodes_per_machine.into())))
    }

    /// Id of the cluster that the node belongs to.
    ///
    /// # Errors
    /// `cluster_id` is not a valid name.
    pub fn cluster(&self) -> Result<ClusterId, ConfigError> {
        ClusterId::new(self.cluster_id.clone()).map_err(|error| invalid("cluster_id", error.to_string()))
    }
}

impl Validate for ShardNodeConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        // The node needs a number and a cluster.
        if self.node == 0 {
            return Err(invalid("node", "must be 1 or more"));
        }
        self.cluster()?;

        // The other processes must be able to reach it.
        check_ports(self.listen, self.metrics_listen, self.insecure_listen, &self.tls)?;
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            let reason = format!(
                "other nodes cannot connect to {}; set advertise to an address that they can reach",
                self.listen
            );
            return Err(invalid("listen", reason));
        }

        if self.machine.as_ref().is_some_and(|name| name.is_empty() || name.len() > MAX_LOCATION_BYTES) {
            return Err(invalid("machine", format!("must have 1 to {MAX_LOCATION_BYTES} bytes")));
        }
        check_setting(self.memory, MEMORY_MIN)?;

        // Each section checks its own keys.
        self.limits.validate()?;
        self.connections.validate()?;
        self.slow_replicas.validate()?;
        self.times.validate()
    }
}

impl Validate for LimitsConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.queued_requests == 0 {
            return Err(invalid("limits.queued_requests", "must be 1 or more"));
        }
        Ok(())
    }
}

impl Validate for SlowReplicasConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.remove_after.is_zero() {
            let reason = "must be 1ms or more; with 0, one slow write would remove a replica from the in-sync set";
            return Err(invalid("slow_replicas.remove_after", reason));
        }
        if self.return_below > self.remove_above {
            let reason = "must not exceed slow_replicas.remove_above; otherwise a replica would rejoin the in-sync \
                          set while it is slow";
            return Err(invalid("slow_replicas.return_below", reason));
        }
        Ok(())
    }
}

impl Validate for TimesConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        let times = [
            ("times.default_deadline", self.default_deadline),
            ("times.sync_overdue", self.sync_overdue),
            ("times.node_lease", self.node_lease),
        ];
        if let Some((key, _)) = times.into_iter().find(|(_, time)| time.is_zero()) {
            return Err(invalid(key, "must be 1ms or more"));
        }

        if self.failover_pause_max < self.failover_pause {
            let reason = "must be at least times.failover_pause";
            return Err(invalid("times.failover_pause_max", reason));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_server::config::{Overrides, load_from};

    fn rejects(change: impl FnOnce(&mut ShardNodeConfig), words: &[&str]) {
        let mut config = ShardNodeConfig::default();
        change(&mut config);
        let message = config.validate().unwrap_err().to_string();
        for word in words {
            assert!(message.contains(word), "expected '{word}' in the error: {message}");
        }
    }

    #[test]
    fn defaults_are_valid_and_read_back() {
        let loaded: ShardNodeConfig = load_from(None, [], &Overrides::default()).unwrap();
        assert_eq!(loaded, ShardNodeConfig::default());
    }

    #[test]
    fn invalid_settings_are_rejected_with_their_key() {
        rejects(|c| c.node = 0, &["node", "1 or more"]);
        rejects(|c| c.cluster_id = "My Cluster".into(), &["cluster_id"]);
        rejects(
            |c| c.slow_replicas.return_below = Duration::from_secs(1),
            &["slow_replicas.return_below", "remove_above"],
        );
        rejects(|c| c.listen = "0.0.0.0:1".parse().unwrap(), &["listen", "insecure_listen"]);
        rejects(
            |c| {
                c.listen = "0.0.0.0:1".parse().unwrap();
                c.insecure_listen = true;
            },
            &["listen", "advertise"],
        );
        rejects(|c| c.metrics_listen = Some("10.0.0.1:1".parse().unwrap()), &["metrics_listen"]);
        rejects(|c| c.limits.queued_requests = 0, &["limits.queued_requests"]);
        rejects(|c| c.memory = Some(ByteSize(1 << 20)), &["memory", "32.0 MiB"]);
        rejects(|c| c.times.node_lease = Duration::ZERO, &["times.node_lease"]);
        rejects(|c| c.times.failover_pause_max = Duration::ZERO, &["times.failover_pause_max"]);
    }
}
