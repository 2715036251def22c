//! The manifest: which batches the tables hold, and which tables and files there are.
//!
//! On disk, it is a sequence of LZ4-compressed [`Delta`]s. The *root*, in the file `checkpoint`, holds the newest ones,
//! and the length and checksum of a [`DeltaLog`] with the others. Replacing the root commits an edit. Damage therefore
//! never looks like an interrupted edit, and cannot roll the manifest back.
//!
//! When the sequence has doubled, a *rewrite* replaces it with one delta. The root and the log exist twice, because
//! all replicas of the node depend on them.

mod delta;
mod log;

pub(super) use delta::Delta;

use super::block::decompress;
use super::file::FileSummary;
use super::{Trees, files_of};
use crate::directory::Directory;
use crate::error::StorageError;
use crate::os::{OpenMode, os, scaled};
use crate::pins::PinId;
use crate::record::{decode_record, encode_record, has_valid_checksum};
use bytes::Bytes;
use fulcrum_types::codec;
use log::DeltaLog;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

const NAME: &str = "checkpoint";
/// The deltas of the root move to the log above this size. Most edits thus need no sync of the log.
const ROOT_BYTES: u64 = 8 * 1024;
/// The root of a simulation still holds a few deltas.
const ROOT_BYTES_MIN: u64 = 256;

/// The tables of a store at one moment.
#[derive(Clone, Default)]
pub(crate) struct Manifest {
    /// Number of the last batch whose changes are all in the tables.
    pub(crate) through: u64,
    /// By number.
    pub(crate) files: BTreeMap<u64, FileSummary>,
    pub(crate) trees: Trees,
    /// The trees of each pin. Copies share them, so that the work of a merge does not depend on their number.
    pub(super) pins: Arc<BTreeMap<PinId, Trees>>,
    /// Caches the files of `pins`.
    pub(super) pinned_files: Arc<OnceLock<BTreeSet<u64>>>,
}

impl Manifest {
    pub(crate) fn pins(&self) -> &BTreeMap<PinId, Trees> {
        &self.pins
    }

    pub(crate) fn pins_mut(&mut self) -> &mut BTreeMap<PinId, Trees> {
        self.pinned_files = Arc::default();
        Arc::make_mut(&mut self.pins)
    }

    /// Whether a pin has a table in this file.
    pub(crate) fn is_pinned(&self, file: u64) -> bool {
        self.pinned_files.get_or_init(|| self.pins.values().flat_map(files_of).collect()).contains(&file)
    }

    /// The path of the root.
    pub(crate) fn path(directory: &Directory) -> PathBuf {
        directory.file(NAME)
    }

    /// The paths that the log can have.
    pub(crate) fn log_paths(directory: &Directory) -> impl Iterator<Item = PathBuf> {
        log::FILES.into_iter().flatten().map(|name| directory.file(name))
    }

    /// Applies a sequence of deltas to the empty manifest. Returns `None` if it is malformed.
    pub(super) fn decode(mut deltas: Bytes) -> Option<Self> {
        let mut manifest = Self::default();
        while !deltas.is_empty() {
            let encoded = decompress(&codec::take_bytes(&mut deltas).ok()?)?;
            codec::decode::<Delta>(&encoded).ok()?.apply(&mut manifest)?;
        }
        Some(manifest)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Root {
    log: DeltaLog,
    /// The deltas that follow the log.
    deltas: Bytes,
}

impl Root {
    /// Reads the file, or creates it in a new data directory. The folder of the tables is created later, so a missing
    /// file beside that folder is damage.
    fn open(directory: &Directory) -> Result<Self, StorageError> {
        let path = Manifest::path(directory);
        let bytes = match os().open(&path, OpenMode::Read) {
            Ok(file) => {
                Bytes::from(directory.read_despite_bad_sectors(&file).map_err(|error| directory.io_error(error))?.bytes)
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(directory.io_error(error)),
            Err(_) if os().exists(&directory.tables()) => {
                return Err(directory.corrupt(&path, "the file is missing".into()));
            }
            Err(_) => return Self::default().extend(directory, &[]),
        };

        // Each half of the file is one copy. The first valid one counts.
        let middle = bytes.len() / 2;
        let copies = [bytes.slice(..middle), bytes.slice(middle..)];
        match copies.iter().find_map(|copy| decode_record(copy).ok()) {
            Some(root) => Ok(root),
            None if copies.iter().all(has_valid_checksum) => Err(directory.undecodable(NAME)),
            None => Err(directory.corrupt(&path, "both copies of its content are invalid".into())),
        }
    }

    /// Durably replaces the file with this root and one more delta. Returns the new root.
    fn extend(&self, directory: &Directory, delta: &[u8]) -> Result<Self, StorageError> {
        let failed = |error| directory.io_error(error);
        let deltas = [&self.deltas, delta].concat();
        let root = if deltas.len() as u64 > scaled(ROOT_BYTES).max(ROOT_BYTES_MIN) {
            Self { log: self.log.append(directory, &deltas).map_err(failed)?, deltas: Bytes::new() }
        } else {
            Self { log: self.log, deltas: deltas.into() }
        };

        // A failed draft changes nothing. After a failed rename, the content of the file is unknown.
        directory.write_draft(NAME, &encode_record(&root).repeat(2)).map_err(failed)?;
        directory.publish_draft(NAME).map_err(|error| directory.write_failed(error))?;
        Ok(root)
    }
}

/// The manifest on disk.
pub(crate) struct ManifestWriter {
    stored: Manifest,
    root: Root,
    /// From this size of all deltas on, an edit is a rewrite. The first edit always is, which repairs a damaged copy.
    rewrite_at_bytes: usize,
}

impl ManifestWriter {
    /// Reads the manifest, or creates it in a new data directory.
    pub(crate) fn open(directory: &Directory) -> Result<Self, StorageError> {
        let root = Root::open(directory)?;
        let Some(copy) = root.log.copies(directory).find_map(Result::transpose) else {
            let [path, _] = root.log.paths(directory);
            return Err(directory.corrupt(&path, "the file and its copy are both invalid".into()));
        };

        let mut deltas = copy.map_err(|error| directory.io_error(error))?;
        deltas.extend_from_slice(&root.deltas);
        let stored = Manifest::decode(deltas.into()).ok_or_else(|| directory.undecodable(NAME))?;
        Ok(Self { stored, root, rewrite_at_bytes: 0 })
    }

    pub(crate) fn stored(&self) -> &Manifest {
        &self.stored
    }

    /// Replaces the manifest durably. After [`StorageError::Full`], it is unchanged.
    pub(crate) fn store(&mut self, directory: &Directory, manifest: &Manifest) -> Result<(), StorageError> {
        if self.root.log.bytes() + self.root.deltas.len() >= self.rewrite_at_bytes {
            self.rewrite(directory, manifest)?;
        } else {
            self.root = self.root.extend(directory, &encode_delta(&self.stored, manifest))?;
        }
        self.stored.clone_from(manifest);
        Ok(())
    }

    fn rewrite(&mut self, directory: &Directory, manifest: &Manifest) -> Result<(), StorageError> {
        let old_log = self.root.log;
        let whole = encode_delta(&Manifest::default(), manifest);
        self.root = Root { log: old_log.successor(), deltas: Bytes::new() }.extend(directory, &whole)?;
        self.rewrite_at_bytes = 2 * whole.len();
        old_log.delete(directory);
        Ok(())
    }

    /// Reads both copies of the log. Returns whether one is damaged, in which case the next edit is a rewrite.
    pub(crate) fn find_damage(&mut self, directory: &Directory) -> bool {
        let is_damaged = self.root.log.copies(directory).any(|copy| !matches!(copy, Ok(Some(_))));
        if is_damaged {
            self.rewrite_at_bytes = 0;
        }
        is_damaged
    }
}

fn encode_delta(old: &Manifest, new: &Manifest) -> Vec<u8> {
    compress_delta(&codec::encode(&Delta::between(old, new)))
}

/// Turns an encoded delta into an element of the sequence.
pub(super) fn compress_delta(encoded: &[u8]) -> Vec<u8> {
    let mut element = Vec::new();
    codec::put_bytes(&mut element, &lz4_flex::block::compress_prepend_size(encoded));
    element
}
