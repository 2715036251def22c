//! A full disk, tested on a small real file system.

use super::mirror::open_eager;
use super::reclaim::{eventually, key, overwrite, records, settle};
use crate::*;
use fulcrum_types::GroupId;
use std::fs;
use std::path::Path;
use std::process::Command;

const NAME: &str = "tests::full::a_full_disk_keeps_its_reserve_and_recovers_after_deletes";
/// Environment variable with the path of the small file system. It is set only in the child process.
const PLACE: &str = "FULCRUM_TEST_SMALL_DISK";
const GROUP: GroupId = GroupId(1);

/// The test re-runs itself in a child process with its own mount namespace. The child mounts a small file system and
/// fills it.
#[test]
fn a_full_disk_keeps_its_reserve_and_recovers_after_deletes() {
    if let Some(place) = std::env::var_os(PLACE) {
        return fill_up(Path::new(&place));
    }
    let place = tempfile::tempdir().unwrap();
    let script = "mount -t tmpfs -o size=24m none \"$1\" || exit 77; shift; exec \"$@\"";
    let mut child = Command::new("unshare");
    child.args(["-rm", "sh", "-c", script, "sh"]).arg(place.path());
    child.arg(std::env::current_exe().unwrap()).args(["--exact", NAME]);
    let output = match child.env(PLACE, place.path()).output() {
        Ok(output) => output,
        Err(e) => return fulcrum_test_support::skip::report("mounts", &format!("cannot run `unshare` ({e})")),
    };
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    if !said.contains("running 1 test") {
        return fulcrum_test_support::skip::report("mounts", &format!("cannot mount a small file system: {said}"));
    }
    assert!(output.status.success(), "{said}");
}

/// One group fills the disk, so a merge of all its tables at once would not fit.
fn fill_up(disk: &Path) {
    let (data, foreign) = (disk.join("data"), disk.join("foreign"));
    let (mut store, done) = open_eager(&data, 64 << 20);
    let mut written = 0;
    while store.fullness() == Fullness::Normal {
        overwrite(&mut store, &done, GROUP, written..written + 50);
        written += 50;
    }
    assert!(written > 6_000, "only {written} records of 2 KiB fit into 24 MiB");
    drop(store);
    let (mut store, done) = open_eager(&data, 64 << 20);
    assert_eq!(records(&store, GROUP), written as usize);
    // Another program takes the reserve.
    fs::write(&foreign, vec![1; 24 << 20]).unwrap_err();
    let removal = std::thread::spawn(move || {
        (0..written).step_by(2).for_each(|record| store.delete(Space::State, key(GROUP, record)));
        settle(&mut store, &done);
        store
    });
    #[expect(clippy::disallowed_methods, reason = "the writes must first find the disk full")]
    std::thread::sleep(std::time::Duration::from_millis(300));
    fs::remove_file(&foreign).unwrap();
    let mut store = removal.join().unwrap();
    let free = || crate::DiskSpace::of(disk).unwrap().free;
    eventually(&mut store, |store| store.fullness() == Fullness::Normal && free() > 10 << 20);
    assert_eq!(records(&store, GROUP), written as usize / 2);
}
