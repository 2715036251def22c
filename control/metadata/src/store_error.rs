//! The errors of [`ClusterStore`](crate::ClusterStore).

use crate::{MetadataError, NotAToken};
use fulcrum_cluster::map::MapError;
use fulcrum_types::UnsupportedVersion;
use thiserror::Error;

/// Reason why cluster metadata could not be read or changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StoreError {
    /// The store is unavailable. The change was not applied and can be retried.
    #[error("the request to the metadata store was not applied: {0}")]
    Unavailable(String),
    /// The change may or may not have been applied. Read the current state to find out.
    #[error("the request to the metadata store may have been applied: {0}")]
    Unknown(String),
    /// The store was restored from an older state and rejects this change until it is repaired. Nothing was applied.
    #[error("the change was not applied: {0}")]
    RolledBack(String),
    /// The cluster map does not allow the change.
    #[error(transparent)]
    Map(#[from] MapError),
    /// The token or its rights are invalid, or there is no such token.
    #[error(transparent)]
    Token(#[from] NotAToken),
    /// This release cannot run in the cluster.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedVersion),
    /// The cluster does not exist, and the store has another one.
    #[error(
        "etcd holds the cluster '{found}', not '{expected}'; no cluster was created; correct --cluster-id, or give a \
         second cluster its own `etcd.prefix`"
    )]
    OtherCluster {
        /// The name of the cluster in the store.
        found: String,
        /// The name in this process's settings.
        expected: String,
    },
    /// A newer release wrote the value.
    #[error(
        "metadata key {key} has format {found}, and this release reads up to {supported}; use the release that wrote \
         it, or a newer one"
    )]
    NewerFormat {
        /// The key.
        key: String,
        /// Format of the stored value.
        found: u32,
        /// Newest format that this release can read.
        supported: u32,
    },
    /// The stored value cannot be decoded.
    #[error("metadata key {key} is corrupt ({detail}); restore the metadata store from a backup")]
    Corrupt {
        /// The key.
        key: String,
        /// What is wrong with the value.
        detail: String,
    },
}

impl From<MetadataError> for StoreError {
    fn from(error: MetadataError) -> Self {
        match error {
            MetadataError::Unavailable(reason) => StoreError::Unavailable(reason),
            MetadataError::Unknown(reason) => StoreError::Unknown(reason),
            MetadataError::RolledBack(reason) => StoreError::RolledBack(reason),
            other => StoreError::Unavailable(other.to_string()),
        }
    }
}
