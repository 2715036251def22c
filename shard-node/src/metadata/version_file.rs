//! The file `cluster-version` in the data directory: the newest cluster version that the node has used.
//!
//! The node writes the file before it uses a cluster map with a newer version, and checks the file before it opens its
//! store. An older release therefore never touches newer data, even if the metadata store is down or was restored.
//!
//! A second file has a copy, so that damage to one does not prevent a start. The copy holds the number twice, which
//! shows its own damage.

use anyhow::anyhow;
use fulcrum_api::platform;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::StartError;
use fulcrum_os::durable_file;
use fulcrum_types::{ClusterVersion, NodeId, Release};
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

const NAME: &str = "cluster-version";
const COPY_NAME: &str = "cluster-version-copy";

pub(crate) struct VersionFile {
    directory: PathBuf,
    /// `None` until the directory has received its first cluster map.
    recorded: Option<ClusterVersion>,
    /// Whether both files hold `recorded`.
    is_intact: bool,
}

impl VersionFile {
    /// Reads the file, and checks that this release supports its version.
    pub(crate) fn open(directory: &Path) -> Result<Self, StartError> {
        // The node uses a version only after the copy has it too, so an intact copy is always right.
        let copy = std::fs::read(directory.join(COPY_NAME)).ok().and_then(|bytes| parse_copy(&bytes));
        let (recorded, is_intact) = match (load(directory), copy) {
            (first, Some(copy)) => (Some(copy), first.is_ok_and(|first| first == Some(copy))),
            (first, None) => (first?, false),
        };

        if let Some(version) = recorded {
            Release::current()
                .check(version)
                .map_err(|source| StartError::Unsupported { path: directory.to_owned(), source })?;
        }
        Ok(Self { directory: directory.to_owned(), recorded, is_intact })
    }

    /// Whether `node` may use a map. Finalizing keeps all nodes in the map. A newer version without this node thus
    /// comes from a process that has found the metadata store empty, and has begun a new cluster in it.
    pub(crate) fn allows(&self, map: &ClusterMap, node: NodeId) -> bool {
        map.nodes().contains_key(&node) || self.recorded.is_none_or(|recorded| map.cluster_version <= recorded)
    }

    /// Records a version durably, unless both files have it or a newer one. This also repairs a damaged file.
    pub(crate) async fn raise(&mut self, version: ClusterVersion) -> anyhow::Result<()> {
        let version = self.recorded.map_or(version, |recorded| recorded.max(version));
        if self.is_intact && self.recorded == Some(version) {
            return Ok(());
        }

        let directory = self.directory.clone();
        let write = move || store_both(&directory, version);
        let written = platform::run_blocking(write).await.flatten();
        written.map_err(|error| {
            anyhow!(
                "cannot write {}: {error}; check the disk and restart the node",
                self.directory.join(NAME).display()
            )
        })?;

        self.recorded = Some(version);
        self.is_intact = true;
        Ok(())
    }
}

/// Returns the version in the first file, or `None` if the file does not exist.
fn load(directory: &Path) -> Result<Option<ClusterVersion>, StartError> {
    let path = directory.join(NAME);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StartError::Directory { path: directory.to_owned(), reason: error.to_string() }),
    };

    let Some(version) = parse(&bytes) else {
        let reason =
            format!("{} is damaged; write the cluster version that `fulcrum status -v` shows into it", path.display());
        return Err(StartError::CorruptStore { reason });
    };
    Ok(Some(version))
}

fn store_both(directory: &Path, version: ClusterVersion) -> io::Result<()> {
    store(directory, NAME, format!("{version}\n").as_bytes())?;
    match store(directory, COPY_NAME, format!("{version} {version}\n").as_bytes()) {
        // A full disk must not stop the node. A missing copy cannot hold an outdated version.
        Err(_) if !directory.join(COPY_NAME).exists() => Ok(()),
        result => result,
    }
}

/// Replaces a file. On a full disk, overwrites it in place, which needs no new block. That is atomic too, because the
/// text fits into one sector and never gets shorter.
fn store(directory: &Path, name: &str, text: &[u8]) -> io::Result<()> {
    match durable_file::replace(directory, name, &[text]) {
        Err(full) if matches!(full.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            let mut file = OpenOptions::new().write(true).open(directory.join(name)).map_err(|_| full)?;
            file.write_all(text)?;
            // Damage may have made the file longer.
            file.set_len(text.len() as u64)?;
            file.sync_all()
        }
        replaced => replaced,
    }
}

fn parse(bytes: &[u8]) -> Option<ClusterVersion> {
    str::from_utf8(bytes).ok()?.trim().parse().ok().map(ClusterVersion)
}

fn parse_copy(bytes: &[u8]) -> Option<ClusterVersion> {
    let (first, second) = str::from_utf8(bytes).ok()?.trim().split_once(' ')?;
    if first == second { parse(first.as_bytes()) } else { None }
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

    #[tokio::test]
    async fn the_map_of_a_new_cluster_does_not_raise_the_version_of_old_data() {
        use fulcrum_cluster::{ClusterId, NodeInfo};
        let directory = tempfile::tempdir().unwrap();
        let mut file = VersionFile::open(directory.path()).unwrap();
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.cluster_version = ClusterVersion::SECOND;
        assert!(file.allows(&map, NodeId(1)), "a new directory joins any version");

        file.raise(ClusterVersion::FIRST).await.unwrap();
        map.set_node(NodeId(2), NodeInfo::new("a:1"));
        assert!(!file.allows(&map, NodeId(1)));
        assert!(file.allows(&map, NodeId(2)));
    }

    #[tokio::test]
    async fn one_intact_file_repairs_the_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let newest = Release::current().newest;
        store_both(path, newest).unwrap();

        for (name, damage) in [(NAME, ""), (NAME, "0\n"), (NAME, "77\n"), (COPY_NAME, "0 1\n")] {
            let intact = std::fs::read(path.join(name)).unwrap();
            std::fs::write(path.join(name), damage).unwrap();
            VersionFile::open(path).unwrap().raise(ClusterVersion(0)).await.unwrap();
            assert_eq!(std::fs::read(path.join(name)).unwrap(), intact);
        }

        std::fs::write(path.join(NAME), "").unwrap();
        std::fs::write(path.join(COPY_NAME), "").unwrap();
        assert!(matches!(VersionFile::open(path), Err(StartError::CorruptStore { .. })));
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
