//! The handle to one keyspace. The layers above add the methods that create their requests.
//!
//! A request starts with the handle's options. Awaiting a request sends it.

use crate::dispatch::retry::FinalError;
use crate::handles::client::Client;
use crate::handles::options::RequestOptions;
use crate::values::client_id::IdempotencyKeyGuard;
use crate::values::error::Error;
use crate::values::session::Session;
use crate::values::unfinished::UnfinishedWrite;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_types::{Level, RequestError};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A keyspace and the default options of its requests. Clones are cheap.
///
/// A key has 1 to 4,096 bytes, and a value at most 1 MiB.
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::Level;
/// use std::time::Duration;
///
/// let orders = client.keyspace("orders").at(Level::Eventual).within(Duration::from_millis(200));
/// let got = orders.get("order:1").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) client: Client,
    pub(crate) name: String,
    pub(crate) options: RequestOptions,
}

impl Client {
    /// A handle to the keyspace with this name. The first request fails if the keyspace does not exist.
    #[must_use]
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace {
        Keyspace::new(self.clone(), name.into())
    }
}

impl Keyspace {
    fn new(client: Client, name: String) -> Self {
        let options = RequestOptions {
            level: None,
            acceptable: Vec::new(),
            latency_target: None,
            allows_torn: false,
            session: None,
            snapshot: None,
            of_mirror: None,
            deadline: None,
            read_quorum: 0,
            write_quorum: 0,
            contexts: client.inner.keyspaces.contexts_of(&name),
        };
        Self { client, name, options }
    }

    /// The name of the keyspace.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a handle whose requests belong to a session. Each request sees at least what the session has seen, and
    /// updates the session.
    #[must_use]
    pub fn in_session(mut self, session: &Session) -> Self {
        self.options.session = Some(session.clone());
        self
    }

    /// Returns a handle with a session of its own, which continues the one of `token`. An empty token starts a new
    /// session. Reads have the level `session`, unless this handle has another one.
    ///
    /// ```no_run
    /// # async fn example(carts: fulcrum_client::Keyspace, cookie: &str) -> Result<(), fulcrum_client::Error> {
    /// let carts = carts.with_session(cookie)?;
    /// carts.put("alice", "tea").await?;
    /// let new_cookie = carts.session_token();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the text is not a session token.
    pub fn with_session(&self, token: &str) -> Result<Self, Error> {
        let mut handle = self.clone().in_session(&Session::import(token)?);
        handle.options.level.get_or_insert(Level::Session);
        Ok(handle)
    }

    /// Returns the text for [`Keyspace::with_session`]. It is empty if this handle has no session.
    #[must_use]
    pub fn session_token(&self) -> String {
        self.options.session.as_ref().map(Session::export).unwrap_or_default()
    }

    /// Returns the session of this handle, for example to run a transaction in it.
    #[must_use]
    pub fn session(&self) -> Option<&Session> {
        self.options.session.as_ref()
    }

    /// Returns a handle with this default consistency level for reads. If it is not set, the keyspace's own default
    /// applies.
    #[must_use]
    pub fn at(mut self, level: Level) -> Self {
        self.options.level = Some(level);
        self
    }

    /// Returns a handle with this default deadline.
    #[must_use]
    pub fn within(mut self, deadline: Duration) -> Self {
        self.options.deadline = Some(deadline);
        self
    }

    /// Returns a handle whose reads of a leaderless keyspace merge the values of this many replicas.
    #[must_use]
    pub fn with_read_quorum(mut self, replicas: u32) -> Self {
        self.options.read_quorum = replicas;
        self
    }

    /// Returns a handle whose writes to a leaderless keyspace wait for this many replicas.
    #[must_use]
    pub fn with_write_quorum(mut self, replicas: u32) -> Self {
        self.options.write_quorum = replicas;
        self
    }

    /// Sends a write under a new idempotency key. All attempts use the same idempotency key. The closure `send` sends
    /// the request with a given idempotency key.
    pub(crate) async fn send_write<A, F: Future<Output = Result<A, FinalError>>>(
        &self,
        key: &Bytes,
        until: Instant,
        send: impl Fn(v1::IdempotencyKey) -> F,
    ) -> Result<(A, Arc<IdempotencyKeyGuard>), Error> {
        let mut has_renewed_id = false;
        loop {
            let key_guard = Arc::new(self.client.inner.next_key(until).await?);
            match send(key_guard.key.into()).await {
                Ok(answer) => return Ok((answer, key_guard)),

                // The client id is too old, or a copy of this process uses it. Retry with a new id. This is
                // safe, because nothing was applied and no attempt has an unknown outcome.
                Err(FinalError::Rejected(RequestError::OutcomeExpired | RequestError::IdempotencyKeyReused))
                    if !has_renewed_id =>
                {
                    has_renewed_id = true;
                    self.client.inner.current_id.retire(key_guard.key.client);
                }

                Err(FinalError::Unknown(reason)) => {
                    let write = UnfinishedWrite {
                        keyspace: self.name.clone(),
                        key: key.clone(),
                        key_guard,
                        is_leaderless: self.options.contexts.is_leaderless(),
                        commit: None,
                    };
                    return Err(Error::Unknown { reason, write });
                }
                Err(final_error) => return Err(final_error.into()),
            }
        }
    }
}
