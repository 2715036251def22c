//! Checks a backup without a cluster. All files must match the manifest, and the directory must contain no other files.

use super::file::{self, Damage};
use super::local::PARTIAL;
use super::manifest::{FORMAT, FileEntry, GroupEntry, MANIFEST, MANIFEST_SUM, Manifest, checksum};
use super::reader::{DataFile, FileReader};
use super::storage::{CLAIM, Directory, Entry, Listing};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};

/// Maximum size of a manifest. It is sufficient for about 40 TB of data files.
const MANIFEST_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// A reason why a backup cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The class of the problem.
    pub kind: ProblemKind,
    /// Name of the affected file.
    pub file: String,
    /// What is wrong.
    pub reason: String,
    /// What the operator can do about it.
    pub remedy: &'static str,
}

/// The class of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// The directory does not exist.
    Absent,
    /// The backup is being written or removed, or one of both was interrupted.
    Unfinished,
    /// The backup was changed after it was complete, or has another format.
    Damaged,
    /// The storage has failed. The backup may be intact.
    Unreadable,
}

const ANOTHER_COPY: &str = "take this file from another copy of the backup, or restore from another backup";
const REMOVE: &str = "remove the file; it is not part of this backup";
const ANOTHER_BACKUP: &str = "use a complete backup; `fulcrum backup list` shows those in a directory";

fn problem(file: &str, reason: impl ToString, remedy: &'static str) -> Problem {
    Problem { kind: ProblemKind::Damaged, file: file.to_owned(), reason: reason.to_string(), remedy }
}

fn unreadable(file: &str, reason: impl ToString) -> Problem {
    Problem { kind: ProblemKind::Unreadable, ..problem(file, reason, "check the storage, and repeat the command") }
}

fn damaged(file: &str, damage: Damage) -> Problem {
    match damage {
        Damage::Io(reason) => unreadable(file, reason),
        damage => problem(file, damage, ANOTHER_COPY),
    }
}

/// A finished backup with an intact manifest.
#[derive(Debug)]
pub struct Backup {
    directory: Directory,
    listing: Listing,
    /// The manifest.
    pub manifest: Manifest,
}

impl Backup {
    /// Reads the manifest and checks it against its checksum.
    ///
    /// # Errors
    /// The backup is absent or unfinished, or its manifest is damaged or written in another format.
    pub fn open(directory: &Directory) -> Result<Self, Problem> {
        let listing = directory.list().map_err(|error| match error.kind() {
            ErrorKind::NotFound => Problem { kind: ProblemKind::Absent, ..problem(MANIFEST, error, ANOTHER_BACKUP) },
            _ => unreadable(MANIFEST, error),
        })?;
        if !listing.contains_key(MANIFEST_SUM) || directory.to_string().ends_with(PARTIAL) {
            let reason = "the directory is no backup, or the backup was never finished";
            return Err(Problem { kind: ProblemKind::Unfinished, ..problem(MANIFEST_SUM, reason, ANOTHER_BACKUP) });
        }
        let read = |name: &str| {
            let (size, mut content) = (size_in(&listing, name)?.min(MANIFEST_BYTES_MAX), Vec::new());
            let read = FileReader::new(directory, name, size).read_to_end(&mut content);
            read.map(|_| content).map_err(|error| damaged(name, error.into()))
        };
        let manifest = decode(&read(MANIFEST)?, &read(MANIFEST_SUM)?)?;
        Ok(Self { directory: directory.clone(), listing, manifest })
    }

    /// Compares the names and sizes of the files with the manifest, without reading the files.
    #[must_use]
    pub fn first_problem_of_listing(&self) -> Option<Problem> {
        let mut wrong = self.manifest.files().filter_map(|(_, _, file)| match size_in(&self.listing, &file.name) {
            Ok(size) if size == file.size => None,
            Ok(size) => Some(problem(&file.name, format!("{size} bytes instead of {}", file.size), ANOTHER_COPY)),
            Err(problem) => Some(problem),
        });
        wrong.next().or_else(|| self.unlisted_files().into_iter().next())
    }

    /// Checks all data files against the manifest, and returns all problems. Stops when the storage fails. Calls `seen`
    /// with the number of keys in each block.
    pub fn check(&self, mut seen: impl FnMut(u64)) -> Vec<Problem> {
        let mut problems = sums(&self.manifest);
        if self.manifest.files().any(|(group, number, entry)| entry.name != file::name(group.id, number)) {
            // Stop before opening any file, because an invalid name can point outside the backup.
            problems.push(problem(MANIFEST, "the manifest contains an invalid file name", ANOTHER_COPY));
            return problems;
        }
        for keyspace in &self.manifest.keyspaces {
            for group in &keyspace.groups {
                problems.extend(check_group(self, group, keyspace.is_leaderless(), &mut seen));
                if problems.last().is_some_and(|last| last.kind == ProblemKind::Unreadable) {
                    return problems;
                }
            }
        }
        problems.extend(self.unlisted_files());
        problems
    }

    /// Reports files that the manifest does not list.
    fn unlisted_files(&self) -> Vec<Problem> {
        let files = self.manifest.files().map(|(_, _, file)| file.name.as_str());
        let listed: BTreeSet<&str> = files.chain([MANIFEST, MANIFEST_SUM]).collect();
        let unlisted = self.listing.keys().filter(|name| !listed.contains(name.as_str()) && !name.starts_with(CLAIM));
        unlisted.map(|name| problem(name, "the manifest does not list it", REMOVE)).collect()
    }
}

fn decode(text: &[u8], sum: &[u8]) -> Result<Manifest, Problem> {
    if sum != format!("{}\n", checksum(text)).as_bytes() {
        let reason =
            format!("the manifest does not match its checksum in {MANIFEST_SUM}; one of the two files was changed");
        return Err(problem(MANIFEST, reason, ANOTHER_COPY));
    }
    let remedy = "use the release of fulcrum that wrote it";
    let manifest: Manifest = serde_json::from_slice(text)
        .map_err(|error| problem(MANIFEST, format!("cannot decode the manifest: {error}"), remedy))?;
    if manifest.format != FORMAT {
        let reason = format!("the backup has format {}, but this program reads format {FORMAT}", manifest.format);
        return Err(problem(MANIFEST, reason, remedy));
    }
    Ok(manifest)
}

/// Returns the size of a regular file. Rejects links and special files without opening them: a link can lead out of the
/// backup, and reading a device may never end.
fn size_in(listing: &Listing, name: &str) -> Result<u64, Problem> {
    let reason = match listing.get(name) {
        Some(Entry::File(size)) => return Ok(*size),
        Some(Entry::Link) => "the file is a symbolic link, and its target may be outside the backup",
        Some(Entry::Directory | Entry::Special) => "not a regular file",
        None => return Err(damaged(name, Damage::Missing)),
    };
    Err(problem(name, reason, ANOTHER_COPY))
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

fn check_group(backup: &Backup, group: &GroupEntry, has_siblings: bool, seen: &mut impl FnMut(u64)) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut state = GroupCheckState { last: None, bytes: 0, has_siblings };
    for (number, entry) in (1..).zip(&group.files) {
        problems.extend(check_file(backup, group.id, number, entry, &mut state, seen).err());
        if problems.last().is_some_and(|last: &Problem| last.kind == ProblemKind::Unreadable) {
            break;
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
    backup: &Backup,
    group: u64,
    number: u32,
    entry: &FileEntry,
    state: &mut GroupCheckState,
    seen: &mut impl FnMut(u64),
) -> Result<(), Problem> {
    let size = size_in(&backup.listing, &entry.name)?;
    let wrong = |reason: String| problem(&entry.name, reason, ANOTHER_COPY);
    let damaged = |damage: Damage| match size.cmp(&entry.size) {
        std::cmp::Ordering::Equal => damaged(&entry.name, damage),
        _ => wrong(format!("{damage} ({size} bytes instead of {})", entry.size)),
    };
    let input = FileReader::new(&backup.directory, &entry.name, size);
    let mut file = DataFile::open(input, group, number).map_err(damaged)?;
    while let Some(records) = file.next_block().map_err(damaged)? {
        for record in &records {
            let is_misplaced = |last: &Bytes| *last > record.key || (*last == record.key && !state.has_siblings);
            if state.last.as_ref().is_some_and(is_misplaced) {
                return Err(wrong(format!("the keys are out of order at '{}'", record.key.escape_ascii())));
            }
            state.last = Some(record.key.clone());
            state.bytes += record.bytes();
        }
        seen(records.len() as u64);
    }
    if file.keys() != entry.keys {
        return Err(wrong(format!("the file has {} keys, not {}", file.keys(), entry.keys)));
    }
    if size != entry.size || file.checksum() != entry.checksum {
        return Err(wrong("the file does not match its checksum in the manifest".to_owned()));
    }
    Ok(())
}
