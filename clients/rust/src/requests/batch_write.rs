//! Batches of writes. In a leaderless keyspace, the client first reads their [causal contexts](super::causal).
//!
//! Two puts of one key with the same context would become siblings, so the client sends only the last one. The caller
//! still gets one result for each write:
//!
//! | Caller's write | Sent as | [`ResultSource`] |
//! | --- | --- | --- |
//! | 0: put `a` | | `ReplacedBy(2)` |
//! | 1: put `b` | 0 | `Sent(0)` |
//! | 2: put `a` | 1 | `Sent(1)` |

use crate::handles::keyspace::Keyspace;
use crate::handles::options::{RequestOptions, deadline_method, into_future, write_quorum_method};
use crate::requests::causal::{check_ordered, weaker_context_levels};
use crate::requests::get::BatchGet;
use crate::requests::outside::check_outside_transaction;
use crate::values::batch_outcomes::BatchWriteResult;
use crate::values::error::Error;
use crate::values::ttl::check_ttl_of;
use crate::values::unfinished::UnfinishedWrite;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_cluster::key::{bytes_of, validate_batch};
use fulcrum_keys::IntoBytes;
use fulcrum_keys::text::show_key;
use fulcrum_types::{Condition, Level, Mutation, RequestError, WriteOp, WriteOutcome};
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A batch of writes. Await it to send it.
///
/// It is not atomic. Unless every write is applied, it fails with [`Error::Batch`], which has the outcome of each.
///
/// In a leaderless keyspace, the client first reads the contexts of all puts and deletes that have none. If several of
/// these writes have the same key, it sends only the last one, and reports its result for all of them.
///
/// A batch above 1,024 writes or 8 MiB takes several requests, one after the other and within one deadline. If a
/// request fails after the batch may have changed a key, the items of that request have the error.
///
/// A batch can also extend expiries, with [`WriteOp::renew`].
///
/// ```no_run
/// # async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// use fulcrum_client::{Mutation, WriteOp};
///
/// let deletes = ["order:1", "order:2"].map(|key| WriteOp::new(key, Mutation::Delete));
/// orders.batch_write(deletes).await?;
/// # Ok(()) }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct BatchWrite<'a> {
    keyspace: &'a Keyspace,
    options: RequestOptions,
    ops: Vec<WriteOp>,
    conditions: BTreeMap<Bytes, Condition>,
    is_blind: bool,
}

impl<'a> BatchWrite<'a> {
    deadline_method!();
    write_quorum_method!();

    pub(crate) fn new(keyspace: &'a Keyspace, ops: Vec<WriteOp>) -> Self {
        Self { keyspace, options: keyspace.options.clone(), ops, conditions: BTreeMap::new(), is_blind: false }
    }

    /// Sends the writes as they are, without reading contexts first. See [`Write::blind`](crate::Write::blind).
    pub fn blind(mut self) -> Self {
        self.is_blind = true;
        self
    }

    /// Lets each put without an expiry of its own keep that of its key. By default, such a value never expires. See
    /// [`Write::keep_expiry`](crate::Write::keep_expiry).
    pub fn keep_expiry(mut self) -> Self {
        for op in &mut self.ops {
            if let Mutation::Put { value, ttl: None } = &op.mutation {
                op.mutation = Mutation::PutKeepingExpiry { value: value.clone() };
            }
        }
        self
    }

    /// Gives the writes of these keys a condition. A condition that does not hold fails only its own write. A key that
    /// the batch does not write is an error, and nothing is sent then.
    pub fn only_if(mut self, conditions: impl IntoIterator<Item = (impl IntoBytes, Condition)>) -> Self {
        self.conditions.extend(conditions.into_iter().map(|(key, condition)| (key.into_bytes(), condition)));
        self
    }

    fn attach_conditions(&mut self) -> Result<(), Error> {
        let mut unused: BTreeSet<&Bytes> = self.conditions.keys().collect();
        for op in &mut self.ops {
            if let Some(condition) = self.conditions.get(&op.key) {
                op.condition = condition.clone();
                unused.remove(&op.key);
            }
        }
        let Some(key) = unused.first() else { return Ok(()) };
        let advice = "nothing was sent; give conditions only for keys of the batch";
        Err(Error::invalid(&format!("the batch does not write {}, which has a condition; {advice}", show_key(key))))
    }

    async fn send(self) -> Result<BatchWriteResult, Error> {
        let written = self.outcomes().await?;
        if written.failures().next().is_some() {
            return Err(Error::Batch(Box::new(written)));
        }
        Ok(written)
    }

    /// Sends the batch, and returns the outcome of each write even if some have failed. The caller must check them.
    ///
    /// # Errors
    /// As for [`Write::send`](crate::Write::send), if the batch has failed as a whole.
    pub async fn outcomes(mut self) -> Result<BatchWriteResult, Error> {
        check_outside_transaction()?;
        self.attach_conditions()?;
        self.ops.iter().try_for_each(|op| check_ttl_of(&op.mutation))?;
        let until = self.keyspace.client.inner.until(self.options.deadline);
        if validate_batch(self.ops.len(), self.ops.iter().map(bytes_of).sum()).is_ok() {
            return self.send_part(&self.ops, until).await;
        }

        let mut total = BatchWriteResult::default();
        while total.items.len() < self.ops.len() {
            let part = first_part(&self.ops[total.items.len()..]);
            let written = match self.send_part(part, until).await {
                Ok(written) => written,
                Err(error) if total.items.is_empty() && error.nothing_applied() => return Err(error),
                Err(error) => failed_part(part, error),
            };
            total.items.extend(written.items);
            total.receipts.extend(written.receipts);
            total.unfinished.extend(written.unfinished);
        }
        Ok(total)
    }

    /// Sends writes that fit one request. Only a leaderless keyspace needs the contexts first.
    async fn send_part(&self, ops: &[WriteOp], until: Instant) -> Result<BatchWriteResult, Error> {
        let is_leaderless = self.keyspace.is_leaderless(until).await?;
        let lacks_contexts = ops.iter().any(|op| self.needs_context(op));
        if is_leaderless && lacks_contexts {
            return self.send_with_contexts(ops, until).await;
        }

        let written = self.send_ops(ops, until).await?;
        if lacks_contexts {
            // The keyspace may have been dropped and created again as leaderless.
            written.receipts.iter().try_for_each(check_ordered)?;
        }
        Ok(written)
    }

    /// Whether the client must supply the context of this write in a leaderless keyspace.
    fn needs_context(&self, op: &WriteOp) -> bool {
        let replaces = !op.is_increment() && !op.mutation.is_append();
        !self.is_blind && op.context.is_empty() && op.condition == Condition::None && replaces
    }

    /// Reads the missing contexts, and sends the writes whose context could be read.
    async fn send_with_contexts(&self, ops: &[WriteOp], until: Instant) -> Result<BatchWriteResult, Error> {
        // Each key is read once, however often the batch writes it.
        let mut last_positions = BTreeMap::new();
        for (position, op) in ops.iter().enumerate() {
            if self.needs_context(op) {
                last_positions.insert(&op.key, position);
            }
        }
        let keys: Vec<Bytes> = last_positions.keys().copied().cloned().collect();
        let has_delete = last_positions.values().any(|position| ops[*position].mutation == Mutation::Delete);
        let read = self.context_read(keys.clone(), has_delete).read_siblings(until).await?;
        let mut reads_by_key: BTreeMap<&Bytes, _> = keys.iter().zip(read.items).collect();

        // The read can reveal that the keyspace was created again as ordered. No write is skipped then, because each
        // has its own result, and a condition can depend on an earlier write.
        let skips_replaced = read.receipts.iter().any(|receipt| !receipt.mode.is_ordered());
        let mut to_send = Vec::new();
        let mut sources = Vec::with_capacity(ops.len());
        for (position, op) in ops.iter().enumerate() {
            let mut op = op.clone();
            if self.needs_context(&op) {
                let last_position = last_positions[&op.key];
                if skips_replaced && position < last_position {
                    sources.push(ResultSource::ReplacedBy(last_position));
                    continue;
                }
                match reads_by_key.remove(&op.key) {
                    Some(Ok(siblings)) => op.context = siblings.context,
                    Some(Err(error)) => {
                        sources.push(ResultSource::FailedRead(error));
                        continue;
                    }
                    // The keyspace is ordered, and an earlier write of the key has used the read.
                    None => {}
                }
            }
            sources.push(ResultSource::Sent(to_send.len()));
            to_send.push(op);
        }

        // Send the remaining writes, and map their results back to the caller's positions.
        let sent =
            if to_send.is_empty() { BatchWriteResult::default() } else { self.send_ops(&to_send, until).await? };
        let items = sources.iter().map(|source| source.result(&sources, &sent)).collect();
        Ok(BatchWriteResult { items, ..sent })
    }

    /// Returns the read of the causal contexts. The handle's options for reads do not apply to it.
    fn context_read(&self, keys: Vec<Bytes>, has_delete: bool) -> BatchGet<'_> {
        let options = RequestOptions {
            level: Some(Level::Session),
            acceptable: weaker_context_levels(has_delete),
            latency_target: None,
            read_quorum: 0,
            ..self.options.clone()
        };
        BatchGet::new(self.keyspace, options, keys)
    }

    /// Sends writes as one request under a new idempotency key, and records the receipts in the session.
    async fn send_ops(&self, ops: &[WriteOp], until: Instant) -> Result<BatchWriteResult, Error> {
        let inner = &self.keyspace.client.inner;
        let keys: Vec<Bytes> = ops.iter().map(|op| op.key.clone()).collect();

        // The writes make the known contexts obsolete, even if the response is lost.
        for key in &keys {
            self.options.contexts.take(key);
        }

        let first_key = keys.first().cloned().unwrap_or_default();
        let send = |idempotency| {
            let request = v1::BatchWriteRequest {
                keyspace: self.keyspace.name.clone(),
                writes: ops.iter().cloned().map(Into::into).collect(),
                idempotency: Some(idempotency),
                session: self.options.session_token(),
                write_quorum: self.options.write_quorum,
            };
            async move { inner.call(&request, until).await }
        };
        let (answer, key_guard) = self.keyspace.send_write(&first_key, until, send).await?;

        let written = BatchWriteResult::from_wire(answer, &self.keyspace.name, keys, key_guard)?;
        self.options.observe_all(&written.receipts);
        Ok(written)
    }
}
into_future!(BatchWrite -> BatchWriteResult);

/// Returns the writes of the next request. An oversized write gets a request of its own.
///
/// The parts of a split batch use half of the limit for bytes, which leaves room for their causal contexts.
fn first_part(ops: &[WriteOp]) -> &[WriteOp] {
    let mut bytes = 0;
    for (index, op) in ops.iter().enumerate() {
        bytes += bytes_of(op);
        if index > 0 && validate_batch(index + 1, 2 * bytes).is_err() {
            return &ops[..index];
        }
    }
    ops
}

/// Reports the failure of a request in the item of each of its writes.
fn failed_part(ops: &[WriteOp], error: Error) -> BatchWriteResult {
    let mut unfinished = Vec::new();
    let error = match error {
        Error::Request(error) => error,
        Error::Unknown { reason, write } => {
            unfinished.extend(ops.iter().map(|op| UnfinishedWrite { key: op.key.clone(), ..write.clone() }));
            RequestError::Unknown { reason }
        }
        Error::Unreachable { .. } => RequestError::DeadlineExceeded,
        other if other.nothing_applied() => RequestError::Invalid { reason: other.to_string() },
        other => RequestError::Unknown { reason: other.to_string() },
    };
    BatchWriteResult { items: vec![Err(error); ops.len()], receipts: Vec::new(), unfinished }
}

/// Where the result of a caller's write comes from.
enum ResultSource {
    /// The write at this position of the batch that is sent.
    Sent(usize),
    /// The caller's write at this later position, which has the same key.
    ReplacedBy(usize),
    /// The write is not sent, because its context could not be read.
    FailedRead(RequestError),
}

impl ResultSource {
    fn result(&self, sources: &[Self], sent: &BatchWriteResult) -> Result<WriteOutcome, RequestError> {
        match self {
            Self::Sent(position) => sent.items[*position].clone(),
            Self::ReplacedBy(position) => sources[*position].result(sources, sent),
            Self::FailedRead(error) => Err(error.clone()),
        }
    }
}
