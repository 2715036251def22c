//! Conversions of the public transaction API in both directions, for clients and servers.
//!
//! The file has one section per call. Each type has a conversion to the wire, followed by its inverse. An inverse that
//! can fail returns [`Malformed`] with the name of the missing or invalid field.

use super::transactions::{pending_from_wire, pending_to_wire};
use super::{Malformed, types, v1};
use bytes::Bytes;
use fulcrum_types::{
    CommitOutcome, CommitRequest, Committed, CommittedPart, Condition, Direction, Fence, GroupId, InDoubt, InKeyspace,
    KeyCondition, KeyRange, KeyWrite, ListInDoubt, Locking, NamedKey, OutcomeRequest, OutcomeResponse, Participant,
    Priority, RangeRead, RangeRows, ReadCheck, Receipt, ResolveRequest, SessionToken, TransactionId,
    TransactionOutcome, TransactionRead, TransactionValues, Version, WriteOp,
};
use v1::transaction_outcome_response as outcome_response;
use v1::transaction_read_request::Locking as WireLocking;
use v1::{commit_request, commit_response};

fn id_from_wire(wire: Option<v1::TransactionId>) -> Result<TransactionId, Malformed> {
    Ok(wire.ok_or_else(|| Malformed::missing("id"))?.into())
}

/// Converts a session token to the wire. An empty token becomes `None`.
fn session_to_wire(session: &SessionToken) -> Option<v1::SessionToken> {
    if *session == SessionToken::default() { None } else { Some(session.into()) }
}

fn session_from_wire(wire: Option<v1::SessionToken>) -> SessionToken {
    wire.map(Into::into).unwrap_or_default()
}

fn receipts_to_wire(receipts: Vec<Receipt>) -> Vec<v1::Receipt> {
    receipts.into_iter().map(Into::into).collect()
}

fn receipts_from_wire(wire: Vec<v1::Receipt>) -> Result<Vec<Receipt>, Malformed> {
    wire.into_iter().map(TryInto::try_into).collect()
}

// Reads of keys and ranges.

impl From<NamedKey> for v1::KeyRef {
    fn from(key: NamedKey) -> Self {
        Self { keyspace: key.keyspace, key: key.what }
    }
}

impl From<v1::KeyRef> for NamedKey {
    fn from(wire: v1::KeyRef) -> Self {
        Self { keyspace: wire.keyspace, what: wire.key }
    }
}

impl From<InKeyspace<RangeRead>> for v1::RangeRead {
    fn from(InKeyspace { keyspace, what }: InKeyspace<RangeRead>) -> Self {
        let RangeRead { prefix, within: KeyRange { start, end }, direction, limit, keys_only } = what;
        Self { keyspace, prefix, start, end, limit, reverse: direction == Direction::Reverse, keys_only }
    }
}

impl From<v1::RangeRead> for InKeyspace<RangeRead> {
    fn from(wire: v1::RangeRead) -> Self {
        let v1::RangeRead { keyspace, prefix, start, end, limit, reverse, keys_only } = wire;
        let within = KeyRange { start, end };
        let direction = Direction::reverse_if(reverse);
        Self { keyspace, what: RangeRead { prefix, within, direction, limit, keys_only } }
    }
}

impl From<RangeRows> for v1::RangeRows {
    fn from(range: RangeRows) -> Self {
        let rows = range.rows.into_iter().map(|(key, value)| v1::range_rows::Row { key, value: Some(value.into()) });
        Self { rows: rows.collect(), check: range.check }
    }
}

impl TryFrom<v1::RangeRows> for RangeRows {
    type Error = Malformed;
    fn try_from(wire: v1::RangeRows) -> Result<Self, Malformed> {
        let rows = wire.rows.into_iter().map(|row| Some((row.key, row.value?.into())));
        let rows = rows.collect::<Option<_>>().ok_or_else(|| Malformed::missing("ranges.rows.value"))?;
        Ok(Self { rows, check: wire.check })
    }
}

impl From<TransactionRead> for v1::TransactionReadRequest {
    fn from(read: TransactionRead) -> Self {
        let locking = match read.locking {
            Locking::None => WireLocking::Unspecified,
            Locking::Acquire => WireLocking::Acquire,
            Locking::Release => WireLocking::Release,
        };

        Self {
            id: Some(read.id.into()),
            keys: read.keys.into_iter().map(Into::into).collect(),
            ranges: read.ranges.into_iter().map(Into::into).collect(),
            session: session_to_wire(&read.session),
            consistent: read.consistent,
            first_attempt: read.first_attempt.map(Into::into),
            locking: locking.into(),
        }
    }
}

impl TryFrom<v1::TransactionReadRequest> for TransactionRead {
    type Error = Malformed;
    fn try_from(wire: v1::TransactionReadRequest) -> Result<Self, Malformed> {
        let locking = match wire.locking() {
            WireLocking::Unspecified => Locking::None,
            WireLocking::Acquire => Locking::Acquire,
            WireLocking::Release => Locking::Release,
        };

        Ok(Self {
            id: id_from_wire(wire.id)?,
            keys: wire.keys.into_iter().map(Into::into).collect(),
            ranges: wire.ranges.into_iter().map(Into::into).collect(),
            consistent: wire.consistent,
            first_attempt: wire.first_attempt.map(Into::into),
            locking,
            session: session_from_wire(wire.session),
        })
    }
}

impl From<TransactionValues> for v1::TransactionReadResponse {
    fn from(values: TransactionValues) -> Self {
        Self {
            observed: values.observed.into_iter().map(Into::into).collect(),
            ranges: values.ranges.into_iter().map(Into::into).collect(),
            receipts: receipts_to_wire(values.receipts),
        }
    }
}

impl TryFrom<v1::TransactionReadResponse> for TransactionValues {
    type Error = Malformed;
    fn try_from(wire: v1::TransactionReadResponse) -> Result<Self, Malformed> {
        Ok(Self {
            observed: wire.observed.into_iter().map(Into::into).collect(),
            ranges: wire.ranges.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            receipts: receipts_from_wire(wire.receipts)?,
        })
    }
}

// Commits.

impl From<InKeyspace<ReadCheck>> for commit_request::CheckedRead {
    fn from(read: InKeyspace<ReadCheck>) -> Self {
        let ReadCheck { key, version, exists } = read.what;
        Self { keyspace: read.keyspace, key, version: version.0, exists }
    }
}

impl From<commit_request::CheckedRead> for InKeyspace<ReadCheck> {
    fn from(wire: commit_request::CheckedRead) -> Self {
        let check = ReadCheck { key: wire.key, version: Version(wire.version), exists: wire.exists };
        Self { keyspace: wire.keyspace, what: check }
    }
}

impl From<InKeyspace<Bytes>> for commit_request::CheckedRange {
    fn from(check: InKeyspace<Bytes>) -> Self {
        Self { keyspace: check.keyspace, check: check.what }
    }
}

impl From<commit_request::CheckedRange> for InKeyspace<Bytes> {
    fn from(wire: commit_request::CheckedRange) -> Self {
        Self { keyspace: wire.keyspace, what: wire.check }
    }
}

impl From<InKeyspace<KeyCondition>> for commit_request::KeyCondition {
    fn from(named: InKeyspace<KeyCondition>) -> Self {
        let KeyCondition { key, condition } = named.what;
        Self { keyspace: named.keyspace, key, condition: types::condition_to_wire(condition) }
    }
}

impl From<commit_request::KeyCondition> for InKeyspace<KeyCondition> {
    fn from(wire: commit_request::KeyCondition) -> Self {
        let condition = KeyCondition { key: wire.key, condition: types::condition(wire.condition) };
        Self { keyspace: wire.keyspace, what: condition }
    }
}

impl From<InKeyspace<Fence>> for commit_request::Fence {
    fn from(fence: InKeyspace<Fence>) -> Self {
        Self { keyspace: fence.keyspace, name: fence.what.name, token: fence.what.token.0 }
    }
}

impl From<commit_request::Fence> for InKeyspace<Fence> {
    fn from(wire: commit_request::Fence) -> Self {
        Self { keyspace: wire.keyspace, what: Fence { name: wire.name, token: Version(wire.token) } }
    }
}

impl From<InKeyspace<KeyWrite>> for commit_request::KeyWrite {
    fn from(write: InKeyspace<KeyWrite>) -> Self {
        let op = WriteOp::new(write.what.key, write.what.mutation);
        Self { keyspace: write.keyspace, write: Some(op.into()) }
    }
}

impl From<CommitRequest> for v1::CommitRequest {
    fn from(request: CommitRequest) -> Self {
        let is_first_attempt = request.priority.0 == request.id;
        Self {
            id: Some(request.id.into()),
            first_attempt: if is_first_attempt { None } else { Some(request.priority.0.into()) },
            reads: request.reads.into_iter().map(Into::into).collect(),
            ranges: request.ranges.into_iter().map(Into::into).collect(),
            conditions: request.conditions.into_iter().map(Into::into).collect(),
            fences: request.fences.into_iter().map(Into::into).collect(),
            writes: request.writes.into_iter().map(Into::into).collect(),
            session: session_to_wire(&request.session),
        }
    }
}

impl TryFrom<v1::CommitRequest> for CommitRequest {
    type Error = Malformed;

    /// Conditions that are attached to writes are appended to the request's explicit conditions.
    fn try_from(wire: v1::CommitRequest) -> Result<Self, Malformed> {
        let id = id_from_wire(wire.id)?;

        // The wire reuses the message of a plain write, which has more fields than a write of a transaction.
        let mut conditions: Vec<_> = wire.conditions.into_iter().map(Into::into).collect();
        let mut writes = Vec::with_capacity(wire.writes.len());
        for commit_request::KeyWrite { keyspace, write } in wire.writes {
            let op = WriteOp::try_from(write.ok_or_else(|| Malformed::missing("writes.write"))?)?;
            if !op.context.is_empty() {
                return Err(Malformed("writes.write.context is set; transactions have no causal contexts".into()));
            }
            if op.condition != Condition::None {
                conditions.push(InKeyspace {
                    keyspace: keyspace.clone(),
                    what: KeyCondition { key: op.key.clone(), condition: op.condition },
                });
            }
            writes.push(InKeyspace { keyspace, what: KeyWrite::new(op.key, op.mutation) });
        }

        // The first attempt determines the priority. Without that field, this attempt is the first.
        Ok(Self {
            id,
            priority: Priority(wire.first_attempt.map_or(id, Into::into)),
            reads: wire.reads.into_iter().map(Into::into).collect(),
            ranges: wire.ranges.into_iter().map(Into::into).collect(),
            conditions,
            fences: wire.fences.into_iter().map(Into::into).collect(),
            writes,
            session: session_from_wire(wire.session),
        })
    }
}

impl From<Committed> for v1::CommitResponse {
    fn from(committed: Committed) -> Self {
        let outcome = match committed.outcome {
            CommitOutcome::Committed { versions, rounds, appended_keys } => {
                commit_response::Outcome::Committed(commit_response::Committed {
                    versions: versions.into_iter().map(|version| version.0).collect(),
                    rounds,
                    appended_keys,
                })
            }
            CommitOutcome::ConditionFailed { key, current, is_fence } => {
                commit_response::Outcome::ConditionFailed(commit_response::ConditionFailed {
                    key: Some(key.into()),
                    current_version: current.map(|version| version.0),
                    fence: is_fence,
                })
            }
        };
        Self { outcome: Some(outcome), receipts: receipts_to_wire(committed.receipts) }
    }
}

impl TryFrom<v1::CommitResponse> for Committed {
    type Error = Malformed;
    fn try_from(wire: v1::CommitResponse) -> Result<Self, Malformed> {
        let outcome = match wire.outcome.ok_or_else(|| Malformed::missing("outcome"))? {
            commit_response::Outcome::Committed(committed) => CommitOutcome::Committed {
                versions: committed.versions.into_iter().map(Version).collect(),
                rounds: committed.rounds,
                appended_keys: committed.appended_keys,
            },
            commit_response::Outcome::ConditionFailed(failed) => CommitOutcome::ConditionFailed {
                key: failed.key.ok_or_else(|| Malformed::missing("condition_failed.key"))?.into(),
                current: failed.current_version.map(Version),
                is_fence: failed.fence,
            },
        };
        Ok(Self { outcome, receipts: receipts_from_wire(wire.receipts)? })
    }
}

// Lookups of outcomes.

impl From<OutcomeRequest> for v1::TransactionOutcomeRequest {
    fn from(request: OutcomeRequest) -> Self {
        Self {
            id: Some(request.id.into()),
            first_written: request.first_written.map(Into::into),
            settle: request.settle,
            first_written_verified: false,
        }
    }
}

impl TryFrom<v1::TransactionOutcomeRequest> for OutcomeRequest {
    type Error = Malformed;
    fn try_from(wire: v1::TransactionOutcomeRequest) -> Result<Self, Malformed> {
        Ok(Self { id: id_from_wire(wire.id)?, first_written: wire.first_written.map(Into::into), settle: wire.settle })
    }
}

impl From<CommittedPart> for outcome_response::Part {
    fn from(part: CommittedPart) -> Self {
        let CommittedPart { participant: Participant { keyspace, group }, version, first_appended } = part;
        Self { keyspace: keyspace.0, group: group.0, version: version.0, first_appended }
    }
}

impl From<outcome_response::Part> for CommittedPart {
    fn from(wire: outcome_response::Part) -> Self {
        let participant = Participant::new(wire.keyspace, wire.group);
        Self { participant, version: Version(wire.version), first_appended: wire.first_appended }
    }
}

impl From<OutcomeResponse> for v1::TransactionOutcomeResponse {
    fn from(response: OutcomeResponse) -> Self {
        let mut wire = Self { receipt: Some(response.receipt.into()), ..Self::default() };
        let state = match response.outcome {
            TransactionOutcome::Committed(parts) => {
                wire.parts = parts.into_iter().map(Into::into).collect();
                outcome_response::State::Committed
            }
            TransactionOutcome::Aborted(cause) => {
                wire.cause = Some(cause.into());
                outcome_response::State::Aborted
            }
            TransactionOutcome::Undecided => outcome_response::State::Undecided,
            TransactionOutcome::NotSeen => outcome_response::State::NotSeen,
            TransactionOutcome::Expired => outcome_response::State::Expired,
        };

        wire.state = state.into();
        wire
    }
}

impl TryFrom<v1::TransactionOutcomeResponse> for OutcomeResponse {
    type Error = Malformed;
    fn try_from(wire: v1::TransactionOutcomeResponse) -> Result<Self, Malformed> {
        let outcome = match outcome_response::State::try_from(wire.state) {
            Ok(outcome_response::State::Committed) => {
                TransactionOutcome::Committed(wire.parts.into_iter().map(Into::into).collect())
            }
            Ok(outcome_response::State::Aborted) => {
                let cause = wire.cause.ok_or_else(|| Malformed::missing("cause"))?;
                TransactionOutcome::Aborted(cause.try_into()?)
            }
            Ok(outcome_response::State::Undecided) => TransactionOutcome::Undecided,
            Ok(outcome_response::State::NotSeen) => TransactionOutcome::NotSeen,
            Ok(outcome_response::State::Expired) => TransactionOutcome::Expired,
            Ok(outcome_response::State::Unspecified) | Err(_) => {
                return Err(Malformed(format!("unknown state {}", wire.state)));
            }
        };
        Ok(Self { outcome, receipt: wire.receipt.ok_or_else(|| Malformed::missing("receipt"))?.try_into()? })
    }
}

// Transactions in doubt, and their resolution by an operator.

impl From<ListInDoubt> for v1::ListInDoubtRequest {
    fn from(request: ListInDoubt) -> Self {
        Self { keyspace: request.keyspace.unwrap_or_default(), limit: request.limit, unresolved: request.unresolved }
    }
}

impl From<v1::ListInDoubtRequest> for ListInDoubt {
    fn from(wire: v1::ListInDoubtRequest) -> Self {
        Self {
            keyspace: (!wire.keyspace.is_empty()).then_some(wire.keyspace),
            limit: wire.limit,
            unresolved: wire.unresolved,
        }
    }
}

impl From<InDoubt> for v1::ListInDoubtResponse {
    fn from(list: InDoubt) -> Self {
        let pending = |(group, info)| pending_to_wire(group, info);
        Self {
            transactions: list.transactions.into_iter().map(pending).collect(),
            silent_groups: list.silent.into_iter().map(|group| group.0).collect(),
        }
    }
}

impl TryFrom<v1::ListInDoubtResponse> for InDoubt {
    type Error = Malformed;
    fn try_from(wire: v1::ListInDoubtResponse) -> Result<Self, Malformed> {
        Ok(Self {
            transactions: wire.transactions.into_iter().map(pending_from_wire).collect::<Result<_, _>>()?,
            silent: wire.silent_groups.into_iter().map(GroupId).collect(),
        })
    }
}

impl From<ResolveRequest> for v1::ResolveRequest {
    fn from(request: ResolveRequest) -> Self {
        Self { id: Some(request.id.into()), home_group: request.home.0, commit: request.commit }
    }
}

impl TryFrom<v1::ResolveRequest> for ResolveRequest {
    type Error = Malformed;
    fn try_from(wire: v1::ResolveRequest) -> Result<Self, Malformed> {
        Ok(Self { id: id_from_wire(wire.id)?, home: GroupId(wire.home_group), commit: wire.commit })
    }
}

impl From<OutcomeResponse> for v1::ResolveResponse {
    fn from(response: OutcomeResponse) -> Self {
        Self { outcome: Some(response.into()) }
    }
}

impl TryFrom<v1::ResolveResponse> for OutcomeResponse {
    type Error = Malformed;
    fn try_from(wire: v1::ResolveResponse) -> Result<Self, Malformed> {
        wire.outcome.ok_or_else(|| Malformed::missing("outcome"))?.try_into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use fulcrum_types::{
        AbortCause, Epoch, Index, Level, LogPosition, MapVersion, Mode, Mutation, NodeId, Observed, Pending, Role,
        StalenessBasis, TransactionInfo, VersionedValue,
    };
    use std::fmt::Debug;
    use std::time::Duration;

    fn attempt(sequence: u64) -> TransactionId {
        TransactionId::new(7, 8, sequence)
    }

    fn named<T>(what: T) -> InKeyspace<T> {
        InKeyspace { keyspace: "orders".into(), what }
    }

    fn key() -> Bytes {
        Bytes::from_static(b"k")
    }

    fn session() -> SessionToken {
        let mut session = SessionToken { map_version: MapVersion(3), ..SessionToken::default() };
        let position = LogPosition::new(1, 2);
        session.observe(GroupId(4), position);
        session
    }

    fn receipt() -> Receipt {
        Receipt {
            mode: Mode::Sync,
            asked: Level::Linearizable,
            achieved: Level::Linearizable,
            lowered: None,
            group: GroupId(1),
            replica: NodeId(2),
            zone: None,
            role: Role::Primary,
            epoch: Epoch(3),
            index: Index(4),
            acknowledged_by: vec![NodeId(2), NodeId(3)],
            durable: true,
            staleness: Some(Duration::ZERO),
            basis: StalenessBasis::Lease,
            map_version: MapVersion(5),
            rounds: 1,
            elapsed: Duration::from_micros(6),
            quorum: None,
            is_whole: false,
            last_transaction: None,
        }
    }

    /// Converts a value to the wire and back, and compares the result.
    fn survives<T, W>(what: T)
    where
        T: Clone + Debug + PartialEq + Into<W> + TryFrom<W, Error: Debug>,
    {
        let wire: W = what.clone().into();
        assert_eq!(T::try_from(wire).unwrap(), what);
    }

    fn commit() -> CommitRequest {
        let condition = |condition| named(KeyCondition { key: key(), condition });
        let write = |mutation| named(KeyWrite { key: key(), mutation });
        let put = Mutation::Put { value: Bytes::from_static(b"v"), ttl: Some(Duration::from_millis(9)) };
        let keeping = Mutation::PutKeepingExpiry { value: Bytes::from_static(b"v") };
        let increment = Mutation::Increment { by: -3, ttl: Some(Duration::from_millis(8)), at_least: Some(0) };
        CommitRequest {
            id: attempt(2),
            fences: vec![named(Fence { name: key(), token: Version(4) })],
            priority: Priority(attempt(1)),
            reads: vec![named(ReadCheck { key: key(), version: Version(5), exists: true })],
            ranges: vec![named(Bytes::from_static(b"check"))],
            conditions: vec![
                condition(Condition::Absent),
                condition(Condition::Exists),
                condition(Condition::VersionIs(Version(6))),
                condition(Condition::ValueIs(Bytes::from_static(b"w"))),
            ],
            writes: vec![write(put), write(Mutation::Delete), write(increment), write(keeping)],
            session: session(),
        }
    }

    #[test]
    fn requests_survive_a_round_trip() {
        survives::<_, v1::TransactionReadRequest>(TransactionRead {
            id: attempt(1),
            keys: vec![named(key())],
            ranges: vec![named(RangeRead {
                prefix: key(),
                within: KeyRange::new("a", "b"),
                direction: Direction::Reverse,
                limit: 3,
                keys_only: true,
            })],
            consistent: true,
            first_attempt: Some(attempt(0)),
            locking: Locking::Acquire,
            session: session(),
        });
        survives::<_, v1::CommitRequest>(commit());
        survives::<_, v1::CommitRequest>(CommitRequest {
            id: attempt(1),
            priority: Priority(attempt(1)),
            ..CommitRequest::default()
        });
        survives::<_, v1::TransactionOutcomeRequest>(OutcomeRequest {
            id: attempt(1),
            first_written: Some(named(key())),
            settle: true,
        });
        survives::<_, v1::ListInDoubtRequest>(ListInDoubt {
            keyspace: Some("orders".into()),
            limit: 5,
            unresolved: true,
        });
        survives::<_, v1::ListInDoubtRequest>(ListInDoubt::default());
        survives::<_, v1::ResolveRequest>(ResolveRequest { id: attempt(1), home: GroupId(4), commit: true });
    }

    #[test]
    fn responses_survive_a_round_trip() {
        let value = VersionedValue { value: key(), version: Version(1), expires_at_ms: 2 };
        let seen = |value| Observed { version: Version(1), value };
        survives::<_, v1::TransactionReadResponse>(TransactionValues {
            observed: vec![seen(Some(value.clone())), seen(None)],
            ranges: vec![RangeRows { rows: vec![(key(), value)], check: Bytes::from_static(b"check") }],
            receipts: vec![receipt()],
        });
        let committed = CommitOutcome::Committed {
            versions: vec![Version(3), Version(4)],
            rounds: 2,
            appended_keys: vec!["k".into()],
        };
        let failed =
            |current| CommitOutcome::ConditionFailed { key: named(key()), current, is_fence: current.is_some() };
        for outcome in [committed, failed(None), failed(Some(Version(0)))] {
            let receipts = vec![receipt()];
            survives::<_, v1::CommitResponse>(Committed { outcome, receipts });
        }
        let part = CommittedPart::new(Participant::new(1, 2), Version(3));
        for outcome in [
            TransactionOutcome::Committed(vec![part]),
            TransactionOutcome::Aborted(AbortCause::Operator),
            TransactionOutcome::Undecided,
            TransactionOutcome::NotSeen,
            TransactionOutcome::Expired,
        ] {
            let receipt = receipt();
            survives::<_, v1::TransactionOutcomeResponse>(OutcomeResponse {
                outcome: outcome.clone(),
                receipt: receipt.clone(),
            });
            survives::<_, v1::ResolveResponse>(OutcomeResponse { outcome, receipt });
        }
        let info = TransactionInfo {
            id: attempt(1),
            pending: Pending::InDoubt,
            fingerprint: fulcrum_types::Fingerprint(7),
            home: part.participant,
            participants: vec![part.participant],
            age: Duration::from_millis(5),
            silent: None,
            keys: 2,
        };
        survives::<_, v1::ListInDoubtResponse>(InDoubt {
            transactions: vec![(GroupId(2), info)],
            silent: vec![GroupId(3)],
        });
    }

    #[test]
    fn the_condition_of_a_write_is_added_to_the_other_conditions() {
        let op = WriteOp {
            key: key(),
            condition: Condition::Exists,
            mutation: Mutation::Delete,
            context: Default::default(),
        };
        let mut wire = v1::CommitRequest::from(commit());
        wire.writes = vec![commit_request::KeyWrite { keyspace: "orders".into(), write: Some(op.into()) }];
        let request = CommitRequest::try_from(wire).unwrap();
        let expected = KeyCondition { key: key(), condition: Condition::Exists };
        assert_eq!(request.conditions.last(), Some(&named(expected)));
        assert_eq!((request.conditions.len(), request.writes.len()), (5, 1));
    }

    #[test]
    fn a_put_that_keeps_the_expiry_can_have_no_other_expiry() {
        for (ttl_ms, expires_at_ms) in [(1, 0), (0, u64::MAX)] {
            let put = v1::write::Put { ttl_ms, expires_at_ms, keep_expiry: true, ..Default::default() };
            let write = v1::Write { mutation: Some(v1::write::Mutation::Put(put)), ..Default::default() };
            let mut wire = v1::CommitRequest::from(commit());
            wire.writes = vec![commit_request::KeyWrite { keyspace: "orders".into(), write: Some(write) }];
            assert!(CommitRequest::try_from(wire).unwrap_err().to_string().contains("keep_expiry contradicts"));
        }
    }

    #[test]
    fn an_error_names_the_missing_field() {
        let error = |wire: v1::CommitRequest| CommitRequest::try_from(wire).unwrap_err().to_string();
        assert!(error(v1::CommitRequest::default()).contains("id is missing"));
        let wire = v1::CommitRequest {
            id: Some(attempt(1).into()),
            writes: vec![commit_request::KeyWrite::default()],
            ..v1::CommitRequest::default()
        };
        assert!(error(wire).contains("writes.write is missing"));
        assert!(TransactionRead::try_from(v1::TransactionReadRequest::default()).is_err());
        assert!(Committed::try_from(v1::CommitResponse::default()).is_err());
        assert!(OutcomeResponse::try_from(v1::TransactionOutcomeResponse::default()).is_err());
    }
}
