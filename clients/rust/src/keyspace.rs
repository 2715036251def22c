//! A handle to one keyspace, and its reads. The module `write` has the requests that change keys.
//!
//! Request builders start from the handle's defaults. Awaiting a request sends it.

use crate::answer::{BatchGetResult, BatchSiblingsResult, GetResult, SiblingsResult, WriteResult};
use crate::causal::KnownContexts;
use crate::client::Client;
use crate::error::Error;
use crate::pipeline::{PendingResponse, Pipeline};
use crate::retry::FinalError;
use crate::scan::{Range, Scan};
use crate::session::Session;
use crate::watch::Watch;
use crate::write::{BatchWrite, Guess, Write};
use bytes::Bytes;
use fulcrum_api::wire::Malformed;
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::{Condition, Level, Mutation, Version, WriteOp};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Types that can be used as a key or value: text or bytes.
pub trait IntoBytes {
    /// Converts this to bytes.
    fn into_bytes(self) -> Bytes;
}

macro_rules! into_bytes {
    ($($owned:ty),*; $($copied:ty),*) => {
        $(impl IntoBytes for $owned {
            fn into_bytes(self) -> Bytes {
                self.into()
            }
        })*
        $(impl IntoBytes for $copied {
            fn into_bytes(self) -> Bytes {
                Bytes::copy_from_slice(self.as_ref())
            }
        })*
    };
}
into_bytes!(Bytes, Vec<u8>, String; &str, &[u8], &String, &Vec<u8>);

impl IntoBytes for &Bytes {
    fn into_bytes(self) -> Bytes {
        self.clone()
    }
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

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

/// Options that every request can override.
#[derive(Clone)]
pub(crate) struct RequestOptions {
    pub(crate) level: Option<Level>,
    pub(crate) acceptable: Vec<Level>,
    pub(crate) latency_target: Option<Duration>,
    pub(crate) session: Option<Session>,
    pub(crate) deadline: Option<Duration>,
    /// 0 selects the keyspace's quorum.
    pub(crate) read_quorum: u32,
    /// 0 selects the keyspace's quorum.
    pub(crate) write_quorum: u32,
    /// All handles of a client to one keyspace share these.
    pub(crate) contexts: Arc<KnownContexts>,
}

impl RequestOptions {
    pub(crate) fn read_options(&self) -> Option<v1::ReadOptions> {
        if self.level.is_none() && self.acceptable.is_empty() && self.session.is_none() && self.read_quorum == 0 {
            return None;
        }
        Some(v1::ReadOptions {
            consistency: self.level.map(Into::into),
            acceptable: self.acceptable.iter().copied().map(Into::into).collect(),
            within_us: self.latency_target.map_or(0, |target| fulcrum_api::wire::types::micros(target).max(1)),
            session: self.token(),
            read_quorum: self.read_quorum,
        })
    }

    pub(crate) fn token(&self) -> Option<v1::SessionToken> {
        self.session.as_ref().map(Session::wire)
    }

    pub(crate) fn observe(&self, receipt: &fulcrum_types::Receipt) {
        self.contexts.observe_mode(receipt.mode);
        if let Some(session) = &self.session {
            session.observe(receipt);
        }
    }

    /// Converts the response to a get. Records its receipt and its context, even if the key has siblings.
    pub(crate) fn finish_get(&self, key: &Bytes, response: v1::GetResponse) -> Result<GetResult, Error> {
        let result = GetResult::from_wire(key, response);
        let (context, receipt) = match &result {
            Ok(found) => (&found.context, &found.receipt),
            Err(Error::Conflict(conflict)) => (&conflict.context, &conflict.receipt),
            Err(_) => return result,
        };

        self.observe(receipt);
        self.contexts.observe_read(key, context, receipt);
        result
    }

    pub(crate) fn observe_write(&self, key: &[u8], is_put: bool, written: &WriteResult) {
        self.observe(&written.receipt);
        self.contexts.observe_write(key, is_put, &written.outcome);
    }

    pub(crate) fn observe_all(&self, receipts: &[fulcrum_types::Receipt]) {
        receipts.iter().for_each(|receipt| self.observe(receipt));
    }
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

    /// Reads a key. If the key has siblings, the request fails with [`Error::Conflict`]. See [`Get::siblings`].
    pub fn get(&self, key: impl IntoBytes) -> Get<'_> {
        Get { keyspace: self, options: self.options.clone(), key: key.into_bytes() }
    }

    /// Sets the value of a key.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Write<'_> {
        let value = value.into_bytes();
        self.write(key, Mutation::Put { value, ttl: None })
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl IntoBytes) -> Write<'_> {
        self.write(key, Mutation::Delete)
    }

    /// Adds to a counter: a decimal `i64` in ASCII. An absent key counts as 0. [`WriteResult::counter`] is the new
    /// value.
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
    pub fn increment(&self, key: impl IntoBytes, by: i64) -> Write<'_> {
        self.write(key, Mutation::increment(by))
    }

    /// Sets the value of a key if the key still has this version. [`WriteResult::applied`] tells whether the write was
    /// applied. [`Write::only_if`] supports other conditions.
    pub fn compare_and_set(&self, key: impl IntoBytes, expected: Version, value: impl IntoBytes) -> Write<'_> {
        self.put(key, value).only_if(Condition::VersionIs(expected))
    }

    fn write(&self, key: impl IntoBytes, mutation: Mutation) -> Write<'_> {
        Write::new(self, WriteOp::new(key.into_bytes(), mutation))
    }

    /// Reads up to 1024 keys in one request. Each key is read on its own, so the result is not a snapshot across
    /// groups.
    pub fn batch_get<K: IntoBytes>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet<'_> {
        BatchGet {
            keyspace: self,
            options: self.options.clone(),
            keys: keys.into_iter().map(IntoBytes::into_bytes).collect(),
        }
    }

    /// Writes up to 1024 keys in one request. Each write has its own condition. All writes of one ordered group form
    /// one log entry.
    pub fn batch_write(&self, ops: impl IntoIterator<Item = WriteOp>) -> BatchWrite<'_> {
        BatchWrite::new(self, ops.into_iter().collect())
    }

    /// Reads a range of keys in order. See [`Scan`].
    pub fn scan(&self, range: Range) -> Scan {
        Scan::new(self.clone(), range)
    }

    /// Streams all changes from now on. See [`Watch`].
    pub fn watch(&self) -> Watch {
        Watch::new(self.clone())
    }
}

macro_rules! deadline {
    () => {
        /// Sets the time limit for the request, including all its retries.
        pub fn within(mut self, deadline: Duration) -> Self {
            self.options.deadline = Some(deadline);
            self
        }
    };
}

macro_rules! levels {
    () => {
        /// Sets the consistency level.
        pub fn at(mut self, level: Level) -> Self {
            self.options.level = Some(level);
            self
        }

        /// Accepts this weaker level if the requested one cannot arrive in time. Repeat the call to add more levels,
        /// best first. The receipt names the achieved level and the reason.
        pub fn or_at(mut self, level: Level) -> Self {
            self.options.acceptable.push(level);
            self
        }

        /// Asks for the strongest level that can arrive in this time. It has an effect only with [`Self::or_at`].
        /// A missed target is no error, unlike a missed deadline. The default is the deadline.
        pub fn latency_target(mut self, target: std::time::Duration) -> Self {
            self.options.latency_target = Some(target);
            self
        }

        /// Merges the values of this many replicas of a leaderless group. The keyspace's `read_quorum` is the default
        /// and the minimum for `session` reads. Other levels need one replica.
        pub fn quorum(mut self, replicas: u32) -> Self {
            self.options.read_quorum = replicas;
            self
        }
    };
}
pub(crate) use {deadline, levels};

macro_rules! awaited {
    ($request:ident -> $answer:ty) => {
        impl<'a> IntoFuture for $request<'a> {
            type Output = Result<$answer, Error>;
            type IntoFuture = BoxFuture<'a, Self::Output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.send())
            }
        }
    };
}
pub(crate) use awaited;

/// A get request. Await it to send it.
///
/// ```no_run
/// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::Level;
/// use std::time::Duration;
///
/// let got = orders.get("order:1").at(Level::Bounded(Duration::from_millis(500))).or_at(Level::Eventual).await?;
/// println!("{:?}, with the receipt {:?}", got.value, got.receipt);
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct Get<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    key: Bytes,
}

impl<'a> Get<'a> {
    levels!();
    deadline!();

    /// Returns all values of the key instead of [`Error::Conflict`]. In an ordered keyspace, a key has at most one.
    pub fn siblings(self) -> GetSiblings<'a> {
        GetSiblings(self)
    }

    fn request(&self) -> v1::GetRequest {
        v1::GetRequest {
            keyspace: self.keyspace.name.clone(),
            key: self.key.clone(),
            options: self.options.read_options(),
        }
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the key has siblings. [`Error::Request`] if the keyspace does not exist, or if no replica
    /// can prove an accepted level before the deadline.
    pub async fn send(self) -> Result<GetResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let answer = inner.call(&self.request(), until).await?;
        self.options.finish_get(&self.key, answer)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline.
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<GetResult>, Error> {
        self.submit_as(pipeline, |result| result).await
    }

    /// Submits the request. `convert` gives the result its type.
    async fn submit_as<T: Send + 'static>(
        self,
        pipeline: &Pipeline,
        convert: impl FnOnce(Result<GetResult, Error>) -> Result<T, Error> + Send + 'static,
    ) -> Result<PendingResponse<T>, Error> {
        let until = self.keyspace.client.inner.until(self.options.deadline);
        let op = Op::Get(self.request());

        let Self { options, key, .. } = self;
        let finish = move |result: Result<Answer, FinalError>| match result? {
            Answer::Get(response) => convert(options.finish_get(&key, response)),
            _ => Err(Malformed("unexpected response type for a get".into()).into()),
        };
        pipeline.submit(op, Guess::None, until, finish).await
    }
}
awaited!(Get -> GetResult);

/// A get request that returns all values of the key. Await it to send it.
///
/// ```no_run
/// # async fn example(carts: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// let read = carts.get("alice").siblings().await?;
/// carts.put("alice", "apples, pears").replacing(&read).await?;
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct GetSiblings<'a>(Get<'a>);

impl GetSiblings<'_> {
    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// As for [`Get::send`], except for [`Error::Conflict`].
    pub async fn send(self) -> Result<SiblingsResult, Error> {
        SiblingsResult::of(self.0.send().await)
    }

    /// Submits the request to a pipeline. See [`Get::submit`].
    ///
    /// # Errors
    /// The pipeline stays full until the deadline.
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<SiblingsResult>, Error> {
        self.0.submit_as(pipeline, SiblingsResult::of).await
    }
}
awaited!(GetSiblings -> SiblingsResult);

/// A batch of gets. Await it to send it.
///
/// The response has at most 16 MiB, and 8 MiB from one group. Keys whose values do not fit fail on their own, so read
/// them in another batch.
///
/// ```no_run
/// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// for item in orders.batch_get(["order:1", "order:2"]).await?.items {
///     println!("{item:?}");
/// }
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct BatchGet<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    keys: Vec<Bytes>,
}

impl<'a> BatchGet<'a> {
    levels!();
    deadline!();

    /// Returns all values of each key. Otherwise the whole batch fails with [`Error::Conflict`] if a key has siblings.
    pub fn siblings(self) -> BatchGetSiblings<'a> {
        BatchGetSiblings(self)
    }

    async fn send(self) -> Result<BatchGetResult, Error> {
        let answer = self.fetch().await?;
        let got = BatchGetResult::from_wire(answer, &self.keys);
        self.options.observe_all(match &got {
            Ok(got) => &got.receipts,
            Err(Error::Conflict(conflict)) => std::slice::from_ref(&conflict.receipt),
            Err(_) => &[],
        });
        got
    }

    async fn fetch(&self) -> Result<v1::BatchGetResponse, Error> {
        let inner = &self.keyspace.client.inner;
        let request = v1::BatchGetRequest {
            keyspace: self.keyspace.name.clone(),
            keys: self.keys.clone(),
            options: self.options.read_options(),
        };
        let answer = inner.call(&request, inner.until(self.options.deadline)).await?;
        for (key, item) in self.keys.iter().zip(&answer.items) {
            self.options.contexts.forget_other(key, &item.context);
        }
        Ok(answer)
    }
}
awaited!(BatchGet -> BatchGetResult);

/// A batch of gets that returns all values of each key. Await it to send it.
#[must_use = "a request is sent when awaited"]
pub struct BatchGetSiblings<'a>(BatchGet<'a>);

impl BatchGetSiblings<'_> {
    async fn send(self) -> Result<BatchSiblingsResult, Error> {
        let got = BatchSiblingsResult::from_wire(self.0.fetch().await?, self.0.keys.len())?;
        self.0.options.observe_all(&got.receipts);
        Ok(got)
    }
}
awaited!(BatchGetSiblings -> BatchSiblingsResult);
