//! Tests that records are unchanged after export and import. Also tests that an export to a device, pipe or link does
//! not replace it with a regular file.

use crate::support::{DevProcess, fulcrum, text};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "slow"]
fn records_are_unchanged_after_export_and_import() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    for (keyspace, mode) in [("from", "sync"), ("to", "sync"), ("fast", "async")] {
        dev.ok(&["keyspace", "create", keyspace, "--mode", mode]);
    }
    a_read_without_a_session_finds_the_last_write(&dev);
    exports_can_be_imported(&dev, folder.path());
    values_are_imported_unchanged(&dev);
    devices_pipes_and_links_are_not_replaced(&dev, folder.path());
}

#[test]
#[ignore = "slow"]
fn an_import_replaces_a_different_value_only_on_request() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    let ordered = ["sync", "async", "raft"].map(|mode| (mode, vec!["--mode", mode]));
    let leaderless = ["siblings", "last_writer_wins", "counter"]
        .map(|name| (name, vec!["--mode", "leaderless", "--conflicts", name]));
    for (name, options) in ordered.into_iter().chain(leaderless) {
        dev.ok(&[&["keyspace", "create", name, "--groups", "1"], &options[..]].concat());
        let import = |rows: &str, flags: &[&str], code| {
            let arguments = ["import", name, "-", "--no-header", "--key-column", "1", "--value-column", "2"];
            let output = fulcrum(&dev.router, &[&arguments, flags].concat(), rows.as_bytes());
            assert_eq!(output.status.code(), Some(code), "{name}: {output:?}");
            text(&output.stderr)
        };
        import("a,1\n", &[], 0);
        let repeated = import("a,1\nb,2\nb,2\n", &[], 0);
        assert!(repeated.contains("imported 1 record") && repeated.contains("kept 2 equal values"), "{repeated}");

        let stopped = import("a,9\nc,3\nc,9\n", &[], 4);
        for part in ["line 1: the key a has a different", "line 3: the key c", "imported 1 record", "--replace"] {
            assert!(stopped.contains(part), "{name}: {stopped}");
        }
        import("a,9\nd,4\n", &["--keep-going", "--batch", "1", "--parallel", "1"], 7);
        import("a,9\ne,5\n", &["--if-absent"], 0);
        import("b,7\nb,8\n", &["--replace"], 0);
        assert_eq!(dev.ok(&["export", name]), "a\t1\nb\t8\nc\t3\nd\t4\ne\t5\n", "{name}");
    }
}

#[test]
fn a_script_can_have_a_byte_order_mark_and_crlf() {
    let checked = fulcrum("127.0.0.1:1", &["txn", "run", "-", "--dry-run"], "\u{feff}put a k v\r\n".as_bytes());
    assert!(checked.status.success(), "{checked:?}");
}

#[test]
fn the_name_of_a_file_reaches_the_terminal_without_control_codes() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a\x1b]0;title\x07\n.tsv");
    fs::write(&file, "id\tname\n").unwrap();
    let checked = fulcrum("127.0.0.1:1", &["import", "users", file.to_str().unwrap(), "--dry-run"], b"");
    assert!(text(&checked.stderr).contains(r"a\x1b]0;title\x07\n.tsv: the first record"), "{checked:?}");
}

#[test]
fn a_dry_run_checks_the_whole_input_without_a_cluster() {
    let arguments = ["import", "users", "-", "--key-column", "id", "--dry-run"];
    let checked = fulcrum("127.0.0.1:1", &arguments, b"{\"id\":\"ada\"}\n\n{}\n{\"id\":\"ada\"}\n{\"id\":null}\n");
    assert!(checked.status.code() == Some(1) && text(&checked.stdout).contains("ada"), "{checked:?}");
    for part in ["line 3: no field", "line 4 repeats the key of line 1", "line 5: ", "2 valid records"] {
        assert!(text(&checked.stderr).contains(part), "{checked:?}");
    }
    assert!(fulcrum("127.0.0.1:1", &arguments, b"id,name\n7,Ada\n").status.success());
}

#[test]
fn a_dry_run_reports_elements_whose_fields_join_to_the_same_key() {
    let array = br#"[{"a":"x/y","b":{"c":"z"}}, {"a":"x","b":{"c":"y/z"}}]"#;
    let check = |key| fulcrum("127.0.0.1:1", &["import", "users", "-", "--key", key, "--dry-run"], array);
    assert_eq!(check("<a>/<b.c>").status.code(), Some(4));
    let joined = text(&check("<a>/<b.c>").stderr);
    assert!(joined.contains("element 2 repeats the key of element 1") && joined.contains("use a tuple"), "{joined}");
    let tuples = check(r#"("<a>", "<b.c>")"#);
    assert!(
        text(&tuples.stdout).contains(r#"("x", "y/z")"#) && !text(&tuples.stderr).contains("warning"),
        "{tuples:?}"
    );
}

fn a_read_without_a_session_finds_the_last_write(dev: &DevProcess) {
    for number in 0..20 {
        let key = format!("k{number}");
        let put = dev.json(&["put", "fast", &key, "v"]);
        assert!(put["idempotency"]["client"].is_string(), "jq would round a number: {put}");
        let got = dev.json(&["get", "fast", &key]);
        assert_eq!(got["value"], "v", "{got}");
        assert_eq!((&got["receipt"]["achieved"], &got["receipt"]["role"]), (&json!("session"), &json!("primary")));
    }
}

fn exports_can_be_imported(dev: &DevProcess, folder: &Path) {
    dev.ok(&["put", "from", "{\"a\": 1}", ""]);
    dev.ok(&["put", "from", "00ff0a0d09", "ff000a0d5c", "--hex-key", "--hex"]);
    dev.ok(&["put", "from", "ключ 🗝 ", "zwei\nZeilen\r"]);
    dev.ok(&["put", "from", "(7)", "tuple"]);
    dev.ok(&["put", "from", "b\"(7)\"", "plain"]);
    dev.ok(&["put", "from", "lease", "v", "--ttl", "1d12h"]);
    let expires = dev.json(&["get", "from", "lease"])["expires_at_ms"].clone();
    assert!(expires.is_u64(), "{expires}");
    for name in ["x.tsv", "x.jsonl", "x.csv", "x.tsv.gz"] {
        let (before, after) = (folder.join(name), folder.join(format!("again-{name}")));
        dev.ok(&["export", "from", before.to_str().unwrap()]);
        assert_eq!(fs::metadata(&before).unwrap().permissions().mode() & 0o077, 0);
        dev.ok(&["import", "to", before.to_str().unwrap()]);
        dev.ok(&["export", "to", after.to_str().unwrap()]);
        assert!(fs::read(&before).unwrap() == fs::read(&after).unwrap(), "{name}");
        assert_eq!(dev.json(&["get", "to", "lease"])["expires_at_ms"], expires);
        dev.ok(&["keyspace", "drop", "to", "--yes"]);
        dev.ok(&["keyspace", "create", "to"]);
    }
}

fn values_are_imported_unchanged(dev: &DevProcess) {
    let import = |lines: &str| fulcrum(&dev.router, &["import", "to", "-", "--batch", "2"], lines.as_bytes());
    let numbers =
        "\u{feff}{\"key\":\"n\",\"value\":12345678901234567890.10}\n{\"key\":\"o\",\"value\":{\"b\":1, \"a\":null}}\n";
    let imported = import(numbers);
    assert!(imported.status.success(), "{imported:?}");
    assert_eq!(dev.ok(&["get", "to", "n"]), "12345678901234567890.10\n");
    assert_eq!(dev.ok(&["get", "to", "o"]), "{\"b\":1, \"a\":null}\n");
    let twice = import("{\"key\":\"n\",\"key\":\"m\",\"value\":\"v\"}\n");
    assert!(text(&twice.stderr).contains("duplicate field"), "{twice:?}");

    let expired = import("n\tgone\texpires_at_ms=1000000000000\n");
    assert!(expired.status.success() && text(&expired.stderr).contains("1 expired record"), "{expired:?}");
    assert!(!import("n\tgone\texpires_at_ms=4000000000\n").status.success(), "this expiry is in seconds");
    assert_eq!(dev.ok(&["get", "to", "n"]), "12345678901234567890.10\n");

    assert!(import("session\tv\texpires_at_ms=4102444800000\n").status.success());
    assert_eq!(import("session\tv\texpires_at_ms=4102444800001\n").status.code(), Some(4), "the expiry is later");

    let lines: String = (0..500).map(|n| format!("same\t{n}\nother{n}\t{n}\n")).collect();
    assert_eq!(import(&lines).status.code(), Some(4));
    assert_eq!(dev.ok(&["get", "to", "same"]), "0\n");
    let repeated = fulcrum(&dev.router, &["import", "to", "-", "--batch", "2", "--replace"], lines.as_bytes());
    assert!(repeated.status.success() && text(&repeated.stderr).contains("501 distinct keys"), "{repeated:?}");
    assert_eq!(dev.ok(&["get", "to", "same"]), "499\n", "the last line wins");
}

fn devices_pipes_and_links_are_not_replaced(dev: &DevProcess, folder: &Path) {
    let path = |name: &str| folder.join(name);
    let export = |name: &str| dev.ok(&["export", "from", path(name).to_str().unwrap(), "--format", "jsonl"]);
    std::os::unix::fs::symlink("target", path("link")).unwrap();
    export("link");
    assert!(path("link").is_symlink());
    let exported = fs::read_to_string(path("target")).unwrap();
    assert_eq!(exported.lines().count(), 6, "{exported}");

    assert!(Command::new("mkfifo").arg(path("pipe")).status().unwrap().success());
    let reader = std::thread::spawn({
        let pipe = path("pipe");
        move || fs::read_to_string(pipe).unwrap()
    });
    export("pipe");
    assert_eq!(reader.join().unwrap(), exported);
    assert!(fs::symlink_metadata(path("pipe")).unwrap().file_type().is_fifo());
    assert_eq!(dev.ok(&["export", "from", "/dev/stdout", "--format", "jsonl"]), exported);
}
