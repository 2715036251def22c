//! When a write is answered, and with which outcome.

use super::fake::*;
use crate::event::{Event, Output, RequestId};
use fulcrum_placement::AddKeyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Effect, Header, Input, LogChange, Message, Proposal, ProposalError};
use fulcrum_types::*;

/// A script for the fake core. It appends all proposed commands to the log in epoch 1, starting at index 1. The disk
/// write has `WriteId(1)`.
fn order(_: Now, input: Input) -> Vec<Effect> {
    let Input::Propose { commands } = input else {
        return Vec::new();
    };
    let entries = (1..).zip(&commands).map(|(index, proposal)| Entry {
        position: position(1, index),
        time: ReplicatedTime(1),
        payload: Payload::Command(proposal.command.clone()),
    });
    let mut effects = vec![Effect::Write { id: WriteId(1), change: LogChange::Append(entries.collect()) }];
    effects.extend(
        (1..).zip(commands).map(|(i, proposal)| Effect::Proposed { id: proposal.id, position: position(1, i) }),
    );
    effects
}

fn acknowledge(through: u64) -> Vec<Effect> {
    let through = Index(through);
    vec![
        Effect::Commit { through },
        Effect::Acknowledge { through, by: vec![NodeId(1), NodeId(2)], has_waited: true, recheck_before: None },
    ]
}

/// Makes the fake core acknowledge an `async` write under a lease that expires at 500 ms. Then ends the event loop
/// iteration at `end_ms` and returns the replies.
fn async_write_in_an_iteration_that_ends(bench: &mut Bench, end_ms: u64) -> Vec<(u64, Result<Answered, RequestError>)> {
    bench.script(order);
    bench.ask(0, 7, write(vec![put("a", "1")]));
    bench.iterate(0);
    let through = Index(1);
    bench.begin_effects(
        100,
        vec![
            Effect::Commit { through },
            Effect::Acknowledge { through, by: vec![ME], has_waited: false, recheck_before: Some(at(500).mono) },
        ],
    );
    bench.iterate(end_ms);
    bench.replies()
}

#[test]
fn an_async_write_is_answered_only_while_the_lease_holds() {
    let fresh = || Bench::new(options(Mode::Async, Fsync::Always));
    let answered = async_write_in_an_iteration_that_ends(&mut fresh(), 499);
    assert!(matches!(answered.as_slice(), [(7, Ok(_))]), "{answered:?}");

    let late = async_write_in_an_iteration_that_ends(&mut fresh(), 500);
    let [(7, Err(error))] = late.as_slice() else { panic!("{late:?}") };
    assert_eq!(
        error.action(),
        ErrorAction::CheckOutcome,
        "the write is in the log, so its outcome is unknown: {error}"
    );

    let mut renewed = fresh();
    renewed.stage.status.lock().unwrap().lease_left = Some(std::time::Duration::from_millis(50));
    let answered = async_write_in_an_iteration_that_ends(&mut renewed, 600);
    assert!(matches!(answered.as_slice(), [(7, Ok(_))]), "a renewed lease must allow the response: {answered:?}");
}

fn two_writes(fsync: Fsync) -> Bench {
    let mut bench = Bench::new(options(Mode::Sync, fsync));
    bench.script(order);
    bench.ask(0, 7, write(vec![put("a", "1")]));
    bench.ask(0, 8, write(vec![put("b", "2"), put("c", "3")]));
    bench.iterate(0);
    bench
}

#[test]
fn writes_of_an_iteration_go_to_the_core_together_and_share_a_batch() {
    let bench = two_writes(Fsync::Always);
    let proposed: Vec<usize> = bench
        .inputs()
        .iter()
        .filter_map(|input| match input {
            Input::Propose { commands } => Some(commands.len()),
            _ => None,
        })
        .collect();
    assert_eq!(proposed, [2]);
    assert!(bench.disk.complete().is_some());
    assert!(bench.disk.complete().is_none(), "both writes must share one batch");
}

#[test]
fn writes_to_64_groups_of_all_modes_share_one_sync() {
    let mut bench = Bench::bare(Default::default());
    let mut map = map(options(Mode::Sync, Fsync::Always));
    for mode in [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos] {
        let mut options = options(mode, Fsync::Always);
        options.groups = 16;
        map.add_keyspace(mode.name(), options).unwrap();
    }
    bench.handle(0, Event::Map(map.clone().into()));
    bench.iterate(0);
    bench.sync(0);
    bench.script(order);
    let mut written = std::collections::BTreeSet::new();
    for (keyspace, number) in map.keyspaces().values().skip(1).flat_map(|k| (0..200).map(move |n| (k, n))) {
        let op = WriteOp::new(format!("key {number}"), Mutation::put("1"));
        let group = keyspace.group_of(&op.key);
        if !written.insert(group) {
            continue;
        }
        let request =
            GroupRequest { keyspace: keyspace.id, group, map_version: map.version(), ..group_request(write(vec![op])) };
        let id = RequestId(group.0);
        bench.handle(1, Event::Request { id, request });
    }
    bench.iterate(1);
    let proposed = bench.inputs().into_iter().filter(|input| matches!(input, Input::Propose { .. }));
    assert_eq!(proposed.count(), 64);
    assert!(bench.disk.pending().is_some_and(|(_, is_synced)| is_synced));
    assert!(bench.disk.complete().is_some());
    assert!(bench.disk.complete().is_none(), "all groups must share one batch");
}

#[test]
fn a_write_is_answered_once_it_is_acknowledged_and_applied() {
    let mut bench = two_writes(Fsync::Always);
    bench.sync(1);
    assert!(bench.replies().is_empty(), "a write that is only durable here must not be answered");
    bench.effects(2, vec![Effect::Commit { through: Index(2) }]);
    assert!(bench.replies().is_empty(), "a write that is applied but not acknowledged must not be answered");
    bench.effects(3, acknowledge(1));
    let replies = bench.replies();
    assert_eq!(replies.len(), 1);
    let (id, Ok(answered)) = &replies[0] else { panic!("{replies:?}") };
    assert_eq!(*id, 7);
    assert_eq!(
        answered.answer,
        Answer::Written(vec![Ok(vec![WriteOutcome::Applied { version: Version(1), existed: false }])])
    );
    let receipt = &answered.receipt;
    assert_eq!((receipt.epoch, receipt.index, receipt.durable), (Epoch(1), Index(1), true));
    assert_eq!((receipt.asked, receipt.achieved), (Level::Linearizable, Level::Linearizable));
    assert_eq!(receipt.acknowledged_by, [NodeId(1), NodeId(2)]);
    assert_eq!(receipt.elapsed.as_millis(), 3);
    bench.effects(4, acknowledge(2));
    assert_eq!(bench.replies().len(), 1);
}

#[test]
fn without_fsync_a_receipt_never_claims_durability() {
    let mut bench = two_writes(Fsync::Never);
    assert_eq!(bench.disk.pending().map(|(_, sync)| sync), Some(false));
    bench.sync(1);
    bench.effects(2, acknowledge(2));
    let durable: Vec<bool> = bench.replies().into_iter().map(|(_, r)| r.unwrap().receipt.durable).collect();
    assert_eq!(durable, [false, false]);
}

#[test]
fn an_abandoned_write_has_an_unknown_outcome() {
    let mut bench = two_writes(Fsync::Always);
    bench.effects(1, acknowledge(1));
    bench.effects(2, vec![Effect::Abandon { through: Index(2), reason: "a newer epoch began" }]);
    let replies = bench.replies();
    assert!(replies[0].1.is_ok());
    assert!(matches!(&replies[1], (8, Err(RequestError::Unknown { reason })) if reason == "a newer epoch began"));
}

#[test]
fn a_write_replaced_by_another_primary_has_an_unknown_outcome() {
    let mut bench = two_writes(Fsync::Always);
    let truncate = LogChange::Truncate { from: Index(2) };
    bench.effects(1, vec![Effect::Write { id: WriteId(2), change: truncate }, append(3, 2, 2, &[put("x", "9")])]);
    let replies = bench.replies();
    assert!(matches!(&replies[..], [(8, Err(RequestError::Unknown { .. }))]), "{replies:?}");
    bench.effects(2, acknowledge(2));
    assert_eq!(bench.replies().len(), 1);
}

#[test]
fn a_rejected_proposal_names_the_primary() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    *bench.stage.status.lock().unwrap() = status(Role::Backup);
    bench.handle(0, Event::Tick { disk_healthy: true });
    bench.script(|_, input| match input {
        Input::Propose { commands } => {
            let refuse =
                |proposal: Proposal| Effect::ProposalRejected { id: proposal.id, reason: ProposalError::NotPrimary };
            commands.into_iter().map(refuse).collect()
        }
        _ => Vec::new(),
    });
    bench.ask(0, 1, write(vec![put("a", "1")]));
    bench.iterate(0);
    assert_eq!(bench.replies(), [(1, Err(RequestError::NotPrimary { hint: Some(NodeId(2)) }))]);
}

#[test]
fn a_deadline_leaves_an_ordered_write_unknown() {
    let mut bench = two_writes(Fsync::Always);
    bench.script(|_, _| Vec::new());
    bench.tick(1000);
    let replies = bench.replies();
    assert!(replies.iter().all(|(_, r)| matches!(r, Err(RequestError::Unknown { .. }))), "{replies:?}");
    assert_eq!(replies.len(), 2);
    bench.effects(1001, acknowledge(2));
    assert!(bench.replies().is_empty(), "a request must not be answered twice");
}

#[test]
fn a_cancelled_write_that_was_not_ordered_is_not_proposed() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    bench.script(order);
    bench.ask(0, 7, write(vec![put("a", "1")]));
    bench.handle(0, Event::Cancel { id: RequestId(7) });
    bench.iterate(0);
    assert!(bench.replies().is_empty());
    assert!(!bench.inputs().iter().any(|input| matches!(input, Input::Propose { .. })));
}

#[test]
fn a_write_of_a_session_with_lost_history_is_rejected() {
    let mut bench = two_writes(Fsync::Always);
    let seen = |position| {
        Operation::Write(vec![WriteRequest { seen: Some(position), ..WriteRequest::new(None, vec![put("a", "2")]) }])
    };
    bench.script(|_, _| Vec::new());
    bench.ask(1, 20, seen(position(1, 9)));
    bench.ask(1, 21, seen(position(1, 2)));
    bench.ask(1, 22, seen(position(5, 9)));
    bench.iterate(1);
    let lost = RequestError::HistoryLost { group: GROUP, seen: position(1, 9) };
    assert_eq!(bench.replies(), [(20, Err(lost)), (22, Err(RequestError::NotPrimary { hint: None }))]);
}

#[test]
fn an_invalid_coalesced_write_fails_the_whole_request() {
    let mut bench = two_writes(Fsync::Always);
    let request = |key, seen| WriteRequest { seen, ..WriteRequest::new(None, vec![put(key, "2")]) };
    bench.script(|_, _| Vec::new());
    let lost = position(1, 9);
    bench.ask(1, 20, Operation::Write(vec![request("a", None), request("b", Some(lost))]));
    bench.ask(1, 21, Operation::Write(vec![request("a", None), request("b", None), request("a", None)]));
    bench.ask(1, 22, Operation::Write(vec![request("a", None), request("", None)]));
    bench.ask(1, 23, Operation::Write(Vec::new()));
    bench.ask(1, 24, Operation::Write(vec![request("a", Some(position(1, 2))), request("b", None)]));
    bench.iterate(1);
    let replies = bench.replies();
    let seen = lost;
    assert_eq!(replies[0], (20, Err(RequestError::HistoryLost { group: GROUP, seen })));
    for (reply, says) in replies[1..].iter().zip(["a key twice", "empty", "empty"]) {
        assert!(matches!(reply, (_, Err(RequestError::Invalid { reason })) if reason.contains(says)), "{reply:?}");
    }
    let numbers: Vec<u64> = replies.iter().map(|(number, _)| *number).collect();
    assert_eq!(numbers, [20, 21, 22, 23], "the valid request must wait until it is ordered");
}

#[test]
fn a_session_of_another_history_delays_no_other_request() {
    let mut bench = two_writes(Fsync::Always);
    bench.script(|_, _| Vec::new());
    let seen = position(9, 1);
    let request = |key, seen| WriteRequest { seen, ..WriteRequest::new(None, vec![put(key, "2")]) };
    let coalesced = Operation::Write(vec![request("a", None), request("b", Some(seen))]);
    bench.ask(1, 20, coalesced);
    bench.ask(
        1,
        21,
        Operation::Write(vec![WriteRequest { seen: Some(seen), ..WriteRequest::new(None, vec![put("b", "2")]) }]),
    );
    bench.iterate(1);
    let [coalesced, alone] = &bench.replies()[..] else { panic!("both requests must fail at once") };
    let Err(error) = &coalesced.1 else { panic!("{coalesced:?}") };
    assert!(
        matches!(error, RequestError::HistoryLost { .. }),
        "the error must make the router split the request: {error:?}"
    );
    assert!(matches!(alone, (21, Err(RequestError::NotPrimary { .. }))), "{alone:?}");
}

#[test]
fn a_message_waits_only_for_the_write_that_it_depends_on() {
    let message = |version| Message {
        header: Header { version: ConfigVersion(version), ..Header::default() },
        body: Body::Stale { configuration: GroupConfiguration::default() },
    };
    let send = |version, after: Option<u64>| Effect::Send {
        to: NodeId(2),
        message: message(version),
        after: after.map(WriteId),
    };
    let sent = |bench: &mut Bench| -> Vec<u64> {
        let versions = bench.out.drain(..).filter_map(|output| match output {
            Output::Send { message, .. } => Some(message.header.version.0),
            _ => None,
        });
        versions.collect()
    };
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    bench.effects(
        0,
        vec![append(1, 1, 1, &[put("a", "1")]), send(1, Some(1)), send(2, None), append(2, 1, 2, &[put("b", "1")])],
    );
    assert_eq!(sent(&mut bench), [2]);
    bench.inputs();
    bench.effects(1, vec![send(3, Some(2)), send(4, Some(1))]);
    assert!(sent(&mut bench).is_empty());
    bench.sync(2);
    assert_eq!(sent(&mut bench), [1, 4, 3]);
    let through = bench.inputs().into_iter().find_map(|input| match input {
        Input::Persisted { through } => Some(through),
        _ => None,
    });
    assert_eq!(through, Some(WriteId(2)));
}
