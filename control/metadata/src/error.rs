//! Start-up errors for operators. Each says what failed, where, and what to do.

use fulcrum_api::config::ConfigError;
use fulcrum_types::UnsupportedVersion;
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Why a service cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// Another process listens on the address.
    #[error("{address} is in use; stop the process that listens there, or choose another address for {what}")]
    PortInUse {
        /// The address.
        address: String,
        /// The service that tried to listen.
        what: String,
    },
    /// Another process has the directory open.
    #[error("{path} is in use by another process; stop it, or choose another data directory", path = path.display())]
    DirectoryLocked {
        /// The directory.
        path: PathBuf,
    },
    /// A newer release wrote the data.
    #[error(
        "{path} has format {found}, and this release reads up to {supported}; use the release that wrote it, or a \
         newer one",
        path = path.display()
    )]
    NewerFormat {
        /// The file or directory.
        path: PathBuf,
        /// The format of the data.
        found: u32,
        /// The newest format that this release can read.
        supported: u32,
    },
    /// The data of a node is intact, but has a format that this release cannot read.
    #[error("{reason}")]
    OtherFormat {
        /// The directory, the cause and the way out.
        reason: String,
    },
    /// The data directory has a cluster version that this release does not support.
    #[error("cannot open {path}: {source}", path = path.display())]
    Unsupported {
        /// The directory.
        path: PathBuf,
        /// The version and the release.
        source: UnsupportedVersion,
    },
    /// The data belongs to another cluster.
    #[error(
        "{path} belongs to cluster '{found}', not '{expected}'; use this cluster's data directory or an empty one",
        path = path.display()
    )]
    OtherCluster {
        /// The file or directory.
        path: PathBuf,
        /// The cluster that the data belongs to.
        found: String,
        /// The cluster that tried to open it.
        expected: String,
    },
    /// The disk is full.
    #[error(
        "no space left for {path}; free disk space or move the data directory, then start again",
        path = path.display()
    )]
    DiskFull {
        /// The file or directory that could not be written.
        path: PathBuf,
    },
    /// A data directory cannot be created, read or written.
    #[error(
        "cannot use data directory {path} ({reason}); make it readable and writable for this process, or choose \
         another one",
        path = path.display()
    )]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The error from the operating system.
        reason: String,
    },
    /// A file is corrupt.
    #[error("{path} is corrupt ({detail}); restore the data directory from a backup", path = path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        detail: String,
    },
    /// The data of a node is damaged. The reason names the file, the damage and the remedy.
    #[error("{reason}")]
    CorruptStore {
        /// What is damaged, and what the operator can do.
        reason: String,
    },
    /// Any other error of a file or socket.
    #[error("cannot {action} {target}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file or address.
        target: String,
        /// The error from the operating system.
        source: io::Error,
    },
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
}

impl StartError {
    /// Converts an I/O error to a `StartError` that names the file.
    pub fn file(action: &'static str, path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => StartError::DiskFull { path: path.to_owned() },
            _ => StartError::Io { action, target: path.display().to_string(), source },
        }
    }

    /// Converts the error of a failed socket bind to a `StartError` that names the address.
    pub fn bind(what: &str, address: impl ToString, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => StartError::PortInUse { address: address.to_string(), what: what.to_owned() },
            _ => StartError::Io { action: "listen on", target: address.to_string(), source },
        }
    }
}

impl From<ConfigError> for StartError {
    fn from(error: ConfigError) -> Self {
        StartError::Config(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_in_use_is_reported() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let error = StartError::bind("the router", address, std::net::TcpListener::bind(address).unwrap_err());
        assert!(matches!(error, StartError::PortInUse { .. }));
        assert!(error.to_string().contains(&address.to_string()), "{error}");
    }

    #[test]
    fn a_full_disk_is_reported() {
        let error = StartError::file("write", Path::new("/data/x"), io::ErrorKind::StorageFull.into());
        assert!(matches!(error, StartError::DiskFull { .. }));
        assert!(error.to_string().contains("/data/x"), "{error}");
        let error = StartError::file("open", Path::new("/data/x"), io::ErrorKind::NotFound.into());
        assert!(error.to_string().starts_with("cannot open /data/x"), "{error}");
    }
}
