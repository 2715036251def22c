//! The file `checkpoint`: which batches the tables hold, and which tables and files there are.
//!
//! Replacing the file commits a checkpoint or a round of merges. It holds its content twice, because all replicas of
//! the node depend on it.
//!
//! Each copy is a checksummed, LZ4-compressed record with the fields of [`Manifest`] in order.

use super::block::decompress;
use super::file::FileSummary;
use super::{Tree, TreeId, Trees};
use crate::directory::Directory;
use crate::error::StorageError;
use crate::os::{OpenMode, os};
use crate::pins::PinId;
use crate::record::{add_checksum, strip_checksum};
use bytes::Bytes;
use fulcrum_types::codec;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

const NAME: &str = "checkpoint";

/// The content of the file.
#[derive(Clone, Default)]
pub(crate) struct Manifest {
    /// Number of the last batch whose changes are all in the tables.
    pub(crate) through: u64,
    /// By number.
    pub(crate) files: BTreeMap<u64, FileSummary>,
    pub(crate) trees: Trees,
    /// The trees of each pin. Merges do not change them. In the file, they follow the other fields.
    pub(crate) pins: BTreeMap<PinId, Trees>,
}

impl Manifest {
    pub(crate) fn path(directory: &Directory) -> PathBuf {
        directory.file(NAME)
    }

    /// Reads the file, or creates it in a new data directory. The folder of the tables is created later, so a missing
    /// file beside that folder is damage.
    pub(crate) fn open(directory: &Directory) -> Result<Self, StorageError> {
        let path = Self::path(directory);
        let bytes = match os().open(&path, OpenMode::Read) {
            Ok(file) => {
                Bytes::from(directory.read_despite_bad_sectors(&file).map_err(|error| directory.io_error(error))?.bytes)
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(directory.io_error(error)),
            Err(_) if os().exists(&directory.tables()) => {
                return Err(directory.corrupt(&path, "the file is missing".into()));
            }
            Err(_) => {
                let empty = Self::default();
                empty.store(directory)?;
                return Ok(empty);
            }
        };

        // Each half of the file is one copy. The first valid one counts.
        let middle = bytes.len() / 2;
        let copies = [bytes.slice(..middle), bytes.slice(middle..)];
        copies
            .iter()
            .find_map(Self::decode)
            .ok_or_else(|| directory.corrupt(&path, "both copies of its content are invalid".into()))
    }

    /// Decodes one copy of the content. Returns `None` if it is damaged.
    pub(super) fn decode(record: &Bytes) -> Option<Self> {
        let compressed = strip_checksum(record).ok()?;
        let mut content = Bytes::from(decompress(&compressed)?);

        let through = codec::take(&mut content).ok()?;
        let files = codec::take(&mut content).ok()?;
        let trees = take_trees(&mut content, &files)?;

        let mut pins = BTreeMap::new();
        while !content.is_empty() {
            let id: PinId = codec::take(&mut content).ok()?;
            pins.insert(id, take_trees(&mut content, &files)?);
        }
        Some(Self { through, files, trees, pins })
    }

    /// Replaces the file durably. After [`StorageError::Full`], the file is unchanged.
    pub(crate) fn store(&self, directory: &Directory) -> Result<(), StorageError> {
        let mut content = Vec::new();
        codec::put(&mut content, &(self.through, &self.files, as_list(&self.trees)));
        for (id, trees) in &self.pins {
            codec::put(&mut content, &(id, as_list(trees)));
        }
        let record = add_checksum(&lz4_flex::compress_prepend_size(&content));

        // A failed draft changes nothing. After a failed rename, the content of the file is unknown.
        directory.write_draft(NAME, &record.repeat(2)).map_err(|error| directory.io_error(error))?;
        directory.publish_draft(NAME).map_err(|error| directory.write_failed(error))
    }
}

/// Decodes a list of trees, and registers each table as a user of its file.
fn take_trees(content: &mut Bytes, files: &BTreeMap<u64, FileSummary>) -> Option<Trees> {
    let list: Vec<(TreeId, Tree)> = codec::take(content).ok()?;
    let mut trees = Trees::new();
    for (id, mut tree) in list {
        if !tree.is_valid() {
            return None;
        }
        for table in tree.tables_mut() {
            table.users = files.get(&table.file)?.users.clone();
        }
        trees.insert(id, Arc::new(tree));
    }
    Some(trees)
}

fn as_list(trees: &Trees) -> Vec<(&TreeId, &Tree)> {
    trees.iter().map(|(id, tree)| (id, &**tree)).collect()
}
