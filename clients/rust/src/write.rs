//! Requests that change one key: puts, deletes and increments.
//!
//! In a leaderless keyspace, a put or delete needs a causal context, which names the values that it replaces. A write
//! therefore first gets a [`ContextPlan`]. The client then sends it under one idempotency key for all attempts, and
//! records the response in the session and the cached contexts.

use crate::answer::{SiblingsResult, WriteResult};
use crate::causal::{check_ordered, is_outdated_context};
use crate::client::ClientInner;
use crate::error::{Error, UnfinishedWrite};
use crate::keyspace::Keyspace;
use crate::options::{RequestOptions, deadline_method, into_future, write_quorum_method};
use crate::pipeline::{PendingResponse, Pipeline};
use crate::retry::FinalError;
use bytes::Bytes;
use fulcrum_api::wire::types::{condition_to_wire, ttl_to_wire};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::{pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::{Condition, Mutation, WriteOp};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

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
    /// The first mistake in the arguments. The write then fails without being sent.
    mistake: Option<Box<Error>>,
}

/// How a write gets its causal context. See [`crate::causal`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContextPlan {
    /// The write is an increment, has a condition, or has the caller's own context.
    Unneeded,
    /// The keyspace was ordered in the last response, so the write has no context. Its receipt must confirm the mode.
    AssumeOrdered,
    /// The keyspace is leaderless, and the write has the last context that the client has seen.
    Cached,
    /// The keyspace is leaderless, and the client knows no context of the key.
    ReadFirst,
}

impl<'a> Write<'a> {
    deadline_method!();
    write_quorum_method!();

    pub(crate) fn new(keyspace: &'a Keyspace, op: WriteOp) -> Self {
        Self { keyspace, options: keyspace.options.clone(), op, has_context: false, mistake: None }
    }

    /// Records a mistake in the arguments, so that the methods of the builder need not return errors.
    pub(crate) fn failing_with(mut self, error: Error) -> Self {
        self.mistake.get_or_insert(Box::new(error));
        self
    }

    /// Applies the write only if the condition holds. [`WriteResult::applied`] tells whether the write was applied.
    /// Leaderless keyspaces have no conditions, and increments have only [`Write::at_least`].
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.op.condition = condition;
        self
    }

    /// Replaces only the values that this causal context covers. Other values of the leaderless key remain as siblings.
    pub fn context(mut self, context: Bytes) -> Self {
        self.op.context = context;
        self.has_context = true;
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
    /// time of 0 is invalid, and so is an expiry of a delete.
    pub fn expires_in(mut self, after: Duration) -> Self {
        let (Mutation::Put { ttl, .. } | Mutation::Increment { ttl, .. }) = &mut self.op.mutation else {
            let reason = "`expires_in` fits no delete and no put with `expires_at_ms`; nothing was written; omit it";
            return self.failing_with(Error::invalid(reason));
        };
        *ttl = Some(after);
        self
    }

    /// Applies an increment only if the counter then has at least this value. [`WriteResult::applied`] tells whether it
    /// was applied. The keyspace must be ordered. A put or delete with a bound is invalid.
    pub fn at_least(mut self, bound: i64) -> Self {
        let Mutation::Increment { at_least, .. } = &mut self.op.mutation else {
            return self
                .failing_with(Error::invalid("only an increment has `at_least`; nothing was written; use `only_if`"));
        };
        *at_least = Some(bound);
        self
    }

    /// Lets the value expire at this replicated time, in milliseconds since the Unix epoch. 0 means never, as in the
    /// result of a read. It is valid only for a put without [`Write::expires_in`].
    ///
    /// A time in the past replaces the key's value with an expired one. The router rejects a time in seconds.
    pub fn expires_at_ms(mut self, expires_at_ms: u64) -> Self {
        let Mutation::Put { value, ttl: None } = &self.op.mutation else {
            let reason =
                "`expires_at_ms` fits only a put without another expiry; nothing was written; use `expires_in`";
            return self.failing_with(Error::invalid(reason));
        };
        if expires_at_ms > 0 {
            self.op.mutation = Mutation::PutUntil { value: value.clone(), expires_at_ms };
        }
        self
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the write may have been applied. [`Error::Request`] if the cluster rejects it, for example
    /// because too few replicas are in sync, or if an option does not fit. A condition that does not hold is no error.
    pub async fn send(mut self) -> Result<WriteResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let plan = self.prepare_context(until).await?;

        let send = |idempotency| send_as_planned(inner, self.request(idempotency), plan, until);
        let (answer, key_guard) = inner.write(self.keyspace, &self.op.key, until, send).await?;
        finish_write(&self.options, &self.op, plan, WriteResult::from_wire(answer, key_guard.key)?)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response. In a leaderless keyspace, unanswered writes of one key are concurrent and can become siblings.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline, or no router issues a client id.
    pub async fn submit(mut self, pipeline: &Pipeline) -> Result<PendingResponse<WriteResult>, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let plan = self.prepare_context(until).await?;
        let key_guard = inner.next_key(until).await?;
        let request = self.request(key_guard.key.into());

        // The closure keeps the idempotency key unfinished, even if the caller drops the `PendingResponse`.
        let keyspace = self.keyspace.name.clone();
        let Self { options, op, .. } = self;
        let finish = move |result| {
            let reason = match result {
                Ok(Answer::Write(response)) => {
                    return finish_write(&options, &op, plan, WriteResult::from_wire(response, key_guard.key)?);
                }
                Ok(_) => "unexpected response type for a write".into(),
                Err(FinalError::Unknown(reason)) => reason,
                Err(error) => return Err(error.into()),
            };
            let is_leaderless = options.contexts.is_leaderless();
            let write = UnfinishedWrite { keyspace, key: op.key, key_guard: Arc::new(key_guard), is_leaderless };
            Err(Error::Unknown { reason, write })
        };
        pipeline.submit(request, plan, until, finish).await
    }

    /// Rejects options that do not fit the write.
    fn check_options(&mut self) -> Result<(), Error> {
        if let Some(mistake) = self.mistake.take() {
            return Err(*mistake);
        }
        check_ttl_of(&self.op.mutation)?;

        let has_condition = self.op.condition != Condition::None;
        if self.op.is_increment() && (has_condition || !self.op.context.is_empty()) {
            let reason =
                "an increment has no context, and no condition except `at_least`; it was not sent; omit them".into();
            return Err(Error::Config { reason });
        }
        Ok(())
    }

    /// Decides how the write gets its causal context. Moves a cached context into the write, and may ask a router for
    /// the keyspace's mode.
    async fn prepare_context(&mut self, until: Instant) -> Result<ContextPlan, Error> {
        self.check_options()?;

        // Every write makes the known context obsolete, even one that does not use it.
        let known_context = self.options.contexts.take(&self.op.key);
        if self.op.condition != Condition::None {
            return Ok(ContextPlan::Unneeded);
        }
        let is_leaderless = self.keyspace.is_leaderless(until).await?;
        if self.op.is_increment() || self.has_context {
            return Ok(ContextPlan::Unneeded);
        }

        Ok(match known_context {
            Some(context) => {
                self.op.context = context;
                ContextPlan::Cached
            }
            None if is_leaderless => ContextPlan::ReadFirst,
            None => ContextPlan::AssumeOrdered,
        })
    }

    /// Converts the write to the operation that all its attempts send.
    fn request(&self, idempotency: v1::IdempotencyKey) -> Op {
        match &self.op.mutation {
            Mutation::Put { value, ttl } => {
                Op::Put(v1::PutRequest { ttl_ms: ttl_to_wire(*ttl), ..self.put_request(value, idempotency) })
            }
            &Mutation::PutUntil { ref value, expires_at_ms } => {
                Op::Put(v1::PutRequest { expires_at_ms, ..self.put_request(value, idempotency) })
            }

            Mutation::Delete => Op::Delete(v1::DeleteRequest {
                keyspace: self.keyspace.name.clone(),
                key: self.op.key.clone(),
                condition: condition_to_wire(self.op.condition.clone()),
                idempotency: Some(idempotency),
                session: self.options.session_token(),
                context: self.op.context.clone(),
                write_quorum: self.options.write_quorum,
            }),

            &Mutation::Increment { by, ttl, at_least } => Op::Increment(v1::IncrementRequest {
                keyspace: self.keyspace.name.clone(),
                key: self.op.key.clone(),
                by,
                idempotency: Some(idempotency),
                session: self.options.session_token(),
                write_quorum: self.options.write_quorum,
                ttl_ms: ttl_to_wire(ttl),
                at_least,
            }),

            Mutation::Renew { .. } => unreachable!("only a batch can contain a renewal"),
        }
    }

    /// Returns the request for a value that does not expire.
    fn put_request(&self, value: &Bytes, idempotency: v1::IdempotencyKey) -> v1::PutRequest {
        v1::PutRequest {
            keyspace: self.keyspace.name.clone(),
            key: self.op.key.clone(),
            value: value.clone(),
            ttl_ms: 0,
            expires_at_ms: 0,
            condition: condition_to_wire(self.op.condition.clone()),
            idempotency: Some(idempotency),
            session: self.options.session_token(),
            context: self.op.context.clone(),
            write_quorum: self.options.write_quorum,
        }
    }
}
into_future!(Write -> WriteResult);

/// Sends a write. Reads its context first if the client knows none, or if the known one turns out to be outdated.
async fn send_as_planned(
    client: &ClientInner,
    op: Op,
    plan: ContextPlan,
    until: Instant,
) -> Result<v1::WriteResponse, FinalError> {
    if plan != ContextPlan::ReadFirst {
        match client.call_write(&op, until).await {
            Err(FinalError::Rejected(error)) if plan == ContextPlan::Cached && is_outdated_context(&error) => {}
            result => return result,
        }
    }

    // The box keeps the future of all other writes small.
    Box::pin(client.write_with_fresh_context(op, until)).await
}

/// Records the result of a write in the session and the known contexts. Fails if the assumed mode was wrong.
fn finish_write(
    options: &RequestOptions,
    op: &WriteOp,
    plan: ContextPlan,
    written: WriteResult,
) -> Result<WriteResult, Error> {
    let is_put = op.mutation.value().is_some();
    options.observe_write(&op.key, is_put, &written);
    if plan == ContextPlan::AssumeOrdered {
        check_ordered(&written.receipt)?;
    }
    Ok(written)
}

/// Rejects a time to live of 0. Some stores read it as "never", but the value would expire at once.
pub(crate) fn check_ttl(ttl: Duration) -> Result<(), Error> {
    if ttl.is_zero() {
        return Err(Error::invalid("the time to live is 0; nothing was written; use a positive time, or none at all"));
    }
    Ok(())
}

/// Like [`check_ttl`], for the time to live of any write.
pub(crate) fn check_ttl_of(mutation: &Mutation) -> Result<(), Error> {
    match *mutation {
        Mutation::Put { ttl: Some(ttl), .. } | Mutation::Increment { ttl: Some(ttl), .. } | Mutation::Renew { ttl } => {
            check_ttl(ttl)
        }
        _ => Ok(()),
    }
}
