//! What the engine needs from the operating system: files, time, randomness and threads.
//!
//! The engine uses them only through this module, so that the module `simulated` can replace them in tests.

mod allocation;
#[cfg(any(test, feature = "simulation"))]
#[cfg_attr(not(test), allow(dead_code, reason = "only the scenarios of this crate inject most faults"))]
pub(crate) mod simulated;

use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_os::private_directory;
use fulcrum_types::Mono;
use std::fs::{self, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[cfg(any(test, feature = "simulation"))]
pub(crate) use simulated::{
    machine::{os, scaled},
    threads::{JoinHandle, Receiver, channel, spawn},
};
#[cfg(not(any(test, feature = "simulation")))]
pub(crate) use std::{
    sync::mpsc::{Receiver, channel},
    thread::JoinHandle,
};

/// Returns the operating system of this thread.
#[cfg(not(any(test, feature = "simulation")))]
pub(crate) fn os() -> &'static dyn Os {
    &RealOs
}

/// Marks a size that the simulation shrinks, so that little data reaches the states of a large store.
#[cfg(not(any(test, feature = "simulation")))]
pub(crate) fn scaled(bytes: u64) -> u64 {
    bytes
}

#[cfg(not(any(test, feature = "simulation")))]
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    std::thread::Builder::new().name(name.into()).spawn(run)
}

/// How to open a file. All modes allow reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Read,
    Write,
    /// Like `Write`, but creates a missing file.
    Create,
    /// Like `Create`, but fails if the file exists.
    CreateNew,
}

/// A clock and a file system.
pub(crate) trait Os {
    fn now(&self) -> Mono;
    /// Blocks the thread. The event loop must not call it.
    fn sleep(&self, duration: Duration);
    fn random_u64(&self) -> u64;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File>;
    fn exists(&self, path: &Path) -> bool;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a folder and its parents, unless they exist.
    fn create_folder(&self, path: &Path) -> io::Result<()>;
    fn list_folder(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Makes the names in a folder durable.
    fn sync_folder(&self, path: &Path) -> io::Result<()>;
    fn space(&self, path: &Path) -> io::Result<DiskSpace>;

    /// How many more files the file system can hold. `None` if it has no such limit.
    fn free_inodes(&self, _path: &Path) -> Option<u64> {
        None
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.open(path, OpenMode::Read)?.read_all()
    }
}

pub(crate) type File = Box<dyn OpenFile>;

/// An open file. Methods without a comment behave like those of [`fs::File`].
pub(crate) trait OpenFile: Send + Sync {
    /// Size in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Whether any folder has a link to the file.
    fn has_name(&self) -> io::Result<bool>;
    fn try_lock(&self) -> Result<(), TryLockError>;
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn set_len(&self, length: u64) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    fn sync_all(&self) -> io::Result<()>;
    /// Calls `fsync`, which does not flush the drive's cache on macOS.
    fn plain_fsync(&self) -> io::Result<()>;

    /// Extends the file from its end at `offset`, and reserves the disk space for that.
    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        self.write_all_at(&vec![0; length as usize], offset)
    }

    /// Whether the file occupies less disk space than its size.
    fn is_sparse(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Fills `bytes` from the page cache. Returns false if that would wait for the disk.
    fn read_cached_at(&self, _bytes: &mut [u8], _offset: u64) -> bool {
        false
    }

    /// Returns the whole content.
    fn read_all(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.length()? as usize];
        self.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }
}

/// The machine on which the process runs.
pub(crate) struct RealOs;

impl Os for RealOs {
    fn now(&self) -> Mono {
        SystemClock.now().mono
    }

    #[expect(clippy::disallowed_methods, reason = "only the storage threads sleep")]
    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn random_u64(&self) -> u64 {
        fulcrum_os::entropy::random_u64()
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        let mut options = fs::File::options();
        options.read(true).write(mode != OpenMode::Read).mode(private_directory::FILE_MODE);
        options.create(mode == OpenMode::Create).truncate(false).create_new(mode == OpenMode::CreateNew);
        Ok(Box::new(RealFile(options.open(path)?)))
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        private_directory::create(path)
    }

    fn list_folder(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        DiskSpace::of(path)
    }

    fn free_inodes(&self, path: &Path) -> Option<u64> {
        let status = rustix::fs::statvfs(path).ok()?;
        (status.f_files > 0).then_some(status.f_favail)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }
}

struct RealFile(fs::File);

impl OpenFile for RealFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn has_name(&self) -> io::Result<bool> {
        Ok(self.0.metadata()?.nlink() > 0)
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        self.0.try_lock()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn plain_fsync(&self) -> io::Result<()> {
        Ok(rustix::fs::fsync(&self.0)?)
    }

    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        allocation::extend(&self.0, offset, length, allocation::fallocate)
    }

    fn is_sparse(&self) -> io::Result<bool> {
        allocation::is_sparse(&self.0)
    }

    #[cfg(target_os = "linux")]
    fn read_cached_at(&self, bytes: &mut [u8], offset: u64) -> bool {
        use rustix::io::{ReadWriteFlags, preadv2};
        let read = preadv2(&self.0, &mut [io::IoSliceMut::new(bytes)], offset, ReadWriteFlags::NOWAIT);
        read == Ok(bytes.len())
    }
}

/// Space of the file system that holds the data directory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Space that this process can still use.
    pub free: u64,
    /// Size of the file system.
    pub size: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`.
    pub fn of(path: &Path) -> std::io::Result<Self> {
        let stats = rustix::fs::statvfs(path)?;
        Ok(Self {
            free: stats.f_bavail.saturating_mul(stats.f_frsize),
            size: stats.f_blocks.saturating_mul(stats.f_frsize),
        })
    }
}
