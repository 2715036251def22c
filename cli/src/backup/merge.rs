//! Merges a full backup and its increments into the files of one full backup.
//!
//! The changes can exceed the memory, so this is an external merge sort. It sorts them into *runs* on the local disk,
//! and then merges these with the groups of the backup. The result depends only on the path, so an interrupted restore
//! finds the same order again.

use super::chain::{Chain, Link};
use super::increment::{KeyChange, StoredChange};
use super::manifest::{FileEntry, GroupEntry, KeyspaceEntry, Manifest};
use super::reader::{GroupRecords, MergedRecords};
use super::storage::Directory;
use super::writer::GroupWriter;
use super::{KeyValueRecord, Problem, scratch};
use anyhow::anyhow;
use bytes::Bytes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Size limit of the changes in memory.
pub const SORT_BYTES: usize = 64 * 1024 * 1024;
/// The memory of a change, without its key and value.
const CHANGE_BYTES: usize = 144;
/// So many runs of one level become one run of the next level.
const RUNS_PER_LEVEL: usize = 32;

/// Why a merge has failed.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// An increment is not intact.
    #[error("{}: {}", .0.file, .0.reason)]
    Increment(Problem),
    /// Another file cannot be read.
    #[error("{0}")]
    Read(anyhow::Error),
    /// The local disk has failed.
    #[error("cannot write to {folder}: {0}; set TMPDIR to a folder with room", folder = scratch::folder().display())]
    Scratch(#[from] io::Error),
}

/// The keys that a merge keeps.
pub struct Selection<'a> {
    /// The ids of their keyspaces.
    pub keyspaces: BTreeSet<u64>,
    /// Each key has one of these prefixes. An empty list selects all keys.
    pub prefixes: &'a [Bytes],
}

impl Selection<'_> {
    fn has_prefix(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

/// Writes the selected keys at the end of a path to `target`. Returns the selected keyspaces with their new files.
pub fn merge(
    chain: &Chain,
    path: &[Link],
    wanted: &Selection<'_>,
    target: &Directory,
    sort_bytes: usize,
    mut on_records: impl FnMut(u64),
) -> Result<Vec<KeyspaceEntry>, MergeError> {
    let Manifest { mut keyspaces, moment_ms, .. } = chain.manifest_after(path);
    keyspaces.retain(|keyspace| wanted.keyspaces.contains(&keyspace.id));
    let new_writer = |keyspace: &KeyspaceEntry| (keyspace.id, GroupWriter::new(target, keyspace.id));

    // The sorter would join the siblings of a leaderless keyspace. Its only changes are one copy, which is in order.
    let mut unsorted = BTreeMap::from_iter(keyspaces.iter().filter(|found| found.is_leaderless()).map(new_writer));
    let mut sorter = Sorter::default();
    read_changes(chain, path, wanted, &mut on_records, |changes| {
        for stored in changes {
            match (unsorted.get_mut(&stored.keyspace), stored.change) {
                (Some(writer), change) => write_value(writer, stored.key, change)?,
                (None, change) => sorter.add(StoredChange { change, ..stored }),
            }
        }
        if sorter.bytes >= sort_bytes { sorter.write_run() } else { Ok(()) }
    })?;
    sorter.write_run()?;

    let highest_change = path.iter().map(|(_, increment)| increment.highest_version).max().unwrap_or(0);
    for keyspace in &mut keyspaces {
        let mut writer = unsorted.remove(&keyspace.id).unwrap_or_else(|| new_writer(keyspace).1);
        let values = GroupRecords::of_keyspace(&chain.backup.directory, keyspace);
        combine(values, &sorter.runs, keyspace.id, |key, change| {
            if wanted.has_prefix(&key) { write_value(&mut writer, key, change) } else { Ok(()) }
        })?;
        on_records(keyspace.keys);

        keyspace.keys = writer.keys();
        keyspace.bytes = writer.bytes();
        keyspace.groups = vec![GroupEntry {
            id: keyspace.id,
            epoch: 0,
            index: 0,
            time_ms: moment_ms,
            keys: keyspace.keys,
            bytes: keyspace.bytes,
            highest_version: keyspace.groups.iter().map(|group| group.highest_version).fold(highest_change, u64::max),
            files: writer.finish()?,
        }];
    }
    Ok(keyspaces)
}

/// Passes the selected changes of a path to `visit`, block by block.
fn read_changes(
    chain: &Chain,
    path: &[Link],
    wanted: &Selection<'_>,
    on_records: &mut impl FnMut(u64),
    mut visit: impl FnMut(Vec<StoredChange>) -> Result<(), MergeError>,
) -> Result<(), MergeError> {
    // A copy replaces all earlier changes under the id of its keyspace.
    let copies = path.iter().flat_map(|(name, increment)| increment.copied.iter().map(|id| (*id, name.moment)));
    let copied_at = BTreeMap::from_iter(copies);
    let older = path.iter().flat_map(|(name, increment)| increment.older.iter().map(|older| (older.id, name.moment)));
    let incomplete = BTreeSet::from_iter(older);

    for (moment, file) in chain.data_files(path) {
        for block in file.map_err(MergeError::Increment)?.blocks() {
            let mut changes = block.map_err(MergeError::Increment)?;
            on_records(changes.len() as u64);
            changes.retain(|change| wanted.keyspaces.contains(&change.keyspace) && wanted.has_prefix(&change.key));
            changes.retain(|change| copied_at.get(&change.keyspace).is_none_or(|copy| *copy <= moment));
            changes.retain(|change| !incomplete.contains(&(change.keyspace, moment)));
            visit(changes)?;
        }
    }
    Ok(())
}

/// Writes the value that a key has after its changes, if any.
fn write_value(writer: &mut GroupWriter, key: Bytes, change: KeyChange) -> io::Result<()> {
    match change {
        KeyChange::Put(value, expires_at_ms) => writer.add(&KeyValueRecord { key, value, expires_at_ms }),
        KeyChange::Delete | KeyChange::Renew(_) => Ok(()),
    }
}

/// Applies the runs to the `values` of a keyspace, and passes on the results in key order. Siblings stay separate.
fn combine(
    values: Vec<GroupRecords>,
    runs: &[Run],
    keyspace: u64,
    mut write: impl FnMut(Bytes, KeyChange) -> io::Result<()>,
) -> Result<(), MergeError> {
    let first_run = values.len();
    let runs =
        runs.iter().filter_map(|run| Some(GroupRecords::new(&run.directory, keyspace, run.files.get(&keyspace)?)));
    let mut merged = MergedRecords::open(values.into_iter().chain(runs).collect()).map_err(MergeError::Read)?;

    let mut current: Option<(Bytes, KeyChange)> = None;
    while let Some((source, record)) = merged.next_record().map_err(MergeError::Read)? {
        let is_change = source >= first_run;
        let change = if is_change {
            KeyChange::of(&record).ok_or_else(|| MergeError::Read(anyhow!("a temporary file is damaged")))?
        } else {
            KeyChange::Put(record.value, record.expires_at_ms)
        };

        if let Some((_, earlier)) = current.as_mut().filter(|(key, _)| is_change && *key == record.key) {
            earlier.apply(change);
        } else if let Some((key, complete)) = current.replace((record.key, change)) {
            write(key, complete)?;
        }
    }
    Ok(current.map_or(Ok(()), |(key, change)| write(key, change))?)
}

/// Consecutive changes in key order, with one record per key.
struct Run {
    directory: Directory,
    /// The files of each keyspace.
    files: BTreeMap<u64, Vec<FileEntry>>,
    /// How often its changes have been merged.
    level: u32,
}

impl Run {
    fn new(level: u32) -> io::Result<Self> {
        Ok(Self { directory: scratch::create()?, files: BTreeMap::new(), level })
    }

    fn of_runs(runs: &[Self]) -> Result<Self, MergeError> {
        let mut merged = Self::new(runs[0].level + 1)?;
        for &keyspace in BTreeSet::from_iter(runs.iter().flat_map(|run| run.files.keys())) {
            let mut writer = GroupWriter::new(&merged.directory, keyspace);
            combine(Vec::new(), runs, keyspace, |key, change| writer.add(&change.record(key)))?;
            merged.files.insert(keyspace, writer.finish()?);
        }
        Ok(merged)
    }
}

#[derive(Default)]
struct Sorter {
    /// The changes since the last run, by keyspace and key.
    changes: BTreeMap<u64, BTreeMap<Box<[u8]>, KeyChange>>,
    bytes: usize,
    /// Oldest first.
    runs: Vec<Run>,
}

impl Sorter {
    fn add(&mut self, StoredChange { keyspace, key, mut change }: StoredChange) {
        // A slice would keep its whole block in memory.
        if let KeyChange::Put(value, _) = &mut change {
            *value = Bytes::copy_from_slice(value);
            self.bytes += value.len();
        }

        match self.changes.entry(keyspace).or_default().entry(key[..].into()) {
            Entry::Occupied(earlier) => earlier.into_mut().apply(change),
            Entry::Vacant(place) => {
                place.insert(change);
                self.bytes += key.len() + CHANGE_BYTES;
            }
        }
    }

    fn write_run(&mut self) -> Result<(), MergeError> {
        let mut run = Run::new(0)?;
        for (keyspace, changes) in std::mem::take(&mut self.changes) {
            let mut writer = GroupWriter::new(&run.directory, keyspace);
            changes.into_iter().try_for_each(|(key, change)| writer.add(&change.record(key.into())))?;
            run.files.insert(keyspace, writer.finish()?);
        }
        self.runs.push(run);
        self.bytes = 0;

        // Each open run needs a read buffer and a file descriptor.
        while let Some(newest @ [first, .., last]) = self.runs.last_chunk::<RUNS_PER_LEVEL>()
            && first.level == last.level
        {
            let merged = Run::of_runs(newest)?;
            self.runs.truncate(self.runs.len() - RUNS_PER_LEVEL);
            self.runs.push(merged);
        }
        Ok(())
    }
}
