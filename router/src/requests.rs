//! Converts requests of the public API into requests to one group, using a view of the cluster.

use crate::dispatch::RoutedRequest;
use fulcrum_common::Keyspace;
use fulcrum_common::routing::{ReadConsistency, RequestKind, RoutingView};
use fulcrum_common::wire::{types, v1};
use fulcrum_types::{
    GroupId, IdempotencyKey, Level, Mutation, Operation, Query, RequestError, SessionToken, WriteOp, WriteRequest,
};
use std::sync::Arc;
use tokio::time::Instant;

/// Returns the keyspace with this name.
pub(crate) fn keyspace<'a>(view: &'a RoutingView, name: &str) -> Result<&'a Arc<Keyspace>, RequestError> {
    view.map.keyspace_by_name(name).ok_or_else(|| unknown_keyspace(name))
}

pub(crate) fn consistency(
    keyspace: &Keyspace,
    options: Option<v1::ReadOptions>,
) -> Result<ReadConsistency, RequestError> {
    let options = options.unwrap_or_default();
    let level = match options.consistency {
        Some(level) => level.try_into()?,
        None => keyspace.options.default_level,
    };
    let acceptable = options
        .acceptable
        .into_iter()
        .map(TryInto::try_into)
        .collect::<Result<Vec<Level>, _>>()?;
    Ok(ReadConsistency {
        level,
        acceptable,
        session: options.session.map(Into::into),
    })
}

pub(crate) fn get(view: &RoutingView, request: v1::GetRequest, until: Instant) -> Result<RoutedRequest, RequestError> {
    let keyspace = keyspace(view, &request.keyspace)?;
    let consistency = consistency(keyspace, request.options)?;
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
        session: consistency.session,
    })
}

/// A decoded write of one key.
pub(crate) struct SingleKeyWrite {
    keyspace: String,
    pub(crate) op: WriteOp,
    pub(crate) idempotency: Option<IdempotencyKey>,
    pub(crate) session: Option<SessionToken>,
}

impl SingleKeyWrite {
    pub(crate) fn put(request: v1::PutRequest) -> Result<Self, RequestError> {
        let mutation = types::mutation(request.value, request.ttl_ms, request.expires_at_ms)?;
        Ok(Self {
            keyspace: request.keyspace,
            op: WriteOp {
                key: request.key,
                condition: types::condition(request.condition),
                mutation,
            },
            idempotency: request.idempotency.map(TryInto::try_into).transpose()?,
            session: request.session.map(Into::into),
        })
    }

    pub(crate) fn delete(request: v1::DeleteRequest) -> Result<Self, RequestError> {
        Ok(Self {
            keyspace: request.keyspace,
            op: WriteOp {
                key: request.key,
                condition: types::condition(request.condition),
                mutation: Mutation::Delete,
            },
            idempotency: request.idempotency.map(TryInto::try_into).transpose()?,
            session: request.session.map(Into::into),
        })
    }

    /// Returns the keyspace of the key.
    pub(crate) fn keyspace<'a>(&self, view: &'a RoutingView) -> Result<&'a Arc<Keyspace>, RequestError> {
        keyspace(view, &self.keyspace)
    }

    /// Returns the request to the key's group.
    pub(crate) fn request(self, view: &RoutingView, until: Instant) -> Result<RoutedRequest, RequestError> {
        let keyspace = self.keyspace(view)?;
        let group = keyspace.group_of(&self.op.key);
        let operation = Operation::Write(vec![WriteRequest {
            idempotency: self.idempotency,
            seen: self
                .session
                .as_ref()
                .and_then(|token| token.groups.get(&group).copied()),
            ops: vec![self.op],
        }]);
        Ok(RoutedRequest {
            passthrough: true,
            session: self.session,
            ..write(keyspace.clone(), group, operation, until)
        })
    }
}

pub(crate) fn put(view: &RoutingView, request: v1::PutRequest, until: Instant) -> Result<RoutedRequest, RequestError> {
    SingleKeyWrite::put(request)?.request(view, until)
}

pub(crate) fn delete(
    view: &RoutingView,
    request: v1::DeleteRequest,
    until: Instant,
) -> Result<RoutedRequest, RequestError> {
    SingleKeyWrite::delete(request)?.request(view, until)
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
        operation: Operation::Outcome {
            key: key.try_into()?,
            slot: keyspace.slot_of(&request.key),
        },
        kind: RequestKind::ReadAtPrimary(Level::Linearizable),
        name: "get_outcome",
        until,
        passthrough: false,
        in_doubt: false,
        session: None,
    })
}

/// Creates a write request to one group. The request is safe to retry: it carries the client's idempotency key, or
/// `Dispatch` adds a router-issued key.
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
    }
}

pub(crate) fn unknown_keyspace(name: &str) -> RequestError {
    if name.is_empty() {
        return RequestError::Invalid {
            reason: "keyspace is missing; see `fulcrum keyspace list`".into(),
        };
    }
    RequestError::UnknownKeyspace {
        keyspace: name.to_owned(),
    }
}
