//! The `fulcrum-shard-node` process.

mod command_line;
mod own_cluster;

use crate::command_line::{ShardNodeArguments, ShardNodeSettings};
use crate::own_cluster::OwnCluster;
use clap::Parser;
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::etcd::{EtcdConfig, EtcdMetadata};
use fulcrum_metadata::{GuardedMetadata, Metadata, StoreError, cluster_name};
use fulcrum_os::SystemClock;
use fulcrum_server::config::load;
use fulcrum_server::messages::parse_arguments;
use fulcrum_server::process::{ExitReason, Signals, announce, run};
use fulcrum_server::telemetry::TelemetryConfig;
use fulcrum_shard_node::ShardNode;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// How long a new node waits for etcd before it opens its data directory and its ports.
const NAME_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests are allocated on one thread and freed on another. The system allocator is slow at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = parse_arguments(|words| ShardNodeArguments::try_parse_from(words));
    let settings = load::<ShardNodeSettings>(arguments.common.config.as_deref(), &arguments.overrides());
    run("fulcrum-shard-node", settings, arguments.common.check, telemetry, serve)
}

/// Returns the telemetry settings. Traces name a node by its number, unless the settings give another name.
fn telemetry(settings: &ShardNodeSettings) -> TelemetryConfig {
    let mut telemetry = settings.telemetry.clone();
    if telemetry.instance.is_none()
        && let Ok(config) = settings.shard_node()
    {
        telemetry.instance = Some(config.node().to_string());
    }
    telemetry
}

/// Rejects a misspelt cluster name before the data directory records it. If etcd does not answer, [`OwnCluster`] rejects
/// the name later.
async fn check_name(etcd: &EtcdConfig, cluster: &ClusterId) -> Result<(), ExitReason> {
    // The node does not reuse this connection, because a connection belongs to the runtime of its first call.
    let store = EtcdMetadata::new(etcd.clone())?;
    match tokio::time::timeout(NAME_CHECK_TIMEOUT, cluster_name::check(&store, cluster)).await {
        Ok(Err(error @ StoreError::OtherCluster { .. })) => Err(ExitReason::Service(error.to_string())),
        _ => Ok(()),
    }
}

/// Serves until a signal stops the process or the node cannot continue. While etcd is down, a node starts from its last
/// copy of the metadata. Without a copy, it opens its port and reports that it is not ready.
async fn serve(settings: ShardNodeSettings, mut signals: Signals) -> Result<(), ExitReason> {
    let shard_node = settings.shard_node()?;
    let etcd = settings.etcd;
    tracing::info!(cluster = %shard_node.cluster_id, etcd = %etcd.shown(), "using etcd as the metadata store");
    let cluster = shard_node.cluster()?;
    if !OwnCluster::has_joined(&shard_node.data_dir) {
        check_name(&etcd, &cluster).await?;
    }
    let etcd: Arc<dyn Metadata> = Arc::new(EtcdMetadata::new(etcd)?);

    // Two layers protect the node: from a store that was restored, and from the store of another cluster.
    let node = shard_node.node();
    let data_dir = &shard_node.data_dir;
    let guarded = Arc::new(GuardedMetadata::of_node(etcd, &cluster, node, data_dir));
    let lease = shard_node.times.node_lease;
    let metadata = Arc::new(OwnCluster::new(guarded, cluster, node, shard_node.zone.clone(), data_dir, lease));

    let node = ShardNode::start(shard_node, metadata.clone(), Arc::new(SystemClock)).await?;
    metadata.set_started(node.start_facts().clone());
    announce(&node.node().to_string(), node.local_addr(), node.metrics_addr(), None)?;

    // The node runs until it fails, the metadata access stops it, or a signal arrives.
    tokio::select! {
        ended = node.ended() => return Err(ExitReason::of_unexpected_end(ended)),
        reason = metadata.stop_reason() => {
            // This process must stop: its data directory failed the startup check, or another process has taken its
            // node number. If the node was the primary of any groups, other nodes take them over.
            // That reason matters more than an error of the shutdown.
            let _ = node.shutdown().await;
            return Err(ExitReason::Service(reason));
        }
        () = signals.next() => {}
    }
    signals.while_stopping(node.shutdown()).await?.map_err(|error| ExitReason::Service(format!("{error:#}")))
}
