//! Fills the small disk of a node, and tests whether it is full.

use anyhow::{Context, Result};
use std::fs::File;
use std::io::Write;
use std::path::Path;

/// Appends to a file until the disk is full.
pub(super) fn fill(file: &Path, chunk: usize) -> Result<()> {
    let mut filler = File::options().create(true).append(true).open(file)?;
    let bytes = vec![0_u8; chunk];
    let mut piece = chunk;
    // Write large pieces first, then smaller ones, down to the last byte.
    while piece > 0 {
        match filler.write_all(&bytes[..piece]) {
            Ok(()) => {}
            Err(error) if is_full(&error) => piece /= 8,
            Err(error) => return Err(error).with_context(|| format!("cannot write {}", file.display())),
        }
    }
    Ok(())
}

/// Whether the disk still accepts a file of this size.
pub(super) fn takes_data(file: &Path, chunk: usize) -> Result<bool> {
    let attempt = file.with_extension("attempt");
    let written = std::fs::write(&attempt, vec![0_u8; chunk]);
    // A failed write can leave a partial file, so always remove it.
    let removed = std::fs::remove_file(&attempt);
    match written {
        Ok(()) => removed.map(|()| true).with_context(|| format!("cannot remove {}", attempt.display())),
        Err(error) if is_full(&error) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot write {}", attempt.display())),
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::WriteZero)
}
