//! Directories that only their owner can enter. A closed directory also protects the files in it.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// The mode of a new directory.
pub const MODE: u32 = 0o700;
/// The mode of a new file. It matters in a volume that cannot be closed.
pub const FILE_MODE: u32 = 0o600;
/// The rights of the group and of other users.
const OTHERS: u32 = 0o077;

/// Creates a directory for its owner alone, unless it exists. Missing parents get the usual mode, because other users
/// may share them.
pub fn create(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    DirBuilder::new().recursive(true).mode(MODE).create(path)
}

/// Takes all rights to an existing directory from other users. Leaves a directory of another owner as it is, such as a
/// volume that this process reaches through its group. A failure is only logged, because some file systems have no
/// modes.
pub fn close(path: &Path) {
    let closed = fs::metadata(path).and_then(|found| {
        if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & OTHERS == 0 {
            return Ok(());
        }
        fs::set_permissions(path, Permissions::from_mode(found.mode() & !OTHERS))
    });
    if let Err(error) = closed {
        tracing::warn!(path = %path.display(), %error, "other users may read this directory; restrict its mount");
    }
}
