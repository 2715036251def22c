//! Reads the frozen backups of format 5 in `tests/releases/backup-5`, and backups of an unknown format.

use crate::backup_trouble::until;
use crate::support::{DevProcess, FULCRUM, fulcrum, text};
use fulcrum_cli::backup::manifest::MANIFEST;
use fulcrum_cli::backup::times::show_time;
use fulcrum_test_support::process::Process;
use fulcrum_test_support::wait::TIMEOUT;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// A copy of the frozen folder. In a command, `DIR` stands for it.
struct Frozen {
    folder: TempDir,
    router: String,
    /// It stands for the router until a cluster starts.
    _listener: TcpListener,
}

impl Frozen {
    fn copy() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases/backup-5/.");
        assert!(Command::new("cp").arg("-R").arg(source).arg(folder.path()).status().unwrap().success());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Self { folder, router: listener.local_addr().unwrap().to_string(), _listener: listener }
    }

    fn start_cluster(&mut self) -> DevProcess {
        let dev = DevProcess::start(&self.folder.path().join("data"));
        self.router.clone_from(&dev.router);
        dev
    }

    /// Returns both outputs of a command that ends with this exit code.
    fn ends(&self, code: i32, line: &str) -> String {
        let line = line.replace("DIR", self.folder.path().to_str().unwrap());
        let output = fulcrum(&self.router, &Vec::from_iter(line.split(' ')), b"");
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        text(&output.stdout) + &text(&output.stderr)
    }

    fn expected(&self) -> Value {
        serde_json::from_slice(&fs::read(self.folder.path().join("expected.json")).unwrap()).unwrap()
    }

    fn chain(&self) -> PathBuf {
        entries(&self.folder.path().join("series")).remove(0)
    }
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}

/// Compares all keyspaces of a cluster with a state of `expected.json`.
fn assert_has(dev: &DevProcess, state: &Value) {
    let expected = state["keyspaces"].as_object().unwrap();
    let listed = dev.json(&["keyspace", "list"]);
    assert_eq!(listed.as_array().unwrap().len(), expected.len());

    for keyspace in listed.as_array().unwrap() {
        let name = keyspace["name"].as_str().unwrap();
        for (option, value) in expected[name]["options"].as_object().unwrap() {
            assert_eq!(&keyspace["options"][option], value, "{option} of {name}");
        }
        let exported = dev.ok(&["export", name, "--format", "jsonl"]);
        let found = Vec::from_iter(exported.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
        let saved = expected[name]["records"].as_array().unwrap();
        let as_set = |records: &[Value]| (records.len(), BTreeSet::from_iter(records.iter().map(Value::to_string)));
        assert_eq!(as_set(&found), as_set(saved), "{name}");
    }
}

#[test]
#[ignore = "slow"]
fn a_moment_of_format_5_is_restored_in_every_mode() {
    let mut frozen = Frozen::copy();
    let dev = frozen.start_cluster();
    let middle = &frozen.expected()["middle"];
    let at_ms = middle["at_ms"].as_u64().unwrap();

    let refused = frozen.ends(1, &format!("backup restore DIR/series --at {}", show_time(at_ms + 1)));
    assert!(refused.contains(&format!("with the older data, pass `--at {}`", show_time(at_ms))), "{refused}");
    let output = frozen.ends(0, &format!("backup restore DIR/series --metadata --at {}", show_time(at_ms)));
    assert!(output.contains("these tokens: shop") && output.contains("older: its data is from"), "{output}");
    assert_has(&dev, middle);
}

#[test]
#[ignore = "slow"]
fn a_full_backup_and_the_newest_moment_of_format_5_are_restored() {
    for (state, code, folder, words) in
        [("full", 0, "full", "no differences"), ("newest", 1, "series", "no data of these keyspaces: unsaved")]
    {
        let mut frozen = Frozen::copy();
        let dev = frozen.start_cluster();
        dev.ok(&["token", "create", "shop", "--right", "other:read"]);
        assert!(frozen.ends(2, "backup restore DIR/full --metadata").contains("saved tokens shop"));
        let output = frozen.ends(code, &format!("backup restore DIR/{folder}"));
        assert!(output.contains(words), "{output}");

        // The leaderless keyspaces of the newest moment are older.
        let options = output.split_once("pass `").and_then(|(_, rest)| rest.split_once('`'));
        assert_eq!(options.is_some(), state == "newest", "{output}");
        if let Some((options, _)) = options {
            frozen.ends(0, &format!("backup restore DIR/{folder} {options}"));
        }
        assert_has(&dev, &frozen.expected()[state]);
    }
}

#[test]
#[ignore = "slow"]
fn new_backups_follow_those_of_format_5_and_leave_them_unchanged() {
    let mut frozen = Frozen::copy();
    let dev = frozen.start_cluster();
    let old = frozen.chain();
    let increments = entries(&old.join("increments"));
    dev.ok(&["keyspace", "create", "orders", "--groups", "1"]);

    let series = format!("{}/series/", frozen.folder.path().display());
    let follow = ["backup", "create", &series, "--follow", "--every", "100ms", "--keep", "1"];
    let mut command = Command::new(FULCRUM);
    command.args(follow).env("FULCRUM_ROUTER", &dev.router);
    let process = Process::start(command, &frozen.folder.path().join("log")).unwrap();
    let has_pruned = || process.log().contains("--keep neither counts nor removes");
    until("--keep has run", TIMEOUT, has_pruned);
    assert!(!process.log().contains("continuing"), "{}", process.log());
    drop(process);

    assert!(frozen.ends(0, "backup create DIR/series/ --keep 1").contains("removed the old backup"));
    assert_eq!((frozen.chain(), entries(&old.join("increments"))), (old, increments));
    frozen.ends(0, "backup verify DIR/series");
    assert!(frozen.ends(2, "backup restore DIR/series").contains("several clusters"));
}

#[test]
fn format_5_is_listed_and_verified_and_its_damage_is_found() {
    let frozen = Frozen::copy();
    frozen.ends(0, "backup verify DIR/full");
    assert!(frozen.ends(0, "backup verify DIR/series").contains("undamaged increments"));
    let listed = frozen.ends(0, "backup list DIR/series");
    assert!(listed.contains(" complete ") && listed.contains("'unsaved' is not saved"), "{listed}");

    let increments = entries(&frozen.chain().join("increments"));
    for extension in ["data", "changes"] {
        let path = increments.iter().find(|path| path.extension().unwrap() == extension).unwrap();
        let intact = fs::read(path).unwrap();
        fs::write(path, &intact[1..]).unwrap();
        assert!(frozen.ends(1, "backup verify DIR/series").contains("the last good moment is"));
        assert!(frozen.ends(0, "backup list DIR/series").contains("lacks increments"));
        fs::write(path, intact).unwrap();
    }
}

#[test]
fn a_backup_of_an_unknown_format_is_not_called_damaged() {
    let frozen = Frozen::copy();
    fs::write(frozen.chain().join(MANIFEST), r#"{"format": 99, "chapters": []}"#).unwrap();
    for (code, command, words) in
        [(1, "verify", "format 99"), (1, "restore", "format 99"), (0, "list", "unknown format")]
    {
        let output = frozen.ends(code, &format!("backup {command} DIR/series"));
        assert!(output.contains(words) && !output.to_lowercase().contains("damaged"), "{output}");
    }
}
