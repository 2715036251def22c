//! Manages the directory of a cluster, with its data and logs, and cleans up after killed invocations of the chaos
//! tool.
//!
//! A running invocation holds a lock on its directory. The directory also contains a list of all started
//! processes. An unlocked directory belongs to an invocation that has ended. The next invocation deletes that directory
//! ([`sweep`]) and kills the listed processes that still run. A process is killed only if its id and start time
//! match the list. In isolated namespaces, the kernel has already killed all processes.

use anyhow::{Context, Result};
use fulcrum_test_support::cluster::{Cluster, replace_file};
use fulcrum_types::NodeId;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const PREFIX: &str = "cluster-";
const LOCK: &str = "lock";

/// The directory of a cluster. It stays locked until this value is dropped.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    /// Creates and locks a new directory in `parent`.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn make(parent: &Path) -> Result<Self> {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
        let (path, lock) = fresh(&parent.canonicalize()?)?;
        Ok(Self { path, _lock: lock })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn failpoints(&self, node: NodeId) -> PathBuf {
        self.path.join(format!("failpoints-{node}"))
    }

    /// Sets the failpoints of a node, which reads the file continuously.
    pub(super) fn set_failpoints(&self, node: NodeId, lines: &str) -> Result<()> {
        replace_file(&self.failpoints(node), lines.as_bytes())
    }

    /// Returns the failpoint status that the node reports.
    pub(super) fn seen_failpoints(&self, node: NodeId) -> Result<String> {
        let file = self.failpoints(node).with_extension("seen");
        std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))
    }

    pub(super) fn copy_logs(&self, into: &Path) -> Result<()> {
        std::fs::create_dir_all(into).with_context(|| format!("cannot create {}", into.display()))?;
        for entry in std::fs::read_dir(self.path.join("logs"))? {
            let entry = entry?;
            std::fs::copy(entry.path(), into.join(entry.file_name()))?;
        }
        Ok(())
    }

    pub(super) fn remove(&self) -> Result<()> {
        std::fs::remove_dir_all(&self.path).with_context(|| format!("cannot remove {}", self.path.display()))
    }
}

/// Deletes the directories in `parent` that killed invocations left behind, and kills their remaining processes.
///
/// # Errors
/// A directory cannot be read or deleted.
pub fn sweep(parent: &Path) -> Result<()> {
    let entries = match std::fs::read_dir(parent) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("cannot list {}", parent.display())),
    };
    for entry in entries {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(PREFIX) {
            continue;
        }
        let path = entry.path();
        let Ok(lock) = File::open(path.join(LOCK)) else {
            continue;
        };
        if lock.try_lock().is_err() {
            continue;
        }
        if let Some(mut cluster) = Cluster::find_running(&path)? {
            cluster.kill_all();
        }
        std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Creates and locks a directory that no other invocation uses. The invocation that holds the lock owns the directory.
fn fresh(parent: &Path) -> Result<(PathBuf, File)> {
    let mut number = 1_u32;
    loop {
        let path = parent.join(format!("{PREFIX}{number}"));
        std::fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let lock = path.join(LOCK);
        let file = File::options().create(true).append(true).open(&lock);
        let file = file.with_context(|| format!("cannot open {}", lock.display()))?;
        match file.try_lock() {
            Ok(()) => {
                empty(&path, Some(LOCK))?;
                return Ok((path, file));
            }
            Err(TryLockError::WouldBlock) => number += 1,
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("cannot lock {}", lock.display()));
            }
        }
    }
}

/// Deletes everything in a directory except for the entry `but`.
pub(super) fn empty(directory: &Path, but: Option<&str>) -> Result<()> {
    for entry in std::fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))? {
        let entry = entry?;
        if but.is_some_and(|but| entry.file_name() == but) {
            continue;
        }
        let path = entry.path();
        if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) }
            .with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_test_support::cluster::Member;
    use fulcrum_test_support::wait::{TIMEOUT, until};

    fn sleeping_cluster(folder: &Folder) -> Cluster {
        let mut cluster = Cluster::new("test", PathBuf::new(), folder.path()).unwrap();
        cluster.add(Member::Etcd).unwrap().wrapper = ["sh", "-c", "exec sleep 600"].map(str::to_owned).into();
        cluster.start(Member::Etcd).unwrap();
        cluster
    }

    #[test]
    fn sweep_removes_only_the_remains_of_ended_commands() {
        let parent = tempfile::tempdir().unwrap();
        let (alive, dead) = (Folder::make(parent.path()).unwrap(), Folder::make(parent.path()).unwrap());
        assert_ne!(alive.path, dead.path);
        let mut kept = sleeping_cluster(&alive);
        let mut left = sleeping_cluster(&dead);
        let path = dead.path.clone();
        drop(dead);
        // Retry the cleanup. A child process that another test has just forked inherits the directory lock and holds it
        // until `exec`.
        until(TIMEOUT, || {
            sweep(parent.path()).unwrap();
            !path.exists()
        });
        assert!(alive.path.exists() && !path.exists());
        until(TIMEOUT, || !left.is_running(Member::Etcd)).expect("the remaining process is killed");
        assert!(kept.is_running(Member::Etcd), "the process of a running command was killed");
        alive.remove().unwrap();
        sweep(&parent.path().join("none")).unwrap();
    }
}
