//! Conversions of requests and responses between routers and shard-nodes.

use super::batch::BatchBuilder;
use super::command::{command_from_wire, move_to_wire, writes_to_wire};
use super::leaderless::{clock_from_wire, clock_to_wire, objects_from_wire, objects_to_wire};
use super::{Malformed, cut, internal, status, steps, v1, watch};
use bytes::Bytes;
use fulcrum_cluster::record::slot_move::{get_answer, put_answer};
use fulcrum_cluster::record::{decode_with, encode_with};
use fulcrum_types::{
    Answer, Answered, GroupId, GroupRequest, KeyspaceId, MapVersion, Operation, Participant, Query, ReadRequest,
    RecordedOutcome, RequestError, SLOTS, Slot, SlotSet, TraceContext, WriteOutcome,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// Adds a request to a batch under the sender's request id `id`. If `passthrough` is set, the node encodes the response
/// for the client, and the sender forwards it without decoding.
pub fn push_request(
    batch: &mut BatchBuilder<internal::Request>,
    id: u64,
    request: &GroupRequest<&Operation>,
    passthrough: bool,
) {
    push_traced_request(batch, id, request, passthrough, None, 0);
}

/// Like [`push_request`], with a trace and with the size of the sender's allowance, or 0.
pub fn push_traced_request(
    batch: &mut BatchBuilder<internal::Request>,
    id: u64,
    request: &GroupRequest<&Operation>,
    passthrough: bool,
    trace: Option<TraceContext>,
    allowance: usize,
) {
    let mut wire = internal::Request {
        id,
        keyspace: request.keyspace.0,
        group: request.group.0,
        map_version: request.map_version.0,
        deadline_ms: u32::try_from(request.deadline.as_millis()).unwrap_or(u32::MAX),
        operation: None,
        passthrough,
        trace: super::trace::to_wire(trace),
        allowance: u32::try_from(allowance).unwrap_or(u32::MAX),
    };
    if let Operation::Read(read) = request.operation
        && let Query::Get { keys, coalesced } = &read.query
    {
        let read = read_without_query(read);
        return match &keys[..] {
            [key] if !coalesced => batch.push_read_of_one(&wire, &read, key),
            keys => batch.push_read_of_many(&wire, &read, keys, *coalesced),
        };
    }
    wire.operation = Some(operation_to_wire(request));
    batch.push(&wire);
}

fn operation_to_wire(request: &GroupRequest<&Operation>) -> internal::request::Operation {
    use internal::request::Operation as Op;
    match request.operation {
        Operation::Read(read) => {
            Op::Read(internal::Read { query: Some(query_to_wire(&read.query)), ..read_without_query(read) })
        }
        Operation::Write(requests) => writes_to_wire(requests),
        Operation::Outcome { key, slot } => {
            Op::Outcome(internal::OutcomeQuery { key: Some((*key).into()), slot: slot.0.into() })
        }
        Operation::Move(operation) => move_to_wire(operation),
        Operation::Transaction(step) => {
            let at = Participant::new(request.keyspace, request.group);
            steps::step_to_wire(at, step.clone())
        }
        Operation::Cut(operation) => cut::operation_to_wire(operation.clone()),
    }
}

fn read_without_query(read: &ReadRequest) -> internal::Read {
    internal::Read {
        level: Some(read.level.into()),
        acceptable: read.acceptable.iter().copied().map(Into::into).collect(),
        seen: read.seen.map(Into::into),
        slots: slots_to_wire(read.slots.as_deref()),
        quorum: read.quorum,
        seen_clock: clock_to_wire(&read.seen_clock),
        query: None,
    }
}

/// Encodes an optional set of slots. `None` becomes an empty string.
pub(super) fn slots_to_wire(slots: Option<&SlotSet>) -> Bytes {
    slots.map_or(Bytes::new(), |slots| Bytes::copy_from_slice(slots.as_bytes()))
}

pub(super) fn slots_from_wire(wire: &[u8]) -> Result<Option<Box<SlotSet>>, Malformed> {
    if wire.is_empty() {
        return Ok(None);
    }
    let wrong = || Malformed(format!("a set of slots has {} bytes, not 128", wire.len()));
    Ok(Some(Box::new(SlotSet::from_bytes(wire).ok_or_else(wrong)?)))
}

pub(super) fn slot_from_wire(wire: u32) -> Result<Slot, Malformed> {
    let slot = u16::try_from(wire).ok().filter(|slot| *slot < SLOTS).map(Slot);
    slot.ok_or_else(|| Malformed(format!("slot {wire} is out of range; use 0 to {}", SLOTS - 1)))
}

fn query_to_wire(query: &Query) -> internal::read::Query {
    use internal::read as r;
    match query {
        Query::Get { keys, coalesced } => r::Query::Get(r::Keys { keys: keys.clone(), coalesced: *coalesced }),
        Query::Scan { start, end, limit, max_bytes } => r::Query::Scan(r::Scan {
            start: start.clone(),
            end: end.clone(),
            limit: *limit,
            max_bytes: *max_bytes,
            current: false,
        }),
        Query::Current { start, end, limit, max_bytes } => r::Query::Scan(r::Scan {
            start: start.clone(),
            end: end.clone(),
            limit: *limit,
            max_bytes: *max_bytes,
            current: true,
        }),
        Query::Changes(query) => r::Query::Changes(watch::query_to_wire(query.clone())),
    }
}

/// Converts a request from the wire.
///
/// # Errors
/// Names the missing or invalid field.
pub fn request_from_wire(wire: internal::Request) -> Result<GroupRequest, Malformed> {
    use internal::request::Operation as Op;
    let operation = match wire.operation.ok_or_else(|| Malformed::missing("request.operation"))? {
        Op::Read(read) => Operation::Read(read_from_wire(read)?),
        Op::Command(command) => command_from_wire(command)?,
        Op::Outcome(query) => Operation::Outcome {
            key: query.key.ok_or_else(|| Malformed::missing("outcome.key"))?.try_into()?,
            slot: slot_from_wire(query.slot)?,
        },
        Op::Transaction(step) => Operation::Transaction((*step).try_into()?),
        Op::Cut(cut) => Operation::Cut((*cut).try_into()?),
    };
    Ok(GroupRequest {
        keyspace: KeyspaceId(wire.keyspace),
        group: GroupId(wire.group),
        map_version: MapVersion(wire.map_version),
        deadline: Duration::from_millis(wire.deadline_ms.into()),
        operation,
    })
}

fn read_from_wire(wire: internal::Read) -> Result<ReadRequest, Malformed> {
    use internal::read::Query as Q;
    let query = match wire.query.ok_or_else(|| Malformed::missing("read.query"))? {
        Q::Key(key) => Query::get(vec![key]),
        Q::Get(internal::read::Keys { keys, coalesced }) => Query::Get { keys, coalesced },
        Q::Scan(scan) if scan.current => {
            Query::Current { start: scan.start, end: scan.end, limit: scan.limit, max_bytes: scan.max_bytes }
        }
        Q::Scan(scan) => Query::Scan { start: scan.start, end: scan.end, limit: scan.limit, max_bytes: scan.max_bytes },
        Q::Changes(changes) => Query::Changes(watch::query_from_wire(changes)),
    };
    Ok(ReadRequest {
        level: wire.level.ok_or_else(|| Malformed::missing("read.level"))?.try_into()?,
        acceptable: wire.acceptable.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        seen: wire.seen.map(Into::into),
        slots: slots_from_wire(&wire.slots)?,
        quorum: wire.quorum,
        seen_clock: clock_from_wire(&wire.seen_clock),
        query,
    })
}

/// Converts a response to the wire.
#[must_use]
pub fn response_to_wire(id: u64, result: Result<Answered, RequestError>) -> internal::Response {
    use internal::response::Result as R;
    match result {
        Err(error) => {
            internal::Response { id, result: Some(R::Error(Box::new(status::error_to_wire(&error)))), receipt: None }
        }
        Ok(answered) => internal::Response {
            id,
            result: Some(answer_to_wire(answered.receipt.group, answered.answer)),
            receipt: Some(Box::new(answered.receipt.into())),
        },
    }
}

fn answer_to_wire(group: GroupId, answer: Answer) -> internal::response::Result {
    use internal::response::Result as R;
    match answer {
        Answer::Values(values) => R::Values(internal::Values {
            values: values.into_iter().map(|value| internal::MaybeValue { value: value.map(Into::into) }).collect(),
        }),
        Answer::Rows { rows, next } => R::Rows(internal::Rows {
            rows: rows.into_iter().map(|(key, value)| internal::Row { key, value: Some(value.into()) }).collect(),
            next,
        }),
        Answer::Objects(objects) => {
            let without_keys = objects.into_iter().map(|object| (Bytes::new(), object));
            R::Objects(objects_to_wire(without_keys, None))
        }
        Answer::ObjectRows { rows, next } => R::ObjectRows(objects_to_wire(rows.into_iter(), next)),
        Answer::Changes { changes, reached, time, ownership } => {
            R::Changes(Box::new(watch::changes_to_wire(changes, reached, time, ownership.as_deref())))
        }
        Answer::Written(results) => R::Written(write_results_to_wire(results)),
        Answer::Outcome(recorded) => R::Recorded(recorded_to_wire(recorded)),
        Answer::Transaction(answer) => R::Transaction(Box::new(steps::answer_to_wire(group, answer))),
        Answer::Cut(answer) => R::Cut(Box::new(answer.into())),
        Answer::Move(answer) => R::SlotMove(encode_with(|buffer| put_answer(buffer, &answer))),
    }
}

fn written_to_wire(outcomes: Vec<WriteOutcome>) -> internal::Written {
    internal::Written { outcomes: outcomes.into_iter().map(Into::into).collect() }
}

fn written_from_wire(wire: internal::Written) -> Result<Vec<WriteOutcome>, Malformed> {
    wire.outcomes.into_iter().map(TryInto::try_into).collect()
}

fn write_results_to_wire(results: Vec<Result<Vec<WriteOutcome>, RequestError>>) -> internal::WriteResults {
    let errors = operation_errors(&results);
    let written = |result: Result<Vec<WriteOutcome>, RequestError>| result.map(written_to_wire).unwrap_or_default();
    internal::WriteResults { results: results.into_iter().map(written).collect(), errors }
}

/// The failed operations of a coalesced request, with their errors.
#[must_use]
pub fn operation_errors<T>(results: &[Result<T, RequestError>]) -> Vec<internal::OperationError> {
    let errors = (0..).zip(results).filter_map(|(number, result)| {
        let error = result.as_ref().err()?;
        Some(internal::OperationError { number, error: Some(status::error_to_wire(error)) })
    });
    errors.collect()
}

/// Converts the errors of a coalesced request with `count` operations. The operation numbers must be strictly ascending
/// and below `count`.
fn operation_errors_from_wire(
    wire: Vec<internal::OperationError>,
    count: usize,
) -> Result<Vec<(usize, RequestError)>, Malformed> {
    let mut next = 0;
    let one = |wire: internal::OperationError| {
        let number = usize::try_from(wire.number).unwrap_or(usize::MAX);
        if number < next || number >= count {
            return Err(Malformed(format!("errors.number is {number}; it must be at least {next} and below {count}")));
        }
        next = number + 1;
        let error = wire.error.ok_or_else(|| Malformed::missing("errors.error"))?;
        Ok((number, status::error_from_wire(error)))
    };
    wire.into_iter().map(one).collect()
}

fn write_results_from_wire(
    wire: internal::WriteResults,
) -> Result<Vec<Result<Vec<WriteOutcome>, RequestError>>, Malformed> {
    let mut errors: BTreeMap<usize, RequestError> =
        operation_errors_from_wire(wire.errors, wire.results.len())?.into_iter().collect();
    let result = |(number, written): (usize, internal::Written)| match errors.remove(&number) {
        Some(error) => Ok(Err(error)),
        None => written_from_wire(written).map(Ok),
    };
    wire.results.into_iter().enumerate().map(result).collect()
}

fn recorded_to_wire(recorded: RecordedOutcome) -> internal::Recorded {
    use internal::recorded as r;
    let state = match recorded {
        RecordedOutcome::Known(outcomes) => r::State::Known(written_to_wire(outcomes)),
        RecordedOutcome::NotSeen => r::State::NotSeen(r::NotSeen {}),
        RecordedOutcome::Expired => r::State::Expired(r::Expired {}),
    };
    internal::Recorded { state: Some(state) }
}

/// Response of a shard-node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A decoded response with its receipt.
    Answered(Box<Answered>),
    /// A response to forward undecoded: an encoded [`v1::GetResponse`] or [`v1::WriteResponse`].
    Passthrough {
        /// The encoded message.
        message: Bytes,
        /// The staleness bound that its receipt proves.
        staleness: Option<Duration>,
        /// Whether the read was served at a weaker level than the requested one.
        weaker: bool,
    },
    /// Responses to a coalesced request, to forward undecoded. There is one encoded [`v1::GetResponse`] or
    /// [`v1::WriteResponse`] per operation, in the order of the request.
    PassthroughMany {
        /// The encoded messages. The message of a failed operation has no meaning.
        messages: Vec<Bytes>,
        /// Positions of the failed operations, starting from 0 and in ascending order, with their errors.
        errors: Vec<(usize, RequestError)>,
        /// The staleness bound that their receipt proves.
        staleness: Option<Duration>,
        /// Whether the reads were served at a weaker level than the requested one.
        weaker: bool,
    },
}

impl Reply {
    /// The staleness bound that the receipt proves.
    #[must_use]
    pub fn staleness(&self) -> Option<Duration> {
        match self {
            Reply::Answered(answered) => answered.receipt.staleness,
            Reply::Passthrough { staleness, .. } | Reply::PassthroughMany { staleness, .. } => *staleness,
        }
    }

    /// The failed operations of a coalesced request.
    #[must_use]
    pub fn errors(&self) -> &[(usize, RequestError)] {
        match self {
            Reply::PassthroughMany { errors, .. } => errors,
            Reply::Passthrough { .. } | Reply::Answered(_) => &[],
        }
    }

    /// Whether a read was served at a weaker level than the requested one. This happens only if the request lists the
    /// weaker level as acceptable.
    #[must_use]
    pub fn is_weaker(&self) -> bool {
        match self {
            Reply::Answered(answered) => answered.receipt.is_weaker(),
            Reply::Passthrough { weaker, .. } | Reply::PassthroughMany { weaker, .. } => *weaker,
        }
    }
}

/// Converts a response from the wire. The inner result is the response or the error that the node returned.
///
/// # Errors
/// Names the missing or invalid field.
pub fn response_from_wire(wire: internal::Response) -> Result<Result<Reply, RequestError>, Malformed> {
    use internal::response::Result as R;
    let answer = match wire.result.ok_or_else(|| Malformed::missing("response.result"))? {
        R::Error(error) => return Ok(Err(status::error_from_wire(*error))),
        R::Passthrough(passthrough) => {
            return Ok(Ok(Reply::Passthrough {
                message: passthrough.message,
                staleness: passthrough.staleness_us.map(Duration::from_micros),
                weaker: passthrough.weaker,
            }));
        }
        R::PassthroughMany(passthrough) => {
            return Ok(Ok(Reply::PassthroughMany {
                errors: operation_errors_from_wire(passthrough.errors, passthrough.messages.len())?,
                messages: passthrough.messages,
                staleness: passthrough.staleness_us.map(Duration::from_micros),
                weaker: passthrough.weaker,
            }));
        }
        R::Values(values) => {
            Answer::Values(values.values.into_iter().map(|value| value.value.map(Into::into)).collect())
        }
        R::Rows(rows) => {
            Answer::Rows { rows: rows.rows.into_iter().map(row_from_wire).collect::<Result<_, _>>()?, next: rows.next }
        }
        R::Objects(objects) => Answer::Objects(objects_from_wire(objects).map(|(_, object)| object).collect()),
        R::ObjectRows(rows) => Answer::ObjectRows { next: rows.next.clone(), rows: objects_from_wire(rows).collect() },
        R::Changes(changes) => watch::changes_from_wire(*changes)?,
        R::Written(results) => Answer::Written(write_results_from_wire(results)?),
        R::Recorded(recorded) => Answer::Outcome(recorded_from_wire(recorded)?),
        R::Transaction(answer) => Answer::Transaction(steps::answer_from_wire(*answer)?),
        R::Cut(answer) => Answer::Cut((*answer).try_into()?),
        R::SlotMove(encoded) => {
            let answer = decode_with(encoded, get_answer).map_err(|error| Malformed(format!("slot_move: {error}")))?;
            Answer::Move(Box::new(answer))
        }
    };
    let receipt = wire.receipt.ok_or_else(|| Malformed::missing("response.receipt"))?;
    let receipt = (*receipt).try_into()?;
    Ok(Ok(Reply::Answered(Box::new(Answered { answer, receipt }))))
}

fn row_from_wire(row: internal::Row) -> Result<(bytes::Bytes, fulcrum_types::Versioned), Malformed> {
    let value: v1::Value = row.value.ok_or_else(|| Malformed::missing("row.value"))?;
    Ok((row.key, value.into()))
}

fn recorded_from_wire(wire: internal::Recorded) -> Result<RecordedOutcome, Malformed> {
    use internal::recorded::State;
    match wire.state.ok_or_else(|| Malformed::missing("recorded.state"))? {
        State::Known(written) => Ok(RecordedOutcome::Known(written_from_wire(written)?)),
        State::NotSeen(_) => Ok(RecordedOutcome::NotSeen),
        State::Expired(_) => Ok(RecordedOutcome::Expired),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use bytes::Bytes;
    use fulcrum_types::{
        ClientId, Condition, DataId, Dot, Epoch, IdempotencyKey, Index, Level, LogPosition, Mode, Mutation, NodeId,
        QuorumReceipt, Receipt, Role, Sequence, Sibling, Siblings, StalenessBasis, Version, VersionVector, WriteOp,
        WriteRequest,
    };

    /// Encodes a request and decodes it again.
    pub(in super::super) fn over_the_wire(request: &GroupRequest) -> Result<GroupRequest, Malformed> {
        let mut batch = BatchBuilder::default();
        push_request(&mut batch, 7, &request.as_ref(), true);
        let mut items = batch.take().items();
        let wire = items.next().ok_or_else(|| Malformed("the batch is empty".into()))??;
        assert_eq!((wire.id, wire.passthrough, items.next()), (7, true, None));
        request_from_wire(wire)
    }

    #[test]
    fn reads_of_any_number_of_keys_survive_a_round_trip() {
        let seen = LogPosition::new(3, 300);
        let many = |count: u8| (0..count).map(|key| Bytes::from(vec![key; 5])).collect::<Vec<_>>();
        for (keys, seen, acceptable) in [
            (vec![], None, vec![]),
            (vec![Bytes::new()], Some(seen), vec![]),
            (vec![Bytes::from(vec![9; 500])], None, vec![Level::Session, Level::Eventual]),
            (vec!["a".into(), "b".into()], Some(seen), vec![Level::Eventual]),
            (many(64), Some(seen), vec![]),
        ] {
            for coalesced in [false, true] {
                let keys = keys.clone();
                let query = Query::Get { keys, coalesced };
                let request = GroupRequest {
                    keyspace: KeyspaceId(1),
                    group: GroupId(200),
                    map_version: MapVersion(3),
                    deadline: Duration::from_secs(1),
                    operation: Operation::Read(ReadRequest {
                        level: Level::Linearizable,
                        acceptable: acceptable.clone(),
                        seen,
                        slots: seen.map(|_| Box::new(SlotSet::ALL)),
                        quorum: seen.map_or(0, |_| 3),
                        seen_clock: seen.map(|_| clock()).unwrap_or_default(),
                        query,
                    }),
                };
                assert_eq!(over_the_wire(&request), Ok(request));
            }
        }
    }

    fn clock() -> VersionVector {
        let dot = |(actor, counter)| Dot { actor: DataId(actor), counter };
        [(u64::MAX, 7), (2, 300)].into_iter().map(dot).collect()
    }

    #[test]
    fn the_responses_of_a_leaderless_group_survive_a_round_trip() {
        let sibling = |value: &'static str| Sibling { value: value.into(), written_at_ms: 5, expires_at_ms: 6 };
        let object = Siblings { values: vec![sibling("a"), sibling("b")], context: "context".into() };
        let outcomes = vec![
            WriteOutcome::Stored { context: "context".into(), siblings: 2 },
            WriteOutcome::Incremented { version: Version(3), value: i64::MIN },
            WriteOutcome::NotIncremented { overflow: true },
            WriteOutcome::TooManySiblings,
        ];
        let quorum = QuorumReceipt { required: 2, siblings: 3, clock: clock() };
        let receipt = Receipt {
            mode: Mode::Leaderless,
            role: Role::Peer,
            basis: StalenessBasis::Repair,
            quorum: Some(Box::new(quorum)),
            ..receipt()
        };
        let rows = vec![("k".into(), object.clone())];
        for answer in [
            Answer::Objects(vec![object, Siblings::default()]),
            Answer::ObjectRows { rows, next: None },
            Answer::Written(vec![Ok(outcomes)]),
        ] {
            let receipt = receipt.clone();
            let answered = Answered { answer, receipt };
            let wire = response_to_wire(7, Ok(answered.clone()));
            assert_eq!(response_from_wire(wire), Ok(Ok(Reply::Answered(Box::new(answered)))));
        }
    }

    fn receipt() -> Receipt {
        Receipt {
            mode: Mode::Sync,
            asked: Level::Linearizable,
            achieved: Level::Linearizable,
            group: GroupId(200),
            replica: NodeId(1),
            role: Role::Primary,
            epoch: Epoch(3),
            index: Index(9),
            acknowledged_by: vec![NodeId(1), NodeId(2)],
            durable: true,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: MapVersion(3),
            rounds: 1,
            elapsed: Duration::from_micros(7),
            quorum: None,
        }
    }

    #[test]
    fn coalesced_writes_and_their_outcomes_survive_a_round_trip() {
        let write_request = |number: u64| WriteRequest {
            idempotency: (number > 1).then_some(IdempotencyKey {
                client: ClientId(7),
                sequence: Sequence(number),
                issued_at_ms: 1_700_000_000_000,
                low_water: Sequence(1),
            }),
            seen: (number > 2).then_some(LogPosition::new(3, number)),
            ops: vec![WriteOp {
                key: format!("k{number}").into(),
                condition: Condition::Absent,
                mutation: Mutation::Delete,
                context: Default::default(),
            }],
            quorum: 0,
        };
        let request = GroupRequest {
            keyspace: KeyspaceId(1),
            group: GroupId(200),
            map_version: MapVersion(3),
            deadline: Duration::from_secs(1),
            operation: Operation::Write((0..5).map(write_request).collect()),
        };
        assert_eq!(over_the_wire(&request), Ok(request));

        let answered = Answered {
            answer: Answer::Written(vec![
                Ok(vec![WriteOutcome::ConditionFailed { current: None }]),
                Err(RequestError::OutcomeExpired),
                Ok(vec![WriteOutcome::Applied { version: Version(9), existed: true }]),
                Err(RequestError::Overloaded),
            ]),
            receipt: receipt(),
        };
        let wire = response_to_wire(7, Ok(answered.clone()));
        assert_eq!(response_from_wire(wire), Ok(Ok(Reply::Answered(Box::new(answered)))));
    }

    #[test]
    fn an_error_for_an_unknown_or_repeated_operation_is_malformed() {
        let error =
            |number| internal::OperationError { number, error: Some(status::error_to_wire(&RequestError::Overloaded)) };
        let response = |numbers: &[u32]| internal::Response {
            id: 1,
            result: Some(internal::response::Result::PassthroughMany(internal::PassthroughMany {
                messages: vec![Bytes::new(); 2],
                errors: numbers.iter().copied().map(error).collect(),
                ..Default::default()
            })),
            receipt: None,
        };
        assert!(response_from_wire(response(&[0, 1])).is_ok());
        for numbers in [&[2][..], &[u32::MAX], &[0, 0], &[1, 0], &[0, 1, 1]] {
            assert!(response_from_wire(response(numbers)).is_err(), "{numbers:?}");
        }
    }
}
