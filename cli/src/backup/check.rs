//! Checks a backup without a cluster. All files must match the manifest, and none may be misplaced.
//!
//! There are three checks of increasing cost:
//!
//! 1. [`Backup::open`] reads the manifest, and compares it with its checksum.
//! 2. [`Backup::first_problem_of_listing`] compares the names and sizes of the files with the manifest.
//! 3. [`Backup::check`] reads every data file, and checks its checksums, its counts and the order of its keys.

use super::KeyValueRecord;
use super::file::{self, Damage};
use super::format_5;
use super::local::PARTIAL;
use super::manifest::{FORMAT, FileEntry, GroupEntry, MANIFEST, MANIFEST_SUM, Manifest, checksum};
use super::reader::{DataFile, FileReader};
use super::storage::{CLAIM, Directory, Entry, INCREMENTS, Listing};
use crate::key::show_key;
use anyhow::bail;
use bytes::Bytes;
use serde::Deserialize;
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
    /// The backup was changed after it was complete.
    Damaged,
    /// Another release has written the backup, and this one cannot decode it. It may be intact.
    UnknownFormat,
    /// The storage has failed. The backup may be intact.
    Unreadable,
    /// The storage works, but a lifecycle rule has moved the backup to its archive. The backup may be intact.
    Archived,
}

// The remedies of problems.
pub(super) const ANOTHER_COPY: &str = "take this file from another copy of the backup, or restore from another backup";
pub(super) const REMOVE: &str = "remove the file; it is not part of this backup";
const ANOTHER_BACKUP: &str = "use a complete backup; `fulcrum backup list` shows those in a directory";

impl Problem {
    pub(super) fn damaged(file: &str, reason: impl ToString, remedy: &'static str) -> Self {
        Self { kind: ProblemKind::Damaged, file: file.to_owned(), reason: reason.to_string(), remedy }
    }

    fn absent(reason: impl ToString) -> Self {
        Self { kind: ProblemKind::Absent, ..Self::damaged(MANIFEST, reason, ANOTHER_BACKUP) }
    }

    pub(super) fn unreadable(file: &str, reason: impl ToString) -> Self {
        Self {
            kind: ProblemKind::Unreadable,
            ..Self::damaged(file, reason, "check the storage, and repeat the command")
        }
    }

    pub(super) fn unknown_format(file: &str, reason: impl ToString) -> Self {
        let remedy = "use the release of fulcrum that wrote the backup, or a later one";
        Self { kind: ProblemKind::UnknownFormat, ..Self::damaged(file, reason, remedy) }
    }

    /// Converts the error of a file's reader.
    pub(super) fn of_damage(file: &str, damage: Damage) -> Self {
        match damage {
            Damage::Io(reason) => Self::unreadable(file, reason),
            Damage::Archived(reason) => {
                let remedy = "restore the objects from the archive of the bucket, and repeat the command";
                Self { kind: ProblemKind::Archived, ..Self::damaged(file, reason, remedy) }
            }
            damage => Self::damaged(file, damage, ANOTHER_COPY),
        }
    }

    /// Whether the storage has not returned the file, so that nothing is known about its content.
    #[must_use]
    pub fn is_of_storage(&self) -> bool {
        matches!(self.kind, ProblemKind::Unreadable | ProblemKind::Archived)
    }
}

/// A finished backup with an intact manifest.
#[derive(Debug)]
pub struct Backup {
    /// The directory with its files.
    pub directory: Directory,
    pub(super) listing: Listing,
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
            ErrorKind::NotFound => Problem::absent(error),
            _ => Problem::unreadable(MANIFEST, error),
        })?;

        // A second continuous backup can add an increment while `--keep` removes the chain.
        if listing.keys().eq([INCREMENTS]) {
            return Err(Problem::absent("it was removed"));
        }
        // Only a finished backup gets increments.
        if listing.contains_key(INCREMENTS) && listing.contains_key(MANIFEST) {
            regular_file_size(&listing, MANIFEST_SUM)?;
        }

        // A writer adds the checksum last, and then gives the directory its final name.
        if !listing.contains_key(MANIFEST_SUM) || directory.to_string().ends_with(PARTIAL) {
            let reason = "the directory is no backup, or the backup was never finished";
            return Err(Problem {
                kind: ProblemKind::Unfinished,
                ..Problem::damaged(MANIFEST_SUM, reason, ANOTHER_BACKUP)
            });
        }

        let text = read_whole_file(directory, &listing, MANIFEST)?;
        let sum = read_whole_file(directory, &listing, MANIFEST_SUM)?;
        let manifest = decode_manifest(&text, &sum)?;
        Ok(Self { directory: directory.clone(), listing, manifest })
    }

    /// Compares the names and sizes of the files with the manifest, without reading the files.
    #[must_use]
    pub fn first_problem_of_listing(&self) -> Option<Problem> {
        for file in self.manifest.files() {
            let size = match regular_file_size(&self.listing, &file.name) {
                Ok(size) => size,
                Err(problem) => return Some(problem),
            };
            if size != file.size {
                let reason = format!("{size} bytes instead of {}", file.size);
                return Some(Problem::damaged(&file.name, reason, ANOTHER_COPY));
            }
        }

        self.misplaced_files().next()
    }

    /// Checks all data files against the manifest, and returns all problems. Stops when the storage fails. Calls
    /// `on_block` with the number of keys in each block.
    pub fn check(&self, mut on_block: impl FnMut(u64)) -> Vec<Problem> {
        let mut problems = check_totals(&self.manifest);
        if !self.manifest.groups().all(has_valid_file_names) {
            // Stop before opening any file, because an invalid name can point outside the backup.
            problems.push(Problem::damaged(MANIFEST, "the manifest contains an invalid file name", ANOTHER_COPY));
            return problems;
        }

        for keyspace in &self.manifest.keyspaces {
            for group in &keyspace.groups {
                problems.extend(check_group(self, group, keyspace.is_leaderless(), &mut on_block));
                if storage_has_failed(&problems) {
                    return problems;
                }
            }
        }

        problems.extend(self.misplaced_files());
        problems
    }

    /// Reports the unlisted files that show damage: two backups were mixed, or increments were moved or renamed.
    /// Nothing reads the others, such as notes, so they must not stop a restore.
    fn misplaced_files(&self) -> impl Iterator<Item = Problem> {
        let lacks_increments = self.manifest.continuous.is_some() && !self.listing.contains_key(INCREMENTS);
        self.unlisted_files().filter(move |Problem { file: name, .. }| {
            let may_be_increments = lacks_increments && self.listing[name] == Entry::Directory;
            let is_named_alike = name.ends_with(".changes") || name.to_lowercase().starts_with(INCREMENTS);
            file::is_name(name) || may_be_increments || is_named_alike
        })
    }

    /// Reports files that the manifest does not list.
    pub(super) fn unlisted_files(&self) -> impl Iterator<Item = Problem> {
        let files = self.manifest.files().map(|file| file.name.as_str());
        let listed: BTreeSet<&str> = files.chain([MANIFEST, MANIFEST_SUM, INCREMENTS]).collect();
        let unlisted =
            self.listing.keys().filter(move |name| !listed.contains(name.as_str()) && !name.starts_with(CLAIM));
        unlisted.map(|name| Problem::damaged(name, "the manifest does not list it", REMOVE))
    }
}

/// Whether the check must stop. It stops at the first unreadable file, so only the last problem can be one.
fn storage_has_failed(problems: &[Problem]) -> bool {
    problems.last().is_some_and(Problem::is_of_storage)
}

/// Whether the files have the names that a writer gives them, numbered from 1.
fn has_valid_file_names(group: &GroupEntry) -> bool {
    (1..).zip(&group.files).all(|(number, entry)| entry.name == file::name(group.id, number))
}

/// Reads a file into memory.
pub(super) fn read_whole_file(directory: &Directory, listing: &Listing, name: &str) -> Result<Vec<u8>, Problem> {
    let size = regular_file_size(listing, name)?.min(MANIFEST_BYTES_MAX);
    let mut content = Vec::new();
    FileReader::new(directory, name, size)
        .read_to_end(&mut content)
        .map_err(|error| Problem::of_damage(name, error.into()))?;
    Ok(content)
}

/// Checks the manifest `text` against `sum`, the content of its checksum file, and decodes it.
fn decode_manifest(text: &[u8], sum: &[u8]) -> Result<Manifest, Problem> {
    #[derive(Deserialize)]
    struct Header {
        format: u32,
    }

    // The format comes first, because another one can have another kind of checksum.
    let format = serde_json::from_slice(text).map_or(FORMAT, |header: Header| header.format);
    let decoded = match format {
        FORMAT => serde_json::from_slice(text),
        format_5::FORMAT => serde_json::from_slice(text).map(format_5::convert_manifest),
        _ => {
            let reason = format!("it has format {format}, but this program reads {} to {FORMAT}", format_5::FORMAT);
            return Err(Problem::unknown_format(MANIFEST, reason));
        }
    };

    if sum != format!("{}\n", checksum(text)).as_bytes() {
        let reason =
            format!("the manifest does not match its checksum in {MANIFEST_SUM}; one of the two files was changed");
        return Err(Problem::damaged(MANIFEST, reason, ANOTHER_COPY));
    }
    decoded.map_err(|error| Problem::unknown_format(MANIFEST, format!("cannot decode the manifest: {error}")))
}

/// Returns the size of a regular file. Rejects links and special files without opening them: a link can lead out of the
/// backup, and reading a device may never end.
pub(super) fn regular_file_size(listing: &Listing, name: &str) -> Result<u64, Problem> {
    let reason = match listing.get(name) {
        Some(Entry::File(size)) => return Ok(*size),
        Some(Entry::Link) => "the file is a symbolic link, and its target may be outside the backup",
        Some(Entry::Directory | Entry::Special) => "not a regular file",
        None => return Err(Problem::of_damage(name, Damage::Missing)),
    };
    Err(Problem::damaged(name, reason, ANOTHER_COPY))
}

/// Checks that the manifest's totals add up and that it lists no file twice.
fn check_totals(manifest: &Manifest) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut report = |reason: String| problems.push(Problem::damaged(MANIFEST, reason, ANOTHER_COPY));

    for keyspace in &manifest.keyspaces {
        let keys: u64 = keyspace.groups.iter().map(|group| group.keys).sum();
        let bytes: u64 = keyspace.groups.iter().map(|group| group.bytes).sum();
        if keys != keyspace.keys || bytes != keyspace.bytes {
            report(format!("the totals of keyspace '{}' do not match its groups", keyspace.name));
        }
        for group in &keyspace.groups {
            if group.files.iter().map(|file| file.keys).sum::<u64>() != group.keys {
                report(format!("the key count of group {} does not match its files", group.id));
            }
        }
    }

    let names: Vec<&str> = manifest.files().map(|file| file.name.as_str()).collect();
    if names.iter().collect::<BTreeSet<_>>().len() < names.len() {
        report("the manifest lists a file twice".to_owned());
    }
    problems
}

/// Checks the files of a group in order. Reports at most one problem per file.
fn check_group(
    backup: &Backup,
    group: &GroupEntry,
    has_siblings: bool,
    on_block: &mut impl FnMut(u64),
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut state = GroupCheckState { last_key: None, bytes: 0, has_siblings };
    for (number, entry) in (1..).zip(&group.files) {
        if let Err(problem) = check_file(backup, group.id, number, entry, &mut state, on_block) {
            problems.push(problem);
        }
        if storage_has_failed(&problems) {
            break;
        }
    }

    // The total is meaningful only if every file could be read to its end.
    let bytes = state.bytes;
    if problems.is_empty() && bytes != group.bytes {
        let reason =
            format!("group {} has {bytes} bytes of keys and values, but the manifest says {}", group.id, group.bytes);
        problems.push(Problem::damaged(MANIFEST, reason, ANOTHER_COPY));
    }
    problems
}

/// State that carries over from one file of a group to the next: the last key and the total size.
struct GroupCheckState {
    last_key: Option<Bytes>,
    bytes: u64,
    /// Whether a key may have several records.
    has_siblings: bool,
}

impl GroupCheckState {
    /// Counts the next record. Fails if its key is out of order.
    fn add(&mut self, record: &KeyValueRecord) -> anyhow::Result<()> {
        if let Some(last_key) = &self.last_key {
            let is_sibling = self.has_siblings && record.key == *last_key;
            if record.key <= *last_key && !is_sibling {
                bail!("the keys are out of order at '{}'", show_key(&record.key));
            }
        }

        self.last_key = Some(record.key.clone());
        self.bytes += record.bytes();
        Ok(())
    }
}

/// Reads a whole data file, and compares it with its entry in the manifest.
fn check_file(
    backup: &Backup,
    group: u64,
    number: u32,
    entry: &FileEntry,
    state: &mut GroupCheckState,
    on_block: &mut impl FnMut(u64),
) -> Result<(), Problem> {
    let size = regular_file_size(&backup.listing, &entry.name)?;
    let mismatch = |reason: String| Problem::damaged(&entry.name, reason, ANOTHER_COPY);
    let problem_of = |damage: Damage| match size.cmp(&entry.size) {
        std::cmp::Ordering::Equal => Problem::of_damage(&entry.name, damage),
        _ => mismatch(format!("{damage} ({size} bytes instead of {})", entry.size)),
    };

    let input = FileReader::new(&backup.directory, &entry.name, size);
    let mut file = DataFile::open(input, group, number).map_err(problem_of)?;
    while let Some(records) = file.next_block().map_err(problem_of)? {
        for record in &records {
            state.add(record).map_err(|why| mismatch(why.to_string()))?;
        }
        on_block(records.len() as u64);
    }

    // The file is intact in itself, but it could be from another backup.
    if file.keys() != entry.keys {
        return Err(mismatch(format!("the file has {} keys, not {}", file.keys(), entry.keys)));
    }
    if size != entry.size || file.checksum() != entry.checksum {
        return Err(mismatch("the file does not match its checksum in the manifest".to_owned()));
    }
    Ok(())
}
