//! Tests `scan --snapshot` and `export --snapshot`.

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
