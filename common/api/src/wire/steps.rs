//! Conversions of the transaction requests that coordinators and shard-nodes send to groups.

use super::command::command_to_wire;
use super::transactions::{pending_from_wire, pending_to_wire};
use super::{Malformed, internal, v1};
use fulcrum_cluster::record::command::Command;
use fulcrum_types::{
    CommittedPart, Decision, Fingerprint, GroupId, IntentSeen, KeyspaceId, Observations, Participant, ReadCheck,
    Resolved, TransactionAnswer, TransactionId, TransactionOperation, TransactionState, Validation, Version, Vote,
};
use internal::transaction_answer as a;
use internal::transaction_step as s;

pub(super) fn fingerprint_to_wire(fingerprint: Fingerprint) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(&fingerprint.0.to_be_bytes())
}

pub(super) fn fingerprint_from_wire(wire: &[u8]) -> Result<Fingerprint, Malformed> {
    let bytes = wire.try_into();
    let wrong = |_| Malformed(format!("fingerprint has {} bytes, not 16", wire.len()));
    Ok(Fingerprint(u128::from_be_bytes(bytes.map_err(wrong)?)))
}

fn id(wire: Option<v1::TransactionId>) -> Result<TransactionId, Malformed> {
    Ok(wire.ok_or_else(|| Malformed::missing("the transaction's id"))?.into())
}

impl From<Participant> for internal::Participant {
    fn from(participant: Participant) -> Self {
        Self { keyspace: participant.keyspace.0, group: participant.group.0 }
    }
}

impl From<internal::Participant> for Participant {
    fn from(wire: internal::Participant) -> Self {
        Self { keyspace: KeyspaceId(wire.keyspace), group: GroupId(wire.group) }
    }
}

fn participant(wire: Option<internal::Participant>, field: &str) -> Result<Participant, Malformed> {
    Ok(wire.ok_or_else(|| Malformed::missing(field))?.into())
}

fn reads_to_wire(reads: Vec<ReadCheck>) -> Vec<internal::ReadCheck> {
    let to_wire = |read: ReadCheck| internal::ReadCheck { key: read.key, version: read.version.0, exists: read.exists };
    reads.into_iter().map(to_wire).collect()
}

fn reads_from_wire(wire: Vec<internal::ReadCheck>) -> Vec<ReadCheck> {
    let from_wire =
        |read: internal::ReadCheck| ReadCheck { key: read.key, version: Version(read.version), exists: read.exists };
    wire.into_iter().map(from_wire).collect()
}

fn parts_to_wire(parts: Vec<CommittedPart>) -> Vec<internal::CommittedPart> {
    let to_wire = |part: CommittedPart| internal::CommittedPart {
        participant: Some(part.participant.into()),
        version: part.version.0,
    };
    parts.into_iter().map(to_wire).collect()
}

fn parts_from_wire(wire: Vec<internal::CommittedPart>) -> Result<Vec<CommittedPart>, Malformed> {
    let from_wire = |part: internal::CommittedPart| {
        Ok(CommittedPart::new(participant(part.participant, "decision.part.participant")?, Version(part.version)))
    };
    wire.into_iter().map(from_wire).collect()
}

fn decision_to_wire(decision: Decision) -> internal::Decision {
    use internal::decision as d;
    let decision = match decision {
        Decision::Committed { fingerprint, parts } => d::Decision::Committed(d::Committed {
            fingerprint: fingerprint_to_wire(fingerprint),
            parts: parts_to_wire(parts),
        }),
        Decision::Aborted(cause) => d::Decision::Aborted(cause.into()),
    };
    internal::Decision { decision: Some(decision) }
}

fn decision_from_wire(wire: internal::Decision) -> Result<Decision, Malformed> {
    use internal::decision as d;
    match wire.decision.ok_or_else(|| Malformed::missing("decision"))? {
        d::Decision::Committed(committed) => Ok(Decision::Committed {
            fingerprint: fingerprint_from_wire(&committed.fingerprint)?,
            parts: parts_from_wire(committed.parts)?,
        }),
        d::Decision::Aborted(cause) => Ok(Decision::Aborted(cause.try_into()?)),
    }
}

/// Converts a step of a transaction. Steps that become log entries are sent as commands.
pub(super) fn step_to_wire(at: Participant, step: TransactionOperation) -> internal::request::Operation {
    use TransactionOperation as T;
    let step = match step {
        T::Transact(request) => return command_to_wire(request.seen, &Command::Transact { at, request }),
        T::Prepare(request) => {
            let give_way = None;
            return command_to_wire(request.seen, &Command::Prepare { request, give_way });
        }
        T::Decide(decide) => return command_to_wire(None, &Command::Decide(decide)),
        T::Resolve(resolutions) => return command_to_wire(None, &Command::Resolve(resolutions)),
        T::Forget(ids) => return command_to_wire(None, &Command::Forget(ids)),
        T::Heartbeat(ids) => s::Step::Heartbeat(s::Heartbeat { ids: ids.into_iter().map(Into::into).collect() }),
        T::LookUp(id) => s::Step::LookUp(id.into()),
        T::LookUpBySlot { id, home_slot } => {
            s::Step::LookUpBySlot(s::LookUpBySlot { id: Some(id.into()), home_slot: home_slot.0.into() })
        }
        T::Read { begun_at_ms, seen, keys } => s::Step::Read(s::Read { begun_at_ms, seen: seen.map(Into::into), keys }),
        T::Validate { begun_at_ms, reads } => {
            s::Step::Validate(s::Validate { begun_at_ms, reads: reads_to_wire(reads) })
        }
        T::List { limit } => s::Step::List(s::List { limit }),
    };
    internal::request::Operation::Transaction(Box::new(internal::TransactionStep { step: Some(step) }))
}

impl TryFrom<internal::TransactionStep> for TransactionOperation {
    type Error = Malformed;
    fn try_from(wire: internal::TransactionStep) -> Result<Self, Malformed> {
        use TransactionOperation as T;
        Ok(match wire.step.ok_or_else(|| Malformed::missing("transaction.step"))? {
            s::Step::Heartbeat(heartbeat) => T::Heartbeat(heartbeat.ids.into_iter().map(Into::into).collect()),
            s::Step::LookUp(id) => T::LookUp(id.into()),
            s::Step::LookUpBySlot(query) => {
                T::LookUpBySlot { id: id(query.id)?, home_slot: super::shard::slot_from_wire(query.home_slot)? }
            }
            s::Step::Read(read) => {
                T::Read { begun_at_ms: read.begun_at_ms, seen: read.seen.map(Into::into), keys: read.keys }
            }
            s::Step::Validate(validate) => {
                T::Validate { begun_at_ms: validate.begun_at_ms, reads: reads_from_wire(validate.reads) }
            }
            s::Step::List(list) => T::List { limit: list.limit },
        })
    }
}

fn vote_to_wire(vote: Vote) -> a::Vote {
    let vote = match vote {
        Vote::Prepared { version } => a::vote::Vote::Prepared(version.0),
        Vote::Refused(cause) => a::vote::Vote::Refused(cause.into()),
        Vote::Resolved { version } => a::vote::Vote::Resolved(version.0),
        Vote::Decided(decision) => a::vote::Vote::Decided(decision_to_wire(decision)),
    };
    a::Vote { vote: Some(vote) }
}

fn vote_from_wire(wire: a::Vote) -> Result<Vote, Malformed> {
    Ok(match wire.vote.ok_or_else(|| Malformed::missing("vote"))? {
        a::vote::Vote::Prepared(version) => Vote::Prepared { version: Version(version) },
        a::vote::Vote::Refused(cause) => Vote::Refused(cause.try_into()?),
        a::vote::Vote::Resolved(version) => Vote::Resolved { version: Version(version) },
        a::vote::Vote::Decided(decision) => Vote::Decided(decision_from_wire(decision)?),
    })
}

fn resolved_to_wire(resolved: Vec<Resolved>) -> a::Resolved {
    let found = |one| match one {
        Resolved::Now => a::resolved::Found::Now.into(),
        Resolved::Before => a::resolved::Found::Before.into(),
        Resolved::Nothing => a::resolved::Found::Nothing.into(),
    };
    a::Resolved { found: resolved.into_iter().map(found).collect() }
}

fn resolved_from_wire(wire: a::Resolved) -> Result<Vec<Resolved>, Malformed> {
    let found = |one: i32| match a::resolved::Found::try_from(one) {
        Ok(a::resolved::Found::Now) => Ok(Resolved::Now),
        Ok(a::resolved::Found::Before) => Ok(Resolved::Before),
        Ok(a::resolved::Found::Nothing) => Ok(Resolved::Nothing),
        _ => Err(Malformed(format!("unknown resolved.found {one}"))),
    };
    wire.found.into_iter().map(found).collect()
}

fn state_to_wire(state: TransactionState) -> a::State {
    let state = match state {
        TransactionState::Decided(decision) => a::state::State::Decided(decision_to_wire(decision)),
        TransactionState::Promised { home } => a::state::State::Promised(home.into()),
        TransactionState::NotSeen => a::state::State::NotSeen(a::Done {}),
        TransactionState::Expired => a::state::State::Expired(a::Done {}),
    };
    a::State { state: Some(state) }
}

fn state_from_wire(wire: a::State) -> Result<TransactionState, Malformed> {
    Ok(match wire.state.ok_or_else(|| Malformed::missing("state"))? {
        a::state::State::Decided(decision) => TransactionState::Decided(decision_from_wire(decision)?),
        a::state::State::Promised(home) => TransactionState::Promised { home: home.into() },
        a::state::State::NotSeen(_) => TransactionState::NotSeen,
        a::state::State::Expired(_) => TransactionState::Expired,
    })
}

fn validation_to_wire(validation: Validation) -> a::Validation {
    use a::validation as v;
    let validation = match validation {
        Validation::Valid => v::Validation::Valid(a::Done {}),
        Validation::Invalidated { read } => v::Validation::Invalidated(read),
        Validation::Intents(intents) => v::Validation::Intents(v::Intents {
            intents: intents
                .into_iter()
                .map(|intent| v::Intent { id: Some(intent.id.into()), home: Some(intent.home.into()) })
                .collect(),
        }),
    };
    a::Validation { validation: Some(validation) }
}

fn validation_from_wire(wire: a::Validation) -> Result<Validation, Malformed> {
    use a::validation as v;
    let intent = |intent: v::Intent| {
        Ok(IntentSeen { id: id(intent.id)?, home: participant(intent.home, "validation.intent.home")? })
    };
    Ok(match wire.validation.ok_or_else(|| Malformed::missing("validation"))? {
        v::Validation::Valid(_) => Validation::Valid,
        v::Validation::Invalidated(read) => Validation::Invalidated { read },
        v::Validation::Intents(intents) => {
            Validation::Intents(intents.intents.into_iter().map(intent).collect::<Result<_, _>>()?)
        }
    })
}

/// Converts a group's response to the wire.
#[must_use]
pub fn answer_to_wire(group: GroupId, answer: TransactionAnswer) -> internal::TransactionAnswer {
    use TransactionAnswer as T;
    let answer = match answer {
        T::Vote(vote) => a::Answer::Vote(vote_to_wire(vote)),
        T::Decision(decision) => a::Answer::Decision(decision_to_wire(decision)),
        T::Resolved(resolved) => a::Answer::Resolved(resolved_to_wire(resolved)),
        T::Done => a::Answer::Done(a::Done {}),
        T::State(state) => a::Answer::State(state_to_wire(state)),
        T::Observations(seen) => a::Answer::Observations(a::Observations {
            observed: seen.observed.into_iter().map(Into::into).collect(),
            met_intents: seen.met_intents,
        }),
        T::Validation(validation) => a::Answer::Validation(validation_to_wire(validation)),
        T::List(list) => a::Answer::List(a::List {
            transactions: list.into_iter().map(|info| pending_to_wire(group, info)).collect(),
        }),
    };
    internal::TransactionAnswer { answer: Some(answer) }
}

/// Converts a group's response from the wire.
///
/// # Errors
/// Names the missing or invalid field.
pub fn answer_from_wire(wire: internal::TransactionAnswer) -> Result<TransactionAnswer, Malformed> {
    use TransactionAnswer as T;
    Ok(match wire.answer.ok_or_else(|| Malformed::missing("transaction.answer"))? {
        a::Answer::Vote(vote) => T::Vote(vote_from_wire(vote)?),
        a::Answer::Decision(decision) => T::Decision(decision_from_wire(decision)?),
        a::Answer::Resolved(resolved) => T::Resolved(resolved_from_wire(resolved)?),
        a::Answer::Done(_) => T::Done,
        a::Answer::State(state) => T::State(state_from_wire(state)?),
        a::Answer::Observations(seen) => T::Observations(Observations {
            observed: seen.observed.into_iter().map(Into::into).collect(),
            met_intents: seen.met_intents,
        }),
        a::Answer::Validation(validation) => T::Validation(validation_from_wire(validation)?),
        a::Answer::List(list) => T::List(
            list.transactions
                .into_iter()
                .map(|info| pending_from_wire(info).map(|(_, info)| info))
                .collect::<Result<_, _>>()?,
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::shard::tests::over_the_wire;
    use bytes::Bytes;
    use fulcrum_types::{
        AbortCause, Condition, Decide, GroupRequest, KeyCondition, KeyWrite, LogPosition, MapVersion, Mutation,
        Observed, Operation, Part, Pending, PrepareRequest, Priority, Resolution, Transact, TransactionInfo, Verdict,
        Versioned,
    };
    use prost::Message;
    use std::time::Duration;

    fn an_id(sequence: u64) -> TransactionId {
        TransactionId::new(1_000, 3, sequence)
    }

    fn a_place(group: u64) -> Participant {
        Participant::new(1, group)
    }

    const FINGERPRINT: Fingerprint = Fingerprint(u128::MAX - 5);

    fn a_part() -> Part {
        let key = Bytes::from_static;
        let put = |ttl| Mutation::Put { value: key(b"v"), ttl };
        Part {
            reads: vec![ReadCheck { key: key(b"a"), version: Version(4), exists: false }],
            conditions: vec![KeyCondition { key: key(b"b"), condition: Condition::ValueIs(key(b"x")) }],
            writes: vec![
                KeyWrite::new(key(b"c"), put(Some(Duration::from_millis(5)))),
                KeyWrite::new(key(b"d"), Mutation::Delete),
            ],
        }
    }

    fn a_commit() -> Decision {
        Decision::Committed { fingerprint: FINGERPRINT, parts: vec![CommittedPart::new(a_place(2), Version(9))] }
    }

    fn an_abort() -> AbortCause {
        AbortCause::Conflict { with: an_id(1) }
    }

    #[test]
    fn every_step_survives_a_round_trip() {
        use TransactionOperation as T;
        let seen = Some(LogPosition::new(2, 8));
        let begun_at_ms = 5;
        let decide = |fingerprint| T::Decide(Decide { id: an_id(7), fingerprint, cause: an_abort(), home_slot: None });
        let abort = |of| Verdict::Abort { of, cause: AbortCause::Abandoned };
        let resolution = |verdict| Resolution { id: an_id(7), verdict };
        for step in [
            T::Transact(Box::new(Transact { id: an_id(7), fingerprint: FINGERPRINT, seen, part: a_part() })),
            T::Prepare(Box::new(PrepareRequest {
                id: an_id(7),
                priority: Priority(an_id(2)),
                fingerprint: FINGERPRINT,
                home: a_place(2),
                participants: vec![a_place(2), a_place(5)],
                seen: None,
                votes: vec![CommittedPart::new(a_place(5), Version(3))],
                part: a_part(),
            })),
            decide(Some(FINGERPRINT)),
            decide(None),
            T::Resolve(vec![
                resolution(Verdict::Commit(FINGERPRINT)),
                resolution(abort(Some(FINGERPRINT))),
                resolution(abort(None)),
            ]),
            T::Forget(vec![an_id(1), an_id(2)]),
            T::Heartbeat(vec![an_id(1)]),
            T::LookUp(an_id(3)),
            T::Read { begun_at_ms, seen, keys: vec![Bytes::from_static(b"k")] },
            T::Validate { begun_at_ms, reads: a_part().reads },
            T::List { limit: 3 },
        ] {
            let request = GroupRequest {
                keyspace: KeyspaceId(1),
                group: GroupId(2),
                map_version: MapVersion(3),
                deadline: Duration::from_secs(1),
                operation: Operation::Transaction(step),
            };
            assert_eq!(over_the_wire(&request), Ok(request));
        }
    }

    #[test]
    fn every_response_survives_a_round_trip() {
        use TransactionAnswer as T;
        let version = Version(6);
        let observed = vec![
            Observed::default(),
            Observed { version, value: Some(Versioned { value: Bytes::from_static(b"v"), version, expires_at_ms: 0 }) },
        ];
        let intent = IntentSeen { id: an_id(4), home: a_place(5) };
        for answer in [
            T::Vote(Vote::Prepared { version }),
            T::Vote(Vote::Refused(an_abort())),
            T::Vote(Vote::Resolved { version }),
            T::Vote(Vote::Decided(a_commit())),
            T::Decision(a_commit()),
            T::Decision(Decision::Aborted(an_abort())),
            T::Resolved(vec![Resolved::Now, Resolved::Before, Resolved::Nothing]),
            T::Done,
            T::State(TransactionState::Decided(a_commit())),
            T::State(TransactionState::Promised { home: a_place(5) }),
            T::State(TransactionState::NotSeen),
            T::State(TransactionState::Expired),
            T::Observations(Observations { observed, met_intents: true }),
            T::Validation(Validation::Valid),
            T::Validation(Validation::Invalidated { read: 0 }),
            T::Validation(Validation::Intents(vec![intent])),
            T::List(vec![TransactionInfo {
                id: an_id(4),
                pending: Pending::Unresolved,
                fingerprint: FINGERPRINT,
                home: a_place(2),
                participants: vec![a_place(2), a_place(5)],
                age: Duration::from_millis(40),
                silent: Some(Duration::ZERO),
                keys: 2,
            }]),
        ] {
            let bytes = answer_to_wire(GroupId(2), answer.clone()).encode_to_vec();
            let wire = internal::TransactionAnswer::decode(bytes.as_slice()).unwrap();
            assert_eq!(answer_from_wire(wire), Ok(answer));
        }
    }

    #[test]
    fn an_error_names_the_missing_or_invalid_field() {
        let missing = TransactionOperation::try_from(internal::TransactionStep::default()).unwrap_err();
        assert_eq!(missing, Malformed::missing("transaction.step"));
        let wrong = fingerprint_from_wire(b"short").unwrap_err();
        assert_eq!(wrong.0, "fingerprint has 5 bytes, not 16");
    }
}
