//! Makes a file occupy disk space, on every file system.
//!
//! `fallocate` does that without a write. NFS before 4.2 lacks the call, and ZFS only makes the file longer. There, the
//! file gets random bytes, because compression and deduplication would store zeros in no space.

use fulcrum_os::entropy::random_u64;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The unit of [`MetadataExt::blocks`].
const BLOCK_BYTES: u64 = 512;
/// Random bytes are written and synced in parts of this size.
const PART_BYTES: u64 = 4 * 1024 * 1024;

/// Extends a file from its end at `offset`. It first tries `reserve`, which only tests replace.
pub(super) fn extend(
    file: &File,
    offset: u64,
    length: u64,
    reserve: fn(&File, u64, u64) -> io::Result<()>,
) -> io::Result<()> {
    match reserve(file, offset, length) {
        Ok(()) if !is_sparse(file)? => return Ok(()),
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            return Err(error);
        }
        _ => file.set_len(offset)?,
    }

    let end = offset + length;
    for start in (offset..end).step_by(PART_BYTES as usize) {
        let part = random_bytes(PART_BYTES.min(end - start));
        // NFS reports a full disk only at the sync. The file must not keep the size of a part that was not stored.
        if let Err(error) = file.write_all_at(&part, start).and_then(|()| file.sync_data()) {
            file.set_len(start)?;
            return Err(error);
        }
    }
    Ok(())
}

pub(super) fn fallocate(file: &File, offset: u64, length: u64) -> io::Result<()> {
    cfg_select! {
        any(target_os = "linux", target_os = "macos") => {
            Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), offset, length)?)
        }
        _ => file.set_len(offset + length),
    }
}

pub(super) fn is_sparse(file: &File) -> io::Result<bool> {
    let metadata = file.metadata()?;
    Ok(metadata.blocks() * BLOCK_BYTES < metadata.len())
}

fn random_bytes(length: u64) -> Vec<u8> {
    let seed = random_u64();
    let words = (0u64..).map(|index| xxh3_64_with_seed(&index.to_le_bytes(), seed));
    words.flat_map(u64::to_le_bytes).take(length as usize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 64 * 1024;

    #[test]
    fn without_a_working_fallocate_the_file_gets_bytes_that_do_not_compress() {
        let unsupported = |_: &File, _, _| Err(io::ErrorKind::Unsupported.into());
        let only_longer = |file: &File, offset, length| file.set_len(offset + length);
        for reserve in [unsupported, only_longer] {
            let file = tempfile::NamedTempFile::new().unwrap();
            extend(file.as_file(), 0, BYTES, reserve).unwrap();
            extend(file.as_file(), BYTES, 100, |_, _, _| Err(io::ErrorKind::Unsupported.into())).unwrap();

            let bytes = std::fs::read(file.path()).unwrap();
            assert_eq!(bytes.len() as u64, BYTES + 100);
            assert!(lz4_flex::block::compress(&bytes).len() >= bytes.len());
            assert_ne!(bytes[..100], bytes[BYTES as usize..]);
        }
    }

    #[test]
    fn a_reservation_that_holds_space_is_not_written_over() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let reserve = |file: &File, offset, _| file.write_all_at(&[7; BYTES as usize], offset);
        extend(file.as_file(), 0, BYTES, reserve).unwrap();
        assert_eq!(std::fs::read(file.path()).unwrap(), [7; BYTES as usize]);
    }

    #[test]
    fn a_full_disk_gets_no_writes() {
        let file = tempfile::tempfile().unwrap();
        let error = extend(&file, 0, BYTES, |_, _, _| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!((error.kind(), file.metadata().unwrap().len()), (io::ErrorKind::StorageFull, 0));
    }
}
