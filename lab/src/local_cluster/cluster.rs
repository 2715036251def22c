//! Starts, crashes, restarts and stops the parts of a cluster.
//!
//! The parts are an embedded metadata store, the shard-nodes, and at least one router. They start in this order. The
//! first router lives as long as the cluster. Nodes and added routers can crash.

use crate::local_cluster::node_faults::NodeFaults;
use crate::local_cluster::options::{LocalClusterOptions, loopback};
use crate::local_cluster::topology::{LATENCY_GOAL, Zone};
use crate::local_cluster::zone_network::ZoneNetwork;
use crate::message_recorder::{Party, PartyTap, Recorder};
use fulcrum_api::platform;
use fulcrum_api::task;
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::error::StartError;
use fulcrum_metadata::{ClusterEvent, ClusterStore, EmbeddedMetadata, StoreError};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_os::entropy::random_u64;
use fulcrum_os::private_directory;
use fulcrum_router::{Router, RouterConfig, RunningRouter};
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::tls::TlsConfig;
use fulcrum_shard_node::{Network, RunningShardNode, ShardNode, ShardNodeConfig, check_data_directory, default_memory};
use fulcrum_types::NodeId;
use futures::StreamExt;
use futures::future::{OptionFuture, select_all};
use std::collections::BTreeMap;
use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Interval between checks for expired node leases.
const EXPIRE_EVERY: Duration = Duration::from_millis(500);
/// Time for started nodes to appear in the cluster map.
const REGISTER_WITHIN: Duration = Duration::from_secs(15);

/// A running cluster. Dropping this value crashes the cluster.
pub struct LocalCluster {
    clock: Arc<dyn Clock>,
    /// The embedded store itself, which can simulate an outage. `store` is the typed view of it.
    metadata: EmbeddedMetadata,
    store: ClusterStore,
    nodes: BTreeMap<NodeId, NodeSlot>,
    network: Network,
    /// Present only if the cluster has a topology.
    zone_network: Option<ZoneNetwork>,
    /// The first router.
    router: RunningRouter,
    /// All other routers, by listen address.
    added_routers: BTreeMap<SocketAddr, RunningRouter>,
    /// The addresses of the routers in the zones b and c.
    zone_routers: BTreeMap<Zone, SocketAddr>,
    /// With `audit` and `tls`, the settings for routers that are added later.
    auth: AuthConfig,
    audit: AuditConfig,
    tls: TlsConfig,
    recorder: Option<Recorder>,
    data_dir: PathBuf,
    /// Deletes the temporary data directory when the cluster is dropped.
    _temporary: Option<TempDir>,
}

/// A node and its configuration. The configuration is kept while the node is down.
struct NodeSlot {
    config: ShardNodeConfig,
    faults: Arc<NodeFaults>,
    /// `None` while the node is down.
    running: Option<RunningShardNode>,
}

impl NodeSlot {
    /// Starts the node on its data directory. With a topology, the node's id determines its zone.
    async fn start(&mut self, network: &Network, zone_network: Option<&ZoneNetwork>) -> Result<(), StartError> {
        let zone = Zone::of(NodeId(self.config.node));
        if let Some(zone_network) = zone_network {
            self.config.zone = Some(zone.to_string());
            let survives_zone_loss = false;
            self.config.detour = Some(zone_network.detour(zone, survives_zone_loss));
        }

        // The node reaches the metadata store and the clock through its faults.
        let metadata = self.faults.clone();
        let clock = self.faults.clone();
        let running = ShardNode::start_in(self.faults.network(network), self.config.clone(), metadata, clock).await?;
        if let Some(zone_network) = zone_network {
            zone_network.register(running.local_addr(), zone);
        }
        self.running = Some(running);
        Ok(())
    }
}

impl LocalCluster {
    /// Starts all parts. Returns once the router serves and knows every node.
    /// The current Tokio runtime must live as long as the cluster.
    ///
    /// # Errors
    /// A port or directory cannot be used, or an option is invalid. The error says what to do.
    pub async fn start(options: LocalClusterOptions) -> Result<Self, StartError> {
        Self::start_with_clock(options, Arc::new(SystemClock)).await
    }

    /// Like [`Self::start`], but all parts use `clock` instead of the system clock.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub async fn start_with_clock(options: LocalClusterOptions, clock: Arc<dyn Clock>) -> Result<Self, StartError> {
        if options.nodes == 0 {
            return Err(StartError::Config("a cluster needs at least 1 node".to_owned()));
        }
        if options.topology.is_some() && options.tls.is_on() {
            return Err(StartError::Config("encrypted connections cannot be delayed: omit the topology".to_owned()));
        }

        // With a topology, all parts connect through the network that delays traffic between zones.
        let zone_network = OptionFuture::from(options.topology.map(ZoneNetwork::start)).await.transpose()?;

        // Open the metadata store. A data directory of an earlier run already contains a cluster.
        let (data_dir, temporary) = data_dir(options.data_dir.as_deref())?;
        let metadata = open_metadata(options.data_dir.as_deref(), Arc::clone(&clock)).await?;
        let metadata = metadata.with_random_ids(options.random_ids);
        metadata.spawn_expiry(EXPIRE_EVERY);
        let cluster_id = metadata.cluster_id().clone();
        let shared = (options.metadata_link)(metadata.clone());
        let store = ClusterStore::open(shared, cluster_id.clone()).await;
        let store = store.map_err(metadata_error)?;
        check_nodes(&store, &data_dir, options.nodes).await?;

        // Start the nodes. Each one registers its address in the cluster map.
        let network = Network::default();
        let mut nodes = BTreeMap::new();
        for number in 1..=options.nodes {
            let config = ShardNodeConfig {
                cluster_id: cluster_id.to_string(),
                is_temporary: temporary.is_some(),
                ..node_config(&options, &data_dir, number)?
            };
            let tap = node_tap(options.recorder.as_ref(), NodeId(number));
            let faults = Arc::new(NodeFaults::new(store.untyped(), Arc::clone(&clock), tap));
            let mut slot = NodeSlot { config, faults, running: None };
            slot.start(&network, zone_network.as_ref()).await?;
            nodes.insert(NodeId(number), slot);
        }

        // Start the first router, in zone a.
        let router = RouterConfig {
            listen: options.listen,
            metrics_listen: options.metrics.address(0)?,
            insecure_listen: options.insecure_listen,
            auth: options.auth.clone(),
            audit: options.audit.clone(),
            tls: options.tls.clone(),
            ..router_in(Zone::A, zone_network.as_ref())
        };
        let router = Router::start(router, store.clone(), Arc::clone(&clock)).await?;
        tap_router(options.recorder.as_ref(), &router);

        let mut cluster = Self {
            clock,
            metadata,
            store,
            nodes,
            network,
            zone_network,
            router,
            added_routers: BTreeMap::new(),
            zone_routers: BTreeMap::new(),
            auth: options.auth,
            audit: options.audit,
            tls: options.tls,
            recorder: options.recorder,
            data_dir,
            _temporary: temporary,
        };

        // Keyspaces can be placed only on nodes that the cluster map knows.
        let all: Vec<NodeId> = cluster.nodes.keys().copied().collect();
        cluster.wait_until_known(&all).await?;

        // With a topology, the other zones get their own routers.
        if cluster.zone_network.is_some() {
            for zone in [Zone::B, Zone::C] {
                let address = cluster.add_router_in(zone).await?;
                cluster.zone_routers.insert(zone, address);
            }
        }
        Ok(cluster)
    }

    /// The first router.
    #[must_use]
    pub fn router(&self) -> &RunningRouter {
        &self.router
    }

    /// The listen address of the first router.
    #[must_use]
    pub fn router_address(&self) -> SocketAddr {
        self.router.address()
    }

    /// The address of the router in `zone`. Without a topology, it is always the first router.
    #[must_use]
    pub fn router_address_in(&self, zone: Zone) -> SocketAddr {
        self.zone_routers.get(&zone).copied().unwrap_or(self.router.address())
    }

    /// The address of the first router's metrics, if they are served.
    #[must_use]
    pub fn router_metrics_address(&self) -> Option<SocketAddr> {
        self.router.metrics_address()
    }

    /// The address of a node's services. `None` while the node is down.
    #[must_use]
    pub fn node_address(&self, node: NodeId) -> Option<SocketAddr> {
        Some(self.running(node)?.local_addr())
    }

    /// The address of a node's metrics, if they are served and the node is up.
    #[must_use]
    pub fn node_metrics_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.running(node)?.metrics_addr()
    }

    /// All nodes, up or down.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// The cluster's metadata store.
    #[must_use]
    pub fn store(&self) -> &ClusterStore {
        &self.store
    }

    /// The data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    fn running(&self, node: NodeId) -> Option<&RunningShardNode> {
        self.nodes.get(&node)?.running.as_ref()
    }

    /// Starts another router with its own coordinator, on any free port and without metrics. Returns its address.
    ///
    /// # Errors
    /// See [`LocalCluster::start`].
    pub async fn add_router(&mut self) -> Result<SocketAddr, StartError> {
        self.add_router_in(Zone::A).await
    }

    async fn add_router_in(&mut self, zone: Zone) -> Result<SocketAddr, StartError> {
        let config = RouterConfig {
            listen: loopback(),
            metrics_listen: None,
            auth: self.auth.clone(),
            audit: self.audit.clone(),
            tls: self.tls.clone(),
            ..router_in(zone, self.zone_network.as_ref())
        };
        let router = Router::start(config, self.store.clone(), Arc::clone(&self.clock)).await?;
        tap_router(self.recorder.as_ref(), &router);
        let address = router.address();
        self.added_routers.insert(address, router);
        Ok(address)
    }

    /// The added router with this address, unless it has crashed.
    #[must_use]
    pub fn added_router(&self, router: SocketAddr) -> Option<&RunningRouter> {
        self.added_routers.get(&router)
    }

    /// Crashes an added router and its coordinator without a shutdown, like a kill. Returns false if there is no such
    /// router.
    pub async fn crash_router(&mut self, router: SocketAddr) -> bool {
        let Some(running) = self.added_routers.remove(&router) else {
            return false;
        };
        if let Some(recorder) = &self.recorder {
            recorder.record_crash(Party::router(router));
        }
        running.crash().await;
        true
    }

    /// The network between the nodes. It can drop and delay messages, and pause nodes.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// The network between the zones, if the cluster has a topology. Its delays add to those of [`Self::network`].
    #[must_use]
    pub fn zone_network(&self) -> Option<&ZoneNetwork> {
        self.zone_network.as_ref()
    }

    /// The wall clock of a node and its connection to the metadata store. Their faults survive a restart of the node.
    #[must_use]
    pub fn node_faults(&self, node: NodeId) -> Option<Arc<NodeFaults>> {
        Some(self.nodes.get(&node)?.faults.clone())
    }

    /// The embedded metadata store, which can simulate an outage.
    #[must_use]
    pub fn metadata(&self) -> &EmbeddedMetadata {
        &self.metadata
    }

    /// Drops all messages from this node to other nodes until [`LocalCluster::heal_network`].
    /// Clients and the metadata store still reach the node.
    pub fn silence_node(&self, node: NodeId) {
        for other in self.nodes.keys().filter(|other| **other != node) {
            self.network.partition_one_way(node, *other);
        }
    }

    /// Lets all nodes reach each other again.
    pub fn heal_network(&self) {
        self.network.heal();
    }

    /// Simulates an outage of the metadata store until [`LocalCluster::resume_metadata`]. All calls to it fail, and no
    /// lease expires. Nodes and routers keep running.
    pub fn stop_metadata(&self) {
        self.metadata.stop();
    }

    /// Resumes the metadata store with all its data.
    pub fn resume_metadata(&self) {
        self.metadata.resume();
    }

    /// Crashes a node without a shutdown, like a kill. Unsynced data is lost. Returns false if the node was down.
    pub async fn crash_node(&mut self, node: NodeId) -> bool {
        let Some(running) = self.nodes.get_mut(&node).and_then(|slot| slot.running.take()) else {
            return false;
        };
        running.crash().await;
        true
    }

    /// Shuts a node down cleanly, if it is up. It hands its roles over first.
    ///
    /// # Errors
    /// The failure that prevented a clean shutdown.
    pub async fn stop_node(&mut self, node: NodeId) -> anyhow::Result<()> {
        match self.nodes.get_mut(&node).and_then(|slot| slot.running.take()) {
            Some(running) => running.shutdown().await,
            None => Ok(()),
        }
    }

    /// Starts one more node, with the settings of the last one and without a metrics endpoint. Returns once the cluster
    /// map has its address.
    ///
    /// # Errors
    /// See [`LocalCluster::start`].
    pub async fn add_node(&mut self, zone: Option<&str>) -> Result<NodeId, StartError> {
        let Some((last, slot)) = self.nodes.last_key_value() else {
            return Err(StartError::Config("the cluster has no node".to_owned()));
        };
        let node = NodeId(last.0 + 1);
        let config = ShardNodeConfig {
            node: node.0,
            metrics_listen: None,
            data_dir: node_dir(&self.data_dir, node.0),
            zone: zone.map(str::to_owned),
            ..slot.config.clone()
        };

        let tap = node_tap(self.recorder.as_ref(), node);
        let faults = Arc::new(NodeFaults::new(self.store.untyped(), Arc::clone(&self.clock), tap));
        self.nodes.insert(node, NodeSlot { config, faults, running: None });
        self.restart_node(node).await?;
        Ok(node)
    }

    /// Restarts a node on its own data. Returns once the cluster map has its new address.
    ///
    /// # Errors
    /// See [`LocalCluster::start`].
    pub async fn restart_node(&mut self, node: NodeId) -> Result<(), StartError> {
        let Some(slot) = self.nodes.get_mut(&node) else {
            return Err(StartError::Config(format!("the cluster has no node {node}")));
        };
        if slot.running.is_some() {
            return Ok(());
        }
        slot.start(&self.network, self.zone_network.as_ref()).await?;
        self.wait_until_known(&[node]).await
    }

    /// Waits until any node stops unexpectedly. Returns the node and the reason.
    pub async fn node_ended(&self) -> (NodeId, String) {
        let ends = self.nodes.iter().filter_map(|(node, slot)| {
            let running = slot.running.as_ref()?;
            Some(Box::pin(async move {
                let failure = running.ended().await.err();
                (*node, failure.map_or("the node was stopped".to_owned(), |error| error.to_string()))
            }))
        });
        let ends: Vec<_> = ends.collect();
        if ends.is_empty() {
            return std::future::pending().await;
        }
        select_all(ends).await.0
    }

    /// Marks a node that ended by itself as down, so that it can be restarted.
    pub fn forget_node(&mut self, node: NodeId) {
        if let Some(slot) = self.nodes.get_mut(&node) {
            slot.running = None;
        }
    }

    /// Shuts the cluster down: first the routers, then all nodes at once. Returns the nodes that did not end cleanly.
    pub async fn stop(self) -> Vec<(NodeId, String)> {
        let Self { nodes, router, added_routers, .. } = self;
        let routers = std::iter::once(router).chain(added_routers.into_values());
        task::join_all(routers.map(RunningRouter::shutdown)).await;

        let stops = nodes.into_iter().filter_map(|(node, slot)| {
            let running = slot.running?;
            Some(async move { Some((node, running.shutdown_with_all().await.err()?.to_string())) })
        });
        task::join_all(stops).await.into_iter().flatten().collect()
    }

    /// Ends all processes at once, and then deletes a temporary data directory.
    ///
    /// A drop would block this thread while a router waits for its clients, which may run on this thread too.
    pub async fn crash(self) {
        let Self { nodes, router, added_routers, .. } = self;
        let routers = std::iter::once(router).chain(added_routers.into_values());
        task::join_all(routers.map(RunningRouter::crash)).await;
        task::join_all(nodes.into_values().filter_map(|slot| slot.running).map(RunningShardNode::crash)).await;
    }

    /// Waits until the cluster map has the current addresses of these nodes.
    async fn wait_until_known(&self, nodes: &[NodeId]) -> Result<(), StartError> {
        let waited = tokio::time::timeout(REGISTER_WITHIN, async {
            let mut events = self.store.watch();
            while let Some(event) = events.next().await {
                let ClusterEvent::Map(map) = event else { continue };
                let is_known = |node: &NodeId| {
                    let address = self.node_address(*node).map(|address| address.to_string());
                    address.is_some() && map.address(*node) == address.as_deref()
                };
                if nodes.iter().all(is_known) {
                    return;
                }
            }
        });

        waited.await.map_err(|_| {
            let within = REGISTER_WITHIN.as_secs();
            StartError::Config(format!(
                "not all nodes registered within {within} s; the machine may be overloaded: try again"
            ))
        })
    }
}

/// The settings of a node that follow from the options.
fn node_config(options: &LocalClusterOptions, data_dir: &Path, number: u64) -> Result<ShardNodeConfig, StartError> {
    Ok(ShardNodeConfig {
        node: number,
        listen: loopback(),
        metrics_listen: options.metrics.address(number)?,
        insecure_listen: options.insecure_listen,
        data_dir: node_dir(data_dir, number),
        zone: (options.zones > 0).then(|| format!("z{}", (number - 1) % options.zones + 1)),
        memory: options.memory.or_else(|| Some(default_memory(options.nodes))),
        times: options.times.clone(),
        slow_replicas: options.slow_replicas.clone(),
        auth: options.auth.clone(),
        tls: options.tls.clone(),
        ..ShardNodeConfig::default()
    })
}

fn node_dir(data_dir: &Path, number: u64) -> PathBuf {
    data_dir.join(format!("node-{number}"))
}

/// The default configuration of a router in `zone`. Without a topology, a router has no zone.
fn router_in(zone: Zone, zone_network: Option<&ZoneNetwork>) -> RouterConfig {
    let Some(zone_network) = zone_network else { return RouterConfig::default() };
    RouterConfig {
        zone: Some(zone.to_string()),
        detour: Some(zone_network.detour(zone, zone == Zone::A)),
        // Each further thread would open its own connections across the delays, which distorts the first latencies.
        threads: Some(1),
        latency_goal: LATENCY_GOAL,
        ..RouterConfig::default()
    }
}

/// Returns the tap through which the recorder sees a node's messages, if the cluster has a recorder.
fn node_tap(recorder: Option<&Recorder>, node: NodeId) -> Option<Arc<PartyTap>> {
    Some(recorder?.tap(Party::Node(node)))
}

/// Lets the recorder see a router's requests, if the cluster has a recorder.
fn tap_router(recorder: Option<&Recorder>, router: &RunningRouter) {
    if let Some(recorder) = recorder {
        router.set_tap(recorder.tap(Party::router(router.address())));
    }
}

/// Creates the wanted data directory, or a temporary one. Dropping the returned `TempDir` deletes the temporary one.
fn data_dir(wanted: Option<&Path>) -> Result<(PathBuf, Option<TempDir>), StartError> {
    match wanted {
        Some(path) => {
            private_directory::create(path).map_err(|error| StartError::file("create", path, error))?;
            Ok((path.to_owned(), None))
        }
        None => {
            let private = Permissions::from_mode(private_directory::MODE);
            let temporary = tempfile::Builder::new().prefix("fulcrum-").permissions(private).tempdir();
            let temporary =
                temporary.map_err(|error| StartError::file("create a directory in", &std::env::temp_dir(), error))?;
            Ok((temporary.path().to_owned(), Some(temporary)))
        }
    }
}

/// Opens the embedded store on a thread that may block on the disk. That of a temporary cluster needs no file.
async fn open_metadata(data_dir: Option<&Path>, clock: Arc<dyn Clock>) -> Result<EmbeddedMetadata, StartError> {
    let Some(data_dir) = data_dir else {
        return Ok(EmbeddedMetadata::in_memory(ClusterId::of_number(random_u64()), clock));
    };

    let folder = data_dir.to_owned();
    let open = move || {
        // The store and the first nodes would write to the folder before a later node refuses its directory.
        let nodes = (1..).map(|number| node_dir(&folder, number)).take_while(|directory| directory.exists());
        for directory in nodes {
            check_data_directory(&directory)?;
        }
        EmbeddedMetadata::open(&folder.join("metadata"), None, clock)
    };
    let opened = platform::run_blocking(open).await;
    opened.map_err(|error| StartError::Config(format!("cannot open {}: {error}", data_dir.display())))?
}

fn metadata_error(error: StoreError) -> StartError {
    StartError::Config(error.to_string())
}

/// Rejects a start with fewer nodes than the cluster has, because its groups would wait for the missing ones.
async fn check_nodes(store: &ClusterStore, data_dir: &Path, nodes: u64) -> Result<(), StartError> {
    let map = store.load_map().await.map_err(metadata_error)?;
    let known = map.nodes().keys().map(|node| node.0).max().unwrap_or(0);
    if known > nodes {
        return Err(StartError::Config(format!(
            "{} contains a cluster of {known} nodes, not {nodes}: start it with at least {known} nodes",
            data_dir.display()
        )));
    }
    Ok(())
}
