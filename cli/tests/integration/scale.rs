//! Tests of `fulcrum keyspace scale`.

use crate::support::{DevProcess, text};

#[test]
fn a_keyspace_with_a_changed_mode_grows_and_keeps_its_keys() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let run = |line: &str| dev.ok(&line.split(' ').collect::<Vec<_>>());
    let json = |line: &str| dev.json(&line.split(' ').collect::<Vec<_>>());
    run("keyspace create a --groups 3 --mode async --max-groups 4");
    let file = folder.path().join("keys.tsv");
    std::fs::write(&file, (0..200).map(|n| format!("k{n}\tv\n")).collect::<String>()).unwrap();
    run("keyspace alter a --mode raft");
    dev.ok(&["import", "a", file.to_str().unwrap()]);
    let keys = run("scan a --limit 1000");
    assert!(run("keyspace scale a --groups 3").contains("has 3 groups and no scale"));
    for (groups, reason) in [("1025", "use 1 to 1024"), ("5", "max_groups = 4"), ("2", "`fulcrum export`")] {
        let refused = dev.run(&["keyspace", "scale", "a", "--groups", groups]);
        assert!(text(&refused.stderr).contains(reason), "{refused:?}");
    }

    run("keyspace alter a --max-groups 1024");
    let grown = run("keyspace scale a --groups 8");
    assert!(grown.starts_with("scaled keyspace 'a' to 8 groups"), "{grown}");
    assert_eq!(json("status a")["groups"].as_array().unwrap().len(), 8);
    assert_eq!(run("scan a --limit 1000"), keys);

    assert_eq!(json("keyspace scale a --groups 1024 --no-wait")["target_groups"], 1024);
    assert!(run("keyspace scale a --cancel").contains("no scale in progress"));
    assert_eq!(run("scan a --limit 1000"), keys);
}
