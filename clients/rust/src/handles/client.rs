//! The handle to a client. The layers above add the methods that create their requests.

use crate::connection::config::Config;
use crate::dispatch::client_inner::ClientInner;
use crate::values::answer::Outcome;
use crate::values::error::Error;
use crate::values::unfinished::UnfinishedWrite;
use fulcrum_api::wire::v1;
use fulcrum_types::{KeyRange, OutcomeResponse};
use std::sync::Arc;

/// A client. Clones are cheap and share connections and the client id. Works on any tokio runtime, including
/// `current_thread`.
///
/// ```no_run
/// use fulcrum_client::{Client, Config};
///
/// # async fn example() -> Result<(), fulcrum_client::Error> {
/// let client = Client::connect(Config::new("http://127.0.0.1:7400")).await?;
/// let orders = client.keyspace("orders");
/// orders.put("order:1", "paid").await?;
/// let got = orders.get("order:1").await?;
/// assert_eq!(got.value.unwrap().value, "paid");
/// println!("answered by {} at index {}", got.receipt.replica, got.receipt.index);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
}

impl Client {
    /// Creates a client that connects on first use. This call needs neither a cluster nor a runtime.
    ///
    /// ```
    /// use fulcrum_client::{Client, Config};
    /// use std::sync::LazyLock;
    ///
    /// static CLIENT: LazyLock<Client> = LazyLock::new(|| Client::new(Config::from_env()).expect("valid settings"));
    /// let orders = CLIENT.keyspace("orders");
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] if an address, a time limit or an environment variable is invalid.
    pub fn new(config: Config) -> Result<Self, Error> {
        Ok(Self { inner: ClientInner::new(config)? })
    }

    /// Like [`Client::new`], but connects now.
    ///
    /// # Errors
    /// As for [`Client::new`]. [`Error::Unreachable`] if no router answers before the default deadline.
    /// [`Error::Request`] if the token is rejected.
    pub async fn connect(config: Config) -> Result<Self, Error> {
        let client = Self::new(config)?;
        client.inner.renew_client_id(client.inner.until(None)).await?;
        Ok(client)
    }

    /// Returns the newest time of the cluster's groups, in milliseconds since the Unix epoch. Values expire by the time
    /// of their group, whatever the local wall clock shows.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no router answers before the deadline.
    pub async fn time_ms(&self) -> Result<u64, Error> {
        self.inner.time_ms(self.inner.until(None)).await
    }

    /// Waits for the calls with which long scans, counts and batches renew and end their snapshots. Call it shortly
    /// before the runtime stops. Otherwise such a snapshot can last for 10 more minutes.
    pub async fn await_background_calls(&self) {
        self.inner.background_calls.closed().await;
    }

    /// Looks up the outcome of a write whose response was lost.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// use fulcrum_client::{Error, Outcome};
    ///
    /// if let Err(Error::Unknown { write, .. }) = client.keyspace("orders").put("order:1", "paid").await {
    ///     let executed = matches!(client.outcome(&write).await?, Outcome::Known(_));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Request`] if the keyspace is leaderless, or if the group has no primary before the deadline.
    /// [`Error::Unreachable`] if no router answers before the deadline.
    pub async fn outcome(&self, write: &UnfinishedWrite) -> Result<Outcome, Error> {
        let outcome = self.look_up(write).await?;
        // The write may have been applied after its call had ended. The lookup names only one key of a batch.
        if matches!(outcome, Outcome::Known(_)) {
            self.inner.mirrors.note_range_write(Some(&write.keyspace), &KeyRange::default());
        }
        Ok(outcome)
    }

    async fn look_up(&self, write: &UnfinishedWrite) -> Result<Outcome, Error> {
        if let Some(commit) = &write.commit {
            let settle = false;
            let answer = self.inner.call(&commit.transaction.request(settle), self.inner.until(None)).await?;
            return Ok(Outcome::of_commit(OutcomeResponse::try_from(answer)?.outcome, commit.existed));
        }

        let request = v1::GetOutcomeRequest {
            keyspace: write.keyspace.clone(),
            key: write.key.clone(),
            idempotency: Some(write.key_guard.key.into()),
        };
        Outcome::from_wire(self.inner.call(&request, self.inner.until(None)).await?)
    }
}
