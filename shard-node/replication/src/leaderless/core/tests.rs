//! Properties of the merge, of the clock and of the encodings, and the check of the invariants.

use super::Core;
use crate::leaderless::clock::Clock;
use crate::leaderless::context::Context;
use crate::leaderless::contract::{Fault, Visitor};
use crate::leaderless::membership::Membership;
use crate::leaderless::message::{Body, Entry, Header, Objects};
use crate::leaderless::object::{Object, Version};
use crate::leaderless::records::{DotRecord, decode};
use crate::leaderless::request::Request;
use crate::leaderless::state::State;
use crate::leaderless::{Input, MemoryStore, Options, RequestId, Start, Store, Table};
use bytes::Bytes;
use fulcrum_test_support::Rng;
use fulcrum_test_support::encodings::Encodings;
use fulcrum_types::{
    ClientId, Conflicts, DataId, Direction, Dot, GroupId, IdempotencyKey, Member, Mono, Mutation, NodeId, Now,
    Sequence, Slot, VersionVector, WriteOp, WriteRequest, codec,
};
use std::collections::BTreeSet;
use std::time::Duration;

const KEY: Bytes = Bytes::from_static(b"k");
const NO_FLOOR: &VersionVector = &VersionVector::new();

/// A replica that accepts writes alone.
fn replica(node: u64, conflicts: Conflicts) -> (Core, MemoryStore) {
    let (mut store, mut options) = (MemoryStore::default(), Options::new(GroupId(1), NodeId(node), conflicts, 3));
    options.write_quorum = 1;
    let (data, entropy) = (DataId(node), node);
    let start = Start { data, entropy, dropped_tail: 0 };
    let mut core = Core::open(options, start, Now::default(), &mut store).unwrap();
    let membership =
        Membership { in_sync: vec![Member::new(node, data)], replicas: vec![NodeId(node)], ..Membership::default() };
    core.replica.state.set_membership(membership, &[], 3);
    core.replica.state.become_ready();
    (core, store)
}

#[test]
fn the_check_of_the_invariants_names_each_violation() {
    let violation_after = |damage: fn(&mut Core, Dot)| {
        let (mut core, _) = replica(1, Conflicts::Siblings);
        assert_eq!(core.check_invariants(), Ok(()));
        let next_dot = Dot { actor: core.actor(), counter: 1 };
        damage(&mut core, next_dot);
        core.check_invariants().unwrap_err()
    };
    assert_eq!(
        violation_after(|core, dot| core.replica.state.add_to_clock(dot)),
        "the actor's next dot is already used"
    );
    assert_eq!(
        violation_after(|core, dot| core.replica.state.set_swept(VersionVector::from_iter([dot]))),
        "garbage collection is ahead of the floor"
    );
    assert_eq!(violation_after(|core, _| core.replica.state.forget_membership()), "a ready replica is not a member");
    assert_eq!(
        violation_after(|core, _| core.replica.state.start_discarding(DataId::ZERO)),
        "a ready replica discards its data"
    );
}

#[test]
#[should_panic(expected = "the actor is not of the current era")]
fn a_step_stops_at_a_broken_invariant() {
    let (mut core, mut store) = replica(1, Conflicts::Siblings);
    core.replica.state.set_era(DataId::ZERO);
    core.step(Now::default(), Input::Flush, &mut store, &mut Vec::new()).unwrap();
}

fn record(store: &mut MemoryStore) -> Bytes {
    store.get(Table::Objects, &KEY).unwrap().unwrap_or_default()
}

/// The states that one key takes on three replicas, under random writes, contexts, wall clocks and merges.
fn states(rng: &mut Rng, conflicts: Conflicts) -> Vec<Object> {
    let mut replicas = [1, 2, 3].map(|node| replica(node, conflicts));
    let mut states = vec![Object::default()];
    for number in 0..30 {
        let (earlier, (core, store)) = (&states[rng.index(states.len())], &mut replicas[rng.index(3)]);
        let (mono, wall_ms, effects) = (Mono(0), rng.below(20), &mut Vec::new());
        let now = Now { mono, wall_ms };
        let mutation = match conflicts {
            _ if rng.chance(25) => Mutation::Delete,
            Conflicts::Counter => Mutation::increment(number - 10),
            _ => Mutation::put(number.to_string()),
        };
        if rng.chance(40) {
            let objects = Objects::default();
            let sender = core.replica.sender(&Header::default(), &objects).unwrap();
            let step = &mut core.replica.begin_step(now, store, effects);
            core.replica.merge(step, &sender, &Entry::new(KEY, earlier.encode())).unwrap();
        } else {
            let hidden = rng.below(4);
            let context = Context::of(GroupId(1), earlier, NO_FLOOR, |version| version.dot.counter % 4 == hidden);
            let op = WriteOp::new(KEY, mutation).with_context(context.encode(&KEY));
            let (id, requests, deadline) = (RequestId(0), vec![WriteRequest::new(None, vec![op])], Mono(1));
            core.step(now, Input::Write { id, requests, deadline }, store, effects).unwrap();
            assert_eq!(*effects, [], "the write was rejected");
        }
        states.push(decode(&record(store)).unwrap());
    }
    states
}

fn merged(a: &Object, b: &Object) -> Object {
    let mut result = a.clone();
    result.merge(NO_FLOOR, b, NO_FLOOR);
    result
}

/// Checks that two ways to merge three states give the same object, under each conflict option.
fn assert_law(sides: impl Fn(&Object, &Object, &Object) -> (Object, Object)) {
    for conflicts in [Conflicts::Siblings, Conflicts::LastWriterWins, Conflicts::Counter] {
        let mut concurrent = 0;
        for seed in 0..60 {
            let rng = &mut Rng::new(seed);
            let states = states(rng, conflicts);
            for _ in 0..50 {
                let [a, b, c] = [(); 3].map(|()| &states[rng.index(states.len())]);
                let (left, right) = sides(a, b, c);
                assert_eq!(left, right, "{conflicts}, seed {seed}");
                concurrent += usize::from(left.versions.len() > 1);
            }
        }
        assert!(concurrent > 500, "{conflicts}: only {concurrent} results had concurrent versions");
    }
}

#[test]
fn merge_is_commutative() {
    assert_law(|a, b, _| (merged(a, b), merged(b, a)));
}

#[test]
fn merge_is_associative() {
    assert_law(|a, b, c| (merged(&merged(a, b), c), merged(a, &merged(b, c))));
}

#[test]
#[ignore = "slow"]
fn merge_is_idempotent() {
    assert_law(|a, _, _| (merged(a, a), a.clone()));
    assert_law(|a, b, _| (merged(&merged(a, b), b), merged(a, b)));
}

#[test]
fn clock_behaves_like_a_set_of_dots() {
    let random = |rng: &mut Rng| {
        let (mut clock, mut set) = (Clock::default(), BTreeSet::new());
        for _ in 0..rng.below(25) {
            let (actor, first) = (DataId(rng.below(2)), 1 + rng.below(20));
            let last = first + rng.below(4);
            clock.insert(actor, (first, last));
            set.extend((first..=last).map(|counter| Dot { actor, counter }));
        }
        (clock, set)
    };
    for seed in 0..500 {
        let rng = &mut Rng::new(seed);
        let ((a, in_a), (b, in_b)) = (random(rng), random(rng));
        let dots = |(actor, (first, last))| (first..=last).map(move |counter| Dot { actor, counter });
        assert_eq!(a.without(&b, DataId::ZERO).flat_map(dots).collect::<BTreeSet<_>>(), &in_a - &in_b);
        assert_eq!(a.includes(&b), in_a.is_superset(&in_b));
        assert!(dots((DataId(1), (1, 30))).all(|dot| a.contains(dot) == in_a.contains(&dot)));
        let gap = dots((DataId(1), (1, 30))).find(|dot| !in_a.contains(dot)).unwrap();
        assert_eq!(a.base().get(DataId(1)), gap.counter - 1);
        assert_eq!(codec::decode(&codec::encode(&a)), Ok(a));
    }
}

#[test]
fn retirement_replaces_the_entries_of_older_actors() {
    let dot = |actor, counter| Dot { actor: DataId(actor), counter };
    let (mut token, mut floor) = (VersionVector::from_iter([dot(1, 5), dot(7, 2)]), VersionVector::new());
    floor.retire_below(DataId(7));
    assert!(!token.covers_all(&floor));
    token.merge(&floor);
    assert_eq!(Vec::from_iter(token.actors()), [dot(7, 2)]);
    assert!(token.covers(dot(6, 99)) && !token.covers(dot(7, 3)) && token.covers_all(&floor));
    assert_eq!(token.iter().chain([dot(2, 1)]).collect::<VersionVector>(), token);
}

#[test]
fn the_context_of_an_object_that_merges_have_made_large_is_accepted() {
    let (mut core, mut store) = replica(1, Conflicts::Siblings);
    let with_actors = |count: u64| Object {
        context: (1..=count).map(|n| Dot { actor: DataId((1 << 40) + n), counter: 1 }).collect(),
        ..Object::default()
    };
    store.set(Table::Objects, &KEY, Some(with_actors(1000).encode()));
    for (actors, is_stored) in [(3000, false), (1001, false), (1000, true)] {
        let context = Context::of(GroupId(1), &with_actors(actors), NO_FLOOR, |_| false);
        let op = WriteOp::new(KEY, Mutation::put("new")).with_context(context.encode(&KEY));
        let (id, requests, deadline) = (RequestId(0), vec![WriteRequest::new(None, vec![op])], Mono(1));
        let input = Input::Write { id, requests, deadline };
        core.step(Now::default(), input, &mut store, &mut Vec::new()).unwrap();
        assert_eq!(decode(&record(&mut store)).unwrap().value_bytes() > 0, is_stored, "{actors}");
    }
}

#[test]
fn encodings_match_the_golden_file() {
    Encodings::default()
        .with::<Header>("Header")
        .with::<Body>("Body")
        .with::<Context>("Context")
        .with::<State>("State")
        .with::<Version>("Version")
        .with::<DotRecord>("Indexed")
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "encodings");
}

/// Covers the formats that are not derived: records, their keys, contexts and the hashes that replicas compare.
#[test]
fn records_and_hashes_match_the_golden_file() {
    let (mut core, mut store) = replica(1, Conflicts::Siblings);
    let (client, sequence) = (ClientId(7), Sequence(8));
    let key = IdempotencyKey { client, sequence, ..IdempotencyKey::default() };
    for (id, idempotency) in [(1, None), (2, Some(key))] {
        let put = Mutation::Put { value: "value".into(), ttl: Some(Duration::from_secs(id)) };
        let requests = vec![WriteRequest::new(idempotency, vec![WriteOp::new(KEY, put)])];
        let input = Input::Write { id: RequestId(id), requests, deadline: Mono(1) };
        core.step(Now::default(), input, &mut store, &mut Vec::new()).unwrap();
    }
    let object = decode(&record(&mut store)).unwrap();
    assert!(object.value_bytes() > 0);
    let mut golden = Encodings::default()
        .with_bytes("context", &Context::of(GroupId(1), &object, NO_FLOOR, |_| false).encode(&KEY))
        .with_text("digest", &object.digest().to_string())
        .with_text("checksum", &object.checksum(0, &KEY).to_string())
        .with_text("request", &Request::new(key, fulcrum_types::WriteFingerprint(9), &KEY, 1).hash.to_string());
    for table in [Table::Objects, Table::Dots, Table::Tasks, Table::Marks] {
        for (key, record) in store.table(table) {
            golden = golden.with_bytes(&format!("{table:?} {key:02x?}"), record);
        }
    }
    golden.assert_golden(env!("CARGO_MANIFEST_DIR"), "leaderless-records");
}

#[test]
fn a_clock_with_invalid_ranges_is_rejected() {
    let is_accepted = |ranges: &[(u64, u64)]| {
        let (retired, forgotten, actors) = (0_u64, 0_u64, vec![(DataId(1), ranges)]);
        codec::decode::<Clock>(&codec::encode(&(actors, retired, forgotten))).is_ok()
    };
    assert!(is_accepted(&[(1, 1), (3, 4)]));
    for ranges in [&[(0, 1)][..], &[(2, 1)], &[(1, 2), (3, 4)], &[(5, 6), (1, 2)]] {
        assert!(!is_accepted(ranges), "{ranges:?}");
    }
}

#[test]
fn encodings_survive_a_round_trip_and_damage_causes_no_panic() {
    for conflicts in [Conflicts::Siblings, Conflicts::Counter] {
        let rng = &mut Rng::new(1);
        for object in states(rng, conflicts) {
            let context = Context::of(GroupId(1), &object, NO_FLOOR, |_| false);
            assert_eq!(Object::decode(&object.encode()).as_ref(), Some(&object));
            assert_eq!(Context::decode(&KEY, &context.encode(&KEY)).as_ref(), Some(&context));
            let mut damage = |bytes: Bytes| {
                let (mut bytes, at) = (bytes.to_vec(), rng.index(bytes.len()));
                bytes[at] ^= 1 << rng.below(8);
                Bytes::from(bytes)
            };
            for _ in 0..100 {
                assert_eq!(Context::decode(&KEY, &damage(context.encode(&KEY))), None);
                Object::decode(&damage(object.encode())).map(|damaged| damaged.values(conflicts, 0));
            }
        }
    }
}

/// A store that has 100,000 deleted records and nothing else. It counts those that it has passed to a visitor.
struct DeletedRecords(u32);

impl Store for DeletedRecords {
    fn get(&mut self, _: Table, _: &[u8]) -> Result<Option<Bytes>, Fault> {
        Ok(None)
    }

    fn scan(&mut self, _: Table, _: &[u8], _: &[u8], _: Direction, visit: Visitor<'_>) -> Result<(), Fault> {
        while self.0 < 100_000 && visit(&self.0.to_be_bytes(), None) {
            self.0 += 1;
        }
        Ok(())
    }

    fn set(&mut self, _: Table, _: &[u8], _: Option<Bytes>) {}

    fn slot_of(&self, _: &[u8]) -> Slot {
        Slot(0)
    }
}

#[test]
fn a_read_of_objects_stops_among_deleted_records_and_names_the_next_key() {
    let ((core, _), mut store, effects) = (replica(1, Conflicts::Siblings), DeletedRecords(0), &mut Vec::new());
    let mut step = core.replica.begin_step(Now::default(), &mut store, effects);
    let next = step.read_forward(Table::Objects, (&[], &[]), 10, 1_000).unwrap().next;
    assert!(store.0 <= 2_500, "the read has passed {} records", store.0);
    assert_eq!(next.unwrap(), store.0.to_be_bytes()[..]);
}
