//! Tests which commits run beside a dropped or recreated keyspace, and which group the others ask.

use super::*;
use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_types::{Mode, Mutation, NodeId, ReadCheck};

const RECREATED_MS: u64 = 10_000;

/// `new` and `newer` were created again, and `gone` was only dropped.
fn map() -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::of_number(1));
    map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
    for name in ["new", "newer", "gone"] {
        map.note_dropped(name.into());
    }
    for name in ["old", "new", "newer"] {
        let id = map.add_keyspace(name, KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        map.continue_versions(id, RECREATED_MS);
    }
    map
}

/// Takes operations such as `put old, read new`.
fn request(begun_at_ms: u64, operations: &str) -> CommitRequest {
    let mut request = CommitRequest { id: TransactionId::new(begun_at_ms, 1, 1), ..CommitRequest::default() };
    for (kind, keyspace) in operations.split(", ").map(|operation| operation.split_once(' ').unwrap()) {
        let keyspace = keyspace.to_owned();
        match kind {
            "put" => request.writes.push(InKeyspace { keyspace, what: KeyWrite::new("k", Mutation::put("v")) }),
            "add" => request.writes.push(InKeyspace { keyspace, what: KeyWrite::new("k", Mutation::increment(1)) }),
            _ => {
                let what = ReadCheck { key: "k".into(), version: Version(1), exists: true };
                request.reads.push(InKeyspace { keyspace, what });
            }
        }
    }
    request
}

fn admission(request: &CommitRequest, now_ms: u64) -> String {
    let map = map();
    match admit(&map, request, now_ms) {
        Ok(Admission::Run(_)) => "run".into(),
        Ok(Admission::Reject(rejection)) => {
            assert!(rejection.settle.is_some() && rejection.plan.is_none(), "{rejection:?}");
            format!("close {}", map.keyspace(rejection.group.keyspace).unwrap().name)
        }
        Err(error) => error.code().into(),
    }
}

#[test]
fn a_commit_that_may_have_used_a_dropped_keyspace_asks_a_group_that_knows() {
    for (operations, expected) in [
        ("put old, put new", "close old"),
        ("put new, put old", "close old"),
        ("put old, read new", "close old"),
        ("put gone, put new, put old", "close old"),
        ("put newer, put new", "UNKNOWN"),
        ("put new, read old", "UNKNOWN"),
        ("add old, add new", "close old"),
        ("add new, add old", "UNKNOWN"),
        ("add gone, add old", "UNKNOWN"),
        ("add new, add old, read old", "close old"),
        ("add misspelt, add old", "close old"),
        ("put gone, read old", "UNKNOWN_KEYSPACE"),
        ("put new, read new", "run"),
        ("read old, read new", "run"),
    ] {
        assert_eq!(admission(&request(RECREATED_MS, operations), RECREATED_MS), expected, "{operations}");
    }
}

#[test]
fn a_commit_runs_if_it_began_after_the_creation_or_that_has_a_time_in_the_future() {
    assert_eq!(admission(&request(RECREATED_MS + 1, "put old, put new"), RECREATED_MS + 1), "run");
    assert_eq!(admission(&request(1, "put old, put new"), RECREATED_MS - CLOCK_TOLERANCE_MS), "close old");
    assert_eq!(admission(&request(1, "put old, put new"), RECREATED_MS - CLOCK_TOLERANCE_MS - 1), "run");
}

#[cfg(planted)]
#[test]
fn the_planted_run_in_a_recreated_keyspace_is_found() {
    let _active = fulcrum_types::planted::activate("RunInRecreatedKeyspace");
    assert_eq!(admission(&request(RECREATED_MS, "put old, read new"), RECREATED_MS), "run");
}
