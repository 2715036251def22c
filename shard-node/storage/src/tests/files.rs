//! Test helpers for the files of a data directory.

use fastrand::Rng;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The names of the journal's files. After an open, batches go to the first.
pub(super) const JOURNALS: [&str; 2] = ["journal-0", "journal-1"];

/// Creates a temporary directory, in memory if possible. Opening a store takes dozens of fsyncs.
pub(crate) fn temporary() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| tempfile::tempdir().unwrap())
}

/// Returns all files below a directory, sorted. Omits the spare inodes, which have no content.
pub(super) fn all(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.ends_with("spare-inodes") {
            continue;
        }
        if path.is_dir() {
            found.extend(all(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Copies a data directory that is not in use.
pub(super) fn copy(directory: &Path) -> TempDir {
    let copy = temporary();
    copy_into(directory, copy.path());
    copy
}

/// Replaces a file in the directory `to` with its copy from the directory `from`.
pub(super) fn restore(from: &Path, to: &Path, name: &str) {
    fs::copy(from.join(name), to.join(name)).unwrap();
}

fn copy_into(from: &Path, to: &Path) {
    for path in all(from) {
        let target = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(path, target).unwrap();
    }
}

/// Changes the content of a file.
pub(super) fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Deletes the file `synced`. This simulates the worst case of a power loss, in which no write of that file reached the
/// disk.
pub(super) fn forget_synced(directory: &Path) {
    fs::remove_file(directory.join("synced")).unwrap();
}

/// Truncates the zeros at the end of a journal file to 400 bytes, which is more than any value in these tests. Small
/// files make the tests faster.
pub(super) fn trim(journal: &Path) {
    edit(journal, |bytes| {
        let written = bytes.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
        bytes.truncate(written + 400);
    });
}

/// Damages a file in one of several random ways. Returns a description.
pub(super) fn damage(path: &Path, random: &mut Rng) -> String {
    let mut bytes = fs::read(path).unwrap();
    let length = bytes.len() as u64;
    let at = random.u64(..length.max(1)) as usize;
    let end = (at + 1 + random.usize(..600)).min(bytes.len());
    let what = match random.u64(..if bytes.is_empty() { 2 } else { 7 }) {
        0 => {
            fs::remove_file(path).unwrap();
            return "removed".into();
        }
        1 => {
            bytes.extend((0..1 + random.u64(..300)).map(|_| random.u8(..)));
            "grown".to_owned()
        }
        2 => {
            bytes[at] ^= 1 << random.u64(..8);
            format!("bit flipped at {at}")
        }
        3 => {
            bytes[at..end].fill(0);
            format!("zeros from {at} to {end}")
        }
        4 => {
            bytes[at..end].fill_with(|| random.u8(..));
            format!("noise from {at} to {end}")
        }
        5 => {
            bytes.truncate(at);
            format!("truncated at {at}")
        }
        _ => {
            let from = random.u64(..length) as usize;
            let taken = bytes[from..(from + end - at).min(bytes.len())].to_vec();
            bytes[at..at + taken.len().min(end - at)].copy_from_slice(&taken[..taken.len().min(end - at)]);
            format!("bytes from {from} copied to {at}")
        }
    };
    fs::write(path, bytes).unwrap();
    what
}
