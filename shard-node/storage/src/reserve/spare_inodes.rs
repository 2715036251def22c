//! Spare inodes: empty files that the node deletes if the file system has bytes left, but cannot hold another file.
//!
//! Even a drop must create files before it can delete any. The node also works without the spares, so it ignores
//! failed operations.

use crate::os::{OpenMode, os};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) struct SpareInodes {
    /// Holds the files, whose names are the numbers below `count`.
    folder: PathBuf,
    count: u64,
    /// Whether all files exist.
    is_complete: AtomicBool,
}

impl SpareInodes {
    /// Creates no file before [`Self::restore`].
    pub(super) fn new(folder: PathBuf, count: u64) -> Self {
        Self { folder, count, is_complete: AtomicBool::new(false) }
    }

    /// Creates the missing files, as far as the file system allows.
    pub(super) fn restore(&self) {
        if self.is_complete.swap(true, Ordering::Relaxed) {
            return;
        }
        let create = |number| os().open(&self.path(number), OpenMode::Create).map(drop);
        let created = os().create_folder(&self.folder).and_then(|()| (0..self.count).try_for_each(create));
        if created.is_err() {
            self.is_complete.store(false, Ordering::Relaxed);
        }
    }

    /// Frees one inode, but keeps at least `kept`. Returns whether it has freed one.
    pub(super) fn release(&self, kept: u64) -> bool {
        let has_released = (kept..self.count).rev().any(|number| os().remove(&self.path(number)).is_ok());
        self.is_complete.store(false, Ordering::Relaxed);
        has_released
    }

    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(number.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_leaves_the_kept_files_and_a_restore_replaces_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path().join("spares");
        let files = || std::fs::read_dir(&folder).unwrap().count();
        let spares = SpareInodes::new(folder.clone(), 4);
        spares.restore();

        assert_eq!([2, 2, 2, 1].map(|kept| spares.release(kept)), [true, true, false, true]);
        assert_eq!(files(), 1);
        spares.restore();
        assert_eq!(files(), 4);
    }
}
