//! A handle to one keyspace. It creates the requests of the modules `get`, `write`, `batch_write`, `scan` and `watch`.
//!
//! A request starts with the handle's options. Awaiting a request sends it.

use crate::batch_write::BatchWrite;
use crate::client::Client;
use crate::error::Error;
use crate::get::{BatchGet, Get};
use crate::into_bytes::IntoBytes;
use crate::options::RequestOptions;
use crate::scan::{Range, Scan};
use crate::session::Session;
use crate::watch::Watch;
use crate::write::Write;
use fulcrum_types::{Condition, Level, Mutation, Version, WriteOp};
use std::time::Duration;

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

impl Keyspace {
    pub(crate) fn new(client: Client, name: String) -> Self {
        let options = RequestOptions {
            level: None,
            acceptable: Vec::new(),
            latency_target: None,
            session: None,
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
    /// [`RequestError::Invalid`](crate::RequestError::Invalid) if the text is not a session token.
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

    /// Reads a key. [`Get::siblings`] returns all values of a leaderless key.
    ///
    /// # Errors
    /// See [`Get::send`].
    pub fn get(&self, key: impl IntoBytes) -> Get<'_> {
        Get::new(self, key.into_bytes())
    }

    /// Sets the value of a key.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Write<'_> {
        let value = value.into_bytes();
        self.write(key, Mutation::Put { value, ttl: None })
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub fn delete(&self, key: impl IntoBytes) -> Write<'_> {
        self.write(key, Mutation::Delete)
    }

    /// Adds to a counter: a decimal `i64` in ASCII. An absent key counts as 0.
    /// [`WriteResult::counter`](crate::WriteResult::counter) is the new value.
    ///
    /// In an ordered keyspace, the client retries the increment like any write, and it is applied once. A leaderless
    /// keyspace needs `conflicts = counter`. It cannot recognise a retry, so a lost response ends the request with
    /// [`Error::Unknown`].
    ///
    /// ```no_run
    /// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// // `None` if no apple is left.
    /// let left = orders.increment("apples", -1).at_least(0).await?.counter();
    /// // The counter starts again one minute after the first call.
    /// let calls = orders.increment("calls/alice", 1).expires_in(std::time::Duration::from_secs(60)).await?.counter();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Write::send`]. The code is `NOT_INCREMENTED` if the value is no counter, or would overflow.
    pub fn increment(&self, key: impl IntoBytes, by: i64) -> Write<'_> {
        self.write(key, Mutation::increment(by))
    }

    /// Sets the value of a key if the key still has this version. [`WriteResult::applied`](crate::WriteResult::applied)
    /// tells whether the write was applied. [`Write::only_if`] supports other conditions.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub fn compare_and_set(&self, key: impl IntoBytes, expected: Version, value: impl IntoBytes) -> Write<'_> {
        self.put(key, value).only_if(Condition::VersionIs(expected))
    }

    fn write(&self, key: impl IntoBytes, mutation: Mutation) -> Write<'_> {
        Write::new(self, WriteOp::new(key.into_bytes(), mutation))
    }

    /// Reads up to 1024 keys in one request. Each key is read on its own, so the result is not a snapshot across
    /// groups.
    ///
    /// # Errors
    /// As for [`Get::send`]. The failure of a single key is in its item.
    pub fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet<'_> {
        BatchGet::new(self, keys.into_iter().map(IntoBytes::into_bytes).collect())
    }

    /// Writes up to 1024 keys in one request. Each write has its own condition. All writes of one ordered group form
    /// one log entry.
    ///
    /// # Errors
    /// As for [`Write::send`]. The failure of a single write is in its item.
    pub fn batch_write(&self, ops: impl IntoIterator<Item = WriteOp>) -> BatchWrite<'_> {
        BatchWrite::new(self, ops.into_iter().collect())
    }

    /// Reads a range of keys in order. See [`Scan`].
    ///
    /// # Errors
    /// See [`Scan::pages`].
    pub fn scan(&self, range: Range) -> Scan {
        Scan::new(self.clone(), range)
    }

    /// Streams all changes from now on. See [`Watch`].
    ///
    /// # Errors
    /// See [`Watch::events`].
    pub fn watch(&self) -> Watch {
        Watch::new(self.clone())
    }
}
