//! Starts and stops the lab's cluster, and waits until its groups are healthy.
//!
//! A [`Lab`] is a [`LocalCluster`] with one keyspace per mode, a recorder of its messages, faults and a workload.
//! Its submodules add their own methods to it. `setup` creates the keyspaces, and `faults` breaks and heals the cluster.
//! `workload` sends requests through the router, and `direct` sends requests to a chosen node.

pub(crate) mod direct;
pub(crate) mod faults;
mod setup;
pub(crate) mod workload;

use crate::local_cluster::{LocalCluster, LocalClusterOptions, Topology, Zone};
use crate::message_recorder::Recorder;
use faults::Faults;
use fulcrum_api::task;
use fulcrum_client::{Client, ClusterStatus, Config, GroupStatus, KeyspaceSpec};
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::ClusterStore;
use fulcrum_metadata::StartError;
use fulcrum_types::{GroupId, Mode, NodeId};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::{Instant, sleep};
use workload::Workload;

/// The keyspaces of the workload, one for each mode.
pub const KEYSPACES: [(&str, Mode); 5] = [
    ("orders", Mode::Sync),
    ("feed", Mode::Async),
    ("ledger", Mode::Raft),
    ("stock", Mode::Paxos),
    ("carts", Mode::Leaderless),
];

/// Time limit for the groups to become healthy. After a drain, a leaderless replica can wait 60 s for a removed one.
const SETTLE_WITHIN: Duration = Duration::from_secs(90);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Why an operation of the lab failed.
#[derive(Clone, Debug, Error)]
#[error("{0}")]
pub struct LabError(pub String);

impl From<fulcrum_client::Error> for LabError {
    fn from(error: fulcrum_client::Error) -> Self {
        Self(error.to_string())
    }
}

impl From<StartError> for LabError {
    fn from(error: StartError) -> Self {
        Self(error.to_string())
    }
}

/// Options of a lab. No option can name an existing cluster or data directory.
#[derive(Clone, Copy, Debug)]
pub struct LabOptions {
    /// Number of shard-nodes, at least 3. Default: 5.
    pub nodes: u64,
    /// Number of groups of each keyspace. Default: 3.
    pub groups: u32,
    /// Loopback address of the router. Default: a free port.
    pub listen: SocketAddr,
    /// The delays between the zones at the start. Default: none.
    pub topology: Topology,
}

impl Default for LabOptions {
    fn default() -> Self {
        Self { nodes: 5, groups: 3, listen: SocketAddr::from(([127, 0, 0, 1], 0)), topology: Topology::OneRoom }
    }
}

/// A cluster in this process, with its faults and its workload. Clones refer to the same cluster.
#[derive(Clone)]
pub struct Lab {
    inner: Arc<LabInner>,
}

/// The state that all clones of a [`Lab`] share.
struct LabInner {
    /// `None` after [`Lab::stop`].
    cluster: Mutex<Option<LocalCluster>>,
    nodes: Vec<NodeId>,
    /// Number of groups with which each of the [`KEYSPACES`] is created.
    groups: u32,
    router: SocketAddr,
    store: ClusterStore,
    client: Client,
    recorder: Recorder,
    faults: Faults,
    workload: Workload,
    shown_split: std::sync::Mutex<Option<[fulcrum_cluster::Keyspace; 2]>>,
}

impl Lab {
    /// Starts a cluster in a temporary directory and creates the [`KEYSPACES`]. Returns when all groups serve
    /// requests. The workload is off.
    ///
    /// # Errors
    /// The address is not a free loopback address, or the cluster does not become healthy.
    pub async fn start(options: LabOptions) -> Result<Self, LabError> {
        require_loopback(options.listen)?;
        let recorder = Recorder::default();
        let recorded = LocalClusterOptions { recorder: Some(recorder.clone()), ..cluster_options(options) };
        let cluster = LocalCluster::start(recorded).await?;
        recorder.set_network(cluster.network().clone());

        let client = connect(cluster.router_address()).await?;
        let lab = Self {
            inner: Arc::new(LabInner {
                nodes: cluster.nodes().collect(),
                groups: options.groups,
                router: cluster.router_address(),
                store: cluster.store().clone(),
                faults: Faults::of(&cluster)?,
                workload: Workload::start(&client, "item"),
                shown_split: std::sync::Mutex::default(),
                client,
                recorder,
                cluster: Mutex::new(Some(cluster)),
            }),
        };

        lab.set_up().await?;
        Ok(lab)
    }

    /// Stops the cluster and deletes its data.
    pub async fn stop(&self) {
        self.set_load(0);
        let Some(mut cluster) = self.inner.cluster.lock().await.take() else {
            return;
        };
        // The data is deleted anyway, and a node with a fault could not shut down cleanly.
        for node in self.nodes() {
            cluster.crash_node(node).await;
        }
        cluster.stop().await;
    }

    /// Locks the cluster. Fails after [`Self::stop`].
    pub(crate) async fn cluster(&self) -> Result<MappedMutexGuard<'_, LocalCluster>, LabError> {
        MutexGuard::try_map(self.inner.cluster.lock().await, Option::as_mut)
            .map_err(|_| LabError("the lab has stopped; nothing was changed".to_owned()))
    }

    /// All nodes, up or down.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.inner.nodes.clone()
    }

    /// The nodes of one zone, up or down.
    pub(crate) fn nodes_in(&self, zone: Zone) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|node| Zone::of(*node) == zone).collect()
    }

    /// The address of the first router, which is in zone a. It keeps running during every fault.
    #[must_use]
    pub fn router_address(&self) -> SocketAddr {
        self.inner.router
    }

    /// A client of the first router.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.inner.client
    }

    /// Connects a new client to the router in `zone`.
    ///
    /// # Errors
    /// The lab has stopped.
    pub async fn client_in(&self, zone: Zone) -> Result<Client, LabError> {
        let router = self.cluster().await?.router_address_in(zone);
        connect(router).await
    }

    /// The recorder of the cluster's messages.
    #[must_use]
    pub fn recorder(&self) -> &Recorder {
        &self.inner.recorder
    }

    /// A scenario's keyspace before and after its split. The ring still shows it after the keyspace was dropped.
    pub(crate) fn shown_split(&self) -> &std::sync::Mutex<Option<[fulcrum_cluster::Keyspace; 2]>> {
        &self.inner.shown_split
    }

    /// The status of all nodes and groups. The call takes 2 s while a node is paused.
    ///
    /// # Errors
    /// The router does not answer.
    pub async fn status(&self) -> Result<ClusterStatus, LabError> {
        Ok(self.client().admin().status(None).await?)
    }

    /// The current cluster map.
    ///
    /// # Errors
    /// The metadata store is stopped.
    pub async fn map(&self) -> Result<Arc<ClusterMap>, LabError> {
        let map = self.inner.store.load_map().await;
        map.map_err(|error| LabError(format!("cannot read the cluster map: {error}")))
    }

    /// Waits until every group serves requests, and all its replicas are in sync.
    ///
    /// # Errors
    /// A group is not healthy after 90 s.
    pub async fn settle(&self) -> Result<ClusterStatus, LabError> {
        let until = Instant::now() + SETTLE_WITHIN;
        loop {
            let status = self.status().await?;
            match status.groups.iter().find(|group| !is_healthy(group)) {
                None => return Ok(status),
                Some(group) if Instant::now() >= until => {
                    return Err(LabError(format!(
                        "g{} of '{}' is not healthy after {} s; the machine may be overloaded: try again",
                        group.id,
                        group.keyspace,
                        SETTLE_WITHIN.as_secs()
                    )));
                }
                Some(_) => sleep(CHECK_EVERY).await,
            }
        }
    }

    /// Moves the primaries of the [`KEYSPACES`] to `zone`. Their latencies then differ only by their modes.
    pub(crate) async fn move_primaries_to(&self, zone: Zone) -> Result<(), LabError> {
        let mut moves = Vec::new();
        for group in self.settle().await?.groups {
            if group.is_leaderless() || KEYSPACES.iter().all(|(name, _)| *name != group.keyspace) {
                continue;
            }
            let node = group.in_sync.iter().copied().map(NodeId).find(|node| Zone::of(*node) == zone);
            let node = node.ok_or_else(|| LabError(format!("g{} has no replica in zone {zone}", group.id)))?;
            if group.primary != Some(node.0) {
                moves.push(self.move_primary(GroupId(group.id), node));
            }
        }
        task::try_join_all(moves).await.map(drop)
    }

    /// Makes `node` the primary of `group` by a planned change, and waits until all groups are healthy.
    ///
    /// # Errors
    /// The node has not become primary after 90 s.
    pub async fn move_primary(&self, group: GroupId, node: NodeId) -> Result<(), LabError> {
        let until = Instant::now() + SETTLE_WITHIN;
        let leads = |status: &GroupStatus| status.id == group.0 && status.primary == Some(node.0);
        while !self.settle().await?.groups.iter().any(leads) {
            let promoted = self.client().admin().promote(group, Some(node)).await;
            if Instant::now() >= until {
                let reason = promoted.map_or_else(|error| error.to_string(), |_| "it lost the role again".to_owned());
                return Err(LabError(format!("cannot make {node} the primary of {group}: {reason}")));
            }
            sleep(CHECK_EVERY).await;
        }
        Ok(())
    }
}

/// The options of a keyspace of the lab. A `leaderless` keyspace has quorums of 1, so that any replica serves alone.
pub(crate) fn spec(mode: Mode, groups: u32) -> KeyspaceSpec {
    let quorum = (!mode.is_ordered()).then_some(1);
    KeyspaceSpec {
        mode: Some(mode.name().to_owned()),
        groups: Some(groups),
        write_quorum: quorum,
        read_quorum: quorum,
        ..KeyspaceSpec::default()
    }
}

/// Rejects an address that other machines can reach. The lab has no option to allow one.
pub(crate) fn require_loopback(address: SocketAddr) -> Result<(), LabError> {
    if address.ip().is_loopback() {
        Ok(())
    } else {
        Err(LabError(format!(
            "other machines can reach {address}; the lab listens only on loopback addresses, such as 127.0.0.1"
        )))
    }
}

pub(crate) async fn connect(router: SocketAddr) -> Result<Client, LabError> {
    Ok(Client::connect(Config::new(router.to_string())).await?)
}

/// Users of the lab cause one fault after the other. The options therefore shorten the two waits that protect a
/// production cluster from flapping. All other timeouts keep their defaults.
fn cluster_options(options: LabOptions) -> LocalClusterOptions {
    let LabOptions { nodes, listen, topology, .. } = options;
    let mut cluster = LocalClusterOptions { nodes, listen, topology: Some(topology), ..LocalClusterOptions::default() };
    cluster.times.failover_pause = Duration::from_secs(1);
    cluster.times.failover_pause_max = cluster.times.failover_pause;
    cluster.slow_replicas.return_after = Duration::from_secs(2);
    cluster
}

/// Whether the group serves requests, and all its replicas are current.
fn is_healthy(group: &GroupStatus) -> bool {
    // The in-sync set of a `raft` or `paxos` group also lists voters that are behind. A replica that can prove a
    // staleness bound follows the current primary. In a leaderless group, it has repaired itself from all its peers.
    group.ready
        && group.replicas.iter().all(|replica| {
            group.in_sync.contains(&replica.node) && replica.epoch == group.epoch && replica.staleness_us.is_some()
        })
}
