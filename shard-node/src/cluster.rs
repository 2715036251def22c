//! Connects this node to the metadata store: registration, the watch, and the calls that replication cores request.
//!
//! No client request waits for the metadata store. While the store is unreachable, the node continues with the map and
//! the configurations that it has. Primary leases are between replicas and do not depend on the store.
//!
//! Every call to the metadata store has a deadline. A call that times out has an *unknown* outcome and never counts as
//! failed.

use crate::event::Event;
use crate::inbox::Inbox;
use crate::metrics::{NodeMetrics, PlacementMetrics};
use crate::placement::Placer;
use fulcrum_common::auth::Guard;
use fulcrum_common::metadata::NodeLease;
use fulcrum_common::routing::{Backends, RoutingTable};
use fulcrum_common::tls::Dialer;
use fulcrum_common::{
    CasResult, Clock, ClusterEvent, ClusterId, ClusterMap, ClusterStore, Metadata, NodeInfo, StoreError,
};
use fulcrum_replication::{CasId, CasOutcome};
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, NodeId};
use futures::StreamExt;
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

/// A call to the metadata store.
#[derive(Debug)]
pub(crate) enum Call {
    /// Changes a group's configuration by compare-and-swap. The result arrives as [`Event::CasOutcome`].
    CompareAndSwap {
        group: GroupId,
        attempt: CasId,
        expected: ConfigVersion,
        proposal: GroupConfiguration,
    },
    /// The result arrives as [`Event::Configuration`] if the store has a configuration for the group. Otherwise no
    /// event follows.
    ReadConfiguration { group: GroupId },
    /// The result arrives as [`Event::LeaseGone`] if the node has no lease. Otherwise no event follows.
    ReadLease { group: GroupId, node: NodeId },
    /// Writes this node's disk version to the metadata store. No event follows. A failed write is not retried, because
    /// the next version replaces it.
    RecordDiskVersion { version: u64 },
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
}

/// The connection to the metadata store. Its tasks end when it is dropped.
pub(crate) struct Cluster {
    /// `None` until the store is open.
    pub(crate) store: watch::Receiver<Option<ClusterStore>>,
    calls: mpsc::Sender<Call>,
    inbox: Arc<Inbox>,
    leaving: CancellationToken,
    left: CancellationToken,
    _tasks: [AbortOnDropHandle<()>; 5],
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
        let (node, deadline) = (membership.node, membership.deadline);
        let caller = Caller {
            node,
            store: store.clone(),
            deadline,
            inbox: inbox.clone(),
            metrics,
        };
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
            tokio::spawn(open(metadata, cluster, deadline, opened)),
            tokio::spawn(follow(store.clone(), node, deadline, inbox.clone(), followers)),
            tokio::spawn(caller.run(waiting)),
        ];
        Self {
            store,
            calls,
            inbox,
            leaving,
            left,
            _tasks: tasks.map(AbortOnDropHandle::new),
        }
    }

    /// Queues a call. Its outcome comes back as an event.
    pub(crate) fn call(&self, call: Call) {
        if let Err(refused) = self.calls.try_send(call) {
            match refused.into_inner() {
                Call::CompareAndSwap { group, attempt, .. } => {
                    let event = Event::CasOutcome {
                        group,
                        attempt,
                        outcome: CasOutcome::Unknown,
                    };
                    self.inbox.event(event);
                }
                // Dropping these calls is safe: the replication core retries its reads, and the next disk version
                // supersedes this one.
                Call::ReadConfiguration { .. } | Call::ReadLease { .. } | Call::RecordDiskVersion { .. } => {}
            }
        }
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
        Err(_) => Err(StoreError::Unknown(format!(
            "no answer within {} ms",
            deadline.as_millis()
        ))),
    }
}

/// Retries until the metadata store is open.
async fn open(
    metadata: Arc<dyn Metadata>,
    cluster: ClusterId,
    deadline: Duration,
    opened: watch::Sender<Option<ClusterStore>>,
) {
    let mut pause = FIRST_PAUSE;
    loop {
        match within(deadline, ClusterStore::open(metadata.clone(), cluster.clone())).await {
            Ok(store) => {
                opened.send_replace(Some(store));
                return;
            }
            Err(error) => tracing::warn!(%error, "cannot open the metadata store; retrying"),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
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
    let Membership {
        node,
        info,
        lease: ttl,
        deadline,
        metrics,
    } = membership;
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

/// Reads the disk version that the store has for this node. Retries until the store answers.
async fn recorded_disk_version(store: &ClusterStore, node: NodeId, deadline: Duration) -> u64 {
    let mut pause = FIRST_PAUSE;
    loop {
        match within(deadline, store.disk_version(node)).await {
            Ok(recorded) => return recorded,
            Err(error) => {
                tracing::warn!(%node, %error, "cannot read the disk version; retrying; no replica starts without it")
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Forwards updates of the cluster map, configurations and tokens from the metadata store. Before any update, sends the
/// event loop the disk version that the store has recorded. The node must compare that version with the one on its disk
/// before it starts any replica.
async fn follow(
    mut store: watch::Receiver<Option<ClusterStore>>,
    node: NodeId,
    deadline: Duration,
    inbox: Arc<Inbox>,
    followers: Followers,
) {
    let Some(store) = when_open(&mut store).await else {
        return;
    };
    let recorded = recorded_disk_version(&store, node, deadline).await;
    inbox.event(Event::DiskVersion { recorded });
    let mut changes = store.watch();
    while let Some(change) = changes.next().await {
        match change {
            ClusterEvent::Map(newer) => {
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
    node: NodeId,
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
        let Self {
            node,
            store,
            deadline,
            inbox,
            metrics,
        } = self;
        let (mut store, deadline, inbox, metrics) = (store.clone(), *deadline, inbox.clone(), metrics.clone());
        let this_node = *node;
        async move {
            let store = async {
                let gone = || StoreError::Unavailable("the node is stopping".to_owned());
                when_open(&mut store).await.ok_or_else(gone)
            };
            match call {
                Call::CompareAndSwap {
                    group,
                    attempt,
                    expected,
                    proposal,
                } => {
                    let swap = async { store.await?.compare_and_swap(group, expected, proposal).await };
                    let result = within(deadline, swap).await;
                    metrics.metadata_call("compare_and_swap", outcome_of(&result));
                    let outcome = cas_outcome(group, result);
                    inbox.event(Event::CasOutcome {
                        group,
                        attempt,
                        outcome,
                    });
                }
                Call::ReadLease { group, node } => {
                    let result = within(deadline, async { store.await?.is_alive(node).await }).await;
                    metrics.metadata_call("read_lease", outcome_of(&result));
                    // An error does not prove that the lease has expired.
                    if let Ok(false) = result {
                        inbox.event(Event::LeaseGone { group, node });
                    }
                }
                Call::RecordDiskVersion { version } => {
                    let write = async { store.await?.record_disk_version(this_node, version).await };
                    let result = within(deadline, write).await;
                    metrics.metadata_call("record_disk_version", outcome_of(&result));
                    if let Err(error) = result {
                        tracing::debug!(version, %error, "cannot record the disk version; will try with the next one");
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
