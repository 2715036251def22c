//! Registers a router or coordinator in the metadata store, so that `fulcrum status` and `fulcrum upgrade finalize` know
//! its release. The process serves without the registration too.

use crate::timers::{REGISTRATION_CALL_TIMEOUT, REGISTRATION_LEASE, REGISTRATION_RENEW_EVERY};
use fulcrum_api::wire::ProcessKind;
use fulcrum_metadata::{ClusterStore, NodeLease};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const END_WITHIN: Duration = Duration::from_secs(1);

/// The entry of this process in the metadata store.
pub struct Registration {
    store: ClusterStore,
    name: String,
    lease: Option<NodeLease>,
}

impl Registration {
    /// Names the process by its kind and address.
    pub fn new(store: ClusterStore, kind: ProcessKind, address: SocketAddr) -> Self {
        let name = kind.process_name(&fulcrum_os::machine::shown_address(address));
        Self { store, name, lease: None }
    }

    /// Registers the process and renews its lease. Retries after every error.
    pub async fn keep_registered(&mut self) -> Infallible {
        loop {
            // `false` means that the lease has expired. After an error or a timeout, it may still be valid.
            if let Some(lease) = self.lease
                && let Ok(Ok(false)) = timeout(REGISTRATION_CALL_TIMEOUT, self.store.keep_node_alive(lease)).await
            {
                self.lease = None;
            }

            if self.lease.is_none() {
                match timeout(REGISTRATION_CALL_TIMEOUT, self.store.register_process(&self.name, REGISTRATION_LEASE))
                    .await
                {
                    Ok(Ok(lease)) => self.lease = Some(lease),
                    Ok(Err(error)) => tracing::debug!(%error, "cannot register this process; retrying"),
                    Err(_) => tracing::debug!("cannot register this process: the metadata store is silent; retrying"),
                }
            }
            sleep(REGISTRATION_RENEW_EVERY).await;
        }
    }

    /// Revokes the lease. After a failure, the lease expires by itself.
    pub async fn end(self) {
        if let Some(lease) = self.lease {
            let _ = timeout(END_WITHIN, self.store.leave_node(lease)).await;
        }
    }
}
