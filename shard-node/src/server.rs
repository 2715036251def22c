//! Starts and stops a shard-node. Each node has one thread with one runtime.
//!
//! Services, event loop and peer connections share a single-threaded runtime. Passing requests between threads would
//! double their cost. Only storage and disk checks use other threads.
//!
//! A node ends in one of three ways:
//!
//! - [`RunningShardNode::shutdown`] transfers its primary roles within a time limit and marks its data as clean.
//! - [`RunningShardNode::crash`] drops everything at once, like a killed process. Tests and the demo use it.
//! - A node stops by itself if its storage or gRPC server has failed, or if it does not support the cluster version.

use crate::config::ShardNodeConfig;
use crate::runtime::startup::{self, NodeEndpoints, StartFacts};
use crate::stop_signals::StopSignals;
use crate::transport::Network;
use fulcrum_api::config::Validate;
use fulcrum_metadata::{Metadata, StartError};
use fulcrum_os::Clock;
use fulcrum_server::lifecycle::ServiceThread;
use fulcrum_types::NodeId;
use futures::future::BoxFuture;
use prometheus::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Starts shard-nodes.
pub struct ShardNode;

impl ShardNode {
    /// Starts a node and returns once it listens. The metadata store need not be reachable yet. The node learns its
    /// groups when it reaches the store.
    ///
    /// # Errors
    /// The error names the setting, port or directory that cannot be used, and says how to fix it.
    pub async fn start(
        config: ShardNodeConfig,
        metadata: Arc<dyn Metadata>,
        clock: Arc<dyn Clock>,
    ) -> Result<RunningShardNode, StartError> {
        Self::start_in(Network::default(), config, metadata, clock).await
    }

    /// Starts a node in a [`Network`] that can interrupt its links.
    ///
    /// # Errors
    /// As [`ShardNode::start`].
    pub fn start_in(
        network: Network,
        config: ShardNodeConfig,
        metadata: Arc<dyn Metadata>,
        clock: Arc<dyn Clock>,
    ) -> BoxFuture<'static, Result<RunningShardNode, StartError>> {
        // Without the box, each crate that starts a node would compile the whole event loop again.
        Box::pin(async move {
            config.validate()?;
            let node = config.node();
            let signals = StopSignals::default();
            let thread_signals = signals.clone();
            let open = move || startup::start(config, metadata, clock, network, thread_signals);
            // The thread does not wait for blocking tasks, because a disk probe may hang.
            let (endpoints, thread) =
                ServiceThread::start(format!("shard-node-{}", node.0), Duration::ZERO, open).await?;
            Ok(RunningShardNode { node, endpoints, signals, thread })
        })
    }
}

/// A started shard-node. Dropping this handle crashes the node.
pub struct RunningShardNode {
    node: NodeId,
    endpoints: NodeEndpoints,
    signals: StopSignals,
    thread: ServiceThread,
}

impl RunningShardNode {
    /// Id of the node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Address of its services.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoints.facts.listen
    }

    /// What distinguishes this process from a clone of it.
    #[must_use]
    pub fn start_facts(&self) -> &StartFacts {
        &self.endpoints.facts
    }

    /// Address of its metrics, if they are served.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.endpoints.metrics
    }

    /// The node's metrics, for other components of the same process.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.endpoints.registry
    }

    /// Waits until the node has ended.
    ///
    /// # Errors
    /// The failure that stopped the node.
    pub async fn ended(&self) -> anyhow::Result<()> {
        self.thread.ended().await
    }

    /// Shuts the node down cleanly. The node transfers its primary roles as far as time permits, syncs its data and
    /// marks the data directory as clean.
    ///
    /// # Errors
    /// The failure that prevented a clean shutdown.
    pub async fn shutdown(mut self) -> anyhow::Result<()> {
        self.signals.shutdown.cancel();
        let end = self.ended().await;
        self.join().await;
        end
    }

    /// Like [`Self::shutdown`], if all nodes of the cluster stop at the same time. The node transfers no roles.
    ///
    /// # Errors
    /// The failure that prevented a clean shutdown.
    pub async fn shutdown_with_all(self) -> anyhow::Result<()> {
        self.signals.keep_roles.cancel();
        self.shutdown().await
    }

    /// Stops the node at once. It sends, answers and writes nothing more.
    pub async fn crash(mut self) {
        self.signals.crash.cancel();
        self.join().await;
    }

    /// Waits until the thread has ended. All its sockets and locks are then released.
    async fn join(&mut self) {
        // `shutdown` has read the result already, and a crash reports none.
        let _ = self.ended().await;
        // The node has already stopped, so joining its thread does not block for long.
        self.thread.join();
    }
}

impl Drop for RunningShardNode {
    fn drop(&mut self) {
        self.signals.crash.cancel();
    }
}
