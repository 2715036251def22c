//! Small files that are replaced as a whole and carry a checksum.
//!
//! A file consists of the CRC-32 of its content (4 bytes, little-endian), followed by the content.

use fulcrum_os::durable_file;
use std::fs;
use std::io;
use std::path::Path;

/// Reads a file. Returns `None` if it does not exist. Fails with [`io::ErrorKind::InvalidData`] if it is damaged.
pub(super) fn read(directory: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let bytes = match fs::read(directory.join(name)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match bytes.split_first_chunk::<4>() {
        Some((checksum, content)) if *checksum == crc32fast::hash(content).to_le_bytes() => Ok(Some(content.to_vec())),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the checksum of the file does not match")),
    }
}

/// Replaces a file atomically and durably.
pub(super) fn replace(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    write_draft(directory, name, content)?;
    durable_file::publish_draft(directory, name)
}

/// Writes the checksum and the new content to a temporary file, and syncs it. Readers see the old content until
/// `publish_draft` renames that file.
pub(super) fn write_draft(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let checksum = crc32fast::hash(content).to_le_bytes();
    durable_file::write_draft(directory, name, &[&checksum, content])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_at_any_byte_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        assert_eq!(read(directory, "a").unwrap(), None);
        replace(directory, "a", b"old").unwrap();
        replace(directory, "a", b"content").unwrap();
        assert_eq!(read(directory, "a").unwrap().unwrap(), b"content");
        let whole = fs::read(directory.join("a")).unwrap();
        let is_detected = |bytes: &[u8]| {
            fs::write(directory.join("a"), bytes).unwrap();
            read(directory, "a").is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
        };
        for at in 0..whole.len() {
            assert!(is_detected(&whole[..at]), "truncated to {at} bytes");
            let mut changed = whole.clone();
            changed[at] ^= 0x40;
            assert!(is_detected(&changed), "changed byte {at}");
        }
    }
}
