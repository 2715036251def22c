//! The state that all calls of the key-value API share, and their common helpers.

use crate::dispatch::Dispatch;
use crate::locks::queues::LockQueues;
use crate::requests;
use crate::watch::Watches;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::{timeout, v1};
use fulcrum_cluster::Keyspace;
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::pools::Account;
use fulcrum_server::routing::ClusterClock;
use fulcrum_types::{Answer, Answered, MapVersion, Receipt, RequestError};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;

/// Memory of a call for each group that it asks: the request in flight, an empty buffer and the receipts.
pub(crate) const GROUP_BYTES: usize = 2 * 1024;

#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) dispatch: Arc<Dispatch>,
    /// A clock that follows the groups' replicated time. It provides the issue time of client ids.
    pub(crate) clock: Arc<ClusterClock>,
    /// Deadline of requests that specify none.
    pub(crate) default_deadline: Duration,
    /// The open watches.
    pub(crate) watches: Arc<Watches>,
    /// The clients that wait for locks.
    pub(crate) locks: Arc<LockQueues>,
    /// The router's lifecycle. Open streams end when the router stops.
    pub(crate) lifecycle: Lifecycle,
}

/// Returns the deadline of a request: from the client's `grpc-timeout` header, otherwise the default.
pub(crate) fn until<T>(request: &Request<T>, default: Duration) -> Instant {
    Instant::now() + timeout::asked(request).map_or(default, timeout::in_time)
}

impl KvService {
    /// Returns the keyspace with this name in the current view.
    pub(crate) fn keyspace(&self, name: &str) -> Result<Arc<Keyspace>, RequestError> {
        requests::keyspace(&self.dispatch.table.view(), name).cloned()
    }

    /// Waits until the router's cluster map has at least version `seen`, the newest version that the session has seen.
    /// An older map can lack a keyspace that the session has used.
    pub(crate) async fn catch_up(&self, seen: MapVersion, until: Instant) -> Result<(), RequestError> {
        self.dispatch.table.catch_up_briefly(seen, until).await
    }
}

/// Charges `bytes` to the current call, until the call and its requests to groups have ended.
pub(crate) fn charge_call(bytes: usize) -> Result<(), RequestError> {
    let account = Account::current();
    account.keep(account.admit(bytes)?);
    Ok(())
}

/// Returns the newest map version that a session has seen.
pub(crate) fn map_seen(session: Option<&v1::SessionToken>) -> MapVersion {
    session.map_or(MapVersion::ZERO, |token| MapVersion(token.map_version))
}

/// Returns the newest map version that the session of a read has seen.
pub(crate) fn map_read(options: Option<&v1::ReadOptions>) -> MapVersion {
    map_seen(options.and_then(|options| options.session.as_ref()))
}

/// Returns the outcomes and the receipt of a write.
pub(crate) fn written(answered: Answered) -> Result<(Vec<fulcrum_types::WriteOutcome>, Receipt), RequestError> {
    match answered.answer.written() {
        Some(outcomes) => Ok((outcomes.to_vec(), answered.receipt)),
        None => Err(unexpected(&answered.answer)),
    }
}

/// Creates the error for a response of an unexpected type.
pub(crate) fn misplaced(reply: &Reply) -> RequestError {
    match reply {
        Reply::Answered(answered) => unexpected(&answered.answer),
        Reply::Passthrough { .. } | Reply::PassthroughMany { .. } => {
            RequestError::Unknown { reason: "the shard-node's response is not in the requested format".into() }
        }
    }
}

pub(crate) fn unexpected(answer: &Answer) -> RequestError {
    let kind = match answer {
        Answer::Values(_) | Answer::Objects(_) => "values",
        Answer::Rows { .. } | Answer::ObjectRows { .. } => "rows",
        Answer::Changes { .. } => "changes",
        Answer::Written(_) => "write outcomes",
        Answer::Outcome(_) => "a stored outcome",
        Answer::Transaction(_) => "a transaction step",
        Answer::Cut(_) => "a backup step",
        Answer::Move(_) => "a step of a slot move",
    };
    RequestError::Unknown { reason: format!("the shard-node returned {kind}, which does not match the request") }
}
