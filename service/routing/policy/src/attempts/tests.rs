//! Tests of the retry policy.

use super::*;
use crate::{Primary, StaticView};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_types::{Epoch, Index, LogPosition, MapVersion, Mode};
use std::sync::Arc;

const EARLY: Duration = Duration::ZERO;

fn view_in(mode: Mode) -> (StaticView, GroupId) {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    for node in 1..=3 {
        let info = NodeInfo { address: format!("127.0.0.1:{node}"), zone: Some(format!("z{node}")), machine: None };
        map.set_node(NodeId(node), info);
    }
    let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(mode, 3) };
    let id = map.add_keyspace("orders", options).unwrap();
    let group = map.groups_of(id).next().unwrap();
    (StaticView::new(Arc::new(map.with_version(MapVersion(1))), []), group)
}

fn led_by(node: u64) -> (StaticView, GroupId) {
    let (view, group) = view_in(Mode::Sync);
    let primary = Primary { node: NodeId(node), epoch: Epoch(1) };
    (StaticView::new(view.map, [(group, primary)]), group)
}

fn rejected(error: RequestError) -> AttemptError {
    AttemptError::Rejected(error)
}

const SAFE: RequestKind = RequestKind::Write { idempotent: true };
const UNSAFE: RequestKind = RequestKind::Write { idempotent: false };

#[test]
fn a_write_goes_to_the_primary_and_follows_the_hint() {
    let (view, group) = led_by(2);
    let mut write = Attempts::new(group, SAFE, 0);
    assert_eq!(write.next(&view), Next::Send(NodeId(2)));
    let hinted = rejected(RequestError::NotPrimary { hint: Some(NodeId(3)) });
    assert_eq!(write.after(&view, NodeId(2), hinted, EARLY), Next::Send(NodeId(3)));
}

#[test]
fn a_former_primary_without_the_map_does_not_block_its_group() {
    let (view, group) = led_by(2);
    let map_version = MapVersion::ZERO;
    for error in [RequestError::NotReady, RequestError::WrongGroup { map_version }] {
        let mut write = Attempts::new(group, SAFE, 0);
        let mut after =
            |node, error: &RequestError, spent| write.after(&view, NodeId(node), rejected(error.clone()), spent);
        let hint = |node| RequestError::NotPrimary { hint: Some(NodeId(node)) };
        assert!(matches!(after(2, &error, EARLY), Next::Pause(_)));
        assert_eq!(after(2, &error, ASK_OTHERS_AFTER), Next::Send(NodeId(1)));
        // If the node is still the primary, the caller learns its error.
        assert!(matches!(after(1, &hint(2), ASK_OTHERS_AFTER), Next::Pause(_)));
        assert_eq!(write.out_of_time(), error);
    }
}

#[test]
fn attempts_get_more_time_after_two_of_them_got_no_response() {
    let (view, group) = led_by(2);
    let mut write = Attempts::new(group, SAFE, 0);
    let seconds = [(); 5].map(|()| {
        let limit = write.timeout(Duration::from_secs(1));
        write.after(&view, NodeId(2), AttemptError::Lost("late".into()), EARLY);
        write.after(&view, NodeId(1), rejected(RequestError::NotPrimary { hint: Some(NodeId(2)) }), EARLY);
        limit.as_secs()
    });
    assert_eq!(seconds, [1, 1, 2, 4, 4]);
}

#[test]
fn only_writes_have_an_unknown_outcome() {
    let unknown = || RequestError::Unknown { reason: "lost".into() };
    assert_eq!(SAFE.final_error(unknown()), unknown());
    let read = RequestKind::Read(Level::Eventual).final_error(unknown());
    assert_eq!((read.code(), read.action()), ("UNREACHABLE", ErrorAction::Retry));
}

#[test]
fn a_circle_of_hints_ends_in_a_pause() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, SAFE, 0);
    let mut next = write.next(&view);
    for _ in 0..3 {
        let Next::Send(node) = next else { break };
        let hint = Some(NodeId(node.0 % 3 + 1));
        next = write.after(&view, node, rejected(RequestError::NotPrimary { hint }), EARLY);
    }
    assert!(matches!(next, Next::Pause(_)), "{next:?}");
}

#[test]
fn a_write_without_an_idempotency_key_is_not_repeated_if_it_may_have_been_applied() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, UNSAFE, 0);
    write.next(&view);
    let next = write.after(&view, NodeId(1), AttemptError::Lost("reset".into()), EARLY);
    assert!(matches!(next, Next::Fail(RequestError::Unknown { .. })), "{next:?}");
}

#[test]
fn a_write_without_an_idempotency_key_is_repeated_if_it_was_not_sent() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, UNSAFE, 0);
    write.next(&view);
    let next = write.after(&view, NodeId(1), AttemptError::NotSent("refused".into()), EARLY);
    assert!(matches!(next, Next::Send(_)), "{next:?}");
}

#[test]
fn an_error_after_a_lost_attempt_leaves_the_outcome_unknown() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, SAFE, 0);
    write.next(&view);
    write.after(&view, NodeId(1), AttemptError::Lost("reset".into()), EARLY);
    let next = write.after(&view, NodeId(2), rejected(RequestError::Overloaded), EARLY);
    assert!(matches!(next, Next::Fail(RequestError::Unknown { .. })), "{next:?}");
    assert_eq!(write.out_of_time().action(), ErrorAction::CheckOutcome);
}

#[test]
fn an_unreachable_node_is_reported_as_not_applied_unless_an_earlier_attempt_may_have_been() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, SAFE, 0);
    let not_sent = || AttemptError::NotSent("n1 cannot be reached: connection refused".into());
    write.next(&view);
    write.after(&view, NodeId(1), not_sent(), EARLY);
    let reported = "n1 cannot be reached: connection refused; the request was not applied; see `fulcrum status`";
    assert_eq!(write.out_of_time().to_string(), reported);
    write.after(&view, NodeId(2), AttemptError::Lost("reset".into()), EARLY);
    write.after(&view, NodeId(1), not_sent(), EARLY);
    let reported = write.out_of_time().to_string();
    assert!(reported.contains("may have been applied") && !reported.contains("not applied"), "{reported}");
}

#[test]
fn an_error_states_only_once_that_the_outcome_is_unknown() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, SAFE, 0);
    write.next(&view);
    write.after(&view, NodeId(1), AttemptError::Lost("reset".into()), EARLY);
    let unknown = RequestError::Unknown { reason: "the lease expired".into() };
    write.after(&view, NodeId(2), rejected(unknown.clone()), EARLY);
    for (reported, reason) in [
        (write.out_of_time(), "the deadline passed; last error: the lease expired"),
        (write.finally(unknown), "an earlier attempt got no response; last error: the lease expired"),
    ] {
        assert_eq!(reported, RequestError::Unknown { reason: reason.into() });
        assert_eq!(reported.to_string().matches("may have been applied").count(), 1, "{reported}");
    }
}

#[test]
fn a_read_tries_a_replica_and_then_the_primary() {
    let (view, group) = led_by(2);
    let replicas = view.map.replicas(group);
    let not_primary = replicas.iter().position(|node| *node != NodeId(2)).unwrap();
    let mut read = Attempts::new(group, RequestKind::Read(Level::Session), not_primary as u64);
    let Next::Send(first) = read.next(&view) else { panic!() };
    assert_ne!(first, NodeId(2));
    let behind = RequestError::CannotServe { level: Level::Session, bound: None, hint: None };
    assert_eq!(read.after(&view, first, rejected(behind), EARLY), Next::Send(NodeId(2)));
}

#[test]
fn reads_spread_over_all_replicas() {
    let (view, group) = led_by(2);
    let mut seen: Vec<_> = (0..3)
        .map(|rotation| Attempts::new(group, RequestKind::Read(Level::Eventual), rotation).next(&view))
        .map(|next| if let Next::Send(node) = next { node.0 } else { 0 })
        .collect();
    seen.sort_unstable();
    assert_eq!(seen, [1, 2, 3]);
}

#[test]
fn a_write_is_retried_for_3_s_while_too_few_replicas_are_in_sync() {
    let (view, group) = led_by(1);
    let few = || rejected(RequestError::NotEnoughReplicas { have: 1, need: 2 });
    let mut write = Attempts::new(group, SAFE, 0);
    write.next(&view);
    let first = 2 * IN_SYNC_TIMEOUT;
    assert!(matches!(write.after(&view, NodeId(1), few(), first), Next::Pause(_)));
    write.next(&view);
    let next = write.after(&view, NodeId(1), few(), first + IN_SYNC_TIMEOUT);
    assert_eq!(next, Next::Fail(RequestError::NotEnoughReplicas { have: 1, need: 2 }));
}

#[test]
fn a_lost_majority_is_final_only_if_no_other_replica_responds() {
    let (view, group) = led_by(1);
    let no_majority = || RequestError::NoMajority { group, have: 1, need: 2 };
    let unreachable = || AttemptError::NotSent("connection refused".into());
    let run = |second: AttemptError, third: AttemptError| {
        let mut write = Attempts::new(group, SAFE, 0);
        let mut next = write.next(&view);
        for failure in [rejected(no_majority()), second, third] {
            let Next::Send(node) = next else { panic!("{next:?}") };
            next = write.after(&view, node, failure, EARLY);
        }
        next
    };
    assert_eq!(run(unreachable(), unreachable()), Next::Fail(no_majority()));
    assert_eq!(run(unreachable(), rejected(no_majority())), Next::Fail(no_majority()));
    let elects = rejected(RequestError::NotPrimary { hint: None });
    assert!(matches!(run(unreachable(), elects), Next::Pause(_)));
    let lost = run(AttemptError::Lost("no answer".into()), unreachable());
    assert!(matches!(lost, Next::Fail(RequestError::Unknown { .. })), "{lost:?}");
}

#[test]
fn a_write_that_found_a_lock_is_sent_to_the_same_node_again_without_a_pause() {
    let (view, group) = led_by(2);
    let mut write = Attempts::new(group, SAFE, 0);
    write.next(&view);
    let locked = RequestError::Locked { by: fulcrum_types::TransactionId::default() };
    for _ in 0..3 {
        let next = write.after(&view, NodeId(2), rejected(locked.clone()), EARLY);
        assert_eq!(next, Next::Send(NodeId(2)));
    }
    assert_eq!(write.out_of_time(), locked);

    let mut of_pin = Attempts::new(group, RequestKind::Read(Level::Snapshot), 0);
    let Next::Send(node) = of_pin.next(&view) else { panic!("a read begins at a replica") };
    assert_eq!(of_pin.after(&view, node, rejected(locked.clone()), EARLY), Next::Fail(locked));
}

#[test]
fn a_coalesced_request_fails_if_one_operation_fails_and_is_retried_after_other_errors() {
    let (view, group) = led_by(2);
    let mut coalesced = Attempts::new(group, RequestKind::ReadAtPrimary(Level::Linearizable), 0).coalesced();
    assert_eq!(coalesced.next(&view), Next::Send(NodeId(2)));
    let lost = coalesced.after(&view, NodeId(2), AttemptError::Lost("reset".into()), EARLY);
    assert!(matches!(lost, Next::Send(_)), "{lost:?}");
    for error in [
        RequestError::Locked { by: fulcrum_types::TransactionId::default() },
        RequestError::WrongGroup { map_version: MapVersion(9) },
        RequestError::SlotMoving,
        RequestError::Invalid { reason: "the request is too large".into() },
    ] {
        let next = coalesced.after(&view, NodeId(2), rejected(error.clone()), EARLY);
        assert_eq!(next, Next::Fail(error));
    }
}

#[test]
fn a_rejected_put_does_not_fail_the_delete_that_is_coalesced_with_it() {
    assert!(requires_split(&RequestError::QuotaExceeded { keyspace: "orders".into(), used_bytes: 11, max_bytes: 10 }));
    assert!(requires_split(&RequestError::DiskFull { node: NodeId(1) }));
}

#[test]
fn a_write_outlasts_a_seal_and_pauses_briefly_at_first() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, SAFE, 0);
    let (mut spent, mut longest) = (Duration::ZERO, Duration::ZERO);
    while spent < Duration::from_secs(4) {
        assert_eq!(write.next(&view), Next::Send(NodeId(1)));
        let Next::Pause(pause) = write.after(&view, NodeId(1), rejected(RequestError::SlotMoving), spent) else {
            panic!("the write must wait")
        };
        assert!(pause <= FAILOVER_PAUSE_MAX || spent >= Duration::from_millis(400), "{pause:?} at {spent:?}");
        (spent, longest) = (spent + pause, longest.max(pause));
    }
    assert_eq!(longest, PAUSE_MAX);
    assert_eq!(write.out_of_time(), RequestError::SlotMoving);
}

#[test]
fn a_prepare_waits_100_ms_for_a_sealed_slot() {
    let (view, group) = led_by(1);
    let mut prepare = Attempts { is_prepare: true, ..Attempts::new(group, SAFE, 0) };
    let mut after = |spent| prepare.after(&view, NodeId(1), rejected(RequestError::SlotMoving), spent);
    assert!(matches!(after(Duration::from_secs(1)), Next::Pause(_)));
    let late = after(Duration::from_secs(1) + PREPARE_WAITS_FOR_SEAL);
    assert_eq!(late, Next::Fail(RequestError::SlotMoving));
}

#[test]
fn an_invalid_request_fails_without_a_retry() {
    let (view, group) = led_by(1);
    let mut write = Attempts::new(group, SAFE, 0);
    write.next(&view);
    let invalid = RequestError::Invalid { reason: "key is empty".into() };
    assert_eq!(write.after(&view, NodeId(1), rejected(invalid.clone()), EARLY), Next::Fail(invalid));
}

#[test]
fn a_read_of_compacted_log_entries_tries_the_other_replicas() {
    let (view, group) = led_by(1);
    let mut attempts = Attempts::new(group, RequestKind::ReadAtPrimary(Level::Linearizable), 0);
    let compacted =
        |kept_after| RequestError::Compacted { group, after: LogPosition::default(), kept_after: Index(kept_after) };
    let rejected = |kept_after| AttemptError::Rejected(compacted(kept_after));
    assert_eq!(attempts.next(&view), Next::Send(NodeId(1)));
    let Next::Send(second) = attempts.after(&view, NodeId(1), rejected(9), EARLY) else {
        panic!("the request must try another replica")
    };
    let unreachable = AttemptError::NotSent("connection refused".into());
    let Next::Send(third) = attempts.after(&view, second, unreachable, EARLY) else {
        panic!("the request must try another replica")
    };
    assert!(third != second && third != NodeId(1));
    assert_eq!(attempts.after(&view, third, rejected(7), EARLY), Next::Fail(compacted(7)));
}

#[test]
fn a_read_that_awaits_all_replicas_fails_only_when_each_has_compacted_its_log() {
    let (view, group) = led_by(1);
    let compacted = RequestError::Compacted { group, after: LogPosition::default(), kept_after: Index(9) };
    let kind = RequestKind::ReadAtPrimary(Level::Linearizable);
    let mut attempts = Attempts::new(group, kind, 0).with_replica_wait(ReplicaWait::UNTIL_DEADLINE);
    let mut round = |third: AttemptError| {
        let mut next = attempts.next(&view);
        while let Next::Send(node) = next {
            let failure = if node == NodeId(3) { third.clone() } else { AttemptError::Rejected(compacted.clone()) };
            next = attempts.after(&view, node, failure, Duration::from_secs(1));
        }
        next
    };

    assert!(matches!(round(AttemptError::NotSent("connection refused".into())), Next::Pause(_)));
    assert!(matches!(round(AttemptError::Rejected(RequestError::NotReady)), Next::Pause(_)));
    assert_eq!(round(AttemptError::Rejected(compacted.clone())), Next::Fail(compacted));
}

#[test]
fn a_read_of_compacted_log_entries_waits_briefly_for_stale_replicas() {
    let (view, group) = led_by(1);
    let level = Level::Bounded(Duration::from_secs(2));
    let compacted = RequestError::Compacted { group, after: LogPosition::default(), kept_after: Index(9) };
    let stale = RequestError::CannotServe { level, bound: None, hint: Some(NodeId(1)) };
    let mut attempts = Attempts::new(group, RequestKind::Read(level), 0);

    let mut waited = Duration::ZERO;
    let mut next = attempts.next(&view);
    while waited < Duration::from_secs(2) {
        next = match next {
            Next::Send(NodeId(1)) => {
                attempts.after(&view, NodeId(1), AttemptError::Rejected(compacted.clone()), waited)
            }
            Next::Send(node) => attempts.after(&view, node, AttemptError::Rejected(stale.clone()), waited),
            Next::Pause(pause) => {
                waited += pause;
                attempts.next(&view)
            }
            Next::Fail(_) => break,
        };
    }
    assert_eq!(next, Next::Fail(compacted));
    assert!(waited >= Duration::from_secs(1), "{waited:?}");
}

/// Returns a view with one leaderless group, and its replicas in the order of preference.
fn leaderless() -> (StaticView, GroupId, [NodeId; 3]) {
    let (view, group) = view_in(Mode::Leaderless);
    let replicas = view.map.replicas(group).try_into().unwrap();
    (view, group, replicas)
}

#[test]
fn equally_near_senders_prefer_the_same_leaderless_replica_and_skip_suspected_ones() {
    let (view, group, [first, second, third]) = leaderless();
    let kinds = [SAFE, RequestKind::Read(Level::Eventual), RequestKind::ReadAtPrimary(Level::Session)];
    for (rotation, kind) in (0..).zip(kinds) {
        let chosen = |suspects: &[NodeId]| {
            let mut attempts = Attempts::new(group, kind, rotation);
            attempts.avoid(suspects.to_vec());
            attempts.next(&view)
        };
        assert_eq!(chosen(&[]), Next::Send(first));
        assert_eq!(chosen(&[first]), Next::Send(second));
        assert_eq!(chosen(&[first, second]), Next::Send(third));
        assert_eq!(chosen(&[first, second, third]), Next::Send(first));
    }
}

#[test]
fn a_leaderless_write_changes_its_replica_without_a_pause_unless_that_could_apply_it_twice() {
    let (view, group, [first, second, _]) = leaderless();
    let after = |kind, failure| Attempts::new(group, kind, 0).after(&view, first, failure, EARLY);
    let map_version = MapVersion(1);
    for failure in [
        AttemptError::NotSent("refused".into()),
        rejected(RequestError::NotReady),
        rejected(RequestError::WrongGroup { map_version }),
        rejected(NO_QUORUM),
    ] {
        assert_eq!(after(UNSAFE, failure), Next::Send(second));
    }
    let reason = || "no response".to_owned();
    let unknown = RequestError::Unknown { reason: reason() };
    for failure in [AttemptError::Lost(reason()), rejected(unknown.clone())] {
        assert_eq!(after(SAFE, failure.clone()), Next::Send(second));
        assert_eq!(after(UNSAFE, failure), Next::Fail(unknown.clone()));
    }
    let overloaded = RequestError::Overloaded;
    assert_eq!(after(SAFE, rejected(overloaded.clone())), Next::Fail(overloaded));
}

const NO_QUORUM: RequestError = RequestError::NoQuorum { reachable: 1, required: 2 };

#[test]
fn a_lasting_lack_of_a_quorum_fails_the_request_without_an_attempt_at_suspected_replicas() {
    let (view, group, [first, second, third]) = leaderless();
    let mut write = Attempts::new(group, SAFE, 0);
    write.avoid(vec![first]);
    let mut round = |spent| {
        assert_eq!(write.next(&view), Next::Send(second));
        assert_eq!(write.after(&view, second, rejected(NO_QUORUM), spent), Next::Send(third));
        write.after(&view, third, rejected(NO_QUORUM), spent)
    };
    assert!(matches!(round(EARLY), Next::Pause(_)));
    assert_eq!(round(QUORUM_TIMEOUT), Next::Fail(NO_QUORUM));
}

#[test]
fn the_stored_outcome_of_an_increment_ends_the_doubt_about_earlier_attempts() {
    let (view, group) = led_by(1);
    let error = RequestError::NotIncremented { overflow: true };
    let mut write = Attempts::new(group, SAFE, 0).of_doubt(true);
    assert_eq!(write.after(&view, NodeId(1), rejected(error.clone()), EARLY), Next::Fail(error));
}

#[test]
fn pauses_stay_short_during_a_failover_and_start_again_with_a_new_primary() {
    let (view, group) = view_in(Mode::Sync);
    let mut write = Attempts::new(group, SAFE, 0);
    let mut pause = |view: &StaticView| {
        let mut next = write.next(view);
        loop {
            match next {
                Next::Send(node) => next = write.after(view, node, AttemptError::NotSent("refused".into()), EARLY),
                Next::Pause(pause) => return pause,
                Next::Fail(error) => panic!("{error}"),
            }
        }
    };
    let early: Vec<Duration> = (0..FAILOVER_PAUSES).map(|_| pause(&view)).collect();
    assert_eq!(early.iter().max(), Some(&FAILOVER_PAUSE_MAX));
    assert!(early.iter().sum::<Duration>() > Duration::from_millis(400));
    assert_eq!(pause(&view), PAUSE_MAX);
    let view = StaticView::new(view.map, [(group, Primary { node: NodeId(2), epoch: Epoch(2) })]);
    assert_eq!(pause(&view), PAUSE_MIN);
}

#[test]
fn a_wait_for_a_node_is_reported_in_any_order_and_is_final_while_that_node_is_down() {
    for first in 1..=3 {
        let (view, group) = led_by(first);
        let awaits = RequestError::AwaitsNodes { group, nodes: vec![NodeId(3)] };
        let redirect = || rejected(RequestError::NotPrimary { hint: Some(NodeId(3)) });
        let run = |awaited: AttemptError| {
            let failures = [redirect(), rejected(awaits.clone()), awaited];
            let mut write = Attempts::new(group, SAFE, 0);
            let mut next = write.next(&view);
            while let Next::Send(node) = next {
                next = write.after(&view, node, failures[node.0 as usize - 1].clone(), EARLY);
            }
            assert_eq!(write.out_of_time(), awaits);
            next
        };
        assert_eq!(run(AttemptError::NotSent("connection refused".into())), Next::Fail(awaits.clone()));
        assert!(matches!(run(redirect()), Next::Pause(_)));
    }
}

#[test]
fn a_local_read_asks_its_backup_again_only_with_more_memory() {
    let (view, group) = led_by(1);
    let backup = NodeId(3);
    let too_large = rejected(RequestError::throttled(1 << 20));
    let no_lease = rejected(RequestError::NotPrimary { hint: Some(NodeId(1)) });
    for failure in [no_lease, too_large.clone(), rejected(RequestError::NotReady), AttemptError::Lost("silent".into())]
    {
        let mut read = Attempts::new(group, RequestKind::LocalRead(backup), 0);
        assert_eq!(read.next(&view), Next::Send(backup));
        assert_eq!(read.after(&view, backup, too_large.clone(), EARLY), Next::Send(backup));
        assert!(matches!(read.after(&view, backup, failure, EARLY), Next::Fail(_)));
    }
}

#[test]
fn a_node_scan_ends_at_a_silent_node_and_its_groups_ask_other_replicas() {
    let (view, group) = led_by(2);
    let read = Attempts::new(group, RequestKind::ReadAtPrimary(Level::Linearizable), 0);
    let mut scan = read.clone().only_at(NodeId(2));
    let next = scan.after(&view, NodeId(2), AttemptError::Lost("silence".into()), EARLY);
    assert!(matches!(next, Next::Fail(RequestError::Unreachable { .. })));
    assert!(matches!(read.after_silence_of(NodeId(2)).next(&view), Next::Send(NodeId(1 | 3))));
}
