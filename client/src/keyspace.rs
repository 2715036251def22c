//! A handle to one keyspace, and its requests.
//!
//! Request builders start from the handle's defaults. Awaiting a request sends it.

use crate::answer::{BatchGetResult, BatchWriteResult, GetResult, WriteResult};
use crate::client::Client;
use crate::error::Error;
use crate::identity::IdempotencyKeyGuard;
use crate::pipeline::{PendingResponse, Pipeline};
use crate::scan::{Range, Scan};
use crate::session::Session;
use crate::watch::Watch;
use bytes::Bytes;
use fulcrum_common::wire::types::{condition_to_wire, millis};
use fulcrum_common::wire::v1;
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
#[derive(Clone)]
pub struct Keyspace {
    pub(crate) client: Client,
    pub(crate) name: String,
    pub(crate) options: RequestOptions,
}

/// Options that every request can override.
#[derive(Clone, Default)]
pub(crate) struct RequestOptions {
    pub(crate) level: Option<Level>,
    pub(crate) acceptable: Vec<Level>,
    pub(crate) session: Option<Session>,
    pub(crate) deadline: Option<Duration>,
}

impl RequestOptions {
    pub(crate) fn read_options(&self) -> Option<v1::ReadOptions> {
        if self.level.is_none() && self.acceptable.is_empty() && self.session.is_none() {
            return None;
        }
        Some(v1::ReadOptions {
            consistency: self.level.map(Into::into),
            acceptable: self.acceptable.iter().copied().map(Into::into).collect(),
            session: self.token(),
        })
    }

    pub(crate) fn token(&self) -> Option<v1::SessionToken> {
        self.session.as_ref().map(Session::wire)
    }

    pub(crate) fn observe(&self, receipt: &fulcrum_types::Receipt) {
        if let Some(session) = &self.session {
            session.observe(receipt);
        }
    }

    fn observe_all(&self, receipts: &[fulcrum_types::Receipt]) {
        receipts.iter().for_each(|receipt| self.observe(receipt));
    }
}

impl Keyspace {
    pub(crate) fn new(client: Client, name: String) -> Self {
        Self {
            client,
            name,
            options: RequestOptions::default(),
        }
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

    /// Reads a key.
    pub fn get(&self, key: impl IntoBytes) -> Get<'_> {
        Get {
            keyspace: self,
            options: self.options.clone(),
            key: key.into_bytes(),
        }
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

    /// Sets the value of a key if the key still has this version. [`WriteResult::applied`] tells whether the write was
    /// applied. [`Write::only_if`] supports other conditions.
    pub fn compare_and_set(&self, key: impl IntoBytes, expected: Version, value: impl IntoBytes) -> Write<'_> {
        self.put(key, value).only_if(Condition::VersionIs(expected))
    }

    fn write(&self, key: impl IntoBytes, mutation: Mutation) -> Write<'_> {
        Write {
            keyspace: self,
            options: self.options.clone(),
            op: WriteOp::new(key.into_bytes(), mutation),
        }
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

    /// Writes up to 1024 keys in one request. Each write has its own condition. All writes of one group form one log
    /// entry.
    pub fn batch_write(&self, ops: impl IntoIterator<Item = WriteOp>) -> BatchWrite<'_> {
        BatchWrite {
            keyspace: self,
            options: self.options.clone(),
            ops: ops.into_iter().collect(),
        }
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

        /// Accepts this weaker level if the requested one is not available. Repeat the call to add more levels, best
        /// first. If no accepted level is available, the request fails. The receipt names the achieved level.
        pub fn or_at(mut self, level: Level) -> Self {
            self.options.acceptable.push(level);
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

/// A get request. Await it to send it.
#[must_use = "a request is sent when awaited"]
pub struct Get<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    key: Bytes,
}

impl Get<'_> {
    levels!();
    deadline!();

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
    /// See [`Error::action`].
    pub async fn send(self) -> Result<GetResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let answer = inner.call(self.request(), until).await;
        let got = GetResult::from_wire(answer.map_err(|final_error| final_error.error())?)?;
        self.options.observe(&got.receipt);
        Ok(got)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline.
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<GetResult>, Error> {
        let until = self.keyspace.client.inner.until(self.options.deadline);
        pipeline.get(self.request(), self.options, until).await
    }
}
awaited!(Get -> GetResult);

/// A put or delete, optionally with a condition. Await it to send it.
#[must_use = "a request is sent when awaited"]
pub struct Write<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    op: WriteOp,
}

impl Write<'_> {
    deadline!();

    /// Applies the write only if the condition holds. [`WriteResult::applied`] tells whether the write was applied.
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.op.condition = condition;
        self
    }

    /// Lets the value expire after this time, measured by the group's replicated time. Has no effect on a delete.
    pub fn expires_in(mut self, after: Duration) -> Self {
        if let Mutation::Put { ttl, .. } = &mut self.op.mutation {
            *ttl = Some(after);
        }
        self
    }

    /// Lets the value expire at this replicated time, in milliseconds since the Unix epoch. Has no effect on a delete.
    pub fn expires_at_ms(mut self, expires_at_ms: u64) -> Self {
        if let Some(value) = self.op.mutation.value().cloned() {
            self.op.mutation = Mutation::PutUntil { value, expires_at_ms };
        }
        self
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// See [`Error::action`].
    pub async fn send(self) -> Result<WriteResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let name = &self.keyspace.name;
        let key = &self.op.key;
        let (answer, key_guard) = match self.op.mutation.value() {
            Some(value) => {
                let put = |idempotency| self.put(value.clone(), idempotency);
                inner.write(name, key, until, put).await?
            }
            None => {
                inner
                    .write(name, key, until, |idempotency| self.delete(idempotency))
                    .await?
            }
        };
        let written = WriteResult::from_wire(answer, key_guard.key)?;
        self.options.observe(&written.receipt);
        Ok(written)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline, or no router issues a client id.
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<WriteResult>, Error> {
        use v1::pipeline_op::Op;
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let key_guard: Arc<IdempotencyKeyGuard> = Arc::new(inner.next_key(until).await?);
        let op = match self.op.mutation.value() {
            Some(value) => Op::Put(self.put(value.clone(), key_guard.key.into())),
            None => Op::Delete(self.delete(key_guard.key.into())),
        };
        pipeline.write(op, key_guard, self.options, until).await
    }

    fn put(&self, value: Bytes, idempotency: v1::IdempotencyKey) -> v1::PutRequest {
        let (ttl_ms, expires_at_ms) = match &self.op.mutation {
            Mutation::Put { ttl, .. } => (ttl.map_or(0, millis), 0),
            Mutation::PutUntil { expires_at_ms, .. } => (0, (*expires_at_ms).max(1)),
            Mutation::Delete => (0, 0),
        };
        v1::PutRequest {
            keyspace: self.keyspace.name.clone(),
            key: self.op.key.clone(),
            value,
            ttl_ms,
            expires_at_ms,
            condition: condition_to_wire(self.op.condition.clone()),
            idempotency: Some(idempotency),
            session: self.options.token(),
        }
    }

    fn delete(&self, idempotency: v1::IdempotencyKey) -> v1::DeleteRequest {
        v1::DeleteRequest {
            keyspace: self.keyspace.name.clone(),
            key: self.op.key.clone(),
            condition: condition_to_wire(self.op.condition.clone()),
            idempotency: Some(idempotency),
            session: self.options.token(),
        }
    }
}
awaited!(Write -> WriteResult);

/// A batch of gets. Await it to send it.
#[must_use = "a request is sent when awaited"]
pub struct BatchGet<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    keys: Vec<Bytes>,
}

impl BatchGet<'_> {
    levels!();
    deadline!();

    async fn send(self) -> Result<BatchGetResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let expected = self.keys.len();
        let request = v1::BatchGetRequest {
            keyspace: self.keyspace.name.clone(),
            keys: self.keys,
            options: self.options.read_options(),
        };
        let answer = inner
            .call(request, until)
            .await
            .map_err(|final_error| final_error.error())?;
        let got = BatchGetResult::from_wire(answer, expected)?;
        self.options.observe_all(&got.receipts);
        Ok(got)
    }
}
awaited!(BatchGet -> BatchGetResult);

/// A batch of writes. Await it to send it.
#[must_use = "a request is sent when awaited"]
pub struct BatchWrite<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    ops: Vec<WriteOp>,
}

impl BatchWrite<'_> {
    deadline!();

    async fn send(self) -> Result<BatchWriteResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let name = &self.keyspace.name;
        let keys: Vec<Bytes> = self.ops.iter().map(|op| op.key.clone()).collect();
        let first = keys.first().cloned().unwrap_or_default();
        let writes: Vec<v1::Write> = self.ops.into_iter().map(Into::into).collect();
        let request = |idempotency| v1::BatchWriteRequest {
            keyspace: name.clone(),
            writes: writes.clone(),
            idempotency: Some(idempotency),
            session: self.options.token(),
        };
        let (answer, key_guard) = inner.write(name, &first, until, request).await?;
        let written = BatchWriteResult::from_wire(answer, name, keys, key_guard)?;
        self.options.observe_all(&written.receipts);
        Ok(written)
    }
}
awaited!(BatchWrite -> BatchWriteResult);
