//! The key-value API. [`methods`] receives each gRPC call, and runs it itself or passes it on:
//!
//! - [`pipeline`] serves many operations on one stream. The client libraries send most requests this way.
//! - [`batch`] splits batches by group and merges the responses.
//! - [`scan`] merges the groups' keys in order, and [`delete_range`] deletes them.
//! - [`snapshot_gets`] reads keys from a snapshot.
//! - [`watch`] follows the groups' logs.
//! - [`locks`] wakes the clients that wait for a lock.
//!
//! All of them reach the groups through [`Dispatch`]. This file has the state and the helpers that they share.

pub(crate) mod scan;

mod batch;
mod delete_range;
mod locks;
mod methods;
mod pipeline;
mod snapshot_gets;
mod watch;

use crate::cuts::{Cutter, Snapshots};
use crate::dispatch::{Dispatch, find_keyspace};
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::{timeout, v1};
use fulcrum_cluster::Keyspace;
use fulcrum_routing::ClusterClock;
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::pools::Account;
use fulcrum_types::{Answer, Answered, MapVersion, Receipt, RequestError};
use locks::queues::LockQueues;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;
use watch::Watches;

/// Memory of a call for each group that it asks: the request in flight, an empty buffer and the receipts.
pub(crate) const GROUP_BYTES: usize = 2 * 1024;

/// The gRPC service `Kv`. Clones share their state.
#[derive(Clone)]
pub(crate) struct KvService {
    dispatch: Arc<Dispatch>,
    /// A clock that follows the groups' replicated time. It provides the issue time of client ids.
    clock: Arc<ClusterClock>,
    /// Deadline of requests that specify none.
    default_deadline: Duration,
    /// The clients that wait for snapshots.
    snapshots: Arc<Snapshots>,
    /// The open watches.
    watches: Arc<Watches>,
    /// The clients that wait for locks.
    locks: Arc<LockQueues>,
    /// The router's lifecycle. Open streams end when the router stops.
    lifecycle: Lifecycle,
}

/// Returns the deadline of a request: from the client's `grpc-timeout` header, otherwise the default.
pub(crate) fn deadline_of<T>(request: &Request<T>, default: Duration) -> Instant {
    Instant::now() + timeout::asked(request).map_or(default, timeout::in_time)
}

impl KvService {
    pub(crate) fn new(
        dispatch: Arc<Dispatch>,
        cutter: Cutter,
        clock: Arc<ClusterClock>,
        default_deadline: Duration,
        lifecycle: Lifecycle,
    ) -> Self {
        let snapshots = Snapshots::new(cutter);
        Self {
            dispatch,
            clock,
            default_deadline,
            snapshots,
            watches: Arc::default(),
            locks: LockQueues::new(),
            lifecycle,
        }
    }

    /// Returns the keyspace with this name in the current view.
    pub(crate) fn keyspace(&self, name: &str) -> Result<Arc<Keyspace>, RequestError> {
        find_keyspace(&self.dispatch.table.view(), name).cloned()
    }

    /// Waits until the router's cluster map has at least version `seen`, the newest version that the session has seen.
    /// An older map can lack a keyspace that the session has used.
    async fn catch_up(&self, seen: MapVersion, until: Instant) -> Result<(), RequestError> {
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
pub(crate) fn session_map_version(session: Option<&v1::SessionToken>) -> MapVersion {
    session.map_or(MapVersion::ZERO, |token| MapVersion(token.map_version))
}

/// Returns the newest map version that the session of a read has seen.
pub(crate) fn read_map_version(options: Option<&v1::ReadOptions>) -> MapVersion {
    session_map_version(options.and_then(|options| options.session.as_ref()))
}

/// Returns the outcomes and the receipt of a write.
pub(crate) fn write_outcomes(answered: Answered) -> Result<(Vec<fulcrum_types::WriteOutcome>, Receipt), RequestError> {
    match answered.answer.written() {
        Some(outcomes) => Ok((outcomes.to_vec(), answered.receipt)),
        None => Err(unexpected_answer(&answered.answer)),
    }
}

/// Creates the error for a response of an unexpected type.
pub(crate) fn unexpected_reply(reply: &Reply) -> RequestError {
    match reply {
        Reply::Answered(answered) => unexpected_answer(&answered.answer),
        Reply::Passthrough { .. } | Reply::PassthroughMany { .. } => {
            RequestError::Unknown { reason: "the shard-node's response is not in the requested format".into() }
        }
    }
}

/// Creates the error for a decoded response that does not match its request.
pub(crate) fn unexpected_answer(answer: &Answer) -> RequestError {
    let kind = match answer {
        Answer::Values(_) | Answer::Objects(_) => "values",
        Answer::Rows { .. } | Answer::ObjectRows { .. } => "rows",
        Answer::Changes { .. } => "changes",
        Answer::Written(_) => "write outcomes",
        Answer::Outcome(_) => "a stored outcome",
        Answer::Transaction(_) => "a transaction step",
        Answer::Cut(_) => "a step of a cut",
    };
    RequestError::Unknown { reason: format!("the shard-node returned {kind}, which does not match the request") }
}
