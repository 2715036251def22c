//! Requests that are rejected before the core is involved.

use super::fake::*;
use crate::event::{Event, RequestId};
use bytes::Bytes;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_replication::Input;
use fulcrum_types::*;
use std::time::Duration;

fn error_of(bench: &mut Bench, change: impl FnOnce(&mut GroupRequest)) -> RequestError {
    let mut request = group_request(write(vec![put("a", "1")]));
    change(&mut request);
    bench.handle(0, Event::Request { id: RequestId(1), request });
    bench.iterate(0);
    let replies = bench.replies();
    let reached_core = bench.inputs().iter().any(|input| matches!(input, Input::Propose { .. } | Input::Read { .. }));
    assert!(!reached_core, "the request reached the core");
    replies.into_iter().next().expect("the request must be answered").1.expect_err("the request must fail")
}

#[test]
fn a_request_for_an_unknown_map_version_group_or_keyspace_is_rejected() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let wrong_group = RequestError::WrongGroup { map_version: MapVersion(1) };
    assert_eq!(error_of(&mut bench, |r| r.map_version = MapVersion(2)), wrong_group);
    assert_eq!(error_of(&mut bench, |r| r.group = GroupId(9)), wrong_group);
    let unknown = RequestError::UnknownKeyspace { keyspace: KeyspaceId(9).to_string() };
    assert_eq!(error_of(&mut bench, |r| r.keyspace = KeyspaceId(9)), unknown);
}

#[test]
fn a_node_without_a_map_is_not_ready() {
    let mut bench = Bench::bare(fulcrum_storage::MemoryDisk::new());
    assert_eq!(error_of(&mut bench, |_| {}), RequestError::NotReady);
}

#[test]
fn a_key_of_another_group_is_rejected() {
    let mut bench = Bench::new(KeyspaceOptions { groups: 4, ..KeyspaceOptions::of(Mode::Sync, 3) });
    let map = map(KeyspaceOptions { groups: 4, ..KeyspaceOptions::of(Mode::Sync, 3) });
    let names: [&'static str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let foreign = |key: &&str| map.group_of(KEYSPACE, key.as_bytes()) != Some(GROUP);
    let key = names.into_iter().find(foreign).expect("a key of another group");
    let wrong = RequestError::WrongGroup { map_version: MapVersion(1) };
    assert_eq!(error_of(&mut bench, |r| r.operation = write(vec![put(key, "1")])), wrong);
    assert_eq!(error_of(&mut bench, |r| r.operation = get(key, Level::Eventual)), wrong);
}

#[test]
fn errors_for_invalid_requests_name_the_limit() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let mut says = |operation, words: &str| {
        let error = error_of(&mut bench, |r| r.operation = operation);
        assert!(matches!(&error, RequestError::Invalid { reason } if reason.contains(words)), "{error:?}");
    };
    says(write(vec![]), "empty");
    says(write(vec![put("", "1")]), "key is empty");
    let mut large = put("a", "");
    large.mutation = Mutation::put(Bytes::from(vec![0; 1024 * 1024 + 1]));
    says(write(vec![large]), "1048576");
    says(write(vec![put("a", "1"); 1025]), "1024");
    says(write(vec![WriteOp::renew("a", Version(1), Duration::ZERO)]), "at least 1 ms");
    says(write(vec![WriteOp::new("a", Mutation::Renew { ttl: Duration::from_secs(1) })]), "condition `version`");
    says(get("", Level::Eventual), "key is empty");
}

#[test]
fn an_async_group_rejects_a_renewal_that_a_router_let_through() {
    let mut bench = Bench::new(options(Mode::Async, Fsync::Always));
    let renewal = write(vec![WriteOp::renew("a", Version(1), Duration::from_secs(1))]);
    let error = error_of(&mut bench, |r| r.operation = renewal);
    assert_eq!(error, RequestError::NotInMode { feature: Feature::Renewals, mode: Mode::Async });
    assert!(error.to_string().ends_with("use a sync, raft or paxos keyspace"), "{error}");
}

#[test]
fn a_request_without_remaining_time_is_rejected() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    assert_eq!(error_of(&mut bench, |r| r.deadline = Duration::ZERO), RequestError::DeadlineExceeded);
}

#[test]
fn requests_above_the_queue_limits_fail_as_overloaded() {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    bench.node.context.settings.waiting_max = 1;
    bench.ask(0, 7, get("a", Level::Linearizable));
    bench.inputs();
    assert_eq!(error_of(&mut bench, |_| {}), RequestError::Overloaded);
    bench.node.context.settings.waiting_max = 10;
    bench.node.context.settings.staged_bytes_max = 50;
    bench.effects(0, vec![append(1, 1, 1, &[put("a", "1"), put("b", "1"), put("c", "1")])]);
    assert_eq!(error_of(&mut bench, |_| {}), RequestError::Overloaded);
}
