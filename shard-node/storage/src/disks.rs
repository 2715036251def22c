//! How a running node reaches its data directory. A simulator replaces the real disks by disks in memory.

use super::os::DiskSpace;
use crate::{Backend, DataDirectoryOwner, DiskBackend, DiskOptions, Notifier, StorageError, check_format};
use fulcrum_os::private_directory;
use std::cell::Cell;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

thread_local! {
    static CURRENT: Cell<&'static dyn Disks> = const { Cell::new(&SystemDisks) };
}

/// What a backend reports to its node, from any thread.
#[derive(Clone)]
pub struct Callbacks {
    /// Receives the completed batches.
    pub notifier: Notifier,
    /// Work in the background has ended, so the event loop must run.
    pub wake: Arc<dyn Fn() + Send + Sync>,
    /// See [`DiskBackend::on_throttle`].
    pub on_throttle: Arc<dyn Fn() + Send + Sync>,
}

/// The disks of a machine. All methods may block.
pub trait Disks: Sync {
    /// Opens a data directory, as [`DiskBackend::open`] does, unless it fails [`check_format`]. Takes the rights to it
    /// from other users. Also returns whether it was closed cleanly.
    fn open(
        &self,
        path: &Path,
        owner: &DataDirectoryOwner,
        options: DiskOptions,
        callbacks: Callbacks,
    ) -> Result<(Box<dyn Backend>, bool), StorageError>;

    /// Measures the file system that holds `path`.
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;

    /// Overwrites a small file in place and syncs it. That succeeds on a full disk, but not on a broken one.
    fn probe(&self, file: &Path, content: &[u8]) -> io::Result<()>;
}

/// Returns the disks of this thread.
#[must_use]
pub fn current() -> &'static dyn Disks {
    CURRENT.get()
}

/// Replaces the disks of this thread.
pub fn replace(disks: &'static dyn Disks) {
    CURRENT.set(disks);
}

struct SystemDisks;

impl Disks for SystemDisks {
    fn open(
        &self,
        path: &Path,
        owner: &DataDirectoryOwner,
        options: DiskOptions,
        Callbacks { notifier, wake, on_throttle }: Callbacks,
    ) -> Result<(Box<dyn Backend>, bool), StorageError> {
        check_format(path)?;
        let (backend, is_clean) = DiskBackend::open(path, owner, options, notifier, move || wake())?;
        private_directory::close(path);
        backend.on_throttle(move || on_throttle());
        Ok((Box::new(backend), is_clean))
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        DiskSpace::of(path)
    }

    fn probe(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        let mut file = std::fs::File::options().write(true).create(true).truncate(false).open(file)?;
        file.write_all(content)?;
        file.sync_data()
    }
}
