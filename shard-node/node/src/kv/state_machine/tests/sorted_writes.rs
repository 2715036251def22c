//! Sorted writes find their old records with one walk, and must have the effects of writes that look them up.

use super::*;
use fulcrum_storage::Fetch;

fn key(number: u32) -> Bytes {
    format!("k{number:04}").into()
}

fn next_entry(bench: &Bench, time: u64, payload: Payload) -> Entry {
    let index = bench.machine.applied().position.index.next();
    Entry { position: LogPosition { epoch: Epoch(1), index }, time: ReplicatedTime(time), payload }
}

fn random_write(random: &mut Rng, number: u32, versions: u64) -> WriteOp {
    let mutation = match random.u32(..20) {
        0 => Mutation::put(vec![7; value::LARGE_VALUE_BYTES]),
        1..5 => Mutation::Put { value: "brief".into(), ttl: Some(Duration::from_secs(30)) },
        5..7 => Mutation::PutKeepingExpiry { value: "kept".into() },
        7..14 => Mutation::put("value"),
        _ => Mutation::Delete,
    };
    let version = Version(random.u64(..=versions));
    let conditions = [Condition::Absent, Condition::Exists, Condition::UnchangedSince(version)];
    let condition = conditions.get(random.usize(..6)).cloned().unwrap_or(Condition::None);
    WriteOp { condition, ..WriteOp::new(key(number), mutation) }
}

#[test]
fn a_walk_gives_the_outcomes_and_the_state_of_lookups() {
    let mut random = Rng::with_seed(1);
    let [mut walking, mut looking_up] = [(); 2].map(|()| Bench::new(Limits::default()));
    walking.machine.resize_cache(0);
    let (mut complete_walks, mut abandoned_walks) = (0, 0);

    for round in 0..120 {
        // Sparse keys make a walk give up. The time passes expiries, and the end of tombstones.
        let step = [1, 1, 2, 9][random.usize(..4)];
        let numbers = (random.u32(..150)..300).step_by(step).take(random.usize(16..60));
        let mut ops = Vec::from_iter(numbers.map(|number| random_write(&mut random, number, round)));
        let count = ops.len();
        let later = ops.split_off(count / 3);
        let requests = [ops, later].map(|ops| WriteRequest::new(None, ops));
        let entry = next_entry(&walking, round * 7_000, Payload::Command(encode_writes(&requests)));

        let command = Command::Write(requests.into());
        let found = walking.machine.prefetch_entry(&walking.store, Some(&command), &entry).len();
        complete_walks += usize::from(found == count);
        abandoned_walks += usize::from((1..count).contains(&found));

        let outcome = walking.machine.apply_step(&mut walking.store, &entry, Some(&mut Fetch::default())).unwrap();
        walking.machine.stage_applied(&mut walking.store);
        assert_eq!(outcome, Some(looking_up.machine.apply(&mut looking_up.store, &entry).unwrap()), "round {round}");
        assert_eq!(walking.machine.checksum(&walking.store), looking_up.machine.checksum(&looking_up.store));
    }
    assert!(complete_walks > 20 && abandoned_walks > 10, "{complete_walks} complete, {abandoned_walks} abandoned");
}

#[test]
fn sorted_writes_look_up_none_of_their_keys() {
    let mut bench = Bench::new(Limits::default());
    for mutation in [Mutation::put("value"), Mutation::Delete] {
        let ops = Vec::from_iter((0..100).map(|number| WriteOp::new(key(number), mutation.clone())));
        let entry = next_entry(&bench, 0, writes(None, ops));
        bench.store.take_accesses();
        bench.machine.apply_step(&mut bench.store, &entry, Some(&mut Fetch::default())).unwrap().unwrap();
        let reads = bench.store.take_accesses().into_iter().filter(|(_, is_write)| !is_write).count();
        assert!(reads < 5, "{mutation:?} has needed {reads} reads");
    }
}

#[test]
fn only_ascending_writes_that_read_no_value_use_a_walk() {
    let mut bench = Bench::new(Limits::default());
    bench.machine.resize_cache(0);
    let mut walked = |last: WriteOp| {
        let mut ops = Vec::from_iter((0..20).map(|number| WriteOp::new(key(number), Mutation::Delete)));
        ops.push(last);
        let entry = next_entry(&bench, 0, writes(None, ops.clone()));
        let command = Command::Write(vec![WriteRequest::new(None, ops)]);
        bench.machine.prefetch_entry(&bench.store, Some(&command), &entry).len()
    };
    assert_eq!(walked(put("z", "v")), 21);
    assert_eq!(walked(put("a", "v")), 0);
    assert_eq!(walked(put("k0019", "v")), 0, "the second write of a key must see the first");
    assert_eq!(walked(WriteOp::new("z", Mutation::increment(1))), 0);
    assert_eq!(walked(put_if("z", "v", Condition::ValueIs("old".into()))), 0);
}
