//! Tests of `fulcrum apply`.

use crate::support::{DevProcess, fulcrum, text};
use serde_json::{Value, json};

/// Applies a file from standard input. Returns the exit code and all output.
fn apply(dev: &DevProcess, keyspaces: &Value, flags: &[&str]) -> (i32, String) {
    let file = json!({"keyspaces": keyspaces}).to_string();
    let output = fulcrum(&dev.router, &[&["apply", "-f", "-"], flags].concat(), file.as_bytes());
    (output.status.code().unwrap(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn nothing_is_applied_without_a_confirmation_or_beside_a_refusal() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    dev.ok(&["keyspace", "create", "old", "--groups", "1"]);
    let before = dev.json(&["keyspace", "list"]);
    let new = json!({"new": {"groups": 1}});
    for (keyspaces, flags, code, expected) in [
        (&new, &["--dry-run"][..], 0, "+ new: sync, 1 group of 3 replicas"),
        (&new, &[], 2, "confirm with --yes"),
        (&json!({"new": {}, "old": {"fsync": "never"}}), &["--yes"], 1, "fsync cannot change"),
        (&json!({"new": {}, "wide": {"replication_factor": 5}}), &["--yes"], 1, "only 3 are registered"),
        (&json!({}), &["--yes"], 0, "? old: not in the file"),
    ] {
        let (exit, output) = apply(&dev, keyspaces, flags);
        assert!(exit == code && output.contains(expected), "{keyspaces}: {exit}: {output}");
        assert_eq!(dev.json(&["keyspace", "list"]), before);
    }
}

#[test]
#[ignore = "slow"]
fn keyspaces_follow_the_file_during_other_changes_and_keep_their_keys() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let applied = |keyspace: Value, flags: &[&str]| {
        let (exit, output) = apply(&dev, &json!({"a": keyspace}), flags);
        assert_eq!(exit, 0, "{output}");
        output
    };
    applied(json!({"mode": "async", "groups": 1}), &["--yes"]);
    let records: String = (0..50).map(|n| format!("k{n}\tv\n")).collect();
    let file = folder.path().join("keys.tsv");
    std::fs::write(&file, records).unwrap();
    dev.ok(&["import", "a", file.to_str().unwrap()]);

    // Each run begins while the change of the previous one is in progress.
    applied(json!({"mode": "sync"}), &["--yes", "--no-wait"]);
    applied(json!({"mode": "sync", "groups": 3}), &["--yes", "--no-wait"]);
    applied(json!({"mode": "sync", "groups": 3}), &["--no-wait"]);
    let last = json!({"mode": "raft", "groups": 2});
    let output = applied(last.clone(), &["--yes"]);
    assert!(output.contains("~ a: mode sync -> raft") && !output.contains("groups 3 ->"), "{output}");
    applied(json!({"groups": 3}), &[]);

    let shown = dev.json(&["keyspace", "show", "a"]);
    assert_eq!((&shown["options"]["mode"], &shown["options"]["groups"]), (&last["mode"], &json!(3)));
    assert!(shown["becoming"].is_null() && shown["target_groups"].is_null(), "{shown}");
    assert_eq!(dev.ok(&["scan", "a", "--count"]).trim(), "50");
    assert!(applied(last, &[]).contains("nothing was changed"));
}
