//! The snapshot that a router has taken for one long scan, count or batch.
//!
//! A router cannot tell whether its pages have arrived, or whether the application still consumes them. The client
//! therefore renews and ends the snapshot. It uses no timer, so that the snapshot of an idle reader expires.

use crate::dispatch::client_inner::ClientInner;
use crate::dispatch::unary::Unary;
use crate::values::client_id::now;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// A snapshot expires after 10 minutes without a renewal.
const KEEP_EVERY: Duration = Duration::from_secs(60);

/// The snapshot of a read, if it has one. Dropping it ends the snapshot.
pub(crate) struct ReadSnapshot {
    client: Arc<ClientInner>,
    /// The token, and when the client has received or renewed it.
    held: Mutex<Option<(Bytes, Mono)>>,
}

impl ReadSnapshot {
    pub(crate) fn new(client: Arc<ClientInner>) -> Self {
        Self { client, held: Mutex::new(None) }
    }

    /// Records the field `snapshot` of a response. Most responses leave it empty.
    pub(crate) fn observe(&self, token: &[u8]) {
        if !token.is_empty() {
            // A slice would keep the whole response in memory.
            *self.held.lock() = Some((Bytes::copy_from_slice(token), now()));
        }
    }

    /// Renews the snapshot if that is due. Call it whenever the read makes progress.
    pub(crate) fn keep(&self) {
        if let Some((token, kept_at)) = &mut *self.held.lock()
            && now().since(*kept_at) >= KEEP_EVERY
        {
            *kept_at = now();
            self.send(v1::KeepSnapshotRequest { snapshot: token.clone() });
        }
    }

    /// Ends the snapshot.
    pub(crate) fn end(&self) {
        if let Some((snapshot, _)) = self.held.lock().take() {
            self.send(v1::EndSnapshotRequest { snapshot });
        }
    }

    /// Leaves the snapshot to a later read that continues this one.
    pub(crate) fn leave(&self) {
        *self.held.lock() = None;
    }

    /// Sends a request in the background. If it fails, the snapshot expires, or a later renewal succeeds.
    fn send(&self, request: impl Unary + 'static) {
        if Handle::try_current().is_err() {
            return;
        }
        let client = self.client.clone();
        let in_flight = client.background_calls.subscribe();
        task::spawn(async move {
            drop(client.call(&request, client.until(None)).await);
            drop(in_flight);
        });
    }
}

impl Drop for ReadSnapshot {
    fn drop(&mut self) {
        self.end();
    }
}
