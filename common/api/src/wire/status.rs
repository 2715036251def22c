//! Converts errors to gRPC statuses with typed details, and back. The details are a `google.rpc.Status` that contains a
//! `fulcrum.v1.Error`.

use super::{types, v1};
use fulcrum_types::{ErrorAction, Feature, GroupId, Index, Level, MapVersion, Mode, NodeId, RequestError};
use prost::Message;
use std::time::Duration;
use tonic::{Code, Status};

/// Longer texts of an error are cut off.
const TEXT_BYTES_MAX: usize = 1024;
const ERROR_TYPE: &str = "type.googleapis.com/fulcrum.v1.Error";

/// `google.rpc.Status`, the standard envelope of error details in all gRPC implementations.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// The closest gRPC code for an error.
#[must_use]
pub fn code(error: &RequestError) -> Code {
    // The codes follow their definitions in gRPC. Clients of Fulcrum decide by the typed details instead.
    match error {
        RequestError::WrongGroup { .. } | RequestError::NotPrimary { .. } | RequestError::CannotServe { .. } => {
            Code::FailedPrecondition
        }

        RequestError::NotReady
        | RequestError::Fenced
        | RequestError::NotEnoughReplicas { .. }
        | RequestError::NoMajority { .. }
        | RequestError::AwaitsNodes { .. }
        | RequestError::NoQuorum { .. }
        | RequestError::TransactionsPaused
        | RequestError::SlotMoving
        | RequestError::Stopped { .. }
        | RequestError::Reconnect
        | RequestError::NoDataLeft
        | RequestError::GroupSilent { .. }
        | RequestError::ReceiptViolated { .. }
        | RequestError::Unreachable { .. } => Code::Unavailable,
        RequestError::TooManySiblings | RequestError::NotIncremented { .. } | RequestError::NotWhole { .. } => {
            Code::FailedPrecondition
        }

        RequestError::Overloaded
        | RequestError::Throttled { .. }
        | RequestError::TooManySnapshots { .. }
        | RequestError::QuotaExceeded { .. }
        | RequestError::DiskFull { .. } => Code::ResourceExhausted,
        RequestError::DeadlineExceeded => Code::DeadlineExceeded,
        RequestError::HistoryLost { .. } => Code::DataLoss,

        RequestError::IllegalLevel { .. }
        | RequestError::NotInMode { .. }
        | RequestError::Invalid { .. }
        | RequestError::TransactionIdReused { .. }
        | RequestError::IdempotencyKeyReused
        | RequestError::NoTransactions { .. } => Code::InvalidArgument,
        RequestError::Aborted { .. } | RequestError::Locked { .. } => Code::Aborted,
        RequestError::UnknownKeyspace { .. } => Code::NotFound,
        RequestError::OutcomeExpired | RequestError::Compacted { .. } | RequestError::SnapshotLost { .. } => {
            Code::OutOfRange
        }
        RequestError::Unauthenticated => Code::Unauthenticated,
        RequestError::Denied { .. } => Code::PermissionDenied,
        RequestError::Unknown { .. } | RequestError::Unfinished { .. } => Code::Unknown,
    }
}

fn action_to_wire(action: ErrorAction) -> v1::ErrorAction {
    match action {
        ErrorAction::Redirect => v1::ErrorAction::Redirect,
        ErrorAction::Retry => v1::ErrorAction::Retry,
        ErrorAction::RestartTransaction => v1::ErrorAction::RestartTransaction,
        ErrorAction::FixRequest => v1::ErrorAction::FixRequest,
        ErrorAction::CheckOutcome => v1::ErrorAction::CheckOutcome,
        ErrorAction::Operator => v1::ErrorAction::Operator,
    }
}

/// Converts an error to the wire.
#[must_use]
pub fn error_to_wire(error: &RequestError) -> v1::Error {
    let mut wire = v1::Error {
        action: action_to_wire(error.action()).into(),
        code: error.code().into(),
        message: error.to_string(),
        ..v1::Error::default()
    };
    add_details(&mut wire, error);

    shorten(&mut wire.message);
    shorten(&mut wire.keyspace);
    wire
}

/// Copies the fields of an error. Several errors share each field of the message.
fn add_details(wire: &mut v1::Error, error: &RequestError) {
    match error {
        // Redirects.
        RequestError::WrongGroup { map_version } => wire.map_version = Some(map_version.0),
        RequestError::NotPrimary { hint } => wire.primary_hint = hint.map(|node| node.0),
        RequestError::CannotServe { level, bound, hint } => {
            wire.level = Some((*level).into());
            wire.bound_us = bound.map(types::micros);
            wire.primary_hint = hint.map(|node| node.0);
        }

        // Missing replicas or memory.
        RequestError::NotEnoughReplicas { have, need } => {
            wire.have = *have;
            wire.need = *need;
        }
        RequestError::NoMajority { group, have, need } => {
            wire.group = group.0;
            wire.have = *have;
            wire.need = *need;
        }
        RequestError::AwaitsNodes { group, nodes } => {
            wire.group = group.0;
            wire.nodes = nodes.iter().map(|node| node.0).collect();
        }
        RequestError::NoQuorum { reachable, required } => {
            wire.have = *reachable;
            wire.need = *required;
        }
        RequestError::Throttled { bytes } => wire.need = *bytes,

        // Writes that the keyspace cannot apply.
        RequestError::NotInMode { feature, mode } => {
            wire.feature = feature.name().into();
            wire.mode = v1::Mode::from(*mode).into();
        }
        RequestError::NotIncremented { overflow } => wire.overflow = *overflow,

        // Stored data.
        RequestError::HistoryLost { group, seen } => {
            wire.group = group.0;
            wire.seen = Some((*seen).into());
        }
        RequestError::Compacted { group, after, kept_after } => {
            wire.group = group.0;
            wire.seen = Some((*after).into());
            wire.kept_after = kept_after.0;
        }
        RequestError::SnapshotLost { group } | RequestError::GroupSilent { group } => wire.group = group.0,
        RequestError::DiskFull { node } => wire.primary_hint = Some(node.0),
        RequestError::TooManySnapshots { group, most } => {
            wire.group = group.0;
            wire.have = *most;
        }

        // Mistakes of the caller.
        RequestError::IllegalLevel { level, mode } => {
            wire.level = Some((*level).into());
            wire.mode = v1::Mode::from(*mode).into();
        }
        RequestError::QuotaExceeded { keyspace, used_bytes, max_bytes } => {
            wire.keyspace.clone_from(keyspace);
            wire.used_bytes = *used_bytes;
            wire.max_bytes = *max_bytes;
        }
        RequestError::UnknownKeyspace { keyspace } => wire.keyspace.clone_from(keyspace),
        RequestError::Denied { scope, right } => {
            wire.keyspace.clone_from(scope);
            wire.right = right.to_string();
        }

        // Transactions.
        RequestError::Aborted { id, cause } => {
            wire.transaction = Some((*id).into());
            wire.abort = Some((*cause).into());
        }
        RequestError::Locked { by: id } | RequestError::TransactionIdReused { id } => {
            wire.transaction = Some((*id).into())
        }
        RequestError::NoTransactions { keyspace, mode } => {
            wire.keyspace.clone_from(keyspace);
            wire.mode = v1::Mode::from(*mode).into();
        }

        // The message is only the reason, so that the receiver can build the same error from it.
        RequestError::Invalid { reason }
        | RequestError::Unknown { reason }
        | RequestError::Unfinished { reason }
        | RequestError::NotWhole { reason }
        | RequestError::Stopped { reason }
        | RequestError::ReceiptViolated { reason }
        | RequestError::Unreachable { reason } => wire.message.clone_from(reason),
        _ => {}
    }
}

/// Shortens a text that may quote a request. A batch repeats its error for every item, and a status that exceeds the
/// limit for headers breaks the connection.
fn shorten(text: &mut String) {
    if text.len() > TEXT_BYTES_MAX {
        *text = format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
    }
}

/// Converts an error from the wire. If this release does not know the error code, the `action` field (what the caller
/// should do) determines the result.
#[must_use]
pub fn error_from_wire(error: v1::Error) -> RequestError {
    let hint = error.primary_hint.map(NodeId);
    let level = || error.level.and_then(|level| Level::try_from(level).ok()).unwrap_or(Level::Linearizable);
    let id = || error.transaction.map(Into::into).unwrap_or_default();

    match error.code.as_str() {
        "WRONG_GROUP" => RequestError::WrongGroup { map_version: MapVersion(error.map_version.unwrap_or(0)) },
        "NOT_PRIMARY" => RequestError::NotPrimary { hint },
        "CANNOT_SERVE" => {
            RequestError::CannotServe { level: level(), bound: error.bound_us.map(Duration::from_micros), hint }
        }

        // The group cannot serve at the moment.
        "NOT_READY" => RequestError::NotReady,
        "FENCED" => RequestError::Fenced,
        "NOT_ENOUGH_REPLICAS" => RequestError::NotEnoughReplicas { have: error.have, need: error.need },
        "NO_MAJORITY" => RequestError::NoMajority { group: GroupId(error.group), have: error.have, need: error.need },
        "AWAITS_NODES" => RequestError::AwaitsNodes {
            group: GroupId(error.group),
            nodes: error.nodes.iter().copied().map(NodeId).collect(),
        },
        "NO_QUORUM" => RequestError::NoQuorum { reachable: error.have, required: error.need },

        // Writes that the keyspace cannot apply.
        "NOT_IN_MODE" => {
            let feature = Feature::ALL.iter().copied().find(|known| known.name() == error.feature);
            match (feature, types::mode(error.mode)) {
                (Some(feature), Ok(mode)) => RequestError::NotInMode { feature, mode },
                _ => error_from_action(error),
            }
        }
        "TOO_MANY_SIBLINGS" => RequestError::TooManySiblings,
        "NOT_INCREMENTED" => RequestError::NotIncremented { overflow: error.overflow },

        // Load.
        "OVERLOADED" if error.need > 0 => RequestError::Throttled { bytes: error.need },
        "OVERLOADED" => RequestError::Overloaded,
        "DEADLINE_EXCEEDED" => RequestError::DeadlineExceeded,

        // Stored data.
        "HISTORY_LOST" => RequestError::HistoryLost {
            group: GroupId(error.group),
            seen: error.seen.map(Into::into).unwrap_or_default(),
        },
        "COMPACTED" => RequestError::Compacted {
            group: GroupId(error.group),
            after: error.seen.map(Into::into).unwrap_or_default(),
            kept_after: Index(error.kept_after),
        },

        // Mistakes of the caller.
        "ILLEGAL_LEVEL" => {
            RequestError::IllegalLevel { level: level(), mode: types::mode(error.mode).unwrap_or(Mode::Async) }
        }
        "UNKNOWN_KEYSPACE" => RequestError::UnknownKeyspace { keyspace: error.keyspace },
        "UNAUTHENTICATED" => RequestError::Unauthenticated,
        "PERMISSION_DENIED" => match error.right.parse() {
            Ok(right) => RequestError::Denied { scope: error.keyspace, right },
            // The error names an access right that this release does not know. Fall back to the error's `action` field,
            // which still says that the request was rejected.
            Err(_) => error_from_action(error),
        },

        // Transactions, splits and backups.
        "ABORTED" => match error.abort.map(TryInto::try_into) {
            Some(Ok(cause)) => RequestError::Aborted { id: id(), cause },
            // This release does not know the abort cause. Fall back to the error's `action` field, which still says
            // that the attempt was aborted.
            _ => error_from_action(error),
        },
        "LOCKED" => RequestError::Locked { by: id() },
        "SLOT_MOVING" => RequestError::SlotMoving,
        "TRANSACTIONS_PAUSED" => RequestError::TransactionsPaused,
        "SNAPSHOT_LOST" => RequestError::SnapshotLost { group: GroupId(error.group) },
        "DISK_FULL" => RequestError::DiskFull { node: NodeId(error.primary_hint.unwrap_or(0)) },
        "QUOTA_EXCEEDED" => RequestError::QuotaExceeded {
            keyspace: error.keyspace,
            used_bytes: error.used_bytes,
            max_bytes: error.max_bytes,
        },
        "TOO_MANY_SNAPSHOTS" => RequestError::TooManySnapshots { group: GroupId(error.group), most: error.have },
        "TRANSACTION_ID_REUSED" => RequestError::TransactionIdReused { id: id() },
        "NO_TRANSACTIONS" => RequestError::NoTransactions {
            keyspace: error.keyspace,
            mode: types::mode(error.mode).unwrap_or(Mode::Async),
        },
        "OUTCOME_EXPIRED" => RequestError::OutcomeExpired,
        "IDEMPOTENCY_KEY_REUSED" => RequestError::IdempotencyKeyReused,
        "RECONNECT" => RequestError::Reconnect,
        "NO_DATA_LEFT" => RequestError::NoDataLeft,

        // Errors that consist of a reason.
        "STOPPED" => RequestError::Stopped { reason: error.message },
        "RECEIPT_VIOLATED" => RequestError::ReceiptViolated { reason: error.message },
        "UNREACHABLE" => RequestError::Unreachable { reason: error.message },
        "GROUP_SILENT" => RequestError::GroupSilent { group: GroupId(error.group) },
        "NOT_WHOLE" => RequestError::NotWhole { reason: error.message },
        "INVALID" => RequestError::Invalid { reason: error.message },
        "UNKNOWN" => RequestError::Unknown { reason: error.message },
        "UNFINISHED" => RequestError::Unfinished { reason: error.message },
        _ => error_from_action(error),
    }
}

/// Converts an error that this release does not fully know to a known one that calls for a similar action.
fn error_from_action(error: v1::Error) -> RequestError {
    let reason = format!("{}: {}", error.code, error.message);
    match v1::ErrorAction::try_from(error.action) {
        Ok(v1::ErrorAction::Redirect | v1::ErrorAction::Retry | v1::ErrorAction::RestartTransaction) => {
            RequestError::Unreachable { reason }
        }
        Ok(v1::ErrorAction::FixRequest) => RequestError::Invalid { reason },
        Ok(v1::ErrorAction::Operator) => RequestError::Stopped { reason },
        _ => RequestError::Unknown { reason },
    }
}

/// Converts an error to a gRPC status with typed details.
#[must_use]
pub fn error_to_status(error: &RequestError) -> Status {
    let code = code(error);
    let wire = error_to_wire(error);

    // The code and message in the details must match those of the gRPC status. Clients reject details that do not
    // match.
    let mut message = error.to_string();
    shorten(&mut message);
    let envelope = RpcStatus {
        code: code.into(),
        message: message.clone(),
        details: vec![prost_types::Any { type_url: ERROR_TYPE.into(), value: wire.encode_to_vec() }],
    };
    Status::with_details(code, message, envelope.encode_to_vec().into())
}

/// Converts a gRPC status to an error. A status without typed details is mapped by its code. A code counts as "not
/// applied" only if gRPC implementations normally return it before processing a request. All other codes leave the
/// outcome unknown.
#[must_use]
pub fn error_from_status(status: &Status) -> RequestError {
    if let Some(error) = typed_details(status) {
        return error_from_wire(error);
    }

    let reason = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        Code::InvalidArgument | Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated => {
            RequestError::Invalid { reason }
        }
        // All other codes mean an unknown outcome. This includes `ResourceExhausted`: a write may have been applied
        // although its response exceeded a message size limit.
        _ => RequestError::Unknown { reason },
    }
}

/// Returns the `fulcrum.v1.Error` in the details of a status. A status from a proxy or from gRPC itself has none.
fn typed_details(status: &Status) -> Option<v1::Error> {
    let envelope = RpcStatus::decode(status.details()).ok()?;
    let details = envelope.details.iter().find(|details| details.type_url == ERROR_TYPE)?;
    v1::Error::decode(details.value.as_slice()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{AbortCause, Index, LogPosition, Right, TransactionId};

    fn all() -> Vec<RequestError> {
        let reason = || "why".to_string();
        let id = TransactionId::new(5, 6, 7);
        vec![
            RequestError::WrongGroup { map_version: MapVersion(7) },
            RequestError::NotPrimary { hint: Some(NodeId(3)) },
            RequestError::NotPrimary { hint: None },
            RequestError::CannotServe {
                level: Level::Bounded(Duration::from_millis(5)),
                bound: Some(Duration::from_millis(9)),
                hint: Some(NodeId(1)),
            },
            RequestError::NotReady,
            RequestError::Fenced,
            RequestError::NotEnoughReplicas { have: 1, need: 2 },
            RequestError::NoMajority { group: GroupId(4), have: 1, need: 2 },
            RequestError::AwaitsNodes { group: GroupId(4), nodes: vec![NodeId(2), NodeId(3)] },
            RequestError::NoQuorum { reachable: 1, required: 2 },
            RequestError::NotInMode { feature: Feature::OutcomeLookups, mode: Mode::Leaderless },
            RequestError::TooManySiblings,
            RequestError::NotIncremented { overflow: true },
            RequestError::Overloaded,
            RequestError::Throttled { bytes: 7 },
            RequestError::DeadlineExceeded,
            RequestError::HistoryLost { group: GroupId(4), seen: LogPosition::new(2, 9) },
            RequestError::Compacted { group: GroupId(4), after: LogPosition::new(2, 9), kept_after: Index(70) },
            RequestError::IllegalLevel { level: Level::Linearizable, mode: Mode::Async },
            RequestError::UnknownKeyspace { keyspace: "orders".into() },
            RequestError::Invalid { reason: reason() },
            RequestError::OutcomeExpired,
            RequestError::Unknown { reason: reason() },
            RequestError::Stopped { reason: reason() },
            RequestError::NoDataLeft,
            RequestError::Unfinished { reason: reason() },
            RequestError::Aborted { id, cause: AbortCause::Conflict { with: id } },
            RequestError::Locked { by: id },
            RequestError::TransactionsPaused,
            RequestError::SlotMoving,
            RequestError::ReceiptViolated { reason: reason() },
            RequestError::SnapshotLost { group: GroupId(4) },
            RequestError::NotWhole { reason: reason() },
            RequestError::GroupSilent { group: GroupId(4) },
            RequestError::DiskFull { node: NodeId(2) },
            RequestError::QuotaExceeded { keyspace: "orders".into(), used_bytes: 11, max_bytes: 10 },
            RequestError::TooManySnapshots { group: GroupId(4), most: 4 },
            RequestError::TransactionIdReused { id },
            RequestError::IdempotencyKeyReused,
            RequestError::Reconnect,
            RequestError::NoTransactions { keyspace: "sessions".into(), mode: Mode::Async },
            RequestError::Unauthenticated,
            RequestError::Denied { scope: "orders".into(), right: Right::Write },
            RequestError::Unreachable { reason: reason() },
        ]
    }

    #[test]
    fn every_error_survives_a_round_trip() {
        for error in all() {
            assert_eq!(error_from_status(&error_to_status(&error)), error);
        }
    }

    #[test]
    fn the_details_repeat_the_code_and_message_of_the_status() {
        for error in all() {
            let status = error_to_status(&error);
            let envelope = RpcStatus::decode(status.details()).unwrap();
            assert_eq!(envelope.code, i32::from(status.code()), "{error:?}");
            assert_eq!(envelope.message, status.message(), "{error:?}");
        }
    }

    #[test]
    fn a_status_that_quotes_a_long_name_fits_into_headers() {
        let keyspace = "k".repeat(100_000);
        let status = error_to_status(&RequestError::UnknownKeyspace { keyspace });
        assert!(status.message().len() + status.details().len() < 5_000);
    }

    #[test]
    fn an_unknown_error_code_keeps_its_action() {
        let error =
            v1::Error { action: v1::ErrorAction::FixRequest.into(), code: "NEW".into(), ..v1::Error::default() };
        assert_eq!(error_from_wire(error).action(), ErrorAction::FixRequest);
    }

    #[test]
    fn a_status_without_details_leaves_the_outcome_unknown() {
        for status in
            [Status::unavailable("connection reset"), Status::resource_exhausted("received message larger than max")]
        {
            assert_eq!(error_from_status(&status).action(), ErrorAction::CheckOutcome, "{status}");
        }
    }
}
