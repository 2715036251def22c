//! Causal contexts for the writes whose caller supplies none.
//!
//! A **causal context** names the values of a leaderless key that a client has seen. A write replaces exactly these
//! values. All others remain beside the new value, as **siblings**.
//!
//! Before its first write to a keyspace, the client asks whether the keyspace is leaderless. If so, a put carries the
//! last context that the client has seen for its key. Without a known context, the client reads the key first. A delete
//! always reads first, because it must also remove values that this client has not seen.
//!
//! A keyspace of the other kind can replace a dropped one under the same name. The next receipt reveals that.

use crate::dispatch::client_inner::ClientInner;
use crate::dispatch::retry::FinalError;
use crate::handles::keyspace::Keyspace;
use crate::values::error::Error;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_types::{Feature, Level, Mode, Receipt, RequestError};
use tokio::time::Instant;

/// How a write gets its causal context.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContextPlan {
    /// The write is an increment or an append, has a condition, or has the caller's own context.
    Unneeded,
    /// The keyspace was ordered in the last response, so the write has no context. Its receipt must confirm the mode.
    AssumeOrdered,
    /// The keyspace is leaderless, and the put has the last context that the client has seen.
    Cached,
    /// The keyspace is leaderless, and the write is a delete, or the client knows no context of the key.
    ReadFirst,
}

impl ContextPlan {
    /// Whether the write failed because the client chose an outdated context. Such a write was not applied.
    pub(crate) fn is_outdated_by(self, error: &RequestError) -> bool {
        let rejects_context = matches!(
            error,
            RequestError::TooManySiblings | RequestError::NotInMode { feature: Feature::CausalContexts, .. }
        );
        self == ContextPlan::Cached && rejects_context
    }
}

/// Fails if a leaderless keyspace has stored a put or delete that the client sent for an ordered one.
pub(crate) fn check_ordered(receipt: &Receipt) -> Result<(), Error> {
    if receipt.mode.is_ordered() {
        return Ok(());
    }
    let reason = "the keyspace was created again as leaderless; the write was stored without a causal context, so it may \
                  have replaced nothing; repeat the write";
    Err(Error::Request(RequestError::Unfinished { reason: reason.into() }))
}

impl Keyspace {
    /// Whether the keyspace is leaderless. Asks a router unless the client knows the mode.
    pub(crate) async fn is_leaderless(&self, until: Instant) -> Result<bool, Error> {
        let known = &self.options.contexts;
        if !known.has_mode() {
            // The box keeps the future of all later writes small.
            let learning = Box::pin(known.learn_mode(self.fetch_mode(until)));
            match tokio::time::timeout_at(until, learning).await {
                // If the keyspace is missing or forbidden, the write itself gets the right error.
                Ok(Ok(()) | Err(FinalError::Rejected(_))) => {}
                Ok(Err(failure)) => return Err(failure.into()),
                Err(_) => return Err(self.client.inner.timeout_error().into()),
            }
        }
        Ok(known.is_leaderless())
    }

    /// Asks a router for the keyspace's mode. Returns `None` if the client cannot decode the options.
    async fn fetch_mode(&self, until: Instant) -> Result<Option<Mode>, FinalError> {
        let request = v1::GetKeyspaceRequest { name: self.name.clone(), required: None };
        let keyspace = self.client.inner.call(&request, until).await?;
        let options = keyspace.options.and_then(|options| KeyspaceOptions::try_from(options).ok());
        Ok(options.map(|options| options.mode))
    }
}

/// Returns the levels below `session` that the read before a write accepts.
///
/// A put accepts `eventual`, because it may need fewer replicas than that read, and an old context only leaves a
/// sibling. A delete with an old context would succeed and leave the key.
pub(crate) fn weaker_context_levels(is_delete: bool) -> Vec<Level> {
    if is_delete { Vec::new() } else { vec![Level::Eventual] }
}

impl ClientInner {
    /// Sends a write. Reads its context first if the client knows none, or if the known one turns out to be outdated.
    #[allow(clippy::manual_async_fn, reason = "an async function would store `op` twice")]
    pub(crate) fn write_as_planned(
        &self,
        op: Op,
        plan: ContextPlan,
        until: Instant,
    ) -> impl Future<Output = Result<v1::WriteResponse, FinalError>> {
        async move {
            if plan != ContextPlan::ReadFirst {
                match self.call_write(&op, until).await {
                    Err(FinalError::Rejected(error)) if plan.is_outdated_by(&error) => {}
                    result => return result,
                }
            }

            // The box keeps the future of all other writes small.
            Box::pin(self.write_with_fresh_context(op, until)).await
        }
    }

    /// Sends a put, delete, increment or append as it is.
    async fn call_write(&self, op: &Op, until: Instant) -> Result<v1::WriteResponse, FinalError> {
        match op {
            Op::Put(put) => self.call(put, until).await,
            Op::Delete(delete) => self.call(delete, until).await,
            Op::Increment(increment) => self.call(increment, until).await,
            Op::Append(append) => self.call(append, until).await,
            Op::Get(_) | Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) | Op::WriteLock(_) => {
                Err(FinalError::Rejected(RequestError::Invalid {
                    reason: "internal error: a get or a batch was handled as a write of one key".into(),
                }))
            }
        }
    }

    /// Reads the context of a put or delete, and then sends the write with it.
    pub(crate) async fn write_with_fresh_context(
        &self,
        mut op: Op,
        until: Instant,
    ) -> Result<v1::WriteResponse, FinalError> {
        let acceptable = weaker_context_levels(matches!(op, Op::Delete(_)));
        let (keyspace, key, session, context) = match &mut op {
            Op::Put(put) => (&put.keyspace, &put.key, &put.session, &mut put.context),
            Op::Delete(delete) => (&delete.keyspace, &delete.key, &delete.session, &mut delete.context),
            _ => return self.call_write(&op, until).await,
        };

        let options = v1::ReadOptions {
            consistency: Some(Level::Session.into()),
            acceptable: acceptable.into_iter().map(Into::into).collect(),
            session: session.clone(),
            ..v1::ReadOptions::default()
        };
        let get = v1::GetRequest { keyspace: keyspace.clone(), key: key.clone(), options: Some(options) };
        *context = self.call(&get, until).await?.context;
        self.call_write(&op, until).await
    }
}
