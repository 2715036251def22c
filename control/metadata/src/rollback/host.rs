//! What the guard needs from its machine: a disk, a thread that may block, and random numbers.

use super::copy::StoreCopy;
use super::file;
use async_trait::async_trait;
use fulcrum_api::platform;
use fulcrum_os::entropy::random_u64;
use std::io;
use std::path::Path;

/// The machine of a process.
#[async_trait]
pub(super) trait Host: Send + Sync {
    /// Reads the canary and the copy. Returns `None` if the directory does not have a copy yet.
    fn read_copy(&self, data_dir: &Path) -> io::Result<Option<(u64, StoreCopy)>>;

    /// Replaces the canary and the copy atomically and durably.
    fn write_copy(&self, data_dir: &Path, canary: u64, copy: &StoreCopy) -> io::Result<()>;

    /// Runs `work` without blocking the caller's thread. It continues if the caller is cancelled.
    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>);

    fn random(&self) -> u64;
}

/// The real machine.
pub(super) struct SystemHost;

#[async_trait]
impl Host for SystemHost {
    fn read_copy(&self, data_dir: &Path) -> io::Result<Option<(u64, StoreCopy)>> {
        file::read(data_dir)
    }

    fn write_copy(&self, data_dir: &Path, canary: u64, copy: &StoreCopy) -> io::Result<()> {
        file::write(data_dir, canary, copy)
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        // `work` logs its own errors.
        let _ = platform::run_blocking(work).await;
    }

    fn random(&self) -> u64 {
        random_u64()
    }
}
