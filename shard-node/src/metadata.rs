//! Connects this node to the metadata store: registration, the watch, and the calls that replication cores request.
//!
//! No client request waits for the metadata store. While the store is unreachable, the node continues with the map and
//! the configurations that it has. Primary leases are between replicas and do not depend on the store.
//!
//! A node that finds no route to the store at its start uses its last copy of the metadata, once other nodes have
//! confirmed it. It compares its disk version when the store returns, and changes no metadata before that.
//!
//! Every call to the metadata store has a deadline. A call that times out has an *unknown* outcome and never counts as
//! failed.

pub(crate) mod placement;
pub(crate) mod slot_moves;
pub(crate) mod version_file;

use crate::metadata::placement::Placer;
use crate::metadata::version_file::VersionFile;
use crate::runtime::Orders;
use crate::runtime::inbox::Inbox;
use crate::telemetry::metrics::{NodeMetrics, PlacementMetrics};
use fulcrum_cluster::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_metadata::TokenTable;
use fulcrum_metadata::{CasResult, ClusterEvent, ClusterStore, Metadata, StoreError};
use fulcrum_metadata::{GuardedMetadata, NodeLease, Peers};
use fulcrum_node::event::Event;
use fulcrum_os::Clock;
use fulcrum_replication::{CasId, CasOutcome};
use fulcrum_server::auth::Guard;
use fulcrum_server::routing::{Backends, RoutingTable};
use fulcrum_server::tls::Dialer;
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, NodeId};
use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of queued calls, and maximum number of calls in flight.
const CALLS: usize = 1024;
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// Pause after a call that the store could not take.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often an idle node checks that the store still has its disk version. A restored store has an older one.
const DISK_VERSION_CHECK: Duration = Duration::from_secs(10);

/// A call to the metadata store.
#[derive(Debug)]
pub(crate) enum Call {
    /// Changes a group's configuration by compare-and-swap. The result arrives as [`Event::CasOutcome`].
    CompareAndSwap { group: GroupId, attempt: CasId, expected: ConfigVersion, proposal: GroupConfiguration },
    /// The result arrives as [`Event::Configuration`] if the store has a configuration for the group. Otherwise no
    /// event follows.
    ReadConfiguration { group: GroupId },
    /// The result arrives as [`Event::LeaseGone`] if the node has no lease. Otherwise no event follows.
    ReadLease { group: GroupId, node: NodeId },
}

/// Dependencies of the placement task, other than the connection to the metadata store.
pub(crate) struct Placing {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) every: Duration,
    pub(crate) dialer: Dialer,
    pub(crate) metrics: PlacementMetrics,
}

/// The data with which this node registers in the metadata store, its lease duration, and the deadline for calls to the
/// store.
pub(crate) struct Membership {
    pub(crate) node: NodeId,
    pub(crate) info: NodeInfo,
    pub(crate) lease: Duration,
    pub(crate) deadline: Duration,
    /// Counts the lease renewals.
    pub(crate) metrics: Arc<NodeMetrics>,
}

/// Components, other than the event loop, that receive updates of the cluster map, configurations and tokens.
pub(crate) struct Followers {
    pub(crate) map: watch::Sender<Arc<ClusterMap>>,
    /// Finds the replicas of other groups.
    pub(crate) table: Arc<RoutingTable>,
    /// Authenticates callers.
    pub(crate) guard: Arc<Guard>,
    pub(crate) version_file: VersionFile,
    /// Stops the node if it cannot use the cluster map.
    pub(crate) orders: Orders,
}

/// The connection to the metadata store. Its tasks end when it is dropped.
pub(crate) struct Cluster {
    /// `None` until the store is open and the event loop has received the recorded disk version.
    pub(crate) store: watch::Receiver<Option<ClusterStore>>,
    calls: mpsc::Sender<Call>,
    disk_version: watch::Sender<u64>,
    inbox: Arc<Inbox>,
    leaving: CancellationToken,
    left: CancellationToken,
    _tasks: [AbortOnDropHandle<()>; 7],
}

impl Cluster {
    /// Connects in the background and publishes cluster map updates to `followers`. Call it within a tokio runtime.
    pub(crate) fn start(
        metadata: Arc<dyn Metadata>,
        cluster: ClusterId,
        membership: Membership,
        inbox: Arc<Inbox>,
        followers: Followers,
        metrics: Arc<NodeMetrics>,
        placing: Placing,
    ) -> Self {
        let (opened, store) = watch::channel(None);
        let (calls, waiting) = mpsc::channel(CALLS);
        let (leaving, left) = (CancellationToken::new(), CancellationToken::new());
        let deadline = membership.deadline;
        let (disk_version, disk_versions) = watch::channel(0);
        let recorder = record_disk_versions(store.clone(), membership.node, deadline, disk_versions, metrics.clone());
        let caller = Caller { store: store.clone(), deadline, inbox: inbox.clone(), metrics };
        let peers = Peers { dial: placing.dialer.to_function(), secret: followers.guard.to_show(), seeds: Vec::new() };
        let exchange = metadata.guarded().map(|guarded| guarded.follow_peers(peers, |_| {}));
        let opener = Opener {
            metadata: metadata.clone(),
            cluster: cluster.clone(),
            node: membership.node,
            address: membership.info.address.clone(),
            deadline,
            inbox: inbox.clone(),
            orders: followers.orders.clone(),
        };
        let (may_start, starts) = watch::channel(false);
        let followed = ClusterStore::new(metadata, cluster);
        let (registered, lease) = watch::channel(None);
        let placer = Placer {
            node: membership.node,
            store: store.clone(),
            lease,
            table: followers.table.clone(),
            clock: placing.clock,
            every: placing.every,
            backends: Backends::new(placing.dialer, followers.guard.to_show()),
            deadline,
            metrics: placing.metrics,
        };
        let leave = (leaving.clone(), left.clone());
        let registration = stay_registered(store.clone(), membership, registered, leave);
        let tasks = [
            tokio::spawn(placer.run()),
            tokio::spawn(registration),
            tokio::spawn(opener.run(opened, may_start)),
            tokio::spawn(follow(followed, starts, inbox.clone(), followers)),
            tokio::spawn(recorder),
            tokio::spawn(OptionFuture::from(exchange).map(drop)),
            tokio::spawn(caller.run(waiting)),
        ];
        Self { store, calls, disk_version, inbox, leaving, left, _tasks: tasks.map(AbortOnDropHandle::new) }
    }

    /// Queues a call. Its outcome comes back as an event.
    pub(crate) fn call(&self, call: Call) {
        if let Err(refused) = self.calls.try_send(call) {
            match refused.into_inner() {
                Call::CompareAndSwap { group, attempt, .. } => {
                    let event = Event::CasOutcome { group, attempt, outcome: CasOutcome::Unknown };
                    self.inbox.event(event);
                }
                // Dropping these calls is safe, because the replication core retries its reads.
                Call::ReadConfiguration { .. } | Call::ReadLease { .. } => {}
            }
        }
    }

    /// Writes this node's disk version to the metadata store in the background.
    pub(crate) fn record_disk_version(&self, version: u64) {
        self.disk_version.send_replace(version);
    }

    /// Revokes the node's lease in the metadata store. Waits at most `within` for the revocation.
    pub(crate) async fn leave(&self, within: Duration) {
        self.leaving.cancel();
        // Ignore a timeout, because the lease then expires by itself.
        let _ = tokio::time::timeout(within, self.left.cancelled()).await;
    }
}

/// Limits a call to the deadline. A call that times out has an unknown outcome.
async fn within<T>(deadline: Duration, call: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    match tokio::time::timeout(deadline, call).await {
        Ok(result) => result,
        Err(_) => Err(StoreError::Unknown(format!("no answer within {} ms", deadline.as_millis()))),
    }
}

/// Opens the metadata store, and decides when the node may start its replicas.
struct Opener {
    metadata: Arc<dyn Metadata>,
    cluster: ClusterId,
    node: NodeId,
    address: String,
    deadline: Duration,
    inbox: Arc<Inbox>,
    orders: Orders,
}

impl Opener {
    /// Retries until the store is open. Before the first map, the event loop learns either the recorded disk version or
    /// that it is unknown.
    async fn run(self, opened: watch::Sender<Option<ClusterStore>>, may_start: watch::Sender<bool>) {
        let mut pause = FIRST_PAUSE;
        let (store, recorded) = loop {
            match self.open().await {
                Ok(open) => break open,
                Err(StoreError::Unsupported(error)) => return self.orders.fail(error.to_string()),
                Err(error) if *may_start.borrow() => tracing::warn!(%error, "cannot open the metadata store; retrying"),
                Err(error) => tracing::warn!(
                    %error,
                    "cannot open the metadata store; retrying; a start without it needs a majority of the shard-nodes, \
                     and no other process at this node's last address"
                ),
            }
            if !*may_start.borrow() && self.may_start_from_copy() {
                tracing::warn!("starting from the last copy of the metadata; restarted voters wait for each other");
                self.inbox.event(Event::DiskVersionUnknown);
                may_start.send_replace(true);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        };
        self.inbox.event(Event::DiskVersion { recorded });
        opened.send_replace(Some(store));
        may_start.send_replace(true);
    }

    async fn open(&self) -> Result<(ClusterStore, u64), StoreError> {
        let opening = ClusterStore::open(self.metadata.clone(), self.cluster.clone());
        let store = within(self.deadline, opening).await?;
        let recorded = within(self.deadline, store.disk_version(self.node)).await?;
        Ok((store, recorded))
    }

    /// Whether the store is unreachable, and a confirmed copy lists this process's address for the node. A process with
    /// another address would receive no messages. It may also be a second process on a copy of the data directory.
    fn may_start_from_copy(&self) -> bool {
        let guarded = self.metadata.guarded().filter(GuardedMetadata::serves_from_copy);
        guarded.is_some_and(|guarded| guarded.node_addresses().0.as_ref() == Some(&self.address))
    }
}

async fn when_open(store: &mut watch::Receiver<Option<ClusterStore>>) -> Option<ClusterStore> {
    store.wait_for(Option::is_some).await.ok()?.clone()
}

/// Registers the node and renews its lease at intervals of one third of the lease duration, until the node leaves.
async fn stay_registered(
    mut store: watch::Receiver<Option<ClusterStore>>,
    membership: Membership,
    registered: watch::Sender<Option<NodeLease>>,
    (leaving, left): (CancellationToken, CancellationToken),
) {
    let _said = left.drop_guard();
    let Some(store) = leaving.run_until_cancelled(when_open(&mut store)).await.flatten() else {
        return;
    };
    let Membership { node, info, lease: ttl, deadline, metrics } = membership;
    let mut pause = FIRST_PAUSE;
    while !leaving.is_cancelled() {
        let lease = match within(deadline, store.register_node(node, info.clone(), ttl)).await {
            Ok(lease) => lease,
            Err(error) => {
                tracing::warn!(%node, %error, "cannot register this node in the metadata store; retrying");
                leaving.run_until_cancelled(tokio::time::sleep(pause)).await;
                pause = (pause * 2).min(LONGEST_PAUSE);
                continue;
            }
        };
        tracing::info!(%node, address = %info.address, "registered this node in the metadata store");
        registered.send_replace(Some(lease));
        pause = FIRST_PAUSE;
        loop {
            if leaving.run_until_cancelled(tokio::time::sleep(ttl / 3)).await.is_none() {
                registered.send_replace(None);
                if let Err(error) = within(deadline, store.leave_node(lease)).await {
                    tracing::warn!(%node, %error, "cannot revoke the node lease; it will expire on its own");
                }
                return;
            }
            let kept = within(deadline, store.keep_node_alive(lease)).await;
            metrics.metadata_call("renew_lease", outcome_of(&kept));
            match kept {
                Ok(true) => {}
                Ok(false) => {
                    registered.send_replace(None);
                    break;
                }
                Err(error) => {
                    tracing::warn!(%node, %error, "cannot renew the node lease in the metadata store; still serving")
                }
            }
        }
    }
}

/// Writes the newest disk version to the store, and retries until the store has it.
async fn record_disk_versions(
    mut store: watch::Receiver<Option<ClusterStore>>,
    node: NodeId,
    deadline: Duration,
    mut versions: watch::Receiver<u64>,
    metrics: Arc<NodeMetrics>,
) {
    let Some(store) = when_open(&mut store).await else {
        return;
    };
    while !matches!(tokio::time::timeout(DISK_VERSION_CHECK, versions.changed()).await, Ok(Err(_))) {
        let version = *versions.borrow_and_update();
        let result = within(deadline, store.record_disk_version(node, version)).await;
        metrics.metadata_call("record_disk_version", outcome_of(&result));
        if let Err(error) = result {
            tracing::debug!(version, %error, "cannot record the disk version; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
            versions.mark_changed();
        }
    }
}

/// Forwards updates of the cluster map, configurations and tokens, from the moment at which the node may start.
async fn follow(
    store: ClusterStore,
    mut may_start: watch::Receiver<bool>,
    inbox: Arc<Inbox>,
    mut followers: Followers,
) {
    if may_start.wait_for(|may| *may).await.is_err() {
        return;
    }
    let mut changes = store.watch();
    while let Some(change) = changes.next().await {
        match change {
            ClusterEvent::Unsupported(error) => return followers.orders.fail(error.to_string()),
            ClusterEvent::Map(newer) => {
                if let Err(reason) = followers.version_file.raise(newer.cluster_version).await {
                    return followers.orders.fail(reason);
                }
                // A cluster without tokens has no table. This call has no effect after the first table.
                followers.guard.learn(&TokenTable::default());
                followers.map.send_replace(newer.clone());
                followers.table.set_map(newer.clone());
                inbox.event(Event::Map(newer));
            }
            ClusterEvent::Configuration(group, configuration) => {
                followers.table.set_configuration(group, &configuration);
                inbox.event(Event::Configuration { group, configuration });
            }
            ClusterEvent::Tokens { table, asked } => followers.guard.hear(&table, asked),
            ClusterEvent::TokensUnreadable { error, revision, asked } => {
                followers.guard.cannot_read(&error, revision, asked);
            }
        }
    }
}

/// Runs each call in its own task.
struct Caller {
    store: watch::Receiver<Option<ClusterStore>>,
    deadline: Duration,
    inbox: Arc<Inbox>,
    metrics: Arc<NodeMetrics>,
}

impl Caller {
    async fn run(self, mut waiting: mpsc::Receiver<Call>) {
        let mut in_flight = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = in_flight.join_next() => {}
                call = waiting.recv(), if in_flight.len() < CALLS => match call {
                    Some(call) => { in_flight.spawn(self.make(call)); }
                    None => return,
                },
            }
        }
    }

    /// Returns a future that makes the call and reports its outcome to the event loop.
    fn make(&self, call: Call) -> impl Future<Output = ()> + use<> {
        let Self { store, deadline, inbox, metrics } = self;
        let (store, deadline, inbox, metrics) = (store.borrow().clone(), *deadline, inbox.clone(), metrics.clone());
        async move {
            // Never let a call wait for the store. Its replica may turn out to be on an older copy of the disk.
            let store = async {
                if store.is_none() {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                store.ok_or_else(|| StoreError::Unavailable("the store is not open yet".to_owned()))
            };
            match call {
                Call::CompareAndSwap { group, attempt, expected, proposal } => {
                    let swap = async { store.await?.compare_and_swap(group, expected, proposal).await };
                    let result = within(deadline, swap).await;
                    metrics.metadata_call("compare_and_swap", outcome_of(&result));
                    let outcome = cas_outcome(group, result);
                    inbox.event(Event::CasOutcome { group, attempt, outcome });
                }
                Call::ReadLease { group, node } => {
                    let result = within(deadline, async { store.await?.is_alive(node).await }).await;
                    metrics.metadata_call("read_lease", outcome_of(&result));
                    // An error does not prove that the lease has expired.
                    if let Ok(false) = result {
                        inbox.event(Event::LeaseGone { group, node });
                    }
                }
                Call::ReadConfiguration { group } => {
                    let result = within(deadline, async { store.await?.configuration(group).await }).await;
                    metrics.metadata_call("read_configuration", outcome_of(&result));
                    match result {
                        Ok(Some(configuration)) => {
                            inbox.event(Event::Configuration { group, configuration });
                        }
                        Ok(None) => {}
                        Err(error) => {
                            tracing::debug!(%group, %error, "cannot read the group configuration; retrying")
                        }
                    }
                }
            }
        }
    }
}

fn outcome_of<T>(result: &Result<T, StoreError>) -> &'static str {
    match result {
        Ok(_) => "answered",
        Err(StoreError::Unknown(_)) => "unknown",
        Err(_) => "failed",
    }
}

/// Converts the result of a compare-and-swap into the `CasOutcome` for the replication core. Every error counts as an
/// unknown outcome, even if the store certainly did not apply the change. After an unknown outcome, the core reads the
/// configuration again.
fn cas_outcome(group: GroupId, result: Result<CasResult, StoreError>) -> CasOutcome {
    match result {
        Ok(CasResult::Won(configuration)) => CasOutcome::Won(configuration),
        Ok(CasResult::Lost(configuration)) => CasOutcome::Lost(configuration),
        // The group was removed. The node learns that from the next cluster map.
        Ok(CasResult::Dropped) => CasOutcome::Unknown,
        Err(error) => {
            tracing::debug!(%group, %error, "unknown outcome of a compare-and-swap; reading the configuration again");
            CasOutcome::Unknown
        }
    }
}
