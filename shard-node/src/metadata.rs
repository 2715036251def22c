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
//!
//! [`MetadataConnection`] runs one task for each duty. [`opener`] opens the store, [`registration`] keeps the node's
//! lease and disk version there, and [`calls`] serves the cores. [`placement`] and [`splits`] change the cluster.
//!
//! The *disk version* is a number that the node increments on its disk and then in the store. A higher number in the
//! store reveals that the disk is an older copy.

mod calls;
mod opener;
mod placement;
mod registration;
mod splits;
pub(crate) mod version_file;

pub(crate) use calls::Call;
pub(crate) use registration::Membership;

use crate::metadata::calls::{CALLS_MAX, CallRunner};
use crate::metadata::opener::Opener;
use crate::metadata::placement::Placer;
use crate::metadata::registration::{Registration, record_disk_versions};
use crate::metadata::splits::{SPLIT_ENDS_MAX, end_splits};
use crate::metadata::version_file::VersionFile;
use crate::runtime::inbox::Inbox;
use crate::stop_signals::StopSignals;
use crate::telemetry::metrics::{NodeMetrics, PlacementMetrics};
use crate::timers::{STORE_DEADLINE, STORE_PAUSE_MAX};
use backon::ExponentialBuilder;
use fulcrum_api::task;
use fulcrum_cluster::{ClusterId, ClusterMap};
use fulcrum_metadata::Peers;
use fulcrum_metadata::TokenTable;
use fulcrum_metadata::{ClusterEvent, ClusterStore, Metadata, SplitEnd, StoreError};
use fulcrum_node::event::Event;
use fulcrum_os::Clock;
use fulcrum_replication::CasOutcome;
use fulcrum_routing::{Backends, RoutingTable};
use fulcrum_server::auth::Guard;
use fulcrum_server::tls::Dialer;
use fulcrum_types::NodeId;
use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// The pauses between attempts to open the store, or to register the node.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(FIRST_PAUSE).with_max_delay(STORE_PAUSE_MAX).without_max_times();
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// Pause after a call that the store could not take.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Dependencies of the placement task, other than the connection to the metadata store.
pub(crate) struct PlacementContext {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) dialer: Dialer,
    pub(crate) backends: Backends,
    pub(crate) metrics: PlacementMetrics,
}

/// Components, other than the event loop, that receive updates of the cluster map, configurations and tokens.
pub(crate) struct Subscribers {
    pub(crate) node: NodeId,
    pub(crate) map: watch::Sender<Arc<ClusterMap>>,
    /// Finds the replicas of other groups.
    pub(crate) table: Arc<RoutingTable>,
    /// Authenticates callers.
    pub(crate) guard: Arc<Guard>,
    pub(crate) version_file: VersionFile,
    /// Stops the node if it cannot use the cluster map.
    pub(crate) signals: StopSignals,
}

/// The connection to the metadata store. Its tasks end when it is dropped.
pub(crate) struct MetadataConnection {
    calls: mpsc::Sender<Call>,
    split_ends: mpsc::Sender<SplitEnd>,
    disk_version: watch::Sender<u64>,
    inbox: Arc<Inbox>,
    /// Tells the registration to revoke the node's lease.
    leaving: CancellationToken,
    /// Cancelled when the registration has ended.
    left: CancellationToken,
    _tasks: [AbortOnDropHandle<()>; 9],
}

impl MetadataConnection {
    /// Connects in the background and publishes cluster map updates to `subscribers`. Call it within a tokio runtime.
    pub(crate) fn start(
        metadata: Arc<dyn Metadata>,
        cluster: ClusterId,
        membership: Membership,
        inbox: Arc<Inbox>,
        subscribers: Subscribers,
        metrics: Arc<NodeMetrics>,
        placement: PlacementContext,
    ) -> Self {
        let node = membership.node;

        // Most tasks wait until the store is open. Only the watch may start earlier, on the last copy of the metadata.
        let (store_sender, store) = watch::channel(None);
        let (may_start_sender, may_start) = watch::channel(false);
        let opener = Opener {
            metadata: metadata.clone(),
            cluster: cluster.clone(),
            node,
            address: membership.info.address.clone(),
            inbox: inbox.clone(),
            signals: subscribers.signals.clone(),
        };

        // The node also compares its copy of the metadata with those of its peers.
        let peers =
            Peers { dial: placement.dialer.to_function(), secret: subscribers.guard.to_show(), seeds: Vec::new() };
        let peer_exchange = metadata.guarded().map(|guarded| guarded.follow_peers(peers, |_| {}));
        let token_admission = metadata.guarded().map(|guarded| subscribers.guard.clone().withhold_tokens(guarded));
        let watched_store = ClusterStore::new(metadata, cluster);

        // Placement acts only while the registration holds a lease.
        let (lease_sender, lease) = watch::channel(None);
        let placer = Placer {
            node,
            store: store.clone(),
            lease,
            lease_duration: membership.lease,
            table: subscribers.table.clone(),
            clock: placement.clock,
            backends: placement.backends,
            metrics: placement.metrics,
        };
        let leaving = CancellationToken::new();
        let left = CancellationToken::new();
        let registration =
            Registration { membership, lease: lease_sender, leaving: leaving.clone(), metrics: metrics.clone() };

        // These three tasks serve the event loop.
        let (disk_version, disk_versions) = watch::channel(0);
        let recorder = record_disk_versions(store.clone(), node, disk_versions, metrics.clone());
        let (split_ends, queued_ends) = mpsc::channel(SPLIT_ENDS_MAX);
        let splits = end_splits(store.clone(), subscribers.map.subscribe(), queued_ends, metrics.clone());
        let (calls, queued_calls) = mpsc::channel(CALLS_MAX);
        let caller = CallRunner { store: store.clone(), inbox: inbox.clone(), metrics };

        let tasks = [
            task::spawn(placer.run()),
            task::spawn(registration.run(store, left.clone())),
            task::spawn(opener.run(store_sender, may_start_sender)),
            task::spawn(follow(watched_store, may_start, inbox.clone(), subscribers)),
            task::spawn(recorder),
            task::spawn(splits),
            task::spawn(OptionFuture::from(peer_exchange).map(drop)),
            task::spawn(OptionFuture::from(token_admission).map(drop)),
            task::spawn(caller.run(queued_calls)),
        ];
        Self { calls, split_ends, disk_version, inbox, leaving, left, _tasks: tasks.map(AbortOnDropHandle::new) }
    }

    /// Queues a call. Its outcome comes back as an event. If the queue is full, a compare-and-swap gets an unknown
    /// outcome, and a read is dropped.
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

    /// Decides or aborts a split in the background. A full queue drops the request, which the node repeats.
    pub(crate) fn end_split(&self, end: SplitEnd) {
        let _ = self.split_ends.try_send(end);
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
async fn with_deadline<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    match tokio::time::timeout(STORE_DEADLINE, call).await {
        Ok(result) => result,
        Err(_) => Err(StoreError::Unknown(format!("no answer within {} ms", STORE_DEADLINE.as_millis()))),
    }
}

/// Waits until the store is open. Returns `None` if it never will be.
async fn when_open(store: &mut watch::Receiver<Option<ClusterStore>>) -> Option<ClusterStore> {
    store.wait_for(Option::is_some).await.ok()?.clone()
}

/// Forwards updates of the cluster map, configurations and tokens, from the moment at which the node may start.
async fn follow(
    store: ClusterStore,
    mut may_start: watch::Receiver<bool>,
    inbox: Arc<Inbox>,
    mut subscribers: Subscribers,
) {
    if may_start.wait_for(|may| *may).await.is_err() {
        return;
    }

    let mut changes = store.watch();
    while let Some(change) = changes.next().await {
        match change {
            ClusterEvent::Unsupported(error) => return subscribers.signals.fail(error.to_string()),
            ClusterEvent::Map(map) if !subscribers.version_file.allows(&map, subscribers.node) => {
                tracing::warn!(
                    cluster_version = %map.cluster_version,
                    "ignored a cluster map with a newer version that lacks this node; if etcd has lost its data, see \
                     docs/runbooks/metadata-rolled-back.md"
                );
            }
            ClusterEvent::Map(map) => {
                if let Err(reason) = subscribers.version_file.raise(map.cluster_version).await {
                    return subscribers.signals.fail(reason.to_string());
                }

                // A cluster without tokens has no table. This call has no effect after the first table.
                subscribers.guard.learn(&TokenTable::default());
                subscribers.map.send_replace(map.clone());
                subscribers.table.set_map(map.clone());
                inbox.event(Event::Map(map));
            }
            ClusterEvent::Configuration(group, configuration) => {
                subscribers.table.set_configuration(group, &configuration);
                inbox.event(Event::Configuration { group, configuration });
            }
            ClusterEvent::Tokens { table, asked } => subscribers.guard.hear(&table, asked),
            ClusterEvent::TokensUnreadable { error, revision, asked } => {
                subscribers.guard.cannot_read(&error, revision, asked);
            }
        }
    }
}

/// The label `outcome` of the metric for calls.
fn outcome_of<T>(result: &Result<T, StoreError>) -> &'static str {
    match result {
        Ok(_) => "answered",
        Err(StoreError::Unknown(_)) => "unknown",
        Err(_) => "failed",
    }
}
