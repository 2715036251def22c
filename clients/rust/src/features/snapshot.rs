//! Snapshots: gets and scans of whole keyspaces at one moment.

use crate::handles::client::Client;
use crate::handles::keyspace::Keyspace;
use crate::handles::options::OpenSnapshot;
use crate::requests::get::{BatchGet, Get};
use crate::requests::scan::{Range, Scan};
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_keys::IntoBytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The client renews a snapshot at most this often, whatever the router asks for.
const KEEP_EVERY_MIN: Duration = Duration::from_secs(1);

/// The state of some keyspaces at one moment. It contains every write that was acknowledged before it began, and each
/// transaction completely or not at all. Clones are cheap.
///
/// The client keeps the snapshot while a handle or a scan of it exists, for up to 24 hours. Reads of a lost snapshot
/// fail with [`RequestError::SnapshotLost`](crate::RequestError::SnapshotLost).
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// let snapshot = client.snapshot(["accounts", "orders"]).await?;
/// let orders = snapshot.keyspace("orders").scan(fulcrum_client::Range::all()).count().await?;
/// let balance = snapshot.keyspace("accounts").get("alice").await?;
/// snapshot.end().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    open: Arc<OpenSnapshot>,
}

/// One keyspace of a [`Snapshot`]. Its reads ignore consistency levels.
#[derive(Clone)]
pub struct SnapshotKeyspace(pub(super) Keyspace);

impl Client {
    /// Takes a snapshot of these keyspaces.
    ///
    /// # Errors
    /// [`Error::Request`] if a keyspace is unknown or leaderless, or if a group has no primary before the deadline.
    pub async fn snapshot<S: Into<String>>(&self, keyspaces: impl IntoIterator<Item = S>) -> Result<Snapshot, Error> {
        self.begin_snapshot(keyspaces.into_iter().map(Into::into).collect(), false).await
    }

    /// Takes a snapshot after whose end the keyspaces keep a change history, as they do after a watch.
    ///
    /// # Errors
    /// See [`Client::snapshot`].
    pub async fn snapshot_with_history<S: Into<String>>(
        &self,
        keyspaces: impl IntoIterator<Item = S>,
    ) -> Result<Snapshot, Error> {
        self.begin_snapshot(keyspaces.into_iter().map(Into::into).collect(), true).await
    }

    async fn begin_snapshot(&self, keyspaces: Vec<String>, keep_history: bool) -> Result<Snapshot, Error> {
        let request = v1::BeginSnapshotRequest { keyspaces, keep_history };
        let begun = self.inner.call(&request, self.inner.until(None)).await?;

        let keep_every = Duration::from_millis(begun.keep_every_ms.into()).max(KEEP_EVERY_MIN);
        let (stop, stopped) = mpsc::channel(1);
        task::spawn(keep(self.clone(), begun.snapshot.clone(), keep_every, stopped));
        Ok(Snapshot { client: self.clone(), open: Arc::new(OpenSnapshot { token: begun.snapshot, stop }) })
    }
}

impl Snapshot {
    /// A handle to one of the snapshot's keyspaces. Reads of any other keyspace fail.
    #[must_use]
    pub fn keyspace(&self, name: impl Into<String>) -> SnapshotKeyspace {
        let mut keyspace = self.client.keyspace(name);
        keyspace.options.snapshot = Some(self.open.clone());
        SnapshotKeyspace(keyspace)
    }

    /// The token for [`v1::ReadOptions::snapshot`].
    #[must_use]
    pub fn token(&self) -> &Bytes {
        &self.open.token
    }

    /// Ends the snapshot for all its handles. Dropping the last handle does the same in the background.
    pub async fn end(&self) {
        if self.open.stop.try_send(()).is_ok() {
            release(&self.client, self.token().clone()).await;
        }
    }
}

impl SnapshotKeyspace {
    /// Like [`Keyspace::get`].
    pub fn get(&self, key: impl IntoBytes) -> Get<'_> {
        self.0.get(key)
    }

    /// Like [`Keyspace::batch_get`].
    pub fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet<'_> {
        self.0.batch_get(keys)
    }

    /// Like [`Keyspace::scan`].
    pub fn scan(&self, range: Range) -> Scan {
        self.0.scan(range)
    }
}

/// Renews a snapshot until it has ended, or has no handle left.
async fn keep(client: Client, snapshot: Bytes, every: Duration, mut stopped: mpsc::Receiver<()>) {
    let request = v1::KeepSnapshotRequest { snapshot };
    loop {
        match tokio::time::timeout(every, stopped.recv()).await {
            Ok(Some(())) => return,
            Ok(None) => return release(&client, request.snapshot).await,
            // The next renewal may succeed. Otherwise, reads report the loss.
            Err(_) => drop(client.inner.call(&request, client.inner.until(Some(every))).await),
        }
    }
}

/// After an error, the snapshot expires.
async fn release(client: &Client, snapshot: Bytes) {
    drop(client.inner.call(&v1::EndSnapshotRequest { snapshot }, client.inner.until(None)).await);
}
