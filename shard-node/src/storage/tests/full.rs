//! A full disk, tested on a small real file system.

use super::crash::prefix;
use super::mirror::open_with;
use crate::storage::*;
use bytes::Bytes;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::Receiver;
use std::time::Duration;

const NAME: &str = "storage::tests::full::a_full_disk_is_reported_and_loses_no_acknowledged_write";
/// Environment variable with the path of the small file system. It is set only in the child process.
const PLACE: &str = "FULCRUM_TEST_SMALL_DISK";
const BALLAST_MIB: usize = 12;

/// The test re-runs itself in a child process with its own mount namespace. The child mounts a small file system and
/// fills it.
#[test]
fn a_full_disk_is_reported_and_loses_no_acknowledged_write() {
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
        Err(e) => return eprintln!("skipped: cannot run `unshare` ({e})"),
    };
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    if !said.contains("running 1 test") {
        return eprintln!("skipped: cannot mount a small file system: {said}");
    }
    assert!(output.status.success(), "{said}");
}

fn open(path: &Path) -> Result<(Store, Receiver<BatchDone>), StorageError> {
    let (backend, _, done) = open_with(path, 1024 * 1024)?;
    Ok((Store::new(Box::new(backend)), done))
}

/// Writes batch `n` in the form that [`prefix`] expects, with 32 KiB of data.
fn write(store: &mut Store, done: &Receiver<BatchDone>, n: u64) -> Result<(), StorageError> {
    let key = Bytes::copy_from_slice(&n.to_be_bytes());
    let noise = (0..32 * 1024u64).map(|i| (i.wrapping_mul(n + 77) >> 3) as u8);
    store.put(Space::Log, key.clone(), noise.collect());
    store.put(Space::Meta, Bytes::from_static(b"last"), key);
    let id = store.flush(Durability::Synced).unwrap();
    let done = done.recv_timeout(Duration::from_secs(60)).expect("every batch must be reported as done or failed");
    done.result?;
    store.persisted(id);
    Ok(())
}

fn fill_up(disk: &Path) {
    let data = disk.join("data");
    let ballast = disk.join("ballast");
    fs::write(&ballast, vec![1; BALLAST_MIB << 20]).unwrap();
    let (mut store, done) = open(&data).unwrap();
    let mut acknowledged = 0;
    let error = loop {
        match write(&mut store, &done, acknowledged + 1) {
            Ok(()) => acknowledged += 1,
            Err(error) => break error,
        }
        assert!(acknowledged < 10_000, "the disk did not fill");
    };
    let path = data.display().to_string();
    assert_eq!(error, StorageError::Full { path: path.clone() });
    assert!(acknowledged > 10, "only {acknowledged} writes were acknowledged");
    assert_eq!(store.close(), Err(error), "the failed write must not be retried");
    // Without free space, a restart may succeed or report the full disk. It must not lose data.
    match open(&data) {
        Ok((store, _)) => assert!(prefix(&store) >= acknowledged),
        Err(error) => assert_eq!(error, StorageError::Full { path }),
    }
    fs::remove_file(&ballast).unwrap();
    let (mut store, done) = open(&data).unwrap();
    let left = prefix(&store);
    assert!((acknowledged..=acknowledged + 1).contains(&left));
    write(&mut store, &done, left + 1).unwrap();
    store.close().unwrap();
    assert_eq!(prefix(&open(&data).unwrap().0), left + 1);
}
