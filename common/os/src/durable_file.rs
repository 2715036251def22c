//! Atomic and durable replacement of small files.
//!
//! The new content is first written to a draft named `<name>.new`. A crash therefore leaves either the old or the new
//! content. Only the owner can read the file.

use crate::private_directory::FILE_MODE;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Replaces a file atomically and durably. The new content consists of `parts`, in this order.
pub fn replace(directory: &Path, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    write_draft(directory, name, parts)?;
    publish_draft(directory, name)
}

/// Writes the new content to the temporary file `<name>.new` and syncs it. Readers still see the old content.
pub fn write_draft(directory: &Path, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(draft(directory, name))?;
    parts.iter().try_for_each(|part| file.write_all(part))?;
    file.sync_all()
}

/// Renames the temporary file `<name>.new` to `name` and syncs the directory. After an error, the file may have the old
/// or the new content.
pub fn publish_draft(directory: &Path, name: &str) -> io::Result<()> {
    fs::rename(draft(directory, name), directory.join(name))?;
    File::open(directory)?.sync_all()
}

fn draft(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.new"))
}
