//! Tests the real binary against a real cluster: typical user commands, output that scripts rely on, and a kill and
//! restart of the cluster.

use crate::support::{DevProcess, FULCRUM, fulcrum, text};
use fulcrum_test_support::process::Signal;
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

#[test]
#[ignore = "slow"]
fn typical_commands_work_and_data_survives_a_kill() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let dev = DevProcess::start(&data);
    keyspaces_and_keys(&dev);
    levels_and_sessions(&dev, folder.path());
    watches(&dev);
    transactions(&dev);
    feeds_and_bounds(&dev);
    let exported = files(&dev, folder.path());
    status_and_failovers(&dev);
    a_small_benchmark(&dev);
    mode_changes(&dev);

    let second =
        Command::new(FULCRUM).args(["dev", "--listen", "127.0.0.1:0", "--data-dir"]).arg(&data).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(text(&second.stderr).contains("in use by another process"), "{second:?}");
    let taken = Command::new(FULCRUM).args(["dev", "--listen", &dev.router]).output().unwrap();
    assert_eq!(taken.status.code(), Some(1));
    assert!(text(&taken.stderr).contains(&format!("{} is in use", dev.router)), "{taken:?}");

    drop(dev);
    let dev = DevProcess::start(&data);
    assert_eq!(dev.json(&["get", "users", "alice"])["value"], "2");
    assert_eq!(dev.json(&["get", "changed", "k"])["receipt"]["mode"], "sync");
    let again = folder.path().join("again.tsv");
    dev.ok(&["export", "users", again.to_str().unwrap()]);
    assert_eq!(std::fs::read(&again).unwrap(), exported, "the kill lost no data");
}

fn mode_changes(dev: &DevProcess) {
    dev.ok(&["keyspace", "create", "changed", "--mode", "async", "--groups", "1"]);
    dev.ok(&["put", "changed", "k", "v"]);
    assert_eq!(dev.exit(&["keyspace", "alter", "changed"]), Some(2), "nothing to change");
    let changed = dev.run(&["keyspace", "alter", "changed", "--mode", "raft"]);
    assert!(
        text(&changed.stdout).contains("raft, 3 replicas, min_in_sync 2, default level linearizable"),
        "{changed:?}"
    );
    let back = dev.run(&["keyspace", "alter", "changed", "--mode", "sync"]);
    assert!(text(&back.stdout).contains("sync, 3 replicas"), "{back:?}");
}

fn keyspaces_and_keys(dev: &DevProcess) {
    dev.ok(&["keyspace", "create", "users"]);
    assert_eq!(dev.json(&["keyspace", "show", "users"])["options"]["mode"], "sync");
    assert_eq!(dev.exit(&["keyspace", "create", "users"]), Some(1), "the keyspace exists already");
    assert_eq!(dev.exit(&["keyspace", "create", "x", "--mode", "raft", "--fsync", "never"]), Some(2));
    assert_eq!(dev.exit(&["keyspace", "drop", "users"]), Some(2), "--yes is required");

    let put = dev.json(&["put", "users", "alice", "1"]);
    assert_eq!((&put["applied"], &put["existed"]), (&true.into(), &false.into()));
    assert_eq!(put["receipt"]["durable"], true);
    let got = dev.json(&["get", "users", "alice"]);
    assert_eq!((&got["value"], &got["version"]), (&"1".into(), &put["version"]));
    assert_eq!(got["receipt"]["achieved"], "linearizable");
    assert_eq!(dev.ok(&["get", "users", "alice"]), "1\n");

    assert_eq!(dev.exit(&["get", "users", "missing"]), Some(3));
    assert_eq!(dev.exit(&["cas", "users", "alice", "2", "--expect", "9"]), Some(4));
    assert_eq!(dev.exit(&["cas", "users", "alice", "2", "--expect", "1"]), Some(0));
    assert_eq!(dev.exit(&["cas", "users", "new", "x", "--expect-absent"]), Some(0));
    assert_eq!(dev.exit(&["delete", "users", "new", "--if-version", "1000000"]), Some(4));
    assert_eq!(dev.exit(&["delete", "users", "new"]), Some(0));
    assert_eq!(dev.exit(&["get", "users", "new"]), Some(3));

    let binary = fulcrum(&dev.router, &["put", "users", "ff00", "-", "--hex-key"], &[0xff, 0, 1]);
    assert!(binary.status.success(), "{binary:?}");
    assert_eq!(dev.ok(&["get", "users", "ff00", "--hex-key", "--hex"]), "ff0001\n");
    assert_eq!(dev.exit(&["delete", "users", "ff00", "--hex-key"]), Some(0));

    let missing = dev.run(&["get", "nowhere", "k", "-o", "json"]);
    assert_eq!(missing.status.code(), Some(1));
    let error: Value = serde_json::from_slice(&missing.stderr).unwrap();
    assert_eq!(error["error"]["code"], "UNKNOWN_KEYSPACE");
    let long = "k".repeat(5000);
    assert_eq!(dev.exit(&["put", "users", &long, "v"]), Some(1));
    assert_eq!(dev.exit(&["put", "users", "", "v"]), Some(1));
}

fn levels_and_sessions(dev: &DevProcess, folder: &Path) {
    dev.ok(&["keyspace", "create", "fast", "--mode", "async"]);
    let illegal = dev.run(&["get", "fast", "k", "--level", "linearizable"]);
    assert_eq!(illegal.status.code(), Some(1));
    assert!(text(&illegal.stderr).contains("async keyspace"), "{illegal:?}");
    let session = folder.join("session");
    let session = session.to_str().unwrap();
    for turn in 0..10 {
        let value = turn.to_string();
        dev.ok(&["put", "fast", "k", &value, "--session", session]);
        let got = dev.json(&["get", "fast", "k", "--level", "session", "--session", session]);
        assert_eq!(got["value"], value.as_str(), "a session reads its own writes on any replica");
    }
    std::fs::write(session, "garbage").unwrap();
    assert_eq!(dev.exit(&["get", "fast", "k", "--session", session]), Some(2));
}

/// A running `fulcrum watch` and its output lines.
struct WatchProcess {
    child: Child,
    lines: mpsc::Receiver<Value>,
}

impl WatchProcess {
    fn start(dev: &DevProcess, arguments: &[&str]) -> Self {
        let mut child = Command::new(FULCRUM)
            .args(["watch", "users", "-o", "json"])
            .args(arguments)
            .env("FULCRUM_ROUTER", &dev.router)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (said, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines() {
                let line: Value = serde_json::from_str(&line.unwrap()).unwrap();
                if said.send(line).is_err() {
                    return;
                }
            }
        });
        WatchProcess { child, lines }
    }

    /// Returns the next output line whose event type is `event`.
    fn next(&self, event: &str) -> Value {
        loop {
            let line = self.lines.recv_timeout(TIMEOUT).expect("the watch prints a line in time");
            if line["event"] == event {
                return line;
            }
        }
    }

    fn ends(mut self) -> Value {
        let end = self.next("end");
        assert!(self.child.wait().unwrap().success());
        end
    }
}

fn watches(dev: &DevProcess) {
    let first = WatchProcess::start(dev, &["--prefix", "watched/", "--progress", "--count", "2"]);
    first.next("progress");
    dev.ok(&["put", "users", "elsewhere", "x"]);
    let put = dev.json(&["put", "users", "watched/1", "a"]);
    let reported = first.next("put");
    assert_eq!((&reported["key"], &reported["value"]), (&"watched/1".into(), &"a".into()));
    assert_eq!((&reported["version"], &reported["index"]), (&put["version"], &put["receipt"]["index"]));
    dev.ok(&["delete", "users", "watched/1"]);
    assert_eq!(first.next("delete")["key"], "watched/1");
    let token = first.ends()["token"].as_str().unwrap().to_owned();

    dev.ok(&["put", "users", "watched/2", "b"]);
    let second = WatchProcess::start(dev, &["--prefix", "watched/", "--from", &token, "--count", "1"]);
    assert_eq!(second.next("put")["key"], "watched/2", "the watch continues without gaps and repetitions");
    second.ends();
    let current = WatchProcess::start(dev, &["--prefix", "watched/", "--include-current", "--for", "2s"]);
    assert_eq!(current.next("current")["value"], "b");
    current.next("current_complete");
    current.ends();
    for key in ["watched/2", "elsewhere"] {
        dev.ok(&["delete", "users", key]);
    }
    assert_eq!(dev.exit(&["watch", "users", "k", "--from", "garbage"]), Some(2));
    assert_eq!(dev.exit(&["watch", "nowhere", "--for", "5s"]), Some(1));
    let shown = dev.ok(&["watch", "users", "alice", "--include-current", "--count", "1"]);
    assert!(shown.contains("current") && shown.contains("alice = 2"), "{shown}");

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let arguments = ["watch", "users", "--progress", "--for", "60s", "--router", &dev.router];
    let unread = Command::new(FULCRUM).args(arguments).stdout(writer).output().unwrap();
    assert!(unread.status.success() && unread.stderr.is_empty(), "it must end without a token: {unread:?}");
}

fn feeds_and_bounds(dev: &DevProcess) {
    let feed = r#"("posts", {"lobby"})"#;
    let first = dev.ok(&["append", "users", feed, "hello"]);
    let second = dev.ok(&["txn", "run", "-e", "put users posted 2", "-e", &format!("append users '{feed}' again")]);
    assert!(first.starts_with(r#"("posts", {"lobby"}, "#) && first < second, "{first} {second}");
    assert_eq!([first, second].map(|key| dev.ok(&["get", "users", key.trim()])), ["hello\n", "again\n"]);

    let take = ["increment", "users", "calls", "--at-most", "1", "--ttl", "1h"];
    assert!(dev.json(&take)["expires_at_ms"].as_u64() > Some(0));
    assert_eq!(dev.exit(&take), Some(4));
    dev.ok(&["delete-range", "users", "--prefix", feed, "--yes"]);
    for key in ["posted", "calls"] {
        dev.ok(&["delete", "users", key]);
    }
}

fn transactions(dev: &DevProcess) {
    dev.ok(&["keyspace", "create", "stock"]);
    dev.ok(&["keyspace", "create", "orders"]);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/order.txn");
    let checked = dev.json(&["txn", "run", script, "--check"]);
    assert_eq!((&checked["reads"], &checked["writes"]), (&2.into(), &2.into()));
    assert_eq!(dev.exit(&["get", "stock", "apples"]), Some(3), "nothing was sent");

    dev.ok(&["txn", "run", "-e", "put stock apples 3"]);
    let done = dev.json(&["txn", "run", script]);
    assert_eq!(done["committed"], true, "{done}");
    assert_eq!(done["versions"].as_array().map(Vec::len), Some(2));
    assert_eq!((&done["reads"][0]["value"], &done["reads"][1]["value"]), (&"3".into(), &"2".into()));
    assert_eq!(dev.ok(&["get", "orders", "order 7"]), "1\tapple\n");
    assert_eq!(dev.ok(&["get", "stock", "apples"]), "2\n");

    dev.ok(&["put", "stock", "apples", "3"]);
    let again = dev.run(&["txn", "run", script, "-o", "json"]);
    assert_eq!(again.status.code(), Some(4), "a condition must fail: {again:?}");
    let reported: Value = serde_json::from_slice(&again.stdout).unwrap();
    assert_eq!(reported["condition_failed"]["key"], "order 7");
    assert_eq!(reported["condition_failed"]["version"], done["versions"][1]);
    let piped = fulcrum(&dev.router, &["txn", "run", "-"], b"if stock apples = 3\r\ndelete stock apples\r\n");
    assert!(piped.status.success(), "{piped:?}");
    assert_eq!(dev.exit(&["get", "stock", "apples"]), Some(3));

    let lines = ["put orders {a}1 x", "put orders {a}2 y", "scan orders {a} reverse limit 1"];
    let scanned = dev.json(&["txn", "run", "-e", lines[0], "-e", lines[1], "-e", lines[2]]);
    assert_eq!(
        scanned["reads"],
        serde_json::json!([{"keyspace": "orders", "key": "{a}2", "found": true, "value": "y"}])
    );

    let lines = ["put orders z 1", "delete-range orders '' start {a}2 end ~", "scan orders '' start y"];
    let scanned = dev.json(&["txn", "run", "-e", lines[0], "-e", lines[1], "-e", lines[2]]);
    assert_eq!(Vec::from_iter(scanned["reads"].as_array().unwrap().iter().map(|row| &row["key"])), ["z", "{a}1"]);

    let wrong = dev.run(&["txn", "run", "-e", "get stock apples", "-e", "put stock apples"]);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(text(&wrong.stderr).contains("line 2, column 17: "), "{wrong:?}");
    let fast = dev.run(&["txn", "run", "-e", "put fast k v", "-o", "json"]);
    assert_eq!(fast.status.code(), Some(1), "async keyspaces do not support transactions: {fast:?}");
    let error: Value = serde_json::from_slice(&fast.stderr).unwrap();
    assert_eq!(error["error"]["code"], "NO_TRANSACTIONS");

    outcomes_can_be_shown_and_resolved(dev, done["id"].as_str().unwrap());
    for keyspace in ["stock", "orders"] {
        dev.ok(&["keyspace", "drop", keyspace, "--yes"]);
    }
}

fn outcomes_can_be_shown_and_resolved(dev: &DevProcess, id: &str) {
    let shown = dev.json(&["txn", "show", id, "--keyspace", "stock", "--key", "apples"]);
    assert_eq!((&shown["state"], &shown["id"]), (&"committed".into(), &id.into()), "{shown}");
    assert_eq!(dev.json(&["txn", "show", id])["parts"], shown["parts"], "the outcome is also found without the key");
    let (begun, _) = id.split_once('-').unwrap();
    let never = format!("{begun}-1-1");
    assert_eq!(dev.exit(&["txn", "show", &never]), Some(3));

    assert_eq!(dev.ok(&["txn", "list"]), "no unfinished transactions match\n");
    let listed = dev.json(&["txn", "list", "stock", "--state", "all"]);
    assert_eq!(listed["silent_groups"], Value::Array(Vec::new()), "{listed}");
    let home = shown["parts"][0]["group"].to_string();
    assert_eq!(dev.exit(&["txn", "resolve", &never, "--abort", "--home", &home]), Some(2), "--yes is required");
    assert_eq!(dev.exit(&["txn", "resolve", &never, "--abort", "--yes"]), Some(3), "the transaction is not in doubt");
    for group in 1..=3 {
        let group = group.to_string();
        let late = dev.run(&["txn", "resolve", id, "--abort", "--yes", "--home", &group, "-o", "json"]);
        let reported: Value = serde_json::from_slice(&late.stdout).unwrap_or_else(|error| panic!("{error}: {late:?}"));
        assert_eq!(
            (late.status.code(), &reported["state"]),
            (Some(1), &"committed".into()),
            "a committed transaction cannot be aborted: {late:?}"
        );
    }
    let aborted = dev.json(&["txn", "resolve", &never, "--abort", "--yes", "--home", &home]);
    assert_eq!((&aborted["state"], &aborted["cause"]), (&"aborted".into(), &"operator".into()));
    assert_eq!(dev.json(&["txn", "show", &never])["cause"], "operator", "the abort is recorded");
}

/// Tests import, scan and export. Returns the exported data as tab-separated lines.
fn files(dev: &DevProcess, folder: &Path) -> Vec<u8> {
    let mixed = folder.join("mixed.tsv");
    let mut lines: String = (0..500).map(|n| format!("key/{n:04}\tvalue {n}\n")).collect();
    lines.push_str("broken\n\tempty key\n");
    std::fs::write(&mixed, &lines).unwrap();
    let mixed = mixed.to_str().unwrap();
    assert_eq!(dev.exit(&["import", "users", mixed]), Some(1));
    let kept = dev.run(&["import", "users", mixed, "--keep-going"]);
    assert_eq!(kept.status.code(), Some(7));
    let said = text(&kept.stderr);
    assert!(said.contains("line 501: no tab") && said.contains("line 502: the key is empty"), "{said}");

    let scanned = dev.json(&["scan", "users", "--prefix", "key/", "--limit", "300"]);
    assert_eq!(scanned["rows"].as_array().map(Vec::len), Some(300));
    let rest = dev.json(&[
        "scan",
        "users",
        "--prefix",
        "key/",
        "--limit",
        "300",
        "--resume",
        scanned["resume"].as_str().unwrap(),
    ]);
    assert_eq!(rest["rows"].as_array().map(Vec::len), Some(200));
    assert_eq!(rest["rows"][0]["key"], "key/0300");

    let tsv = folder.join("users.tsv");
    let json = folder.join("users.jsonl.gz");
    dev.ok(&["export", "users", tsv.to_str().unwrap()]);
    dev.ok(&["export", "users", json.to_str().unwrap()]);
    dev.ok(&["keyspace", "create", "copy"]);
    dev.ok(&["import", "copy", json.to_str().unwrap()]);
    let copied = dev.ok(&["export", "copy"]);
    let exported = std::fs::read(&tsv).unwrap();
    assert_eq!(copied.as_bytes(), exported, "the data is unchanged after JSON and gzip");
    let last = dev.json(&["scan", "copy", "--prefix", "key/", "--end", "key/0100", "--reverse", "--keys-only"]);
    assert!(last["rows"][0]["key"] == "key/0099" && last["rows"][0]["value"].is_null(), "{last}");
    assert_eq!(dev.exit(&["delete-range", "copy"]), Some(2));
    assert_eq!(dev.exit(&["delete-range", "copy", "--prefix", "key/", "--start", "0100"]), Some(1));
    assert_eq!(dev.exit(&["delete-range", "copy", "--start", "key/", "--end", ""]), Some(2));
    assert_eq!(dev.ok(&["delete-range", "copy", "--prefix", "key/", "--dry-run"]), "would delete 500 keys\n");
    let of_users = scanned["resume"].as_str().unwrap();
    let foreign = dev.run(&["delete-range", "copy", "--prefix", "key/", "--resume", of_users, "-o", "json"]);
    assert!(text(&foreign.stderr).contains("HISTORY_LOST"), "{foreign:?}");
    let scanned = dev.json(&["scan", "copy", "--prefix", "key/", "--limit", "300"]);
    let token = scanned["resume"].as_str().unwrap();
    assert_eq!(dev.ok(&["delete-range", "copy", "--prefix", "key/", "--resume", token]), "deleted 200 keys\n");
    assert_eq!(dev.ok(&["scan", "copy", "--prefix", "key/", "--count"]), "300\n");
    tuple_keys_and_touch(dev);
    deleting_every_key_needs_a_confirmation(dev);
    dev.ok(&["keyspace", "drop", "copy", "--yes"]);
    exported
}

fn deleting_every_key_needs_a_confirmation(dev: &DevProcess) {
    dev.ok(&["delete-range", "copy", "--all", "--yes"]);
    dev.ok(&["txn", "run", "-e", "put copy k1 v", "-e", "put copy k2 v", "-e", "put copy k3 v"]);
    for range in ["--all", "--prefix=", "--prefix=b\"\"", "--start=", "--end="] {
        assert_eq!(dev.exit(&["delete-range", "copy", range]), Some(2), "{range}");
    }
    assert_eq!(dev.ok(&["delete-range", "copy", "--start=k3"]), "deleted 1 key\n");
    assert_eq!(dev.ok(&["delete-range", "copy", "--all", "--yes"]), "deleted 2 keys\n");
}

fn tuple_keys_and_touch(dev: &DevProcess) {
    let key = r#"("order", {"al ice"}, 7)"#;
    let prefix = r#"("order")"#;
    dev.ok(&["put", "copy", key, "tea", "--ttl", "10m"]);
    assert_eq!(dev.exit(&["get", "copy", &format!("b\"{key}\"")]), Some(3), "the plain key is another one");
    assert_eq!(dev.exit(&["get", "copy", r#"("order", alice)"#]), Some(2));
    assert!(dev.ok(&["scan", "copy", "--prefix", prefix]).contains(key));
    for (plain, has_hint) in
        [("order", true), ("ord", true), ("order/7", true), ("('order',)", true), ("orders", false)]
    {
        let notes = text(&dev.run(&["scan", "copy", "--prefix", plain]).stderr);
        assert_eq!(notes.contains(&format!("--prefix '{prefix}'")), has_hint, "{plain}: {notes}");
    }
    for command in [
        ["delete-range", "copy", "--dry-run", "--prefix", "order"],
        ["export", "copy", "--snapshot", "--prefix", prefix],
    ] {
        let notes = text(&dev.run(&command).stderr);
        assert!(notes.contains(&format!("--prefix '{prefix}'")), "{notes}");
    }
    assert!(dev.ok(&["txn", "run", "-e", &format!("get copy '{key}'")]).contains("tea"));

    let before = dev.json(&["get", "copy", key]);
    assert_eq!(before["key_tuple"], key);
    let script = format!("put copy '{key}' jam keep-expiry");
    for command in [
        &["put", "copy", key, "rice", "--keep-expiry"][..],
        &["cas", "copy", key, "milk", "--expect", "rice", "--keep-expiry"],
        &["txn", "run", "-e", &script],
    ] {
        dev.ok(command);
        assert_eq!(dev.json(&["get", "copy", key])["expires_at_ms"], before["expires_at_ms"], "{command:?}");
    }
    assert_eq!(dev.ok(&["get", "copy", key, "--raw"]), "jam");
    assert_eq!(dev.exit(&["get", "copy", key, "--raw", "-o", "json"]), Some(2));
    assert!(dev.ok(&["touch", "copy", key, "--ttl", "90m"]).starts_with("ok, kept for at least 1 h 30 min;"));
    assert!(text(&dev.run(&["get", "copy", key, "-v"]).stderr).contains(", expires in 1 h "));
    assert!(dev.json(&["get", "copy", key])["expires_at_ms"].as_u64() > before["expires_at_ms"].as_u64());
    assert_eq!(dev.ok(&["delete-range", "copy", "--prefix", prefix]), "deleted 1 key\n");
    assert_eq!(dev.exit(&["touch", "copy", key, "--ttl", "1h"]), Some(3));
    assert_eq!(dev.ok(&["delete", "copy", key]), "ok, the key had no value\n");
}

#[test]
fn a_clean_stop_of_the_cluster_logs_no_warning() {
    let folder = tempfile::tempdir().unwrap();
    let mut dev = DevProcess::start(&folder.path().join("data"));
    dev.ok(&["keyspace", "create", "k", "--mode", "async", "--groups", "3"]);
    dev.ok(&["put", "k", "key", "value"]);
    dev.process.signal(Signal::INT);
    assert!(until(TIMEOUT, || dev.process.exit_status()).unwrap().success());
    let log = dev.process.log();
    let (_, stopping) = log.split_once("stopping the cluster").unwrap();
    assert_eq!(stopping.trim(), "");
}

fn status_and_failovers(dev: &DevProcess) {
    let status = dev.json(&["status", "users"]);
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3));
    let groups = status["groups"].as_array().unwrap();
    assert_eq!(groups.len(), 8);
    assert!(groups.iter().all(|group| group["ready"] == true), "{status}");
    assert!(dev.ok(&["status"]).contains("users"));
    dev.ok(&["keyspace", "create", "full", "--groups", "1", "--max-bytes", "1KB"]);
    dev.ok(&["put", "full", "key", &"x".repeat(2000)]);
    until(TIMEOUT, || (dev.exit(&["status", "--check"]) == Some(2)).then_some(())).unwrap();
    assert!(dev.ok(&["status", "full"]).starts_with("CRITICAL: The only group rejects new data"));
    dev.ok(&["keyspace", "drop", "full", "--yes"]);
    assert!(dev.ok(&["failover", "report"]).contains("no loss certificates"));
    assert_eq!(dev.exit(&["failover", "force", "g1", "n1"]), Some(2), "--accept-loss is required");
}

fn a_small_benchmark(dev: &DevProcess) {
    for extra in [["--workload", "F"], ["--pipeline", "4"], ["--workload", "E"]] {
        let mut arguments = vec!["bench", "--duration", "500ms", "--clients", "4", "--records", "500"];
        arguments.extend(extra);
        let report = dev.json(&arguments);
        assert!(report["operations_per_second"].as_f64().unwrap() > 0.0, "{report}");
        assert_eq!(report["errors"].as_array().map(Vec::len), Some(0), "{report}");
    }
}

#[test]
fn without_a_cluster_the_error_names_fulcrum_dev() {
    let output = Command::new(FULCRUM)
        .args(["get", "k", "x", "--deadline", "300ms", "--router", "127.0.0.1:1"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(6), "{output:?}");
    assert!(text(&output.stderr).contains("fulcrum dev"), "{output:?}");
}

#[test]
fn a_check_without_a_cluster_has_exit_code_3() {
    let arguments = ["status", "--check", "--deadline", "100ms", "--router", "127.0.0.1:1"];
    assert_eq!(Command::new(FULCRUM).args(arguments).output().unwrap().status.code(), Some(3));
}

#[test]
fn usage_errors_have_exit_code_2() {
    let run = |arguments: &[&str]| Command::new(FULCRUM).args(arguments).output().unwrap();
    assert_eq!(run(&["get"]).status.code(), Some(2));
    assert_eq!(run(&["dev", "--listen", "0.0.0.0:0"]).status.code(), Some(2));
    let help = run(&["--help"]);
    assert_eq!(help.status.code(), Some(0));
    assert!(text(&help.stdout).contains("Exit codes:"));
    let completions = text(&run(&["completions", "bash"]).stdout);
    assert!(completions.contains("fulcrum") && completions.contains("resolve"), "{completions}");
    let language = text(&run(&["txn", "run", "--help"]).stdout);
    assert!(language.contains("if KEYSPACE KEY version = N"), "{language}");
}
