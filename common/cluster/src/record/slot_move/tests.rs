//! Round trips of the messages of slot moves.

use super::*;
use fulcrum_types::LogPosition;
use std::fmt::Debug;

/// Checks that `value` survives a round trip, and that no truncated encoding is accepted.
fn check<T: Debug + PartialEq>(value: T, put: fn(&mut BytesMut, &T), get: fn(&mut Decoder) -> Result<T, Malformed>) {
    let mut buffer = BytesMut::new();
    put(&mut buffer, &value);
    let encoded = buffer.freeze();
    let mut decoder = Decoder::new(encoded.clone());
    assert_eq!((get(&mut decoder), decoder.finish()), (Ok(value), Ok(())));
    for length in 0..encoded.len() {
        assert!(get(&mut Decoder::new(encoded.slice(..length))).is_err());
    }
}

#[test]
fn messages_survive_a_round_trip_and_truncated_ones_are_rejected() {
    let (owned, slots) = (SlotSet::ALL, SlotSet::from_iter([Slot(3), Slot(1023)]));
    let (begun, first, time) = (LogPosition::new(2, 300), LogPosition::new(1, 7), ReplicatedTime(99));
    let (from, to, adoption) = (GroupId(4), GroupId(5), Adoption { position: begun, first });
    let (round, version, key) = (6, Version(800), Bytes::from("key"));
    let seal = Seal { round, slots, position: first, time, version };
    let page = MovePage {
        read_at: begun,
        settled: version,
        records: "records".into(),
        keys: 1,
        examined: 2,
        cost: 3,
        next: Some(key.clone()),
        shift_ms: -4,
    };
    let steps = [
        MoveStep::Begin { owned, moving: slots },
        MoveStep::Open { owned, moving: slots, begun },
        MoveStep::Confirm { read_at: begun },
        MoveStep::Import { page: page.clone(), copy_start: Some("a".into()), after: Index(8) },
        MoveStep::Seal { round, slots },
        MoveStep::Unseal { round },
        MoveStep::Adopt { from, seal },
        MoveStep::Release { slots, to, adoption },
        MoveStep::End { owned },
        MoveStep::Purge { budget: 9 },
    ];
    let pulls = [
        Pull::Copy { start: key.clone() },
        Pull::Changes {
            slots,
            keys_after: version,
            keys_through: Version(u64::MAX),
            markers_after: Index(8),
            resume: key.clone(),
        },
    ];
    let pulls = pulls.map(|pull| MoveRequest::Pull { pull, budget: 9 });
    for request in steps.map(MoveRequest::Step).into_iter().chain(pulls) {
        check(MoveOperation { id: MoveId(2), request }, put_operation, get_operation);
    }
    for state in [
        MoveState::Source { begun, is_swept: true, owned, seal: Some(seal) },
        MoveState::Destination {
            begun,
            time,
            copy_start: Some(key),
            imported: Index(8),
            stored: true,
            adoption: Some(adoption),
        },
        MoveState::Page(page),
        MoveState::Purging,
        MoveState::Ended,
        MoveState::NotBegun,
    ] {
        let write_latency = Some(Duration::from_micros(1500));
        check(MoveAnswer { state, write_latency, added: 5, time: Some(time) }, put_answer, get_answer);
    }
    for change in [
        OwnershipChange::Released { slots, to, adoption, was_last: true },
        OwnershipChange::Adopted { slots, from, sealed_at: begun },
    ] {
        check(change, put_ownership_change, get_ownership_change);
    }
}
