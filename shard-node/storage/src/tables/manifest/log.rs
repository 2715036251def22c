//! The older deltas of the manifest, in two files with the same content.
//!
//! The files have no framing. The root records their length and checksum, so a reader ignores a torn append, and never
//! takes a truncated file for a complete one.

use crate::directory::Directory;
use crate::os::{OpenMode, os};
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::PathBuf;

/// A new log uses the other pair of files, because the old log counts until the root is replaced.
pub(super) const FILES: [[&str; 2]; 2] = [["manifest-0", "manifest-0-copy"], ["manifest-1", "manifest-1-copy"]];

/// What the root records about the log. An empty log needs no files.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct DeltaLog {
    uses_second_pair: bool,
    bytes: usize,
    checksum: u32,
}

impl DeltaLog {
    pub(super) fn bytes(self) -> usize {
        self.bytes
    }

    /// Returns an empty log in the other pair of files.
    pub(super) fn successor(self) -> Self {
        Self { uses_second_pair: !self.uses_second_pair, ..Self::default() }
    }

    pub(super) fn paths(self, directory: &Directory) -> [PathBuf; 2] {
        FILES[usize::from(self.uses_second_pair)].map(|name| directory.file(name))
    }

    /// Reads one copy after the other. A damaged or missing one is `None`.
    pub(super) fn copies(self, directory: &Directory) -> impl Iterator<Item = io::Result<Option<Vec<u8>>>> {
        self.paths(directory).into_iter().map(move |path| {
            let mut content = match os().open(&path, OpenMode::Read) {
                Ok(file) => directory.read_despite_bad_sectors(&file)?.bytes,
                Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
                Err(error) => return Err(error),
            };
            content.truncate(self.bytes);
            Ok((content.len() == self.bytes && crc32fast::hash(&content) == self.checksum).then_some(content))
        })
    }

    /// Appends durably, and returns the longer log. After an error, this log is still valid.
    pub(super) fn append(self, directory: &Directory, deltas: &[u8]) -> io::Result<Self> {
        // A power loss can destroy the sector with the end of a copy, so only one copy is unsynced at a time.
        for path in self.paths(directory) {
            let file = os().open(&path, OpenMode::Create)?;
            file.write_all_at(deltas, self.bytes as u64)?;
            file.sync_all()?;
        }
        if self.bytes == 0 {
            directory.sync()?;
        }

        let mut checksum = crc32fast::Hasher::new_with_initial(self.checksum);
        checksum.update(deltas);
        Ok(Self { bytes: self.bytes + deltas.len(), checksum: checksum.finalize(), ..self })
    }

    /// Deletes the files. After a failure, a later log overwrites them.
    pub(super) fn delete(self, directory: &Directory) {
        for path in self.paths(directory) {
            let _ = os().remove(&path);
        }
    }
}
