//! Tests round trips of replication messages, and the decoding of truncated messages and invalid length fields.

use super::*;
use fulcrum_types::{GroupConfiguration, Member, NodeId, Payload};

fn at(epoch: u64, index: u64) -> LogPosition {
    LogPosition::new(epoch, index)
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry { position: at(3, index), time: ReplicatedTime(1_700_000_000_000 + index), payload }
}

fn chunk(last: Option<SnapshotMeta>) -> SnapshotChunk {
    SnapshotChunk { number: 300, data: Bytes::from_static(b"rows"), last }
}

/// One message body of each type, and of each variant within a type.
fn bodies() -> Vec<Body> {
    let heartbeat = HeartbeatClocks {
        primary_clock: Mono(u64::MAX),
        round: 9,
        returned_backup_clock: None,
        returned_boot: BootId(7),
        time: None,
        unleased: true,
        acknowledged: Index(300),
        acknowledged_data: DataId(8),
        forced: Epoch(130),
        unverified: Epoch(129),
    };
    let extent = LogExtent {
        last: at(1, 128),
        committed: at(1, 9),
        leader_commit: Index(200),
        reverted_from: DataId(6),
        has_dropped_tail: true,
        waits: false,
        asked_by: BootId(11),
    };
    let returned = HeartbeatClocks {
        returned_backup_clock: Some(Mono(5_000_000_000)),
        time: Some(ReplicatedTime(1_790_000_000_000)),
        unleased: false,
        ..heartbeat
    };
    let entries = vec![
        entry(8, Payload::Noop),
        entry(9, Payload::Command(Bytes::new())),
        entry(10, Payload::Command(Bytes::from(vec![0xa5; 1000]))),
    ];
    let configuration = GroupConfiguration {
        version: ConfigVersion(12),
        epoch: Epoch(4),
        primary: Some(NodeId(2)),
        in_sync: vec![member(2, u64::MAX), member(3, 5)],
        replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
        ..GroupConfiguration::default()
    };
    let assigned_by_group = GroupConfiguration {
        version: ConfigVersion::first_of(Epoch(4)),
        replicas_version: ConfigVersion(300),
        mode_change: Some(fulcrum_types::ModeChange { number: 2, to: fulcrum_types::Mode::Paxos }),
        left_async_in: Epoch(3),
        unverified: Epoch(2),
        leaving_votes: true,
        ..configuration.clone()
    };
    let meta = SnapshotMeta { position: at(2, 70), time: ReplicatedTime(8), epoch_starts: vec![(Epoch(1), Index(1))] };
    let transfer = TransferId(6);
    vec![
        Body::Append { previous: at(0, 0), entries: Vec::new(), commit: Index(0), held: Index(0), heartbeat },
        Body::Append {
            previous: at(3, 7),
            entries: entries.clone(),
            commit: Index(6),
            held: Index(5),
            heartbeat: returned,
        },
        Body::Acknowledge {
            persisted: Index(1),
            matched: Index(200),
            applied: Index(3),
            heartbeat_ack: Mono(4),
            round: 5,
            own_clock: Mono(6),
            promises: false,
            leaving: true,
        },
        Body::Mismatch { refused: at(9, 900), try_next: at(8, 5), heartbeat_ack: Mono(77) },
        Body::Stale { configuration: GroupConfiguration::default() },
        Body::Stale { configuration },
        Body::Stale { configuration: assigned_by_group },
        Body::Snapshot { transfer, chunk: chunk(None) },
        Body::Snapshot { transfer, chunk: chunk(Some(meta)) },
        Body::SnapshotProgress { transfer, next: u64::MAX },
        Body::Probe { extent },
        Body::ProbeReply { extent, eligible: true, healthy: false },
        Body::RequestVote { last: at(4, 300), given_up_at: None },
        Body::RequestVote { last: at(4, 300), given_up_at: Some(Mono(5_000_000_000)) },
        Body::Vote { last: at(4, 301) },
        Body::Fetch { last: at(4, 300), epoch_starts: vec![(Epoch(1), Index(1)), (Epoch(4), Index(200))] },
        Body::Fetched { previous: at(3, 7), entries },
        Body::History { committed: at(2, 300), epoch_starts: vec![(Epoch(1), Index(1)), (Epoch(2), Index(200))] },
        Body::TakeOver { last: at(1, 2), given_up_at: Mono(3) },
        Body::MoveProbe(Bytes::from_static(b"encoded by the runner")),
        Body::Leaderless(Bytes::from_static(b"encoded by the core")),
        Body::NodeHeartbeat(NodeHeartbeat {
            is_acknowledgement: true,
            clock: Mono(7),
            returned: Some((BootId(8), Mono(9))),
            groups: vec![(GroupId(300), IdleState { epoch: Epoch(2), version: ConfigVersion(3), index: Index(4) })],
        }),
    ]
}

fn member(node: u64, data: u64) -> Member {
    Member::new(node, data)
}

fn message(body: Body) -> Message {
    let header = Header {
        mode_change: 6,
        epoch: Epoch(3),
        version: ConfigVersion(8),
        boot: BootId(1),
        data: DataId(2),
        wall_ms: 99,
    };
    Message { header, body }
}

#[test]
fn every_body_round_trips() {
    for body in bodies() {
        let message = message(body);
        let wire = message_to_wire(GroupId(44), &message);
        assert_eq!(message_from_wire(wire), Ok((GroupId(44), message)));
    }
}

#[test]
fn truncated_messages_and_trailing_bytes_are_rejected() {
    for body in bodies() {
        let whole = message_to_wire(GroupId(1), &message(body.clone())).body;
        for len in 0..whole.len() {
            assert!(
                body_from_bytes(whole.slice(..len)).is_err(),
                "the decoder accepted the first {len} bytes of {body:?}"
            );
        }
        let longer = [&whole[..], &[0]].concat();
        assert!(body_from_bytes(longer.into()).is_err(), "{body:?}");
    }
}

#[test]
fn random_and_damaged_bytes_never_cause_a_panic() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    let bodies = bodies();
    for round in 0..20_000usize {
        let mut bytes = if round % 2 == 0 {
            (0..random() % 64).map(|_| random() as u8).collect()
        } else {
            let body = bodies[round % bodies.len()].clone();
            message_to_wire(GroupId(1), &message(body)).body.to_vec()
        };
        if let Some(first) = bytes.first_mut() {
            *first = VERSION;
        }
        for _ in 0..3 {
            let len = bytes.len().max(1) as u64;
            if let Some(byte) = bytes.get_mut((random() % len) as usize) {
                *byte = random() as u8;
            }
        }
        // The decoder must not panic. If it accepts the input, the result must be encodable again.
        if let Ok(body) = body_from_bytes(bytes.into()) {
            assert!(!message_to_wire(GroupId(1), &message(body)).body.is_empty());
        }
    }
}

#[test]
fn a_false_length_is_rejected_before_allocation() {
    let mut append = BytesMut::from(&[VERSION, APPEND][..]);
    for _ in 0..13 {
        put_varint(&mut append, 0);
    }
    put_varint(&mut append, u64::MAX);
    let error = body_from_bytes(append.freeze()).unwrap_err();
    assert!(error.to_string().contains("append.entries"), "{error}");
}

#[test]
fn the_error_for_another_version_names_it() {
    let error = body_from_bytes(Bytes::from_static(&[1, PROBE, 0, 0])).unwrap_err();
    assert!(error.to_string().contains("version 1"), "{error}");
}
