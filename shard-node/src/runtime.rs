//! Runs a node on its own thread, from start to shutdown, crash or storage failure.
//!
//! [`startup`] opens the data and starts all tasks. They put events into the [`inbox`]. The [`event_loop`] passes the
//! events to the node, and [`effects`] runs its outputs. [`shutdown`] gives up the node's roles before it stops.

mod disk_watch;
mod effects;
mod event_loop;
mod failpoints;
pub(crate) mod inbox;
pub(crate) mod inquiry;
mod shutdown;
pub(crate) mod startup;

use crate::metadata::MetadataConnection;
use crate::runtime::event_loop::{EventLoop, LoopExit};
use crate::runtime::failpoints::FailpointWatcher;
use crate::runtime::inbox::{Inbox, Notice};
use crate::service::listen::failure;
use crate::transport::Network;
use fulcrum_server::metrics_server::MetricsServer;
use fulcrum_types::NodeId;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Timeout for revoking the node's lease.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);

/// Shutdown and crash signals for the node's thread.
#[derive(Clone, Default)]
pub(crate) struct StopSignals {
    pub(crate) shutdown: CancellationToken,
    pub(crate) crash: CancellationToken,
    /// Set before `shutdown` if all nodes stop, so that none of them can take over a role.
    pub(crate) keep_roles: CancellationToken,
    failure: Arc<OnceLock<String>>,
}

impl StopSignals {
    /// Shuts the node down cleanly, and makes it end with this error.
    pub(crate) fn fail(&self, reason: String) {
        // An error of the shutdown itself would otherwise hide the reason.
        tracing::error!(%reason, "the node is stopping because of a failure");
        self.failure.get_or_init(|| reason);
        self.shutdown.cancel();
    }
}

/// Everything that the node runs except the event loop.
struct NodeTasks {
    inbox: Arc<Inbox>,
    cluster: Arc<MetadataConnection>,
    /// Makes the server reject new calls.
    closing: CancellationToken,
    server: AbortOnDropHandle<Result<(), String>>,
    _tasks: [AbortOnDropHandle<()>; 3],
    _metrics: Option<MetricsServer>,
    _failpoints: Option<FailpointWatcher>,
}

/// Runs the node until it stops. Shuts it down cleanly if a shutdown is requested.
async fn run_until_stopped(
    mut tasks: NodeTasks,
    event_loop: EventLoop,
    signals: &StopSignals,
    network: &Network,
    node: NodeId,
    hand_over: Duration,
) -> Result<(), String> {
    let NodeTasks { inbox, cluster, closing, server, .. } = &mut tasks;

    // The event loop keeps running during the shutdown, and its end decides the result.
    let leave = async {
        signals.shutdown.cancelled().await;
        if !signals.keep_roles.is_cancelled() {
            shutdown::drain(inbox, node, hand_over).await;
        }
        cluster.leave(LEAVE_WITHIN).await;
        closing.cancel();
        shutdown::answer_all(inbox).await;
        inbox.notice(Notice::Stop);
        std::future::pending::<()>().await;
    };

    let (node, end) = tokio::select! {
        ended = event_loop.run(network, node) => ended,
        () = leave => return Ok(()),
        // The node cannot work without its gRPC server. If the server fails, the node stops without a clean shutdown,
        // and its supervisor restarts it.
        reason = failure(server) => {
            tracing::error!(%reason, "the node is stopping because of a failure");
            return Err(reason);
        }
    };

    match end {
        LoopExit::Shutdown => {
            tasks.inbox.close("the node has stopped".to_owned());
            node.close().map_err(|error| error.to_string())?;
            match signals.failure.get() {
                Some(reason) => Err(reason.clone()),
                None => Ok(()),
            }
        }
        LoopExit::Fatal(reason) => {
            tracing::error!(%reason, "the node is stopping because of a failure");
            tasks.inbox.close(reason.clone());
            Err(reason)
        }
    }
}
