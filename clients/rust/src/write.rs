//! Requests that change keys: puts, deletes, increments, batches and read-modify-write.

use crate::answer::{BatchSiblingsResult, BatchWriteResult, SiblingsResult, WriteResult};
use crate::backoff;
use crate::causal::{check_ordered, context_read, is_wrong_guess};
use crate::error::{Error, UnfinishedWrite};
use crate::keyspace::{IntoBytes, Keyspace, RequestOptions, awaited, deadline};
use crate::pipeline::{PendingResponse, Pipeline};
use crate::retry::FinalError;
use bytes::Bytes;
use fulcrum_api::wire::types::{condition_to_wire, ttl_to_wire};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::{pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::{Condition, Mutation, RequestError, Sibling, WriteOp};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

macro_rules! write_quorum {
    () => {
        /// Waits until this many replicas of a leaderless group have stored the write. The keyspace's `write_quorum` is
        /// the default and the minimum.
        pub fn quorum(mut self, replicas: u32) -> Self {
            self.options.write_quorum = replicas;
            self
        }
    };
}

/// A put, delete or increment. Await it to send it.
///
/// In a leaderless keyspace, a put or delete replaces the values that its causal context covers. By default, that is
/// the last context that this client has seen for the key. If the client knows none, it reads the key first, which
/// needs the read right. Such a write can replace a value that the caller has never seen. [`Keyspace::update`] and
/// [`Write::context`] never do that.
///
/// ```no_run
/// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::Condition;
/// use std::time::Duration;
///
/// let written = orders.put("lock", "alice").only_if(Condition::Absent).expires_in(Duration::from_secs(30)).await?;
/// println!("took the lock: {}", written.applied());
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct Write<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    op: WriteOp,
    /// Whether the caller has chosen `op.context`, which may be empty.
    has_context: bool,
}

/// What the client assumes about the keyspace when it sends a write. See [`crate::causal`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guess {
    /// The write needs no context from the client.
    None,
    Ordered,
    KnownContext,
    /// The keyspace is leaderless, and the client knows no context of the key.
    UnknownContext,
}

impl<'a> Write<'a> {
    deadline!();
    write_quorum!();

    pub(crate) fn new(keyspace: &'a Keyspace, op: WriteOp) -> Self {
        Self { keyspace, options: keyspace.options.clone(), op, has_context: false }
    }

    /// Applies the write only if the condition holds. [`WriteResult::applied`] tells whether the write was applied.
    /// Leaderless keyspaces have no conditions, and increments have only [`Write::at_least`].
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.op.condition = condition;
        self
    }

    /// Replaces only the values that this causal context covers. Other values of the leaderless key remain as siblings.
    pub fn context(mut self, context: Bytes) -> Self {
        (self.op.context, self.has_context) = (context, true);
        self
    }

    /// Sends the write without a context, and without reading the key first. In a leaderless keyspace, a put then adds
    /// a sibling, and a delete removes nothing.
    pub fn blind(self) -> Self {
        self.context(Bytes::new())
    }

    /// Replaces the values of an earlier read, and no others. A leaderless keyspace keeps newer values as siblings. An
    /// ordered keyspace does not apply the write if the key has changed.
    pub fn replacing(self, read: &SiblingsResult) -> Self {
        if read.receipt.mode.is_ordered() {
            self.only_if(read.version.map_or(Condition::Absent, Condition::VersionIs))
        } else {
            self.context(read.context.clone())
        }
    }

    /// Lets the value expire after this time, measured by the group's replicated time. Leaderless groups use their wall
    /// clocks. For an increment, the time applies only if it creates the key, and the keyspace must be ordered. A
    /// delete ignores it.
    pub fn expires_in(mut self, after: Duration) -> Self {
        if let Mutation::Put { ttl, .. } | Mutation::Increment { ttl, .. } = &mut self.op.mutation {
            *ttl = Some(after);
        }
        self
    }

    /// Applies an increment only if the counter then has at least this value. [`WriteResult::applied`] tells whether it
    /// was applied. The keyspace must be ordered. Puts and deletes ignore the bound.
    pub fn at_least(mut self, bound: i64) -> Self {
        if let Mutation::Increment { at_least, .. } = &mut self.op.mutation {
            *at_least = Some(bound);
        }
        self
    }

    /// Lets the value expire at this replicated time, in milliseconds since the Unix epoch. Only a put can expire.
    pub fn expires_at_ms(mut self, expires_at_ms: u64) -> Self {
        if let Some(value) = self.op.mutation.value().cloned() {
            self.op.mutation = Mutation::PutUntil { value, expires_at_ms };
        }
        self
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the write may have been applied. [`Error::Request`] if the cluster rejects it, for example
    /// because too few replicas are in sync. A condition that does not hold is no error.
    pub async fn send(mut self) -> Result<WriteResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let guess = self.guess(until).await?;
        let send = |idempotency| {
            let op = self.request(idempotency);
            async move {
                if guess != Guess::UnknownContext {
                    match inner.call_write(&op, until).await {
                        Err(FinalError::Rejected(error)) if guess == Guess::KnownContext && is_wrong_guess(&error) => {}
                        answer => return answer,
                    }
                }
                // The box keeps the future of all other writes small.
                Box::pin(inner.write_with_fresh_context(op, until)).await
            }
        };
        let (answer, key_guard) = inner.write(self.keyspace, &self.op.key, until, send).await?;
        finish_write(&self.options, &self.op, guess, WriteResult::from_wire(answer, key_guard.key)?)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response. In a leaderless keyspace, unanswered writes of one key are concurrent and can become siblings.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline, or no router issues a client id.
    pub async fn submit(mut self, pipeline: &Pipeline) -> Result<PendingResponse<WriteResult>, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let guess = self.guess(until).await?;
        let key_guard = inner.next_key(until).await?;
        let request = self.request(key_guard.key.into());

        // The closure keeps the idempotency key unfinished, even if the caller drops the `PendingResponse`.
        let keyspace = self.keyspace.name.clone();
        let Self { options, op, .. } = self;
        let finish = move |result| {
            let reason = match result {
                Ok(Answer::Write(response)) => {
                    return finish_write(&options, &op, guess, WriteResult::from_wire(response, key_guard.key)?);
                }
                Ok(_) => "unexpected response type for a write".into(),
                Err(FinalError::Unknown(reason)) => reason,
                Err(error) => return Err(error.into()),
            };
            let is_leaderless = options.contexts.is_leaderless();
            let write = UnfinishedWrite { keyspace, key: op.key, key_guard: Arc::new(key_guard), is_leaderless };
            Err(Error::Unknown { reason, write })
        };
        pipeline.submit(request, guess, until, finish).await
    }

    /// Learns the mode if the write depends on it, and adds the known context to the write.
    async fn guess(&mut self, until: Instant) -> Result<Guess, Error> {
        let has_condition = self.op.condition != Condition::None;
        if self.op.is_increment() && (has_condition || !self.op.context.is_empty()) {
            let reason =
                "an increment has no context, and no condition except `at_least`; it was not sent; omit them".into();
            return Err(Error::Config { reason });
        }
        let known = self.options.contexts.take(&self.op.key);
        if has_condition {
            return Ok(Guess::None);
        }
        let is_leaderless = self.keyspace.is_leaderless(until).await?;
        Ok(match known {
            _ if self.op.is_increment() || self.has_context => Guess::None,
            Some(context) => {
                self.op.context = context;
                Guess::KnownContext
            }
            None if is_leaderless => Guess::UnknownContext,
            None => Guess::Ordered,
        })
    }

    fn request(&self, idempotency: v1::IdempotencyKey) -> Op {
        let (keyspace, key) = (self.keyspace.name.clone(), self.op.key.clone());
        let idempotency = Some(idempotency);
        let session = self.options.token();
        let (condition, context) = (condition_to_wire(self.op.condition.clone()), self.op.context.clone());
        let write_quorum = self.options.write_quorum;
        let (value, ttl_ms, expires_at_ms) = match &self.op.mutation {
            Mutation::Put { value, ttl } => (value.clone(), ttl_to_wire(*ttl), 0),
            Mutation::PutUntil { value, expires_at_ms } => (value.clone(), 0, (*expires_at_ms).max(1)),
            Mutation::Delete => {
                return Op::Delete(v1::DeleteRequest {
                    keyspace,
                    key,
                    condition,
                    idempotency,
                    session,
                    context,
                    write_quorum,
                });
            }
            &Mutation::Increment { by, ttl, at_least } => {
                let ttl_ms = ttl_to_wire(ttl);
                return Op::Increment(v1::IncrementRequest {
                    keyspace,
                    key,
                    by,
                    idempotency,
                    session,
                    write_quorum,
                    ttl_ms,
                    at_least,
                });
            }
            Mutation::Renew { .. } => unreachable!("only a batch can contain a renewal"),
        };
        Op::Put(v1::PutRequest {
            keyspace,
            key,
            value,
            ttl_ms,
            expires_at_ms,
            condition,
            idempotency,
            session,
            context,
            write_quorum,
        })
    }
}
awaited!(Write -> WriteResult);

/// Records the result of a write in the session and the known contexts. Fails if the guess about the mode was wrong.
fn finish_write(
    options: &RequestOptions,
    op: &WriteOp,
    guess: Guess,
    written: WriteResult,
) -> Result<WriteResult, Error> {
    let is_put = op.mutation.value().is_some();
    options.observe_write(&op.key, is_put, &written);
    if guess == Guess::Ordered {
        check_ordered(&written.receipt)?;
    }
    Ok(written)
}

impl Keyspace {
    /// Reads a key, passes its values to `merge`, and replaces them with the result. An absent key has no values. Only
    /// a key of a leaderless keyspace can have more than one.
    ///
    /// A concurrent update is not lost. A leaderless keyspace with `conflicts = siblings` keeps it as a sibling, which
    /// the next update merges. In an ordered keyspace, this method uses compare-and-set, and calls `merge` again if the
    /// key has changed.
    ///
    /// ```no_run
    /// # use std::collections::BTreeSet;
    /// # async fn example(carts: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// // The new cart contains the items of all siblings, and pears.
    /// carts.update("alice", |siblings| {
    ///     let items = siblings.iter().flat_map(|cart| cart.value.split(|byte| *byte == b','));
    ///     let items: BTreeSet<&[u8]> = items.chain([&b"pears"[..]]).collect();
    ///     Vec::from_iter(items).join(&b',')
    /// }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As for [`Get::send`](crate::Get::send) and [`Write::send`], except for [`Error::Conflict`]. The handle's
    /// deadline limits all attempts together.
    pub async fn update<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        mut merge: impl FnMut(&[Sibling]) -> V,
    ) -> Result<WriteResult, Error> {
        let (key, inner) = (key.into_bytes(), &self.client.inner);
        let until = inner.until(self.options.deadline);
        let left = || until.saturating_duration_since(Instant::now());
        let mut failed = 0;
        loop {
            let read = self.get(&key).within(left()).siblings().send().await?;
            let put = self.put(&key, merge(&read.values)).replacing(&read);
            match put.within(left()).send().await {
                Ok(written) if !written.applied() => failed += 1,
                answer => return answer,
            }
            let pause = backoff::pause_after(failed);
            if left() <= 2 * pause {
                return Err(Error::Request(RequestError::DeadlineExceeded));
            }
            tokio::time::sleep(pause).await;
        }
    }
}

/// A batch of writes. Await it to send it.
///
/// In a leaderless keyspace, the client first reads the contexts of all puts and deletes that have none. If several of
/// these writes have the same key, it sends only the last one, and reports its result for all of them.
///
/// The keys and values of a batch have at most 8 MiB. A batch can also extend expiries, with [`WriteOp::renew`].
///
/// ```no_run
/// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::{Mutation, WriteOp};
///
/// let deletes = ["order:1", "order:2"].map(|key| WriteOp::new(key, Mutation::Delete));
/// let failed = orders.batch_write(deletes).await?.items.iter().filter(|item| item.is_err()).count();
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct BatchWrite<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    ops: Vec<WriteOp>,
    is_blind: bool,
}

impl<'a> BatchWrite<'a> {
    deadline!();
    write_quorum!();

    pub(crate) fn new(keyspace: &'a Keyspace, ops: Vec<WriteOp>) -> Self {
        Self { keyspace, options: keyspace.options.clone(), ops, is_blind: false }
    }

    /// Sends the writes as they are, without reading contexts first. See [`Write::blind`].
    pub fn blind(mut self) -> Self {
        self.is_blind = true;
        self
    }

    async fn send(self) -> Result<BatchWriteResult, Error> {
        let until = self.keyspace.client.inner.until(self.options.deadline);
        let is_leaderless = self.keyspace.is_leaderless(until).await?;
        if is_leaderless && self.ops.iter().any(|op| self.needs_context(op)) {
            return self.send_with_contexts(until).await;
        }
        let written = self.send_ops(&self.ops, until).await?;
        if self.ops.iter().any(|op| self.needs_context(op)) {
            written.receipts.iter().try_for_each(check_ordered)?;
        }
        Ok(written)
    }

    fn needs_context(&self, op: &WriteOp) -> bool {
        !self.is_blind && op.context.is_empty() && op.condition == Condition::None && !op.is_increment()
    }

    /// Reads the missing contexts, and sends the writes whose context could be read.
    async fn send_with_contexts(&self, until: Instant) -> Result<BatchWriteResult, Error> {
        let numbered = self.ops.iter().enumerate();
        let lacking = numbered.clone().filter(|(_, op)| self.needs_context(op));
        let last_writes: HashMap<&Bytes, usize> = lacking.map(|(place, op)| (&op.key, place)).collect();
        let keys: Vec<Bytes> = last_writes.keys().map(|key| (*key).clone()).collect();
        let read = self.read(&keys, until).await?;
        // In an ordered group, every write has its own result, and a condition can depend on an earlier write.
        let skips_replaced = read.receipts.iter().any(|receipt| !receipt.mode.is_ordered());
        let mut found: HashMap<&Bytes, _> = keys.iter().zip(read.items).collect();
        let sender = |place: usize, op: &WriteOp| match last_writes.get(&op.key) {
            Some(last) if skips_replaced && self.needs_context(op) => *last,
            _ => place,
        };
        let mut sent = Vec::new();
        // For each write that is not skipped: its place in `sent`, or the error of its read.
        let mut places: HashMap<usize, Result<usize, RequestError>> = HashMap::new();
        for (place, op) in numbered.clone().filter(|(place, op)| sender(*place, op) == *place) {
            let context = match self.needs_context(op).then(|| found.remove(&op.key)).flatten() {
                Some(read) => read.map(|siblings| siblings.context),
                None => Ok(op.context.clone()),
            };
            let next = sent.len();
            let added = context.map(|context| sent.push(op.clone().with_context(context)));
            places.insert(place, added.map(|()| next));
        }
        let mut written =
            if sent.is_empty() { BatchWriteResult::default() } else { self.send_ops(&sent, until).await? };
        let item = |(place, op)| places[&sender(place, op)].clone().and_then(|at| written.items[at].clone());
        written.items = numbered.map(item).collect();
        Ok(written)
    }

    async fn read(&self, keys: &[Bytes], until: Instant) -> Result<BatchSiblingsResult, Error> {
        if keys.is_empty() {
            return Ok(BatchSiblingsResult::default());
        }
        let request = v1::BatchGetRequest {
            keyspace: self.keyspace.name.clone(),
            keys: keys.to_vec(),
            options: Some(context_read(self.options.token())),
        };
        let answer = self.keyspace.client.inner.call(&request, until).await?;
        BatchSiblingsResult::from_wire(answer, keys.len())
    }

    async fn send_ops(&self, ops: &[WriteOp], until: Instant) -> Result<BatchWriteResult, Error> {
        let inner = &self.keyspace.client.inner;
        let keys: Vec<Bytes> = ops.iter().map(|op| op.key.clone()).collect();
        keys.iter().for_each(|key| drop(self.options.contexts.take(key)));
        let first = keys.first().cloned().unwrap_or_default();
        let send = |idempotency| {
            let request = v1::BatchWriteRequest {
                keyspace: self.keyspace.name.clone(),
                writes: ops.iter().cloned().map(Into::into).collect(),
                idempotency: Some(idempotency),
                session: self.options.token(),
                write_quorum: self.options.write_quorum,
            };
            async move { inner.call(&request, until).await }
        };
        let (answer, key_guard) = inner.write(self.keyspace, &first, until, send).await?;
        let written = BatchWriteResult::from_wire(answer, &self.keyspace.name, keys, key_guard)?;
        self.options.observe_all(&written.receipts);
        Ok(written)
    }
}
awaited!(BatchWrite -> BatchWriteResult);
