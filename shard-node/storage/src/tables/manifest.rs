//! The file `checkpoint`: which batches the tables hold, and which tables and files there are.
//!
//! Replacing the file commits a checkpoint or a round of merges. It holds its content twice, because all replicas of
//! the node depend on it.

use super::file::FileSummary;
use super::{Tree, TreeId, Trees};
use crate::directory::Directory;
use crate::error::StorageError;
use crate::pins::PinId;
use crate::record::{seal_bytes, unseal_bytes};
use bytes::Bytes;
use fulcrum_os::durable_file;
use fulcrum_types::codec;
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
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
    /// Reads the file. A new store creates the file before the folder of its tables.
    pub(crate) fn open(directory: &Directory) -> Result<Self, StorageError> {
        let path = directory.file(NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(directory.io_error(error)),
            Err(_) if directory.tables().exists() => return Err(directory.corrupt(&path, "the file is missing".into())),
            Err(_) => return Self::default().store(directory).map(|()| Self::default()),
        };
        let mut copies = [bytes.slice(..bytes.len() / 2), bytes.slice(bytes.len() / 2..)].into_iter();
        let found = copies.find_map(|copy| Self::decode(&copy));
        found.ok_or_else(|| directory.corrupt(&path, "both copies of its content are invalid".into()))
    }

    fn decode(record: &Bytes) -> Option<Self> {
        let mut content = Bytes::from(lz4_flex::decompress_size_prepended(&unseal_bytes(record).ok()?).ok()?);
        let (through, files, trees): (u64, BTreeMap<u64, FileSummary>, Vec<(TreeId, Tree)>) =
            codec::take(&mut content).ok()?;
        let link = |(id, mut tree): (TreeId, Tree)| {
            for table in tree.runs.iter_mut().flat_map(|run| &mut run.tables) {
                table.users = files.get(&table.file)?.users.clone();
            }
            Some((id, Arc::new(tree)))
        };
        let trees = trees.into_iter().map(link).collect::<Option<_>>()?;
        let mut pins = BTreeMap::new();
        while !content.is_empty() {
            let (id, trees): (PinId, Vec<(TreeId, Tree)>) = codec::take(&mut content).ok()?;
            pins.insert(id, trees.into_iter().map(link).collect::<Option<_>>()?);
        }
        Some(Self { through, files, trees, pins })
    }

    /// Replaces the file durably. After [`StorageError::Full`], the file is unchanged.
    pub(crate) fn store(&self, directory: &Directory) -> Result<(), StorageError> {
        let mut content = Vec::new();
        codec::put(&mut content, &(self.through, &self.files, listed(&self.trees)));
        for (id, trees) in &self.pins {
            codec::put(&mut content, &(id, listed(trees)));
        }
        let record = seal_bytes(&lz4_flex::compress_prepend_size(&content));
        let drafted = durable_file::write_draft(directory.path(), NAME, &[&record, &record]);
        drafted.map_err(|error| directory.io_error(error))?;
        durable_file::publish_draft(directory.path(), NAME).map_err(|error| directory.write_failed(error))
    }
}

fn listed(trees: &Trees) -> Vec<(&TreeId, &Tree)> {
    trees.iter().map(|(id, tree)| (id, &**tree)).collect()
}
