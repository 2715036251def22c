//! Appends. They are writes whose result has the key.

use super::Write;
use super::conditional::forward;
use crate::handles::options::into_future;
use crate::requests::pipeline::{PendingResponse, Pipeline};
use crate::values::answer::WriteResult;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::wire::Malformed;
use fulcrum_types::{Receipt, Version, WriteOutcome, append};
use futures::future::BoxFuture;
use std::time::Duration;

/// An append to a feed. Await it to send it. See [`Keyspace::append`](crate::Keyspace::append).
#[must_use = "a request is sent when awaited"]
pub struct Append<'a>(pub(crate) Write<'a>);

/// Response to an append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The prefix, and the integer part that the group has chosen.
    pub key: Bytes,
    /// The version of that key.
    pub version: Version,
    /// The receipt, which shows the replicas that acknowledged the write.
    pub receipt: Receipt,
}

impl Appended {
    fn new(prefix: &[u8], written: WriteResult) -> Result<Self, Error> {
        let (key, version) = key_and_version(prefix, &written.outcome)?;
        Ok(Self { key, version, receipt: written.receipt })
    }
}

pub(crate) fn key_and_version(prefix: &[u8], outcome: &WriteOutcome) -> Result<(Bytes, Version), Error> {
    let WriteOutcome::Appended { version, number } = *outcome else {
        return Err(Malformed::missing("appended").into());
    };
    Ok((append::key_of(prefix, number), version))
}

impl Append<'_> {
    forward!(within(deadline: Duration), expires_in(after: Duration));

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub async fn send(self) -> Result<Appended, Error> {
        let prefix = self.0.op.key.clone();
        Appended::new(&prefix, self.0.send().await?)
    }

    /// Submits the request to a pipeline.
    ///
    /// # Errors
    /// See [`Write::submit`].
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<Appended>, Error> {
        self.0.submit_as(pipeline, |result, prefix| Appended::new(prefix, result.into_written())).await
    }
}
into_future!(Append -> Appended);
