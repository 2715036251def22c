//! Tests which moment `scan` and `export` show.

use crate::support::{DevProcess, begin, fulcrum, text};
use std::io::Read;

#[test]
#[ignore = "slow"]
fn an_export_of_a_snapshot_lacks_the_writes_during_it() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(folder.path());
    dev.ok(&["keyspace", "create", "big", "--groups", "1"]);
    let value = "v".repeat(200_000);
    let lines: Vec<String> = (100..200).map(|number| format!("k{number}\t{value}\n")).collect();
    assert!(fulcrum(&dev.router, &["import", "big", "-"], lines.concat().as_bytes()).status.success());

    // The full pipe stops the export long before its last page.
    let mut export = begin(&dev.router, &["export", "big", "--snapshot"]);
    export.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    dev.ok(&["put", "big", "later", "v"]);
    let exported = export.wait_with_output().unwrap();
    assert!(text(&exported.stderr).contains("exported 100 records"), "{}", text(&exported.stderr));

    assert_eq!(dev.ok(&["scan", "big", "--snapshot", "--count"]), "101\n");
    let last = dev.run(&["scan", "big", "--snapshot", "--reverse", "--limit", "1", "-v"]);
    assert!(text(&last.stderr).contains("snapshot read") && !text(&last.stderr).contains("unknown"), "{last:?}");
    assert!(text(&last.stdout).contains("later") && text(&last.stderr).contains("raise --limit"), "{last:?}");
    assert!(text(&dev.run(&["scan", "big", "--snapshot", "--resume", "61"]).stderr).contains("cannot be used with"));

    dev.ok(&["keyspace", "create", "carts", "--mode", "leaderless", "--groups", "1"]);
    let rejected = dev.run(&["scan", "carts", "--snapshot"]);
    assert!(!rejected.status.success() && text(&rejected.stderr).contains("leaderless"), "{rejected:?}");
}

#[test]
#[ignore = "slow"]
fn an_export_lacks_a_transaction_during_it_unless_it_may_be_torn() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(folder.path());
    dev.ok(&["keyspace", "create", "big", "--groups", "2"]);
    let value = "v".repeat(200_000);
    let lines: Vec<String> = (100..400).map(|number| format!("k{number}\t{value}\n")).collect();
    assert!(fulcrum(&dev.router, &["import", "big", "-"], lines.concat().as_bytes()).status.success());
    let write_both_ends = |value: u32| {
        let script = format!("put big a {value}\nput big z {value}\n");
        assert!(fulcrum(&dev.router, &["txn", "run", "-"], script.as_bytes()).status.success());
    };

    for (arguments, last) in [(&["export", "big"][..], "z\t1"), (&["export", "big", "--allow-torn"][..], "z\t2")] {
        write_both_ends(1);
        // The full pipe stops the export long before its last page.
        let mut export = begin(&dev.router, arguments);
        let mut first = [0; 3];
        export.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
        write_both_ends(2);
        let exported = export.wait_with_output().unwrap();
        assert_eq!(&first, b"a\t1");
        assert_eq!(text(&exported.stdout).lines().last(), Some(last), "{}", text(&exported.stderr));
    }

    for (flags, is_whole) in [(&[][..], true), (&["--allow-torn"][..], false), (&["--level", "eventual"][..], false)] {
        let scan = |output: &[&str]| dev.run(&[&["scan", "big", "--prefix", "a"][..], output, flags].concat());
        assert_eq!(text(&scan(&["-v"]).stderr).contains("read, whole, "), is_whole, "{flags:?}");
        let json: serde_json::Value = serde_json::from_slice(&scan(&["-o", "json"]).stdout).unwrap();
        assert_eq!(json["receipts"][0]["whole"] == true, is_whole, "{flags:?}");
    }
}
