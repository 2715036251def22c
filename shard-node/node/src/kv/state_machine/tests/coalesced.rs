//! Coalesced writes must behave as if each had its own entry.

use super::changes::Logged;
use super::transactions::{id, part};
use super::*;

fn single(idempotency: Option<IdempotencyKey>, op: WriteOp) -> WriteRequest {
    WriteRequest::new(idempotency, vec![op])
}

fn written(version: u64, existed: bool) -> Result<WriteOutcome, RequestError> {
    Ok(WriteOutcome::Applied { version: Version(version), existed })
}

impl Bench {
    /// Applies requests with one write each in one entry.
    fn coalesced(&mut self, time: u64, requests: &[WriteRequest]) -> Vec<Result<WriteOutcome, RequestError>> {
        let one = |result: Result<Vec<WriteOutcome>, _>| result.map(|outcomes| outcomes[0].clone());
        match self.apply(time, Payload::Command(encode_writes(requests))) {
            Ok(ApplyOutcome::Several(results)) => results.into_iter().map(one).collect(),
            Ok(outcome) => vec![alone(outcome)],
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn each_coalesced_write_has_its_own_condition() {
    let mut bench = Bench::new(Limits::default());
    bench.write(1, None, put("old", "x"));
    let results = bench.coalesced(
        1,
        &[
            single(request(1, 1, 1), put("new", "1")),
            single(request(2, 1, 1), put_if("old", "2", Condition::Absent)),
            single(None, delete("old")),
        ],
    );
    let failed = WriteOutcome::ConditionFailed { current: Some(Version(1)) };
    assert_eq!(results[..2], [written(2, false), Ok(failed)]);
    assert_eq!(results[2], written(2, true));
    assert_eq!((bench.get("new"), bench.get("old")), (Some(("1".into(), 2)), None));
}

#[test]
fn a_retry_is_recognized_alone_and_in_another_coalesced_request() {
    let mut bench = Bench::new(Limits::default());
    let (first, second) = (request(1, 1, 1), request(2, 1, 1));
    bench.coalesced(1, &[single(first, put("a", "1")), single(second, put("b", "1"))]);
    bench.write(1, request(3, 1, 1), put("c", "1"));

    let alone = bench.write(1, first, put("a", "1"));
    assert_eq!(alone, ApplyOutcome::Repeated(vec![WriteOutcome::Applied { version: Version(1), existed: false }]));
    let again = bench.coalesced(
        1,
        &[
            single(request(4, 1, 1), put("d", "1")),
            single(second, put("b", "1")),
            single(request(3, 1, 1), put("c", "1")),
        ],
    );
    assert_eq!(again, [written(4, false), written(1, false), written(2, false)]);
    assert_eq!(bench.get("b"), Some(("1".into(), 1)), "a retry must not write the key again");
    let known = bench.look_up(second, "b");
    assert!(matches!(known, RecordedOutcome::Known(outcomes) if outcomes.len() == 1));
}

#[test]
fn rejected_and_blocked_writes_do_not_affect_others() {
    let mut bench = Bench::new(Limits::default());
    bench.prepare(id(1), part().put("locked", "x"));
    let batch = writes(request(7, 1, 1), vec![put("x", "1"), put("y", "1")]);
    bench.apply(1, batch).unwrap();
    let locked = request(1, 1, 1);
    let results = bench.coalesced(
        1,
        &[
            single(locked, put("locked", "1")),
            single(request(u64::MAX, 1, 1), put("a", "1")),
            single(request(7, 1, 1), put("b", "1")),
            single(None, put("c", "1")),
        ],
    );
    assert_eq!(results[0], Err(RequestError::Locked { by: id(1) }));
    assert!(matches!(&results[1], Err(RequestError::Invalid { reason }) if reason.contains("sequence number")));
    assert_eq!(results[2], Err(RequestError::IdempotencyKeyReused));
    assert_eq!(results[3], written(3, false));
    for key in ["locked", "a", "b"] {
        assert_eq!(bench.get(key), None, "{key}");
    }
    let known = bench.look_up(locked, "locked");
    assert_eq!(known, RecordedOutcome::NotSeen, "a blocked write must leave no outcome");
}

#[test]
fn only_coalesced_writes_with_an_effect_are_reported() {
    let mut logged = Logged::new(MemoryDisk::new());
    logged.write(0, request(1, 1, 1), &[put("a", "1")]);
    logged.write(0, None, &[put_for("late", "1", 100)]);
    let reported = logged.command(
        100,
        encode_writes(&[
            single(request(2, 1, 1), put("b", "2")),
            single(request(1, 1, 1), put("a", "2")),
            single(None, put_if("c", "2", Condition::Exists)),
            single(None, put("late", "2")),
            single(request(u64::MAX, 1, 1), put("d", "2")),
        ]),
    );
    assert_eq!(reported, ["b=2@3", "late expired@2", "late=2@3"]);
}

#[test]
fn expired_keys_are_swept_faster_than_coalesced_writes_add_them() {
    let mut bench = Bench::new(Limits::default());
    let writes = |round: usize| -> Vec<WriteRequest> {
        let op = |key| WriteOp { key: format!("{round} {key}").into(), ..put_for("k", "v", 10) };
        (0..200).map(|key| single(None, op(key))).collect()
    };
    for round in 0..20 {
        bench.coalesced(100_000 * round as u64, &writes(round));
    }
    // Only the values of the last round and the tombstones of the two previous rounds may remain.
    let left = bench.count(StateKind::Value);
    assert!(left <= 600, "{left} records are left");
}

/// Reduces the result of a write to (applied, key existed), without the version.
fn became(result: Result<WriteOutcome, RequestError>) -> Result<(bool, bool), RequestError> {
    result.map(|outcome| match outcome {
        WriteOutcome::Applied { existed, .. } => (true, existed),
        WriteOutcome::ConditionFailed { current } => (false, current.is_some()),
        other => panic!("a put or delete cannot have the outcome {other:?}"),
    })
}

fn alone(outcome: ApplyOutcome) -> Result<WriteOutcome, RequestError> {
    match outcome {
        ApplyOutcome::Written(outcomes) | ApplyOutcome::Repeated(outcomes) => Ok(outcomes[0].clone()),
        ApplyOutcome::Rejected(error) => Err(error.into()),
        ApplyOutcome::Blocked { by } => Err(RequestError::Locked { by }),
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "slow"]
fn coalesced_writes_have_the_same_results_as_separate_ones() {
    const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "locked"];
    let limits = Limits::default;
    let mut random = Rng::with_seed(7);
    let (mut refused, mut repeated) = (0, 0);
    for _ in 0..50 {
        let (mut one, mut other) = (Bench::new(limits()), Bench::new(limits()));
        for bench in [&mut one, &mut other] {
            bench.prepare(id(1), part().put("locked", "x"));
        }
        let (mut time, mut sequence) = (1, 1);
        let mut last_writes = std::collections::BTreeMap::<&str, WriteRequest>::new();
        for _ in 0..40 {
            time += random.u64(..30);
            let mut write = |key| {
                if let Some(retry) = last_writes.remove(key).filter(|_| random.bool()) {
                    return retry;
                }
                sequence += random.u64(..2);
                let known = 1 + random.u64(..sequence);
                let low_water = known.min(1 + sequence.saturating_sub(random.u64(..9)));
                let op = match random.u64(..5) {
                    0 => put(key, "1"),
                    1 => put_for(key, "2", 40),
                    2 => put_if(key, "3", Condition::Absent),
                    3 => put_if(key, "4", Condition::ValueIs("1".into())),
                    _ => delete(key),
                };
                let write = single(request(known, 1, low_water).filter(|_| !known.is_multiple_of(7)), op);
                last_writes.insert(key, write.clone());
                write
            };
            let writes: Vec<WriteRequest> = KEYS.into_iter().map(&mut write).collect();
            let mut writes: Vec<WriteRequest> = writes.into_iter().filter(|_| random.u64(..3) > 0).collect();
            if writes.is_empty() {
                writes.push(single(None, put("a", "5")));
            }
            for (write, result) in writes.iter().zip(one.coalesced(time, &writes)) {
                let outcome = other.write(time, write.idempotency, write.ops[0].clone());
                repeated += usize::from(matches!(outcome, ApplyOutcome::Repeated(_)));
                refused += usize::from(result.is_err());
                assert_eq!(became(result), became(alone(outcome)), "{write:?}");
            }
            for key in KEYS {
                let value = |bench: &mut Bench| bench.get(key).map(|(value, _)| value);
                assert_eq!(value(&mut one), value(&mut other), "{key}");
            }
            assert_eq!(one.count(StateKind::Outcome), other.count(StateKind::Outcome));
        }
    }
    assert!(refused > 100 && repeated > 100, "{refused} rejected and {repeated} repeated writes");
}
