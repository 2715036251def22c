//! Refuses a data directory of another format, before a start writes to it.
//!
//! The number in the identity is not enough, because the builds before release 0.1.0 wrote the same number with other
//! records. Each replica has a *main record*: its [`Applied`] position, or its state in `leaderless`. Those builds
//! wrote both without their last two numbers.
//!
//! One main record that decodes proves the present format. Any other record that does not decode then stops only its
//! replica.

use super::applied::Applied;
use super::batch::Batch;
use super::directory::Directory;
use super::error::StorageError;
use super::journal::Journal;
use super::keys::{StateKind, TreeId, state_key};
use super::os::os;
use super::record::decode_record;
use super::space::Space;
use super::tables::{Access, Lookup, ManifestWriter, TableFiles, Trees, find};
use bytes::Bytes;
use fulcrum_replication::leaderless;
use fulcrum_types::{Command, Entry, Payload, codec};
use std::path::Path;

/// The check reads each block once.
const CACHE_BYTES: u64 = 1024 * 1024;

/// A kind of main record.
struct MainRecord {
    kind: StateKind,
    key: &'static [u8],
    decodes: fn(&[u8]) -> bool,
}

const MAIN_RECORDS: [MainRecord; 2] = [
    MainRecord { kind: StateKind::Applied, key: &[], decodes: |record| codec::decode::<Applied>(record).is_ok() },
    MainRecord { kind: StateKind::Clock, key: leaderless::STATE_KEY, decodes: leaderless::is_state },
];

impl MainRecord {
    fn key_in(&self, state: TreeId) -> Bytes {
        state_key(state.group, state.generation(), self.kind, self.key)
    }
}

/// Checks that this release can read a data directory. Writes nothing, and needs no lock. A directory that is missing,
/// unreadable or damaged passes, because the start handles it.
///
/// # Errors
/// [`StorageError::NewerFormat`], [`StorageError::OlderFormat`] or [`StorageError::UndecodableStore`].
pub fn check_format(path: &Path) -> Result<(), StorageError> {
    use StorageError::{NewerFormat, OlderFormat, UndecodableStore};
    match inspect(path) {
        Err(error @ (NewerFormat { .. } | OlderFormat { .. } | UndecodableStore { .. })) => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn inspect(path: &Path) -> Result<(), StorageError> {
    let directory = Directory::inspect(path)?;
    // Such a directory has no data, and opening its manifest would create one.
    if !os().exists(&directory.tables()) {
        return Ok(());
    }
    let writer = ManifestWriter::open(&directory)?;
    let manifest = writer.stored();
    let journal = Journal::inspect(&directory, manifest.through)?;
    let files = TableFiles::new(directory, CACHE_BYTES);

    let mut has_older_record = false;
    for (main, record) in in_tables(&manifest.trees, &files).chain(in_journal(&journal)) {
        if (main.decodes)(&record) {
            return Ok(());
        }
        has_older_record |= (main.decodes)(&[&record[..], &[0, 0]].concat());
    }

    // A node that was killed before its first checkpoint has only its logs.
    if has_older_record || has_undecodable_command(&journal) {
        let evidence = "its records are those of e08c9a96".to_owned();
        return Err(StorageError::OlderFormat { path: files.directory.display_path(), evidence });
    }
    Ok(())
}

/// Returns the main records in the readable tables.
fn in_tables(trees: &Trees, files: &TableFiles) -> impl Iterator<Item = (&'static MainRecord, Bytes)> {
    trees.iter().filter(|(id, _)| id.space == Space::State).filter_map(|(id, tree)| {
        MAIN_RECORDS.iter().find_map(|main| match find(tree.runs(), files, &main.key_in(*id), Access::Maintenance) {
            Ok(Lookup::Value(record)) => Some((main, record)),
            Ok(Lookup::Tombstone | Lookup::Absent) | Err(_) => None,
        })
    })
}

fn in_journal(journal: &Batch) -> impl Iterator<Item = (&'static MainRecord, Bytes)> {
    journal.changes().filter(|(space, ..)| *space == Space::State).filter_map(|(space, key, record)| {
        let main = MAIN_RECORDS.iter().find(|main| main.key_in(TreeId::of(space, &key)) == key)?;
        Some((main, Bytes::copy_from_slice(record?)))
    })
}

fn has_undecodable_command(journal: &Batch) -> bool {
    let records = journal.changes().filter(|(space, ..)| *space == Space::Log).filter_map(|(.., record)| record);
    let runs = records.filter_map(|record| decode_record::<Vec<Entry>>(&Bytes::copy_from_slice(record)).ok());
    runs.flatten().any(|entry| matches!(&entry.payload, Payload::Command(bytes) if Command::decode(bytes).is_err()))
}
