//! The calls to the metadata store that replication cores request. Their results return to the node as events.

use super::{RETRY_PAUSE, outcome_of, with_deadline};
use crate::runtime::inbox::Inbox;
use crate::telemetry::metrics::NodeMetrics;
use fulcrum_metadata::{CasResult, ClusterStore, StoreError};
use fulcrum_node::event::Event;
use fulcrum_replication::{CasId, CasOutcome};
use fulcrum_types::{ConfigVersion, GroupConfiguration, GroupId, NodeId};
use futures::FutureExt;
use std::future::Future;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// Maximum number of queued calls, and maximum number of calls in flight.
pub(super) const CALLS_MAX: usize = 1024;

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

/// Runs each call in its own task.
#[derive(Clone)]
pub(super) struct CallRunner {
    pub(super) store: watch::Receiver<Option<ClusterStore>>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) metrics: Arc<NodeMetrics>,
}

impl CallRunner {
    /// Starts the queued calls, at most [`CALLS_MAX`] at a time. Returns when the queue is closed.
    pub(super) async fn run(self, mut waiting: mpsc::Receiver<Call>) {
        let mut in_flight = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = in_flight.join_next() => {}
                call = waiting.recv(), if in_flight.len() < CALLS_MAX => match call {
                    Some(call) => { in_flight.spawn(self.clone().execute(self.store.borrow().clone(), call).boxed()); }
                    None => return,
                },
            }
        }
    }

    /// Makes a call, and reports its outcome to the event loop.
    async fn execute(self, store: Option<ClusterStore>, call: Call) {
        let store = require_open(store);
        match call {
            Call::CompareAndSwap { group, attempt, expected, proposal } => {
                let swap = async { store.await?.compare_and_swap(group, expected, proposal).await };
                let outcome = cas_outcome(group, self.call_and_count("compare_and_swap", swap).await);
                self.inbox.event(Event::CasOutcome { group, attempt, outcome });
            }

            Call::ReadLease { group, node } => {
                let is_alive = self.call_and_count("read_lease", async { store.await?.is_alive(node).await }).await;
                // An error does not prove that the lease has expired.
                if let Ok(false) = is_alive {
                    self.inbox.event(Event::LeaseGone { group, node });
                }
            }

            Call::ReadConfiguration { group } => {
                let read = async { store.await?.configuration(group).await };
                match self.call_and_count("read_configuration", read).await {
                    Ok(Some(configuration)) => self.inbox.event(Event::Configuration { group, configuration }),
                    Ok(None) => {}
                    Err(error) => tracing::debug!(%group, %error, "cannot read the group configuration; retrying"),
                }
            }
        }
    }

    /// Limits a call to the deadline, and counts its outcome.
    async fn call_and_count<T>(
        &self,
        operation: &str,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let result = with_deadline(call).await;
        self.metrics.metadata_call(operation, outcome_of(&result));
        result
    }
}

/// Fails if the store was not open when the call began. The pause keeps the core from retrying in a tight loop.
///
/// The call must not wait for the store instead. Opening the store can reveal that the disk is an older copy, and the
/// call was decided from the data on that disk.
async fn require_open(store: Option<ClusterStore>) -> Result<ClusterStore, StoreError> {
    if let Some(store) = store {
        return Ok(store);
    }
    tokio::time::sleep(RETRY_PAUSE).await;
    Err(StoreError::Unavailable("the store is not open yet".to_owned()))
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
