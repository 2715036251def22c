//! Runs a node on its own thread, from start to shutdown, crash or storage failure.

pub(crate) mod disk_watch;
pub(crate) mod effects;
pub(crate) mod event_loop;
pub(crate) mod failpoints;
pub(crate) mod inbox;
pub(crate) mod inquiry;

use crate::config::ShardNodeConfig;
use crate::metadata::slot_moves::{MoveRunner, ScaleReports};
use crate::metadata::version_file::VersionFile;
use crate::metadata::{Cluster, Followers, Membership, Placing};
use crate::runtime::disk_watch::{DiskWatch, Watched, notifier};
use crate::runtime::effects::{Effects, GroupCaller};
use crate::runtime::event_loop::{End, EventLoop};
use crate::runtime::failpoints::{FailpointWatcher, Failpoints};
use crate::runtime::inbox::{Inbox, Notice};
use crate::runtime::inquiry::Inquiry;
use crate::service::listen::{failure, serve};
use crate::service::{RequestBudgets, ServiceContext};
use crate::telemetry::metrics::{MoveMetrics, NodeMetrics, PlacementMetrics};
use crate::transport::{LocalPeer, Network, PeerIncarnations, PeerService, Transport};
use fulcrum_api::sockets::ReservedPort;
use fulcrum_cluster::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_metadata::{Metadata, StartError};
use fulcrum_node::event::Event;
use fulcrum_node::{Boot, GroupStatus, Node, NodeSettings};
use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_replication::Replica;
use fulcrum_replication::ordered::OrderedReplica;
use fulcrum_server::auth::Guard;
use fulcrum_server::listener::{ConnectionLimits, GrpcPort};
use fulcrum_server::metrics::{Metrics, register_metadata, register_release};
use fulcrum_server::metrics_server::{MetricsServer, Readiness};
use fulcrum_server::routing::{Backends, GroupClient, RoutingTable, StreamedGroupClient};
use fulcrum_server::tls::{Dialer, Port, Tls};
use fulcrum_storage::{DataDirectoryOwner, DiskBackend, DiskOptions, StorageError, Store};
use fulcrum_types::{BootId, Mode, NodeId, Role};
use prometheus::Registry;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const LEAVE_WITHIN: Duration = Duration::from_secs(1);
/// Timeout for leaving the in-sync sets. Each group needs an acknowledgement and one compare-and-swap.
const LEAVE_SETS_WITHIN: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
const DRAIN_CHECK_EVERY: Duration = Duration::from_millis(20);

/// Shutdown and crash signals for the node's thread.
#[derive(Clone, Default)]
pub(crate) struct Orders {
    pub(crate) shutdown: CancellationToken,
    pub(crate) crash: CancellationToken,
    /// Set before `shutdown` if all nodes stop, so that none of them can take over a role.
    pub(crate) keep_roles: CancellationToken,
    failure: Arc<OnceLock<String>>,
}

impl Orders {
    /// Shuts the node down cleanly, and makes it end with this error.
    pub(crate) fn fail(&self, reason: String) {
        // An error of the shutdown itself would otherwise hide the reason.
        tracing::error!(%reason, "the node is stopping because of a failure");
        self.failure.get_or_init(|| reason);
        self.shutdown.cancel();
    }
}

/// Addresses and metrics of a started node.
pub(crate) struct Started {
    pub(crate) address: SocketAddr,
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) registry: Registry,
}

/// Everything that the node runs except the event loop.
struct NodeTasks {
    inbox: Arc<Inbox>,
    cluster: Arc<Cluster>,
    /// Makes the server reject new calls.
    closing: CancellationToken,
    server: AbortOnDropHandle<Result<(), String>>,
    _tasks: [AbortOnDropHandle<()>; 3],
    _metrics: Option<MetricsServer>,
    _failpoints: Option<FailpointWatcher>,
}

/// Runs the node until it stops. Shuts it down cleanly if a shutdown is requested.
async fn work(
    mut tasks: NodeTasks,
    event_loop: EventLoop,
    orders: &Orders,
    network: &Network,
    node: NodeId,
    hand_over: Duration,
) -> Result<(), String> {
    let (inbox, cluster, closing) = (&tasks.inbox, &tasks.cluster, &tasks.closing);
    let leave = async {
        orders.shutdown.cancelled().await;
        if !orders.keep_roles.is_cancelled() {
            drain(inbox, node, hand_over).await;
        }
        cluster.leave(LEAVE_WITHIN).await;
        closing.cancel();
        answer_all(inbox).await;
        inbox.notice(Notice::Stop);
        std::future::pending::<()>().await;
    };
    let (node, end) = tokio::select! {
        ended = event_loop.run(network, node) => ended,
        () = leave => return Ok(()),
        // The node cannot work without its gRPC server. If the server fails, the node stops without a clean shutdown,
        // and its supervisor restarts it.
        reason = failure(&mut tasks.server) => {
            tracing::error!(%reason, "the node is stopping because of a failure");
            return Err(reason);
        }
    };
    match end {
        End::Asked => {
            tasks.inbox.close("the node has stopped".to_owned());
            node.close().map_err(|error| error.to_string())?;
            orders.failure.get().cloned().map_or(Ok(()), Err)
        }
        End::Fatal(reason) => {
            tracing::error!(%reason, "the node is stopping because of a failure");
            tasks.inbox.close(reason.clone());
            Err(reason)
        }
    }
}

/// The role that a stopping node still has in its groups.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holds {
    /// The node is primary of a group that has other in-sync replicas.
    Leads,
    /// The node is in an in-sync set with other replicas. Writes to that group would wait for the node.
    Counted,
    /// A leaderless replica with a write quorum of 1 may have the only copy of a write, and a peer can take it.
    OnlyCopy,
    Nothing,
}

impl Holds {
    fn of(node: NodeId, groups: &[GroupStatus]) -> Self {
        let mut shared = groups.iter().filter(|group| group.core.configuration.in_sync.len() > 1);
        if shared.clone().any(|group| group.core.role == Role::Primary) {
            return Holds::Leads;
        }
        // In `raft`, `paxos` and `leaderless`, a replica stays in the configuration while it is down. Writes do not
        // wait for it.
        let waits = |group: &GroupStatus| matches!(group.mode, Mode::Sync | Mode::Async);
        let has_only_copy = |group: &GroupStatus| {
            let peers = group.leaderless.iter().flat_map(|status| &status.peers);
            let backlogs = peers.filter(|peer| peer.reachable).map(|peer| peer.backlog);
            group.min_in_sync == 1 && backlogs.min().is_some_and(|backlog| backlog > 0)
        };
        match shared.any(|group| waits(group) && group.core.configuration.is_in_sync(node)) {
            true => Holds::Counted,
            false if groups.iter().any(has_only_copy) => Holds::OnlyCopy,
            false => Holds::Nothing,
        }
    }
}

/// Transfers every primary role that another replica can take, and waits at most `within` for the transfers. Then waits
/// up to 1 s until the node has left the in-sync sets. The node stays in sets that have too few other members.
/// Within the same second, leaderless replicas pass their last writes to their peers.
async fn drain(inbox: &Inbox, node: NodeId, within: Duration) {
    inbox.event(Event::Drain);
    let mut holds = Holds::Leads;
    let mut checks_left = LEAVE_SETS_WITHIN.as_millis() / DRAIN_CHECK_EVERY.as_millis();
    let free = async {
        loop {
            let (reply, status) = oneshot::channel();
            inbox.notice(Notice::Inquiry(Inquiry::Status(reply)));
            let Ok((_, groups)) = status.await else { return };
            holds = Holds::of(node, &groups);
            match holds {
                Holds::Nothing => return,
                Holds::Counted | Holds::OnlyCopy if checks_left == 0 => return,
                Holds::Counted | Holds::OnlyCopy => checks_left -= 1,
                Holds::Leads => {}
            }
            tokio::time::sleep(DRAIN_CHECK_EVERY).await;
        }
    };
    // Ignore a timeout. `holds` then contains the node's last known role, which selects the warning below.
    let _ = tokio::time::timeout(within, free).await;
    match holds {
        Holds::Leads => tracing::warn!(
            "stopping while still the primary of some groups; their backups take over when their promises end"
        ),
        Holds::Counted => tracing::warn!(
            "stopping while still in the in-sync set; writes to this node's groups stall until it is removed from \
             the set"
        ),
        Holds::OnlyCopy => tracing::warn!(
            "stopping with leaderless writes that no peer has confirmed; they may be unavailable until this node \
             returns"
        ),
        Holds::Nothing => {}
    }
}

/// Waits up to 1 s until all requests are answered, then another 20 ms so that the responses can be sent.
async fn answer_all(inbox: &Inbox) {
    let answered = async {
        while inbox.outstanding() > 0 {
            tokio::time::sleep(DRAIN_CHECK_EVERY).await;
        }
    };
    // Requests that are unanswered after the timeout fail when the connection closes.
    let _ = tokio::time::timeout(ANSWER_WITHIN, answered).await;
    tokio::time::sleep(DRAIN_CHECK_EVERY).await;
}

/// Starts a node. Also returns the future that runs the node until it stops, and that returns its failure, if any.
pub(crate) async fn start(
    config: ShardNodeConfig,
    metadata: Arc<dyn Metadata>,
    clock: Arc<dyn Clock>,
    network: Network,
    groups: Option<Arc<dyn GroupClient>>,
    orders: Orders,
) -> Result<(Started, impl Future<Output = Result<(), String>>), StartError> {
    let cluster_id = config.cluster()?;
    let bind = |error| StartError::bind("the shard-node", config.listen, error);
    let port = ReservedPort::at(config.listen).map_err(bind)?;
    let address = port.address().map_err(bind)?;
    let metrics = Arc::new(NodeMetrics::new(&Metrics::new()));
    metrics.info.with_label_values(&[config.node().to_string()]).set(1);
    let registry = metrics.served().registry().clone();
    let guard = Guard::open(&config.auth, clock.clone(), metrics.served())?;
    guard.warn_if_open(config.listen);
    let tls = Tls::open(&config.tls, metrics.served())?;
    let memory = config.memory_shares();
    let limits = ConnectionLimits::of(&config.connections, memory.direct_calls, metrics.served());
    let dialer = Dialer::of(tls.as_ref()).through(config.detour.clone());
    let inbox = Arc::new(Inbox::new(config.bounds()));
    let (failpoints, watcher) = Failpoints::of(config.failpoints.as_deref()).unzip();
    let clock = match &failpoints {
        Some(failpoints) => failpoints.clock(clock),
        None => clock,
    };
    let disk = DiskWatch::new(clock.clone(), &config.data_dir, config.times.sync_overdue);
    let boot = BootId(random_u64());
    let version_file = VersionFile::open(&config.data_dir)?;
    let node = open_node(&config, &cluster_id, boot, &inbox, &disk, failpoints.as_ref(), &*clock)?;

    let local = LocalPeer { cluster: cluster_id.clone(), node: config.node(), boot, shows: guard.to_show() };
    let unknown = Arc::new(ClusterMap::new(cluster_id.clone()));
    let table = Arc::new(RoutingTable::new(unknown.clone()));
    let (publish, map) = watch::channel(unknown);
    let (ready_sender, ready) = watch::channel(Err("the node is starting".to_owned()));
    let ready = readiness(ready, orders.shutdown.clone());
    let metrics_server = MetricsServer::start_if(config.metrics_listen, tls.as_ref(), registry.clone(), ready).await?;
    let membership = Membership {
        node: config.node(),
        info: NodeInfo {
            address: config.advertise.clone().unwrap_or_else(|| address.to_string()),
            zone: config.zone.clone(),
            machine: config.machine.clone(),
        },
        lease: config.times.node_lease,
        deadline: config.times.metadata_deadline,
        metrics: metrics.clone(),
    };
    let placing = Placing {
        clock: clock.clone(),
        every: config.times.placement_check,
        dialer: dialer.clone(),
        metrics: PlacementMetrics::new(metrics.served()),
    };
    register_metadata(metadata.clone(), metrics.served());
    register_release(table.clone(), metrics.served());
    let guarded = metadata.guarded();
    let cluster = Cluster::start(
        metadata,
        cluster_id,
        membership,
        inbox.clone(),
        Followers { map: publish, table: table.clone(), guard: guard.clone(), version_file, orders: orders.clone() },
        metrics.clone(),
        placing,
    );
    let cluster = Arc::new(cluster);
    let transport = Transport::new(
        local.clone(),
        network.clone(),
        map.clone(),
        dialer.clone(),
        inbox.clone(),
        config.limits.queued_bytes_per_peer.min(memory.staged),
    );
    let backends = Backends::new(dialer, guard.to_show());
    if let Some(tap) = network.tap() {
        backends.set_tap(tap);
    }
    let groups = groups.unwrap_or_else(|| Arc::new(StreamedGroupClient::new(table.clone(), backends)));
    let group_caller = GroupCaller { groups: groups.clone(), inbox: inbox.clone() };
    let scales = Arc::<ScaleReports>::default();
    let runner = MoveRunner {
        node: config.node(),
        table,
        groups,
        clock: clock.clone(),
        reports: scales.clone(),
        metrics: MoveMetrics::new(metrics.served()),
        burst_bytes: memory.move_burst_bytes,
    };
    let slot_moves = tokio::spawn(runner.run(cluster.store.clone()));
    let effects = Effects::new(transport, cluster.clone(), metrics.clone(), group_caller);
    let context = ServiceContext {
        inbox: inbox.clone(),
        map: map.clone(),
        metadata: guarded,
        scales,
        clock: clock.clone(),
        default_deadline: config.times.default_deadline,
        outstanding_per_stream: config.limits.outstanding_per_stream,
        budgets: RequestBudgets::new(memory.large_requests),
    };
    let peers = PeerService {
        local,
        network: network.clone(),
        inbox: inbox.clone(),
        incarnations: PeerIncarnations::default(),
        map: map.clone(),
        metrics: metrics.clone(),
    };
    let event_loop = EventLoop::new(node, effects, inbox.clone(), clock, disk, metrics, ready_sender);
    let at = Started { address, metrics: metrics_server.as_ref().map(MetricsServer::address), registry };
    let closing = CancellationToken::new();
    let port = GrpcPort {
        listener: port.listen().map_err(bind)?,
        acceptor: tls.map(|tls| tls.acceptor(Port::Services)),
        config: config.connections.clone(),
        limits,
        window_bytes: memory.window_bytes,
    };
    let serving = serve(port, guard.clone(), context, peers, closing.clone());
    let server = AbortOnDropHandle::new(tokio::spawn(serving));
    let tasks =
        [slot_moves, tokio::spawn(guard.end_expired()), tokio::spawn(tick(inbox.clone(), map, config.times.tick))];
    let tasks = tasks.map(AbortOnDropHandle::new);
    tracing::info!(node = %config.node(), %address, %boot, data_dir = %config.data_dir.display(), "shard-node started");
    let tasks =
        NodeTasks { inbox, cluster, closing, server, _tasks: tasks, _metrics: metrics_server, _failpoints: watcher };
    let running = async move {
        tokio::select! {
            () = orders.crash.cancelled() => Ok(()),
            end = work(tasks, event_loop, &orders, &network, config.node(), config.times.hand_over) => end,
        }
    };
    Ok((at, running))
}

fn open_node(
    config: &ShardNodeConfig,
    cluster: &ClusterId,
    boot: BootId,
    inbox: &Arc<Inbox>,
    disk: &Arc<DiskWatch>,
    failpoints: Option<&Arc<Failpoints>>,
    clock: &dyn Clock,
) -> Result<Node, StartError> {
    let refused = |error| start_error(config, error);
    let owner = DataDirectoryOwner { cluster: cluster.to_string(), node: config.node() };
    let to = inbox.clone();
    let notifier = notifier(disk.clone(), move |done| to.event(Event::BatchDone(done)));
    let notifier = match failpoints {
        Some(failpoints) => failpoints.before(notifier),
        None => notifier,
    };
    let memory = config.memory_shares();
    let to = inbox.clone();
    let options = DiskOptions { is_temporary: config.is_temporary, ..memory.engine };
    let opened = DiskBackend::open(&config.data_dir, &owner, options, notifier, move || to.nudge());
    let (backend, clean) = opened.map_err(refused)?;
    let backend = Watched { backend, watch: disk.clone() };
    let store = Store::new(Box::new(backend));
    let settings = NodeSettings {
        cache_bytes: memory.hot_records,
        log_bytes: Some(memory.logs),
        log_bytes_max: 2 * memory.logs,
        staged_bytes_max: memory.staged,
        failover_pause: config.times.failover_pause,
        failover_pause_max: config.times.failover_pause_max,
        slow_replicas: config.slow_replicas.limits(),
        ..NodeSettings::new(config.node())
    };
    let boot = Boot { id: boot, clean };
    let cores = Box::new(|options, restored, now| {
        let core: Box<dyn Replica + Send> = Box::new(OrderedReplica::new(options, restored, now));
        core
    });
    Node::with_cores(settings, store, boot, random_u64, clock.now(), cores).map_err(refused)
}

/// Converts a storage error to the start error that all services share.
fn start_error(config: &ShardNodeConfig, error: StorageError) -> StartError {
    let path = config.data_dir.clone();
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
        other => StartError::Config(other.to_string()),
    }
}

/// Returns the node's readiness check. The check reports a stopping node as not ready immediately, without waiting for
/// the next status refresh.
fn readiness(ready: watch::Receiver<Result<(), String>>, stopping: CancellationToken) -> Readiness {
    Arc::new(
        move || if stopping.is_cancelled() { Err("the node is stopping".to_owned()) } else { ready.borrow().clone() },
    )
}

/// Sends ticks to the event loop, at least four times per shortest heartbeat interval of any keyspace.
async fn tick(inbox: Arc<Inbox>, map: watch::Receiver<Arc<ClusterMap>>, longest: Duration) {
    loop {
        let heartbeats = |map: &ClusterMap| map.keyspaces().values().map(|k| k.options.timing.heartbeat).min();
        let shortest = heartbeats(&map.borrow()).map_or(longest, |heartbeat| heartbeat / 4);
        tokio::time::sleep(shortest.min(longest)).await;
        inbox.tick();
    }
}
