//! Requests that change one key: puts, deletes, increments and appends.
//!
//! A write passes these steps:
//!
//! 1. The methods of [`Write`] collect its options. The first option that does not fit fails the write.
//! 2. The write gets a [`ContextPlan`]. In a leaderless keyspace, its causal context names the values that it replaces.
//! 3. The client sends the write, with one idempotency key for all attempts. [`wire`] builds the message.
//! 4. A [`SentWrite`] converts the response, and records it in the session and the known contexts.

pub(crate) mod append;
mod conditional;
mod wire;

pub use conditional::ConditionalWrite;

use crate::handles::keyspace::Keyspace;
use crate::handles::options::{RequestOptions, deadline_method, into_future, write_quorum_method};
use crate::requests::causal::ContextPlan;
use crate::requests::outside::check_outside_transaction;
use crate::requests::pipeline::{BuildResult, PendingResponse, Pipeline, SentRequest};
use crate::requests::sent_write::SentWrite;
use crate::values::answer::WriteResult;
use crate::values::error::Error;
use crate::values::siblings::SiblingsResult;
use crate::values::ttl::check_ttl_of;
use bytes::Bytes;
use fulcrum_types::{Condition, Increment, Mutation, WriteOp};
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::Instant;

/// A put, delete or increment. Await it to send it.
///
/// In a leaderless keyspace, a put or delete replaces the values that its causal context covers. By default, a put has
/// the last context that this client has seen for the key. Without one, and before each delete, the client reads the
/// key, which needs the read right. Such a write can replace a value that the caller has never seen.
/// [`Keyspace::update`] and [`Write::context`] never do that.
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
    has_chosen_context: bool,
    /// The first mistake in the arguments. The write then fails without being sent.
    mistake: Option<Box<Error>>,
}

impl<'a> Write<'a> {
    deadline_method!();
    write_quorum_method!();

    pub(crate) fn new(keyspace: &'a Keyspace, op: WriteOp) -> Self {
        Self { keyspace, options: keyspace.options.clone(), op, has_chosen_context: false, mistake: None }
    }

    /// Records a mistake in the arguments, so that the methods of the builder need not return errors.
    pub(crate) fn failing_with(mut self, error: Error) -> Self {
        self.mistake.get_or_insert(Box::new(error));
        self
    }

    /// Applies the write only if the condition holds. [`WriteResult::applied`] tells whether the write was applied.
    /// Leaderless keyspaces have no conditions, and increments have only bounds.
    pub fn only_if(mut self, condition: Condition) -> ConditionalWrite<'a> {
        self.op.condition = condition;
        ConditionalWrite(self)
    }

    /// Replaces only the values that this causal context covers. Other values of the leaderless key remain as siblings.
    pub fn context(mut self, context: Bytes) -> Self {
        self.op.context = context;
        self.has_chosen_context = true;
        self
    }

    /// Sends the write without a context, and without reading the key first. In a leaderless keyspace, a put then adds
    /// a sibling, and a delete removes nothing.
    pub fn blind(self) -> Self {
        self.context(Bytes::new())
    }

    /// Replaces the values of an earlier read, and no others. A leaderless keyspace keeps newer values as siblings. An
    /// ordered keyspace does not apply the write if the key has changed.
    pub fn replacing(self, read: &SiblingsResult) -> ConditionalWrite<'a> {
        if !read.receipt.mode.is_ordered() {
            return ConditionalWrite(self.context(read.context.clone()));
        }
        match read.version {
            Some(version) => self.only_if(Condition::VersionIs(version)),
            None => self.only_if(Condition::Absent),
        }
    }

    /// Lets the value expire after this time, measured by the group's replicated time. Leaderless groups use their wall
    /// clocks. For an increment, the time applies only if it creates the key, and the keyspace must be ordered. A
    /// time of 0 is invalid, and so is an expiry of a delete.
    pub fn expires_in(mut self, after: Duration) -> Self {
        let (Mutation::Put { ttl, .. }
        | Mutation::Append { ttl, .. }
        | Mutation::Increment { ttl, .. }
        | Mutation::IncrementUpTo { ttl, .. }) = &mut self.op.mutation
        else {
            let reason = "`expires_in` fits no delete, and no put with `expires_at_ms` or `keep_expiry`; nothing was \
                          written; omit it";
            return self.failing_with(Error::invalid(reason));
        };
        *ttl = Some(after);
        self
    }

    /// Applies an increment only if the counter then has at least this value. [`WriteResult::applied`] tells whether it
    /// was applied. The keyspace must be ordered. A put or delete with a bound is invalid.
    pub fn at_least(self, bound: i64) -> ConditionalWrite<'a> {
        self.bounded(|increment| Increment { at_least: Some(bound), ..increment })
    }

    /// Like [`Write::at_least`], but the upper bound.
    pub fn at_most(self, bound: i64) -> ConditionalWrite<'a> {
        self.bounded(|increment| Increment { at_most: Some(bound), ..increment })
    }

    fn bounded(mut self, add_bound: impl FnOnce(Increment) -> Increment) -> ConditionalWrite<'a> {
        let Some(increment) = self.op.mutation.as_increment() else {
            let reason = "only an increment has `at_least` and `at_most`; nothing was written; use `only_if`";
            return ConditionalWrite(self.failing_with(Error::invalid(reason)));
        };
        self.op.mutation = add_bound(increment).into();
        ConditionalWrite(self)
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

    /// Lets the value expire when the value that it replaces would have expired. If the key has no value, the new one
    /// never expires. [`Condition::Exists`] prevents that.
    ///
    /// It is valid only for a put without another expiry. In a leaderless keyspace, use [`Keyspace::update`].
    pub fn keep_expiry(mut self) -> Self {
        let (Mutation::Put { value, ttl: None } | Mutation::PutKeepingExpiry { value }) = &self.op.mutation else {
            let reason = "`keep_expiry` fits only a put without another expiry; nothing was written; omit one of them";
            return self.failing_with(Error::invalid(reason));
        };
        self.op.mutation = Mutation::PutKeepingExpiry { value: value.clone() };
        self
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the write may have been applied. [`Error::Request`] if the cluster rejects it, for example
    /// because too few replicas are in sync, or if an option does not fit. A condition that does not hold is no error.
    pub async fn send(mut self) -> Result<WriteResult, Error> {
        self.check_options()?;
        let client = &self.keyspace.client.inner;
        let until = client.until(self.options.deadline);
        let plan = self.plan_context(until).await?;

        let send = |idempotency| client.write_as_planned(self.to_wire(idempotency), plan, until);
        let (response, key_guard) = self.keyspace.send_write(&self.op.key, until, send).await?;
        SentWrite::new(self.options, &self.op, plan).finish(&self.op.key, response, key_guard.key)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response. In a leaderless keyspace, unanswered writes of one key are concurrent and can become siblings.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline, or no router issues a client id.
    pub fn submit(self, pipeline: &Pipeline) -> impl Future<Output = Result<PendingResponse<WriteResult>, Error>> {
        // An async function would store the write twice.
        self.submit_as(pipeline, |result, _| Ok(result.into_written()))
    }

    /// Submits the request. `build` gives the result its type.
    async fn submit_as<T>(mut self, pipeline: &Pipeline, build: BuildResult<T>) -> Result<PendingResponse<T>, Error> {
        self.check_options()?;
        let client = &self.keyspace.client.inner;
        let until = client.until(self.options.deadline);
        let plan = self.plan_context(until).await?;

        let key_guard = client.next_key(until).await?;
        let reservation = pipeline.reserve(self.payload_bytes(), until).await?;
        let op = self.to_wire(key_guard.key.into());
        let sent = SentRequest::Write(SentWrite::new(self.options, &self.op, plan), key_guard);
        Ok(reservation.submit(&self.op.key, &op, sent, build))
    }

    /// Rejects options that do not fit the write, and a write inside a transaction's closure.
    fn check_options(&mut self) -> Result<(), Error> {
        if let Some(mistake) = self.mistake.take() {
            return Err(*mistake);
        }
        check_ttl_of(&self.op.mutation)?;
        check_outside_transaction()?;

        let has_context = !self.op.context.is_empty();
        if self.op.is_increment() && (self.has_condition() || has_context) {
            let reason = "an increment has no context, and no condition except its bounds; it was not sent; omit them";
            return Err(Error::Config { reason: reason.into() });
        }
        Ok(())
    }

    fn payload_bytes(&self) -> usize {
        let value_bytes = self.op.mutation.value().map_or(0, Bytes::len);
        self.op.key.len() + value_bytes + self.op.context.len()
    }

    fn has_condition(&self) -> bool {
        self.op.condition != Condition::None
    }

    /// Decides how the write gets its causal context, and moves a cached one into the write.
    async fn plan_context(&mut self, until: Instant) -> Result<ContextPlan, Error> {
        // Every write makes the known context obsolete, even one that does not use it.
        let known_context = self.options.contexts.take(&self.op.key);

        // Only ordered keyspaces have conditions.
        if self.has_condition() {
            return Ok(ContextPlan::Unneeded);
        }

        // All other writes learn the mode. It decides whether the caller can look up an unknown outcome.
        let is_leaderless = self.keyspace.is_leaderless(until).await?;
        if self.op.is_increment() || self.op.mutation.is_append() || self.has_chosen_context {
            return Ok(ContextPlan::Unneeded);
        }

        if let Some(context) = known_context
            && self.op.mutation != Mutation::Delete
        {
            self.op.context = context;
            return Ok(ContextPlan::Cached);
        }
        Ok(if is_leaderless { ContextPlan::ReadFirst } else { ContextPlan::AssumeOrdered })
    }
}
into_future!(Write -> WriteResult);
