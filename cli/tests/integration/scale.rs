//! Tests of `fulcrum keyspace scale` and `fulcrum move list`.

use crate::backup_trouble::until;
use crate::support::{DevProcess, text};
use serde_json::json;
use std::time::Duration;

#[test]
fn a_keyspace_with_a_changed_mode_grows_and_shrinks_and_keeps_its_keys() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let run = |line: &str| dev.ok(&line.split(' ').collect::<Vec<_>>());
    let json = |line: &str| dev.json(&line.split(' ').collect::<Vec<_>>());
    run("keyspace create a --groups 3 --mode async --idempotency-retention 2s");
    let file = folder.path().join("keys.tsv");
    std::fs::write(&file, (0..200).map(|n| format!("k{n}\tv\n")).collect::<String>()).unwrap();
    run("keyspace alter a --mode raft");
    dev.ok(&["import", "a", file.to_str().unwrap()]);
    let keys = run("scan a --limit 1000");
    assert_eq!(run("move list"), "no slots are moving\n");
    assert!(run("keyspace scale a --groups 3").contains("nothing was changed"));
    let refused = dev.run(&["keyspace", "scale", "a", "--groups", "128"]);
    assert!(text(&refused.stderr).contains("use 1 to 127"), "{refused:?}");

    let grown = json("keyspace scale a --groups 4");
    assert_eq!(grown["keyspace"]["groups"].as_array().unwrap().len(), 4, "{grown}");
    assert_eq!(grown["scale"]["slots_moved"], 256, "{grown}");
    assert!(grown["scale"]["keys"].as_u64().unwrap() > 0, "{grown}");
    assert_eq!(run("scan a --limit 1000"), keys);

    let shrunk = run("keyspace scale a --groups 3");
    assert!(shrunk.starts_with("scaled keyspace 'a' to 3 groups"), "{shrunk}");
    assert!(run("move list a").contains("a: the last scale, from 4 to 3 groups, is complete"));
    let is_removed = || json("keyspace show a")["retired"] == json!([]);
    until("the removal of the retired group", Duration::from_secs(60), is_removed);
    assert_eq!(json("status a")["groups"].as_array().unwrap().len(), 3);
    assert_eq!(run("scan a --limit 1000"), keys);
}
