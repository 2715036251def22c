//! The retry table.

use super::*;
use std::collections::BTreeMap;

const EXPIRED: ApplyOutcome = ApplyOutcome::Rejected(ApplyRejection::OutcomeExpired);
const REUSED: ApplyOutcome = ApplyOutcome::Rejected(ApplyRejection::IdempotencyKeyReused);
const HOUR: u64 = 3_600_000;

/// The key of a program that never renews its id and sends no low-water mark.
pub(super) fn plain(client: u64, sequence: u64) -> Option<IdempotencyKey> {
    let client = ClientId(client);
    request(sequence, 1, 0).map(|key| IdempotencyKey { client, ..key })
}

impl Bench {
    /// Number of client records. One more record of that kind holds the table's times.
    pub(super) fn clients(&self) -> usize {
        self.count(StateKind::Client) - 1
    }

    fn add(&mut self, time: u64, key: Option<IdempotencyKey>) -> ApplyOutcome {
        self.write(time, key, increment("n", 1))
    }

    /// Applies one entry per second until `time`.
    fn idle_until(&mut self, time: u64) {
        while self.machine.time().0 < time {
            self.apply(time.min(self.machine.time().0 + 1_000), Payload::Noop).unwrap();
        }
    }

    /// Applies one entry with a write for each key. Returns whether all were accepted.
    fn accepts(&mut self, time: u64, keys: impl Iterator<Item = Option<IdempotencyKey>>) -> bool {
        let op = |number: u32| WriteOp::new(number.to_string(), Mutation::Delete);
        let requests = keys.zip(0..).map(|(key, number)| WriteRequest::new(key, vec![op(number)]));
        let entry = Payload::Command(encode_writes(&requests.collect::<Vec<_>>()));
        matches!(self.apply(time, entry), Ok(ApplyOutcome::Several(results)) if results.iter().all(Result::is_ok))
    }
}

fn is_written(outcome: &ApplyOutcome) -> bool {
    matches!(outcome, ApplyOutcome::Written(_))
}

fn is_repeated(outcome: &ApplyOutcome) -> bool {
    matches!(outcome, ApplyOutcome::Repeated(_))
}

#[test]
fn another_request_under_a_used_key_is_rejected_and_leaves_the_outcome() {
    for key in [plain(7, 1), request(1, 5, 1)] {
        let mut bench = Bench::new(Limits::default());
        assert!(is_written(&bench.write(10, key, put("a", "1"))));
        bench.restart();

        for other in [put("b", "1"), put("a", "2"), put_if("a", "1", Condition::Absent), delete("a")] {
            assert_eq!(bench.write(10, key, other), REUSED);
        }
        assert_eq!(bench.apply(10, writes(key, vec![put("a", "1"), put("b", "1")])), Ok(REUSED));
        assert_eq!([bench.get("a"), bench.get("b")], [Some(("1".into(), 1)), None]);
        assert_eq!(bench.look_up(key, "b"), RecordedOutcome::NotSeen);
        assert!(is_repeated(&bench.write(10, key, put("a", "1"))));
    }
}

#[test]
fn a_rejected_copy_of_a_client_does_not_raise_its_mark() {
    let mut bench = Bench::new(Limits::default());
    bench.add(10, request(1, 5, 1));
    bench.add(10, request(2, 5, 1));
    assert_eq!(bench.write(10, request(2, 5, 2), put("a", "1")), REUSED);
    assert!(is_repeated(&bench.add(10, request(1, 5, 1))));
}

#[test]
fn a_low_water_mark_rejects_lower_requests_and_deletes_their_outcomes() {
    let mut bench = Bench::new(Limits::default());
    bench.add(10, request(3, 5, 1));
    assert!(is_written(&bench.add(10, request(2, 5, 1))));
    bench.add(10, request(4, 5, 3));
    assert_eq!(bench.add(10, request(2, 5, 1)), EXPIRED);
    assert!(is_repeated(&bench.add(10, request(3, 5, 1))));
    for sequence in 5..1_000 {
        bench.apply(10, writes(request(sequence, 5, sequence), vec![put("a", "1"), put("b", "1")])).unwrap();
        assert!((1..=64).contains(&bench.count(StateKind::Outcome)));
    }
}

#[test]
fn outcomes_beyond_the_room_in_a_client_record_are_kept_until_the_mark_passes_them() {
    let mut bench = Bench::new(Limits::default());
    let last = retry::RECENT_MAX as u64 + 10;
    let keys = || (1..=last).rev().map(|sequence| request(sequence, 5, 1));
    assert!(keys().all(|key| is_written(&bench.add(10, key))));
    assert_eq!(bench.count(StateKind::Outcome), 10);

    bench.restart();
    assert!(keys().all(|key| is_repeated(&bench.add(10, key))));

    assert!(bench.accepts(10, (last + 1..=last + 64).map(|sequence| request(sequence, 5, sequence))));
    assert_eq!(bench.count(StateKind::Outcome), 0);
    assert!(keys().all(|key| bench.add(10, key) == EXPIRED));
}

#[test]
fn pipelined_puts_read_and_write_their_client_once_per_entry() {
    let mut bench = Bench::new(Limits::default());
    for index in 1..=100 {
        let put = |number: u64| {
            let op = WriteOp::new(format!("key {number}"), Mutation::put(vec![1; 100]));
            WriteRequest::new(request(16 * index + number, 5, 16 * index - 15), vec![op])
        };
        let payload = Payload::Command(encode_writes(&Vec::from_iter((0..16).map(put))));
        let entry = Entry { position: LogPosition::new(1, index), time: ReplicatedTime(10), payload };
        bench.store.take_accesses();

        bench.machine.apply_step(&mut bench.store, &entry, Some(&mut Fetch::default())).unwrap();
        bench.machine.stage_applied(&mut bench.store);

        // The entry writes 16 values and the applied position.
        let accesses = bench.store.take_accesses().len();
        assert!(index == 1 || accesses == 16 + 1 + 2, "entry {index} has {accesses} accesses");
    }
}

#[test]
fn one_id_serves_writes_out_of_order_and_after_long_pauses() {
    let mut bench = Bench::new(short_retention(10_000));
    for (round, time) in (0..).zip([HOUR, HOUR + 15_000, HOUR + 200_000]) {
        bench.apply(HOUR.max(bench.machine.time().0), Payload::Noop).unwrap();
        bench.idle_until(time);
        let keys = [3, 1, 2].map(|sequence| plain(7, 3 * round + sequence));
        assert!(keys.iter().all(|key| is_written(&bench.add(time, *key))));
        bench.restart();
        assert!(keys.iter().all(|key| is_repeated(&bench.add(time, *key))));
    }
    assert_eq!(bench.get("n").unwrap().0, "9");
}

#[test]
fn a_mark_outlives_the_outcome_and_an_old_tracked_id_is_rejected_forever() {
    let mut bench = Bench::new(short_retention(10_000));
    let keys = [plain(7, 1), request(1, 1, 1)];
    let retries = |bench: &mut Bench, time| {
        bench.idle_until(time);
        keys.map(|key| bench.add(time, key))
    };
    assert!(retries(&mut bench, 1).iter().all(is_written));
    assert!(retries(&mut bench, 10_000).iter().all(is_repeated));
    assert_eq!(retries(&mut bench, 30_000), [EXPIRED; 2]);
    assert_eq!((bench.count(StateKind::Outcome), bench.clients()), (0, 2));
    bench.idle_until(30_001);
    assert_eq!((bench.clients(), bench.count(StateKind::ClientDue)), (0, 0));
    assert_eq!(bench.add(30_001, keys[1]), EXPIRED);
    for key in keys {
        assert_eq!(bench.look_up(key, "n"), RecordedOutcome::Expired);
    }
}

#[test]
fn a_jump_of_replicated_time_does_not_erase_a_recent_outcome() {
    let mut bench = Bench::new(Limits::default());
    // The second id comes from a group whose time has jumped already.
    let keys = [plain(7, 1), request(1, 100 * HOUR, 1)];
    assert!(keys.iter().all(|key| is_written(&bench.add(10, *key))));
    bench.apply(100 * HOUR, Payload::Noop).unwrap();
    bench.restart();
    bench.idle_until(100 * HOUR + 5_000);
    assert!(keys.iter().all(|key| is_repeated(&bench.add(100 * HOUR + 5_000, *key))));
}

#[test]
fn the_shortest_retention_outlasts_a_failover() {
    let mut bench = Bench::new(Limits { retention: Duration::from_secs(1), ..Limits::default() });
    bench.add(1, request(2, 1, 1));
    bench.idle_until(59_000);
    assert!(is_written(&bench.add(59_000, request(1, 1, 1))));
    assert!(is_repeated(&bench.add(59_000, request(2, 1, 1))));
}

#[test]
#[ignore = "slow"]
fn new_clients_are_accepted_forever_and_leave_whatever_times_they_send() {
    let mut bench = Bench::new(short_retention(3_000));
    for second in 1..=30 {
        let keys = (0..200).map(|number| {
            let issued_at_ms = [0, second * 1_000, 10_000 * HOUR, u64::MAX][number as usize % 4];
            let sequence = [0, 1, u64::MAX - 1][number as usize % 3];
            plain(second * 200 + number, sequence).map(|key| IdempotencyKey { issued_at_ms, ..key })
        });
        assert!(bench.accepts(second * 1_000, keys));
        assert!(bench.count(StateKind::Outcome) <= 3 * 200 && bench.clients() <= 9 * 200);
    }
    let too_high = ApplyOutcome::Rejected(ApplyRejection::SequenceTooHigh);
    assert_eq!(bench.add(30_000, plain(1, u64::MAX)), too_high);
}

#[test]
#[ignore = "slow"]
fn one_retention_period_has_room_for_60_000_clients() {
    let mut bench = Bench::new(Limits::default());
    for second in 1..=60 {
        let keys = (0..1_000).map(|number| plain(second * 1_000 + number, 1));
        assert!(bench.accepts(second * 1_000, keys), "second {second}");
    }
    assert_eq!(bench.clients(), 60_000);
}

#[test]
fn one_entry_deletes_a_bounded_number_of_outcomes() {
    let mut bench = Bench::new(short_retention(1_000));
    assert!(bench.accepts(1, (1..=1_000).rev().map(|sequence| plain(7, sequence))));
    let mut stored = 1_000;
    while stored > 0 {
        bench.apply(1_001, Payload::Noop).unwrap();
        let before = std::mem::replace(&mut stored, bench.count(StateKind::Outcome));
        assert!((1..=2 * SWEEP_PER_ENTRY).contains(&(before - stored)));
        assert_eq!(bench.add(1_001, plain(7, 1_000)), EXPIRED);
        stored = bench.count(StateKind::Outcome);
    }
}

/// Clients of both kinds send new requests and repeat old ones while time passes and jumps. One state machine restarts
/// at random steps. The other stages its changes only then, like a replica that applies many entries at once.
#[test]
#[ignore = "slow"]
fn no_request_is_applied_twice_and_replicas_agree() {
    let limits = Limits { retry_clock_step: Duration::from_millis(6), ..short_retention(100) };
    for seed in 0..20 {
        let mut random = Rng::with_seed(seed);
        let [mut bench, mut other] = [(); 2].map(|()| Bench::new(limits.clone()));
        let (mut time, mut elapsed) = (1_000, 0);
        let (mut requests, mut written) = (Vec::new(), BTreeMap::new());
        for step in 0..500 {
            let passed = random.u64(..6);
            elapsed += passed;
            time += if random.u64(..200) == 0 { HOUR } else { passed };
            let client = random.u64(..6);
            let new = match client % 2 {
                0 => plain(client + 10 * (step / 150), step),
                _ => request(step + 9, time / 50 * 50, step + random.u64(..9))
                    .map(|key| IdempotencyKey { client: ClientId(client + 10 * (time / 50)), ..key }),
            };
            requests.push((new.unwrap(), elapsed));
            let (key, numbered) = requests[(step - random.u64(..2) * random.u64(..step.min(200) + 1)) as usize];
            let is_plain = key.low_water == Sequence::ZERO;
            if is_plain && elapsed - numbered > 270 {
                continue;
            }
            let entry = Entry {
                position: LogPosition::new(1, other.machine.position.index.next().0),
                time: ReplicatedTime(time),
                payload: writes(Some(key), vec![increment("n", 1)]),
            };
            let outcome = bench.add(time, Some(key));
            assert_eq!(other.machine.apply_next(&mut other.store, &entry).as_ref(), Ok(&outcome));
            match outcome {
                ApplyOutcome::Written(outcomes) => assert_eq!(written.insert(key, outcomes), None, "seed {seed}"),
                ApplyOutcome::Repeated(outcomes) => assert_eq!(written.get(&key), Some(&outcomes), "seed {seed}"),
                _ => assert!(!is_plain || elapsed - numbered > 70, "seed {seed}: {key:?} was rejected"),
            }
            if random.u64(..20) == 0 {
                bench.restart();
                other.machine.stage_applied(&mut other.store);
                let [one, two] = [&bench, &other].map(|bench| bench.machine.checksum(&bench.store).unwrap());
                assert_eq!(one, two, "seed {seed}, step {step}");
            }
        }
        assert!(written.len() > 200);
    }
}

fn sweep(retry_clock_ms: u64) -> Payload {
    Payload::Command(Command::Sweep { retry_clock_ms }.encode())
}

#[test]
fn a_sweep_confirms_long_gaps_without_shortening_any_retention() {
    let mut bench = Bench::new(short_retention(100_000));
    bench.add(1, plain(7, 1));
    bench.add(60_000, plain(8, 1));
    bench.restart();

    // Even a wrong measurement cannot take the clock beyond replicated time.
    for (time, outcomes) in [(100_000, 2), (100_001, 1), (159_999, 1), (160_000, 0)] {
        bench.apply(time, sweep(u64::MAX)).unwrap();
        assert_eq!(bench.count(StateKind::Outcome), outcomes, "at {time}");
    }
    assert_eq!(bench.add(160_000, plain(7, 1)), EXPIRED);
}

#[test]
fn a_sweep_does_not_confirm_a_jump() {
    let mut bench = Bench::new(short_retention(100_000));
    bench.add(1, plain(7, 1));
    bench.apply(HOUR, sweep(50_000)).unwrap();
    assert!(is_repeated(&bench.add(HOUR, plain(7, 1))));
}
