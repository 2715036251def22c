//! Starts a node: opens its data directory and its port, and connects its tasks to each other.
//!
//! [`start`] reserves the port first, so that a wrong address fails before the recovery of the data. It listens only
//! after the data is open. All components reach the event loop through one [`Inbox`].

use super::{NodeTasks, run_until_stopped};
use crate::config::ShardNodeConfig;
use crate::config::memory::MemoryShares;
use crate::metadata::version_file::VersionFile;
use crate::metadata::{Membership, MetadataConnection, PlacementContext, Subscribers};
use crate::runtime::disk_watch::{DiskWatch, notifier, watched_store};
use crate::runtime::effects::{Effects, GroupCaller};
use crate::runtime::event_loop::EventLoop;
use crate::runtime::failpoints::Failpoints;
use crate::runtime::inbox::{Bounds, Inbox};
use crate::runtime::ticks;
use crate::service::listen::serve;
use crate::service::{Measurements, RequestBudgets, ServiceContext};
use crate::stop_signals::StopSignals;
use crate::telemetry::crashes::Crashes;
use crate::telemetry::metrics::{NodeMetrics, PlacementMetrics};
use crate::transport::{LocalPeer, Network, PeerIncarnations, PeerService, Transport};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_api::task;
use fulcrum_cluster::{ClusterMap, NodeInfo};
use fulcrum_metadata::{ClusterStore, GuardedMetadata, Metadata, StartError};
use fulcrum_node::event::Event;
use fulcrum_node::{Boot, Node, NodeSettings};
use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_routing::{Backends, GroupClient, Relay, RoutingTable, StreamedGroupClient};
use fulcrum_server::auth::Guard;
use fulcrum_server::listener::{ConnectionLimits, GrpcPort};
use fulcrum_server::metrics::{Metrics, register_metadata};
use fulcrum_server::metrics_server::{MetricsServer, Readiness};
use fulcrum_server::tls::{Dialer, Port, Tls};
use fulcrum_storage::disks::{self, Callbacks};
use fulcrum_storage::{DataDirectoryOwner, DiskOptions, StorageError, check_format, salvage, set_aside_folder};
use fulcrum_types::BootId;
use prometheus::Registry;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Bytes that may wait to be sent to one peer, unless the node has little memory.
const QUEUED_BYTES_PER_PEER: usize = 32 * 1024 * 1024;

/// What distinguishes a process from a clone of it. A node knows this once it has opened its port and its data.
#[derive(Clone, Debug)]
pub struct StartFacts {
    /// The address of its port.
    pub listen: SocketAddr,
    /// The address at which other processes call it.
    pub advertised: String,
    /// The version of its disk. `None` if that record is unreadable.
    pub disk_version: Option<u64>,
}

/// Addresses and metrics of a started node.
pub(crate) struct NodeEndpoints {
    pub(crate) facts: StartFacts,
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) registry: Registry,
}

/// Starts a node. Also returns the future that runs the node until it stops, and that returns its failure, if any.
pub(crate) async fn start(
    config: ShardNodeConfig,
    metadata: Arc<dyn Metadata>,
    clock: Arc<dyn Clock>,
    network: Network,
    signals: StopSignals,
) -> Result<(NodeEndpoints, impl Future<Output = anyhow::Result<()>>), StartError> {
    let cluster_id = config.cluster()?;
    let listen = config.listen;
    let bind_error = |error| StartError::bind("the shard-node", listen, error);
    let port = ReservedPort::at(config.listen).map_err(bind_error)?;
    let address = port.address().map_err(bind_error)?;

    let (failpoints, watcher) = Failpoints::start(config.failpoints.as_deref()).unzip();
    let (map_sender, map) = watch::channel(Arc::new(ClusterMap::new(cluster_id.clone())));
    let store = ClusterStore::new(metadata.clone(), cluster_id);
    let parts = SharedParts::new(config, &store, map, clock, network, failpoints)?;

    // An old release must not open data of a newer cluster version.
    let version_file = VersionFile::open(&parts.config.data_dir)?;
    let disk = DiskWatch::new(parts.clock.clone(), &parts.config.data_dir, parts.config.times.sync_overdue);
    let (node, disk_version, crashes) =
        parts.open_node(&disk).map_err(|error| start_error(&parts.config.data_dir, error))?;
    let advertised = parts.config.advertise.clone().unwrap_or_else(|| address.to_string());
    let facts = StartFacts { listen: address, advertised: advertised.clone(), disk_version };

    // The metrics port reports the node as not ready until the event loop says otherwise.
    let (ready_sender, ready) = watch::channel(Err("the node is starting".to_owned()));
    let ready = readiness(ready, signals.shutdown.clone());
    let registry = parts.metrics.served().registry().clone();
    let metrics_server =
        MetricsServer::start_if(parts.config.metrics_listen, parts.tls.as_ref(), registry.clone(), ready).await?;
    let endpoints = NodeEndpoints { facts, metrics: metrics_server.as_ref().map(MetricsServer::address), registry };

    // Outgoing connections: to the metadata store, to other groups and to peers.
    let guarded = metadata.guarded();
    let subscribers = Subscribers {
        node: parts.local.node,
        map: map_sender,
        table: parts.table.clone(),
        guard: parts.guard.clone(),
        version_file,
        signals: signals.clone(),
    };
    let connection = Arc::new(parts.connect_metadata(metadata, advertised, subscribers));
    let effects = parts.effects(connection.clone(), parts.group_client());

    // Incoming connections.
    let closing = CancellationToken::new();
    let port = parts.grpc_port(port).map_err(bind_error)?;
    let relay = Relay::new(parts.table.clone(), parts.backends());
    let context = parts.service_context(guarded, disk.clone(), crashes);
    let serving = serve(port, parts.guard.clone(), context, parts.peer_service(), relay, closing.clone());
    let server = AbortOnDropHandle::new(task::spawn(serving));

    // The event loop, and the tasks that live as long as it does.
    let SharedParts { config, local, clock, network, metrics, guard, inbox, map, .. } = parts;
    let event_loop = EventLoop::new(node, effects, inbox.clone(), clock, disk, metrics, ready_sender);
    let background = [task::spawn(guard.end_expired()), task::spawn(ticks::run(inbox.clone(), map))];
    let tasks = NodeTasks {
        inbox,
        metadata: connection,
        closing,
        server,
        _tasks: background.map(AbortOnDropHandle::new),
        _metrics: metrics_server,
        _failpoints: watcher,
    };

    let LocalPeer { node, boot, .. } = local;
    tracing::info!(%node, %address, %boot, data_dir = %config.data_dir.display(), "shard-node started");
    let running = async move {
        tokio::select! {
            () = signals.crash.cancelled() => Ok(()),
            end = run_until_stopped(tasks, event_loop, &signals, &network, node, config.times.hand_over) => end,
        }
    };
    Ok((endpoints, running))
}

/// What several components of a node share. Each method builds one component from it.
struct SharedParts {
    config: ShardNodeConfig,
    memory: MemoryShares,
    local: LocalPeer,
    clock: Arc<dyn Clock>,
    metrics: Arc<NodeMetrics>,
    inbox: Arc<Inbox>,

    // Injected faults.
    network: Network,
    failpoints: Option<Arc<Failpoints>>,

    // Authentication and encryption.
    guard: Arc<Guard>,
    tls: Option<Arc<Tls>>,
    dialer: Dialer,

    // What the node knows about the cluster.
    map: watch::Receiver<Arc<ClusterMap>>,
    table: Arc<RoutingTable>,
}

impl SharedParts {
    fn new(
        config: ShardNodeConfig,
        store: &ClusterStore,
        map: watch::Receiver<Arc<ClusterMap>>,
        mut clock: Arc<dyn Clock>,
        network: Network,
        failpoints: Option<Arc<Failpoints>>,
    ) -> Result<Self, StartError> {
        let metrics = Arc::new(NodeMetrics::new(&Metrics::new()));
        metrics.info.with_label_values(&[config.node().to_string()]).set(1);

        let guard = Guard::open(&config.auth, clock.clone(), metrics.served())?;
        guard.warn_if_open(config.listen);
        let tls = Tls::open(&config.tls, metrics.served())?;

        // Authentication already has the real clock, so an injected clock jump expires no tokens.
        if let Some(failpoints) = &failpoints {
            clock = failpoints.wrap_clock(clock);
        }
        metrics.export_clock(clock.clone());

        let table = Arc::new(RoutingTable::new(map.borrow().clone()));
        Ok(Self {
            memory: config.memory_shares(),
            local: LocalPeer {
                cluster: store.cluster_id().clone(),
                node: config.node(),
                boot: BootId(random_u64()),
                credentials: store.credentials(guard.to_show()),
            },
            dialer: Dialer::of(tls.as_ref()).through(config.detour.clone()),
            inbox: Arc::new(Inbox::new(Bounds::new(config.limits.queued_requests))),
            config,
            clock,
            network,
            failpoints,
            metrics,
            guard,
            tls,
            map,
            table,
        })
    }

    /// Opens the data directory, and the node on it. Also returns the disk version, if it is readable, and
    /// the recent crashes.
    fn open_node(&self, disk: &Arc<DiskWatch>) -> Result<(Node, Option<u64>, Crashes), StorageError> {
        let Self { config, memory, local, .. } = self;

        // The storage threads report to the event loop through its inbox.
        let inbox = self.inbox.clone();
        let mut notifier = notifier(disk.clone(), move |done| inbox.event(Event::BatchDone(done)));
        if let Some(failpoints) = &self.failpoints {
            notifier = failpoints.wrap_notifier(notifier);
        }
        let inbox = self.inbox.clone();
        let watch = disk.clone();
        let callbacks = Callbacks {
            notifier,
            wake: Arc::new(move || inbox.nudge()),
            on_throttle: Arc::new(move || watch.write_is_throttled()),
        };

        let owner = DataDirectoryOwner { cluster: local.cluster.to_string(), node: local.node };
        let options = DiskOptions { is_temporary: config.is_temporary, ..memory.engine };
        let open = || disks::current().open(&config.data_dir, &owner, options, callbacks.clone());
        let (backend, clean) = match open() {
            Err(StorageError::CorruptStore { file, reason, .. }) => {
                salvage(&config.data_dir, &owner)?;
                tracing::error!(
                    set_aside = %set_aside_folder(&config.data_dir).display(),
                    "{file} is damaged ({reason}); the replicas of this node do not vote or lead until they have \
                     caught up from intact peers; see docs/runbooks/data-damaged.md"
                );
                open()?
            }
            opened => opened?,
        };
        let crashes = Crashes::at_start(&config.data_dir, clean, self.clock.now().wall_ms);
        let store = watched_store(backend, disk.clone());

        let mut settings = NodeSettings {
            cache_bytes: memory.hot_records,
            log_bytes: memory.logs,
            log_bytes_max: 2 * memory.logs,
            staged_bytes_max: memory.staged,
            failover_pause: config.times.failover_pause,
            failover_pause_max: config.times.failover_pause_max,
            slow_replicas: config.slow_replicas.limits(),
            ..NodeSettings::new(local.node)
        };
        if let Some(failpoints) = &self.failpoints {
            failpoints.hasten_scrubs(&mut settings);
        }
        let disk_version = fulcrum_storage::disk_version(&store).ok();
        let node = Node::open(settings, store, Boot { id: local.boot, clean }, random_u64, self.clock.now())?;
        Ok((node, disk_version, crashes))
    }

    fn connect_metadata(
        &self,
        metadata: Arc<dyn Metadata>,
        address: String,
        subscribers: Subscribers,
    ) -> MetadataConnection {
        register_metadata(metadata.clone(), self.metrics.served());
        self.table.register_release(self.metrics.served());

        let info = NodeInfo { address, zone: self.config.zone.clone(), machine: self.config.machine.clone() };
        let membership = Membership { node: self.local.node, info, lease: self.config.times.node_lease };
        let placement = PlacementContext {
            clock: self.clock.clone(),
            dialer: self.dialer.clone(),
            backends: self.backends(),
            metrics: PlacementMetrics::new(self.metrics.served()).with_zero_counts(),
        };

        MetadataConnection::start(
            metadata,
            self.local.cluster.clone(),
            membership,
            self.inbox.clone(),
            subscribers,
            self.metrics.clone(),
            placement,
        )
    }

    /// Returns a new set of connections to the other nodes.
    fn backends(&self) -> Backends {
        Backends::new(self.dialer.clone(), self.local.credentials.clone())
    }

    fn group_client(&self) -> Arc<dyn GroupClient> {
        let backends = self.backends();
        if let Some(tap) = self.network.tap() {
            backends.set_tap(tap);
        }
        Arc::new(StreamedGroupClient::with_relays(self.table.clone(), backends))
    }

    fn effects(&self, metadata: Arc<MetadataConnection>, groups: Arc<dyn GroupClient>) -> Effects {
        let transport = Transport::new(
            self.local.clone(),
            self.network.clone(),
            self.map.clone(),
            self.dialer.clone(),
            self.inbox.clone(),
            QUEUED_BYTES_PER_PEER.min(self.memory.staged),
        );
        Effects::new(transport, metadata, self.metrics.clone(), GroupCaller { groups, inbox: self.inbox.clone() })
    }

    fn grpc_port(&self, port: ReservedPort) -> std::io::Result<GrpcPort> {
        Ok(GrpcPort {
            listener: port.listen()?,
            acceptor: self.tls.as_ref().map(|tls| tls.acceptor(Port::Services)),
            config: self.config.connections.clone(),
            limits: ConnectionLimits::of(&self.config.connections, self.memory.direct_calls, self.metrics.served()),
            window_bytes: self.memory.window_bytes,
            retirement: None,
        })
    }

    fn service_context(
        &self,
        metadata: Option<GuardedMetadata>,
        disk: Arc<DiskWatch>,
        crashes: Crashes,
    ) -> ServiceContext {
        ServiceContext {
            inbox: self.inbox.clone(),
            map: self.map.clone(),
            metadata,
            clock: self.clock.clone(),
            default_deadline: self.config.times.default_deadline,
            budgets: RequestBudgets::new(self.memory.large_requests),
            measurements: Arc::new(Measurements::new(disk, self.table.clone(), self.backends())),
            routers: Arc::default(),
            crashes: Arc::new(crashes),
            tls: self.tls.clone(),
        }
    }

    fn peer_service(&self) -> PeerService {
        PeerService {
            local: self.local.clone(),
            network: self.network.clone(),
            inbox: self.inbox.clone(),
            incarnations: PeerIncarnations::default(),
            map: self.map.clone(),
            metrics: self.metrics.clone(),
            log_limiters: Default::default(),
        }
    }
}

/// Checks the format of a data directory as a start does, and writes nothing. Blocks while it reads.
///
/// # Errors
/// This release cannot read the directory. The error names the way out.
pub fn check_data_directory(path: &Path) -> Result<(), StartError> {
    check_format(path).map_err(|error| start_error(path, error))
}

/// Converts a storage error to the start error that all services share.
fn start_error(path: &Path, error: StorageError) -> StartError {
    let path = path.to_owned();
    match error {
        StorageError::Locked { .. } => StartError::DirectoryLocked { path },
        StorageError::NewerFormat { found, supported, .. } => {
            let narrow = |format: u64| u32::try_from(format).unwrap_or(u32::MAX);
            StartError::NewerFormat { path, found: narrow(found), supported: narrow(supported) }
        }
        StorageError::OtherCluster { found, expected, .. } => StartError::OtherCluster { path, found, expected },
        StorageError::Full { .. } => StartError::DiskFull { path },
        StorageError::Io { reason, .. } => StartError::Directory { path, reason },
        StorageError::CorruptStore { .. } => StartError::CorruptStore { reason: error.to_string() },
        StorageError::OlderFormat { .. } | StorageError::UndecodableStore { .. } => {
            StartError::OtherFormat { reason: error.to_string() }
        }
        other => StartError::Config(other.to_string()),
    }
}

/// Returns the node's readiness check. The check reports a stopping node as not ready immediately, without waiting for
/// the next status refresh.
fn readiness(ready: watch::Receiver<Result<(), String>>, stopping: CancellationToken) -> Readiness {
    Arc::new(move || {
        if stopping.is_cancelled() {
            anyhow::bail!("the node is stopping");
        }
        ready.borrow().clone().map_err(anyhow::Error::msg)
    })
}
