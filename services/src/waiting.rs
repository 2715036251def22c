//! Waits for etcd when a router or coordinator starts, because neither can serve without the cluster map. During the
//! wait, the process does not listen for clients. It tells health probes that it is alive but not ready, and why.

use crate::process::ExitReason;
use fulcrum_common::metadata::GuardedMetadata;
use fulcrum_common::metrics::Metrics;
use fulcrum_common::metrics_server::{MetricsServer, Readiness};
use fulcrum_common::tls::{Tls, TlsConfig};
use fulcrum_common::{ClusterId, ClusterStore, Metadata, StartError, StoreError};
use fulcrum_metadata_etcd::{EtcdConfig, EtcdMetadata};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Waits for the cluster's metadata. Meanwhile, logs the reason for the wait and serves that reason to health probes on
/// the address `probed`.
///
/// # Errors
/// The metadata is invalid, the port is not available, or the certificates cannot be used.
pub async fn for_metadata(
    etcd: EtcdConfig,
    cluster: ClusterId,
    probed: Option<SocketAddr>,
    tls: &TlsConfig,
) -> Result<ClusterStore, ExitReason> {
    // Load the certificates before the wait, so that an invalid certificate is reported immediately.
    let metrics = Metrics::new();
    let tls = Tls::open(tls, &metrics).map_err(StartError::from)?;
    let shown = etcd.shown();
    tracing::info!(%cluster, etcd = %shown, "using etcd as the metadata store");
    let etcd: Arc<dyn Metadata> = Arc::new(EtcdMetadata::new(etcd).map_err(StartError::from)?);
    let metadata: Arc<dyn Metadata> = Arc::new(GuardedMetadata::new(etcd, &cluster));
    let reason = Arc::new(Mutex::new(format!(
        "waiting for the cluster's metadata in etcd at {shown}"
    )));
    let (scraped, ready) = (metrics.registry().clone(), not_ready(reason.clone()));
    let server = MetricsServer::start_if(probed, tls.as_ref(), scraped, ready).await?;
    let mut pause = FIRST_PAUSE;
    let store = loop {
        match ClusterStore::open(metadata.clone(), cluster.clone()).await {
            Ok(store) => break store,
            Err(error @ (StoreError::Unavailable(_) | StoreError::Unknown(_))) => {
                tracing::warn!(etcd = %shown, %error, "waiting for the cluster's metadata");
                *reason.lock().unwrap_or_else(PoisonError::into_inner) =
                    format!("waiting for the cluster's metadata in etcd at {shown}: {error}");
            }
            Err(error) => return Err(ExitReason::Service(error.to_string())),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    };
    if let Some(server) = server {
        server.stop().await;
    }
    Ok(store)
}

fn not_ready(reason: Arc<Mutex<String>>) -> Readiness {
    Arc::new(move || Err(reason.lock().unwrap_or_else(PoisonError::into_inner).clone()))
}
