//! The file `cluster-version` in the data directory: the newest cluster version that the node has used.
//!
//! The node writes the file before it uses a cluster map with a newer version, and checks the file before it opens its
//! store. An older release therefore never touches newer data, even if the metadata store is down or was restored.
//!
//! A second file has a copy, so that damage to one does not prevent a start.

use fulcrum_metadata::StartError;
use fulcrum_os::durable_file;
use fulcrum_types::{ClusterVersion, Release};
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

const NAME: &str = "cluster-version";
const COPY_NAME: &str = "cluster-version-copy";

pub(crate) struct VersionFile {
    directory: PathBuf,
    /// `None` until the directory has received its first cluster map.
    recorded: Option<ClusterVersion>,
}

impl VersionFile {
    /// Reads the file, and checks that this release supports its version.
    pub(crate) fn open(directory: &Path) -> Result<Self, StartError> {
        let recorded = load(directory)?;
        if let Some(version) = recorded {
            Release::current()
                .check(version)
                .map_err(|source| StartError::Unsupported { path: directory.to_owned(), source })?;
        }
        Ok(Self { directory: directory.to_owned(), recorded })
    }

    /// Records a version durably, unless the file has it or a newer one.
    pub(crate) async fn raise(&mut self, version: ClusterVersion) -> Result<(), String> {
        if self.recorded.is_some_and(|recorded| recorded >= version) {
            return Ok(());
        }

        let directory = self.directory.clone();
        let write = move || store_both(&directory, version);
        let written = tokio::task::spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| {
            format!(
                "cannot write {}: {error}; check the disk and restart the node",
                self.directory.join(NAME).display()
            )
        })?;

        self.recorded = Some(version);
        Ok(())
    }
}

/// Returns the recorded version, or `None` if no file exists. Repairs a file that differs from it.
fn load(directory: &Path) -> Result<Option<ClusterVersion>, StartError> {
    let first = read(directory, NAME);
    let copy = read(directory, COPY_NAME);

    // The node uses a version only after both files have it, so the lower one is right after an interrupted write.
    let Some(&version) = first.iter().chain(&copy).flatten().min() else {
        return first.and(copy);
    };

    let are_equal = matches!((first, copy), (Ok(first), Ok(copy)) if first == copy);
    if !are_equal && let Err(error) = store_both(directory, version) {
        tracing::warn!(%error, "cannot repair the file {NAME} or its copy; the next start tries again");
    }
    Ok(Some(version))
}

/// Returns the version in one file, or `None` if the file does not exist.
fn read(directory: &Path, name: &str) -> Result<Option<ClusterVersion>, StartError> {
    let path = directory.join(name);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StartError::Directory { path: directory.to_owned(), reason: error.to_string() }),
    };

    let Some(version) = parse(&bytes) else {
        let reason =
            format!("{} is damaged; write the cluster version that `fulcrum status` shows into it", path.display());
        return Err(StartError::CorruptStore { reason });
    };
    Ok(Some(version))
}

fn store_both(directory: &Path, version: ClusterVersion) -> io::Result<()> {
    let text = format!("{version}\n");
    store(directory, NAME, text.as_bytes())?;
    store(directory, COPY_NAME, text.as_bytes())
}

/// Replaces a file. On a full disk, overwrites it in place, which needs no new block. That is atomic too, because the
/// text fits into one sector and never gets shorter.
fn store(directory: &Path, name: &str, text: &[u8]) -> io::Result<()> {
    match durable_file::replace(directory, name, &[text]) {
        Err(full) if matches!(full.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            let mut file = OpenOptions::new().write(true).open(directory.join(name)).map_err(|_| full)?;
            file.write_all(text)?;
            file.sync_all()
        }
        replaced => replaced,
    }
}

fn parse(bytes: &[u8]) -> Option<ClusterVersion> {
    str::from_utf8(bytes).ok()?.trim().parse().ok().map(ClusterVersion)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_recorded_version_never_decreases_and_excludes_older_releases() {
        let directory = tempfile::tempdir().unwrap();
        let (path, newest) = (directory.path(), Release::current().newest);
        VersionFile::open(path).unwrap().raise(newest).await.unwrap();
        assert_eq!(std::fs::read_to_string(path.join(NAME)).unwrap(), format!("{}\n", newest.0));
        let mut file = VersionFile::open(path).unwrap();
        file.raise(ClusterVersion(newest.0 + 1)).await.unwrap();
        file.raise(newest).await.unwrap();
        assert!(matches!(VersionFile::open(path), Err(StartError::Unsupported { .. })));
    }

    #[test]
    fn one_intact_file_repairs_the_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        store_both(path, ClusterVersion(3)).unwrap();
        for (name, damage) in [(NAME, ""), (COPY_NAME, "\u{1}"), (NAME, "7\n")] {
            std::fs::write(path.join(name), damage).unwrap();
            assert_eq!(load(path).unwrap(), Some(ClusterVersion(3)));
            assert_eq!(std::fs::read_to_string(path.join(name)).unwrap(), "3\n");
        }

        std::fs::write(path.join(NAME), "").unwrap();
        std::fs::remove_file(path.join(COPY_NAME)).unwrap();
        assert!(matches!(load(path), Err(StartError::CorruptStore { .. })));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_full_disk_does_not_prevent_a_newer_version() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        store(path, NAME, b"1\n").unwrap();
        std::os::unix::fs::symlink("/dev/full", path.join(format!("{NAME}.new"))).unwrap();
        store(path, NAME, b"2\n").unwrap();
        assert_eq!(std::fs::read_to_string(path.join(NAME)).unwrap(), "2\n");
    }
}
