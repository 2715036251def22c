//! Wire conversions of requests that become log entries. Such requests are sent as encoded state machine commands.

use super::{Malformed, internal, types};
use bytes::Bytes;
use fulcrum_cluster::record::command::{Command, encode_move, encode_writes};
use fulcrum_types::{CutOperation, Index, LogPosition, MoveOperation, Operation, TransactionOperation, WriteRequest};

/// Encodes a command for one request. `seen` is the newest log position that the request's session has observed.
pub(super) fn command_to_wire(seen: Option<LogPosition>, command: &Command) -> internal::request::Operation {
    with_positions(command.encode(), [seen])
}

/// Encodes write requests as one command.
pub(super) fn writes_to_wire(requests: &[WriteRequest]) -> internal::request::Operation {
    with_positions(encode_writes(requests), requests.iter().map(|request| request.seen))
}

/// Encodes a request of a slot move.
pub(super) fn move_to_wire(operation: &MoveOperation) -> internal::request::Operation {
    with_positions(encode_move(operation), [])
}

fn with_positions(encoded: Bytes, seen: impl IntoIterator<Item = Option<LogPosition>>) -> internal::request::Operation {
    let seen = seen.into_iter().map(|seen| seen.unwrap_or_default().into()).collect();
    internal::request::Operation::Command(internal::Command { encoded, seen })
}

/// Decodes a command into the operation that it performs.
///
/// Decoding ignores the fields `Transact::at` (the transaction's group) and `Prepare::give_way` (an older transaction
/// that has priority). The shard-node determines both itself.
///
/// # Errors
/// The command is malformed, or this version does not know its format or kind.
pub(super) fn command_from_wire(wire: internal::Command) -> Result<Operation, Malformed> {
    use TransactionOperation as T;
    // A position with index 0 becomes `None`, which means "nothing to check". Index 0 precedes the first entry, so
    // every log contains it.
    let positions = wire.seen.into_iter().map(LogPosition::from);
    let mut positions = positions.map(|seen| (seen.index != Index::ZERO).then_some(seen));
    let mut seen = || positions.next().flatten();
    let step = match Command::decode(wire.encoded).map_err(|error| Malformed(error.to_string()))? {
        Command::Write(mut requests) => {
            for request in &mut requests {
                request.seen = seen();
                request.idempotency.as_ref().map_or(Ok(()), types::check_idempotency)?;
            }
            return Ok(Operation::Write(requests));
        }
        Command::Cut(step) => return Ok(Operation::Cut(CutOperation::Step(step))),
        Command::Move(operation) => return Ok(Operation::Move(operation)),
        Command::Transact { mut request, .. } => {
            request.seen = seen();
            T::Transact(request)
        }
        Command::Prepare { mut request, .. } => {
            request.seen = seen();
            T::Prepare(request)
        }
        Command::Decide(decide) => T::Decide(decide),
        Command::Resolve(resolutions) => T::Resolve(resolutions),
        Command::Forget(ids) => T::Forget(ids),
    };
    Ok(Operation::Transaction(step))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::batch::{BatchBuilder, RequestBatch};
    use crate::wire::shard::{push_request, request_from_wire};
    use fulcrum_types::{ClientId, GroupId, GroupRequest, IdempotencyKey, KeyspaceId, MapVersion, Sequence};
    use prost::Message;
    use std::time::Duration;

    fn samples() -> [Command; 2] {
        let write = WriteRequest::new(None, vec![fulcrum_types::WriteOp::new("key", fulcrum_types::Mutation::Delete)]);
        [Command::Write(vec![write.clone()]), Command::Write(vec![write.clone(), write])]
    }

    fn decode(encoded: impl Into<Bytes>) -> Result<Operation, Malformed> {
        let (encoded, seen) = (encoded.into(), Vec::new());
        command_from_wire(internal::Command { encoded, seen })
    }

    #[test]
    fn truncated_commands_and_trailing_bytes_are_rejected() {
        for command in samples() {
            let whole = command.encode();
            assert!(decode(whole.clone()).is_ok(), "{command:?}");
            for length in 0..whole.len() {
                assert!(decode(whole.slice(..length)).is_err(), "{command:?}, truncated to {length}");
            }
            for more in [0, 1, 0xff] {
                assert!(decode([&whole[..], &[more][..]].concat()).is_err(), "{command:?}, then {more}");
            }
        }
    }

    #[test]
    fn unknown_formats_and_kinds_are_rejected_and_named() {
        for (encoded, named) in [([2u8, 1], "format 2"), ([1, 77], "kind 77")] {
            let error = decode(encoded.to_vec()).unwrap_err();
            assert!(error.0.contains(named), "{error}");
        }
    }

    #[test]
    fn a_low_water_mark_counts_only_in_a_tracked_key() {
        let mark = |tracked, low_water| {
            let wire = crate::wire::v1::IdempotencyKey { sequence: 9, low_water, tracked, ..Default::default() };
            let key = IdempotencyKey::try_from(wire).unwrap();
            assert_eq!(crate::wire::v1::IdempotencyKey::from(key).tracked, tracked);
            key.low_water.0
        };
        assert_eq!([mark(false, 9), mark(true, 9), mark(true, 0)], [0, 9, 1]);
    }

    #[test]
    fn a_low_water_mark_above_the_sequence_is_rejected() {
        let idempotency =
            IdempotencyKey { client: ClientId(1), sequence: Sequence(4), issued_at_ms: 1, low_water: Sequence(5) };
        let request = WriteRequest::new(Some(idempotency), Vec::new());
        assert!(decode(encode_writes(&[request])).is_err());
    }

    #[test]
    fn changed_bytes_of_a_request_never_cause_a_panic() {
        for command in samples() {
            let request = GroupRequest {
                keyspace: KeyspaceId(1),
                group: GroupId(2),
                map_version: MapVersion(3),
                deadline: Duration::from_secs(1),
                operation: decode(command.encode()).unwrap(),
            };
            let mut batch = BatchBuilder::default();
            push_request(&mut batch, 7, &request.as_ref(), false);
            let whole = batch.take().encode_to_vec();
            for at in 0..whole.len() {
                for value in [0, 1, 0x7f, 0x80, 0xff, !whole[at]] {
                    let mut changed = whole.clone();
                    changed[at] = value;
                    let batch = RequestBatch::decode(&changed[..]).unwrap();
                    let _ = batch.items().try_for_each(|item| request_from_wire(item?).map(drop));
                }
            }
        }
    }
}
