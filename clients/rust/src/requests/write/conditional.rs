//! Writes that can end without an error and without an effect. The compiler warns if a caller ignores their result.

use super::Write;
use crate::handles::options::into_future;
use crate::requests::pipeline::{PendingResponse, Pipeline};
use crate::values::answer::ConditionalWriteResult;
use crate::values::error::Error;
use futures::future::BoxFuture;
use std::time::Duration;

/// A [`Write`] with a condition or a bound. Await it to send it. `into` turns it back into a [`Write`] with the same
/// condition, for code that adds a condition only sometimes.
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// async fn example(orders: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
///     // The result is not checked.
///     orders.put("order:1", "new").only_if(fulcrum_client::Condition::Absent).await?;
///     Ok(())
/// }
/// ```
#[must_use = "a request is sent when awaited"]
pub struct ConditionalWrite<'a>(pub(super) Write<'a>);

/// Repeats the builder methods of [`Write`].
macro_rules! forward {
    ($($method:ident($($name:ident: $argument:ty)?)),*) => {
        $(#[doc = concat!("See [`Write::", stringify!($method), "`].")]
        pub fn $method(self $(, $name: $argument)?) -> Self {
            Self(self.0.$method($($name)?))
        })*
    };
}

pub(super) use forward;

impl ConditionalWrite<'_> {
    forward!(within(deadline: Duration), quorum(replicas: u32));
    forward!(expires_in(after: Duration), expires_at_ms(expires_at_ms: u64), keep_expiry());

    /// See [`Write::at_least`].
    pub fn at_least(self, bound: i64) -> Self {
        self.0.at_least(bound)
    }

    /// See [`Write::at_most`].
    pub fn at_most(self, bound: i64) -> Self {
        self.0.at_most(bound)
    }

    /// Sends the request. Same as awaiting it, but without boxing the future.
    ///
    /// # Errors
    /// See [`Write::send`].
    pub async fn send(self) -> Result<ConditionalWriteResult, Error> {
        self.0.send().await.map(ConditionalWriteResult)
    }

    /// Submits the request to a pipeline.
    ///
    /// # Errors
    /// See [`Write::submit`].
    pub async fn submit(self, pipeline: &Pipeline) -> Result<PendingResponse<ConditionalWriteResult>, Error> {
        self.0.submit_as(pipeline, |result, _| Ok(ConditionalWriteResult(result.into_written()))).await
    }
}
into_future!(ConditionalWrite -> ConditionalWriteResult);

impl<'a> From<ConditionalWrite<'a>> for Write<'a> {
    fn from(write: ConditionalWrite<'a>) -> Self {
        write.0
    }
}
