//! Round trips of commands, and malformed commands.

use super::*;
use fulcrum_types::{
    AbortCause, ClientId, CommittedPart, Condition, Fingerprint, GroupId, KeyCondition, KeyspaceId, Mutation,
    ReadCheck, Sequence, Verdict, Version,
};

/// Commands of every kind, with every optional field.
pub(crate) fn samples() -> Vec<Command> {
    transactional().into_iter().chain(writes()).collect()
}

/// A request that uses every kind of condition and mutation.
fn sample() -> WriteRequest {
    let op = |condition, mutation| WriteOp { condition, ..WriteOp::new("k", mutation) };
    let value = Bytes::from_static(b"value");
    let ttl = Some(Duration::from_millis(1500));
    let until = Mutation::PutUntil { value: value.clone(), expires_at_ms: 1_766_000_000_123 };
    let idempotency = IdempotencyKey {
        client: ClientId(u64::MAX),
        sequence: Sequence(7),
        issued_at_ms: 1_700_000_000_000,
        low_water: Sequence(5),
    };
    WriteRequest::new(
        Some(idempotency),
        vec![
            op(Condition::None, Mutation::Put { value: value.clone(), ttl: None }),
            op(Condition::Absent, Mutation::Put { value: Bytes::new(), ttl }),
            op(Condition::None, until),
            op(Condition::Exists, Mutation::Delete),
            op(Condition::VersionIs(Version(300)), Mutation::Delete),
            op(Condition::ValueIs(value), Mutation::Delete),
            op(Condition::UnchangedSince(Version(7)), Mutation::Delete),
        ],
    )
}

/// Returns write commands with a single request, with several requests, and with the fields of `leaderless` keyspaces.
fn writes() -> [Command; 3] {
    let WriteRequest { idempotency, ops, .. } = sample();
    let one = |(number, op): (usize, WriteOp)| WriteRequest::new(idempotency.filter(|_| number % 2 == 0), vec![op]);
    let several = ops.into_iter().enumerate().map(one).collect();
    let increments = [0, -1, i64::MIN, i64::MAX].map(|by| WriteOp::new("k", Mutation::Increment { by }));
    let with_context = WriteOp::new("k", Mutation::Delete).with_context("context".into());
    let with_quorum = WriteRequest { quorum: 3, ..WriteRequest::new(idempotency, vec![with_context]) };
    let leaderless = vec![with_quorum, WriteRequest::new(None, increments.into())];
    [vec![sample()], several, leaderless].map(Command::Write)
}

/// Transaction commands that use every optional field and every abort cause.
fn transactional() -> Vec<Command> {
    let id = |n| TransactionId { begun_at_ms: 1_700_000_000_000, client: ClientId(u64::MAX), sequence: Sequence(n) };
    let at = Participant { keyspace: KeyspaceId(3), group: GroupId(300) };
    let fingerprint = Fingerprint(u128::MAX - 5);
    let WriteRequest { ops, .. } = sample();
    let part = Part {
        reads: vec![ReadCheck { key: "r".into(), version: Version(9), exists: true }],
        conditions: ops
            .iter()
            .map(|op| KeyCondition { key: op.key.clone(), condition: op.condition.clone() })
            .collect(),
        writes: ops.into_iter().map(|op| KeyWrite { key: op.key, mutation: op.mutation }).collect(),
    };
    let group = at.group;
    let causes = [
        AbortCause::Conflict { with: id(1) },
        AbortCause::LockTimeout { by: id(2) },
        AbortCause::ReadInvalidated { group, read: 7 },
        AbortCause::ConditionFailed { group, condition: 1, current: Some(Version(5)) },
        AbortCause::ConditionFailed { group, condition: 1, current: None },
        AbortCause::NotPrepared { group },
        AbortCause::OutOfTime,
        AbortCause::Abandoned,
        AbortCause::Client,
        AbortCause::Operator,
        AbortCause::Expired,
    ];
    let aborts = causes.map(|cause| Resolution { id: id(4), verdict: Verdict::Abort { of: Some(fingerprint), cause } });
    let abort_of_any = Resolution { id: id(4), verdict: Verdict::Abort { of: None, cause: AbortCause::Abandoned } };
    let commit = Resolution { id: id(5), verdict: Verdict::Commit(fingerprint) };
    let parts = vec![CommittedPart { participant: at, version: Version(8) }];
    vec![
        Command::Transact {
            at,
            request: Box::new(Transact { id: id(6), fingerprint, seen: None, part: part.clone() }),
        },
        Command::Prepare {
            request: Box::new(PrepareRequest {
                id: id(7),
                priority: Priority(id(1)),
                fingerprint,
                home: at,
                participants: vec![at, Participant::default()],
                seen: None,
                votes: parts,
                part,
            }),
            give_way: Some(id(3)),
        },
        Command::Decide(Decide {
            id: id(8),
            fingerprint: Some(fingerprint),
            cause: AbortCause::Client,
            home_slot: Some(fulcrum_types::Slot(1023)),
        }),
        Command::Decide(Decide { id: id(9), fingerprint: None, cause: AbortCause::Expired, home_slot: None }),
        Command::Resolve(aborts.into_iter().chain([abort_of_any, commit]).collect()),
        Command::Forget(vec![id(10), id(11)]),
        Command::Cut(CutStep::Pause { id: CutId(u64::MAX), pause: Duration::from_millis(2_000) }),
        Command::Cut(CutStep::Resume { id: CutId(12) }),
        Command::Cut(CutStep::Keep { id: CutId(12) }),
        Command::Cut(CutStep::End { id: CutId(12) }),
    ]
}

#[test]
fn commands_round_trip() {
    let empty = Command::Write(vec![WriteRequest::new(None, vec![])]);
    for command in samples().into_iter().chain([empty]) {
        assert_eq!(Command::decode(command.encode()), Ok(command));
    }
}

#[test]
fn a_write_without_context_and_quorum_keeps_the_encoding_of_earlier_releases() {
    let encoded = Bytes::from_static(b"\x01\x01\x00\x01\x01k\x00\x00\x01v");
    let op = WriteOp::new("k", Mutation::put("v"));
    let command = Command::Write(vec![WriteRequest::new(None, vec![op])]);
    assert_eq!(command.encode(), encoded);
    assert_eq!(Command::decode(encoded), Ok(command));
}

#[test]
fn a_time_to_live_is_rounded_up_to_milliseconds() {
    let ttl = |d| Mutation::Put { value: Bytes::new(), ttl: Some(d) };
    let op = |mutation| WriteOp::new("k", mutation);
    let write = |ttl_of| Command::Write(vec![WriteRequest::new(None, vec![op(ttl(ttl_of))])]);
    let command = write(Duration::from_nanos(1));
    let rounded = write(Duration::from_millis(1));
    assert_eq!(Command::decode(command.encode()), Ok(rounded));
}

#[test]
fn unknown_formats_and_kinds_have_their_own_errors() {
    assert_eq!(Command::decode(Bytes::from_static(&[9, 1])), Err(CommandError::UnknownFormat(9)));
    assert_eq!(Command::decode(Bytes::from_static(&[1, 77])), Err(CommandError::UnknownKind(77)));
}

#[test]
fn damaged_commands_never_cause_a_panic() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut below = |bound: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 16) as usize % bound
    };
    for command in samples() {
        let whole = command.encode();
        for length in 0..whole.len() {
            assert!(Command::decode(whole.slice(..length)).is_err(), "truncated to {length}");
        }
        for _ in 0..5_000 {
            let mut damaged = whole.to_vec();
            for _ in 0..=below(3) {
                let at = below(damaged.len());
                damaged[at] = below(256) as u8;
            }
            let _ = Command::decode(Bytes::from(damaged));
        }
    }
}
