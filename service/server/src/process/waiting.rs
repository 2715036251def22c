//! Finds the first cluster map of a router or coordinator. During the wait, the process does not listen for clients. It
//! tells health probes that it is alive but not ready, and why.
//!
//! Without etcd, the process takes the copy of the metadata that the shard-nodes have. It needs only their addresses,
//! from the setting `nodes` or from a file of its last run. It keeps no map and no tokens on disk, because they could
//! be months old at the next start.

use crate::auth::{AuthConfig, Guard};
use crate::messages::harmless_line;
use crate::metrics::Metrics;
use crate::metrics_server::{MetricsServer, Readiness};
use crate::process::{ExitReason, arguments};
use crate::tls::{Dialer, Tls, TlsConfig};
use backon::{BackoffBuilder, ExponentialBuilder};
use fulcrum_api::task;
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::etcd::{EtcdConfig, EtcdMetadata};
use fulcrum_metadata::{ClusterStore, Metadata, StoreError};
use fulcrum_metadata::{GuardedMetadata, Peers};
use fulcrum_os::SystemClock;
use fulcrum_os::durable_file;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The settings with which a process reaches the cluster's metadata.
pub struct Sources {
    /// The name of the cluster.
    pub cluster_id: String,
    /// The metadata store.
    pub etcd: EtcdConfig,
    /// Addresses of shard-nodes. If empty, the process uses those of its last run.
    pub nodes: Vec<String>,
    /// Encryption of the connections to the shard-nodes.
    pub tls: TlsConfig,
    /// Names the secret for calls to the shard-nodes.
    pub auth: AuthConfig,
    /// The address at which health probes learn the reason for a wait.
    pub probed: Option<SocketAddr>,
}

/// Waits for the cluster's metadata. Meanwhile, logs the reason for the wait and serves that reason to health probes.
///
/// # Errors
/// The metadata is invalid, the port is not available, or the certificates cannot be used.
pub async fn for_metadata(sources: Sources) -> Result<ClusterStore, ExitReason> {
    let Sources { cluster_id, etcd, nodes, tls, auth, probed } = sources;
    let cluster = arguments::cluster(&cluster_id)?;

    // Load the certificates before the wait, so that an invalid certificate is reported immediately.
    let metrics = Metrics::new();
    let tls = Tls::open(&tls, &metrics)?;

    // Shard-nodes are the fallback for etcd. Without the setting `nodes`, their addresses come from the last run.
    let file = if nodes.is_empty() { NodesFile::of(&cluster, &etcd) } else { None };
    let peers = Peers {
        dial: Dialer::of(tls.as_ref()).to_function(),
        secret: Guard::open(&auth, Arc::new(SystemClock), &metrics)?.to_show(),
        seeds: file.as_ref().map_or(nodes, NodesFile::read),
    };

    // Follow the nodes in the background, and save their addresses for the next start.
    let endpoints = etcd.shown();
    tracing::info!(%cluster, etcd = %endpoints, "using etcd as the metadata store");
    let etcd: Arc<dyn Metadata> = Arc::new(EtcdMetadata::new(etcd)?);
    let guarded = GuardedMetadata::new(etcd, &cluster);
    let store_addresses = move |addresses: &[String]| {
        if let Some(file) = &file {
            file.write(addresses);
        }
    };
    task::spawn(guarded.clone().follow_peers(peers, store_addresses));

    // A temporary server answers the probes. It frees the port for the real one when the wait ends.
    let reason = Arc::new(Mutex::new(format!("waiting for the cluster's metadata in etcd at {endpoints}")));
    let readiness = not_ready(reason.clone());
    let server = MetricsServer::start_if(probed, tls.as_ref(), metrics.registry().clone(), readiness).await?;
    let store = open_store(&guarded, cluster, &endpoints, &reason).await?;
    if let Some(server) = server {
        server.stop().await;
    }
    Ok(store)
}

/// Retries until etcd answers or the shard-nodes have supplied a copy. Keeps the reason for the wait in `reason`.
async fn open_store(
    guarded: &GuardedMetadata,
    cluster: ClusterId,
    endpoints: &str,
    reason: &Mutex<String>,
) -> Result<ClusterStore, ExitReason> {
    let metadata: Arc<dyn Metadata> = Arc::new(guarded.clone());
    let mut pauses =
        ExponentialBuilder::new().with_min_delay(FIRST_PAUSE).with_max_delay(LONGEST_PAUSE).without_max_times().build();

    loop {
        match ClusterStore::open(metadata.clone(), cluster.clone()).await {
            Ok(store) => return Ok(store),
            Err(StoreError::Unsupported(error)) => return Err(ExitReason::Service(error.to_string())),
            Err(_) if guarded.serves_from_copy() => {
                tracing::warn!(
                    etcd = %endpoints,
                    "cannot reach etcd; starting from a shard-node's copy of the metadata"
                );
                return Ok(ClusterStore::new(metadata, cluster));
            }
            // `RolledBack`: a node has marked the store during this attempt. The next attempt reads the saved copy.
            Err(error @ (StoreError::Unavailable(_) | StoreError::Unknown(_) | StoreError::RolledBack(_))) => {
                tracing::warn!(etcd = %endpoints, %error, "waiting for the cluster's metadata");
                *reason.lock() = format!(
                    "waiting for the cluster's metadata in etcd at {endpoints}, or for a majority of the nodes: {error}"
                );
            }
            Err(error) => return Err(ExitReason::Service(error.to_string())),
        }
        tokio::time::sleep(pauses.next().unwrap_or(LONGEST_PAUSE)).await;
    }
}

/// The file in which a process keeps the addresses of the shard-nodes for its next start.
#[derive(Clone)]
struct NodesFile {
    directory: PathBuf,
    name: String,
}

impl NodesFile {
    /// Selects the file in systemd's or the user's state directory. Returns `None` if the environment names neither.
    /// Other users must not be able to write the file, because the process sends its secret to these addresses.
    fn of(cluster: &ClusterId, etcd: &EtcdConfig) -> Option<Self> {
        let under = |variable: &str, path: &str| {
            let base = std::env::var_os(variable).filter(|base| !base.is_empty())?;
            Some(PathBuf::from(base).join(path))
        };
        let directory = under("STATE_DIRECTORY", "")
            .or_else(|| under("XDG_STATE_HOME", "fulcrum"))
            .or_else(|| under("HOME", ".local/state/fulcrum"))?;

        // Clusters in different stores can have the same name.
        let store = format!("{} {}", etcd.endpoints.join(","), etcd.prefix);
        let hash = store.bytes().fold(0u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        let name = format!("nodes-{cluster}-{hash:08x}");
        Some(Self { directory, name })
    }

    /// Returns the addresses. A missing or unreadable file has none.
    fn read(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.directory.join(&self.name)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Replaces the file on another thread.
    fn write(&self, addresses: &[String]) {
        let Self { directory, name } = self.clone();
        let text = addresses.join("\n") + "\n";

        tokio::task::spawn_blocking(move || {
            let created = std::fs::create_dir_all(&directory);
            let written = created.and_then(|()| durable_file::replace(&directory, &name, &[text.as_bytes()]));
            // Processes on one machine share the temporary file, so the write can fail in a race. That is harmless if
            // the file has the same addresses.
            if let Err(error) = written
                && !std::fs::read_to_string(directory.join(&name)).is_ok_and(|found| found == text)
            {
                tracing::warn!(
                    directory = %directory.display(),
                    %error,
                    "cannot store the addresses of the shard-nodes; set --nodes, or a start will need etcd"
                );
            }
        });
    }
}

/// A readiness check that always fails, with the current reason for the wait. An endpoint in it can have a password.
fn not_ready(reason: Arc<Mutex<String>>) -> Readiness {
    Arc::new(move || anyhow::bail!(harmless_line(&reason.lock())))
}
