//! Checks a backup without a cluster. All files must match the manifest, and the directory must contain no other files.

use super::file::{self, Damage};
use super::manifest::{FORMAT, FileEntry, GroupEntry, MANIFEST, MANIFEST_SUM, Manifest, checksum};
use super::reader::DataFile;
use super::writer::{is_unfinished, unfinished};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// A defect in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Name of the affected file.
    pub file: String,
    /// What is wrong.
    pub reason: String,
    /// What the operator can do about it.
    pub remedy: &'static str,
}

const ANOTHER_COPY: &str = "take this file from another copy of the backup, or restore from another backup";
const REMOVE: &str = "remove the file; it is not part of this backup";

fn problem(file: &str, reason: impl ToString, remedy: &'static str) -> Problem {
    Problem { file: file.to_owned(), reason: reason.to_string(), remedy }
}

/// Reads the manifest and checks it against its checksum.
///
/// # Errors
/// The defect, if the manifest is missing, damaged or written in another format.
pub fn manifest(folder: &Path) -> Result<Manifest, Problem> {
    let read = |name: &str| {
        let path = folder.join(name);
        plain_size(&path)
            .and_then(|_| fs::read(path).map_err(cannot_be_read))
            .map_err(|reason| problem(name, reason, ANOTHER_COPY))
    };
    if is_unfinished(folder) {
        let reason = "the backup was never finished and cannot be restored";
        return Err(problem(MANIFEST, reason, "remove the directory and create a new backup"));
    }
    if !folder.exists() {
        return Err(nothing_there(folder));
    }
    let text = read(MANIFEST)?;
    let sum = read(MANIFEST_SUM)?;
    if sum != format!("{}\n", checksum(&text)).as_bytes() {
        let reason =
            format!("the manifest does not match its checksum in {MANIFEST_SUM}; one of the two files was changed");
        return Err(problem(MANIFEST, reason, ANOTHER_COPY));
    }
    let manifest: Manifest = serde_json::from_slice(&text).map_err(|error| {
        problem(
            MANIFEST,
            format!("cannot decode the manifest: {error}"),
            "use the release of fulcrum that wrote it, or a newer one",
        )
    })?;
    if manifest.format != FORMAT {
        let reason = format!("the backup has format {}, but this program reads format {FORMAT}", manifest.format);
        return Err(problem(MANIFEST, reason, "use the release of fulcrum that wrote it"));
    }
    Ok(manifest)
}

/// Returns the problem to report when the backup directory does not exist. The message names the `.partial` directory
/// of an unfinished backup, if there is one.
fn nothing_there(folder: &Path) -> Problem {
    let reason = "no such directory";
    match unfinished(folder).filter(|partial| partial.exists()) {
        Some(partial) => problem(
            MANIFEST,
            format!("{reason}, but {} exists: the backup was never finished", partial.display()),
            "if no backup is running, remove that directory and create a new backup",
        ),
        None => problem(MANIFEST, reason, "specify the directory of a backup"),
    }
}

/// Returns the size of a regular file. Rejects links and special files without opening them: a link can lead out of the
/// backup, and reading a device may never end.
fn plain_size(path: &Path) -> Result<u64, String> {
    let found = fs::symlink_metadata(path).map_err(cannot_be_read)?;
    if found.is_symlink() {
        return Err("the file is a symbolic link, and its target may be outside the backup".to_owned());
    }
    if !found.is_file() {
        return Err("not a regular file".to_owned());
    }
    Ok(found.len())
}

fn cannot_be_read(error: std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "the file is missing".to_owned(),
        _ => format!("cannot read the file: {error}"),
    }
}

/// Checks all data files of a backup against its manifest. Calls `seen` with the number of keys in each block it reads.
///
/// # Errors
/// All defects found.
pub fn check(folder: &Path, manifest: Manifest, mut seen: impl FnMut(u64)) -> Result<Manifest, Vec<Problem>> {
    let mut problems = sums(&manifest);
    if manifest.files().any(|(group, number, entry)| entry.name != file::name(group.id, number)) {
        // Stop before opening any file, because an invalid name can point outside the backup.
        let reason = "the manifest contains an invalid file name";
        problems.push(problem(MANIFEST, reason, ANOTHER_COPY));
        return Err(problems);
    }
    for keyspace in &manifest.keyspaces {
        for group in &keyspace.groups {
            problems.extend(check_group(folder, group, keyspace.is_leaderless(), &mut seen));
        }
    }
    problems.extend(unlisted_files(folder, &manifest));
    if problems.is_empty() { Ok(manifest) } else { Err(problems) }
}

/// Checks that the manifest's totals add up and that it lists no file twice.
fn sums(manifest: &Manifest) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut wrong = |what: String| problems.push(problem(MANIFEST, what, ANOTHER_COPY));
    for keyspace in &manifest.keyspaces {
        let keys: u64 = keyspace.groups.iter().map(|group| group.keys).sum();
        let bytes: u64 = keyspace.groups.iter().map(|group| group.bytes).sum();
        if (keys, bytes) != (keyspace.keys, keyspace.bytes) {
            wrong(format!("the totals of keyspace '{}' do not match its groups", keyspace.name));
        }
        for group in &keyspace.groups {
            if group.files.iter().map(|file| file.keys).sum::<u64>() != group.keys {
                wrong(format!("the key count of group {} does not match its files", group.id));
            }
        }
    }
    let names: Vec<&str> = manifest.files().map(|(_, _, file)| file.name.as_str()).collect();
    if names.iter().collect::<BTreeSet<_>>().len() < names.len() {
        wrong("the manifest lists a file twice".to_owned());
    }
    problems
}

fn check_group(folder: &Path, group: &GroupEntry, has_siblings: bool, seen: &mut impl FnMut(u64)) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut state = GroupCheckState { last: None, bytes: 0, has_siblings };
    for (number, entry) in (1..).zip(&group.files) {
        if let Err(reason) = check_file(folder, group.id, number, entry, &mut state, seen) {
            problems.push(problem(&entry.name, reason, ANOTHER_COPY));
        }
    }
    let bytes = state.bytes;
    if problems.is_empty() && bytes != group.bytes {
        let reason =
            format!("group {} has {bytes} bytes of keys and values, but the manifest says {}", group.id, group.bytes);
        problems.push(problem(MANIFEST, reason, ANOTHER_COPY));
    }
    problems
}

/// State that carries over from one file of a group to the next: the last key and the total size.
struct GroupCheckState {
    last: Option<Bytes>,
    bytes: u64,
    /// Whether a key may have several records.
    has_siblings: bool,
}

fn check_file(
    folder: &Path,
    group: u64,
    number: u32,
    entry: &FileEntry,
    state: &mut GroupCheckState,
    seen: &mut impl FnMut(u64),
) -> Result<(), String> {
    let path = folder.join(&entry.name);
    let size = plain_size(&path)?;
    let damaged = |damage: Damage| match size.cmp(&entry.size) {
        std::cmp::Ordering::Equal => damage.to_string(),
        _ => format!("{damage} ({size} bytes instead of {})", entry.size),
    };
    let mut file = DataFile::open(&path, group, number).map_err(damaged)?;
    while let Some(records) = file.next_block().map_err(damaged)? {
        for record in &records {
            let is_misplaced = |last: &Bytes| *last > record.key || (*last == record.key && !state.has_siblings);
            if state.last.as_ref().is_some_and(is_misplaced) {
                return Err(format!("the keys are out of order at '{}'", record.key.escape_ascii()));
            }
            state.last = Some(record.key.clone());
            state.bytes += record.bytes();
        }
        seen(records.len() as u64);
    }
    if file.keys() != entry.keys {
        return Err(format!("the file has {} keys, not {}", file.keys(), entry.keys));
    }
    if size != entry.size || file.checksum() != entry.checksum {
        return Err("the file does not match its checksum in the manifest".to_owned());
    }
    Ok(())
}

/// Reports files that the manifest does not list.
fn unlisted_files(folder: &Path, manifest: &Manifest) -> Vec<Problem> {
    let listed: BTreeSet<&str> = manifest.files().map(|(_, _, file)| file.name.as_str()).collect();
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) => return vec![problem(".", error, ANOTHER_COPY)],
    };
    let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut unlisted: Vec<String> = names
        .filter(|name| ![MANIFEST, MANIFEST_SUM].contains(&name.as_str()) && !listed.contains(name.as_str()))
        .collect();
    unlisted.sort();
    let problems = unlisted.iter().map(|name| problem(name, "the manifest does not list it", REMOVE));
    problems.collect()
}
