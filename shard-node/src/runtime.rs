//! Runs a node on its own thread, from start to shutdown, crash or storage failure.
//!
//! [`startup`] opens the data and starts all tasks. They put events into the [`inbox`]. The [`event_loop`] passes the
//! events to the node, and [`effects`] runs its outputs. [`shutdown`] gives up the node's roles before it stops.

pub(crate) mod disk_watch;
mod effects;
mod event_loop;
mod failpoints;
pub(crate) mod inbox;
pub(crate) mod inquiry;
mod shutdown;
pub(crate) mod startup;
mod ticks;

use crate::metadata::MetadataConnection;
use crate::runtime::event_loop::{EventLoop, LoopExit};
use crate::runtime::failpoints::FailpointWatcher;
use crate::runtime::inbox::{Inbox, Notice};
use crate::service::listen::failure;
use crate::stop_signals::StopSignals;
use crate::transport::Network;
use anyhow::bail;
use fulcrum_server::metrics_server::MetricsServer;
use fulcrum_types::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Timeout for revoking the node's lease.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);

/// Everything that the node runs except the event loop. Dropping it aborts the tasks.
struct NodeTasks {
    inbox: Arc<Inbox>,
    metadata: Arc<MetadataConnection>,
    /// Makes the server reject new calls.
    closing: CancellationToken,
    server: AbortOnDropHandle<anyhow::Result<()>>,
    _tasks: [AbortOnDropHandle<()>; 2],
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
    hand_over_within: Duration,
) -> anyhow::Result<()> {
    let NodeTasks { inbox, metadata, closing, server, .. } = &mut tasks;

    // This future never completes. Its last step stops the event loop, and the loop's exit decides the result.
    let shut_down = async {
        signals.shutdown.cancelled().await;
        if !signals.keep_roles.is_cancelled() {
            shutdown::drain(inbox, hand_over_within).await;
        }
        metadata.leave(LEAVE_WITHIN).await;
        closing.cancel();
        shutdown::await_responses(inbox).await;
        inbox.notice(Notice::Stop);
        std::future::pending::<()>().await;
    };

    let (node, exit) = tokio::select! {
        ended = event_loop.run(network, node) => ended,
        () = shut_down => return Ok(()),
        // The node cannot work without its gRPC server. If the server fails, the node stops without a clean shutdown,
        // and its supervisor restarts it.
        reason = failure(server) => {
            tracing::error!(%reason, "the node is stopping because of a failure");
            return Err(reason);
        }
    };

    match exit {
        LoopExit::Shutdown => {
            tasks.inbox.close("the node has stopped".to_owned());
            node.close().map_err(anyhow::Error::msg)?;
            signals.failure().map_or(Ok(()), |reason| bail!(reason))
        }
        LoopExit::Fatal(reason) => {
            tracing::error!(%reason, "the node is stopping because of a failure");
            tasks.inbox.close(reason.clone());
            bail!(reason)
        }
    }
}
