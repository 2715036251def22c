//! Which keyspaces satisfy the options that a call names.

use crate::keyspace::{Alteration, Keyspace, KeyspaceSpec, OPTIONS, Scaling, SpecField};
use crate::slot_table::SlotTable;
use fulcrum_types::{GroupId, KeyspaceId, SLOTS};
use std::collections::BTreeSet;

/// Parses options such as `mode=raft groups=4`.
fn spec(text: &str) -> KeyspaceSpec {
    let mut spec = KeyspaceSpec::default();
    for (name, value) in text.split_whitespace().map(|pair| pair.split_once('=').unwrap()) {
        match (OPTIONS.iter().find(|option| option.name == name).unwrap().field)(&mut spec) {
            SpecField::Text(field) => *field = Some(value.to_owned()),
            SpecField::Count(field) => *field = Some(value.parse().unwrap()),
            _ => panic!("{name} is neither a text nor a count"),
        }
    }
    spec
}

fn keyspace(options: &str) -> Keyspace {
    Keyspace {
        id: KeyspaceId(1),
        name: "k".into(),
        options: spec(options).resolve().unwrap(),
        slots: SlotTable::new(vec![GroupId(1); SLOTS.into()]).unwrap(),
        dropping: false,
        alteration: Alteration::default(),
        scaling: Scaling::default(),
        version_base: 0,
        former_nodes: BTreeSet::new(),
        initial_cluster_version: None,
    }
}

fn rejection(keyspace: &Keyspace, required: &str) -> String {
    let error = keyspace.check_required(&spec(required)).expect_err(required);
    assert_eq!(error.code(), "INVALID");
    error.to_string()
}

#[test]
fn a_mode_is_satisfied_by_itself_and_an_ordered_one_by_each_strict_mode() {
    for (found, satisfied) in [
        ("sync", "sync raft paxos async"),
        ("raft", "sync raft paxos async"),
        ("paxos", "sync raft paxos async"),
        ("async", "async"),
        ("leaderless", "leaderless"),
    ] {
        let keyspace = keyspace(&format!("mode={found}"));
        let mut modes = vec!["sync", "raft", "paxos", "async", "leaderless"];
        modes.retain(|mode| keyspace.check_required(&spec(&format!("mode={mode}"))).is_ok());
        assert_eq!(modes.join(" "), satisfied);
    }
}

#[test]
fn stronger_and_unnamed_options_are_accepted() {
    for (found, required) in [
        ("mode=async fsync=never replication_factor=1", ""),
        ("replication_factor=5 groups=2", "replication_factor=3 min_in_sync=2 groups=8 zones=eu primary_zone=eu"),
        ("fsync=interval", "fsync=never"),
        ("", "fsync=interval default_level=session"),
        ("default_level=bounded:1s", "default_level=bounded:2s"),
        ("default_level=session", "default_level=eventual"),
        ("mode=leaderless conflicts=counter", "mode=leaderless"),
        ("mode=leaderless replication_factor=5", "replication_factor=3 write_quorum=2 read_quorum=2"),
    ] {
        assert_eq!(keyspace(found).check_required(&spec(required)), Ok(()), "{found}");
    }
}

#[test]
fn a_rejection_names_each_weaker_option_and_the_next_step() {
    for (found, required, words) in [
        (
            "mode=async",
            "mode=raft min_in_sync=2",
            "'k' exists with mode = async (the call requires raft), min_in_sync = 1 (the call requires 2); nothing was \
             changed; strengthen it with `fulcrum keyspace alter k`",
        ),
        ("", "replication_factor=5", "replication_factor = 3 (the call requires 5)"),
        ("fsync=interval", "fsync=always", "interval (the call requires always); nothing was changed; create a"),
        ("fsync=never", "fsync=interval", "fsync = never"),
        ("default_level=bounded:2s", "default_level=bounded:1s", "default_level = bounded:2000ms"),
        ("default_level=bounded:1s", "default_level=session", "default_level = bounded:1000ms"),
        ("default_level=session", "default_level=bounded:1s", "default_level = session"),
        ("mode=leaderless", "mode=sync", "create a keyspace with another name"),
        ("mode=leaderless", "conflicts=counter", "conflicts = siblings"),
        ("mode=leaderless", "write_quorum=3 read_quorum=3", "write_quorum = 2 (the call requires 3), read_quorum = 2"),
        (
            "mode=leaderless replication_factor=5 write_quorum=2 read_quorum=2",
            "replication_factor=3 write_quorum=2 read_quorum=2",
            "replication_factor = 5 (the call requires overlapping quorums)",
        ),
        ("mode=raft", "mode=rafft", "mode: "),
    ] {
        let error = rejection(&keyspace(found), required);
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn an_alter_in_progress_counts_with_its_weaker_side() {
    for (from, to, words) in
        [("async", "raft", "exists with mode = async"), ("raft", "async", "changing to mode = async")]
    {
        let mut keyspace = keyspace(&format!("mode={from}"));
        keyspace.begin_alter(&spec(&format!("mode={to}"))).unwrap();
        let error = rejection(&keyspace, "mode=raft");
        assert!(error.contains(words) && error.contains("change in progress"), "{error}");
    }
}
