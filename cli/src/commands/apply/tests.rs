//! Tests of the file and the plan of `fulcrum apply`.

use super::file::parse;
use super::plan::{Action, Plan};
use anyhow::anyhow;
use fulcrum_client::{ClusterStatus, GroupStatus, KeyspaceInfo, NodeStatus};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_cluster::limits::MAX_CLUSTER_GROUPS;
use fulcrum_types::{GroupId, KeyspaceId, Mode};

/// The keyspace `a`, with 8 groups of 3 replicas.
fn existing(mode: Mode) -> KeyspaceInfo {
    KeyspaceInfo {
        id: KeyspaceId(1),
        name: "a".to_owned(),
        options: KeyspaceOptions::of(mode, 3),
        groups: (1..=8).map(GroupId).collect(),
        dropping: false,
        becoming: None,
        target_groups: None,
    }
}

fn five_nodes() -> ClusterStatus {
    let node = |id| NodeStatus { id, zone: "west".to_owned(), ..NodeStatus::default() };
    ClusterStatus { nodes: (1..=5).map(node).collect(), ..ClusterStatus::default() }
}

/// Plans a file that gives the keyspace `a` these options.
fn plan_in(status: &ClusterStatus, keyspaces: &[KeyspaceInfo], options: &str) -> anyhow::Result<(Action, String)> {
    let file = parse(&format!("keyspaces.a = {{ {options} }}"))?;
    let plan = Plan::new(&file, keyspaces, status).map_err(|reasons| anyhow!(reasons.concat()))?;
    Ok((plan.steps[0].action, plan.to_string().trim_end().to_owned()))
}

fn plan(keyspace: &KeyspaceInfo, options: &str) -> anyhow::Result<(Action, String)> {
    plan_in(&five_nodes(), std::slice::from_ref(keyspace), options)
}

#[test]
fn toml_and_json_declare_the_same() {
    let toml = parse("[keyspaces.a]\nmode = 'raft'\ngroups = 4\nlease = '900ms'").unwrap();
    let json = parse(r#" {"keyspaces": {"a": {"mode": "raft", "groups": 4, "lease": "900ms"}}}"#).unwrap();
    assert_eq!(toml[0].spec, json[0].spec);
    assert_eq!(toml[0].options.timing.lease.as_millis(), 900);
}

#[test]
fn a_file_can_have_a_byte_order_mark_and_crlf() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for text in
        ["\u{feff}{\"keyspaces\": {\"a\": {\"mode\": \"raft\"}}}\r\n", "\u{feff}[keyspaces.a]\r\nmode = 'raft'\r\n"]
    {
        for bytes in [text.into(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(file.path(), bytes).unwrap();
            assert_eq!(super::file::read(file.path()).unwrap()[0].options.mode, Mode::Raft);
        }
    }
}

#[test]
fn an_invalid_file_is_rejected_with_the_reason() {
    for (text, reason) in [
        ("", "missing field `keyspaces`"),
        ("[keyspace.a]", "unknown field `keyspace`"),
        ("[keyspaces.a]\nreplicas = 3", "`replication_factor`"),
        (r#"{"keyspaces": {"a": {"group": 3}}}"#, "unknown field `group`"),
        (r#"{"keyspaces": {"a": {"mode": "raft"}, "a": {"groups": 2}}}"#, "duplicate key `a` at line 1"),
        (r#"{"keyspaces": {"a": {"mode": "raft", "mode": "async"}}}"#, "duplicate key `mode`"),
        ("[keyspaces.a]\nlease = '5'", "'5' is not a duration"),
        ("[keyspaces.Orders]", "use 'orders'"),
        ("[keyspaces.a]\nmode = 'raft'\nreplication_factor = 4", "keyspace 'a': mode = raft and replication_factor"),
    ] {
        let error = parse(text).unwrap_err().to_string();
        assert!(error.contains(reason), "{text}: {error}");
    }
}

#[test]
fn the_difference_has_implied_changes_and_ignores_omitted_options() {
    let mut keyspace = existing(Mode::Async);
    (keyspace.options.groups, keyspace.options.delimiter) = (16, Some('/'));
    assert_eq!(plan(&keyspace, "").unwrap().0, Action::Keep);
    assert_eq!(plan(&keyspace, "delimiter = '/', lease = '1000ms'").unwrap().0, Action::Keep);
    assert_eq!(
        plan(&keyspace, "mode = 'raft', groups = 20").unwrap().1,
        "~ a: mode async -> raft, groups 16 -> 20, default_level session -> linearizable, min_in_sync 1 -> 2"
    );
}

#[test]
fn impossible_and_weakening_changes_are_refused() {
    for (mode, options, reason) in [
        (Mode::Sync, "mode = 'leaderless'", "to or from leaderless"),
        (Mode::Sync, "delimiter = ':'", "delimiter cannot change from none to :"),
        (Mode::Leaderless, "mode = 'leaderless', conflicts = 'counter'", "conflicts cannot change"),
        (Mode::Leaderless, "replication_factor = 5", "keeps its replication factor"),
        (Mode::Sync, "mode = 'async', min_in_sync = 2", "can lose writes"),
        (Mode::Raft, "replication_factor = 1", "replication_factor drops from 3 to 1"),
        (Mode::Sync, "min_in_sync = 1", "min_in_sync drops from 2 to 1"),
        (Mode::Sync, "replication_factor = 7", "only 5 are registered"),
        (Mode::Sync, "primary_zone = 'east'", "use one of west"),
        (Mode::Sync, "zones = ['west', 'east']", "zones: no node is in zone 'east'"),
    ] {
        let error = plan(&existing(mode), options).unwrap_err().to_string();
        assert!(error.contains(reason), "{options}: {error}");
    }
    let dropping = KeyspaceInfo { dropping: true, ..existing(Mode::Sync) };
    assert!(plan(&dropping, "").unwrap_err().to_string().contains("is being dropped"));
}

#[test]
fn wait_after_restart_is_set_but_never_cleared() {
    for mode in [Mode::Raft, Mode::Leaderless] {
        let mut keyspace = existing(mode);
        assert_eq!(plan(&keyspace, "wait_after_restart = true").unwrap().1, "~ a: wait_after_restart false -> true");
        keyspace.options.wait_after_restart = true;
        assert_eq!(plan(&keyspace, "").unwrap().0, Action::Keep);
        assert!(
            plan(&keyspace, "wait_after_restart = false")
                .unwrap_err()
                .to_string()
                .contains("can lose acknowledged writes")
        );
    }
}

#[test]
fn only_new_groups_need_room() {
    let (mut status, keyspaces) = (five_nodes(), [existing(Mode::Sync)]);
    status.groups = vec![GroupStatus::default(); MAX_CLUSTER_GROUPS - 1];
    assert!(plan_in(&status, &keyspaces, "groups = 9").is_ok());
    assert!(plan_in(&status, &[], "groups = 2").unwrap_err().to_string().contains("would have 10001 groups"));
    assert!(plan_in(&status, &keyspaces, "groups = 4").is_ok());
}

#[test]
fn a_scale_in_progress_is_compared_by_its_target() {
    let keyspace = KeyspaceInfo { target_groups: Some(12), ..existing(Mode::Sync) };
    assert_eq!(plan(&keyspace, "groups = 10").unwrap().0, Action::Wait);
    assert_eq!(plan(&keyspace, "groups = 8").unwrap().0, Action::Keep);
    assert!(plan(&keyspace, "groups = 16").unwrap().1.starts_with("~ a: groups 12 -> 16 (now scaling from 8 to 12"));
}

#[test]
fn the_history_takes_sizes_as_text_or_numbers() {
    let mut keyspace = existing(Mode::Sync);
    let set = plan(&keyspace, "history = '2h', history_bytes = '10GB'").unwrap().1;
    assert_eq!(set, "~ a: history unset -> 2h, history_bytes unset -> 10GB");
    keyspace.options.history_bytes = 1_001;
    assert_eq!(plan(&keyspace, "history = 0, history_bytes = 0").unwrap().1, "~ a: history_bytes 1001B -> unset");
}

#[test]
fn groups_is_a_minimum_and_max_groups_a_limit() {
    let mut keyspace = existing(Mode::Sync);
    keyspace.options.max_groups = 10;
    assert_eq!(plan(&keyspace, "groups = 2").unwrap().0, Action::Keep);
    assert_eq!(plan(&keyspace, "groups = 12, max_groups = 16").unwrap().1, "~ a: groups 8 -> 12, max_groups 10 -> 16");
    for refused in ["groups = 12", "max_groups = 4"] {
        assert!(plan(&keyspace, refused).unwrap_err().to_string().contains("use max_groups >= groups"));
    }
}

#[test]
fn an_alter_in_progress_is_awaited_or_cancelled() {
    let keyspace = KeyspaceInfo { becoming: Some(KeyspaceOptions::of(Mode::Raft, 5)), ..existing(Mode::Async) };
    assert_eq!(plan(&keyspace, "mode = 'raft', replication_factor = 5").unwrap().0, Action::Wait);
    assert_eq!(plan(&keyspace, "mode = 'async', replication_factor = 3").unwrap().0, Action::Change);
    let weakening = KeyspaceInfo { becoming: Some(KeyspaceOptions::of(Mode::Async, 3)), ..existing(Mode::Raft) };
    assert_eq!(plan(&weakening, "mode = 'async'").unwrap().0, Action::Wait);
}
