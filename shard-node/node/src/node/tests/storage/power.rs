//! Cuts the power at every fsync of the journal, checkpoints, merges and recovery.
//!
//! A child process writes to a store. A preloaded library stops it before each fsync, and the test then builds the
//! directories that a power loss could leave. A file has its content as of its last fsync. Each folder has its names as
//! of its last fsync, or its current names.

use super::group::{GROUP, entry, machine};
use super::open_eager;
use bytes::Bytes;
use fulcrum_replication::{HardState, LogChange};
use fulcrum_storage::*;
use fulcrum_types::{GroupId, Index};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};

const NAME: &str = "node::tests::storage::power::a_power_loss_at_any_fsync_loses_no_acknowledged_write";
/// Environment variable with the data directory. It is set only in the child process.
const PLACE: &str = "FULCRUM_TEST_DATA_DIRECTORY";
const BATCHES: u64 = 90;
/// A group without a log. Its state passes through the journal.
const LEADERLESS: GroupId = GroupId(7);
/// The leaderless group is removed after every so many batches.
const REMOVED_EVERY: u64 = 40;

/// Replaces each fsync by a line on the standard output and a read of the standard input.
const LIBRARY: &str = r#"
#include <pthread.h>
#include <stdio.h>
#include <unistd.h>
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
int fsync(int file) {
    char answer;
    pthread_mutex_lock(&lock);
    dprintf(1, "\nfsync %d\n", file);
    int result = read(0, &answer, 1) - 1;
    pthread_mutex_unlock(&lock);
    return result;
}
int fdatasync(int file) { return fsync(file); }
"#;

fn object(n: u64) -> Bytes {
    state_key(LEADERLESS, Generation(0), StateKind::Object, &n.to_be_bytes())
}

/// The child process. It crashes twice, so that recovery is cut too.
fn write(path: &Path) {
    for batches in [1..=30, 31..=60, 61..=BATCHES] {
        let (mut store, done) = open_eager(path, 8 * 1024);
        let opened = GroupStore::open(&store, GROUP).unwrap();
        let (mut group, mut machine) = replay(&mut store, opened);
        for n in batches {
            group.change(&mut store, &LogChange::HardState(HardState::default())).unwrap();
            group.change(&mut store, &LogChange::Append(vec![entry(1, n), entry(1, n + 1)])).unwrap();
            group.change(&mut store, &LogChange::Truncate { from: Index(n + 1) }).unwrap();
            // A lagging peer needs the compacted entries during every other ten batches.
            group.keep_for_peers((n / 10 % 2 == 1).then_some(Index(n - n % 10)));
            machine.apply(&mut store, &entry(1, n)).unwrap();
            if let Some(old) = n.checked_sub(3).map(|old| entry(1, old)) {
                group.change(&mut store, &LogChange::Compact { through: old.position, time: old.time }).unwrap();
            }
            if n.is_multiple_of(REMOVED_EVERY) {
                GroupStore::remove(&mut store, LEADERLESS, KeptRecords::Nothing);
            }
            store.put(Space::State, object(n), vec![n as u8; 1000].into());
            super::settle(&mut store, &done);
            std::io::stdout().write_all(format!("acknowledged {n}\n").as_bytes()).unwrap();
        }
    }
}

/// Applies the entries that the stored state lacks.
fn replay(store: &mut Store, opened: OpenedGroup) -> (GroupStore, crate::kv::state_machine::StateMachine) {
    let mut machine = machine(store, &opened.storage);
    let applied = machine.applied().position.index;
    for entry in opened.log.iter().filter(|entry| entry.position.index > applied) {
        machine.apply(store, entry).unwrap();
    }
    (opened.storage, machine)
}

/// Checks that a directory holds exactly some prefix of the batches, with all acknowledged ones.
fn check(path: &Path, acknowledged: u64, checksums: &[u64]) {
    let (mut store, _done) = open_eager(path, 1 << 20);
    let opened = GroupStore::open(&store, GROUP).unwrap();
    let (group, machine) = replay(&mut store, opened);
    let Index(last) = group.last();
    assert!(last >= acknowledged, "the log ends at {last}, but {acknowledged} was acknowledged");
    assert_eq!(machine.checksum(&store).unwrap(), checksums[last as usize]);
    let objects = store.range(Space::State, &object(0), &object(u64::MAX)).map(|record| record.unwrap().0);
    assert!(objects.eq(((last - last % REMOVED_EVERY).max(1)..=last).map(object)), "wrong objects after batch {last}");
}

/// The checksum of the state after each number of entries.
fn expected_checksums() -> Vec<u64> {
    let mut store = super::group::open(&MemoryDisk::new());
    let mut machine = machine(&store, &GroupStore::open(&store, GROUP).unwrap().storage);
    let empty = machine.checksum(&store).unwrap();
    let after = |n| machine.apply(&mut store, &entry(1, n)).map(|_| machine.checksum(&store).unwrap()).unwrap();
    std::iter::once(empty).chain((1..=BATCHES).map(after)).collect()
}

/// The entries of a folder: name, inode, and whether it is a folder.
type Names = Vec<(OsString, u64, bool)>;

fn names(folder: &Path) -> Names {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name(), entry.ino(), entry.file_type().unwrap().is_dir())).collect()
}

/// What has reached the disk, by inode.
#[derive(Default)]
struct Synced {
    files: BTreeMap<u64, Vec<u8>>,
    folders: BTreeMap<u64, Names>,
}

impl Synced {
    fn add(&mut self, path: &Path) {
        let found = fs::metadata(path).unwrap();
        if found.is_dir() {
            self.folders.insert(found.ino(), names(path));
        } else {
            self.files.insert(found.ino(), fs::read(path).unwrap());
        }
    }

    /// Builds the folder `live` as a power loss leaves it. Bit `d` of `current` keeps the current names at depth `d`.
    fn build(&self, live: &Path, inode: u64, current: u32, to: &Path) {
        let synced = || self.folders.get(&inode).cloned().unwrap_or_default();
        for (name, inode, is_folder) in if current & 1 == 1 { names(live) } else { synced() } {
            if is_folder {
                fs::create_dir(to.join(&name)).unwrap();
                self.build(&live.join(&name), inode, current >> 1, &to.join(&name));
            } else {
                fs::write(to.join(name), self.files.get(&inode).map_or(&[][..], Vec::as_slice)).unwrap();
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_power_loss_at_any_fsync_loses_no_acknowledged_write() {
    if let Some(place) = std::env::var_os(PLACE) {
        return write(Path::new(&place));
    }
    // The test tells files apart by their inodes, and only this file system never reuses them.
    let disk = tempfile::tempdir_in("/dev/shm").unwrap();
    let tools = tempfile::tempdir().unwrap();
    fs::write(tools.path().join("stop.c"), LIBRARY).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o", "stop.so", "stop.c"]).current_dir(&tools).status();
    assert!(compiled.unwrap().success());
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args(["--ignored", "--exact", NAME])
        .env("LD_PRELOAD", tools.path().join("stop.so"))
        .env(PLACE, disk.path().join("data"));
    let mut child = child.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (checksums, root) = (expected_checksums(), disk.path().metadata().unwrap().ino());
    let (mut synced, mut acknowledged, mut cuts) = (Synced::default(), 0, 0);
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap) {
        acknowledged = line.strip_prefix("acknowledged ").map_or(acknowledged, |n| n.parse().unwrap());
        let Some(file) = line.strip_prefix("fsync ") else { continue };
        for current in [0b000, 0b011, 0b101, 0b111] {
            let crashed = tempfile::tempdir_in("/dev/shm").unwrap();
            synced.build(disk.path(), root, current, crashed.path());
            check(&crashed.path().join("data"), acknowledged, &checksums);
        }
        synced.add(Path::new(&format!("/proc/{}/fd/{file}", child.id())));
        child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        cuts += 1;
    }
    assert!(child.wait().unwrap().success());
    assert!(acknowledged == BATCHES && cuts > 2 * BATCHES, "{cuts} cuts, {acknowledged} batches");
}
