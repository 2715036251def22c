//! A start refuses a directory of another format, and changes nothing in it.

use super::files;
use super::mirror::{open_disk, owner};
use crate::disks::{self, Callbacks};
use crate::keys::log_key;
use crate::record::{add_checksum, checksum, encode_record};
use crate::*;
use bytes::Bytes;
use fulcrum_types::{Command, Entry, GroupId, Index, LogPosition, Payload, ReplicatedTime, codec};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

type Stored = (Space, Bytes, Bytes);

fn applied(group: u64, record: &[u8]) -> Stored {
    (Space::State, state_key(GroupId(group), Generation(0), StateKind::Applied, &[]), Bytes::copy_from_slice(record))
}

fn present(group: u64) -> Stored {
    applied(group, &codec::encode(&Applied::default()))
}

fn entry(command: Bytes) -> Stored {
    let entry = Entry { position: LogPosition::new(1, 1), time: ReplicatedTime(1), payload: Payload::Command(command) };
    (Space::Log, log_key(GroupId(1), Index(1)), encode_record(&vec![entry]))
}

/// Returns a directory with these records: in the tables after a clean shutdown, or in the journal after a crash.
fn directory_with(records: &[Stored], is_clean: bool) -> TempDir {
    let directory = files::temporary();
    let (backend, _, done) = open_disk(directory.path());
    let mut store = Store::new(Box::new(backend));
    for (space, key, record) in records {
        store.put(*space, key.clone(), record.clone());
    }
    store.require(Durability::Synced);
    let id = store.close_iteration().unwrap();
    done.recv().unwrap().result.unwrap();
    store.persisted(id);
    drop(store);
    if is_clean {
        Store::new(Box::new(open_disk(directory.path()).0)).close().unwrap();
    }
    directory
}

fn start(path: &Path) -> Result<(), StorageError> {
    let callbacks = Callbacks { notifier: Arc::new(|_| {}), wake: Arc::new(|| {}), on_throttle: Arc::new(|| {}) };
    disks::current().open(path, &owner(), DiskOptions::default(), callbacks).map(drop)
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Returns the error of a start, which must change nothing.
fn refusal(path: &Path) -> StorageError {
    let contents = || Vec::from_iter(files::all(path).into_iter().map(|file| (fs::read(&file).unwrap(), file)));
    let before = (contents(), mode(path));
    let error = start(path).unwrap_err();
    assert!((contents(), mode(path)) == before, "the refused start has changed the directory");
    error
}

#[test]
fn one_bad_record_does_not_stop_the_node() {
    for records in [
        vec![applied(1, &[1, 2, 3, 4, 5]), present(2)],
        vec![entry(Bytes::from_static(b"unknown")), present(2)],
        vec![entry(Command::Forget(Vec::new()).encode()), applied(2, &[0xff])],
    ] {
        start(directory_with(&records, false).path()).unwrap();
    }
}

#[test]
fn a_manifest_with_valid_checksums_is_never_taken_for_damage() {
    let directory = directory_with(&[present(1)], true);
    let root = directory.path().join("checkpoint");
    let mut newer = fs::read(&root).unwrap();
    let middle = newer.len() / 2;
    newer[0] += 1;
    newer[middle] += 1;
    let unknown_delta = encode_record(&(false, 0_usize, 0_u32, Bytes::from_static(b"\x01?")));

    for content in [newer, add_checksum(b"?").repeat(2), unknown_delta.repeat(2)] {
        fs::write(&root, content).unwrap();
        assert_eq!(refusal(directory.path()), StorageError::UndecodableStore { file: root.display().to_string() });
    }
}

#[test]
fn a_journal_with_valid_checksums_is_never_taken_for_damage() {
    let directory = directory_with(&[present(1)], false);
    let tag = directory::Directory::inspect(directory.path()).unwrap().tag();
    files::edit(&directory.path().join(files::JOURNALS[0]), |frame| {
        // Give the first change an unknown space, and correct both checksums.
        let length = u64::from_be_bytes(frame[24..32].try_into().unwrap()) as usize;
        frame[40] = 0x7e;
        let of_changes = checksum(tag, &frame[40..40 + length]);
        frame[32..36].copy_from_slice(&of_changes.to_be_bytes());
        let of_header = checksum(tag, &frame[..36]);
        frame[36..40].copy_from_slice(&of_header.to_be_bytes());
    });
    assert!(matches!(refusal(directory.path()), StorageError::UndecodableStore { .. }));
}

#[test]
fn only_the_owner_can_read_a_new_or_an_existing_directory() {
    let parent = files::temporary();
    let path = parent.path().join("data");
    drop(open_disk(&path));
    assert_eq!([mode(&path), mode(&path.join("tables")), mode(&path.join(files::JOURNALS[0]))], [0o700, 0o700, 0o600]);

    fs::set_permissions(&path, fs::Permissions::from_mode(0o775)).unwrap();
    start(&path).unwrap();
    assert_eq!(mode(&path), 0o700);
}
