//! Requests that read keys by name: gets and batches of gets. Each has a variant that returns all siblings.

use crate::dispatch::history::CallHistory;
use crate::dispatch::read_snapshot::ReadSnapshot;
use crate::dispatch::retry::Retries;
use crate::handles::keyspace::Keyspace;
use crate::handles::options::{
    Observers, RequestOptions, allow_torn_method, deadline_method, into_future, level_methods,
};
use crate::requests::outside::note_plain_read;
use crate::requests::pipeline::{BuildResult, KeyResult, PendingResponse, Pipeline, Reservation, SentRequest};
use crate::values::answer::{BatchGetResult, BatchSiblingsResult, GetResult, receipt};
use crate::values::error::Error;
use crate::values::siblings::SiblingsResult;
use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1::batch_get_response::{Item, item::Result as ItemResult};
use fulcrum_api::wire::v1::{self, pipeline_op::Op};
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_types::{Level, RequestError};
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::Instant;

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
    level_methods!();
    deadline_method!();

    pub(crate) fn new(keyspace: &'a Keyspace, key: Bytes) -> Self {
        Self { keyspace, options: keyspace.options.clone(), key }
    }

    /// Returns all values of the key instead of [`Error::Conflict`]. In an ordered keyspace, a key has at most one.
    pub fn siblings(self) -> GetSiblings<'a> {
        GetSiblings(self)
    }

    /// Moves the key into the request. The first clone of a key would allocate.
    fn take_request(&mut self) -> v1::GetRequest {
        note_plain_read(|reads| reads.add_keys(&self.keyspace.name, std::slice::from_ref(&self.key)));
        v1::GetRequest {
            keyspace: self.keyspace.name.clone(),
            key: std::mem::take(&mut self.key),
            options: self.options.read_options(),
        }
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the key has siblings. [`Error::Request`] if the keyspace does not exist, or if no replica
    /// can prove an accepted level before the deadline.
    pub async fn send(mut self) -> Result<GetResult, Error> {
        let inner = &self.keyspace.client.inner;
        let until = inner.until(self.options.deadline);
        let request = self.take_request();
        let v1::GetResponse { value, receipt: wire, siblings, context } = inner.call(&request, until).await?;

        let receipt = receipt(wire)?;
        Observers::from(self.options).observe_get(&request.key, &context, &receipt);
        GetResult::from_wire(request.key, KeyValues { value, siblings, context }, receipt)
    }

    /// Submits the request to a pipeline. Waits until the pipeline has capacity, then returns a future for the
    /// response.
    ///
    /// # Errors
    /// The pipeline stays full until the deadline.
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<GetResult>, Error> {
        let reservation = self.reserve(pipeline).await?;
        Ok(self.submit_as(reservation, KeyResult::into_get))
    }

    fn reserve<'p>(&self, pipeline: &'p Pipeline) -> impl Future<Output = Result<Reservation<'p>, Error>> {
        pipeline.reserve(self.key.len(), self.keyspace.client.inner.until(self.options.deadline))
    }

    /// Submits the request. `build` gives the result its type.
    fn submit_as<T>(mut self, reservation: Reservation<'_>, build: BuildResult<T>) -> PendingResponse<T> {
        let op = Op::Get(self.take_request());
        let Op::Get(get) = &op else { unreachable!("the operation is a get") };
        reservation.submit(&get.key, &op, SentRequest::Get(self.options.into()), build)
    }
}
into_future!(Get -> GetResult);

/// A get request that returns all values of the key. Await it to send it.
///
/// ```no_run
/// # async fn example(carts: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
/// let read = carts.get("alice").siblings().await?;
/// let replaced = carts.put("alice", "apples, pears").replacing(&read).await?.applied();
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
        SiblingsResult::from_get(self.0.send().await)
    }

    /// Submits the request to a pipeline. See [`Get::submit`].
    ///
    /// # Errors
    /// The pipeline stays full until the deadline.
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<SiblingsResult>, Error> {
        let reservation = self.0.reserve(pipeline).await?;
        Ok(self.0.submit_as(reservation, |result, key| SiblingsResult::from_get(result.into_get(key))))
    }
}
into_future!(GetSiblings -> SiblingsResult);

/// A batch of gets. Await it to send it.
///
/// It takes as many requests as its keys and values need, within one deadline.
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
    level_methods!();
    deadline_method!();
    allow_torn_method!();

    pub(crate) fn new(keyspace: &'a Keyspace, options: RequestOptions, keys: Vec<Bytes>) -> Self {
        Self { keyspace, options, keys }
    }

    pub(crate) fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Returns all values of each key. Otherwise the whole batch fails with [`Error::Conflict`] if a key has siblings.
    pub fn siblings(self) -> BatchGetSiblings<'a> {
        BatchGetSiblings(self)
    }

    async fn send(self) -> Result<BatchGetResult, Error> {
        let result = BatchGetResult::from_wire(self.read(self.until()).await?, &self.keys);
        match &result {
            Ok(batch) => self.options.observe_all(&batch.receipts),
            Err(Error::Conflict(conflict)) => self.options.observe(&conflict.receipt),
            Err(_) => {}
        }
        result
    }

    fn until(&self) -> Instant {
        self.keyspace.client.inner.until(self.options.deadline)
    }

    /// Returns one item for each key.
    async fn read(&self, until: Instant) -> Result<v1::BatchGetResponse, Error> {
        note_plain_read(|reads| reads.add_keys(&self.keyspace.name, &self.keys));
        let mut moment = Bytes::new();
        match self.fetch_all(&mut moment, until).await {
            // The moment has ended between two calls. The caller has seen nothing yet, so a new one serves as well.
            Err(Error::Request(RequestError::NotWhole { .. })) if !moment.is_empty() => {
                self.fetch_all(&mut Bytes::new(), until).await
            }
            answer => answer,
        }
    }

    /// Returns the siblings and the causal context of each key.
    pub(super) async fn read_siblings(self, until: Instant) -> Result<BatchSiblingsResult, Error> {
        let result = BatchSiblingsResult::from_wire(self.read(until).await?, self.keys.len())?;
        self.options.observe_all(&result.receipts);
        Ok(result)
    }

    /// Asks again for the values that did not fit into a response, as long as that makes progress.
    async fn fetch_all(&self, moment: &mut Bytes, until: Instant) -> Result<v1::BatchGetResponse, Error> {
        let history = CallHistory::new();
        let snapshot = ReadSnapshot::new(self.keyspace.client.inner.clone());
        let mut answer = self.fetch(&self.keys, moment, &snapshot, until, &history).await?;
        let mut asked = self.keys.len();
        loop {
            let omitted: Vec<_> =
                self.keys.iter().zip(&mut answer.items).filter(|(_, item)| is_omitted(item)).collect();
            if omitted.is_empty() || omitted.len() == asked {
                return Ok(answer);
            }

            asked = omitted.len();
            let keys: Vec<Bytes> = omitted.iter().map(|(key, _)| Bytes::clone(key)).collect();
            let rest = self.fetch(&keys, moment, &snapshot, until, &history).await?;
            for ((_, item), found) in omitted.into_iter().zip(rest.items) {
                *item = found;
            }
            answer.receipts.extend(rest.receipts);
        }
    }

    /// Reads keys in as many calls as they need. The first whole response names the `moment` for all later calls.
    async fn fetch(
        &self,
        keys: &[Bytes],
        moment: &mut Bytes,
        snapshot: &ReadSnapshot,
        until: Instant,
        history: &CallHistory,
    ) -> Result<v1::BatchGetResponse, Error> {
        let inner = &self.keyspace.client.inner;
        let mut answer = v1::BatchGetResponse::default();
        let mut chunks = keys.chunks(MAX_BATCH_OPS).peekable();
        while let Some(keys) = chunks.next() {
            let request = v1::BatchGetRequest {
                keyspace: self.keyspace.name.clone(),
                keys: keys.to_vec(),
                options: self.options.read_options(),
                has_more: chunks.peek().is_some(),
                moment: moment.clone(),
            };
            snapshot.keep();
            let part = inner.call_with(&request, until, Retries::for_read(), history).await?;
            snapshot.observe(&part.snapshot);
            if part.items.iter().any(has_failed) {
                history.fail_for_good();
            }
            if moment.is_empty() {
                *moment = part.moment;
            }
            answer.items.extend(part.items);
            answer.receipts.extend(part.receipts);
        }

        // A known context is outdated if the read has seen another one.
        for (key, item) in keys.iter().zip(&answer.items) {
            self.options.contexts.forget_if_different(key, &item.context);
        }
        Ok(answer)
    }
}
into_future!(BatchGet -> BatchGetResult);

fn has_failed(item: &Item) -> bool {
    matches!(item.result, Some(ItemResult::Error(_))) && !is_omitted(item)
}

/// Whether the item has the error of a value that did not fit into the response.
fn is_omitted(item: &Item) -> bool {
    matches!(&item.result, Some(ItemResult::Error(error)) if error.code == "INVALID")
}

/// A batch of gets that returns all values of each key. Await it to send it. See [`BatchGet`].
#[must_use = "a request is sent when awaited"]
pub struct BatchGetSiblings<'a>(BatchGet<'a>);

impl BatchGetSiblings<'_> {
    async fn send(self) -> Result<BatchSiblingsResult, Error> {
        let until = self.0.until();
        self.0.read_siblings(until).await
    }
}
into_future!(BatchGetSiblings -> BatchSiblingsResult);
