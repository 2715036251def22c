//! Envelopes of the requests and responses between routers and shard-nodes. [`codec`] encodes their contents.
//!
//! An envelope is a protobuf message whose id matches a response to its request.

use super::batch::BatchBuilder;
use super::types::check_idempotency;
use super::{Malformed, internal};
use bytes::Bytes;
use fulcrum_types::{Answer, Answered, GroupRequest, LastTransaction, Operation, RequestError, TraceContext, codec};
use std::time::Duration;

/// Adds a request to a batch under the sender's request id `id`.
pub fn push_request(batch: &mut BatchBuilder<internal::Request>, id: u64, request: &GroupRequest<&Operation>) {
    push_traced_request(batch, id, request, None, 0, Duration::ZERO);
}

/// Like [`push_request`], with a trace. `allowance` is the size of the largest read result for which the sender has
/// reserved memory, or 0 if it states none. `one_way` is half of its round trip to the node.
pub fn push_traced_request(
    batch: &mut BatchBuilder<internal::Request>,
    id: u64,
    request: &GroupRequest<&Operation>,
    trace: Option<TraceContext>,
    allowance: usize,
    one_way: Duration,
) {
    // Round down to whole milliseconds. A node then rejects a write with less time left, instead of applying it late.
    let deadline = Duration::new(request.deadline.as_secs(), request.deadline.subsec_millis() * 1_000_000);
    let is_read = matches!(request.operation, Operation::Read(_));
    batch.push(&internal::Request {
        id,
        encoded: codec::encode_versioned(&GroupRequest { deadline, ..*request }),
        trace: super::trace::to_wire(trace),
        allowance: u32::try_from(allowance).unwrap_or(u32::MAX),
        one_way_us: if is_read { 0 } else { u32::try_from(one_way.as_micros()).unwrap_or(u32::MAX) },
    });
}

/// Decodes the request in an envelope.
///
/// # Errors
/// The request is malformed, or a newer release encoded it.
pub fn request_from_wire(wire: internal::Request) -> Result<GroupRequest, Malformed> {
    let request: GroupRequest = codec::sharing(&wire.encoded, codec::decode_versioned)?;

    // Decoding does not check the idempotency keys.
    match &request.operation {
        Operation::Write(writes) => {
            for key in writes.iter().flat_map(|write| &write.idempotency) {
                check_idempotency(key)?;
            }
        }
        Operation::Outcome { key, .. } => check_idempotency(key)?,
        _ => {}
    }
    Ok(request)
}

/// Converts a response to the wire. The keys and values of a read travel beside the encoded result. The receiver's
/// memory budget relies on that, because it counts a response until the last slice of it is dropped.
#[must_use]
pub fn response_to_wire(id: u64, mut result: Result<Answered, RequestError>) -> internal::Response {
    let mut strings = Vec::new();
    let mut last_transactions = Bytes::new();
    let mut intents = Bytes::new();
    if let Ok(answered) = &mut result {
        answered.answer.for_each_string(|string| strings.push(std::mem::take(string)));
        last_transactions = encode_last_transactions(answered);
        if let Answer::Changes { intents: Some(known), .. } = &answered.answer {
            intents = codec::encode(known);
        }
    }

    internal::Response { id, result: codec::encode_versioned(&result), strings, last_transactions, intents }
}

/// Encodes the last transaction of each page of a node scan, or else that of the receipt. Empty if there is none.
fn encode_last_transactions(answered: &Answered) -> Bytes {
    match (&answered.answer, answered.receipt.last_transaction) {
        (Answer::Pages(pages), _) if pages.iter().any(|page| page.last_transaction.is_some()) => {
            codec::encode(&Vec::from_iter(pages.iter().map(|page| page.last_transaction)))
        }
        (Answer::Pages(_), _) | (_, None) => Bytes::new(),
        (_, Some(last)) => codec::encode(&last),
    }
}

fn decode_last_transactions(encoded: &[u8], answered: &mut Answered) -> Result<(), Malformed> {
    match &mut answered.answer {
        _ if encoded.is_empty() => {}
        Answer::Pages(pages) => {
            let lasts: Vec<Option<LastTransaction>> = codec::decode(encoded)?;
            pages.iter_mut().zip(lasts).for_each(|(page, last)| page.last_transaction = last);
        }
        _ => answered.receipt.last_transaction = Some(codec::decode(encoded)?),
    }
    Ok(())
}

/// The response of a shard-node. It is boxed, because many functions pass it on.
pub type Reply = Box<Answered>;

/// Converts a response from the wire, and puts its keys and values back. The inner result is the response or the error
/// that the node returned.
///
/// # Errors
/// The response is malformed, or a newer release encoded it.
pub fn response_from_wire(wire: internal::Response) -> Result<Result<Reply, RequestError>, Malformed> {
    let mut result: Result<Reply, RequestError> = codec::decode_versioned(&wire.result)?;

    let found = wire.strings.len();
    let mut expected = 0;
    let mut strings = wire.strings.into_iter();
    if let Ok(answered) = &mut result {
        answered.answer.for_each_string(|string| {
            *string = strings.next().unwrap_or_default();
            expected += 1;
        });
        decode_last_transactions(&wire.last_transactions, answered)?;
        if let Answer::Changes { intents, .. } = &mut answered.answer
            && !wire.intents.is_empty()
        {
            *intents = Some(codec::decode(&wire.intents)?);
        }
    }

    if found != expected {
        return Err(Malformed(format!("the response has {found} keys and values instead of {expected}")));
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::*;

    #[test]
    fn a_request_survives_a_round_trip_unless_its_low_water_mark_is_above_its_sequence() {
        for low_water in [4, 5].map(Sequence) {
            let key = IdempotencyKey { client: ClientId(1), sequence: Sequence(4), issued_at_ms: 1, low_water };
            let write = WriteRequest::new(Some(key), vec![WriteOp::new("k", Mutation::put("v"))]);
            for operation in [Operation::Write(vec![write]), Operation::Outcome { key, slot: Slot(3) }] {
                let (keyspace, group, map_version) = (KeyspaceId(1), GroupId(200), MapVersion(3));
                let request =
                    GroupRequest { keyspace, group, map_version, deadline: Duration::from_secs(1), operation };
                let mut batch = BatchBuilder::default();
                push_request(&mut batch, 7, &request.as_ref());
                let wire = batch.take().items().next().unwrap().unwrap();
                assert_eq!(wire.id, 7);
                assert_eq!(request_from_wire(wire).ok(), (low_water <= key.sequence).then_some(request));
            }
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

    fn receipt() -> Receipt {
        let level = Some(Level::Session.into());
        let wire = crate::wire::v1::Receipt { mode: 1, role: 1, asked: level, achieved: level, ..Default::default() };
        wire.try_into().unwrap()
    }

    #[test]
    fn the_keys_and_values_of_a_read_travel_beside_its_result() {
        let value = VersionedValue { value: "secret".into(), version: Version(3), expires_at_ms: 0 };
        let sibling = Sibling { value: "secret".into(), ..Sibling::default() };
        let object = Siblings { values: vec![sibling.clone(), sibling], context: "secret".into() };
        let rows = vec![("secret".into(), value.clone())];
        let ranges = vec![fulcrum_types::ObservedRange { rows: rows.clone(), ..Default::default() }];
        let observed = vec![Observed::default(), Observed { version: Version(3), value: Some(value.clone()) }];
        let (position, time, kind) = (LogPosition::default(), ReplicatedTime(1), ChangeKind::Put(value.clone()));
        let changes = vec![Change {
            position,
            ordinal: 0,
            time,
            key: "secret".into(),
            kind,
            transaction: None,
            ends_entry: false,
        }];
        for answer in [
            Answer::Values(vec![None, Some(value)]),
            Answer::Rows { rows, next: Some("next".into()) },
            Answer::Objects(vec![object.clone(), Siblings::default()]),
            Answer::ObjectRows { rows: vec![("secret".into(), object)], next: None },
            Answer::Changes {
                changes,
                reached: Cursor::default(),
                time,
                polled_at: time,
                split: None,
                resolved: Box::default(),
                intents: Some([(7, Version(3))].into()),
            },
            Answer::Transaction(TransactionAnswer::Observations(Observations { observed, ranges, met_intents: true })),
        ] {
            let answered = Answered { answer, receipt: receipt() };
            let mut wire = response_to_wire(7, Ok(answered.clone()));
            assert!(!String::from_utf8_lossy(&wire.result).contains("secret"), "{answered:?}");
            assert_eq!(response_from_wire(wire.clone()), Ok(Ok(Box::new(answered))));
            wire.strings.pop();
            assert!(response_from_wire(wire).is_err());
        }
    }
}
