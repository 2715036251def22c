//! A file system in memory that promises as little as POSIX does.
//!
//! A write is durable after a sync of its file, and a name after a sync of its folder. A power loss keeps any subset of
//! the other changes. Only a rename and the write of one sector are atomic.

use fastrand::Rng;
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The folder that always exists.
pub(crate) const ROOT: &str = "/data";
pub(crate) const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;

pub(crate) type SharedInode = Arc<Mutex<Inode>>;
type Names = BTreeMap<PathBuf, SharedInode>;

/// The content of a file. That of a folder is empty.
#[derive(Default)]
pub(crate) struct Inode {
    /// What reads see.
    pub(crate) bytes: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<FileChange>,
    /// The bytes that take no space. The padding and parity of a table would dominate such small files.
    pub(super) uncounted_bytes: u64,
    pub(crate) is_damaged: bool,
    /// When the file was created, or last read to its end. Only the scrub reads the end of an intact table file.
    pub(crate) checked_at: Mono,
}

pub(crate) enum FileChange {
    Write { offset: usize, bytes: Vec<u8> },
    Resize(usize),
}

impl FileChange {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => write(content, *offset, bytes),
            Self::Resize(length) => content.resize(*length, 0),
        }
    }

    /// Applies the sectors for which `survives` returns true.
    fn tear(&self, content: &mut Vec<u8>, survives: &mut impl FnMut() -> bool) {
        match self {
            Self::Write { offset, bytes } => {
                let mut start = 0;
                while start < bytes.len() {
                    let end = bytes.len().min(start + SECTOR_BYTES - (offset + start) % SECTOR_BYTES);
                    if survives() {
                        write(content, offset + start, &bytes[start..end]);
                    }
                    start = end;
                }
            }
            Self::Resize(_) if survives() => self.apply(content),
            Self::Resize(_) => {}
        }
    }
}

fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    content.append(&mut vec![0; end.saturating_sub(content.len())]);
    content[offset..end].copy_from_slice(bytes);
}

impl Inode {
    pub(super) fn new_file(path: &Path, now: Mono) -> SharedInode {
        let is_table = path.parent().is_some_and(|folder| folder.ends_with("tables"));
        let uncounted_bytes = if is_table { 2 * PAGE_BYTES as u64 } else { 0 };
        Arc::new(Mutex::new(Self { uncounted_bytes, checked_at: now, ..Self::default() }))
    }

    fn used_bytes(&self) -> u64 {
        (self.bytes.len() as u64).saturating_sub(self.uncounted_bytes)
    }

    pub(crate) fn change(&mut self, change: FileChange) {
        change.apply(&mut self.bytes);
        self.unsynced.push(change);
    }

    pub(crate) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Changes all bytes of a random, aligned part of this length.
    pub(crate) fn damage(&mut self, length: usize, random: &mut Rng) {
        self.sync();
        let start = random.usize(..self.bytes.len().max(1)) / length * length;
        for byte in self.bytes.iter_mut().skip(start).take(length) {
            *byte ^= random.u8(1..);
        }
        self.durable.clone_from(&self.bytes);
        self.is_damaged = true;
    }
}

pub(crate) enum NameChange {
    Create(PathBuf, SharedInode),
    Remove(PathBuf),
    /// Both names are in the same folder.
    Rename {
        from: PathBuf,
        to: PathBuf,
        inode: SharedInode,
    },
}

impl NameChange {
    fn folder(&self) -> Option<&Path> {
        let (Self::Create(path, _) | Self::Remove(path) | Self::Rename { to: path, .. }) = self;
        path.parent()
    }

    fn apply(&self, names: &mut Names) {
        if let Self::Remove(path) | Self::Rename { from: path, .. } = self {
            names.remove(path);
        }
        if let Self::Create(path, inode) | Self::Rename { to: path, inode, .. } = self {
            names.insert(path.clone(), inode.clone());
        }
    }
}

#[derive(Default)]
pub(crate) struct FileSystem {
    names: Names,
    durable: Names,
    unsynced: Vec<NameChange>,
}

impl FileSystem {
    pub(crate) fn find(&self, path: &Path) -> io::Result<SharedInode> {
        self.names.get(path).cloned().ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(crate) fn list(&self, folder: &Path) -> impl Iterator<Item = (&PathBuf, &SharedInode)> {
        self.names.iter().filter(move |(path, _)| path.parent() == Some(folder))
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.names.values().map(|inode| inode.lock().used_bytes()).sum()
    }

    pub(crate) fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced.push(change);
    }

    pub(super) fn sync_folder(&mut self, folder: &Path) {
        for change in self.unsynced.extract_if(.., |change| change.folder() == Some(folder)) {
            change.apply(&mut self.durable);
        }
    }

    /// Keeps a random subset of the unsynced changes, and discards the others.
    pub(crate) fn lose_power(&mut self, random: &mut Rng) {
        let percent = random.choice([0, 50, 50, 90]).unwrap();
        let mut survives = || random.u32(..100) < percent;

        // Decide which names survive.
        for change in self.unsynced.drain(..) {
            if survives() {
                change.apply(&mut self.durable);
            }
        }
        // A lost folder takes its files with it.
        self.names.clone_from(&self.durable);
        self.names.retain(|path, _| {
            path.parent().is_some_and(|folder| folder == Path::new(ROOT) || self.durable.contains_key(folder))
        });
        self.durable.clone_from(&self.names);

        // Decide which sectors of the remaining files survive.
        for inode in self.names.values() {
            let Inode { bytes, durable, unsynced, .. } = &mut *inode.lock();
            for change in unsynced.drain(..) {
                change.tear(durable, &mut survives);
            }
            bytes.clone_from(durable);
        }
    }
}
