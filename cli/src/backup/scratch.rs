//! A temporary directory within one file without a name. Even a killed command therefore leaves no copy of the data.

use super::storage::{Directory, Entry, Listing, Storage};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{env, fmt};

#[derive(Debug)]
struct Scratch {
    file: File,
    /// The place of each name in `file`.
    index: Mutex<BTreeMap<String, Range<u64>>>,
}

/// The folder of the files. `/tmp` is often in memory.
pub(super) fn folder() -> PathBuf {
    env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

/// Returns a directory in which files can only be added and read.
pub fn create() -> io::Result<Directory> {
    Ok(Arc::new(Scratch { file: tempfile::tempfile_in(folder())?, index: Mutex::default() }))
}

impl fmt::Display for Scratch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        folder().display().fmt(f)
    }
}

impl Storage for Scratch {
    fn list(&self) -> io::Result<Listing> {
        Ok(self.index.lock().iter().map(|(name, at)| (name.clone(), Entry::File(at.end - at.start))).collect())
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Bytes> {
        let at = self.index.lock().get(name).cloned().ok_or(ErrorKind::NotFound)?;
        let start = at.start + range.start;
        let end = at.end.min(at.start + range.end);

        let mut content = vec![0; end.saturating_sub(start) as usize];
        self.file.read_exact_at(&mut content, start)?;
        Ok(content.into())
    }

    fn chunk_bytes(&self) -> u64 {
        128 * 1024
    }

    fn write(&self, name: &str, content: Bytes) -> io::Result<()> {
        let mut index = self.index.lock();
        let start = self.file.metadata()?.len();
        self.file.write_all_at(&content, start)?;
        index.insert(name.to_owned(), start..start + content.len() as u64);
        Ok(())
    }

    fn child(&self, _: &str) -> Directory {
        unreachable!("only backups have subdirectories")
    }

    fn remove(&self, _: Vec<String>) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn remove_all(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn reserve(&self) -> io::Result<Directory> {
        Err(ErrorKind::Unsupported.into())
    }

    fn publish(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}
