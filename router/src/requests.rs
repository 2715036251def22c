//! Converts requests of the public API into requests to one group, using a view of the cluster.

use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_server::routing::{Fallback, ReadConsistency, RequestKind, RoutingView};
use fulcrum_types::{GroupId, Level, Operation, Query, RequestError, SessionToken};
use std::sync::Arc;
use tokio::time::Instant;

/// A request to a group. It owns all its data.
pub(crate) struct RoutedRequest {
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) group: GroupId,
    pub(crate) operation: Operation,
    pub(crate) kind: RequestKind,
    /// Name of the operation in metrics.
    pub(crate) name: &'static str,
    pub(crate) until: Instant,
    /// Whether the response is encoded for the client, as a message of the public API, and forwarded unchanged.
    pub(crate) passthrough: bool,
    /// Whether an attempt may have been applied. Updated when the request completes. If a coalesced request is split,
    /// its operations inherit the value.
    pub(crate) in_doubt: bool,
    /// The client's session. A one-key request takes the new owner's position from it if the key's slot moves.
    pub(crate) session: Option<Arc<SessionToken>>,
    /// Set if this is a read that accepts weaker levels.
    pub(crate) fallback: Option<Arc<Fallback>>,
}

/// Returns the keyspace with this name.
pub(crate) fn keyspace<'a>(view: &'a RoutingView, name: &str) -> Result<&'a Arc<Keyspace>, RequestError> {
    view.map.keyspace_by_name(name).ok_or_else(|| view.map.missing_keyspace(name))
}

pub(crate) fn get(view: &RoutingView, request: v1::GetRequest, until: Instant) -> Result<RoutedRequest, RequestError> {
    let keyspace = keyspace(view, &request.keyspace)?;
    let consistency = ReadConsistency::decode(keyspace, request.options)?;
    let group = keyspace.group_of(&request.key);
    Ok(RoutedRequest {
        keyspace: keyspace.clone(),
        group,
        kind: consistency.kind(group),
        operation: consistency.request(group, Query::get(vec![request.key])),
        name: "get",
        until,
        passthrough: true,
        in_doubt: false,
        session: consistency.session.map(Arc::new),
        fallback: consistency.fallback,
    })
}

/// Returns the request of a put, delete or increment.
pub(crate) fn write_one(
    view: &RoutingView,
    request: impl TryInto<SingleKeyWrite, Error = RequestError>,
    until: Instant,
) -> Result<RoutedRequest, RequestError> {
    let decoded = request.try_into()?;
    Ok(write_alone(keyspace(view, &decoded.keyspace)?, decoded, until))
}

/// Like [`write_one`], for a decoded write.
pub(crate) fn write_alone(keyspace: &Arc<Keyspace>, decoded: SingleKeyWrite, until: Instant) -> RoutedRequest {
    let group = keyspace.group_of(&decoded.op.key);
    let (operation, session) = decoded.into_operation(group);
    RoutedRequest {
        passthrough: true,
        session: session.map(Arc::new),
        ..write(keyspace.clone(), group, operation, until)
    }
}

pub(crate) fn outcome(
    view: &RoutingView,
    request: v1::GetOutcomeRequest,
    until: Instant,
) -> Result<RoutedRequest, RequestError> {
    let keyspace = keyspace(view, &request.keyspace)?;
    let key = request.idempotency.ok_or_else(|| RequestError::Invalid {
        reason: "the `idempotency` field is missing; set it to the write's idempotency key".into(),
    })?;
    Ok(RoutedRequest {
        keyspace: keyspace.clone(),
        group: keyspace.group_of(&request.key),
        operation: Operation::Outcome { key: key.try_into()?, slot: keyspace.slot_of(&request.key) },
        kind: RequestKind::ReadAtPrimary(Level::Linearizable),
        name: "get_outcome",
        until,
        passthrough: false,
        in_doubt: false,
        session: None,
        fallback: None,
    })
}

/// Creates a write request to one group. The request is safe to retry: it carries the client's idempotency key, or
/// `Dispatch` adds a router-issued key. `Dispatch` also makes the exception for increments in `leaderless` groups.
pub(crate) fn write(keyspace: Arc<Keyspace>, group: GroupId, operation: Operation, until: Instant) -> RoutedRequest {
    RoutedRequest {
        keyspace,
        group,
        operation,
        kind: RequestKind::Write { idempotent: true },
        name: "write",
        until,
        passthrough: false,
        in_doubt: false,
        session: None,
        fallback: None,
    }
}
