//! Uses the real binary on leaderless keyspaces: siblings, counters, files, backups and the benchmark.

use crate::support::{DevProcess, fulcrum, text};
use serde_json::{Value, json};
use std::path::Path;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The values of a key with their expiry times, sorted.
fn siblings(dev: &DevProcess, keyspace: &str, key: &str) -> Vec<(String, Option<u64>)> {
    let got = dev.json(&["get", keyspace, key]);
    let sibling = |one: &Value| (one["value"].as_str().unwrap().to_owned(), one["expires_at_ms"].as_u64());
    let mut siblings: Vec<_> = got["siblings"].as_array().unwrap().iter().map(sibling).collect();
    siblings.sort();
    siblings
}

#[test]
#[ignore = "slow"]
fn leaderless_keyspaces_work_with_all_commands() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    for line in [
        "keyspace create carts --groups 2 --mode leaderless",
        "keyspace create stock --groups 1 --mode leaderless --conflicts counter --write-quorum 3 --read-quorum 1",
        "keyspace create orders --groups 1",
    ] {
        dev.ok(&words(line));
    }
    siblings_are_shown_and_merged(&dev);
    counters_are_incremented(&dev);
    // Two of the three siblings have the same value, and one of these expires.
    for line in ["put carts bob tea", "put carts bob tea --blind --ttl 1h", "put carts bob jam --blind"] {
        dev.ok(&words(line));
    }
    assert_eq!(siblings(&dev, "carts", "bob").len(), 3);
    a_restore_keeps_siblings_counters_and_options(&dev, folder.path());
    an_import_keeps_the_siblings_of_an_export(&dev);
    the_benchmark_replaces_siblings(&dev);
}

fn siblings_are_shown_and_merged(dev: &DevProcess) {
    for line in ["put carts alice figs", "put carts alice apples", "put carts alice pears --blind"] {
        dev.ok(&words(line));
    }
    let got = dev.run(&words("get carts alice"));
    let (values, hint) = (text(&got.stdout), text(&got.stderr));
    let mut values: Vec<&str> = values.lines().collect();
    values.sort_unstable();
    assert_eq!((got.status.code(), values), (Some(10), vec!["apples", "pears"]));
    let raw = dev.run(&words("get carts alice --raw"));
    assert_eq!((raw.status.code(), text(&raw.stdout).as_str()), (Some(10), ""));
    assert_eq!(dev.ok(&words("scan carts")).matches("2 siblings").count(), 2);

    // The suggested command replaces the two siblings, but not a later one.
    dev.ok(&words("put carts alice plums --blind"));
    let suggested = hint.trim().rsplit_once("fulcrum ").unwrap().1;
    dev.ok(&words(&suggested.replace("VALUE", "apples,pears")));
    let expected = [("apples,pears".to_owned(), None), ("plums".to_owned(), None)];
    assert_eq!(siblings(dev, "carts", "alice"), expected);
    dev.ok(&words("delete carts alice --blind"));
    assert_eq!(siblings(dev, "carts", "alice"), expected);
    assert_eq!(dev.ok(&words("delete carts alice")), "ok\n");
    assert_eq!(dev.exit(&words("get carts alice")), Some(3));

    let rejected = text(&dev.run(&words("cas carts alice 1 --expect-absent")).stderr);
    assert!(rejected.contains("leaderless keyspaces do not support conditions"), "{rejected}");
}

fn counters_are_incremented(dev: &DevProcess) {
    for keyspace in ["stock", "orders"] {
        assert_eq!(dev.ok(&["increment", keyspace, "apples"]), "1\n");
        assert_eq!(dev.json(&["increment", keyspace, "apples", "-8"])["value"], "-7");
        assert_eq!(dev.ok(&["get", keyspace, "apples"]), "-7\n");
        assert_eq!(dev.ok(&["increment", keyspace, "zero", "0"]), "0\n");
    }
    assert_eq!(dev.exit(&words("increment carts apples")), Some(1));
    assert_eq!(dev.exit(&words("increment orders zero -1 --at-least 0")), Some(4));
    assert_eq!(dev.ok(&words("increment orders calls -1 --at-least -1 --ttl 1h")), "-1\n");
    let transfer =
        ["txn", "run", "-e", "increment orders calls -1 at-least -2", "-e", "increment orders sold 1 ttl 1h"];
    assert_eq!([dev.exit(&transfer), dev.exit(&transfer)], [Some(0), Some(4)]);
    for (key, value) in [("calls", "-2"), ("sold", "1")] {
        let got = dev.json(&["get", "orders", key]);
        assert!(got["value"] == value && got["expires_at_ms"].as_u64() > Some(0), "{got}");
    }
}

fn a_restore_keeps_siblings_counters_and_options(dev: &DevProcess, folder: &Path) {
    let (all, one) = (folder.join("all"), folder.join("one"));
    let (all, one) = (all.to_str().unwrap(), one.to_str().unwrap());
    assert_eq!(dev.json(&["backup", "create", one, "--keyspace", "carts"])["keys"], 3);
    let made = dev.json(&["backup", "create", all]);
    for keyspace in made["keyspaces"].as_array().unwrap() {
        let is_scanned = keyspace["receipt"].as_str().unwrap().starts_with("not of one moment");
        assert_eq!(is_scanned, keyspace["name"] != "orders", "{made}");
    }
    dev.ok(&["backup", "verify", all]);
    let renamed = words("--as carts=carts2 --as stock=stock2 --as orders=orders2");
    // The second restore neither duplicates siblings nor adds to counters.
    for flags in [&[][..], &["--over-existing", "--yes"]] {
        let restored = dev.ok(&[&["backup", "restore", all], &renamed[..], flags].concat());
        assert_eq!(restored.matches("no differences").count(), 3, "{restored}");
        assert_eq!(siblings(dev, "carts2", "bob"), siblings(dev, "carts", "bob"));
        assert_eq!(dev.ok(&words("increment stock2 apples 10")), "3\n");
    }
    let options = &dev.json(&words("keyspace show stock2"))["options"];
    let restored = [&options["conflicts"], &options["write_quorum"], &options["read_quorum"]];
    assert_eq!(json!(restored), json!(["counter", 3, 1]));
}

fn an_import_keeps_the_siblings_of_an_export(dev: &DevProcess) {
    let import = |line: &str, input: &[u8]| fulcrum(&dev.router, &words(line), input).status.code();
    let exported = dev.run(&words("export carts"));
    assert!(text(&exported.stderr).contains("keys with siblings"), "{exported:?}");
    assert_eq!(import("import orders2 -", &exported.stdout), Some(4));

    // An interrupted import has written one sibling. Each repeated import leaves all of them, once.
    assert_eq!(import("import carts2 - --replace", b"bob\tjam\n"), Some(0));
    assert_eq!(dev.ok(&words("get carts2 bob")), "jam\n");
    for line in ["import carts2 -", "import carts2 -", "import carts2 - --replace", "import carts2 - --siblings"] {
        assert_eq!(import(line, &exported.stdout), Some(0));
        assert_eq!(siblings(dev, "carts2", "bob"), siblings(dev, "carts", "bob"));
    }
    assert_eq!(import("import orders2 - --siblings", b""), Some(2));
    assert_eq!(import("import stock2 - --keep-going --replace", b"apples\t40\npears\tmany\n"), Some(7));
    assert_eq!(dev.ok(&words("get stock2 apples")), "40\n");
}

fn the_benchmark_replaces_siblings(dev: &DevProcess) {
    dev.ok(&words("bench carts2 --workload A --records 2 --clients 4 --duration 500ms"));
    let rows = dev.json(&words("scan carts2"));
    let siblings = rows["rows"].as_array().unwrap().iter().map(|row| row["siblings"].as_u64().unwrap());
    // Only concurrent puts leave siblings. Without contexts, each put would add one.
    assert!(siblings.max().unwrap() <= 16, "{rows}");
}
