//! The metadata store: strongly consistent storage for cluster-wide decisions.
//!
//! [`Metadata`] is a small key-value store with revisions:
//!
//! - Every transaction that changes something increments the store's revision.
//! - Each key keeps the revision of its last change. Compare-and-swap uses it as the expected version.
//! - A key can be attached to a lease. It is deleted when the lease ends.
//! - A watch delivers all changes in order, from a given revision on. If the store no longer has them, the watch ends
//!   with an error, and the watcher must list the keys again.
//!
//! This is the model of etcd's v3 API (revisions, `Txn`, `Watch`, `Lease`), so the module `etcd` implements the trait
//! without translation. It needs the feature `etcd`. [`EmbeddedMetadata`] serves a single process.
//!
//! By default, etcd keeps every revision until it is full. No timer and no client request may therefore cause a
//! transaction. A number that rises often belongs in a [counter](Metadata::raise_counter).
//!
//! Errors distinguish transactions that were certainly not applied ([`MetadataError::Unavailable`]) from those that may
//! have been ([`MetadataError::Unknown`]). Replication relies on this difference: a primary must still respect a
//! configuration that may have taken effect.
//!
//! Processes use the typed layer, [`ClusterStore`]. Out of scope: ranges other than prefixes, old versions of a key,
//! and users.

mod altering;
mod backups;
mod checked_file;
pub mod cluster_name;
mod cluster_store;
#[cfg(test)]
mod conformance;
mod embedded;
pub mod error;
#[cfg(feature = "etcd")]
pub mod etcd;
mod format;
mod losses;
mod measurements;
mod peers;
mod placing;
mod rollback;
mod scaling;
pub mod secret_files;
mod snapshot;
mod state;
mod store_error;
mod store_file;
mod stored_map;
#[cfg(test)]
mod tests;
mod timers;
mod token_table;
mod tokens;
mod upgrade;
mod watcher;

pub use cluster_store::{CasResult, ClusterEvent, ClusterStore, NodeLease};
pub use embedded::EmbeddedMetadata;
pub use error::StartError;
pub use format::Process;
pub use losses::LossStore;
pub use measurements::measurements;
pub use peers::{MetadataPeerService, Occupant, Peers, UnsavedTokens, UntrustedMetadata};
pub use placing::{Leader, PlacementView, Replacement, StopReservations};
pub use rollback::GuardedMetadata;
pub use scaling::SplitEnd;
pub use store_error::StoreError;
pub use token_table::{NotAToken, TOKENS_MAX, TokenRecord, TokenTable};
pub use tokens::TokenStore;

use async_trait::async_trait;
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_TXN_OPS;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;
use thiserror::Error;

/// Maximum number of comparisons in one transaction.
pub const MAX_TXN_COMPARISONS: usize = 16;
/// Maximum size of all keys and values in one transaction, in bytes. This is etcd's default request limit.
const MAX_TXN_BYTES: usize = 1_572_864;

/// Revision of the store. Every transaction that changes something increments it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Revision(pub u64);

impl Revision {
    /// Revision of a key that does not exist.
    pub const ABSENT: Self = Self(0);

    /// The next revision.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// Id of a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub u64);

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// Revision of the key's last change.
    pub mod_revision: Revision,
    /// The lease that the key is attached to. The key is deleted when the lease ends.
    pub lease: Option<LeaseId>,
}

/// All keys with a prefix, as of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The store's revision. A watch that starts at the next revision sees every later change.
    pub revision: Revision,
    /// The entries, sorted by key.
    pub entries: Vec<KeyValue>,
}

/// A condition of a transaction on the revision of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: String,
    /// The expected revision. [`Revision::ABSENT`] if the key must not exist.
    pub mod_revision: Revision,
    /// Whether a higher revision also meets the condition.
    accepts_newer: bool,
}

impl Compare {
    /// Creates the condition that `key` still has this revision.
    pub fn new(key: impl Into<String>, mod_revision: Revision) -> Self {
        let key = key.into();
        Self { key, mod_revision, accepts_newer: false }
    }

    /// Creates the condition that `key` has this revision or a higher one.
    pub(crate) fn at_least(key: impl Into<String>, mod_revision: Revision) -> Self {
        Self { accepts_newer: true, ..Self::new(key, mod_revision) }
    }

    /// Whether a key with the revision `found` meets the condition.
    pub(crate) fn accepts(&self, found: Revision) -> bool {
        found == self.mod_revision || (self.accepts_newer && found > self.mod_revision)
    }
}

/// One change in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: Bytes,
        /// The lease to attach the key to.
        lease: Option<LeaseId>,
    },
    /// Deletes a key, if it exists.
    Delete {
        /// The key.
        key: String,
    },
}

impl Op {
    /// Sets a key without a lease.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Op::Put { key: key.into(), value: value.into(), lease: None }
    }
}

/// Result of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOutcome {
    /// All comparisons held, and all changes are durable.
    Succeeded {
        /// Revision of the transaction, and thus of every key that it set.
        revision: Revision,
    },
    /// A comparison did not hold. Nothing was changed.
    Failed {
        /// The store's revision at the time of the check.
        revision: Revision,
    },
}

/// Checks a transaction against the limits that apply to every store. They are the limits of etcd, so a transaction
/// that one store accepts is valid for all.
pub fn check_txn(compare: &[Compare], ops: &[Op]) -> Result<(), MetadataError> {
    if ops.len() > MAX_TXN_OPS || compare.len() > MAX_TXN_COMPARISONS {
        return Err(MetadataError::Invalid(format!(
            "the transaction has {} operations and {} comparisons, the limits are {MAX_TXN_OPS} and \
             {MAX_TXN_COMPARISONS}",
            ops.len(),
            compare.len()
        )));
    }

    // etcd rejects an empty key, and a key that one transaction changes twice.
    let mut keys = BTreeSet::new();
    let mut bytes = 0;
    for op in ops {
        let (key, value_len) = match op {
            Op::Put { key, value, .. } => (key, value.len()),
            Op::Delete { key } => (key, 0),
        };
        bytes += key.len() + value_len;

        if key.is_empty() {
            return Err(MetadataError::Invalid("the transaction contains an empty key".to_owned()));
        }
        if !keys.insert(key) {
            return Err(MetadataError::Invalid(format!("the transaction changes key {key} twice")));
        }
    }

    if bytes > MAX_TXN_BYTES {
        return Err(MetadataError::Invalid(format!("the transaction has {bytes} bytes, the limit is {MAX_TXN_BYTES}")));
    }
    Ok(())
}

/// A change that a watch reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchEvent {
    /// A key was set.
    Put(KeyValue),
    /// A key was deleted.
    Delete {
        /// The key.
        key: String,
        /// Revision of the deletion.
        revision: Revision,
    },
}

impl WatchEvent {
    /// The key that changed.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            WatchEvent::Put(kv) => &kv.key,
            WatchEvent::Delete { key, .. } => key,
        }
    }

    /// Revision of the change.
    #[must_use]
    pub fn revision(&self) -> Revision {
        match self {
            WatchEvent::Put(kv) => kv.mod_revision,
            WatchEvent::Delete { revision, .. } => *revision,
        }
    }
}

/// Reason why a request to the metadata store failed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum MetadataError {
    /// The store cannot be reached or cannot write. The request was not applied.
    #[error("the request to the metadata store was not applied: {0}")]
    Unavailable(String),
    /// The response was lost. The request may or may not have been applied.
    #[error("the request to the metadata store may have been applied: {0}")]
    Unknown(String),
    /// The lease expired or was revoked. The request was not applied.
    #[error("lease {0:x} has expired; the request was not applied", lease.0)]
    NoSuchLease {
        /// The lease.
        lease: LeaseId,
    },
    /// The request was not applied, because the store was restored from an older state and is not repaired yet, or
    /// because it belongs to another cluster.
    #[error("{0}")]
    RolledBack(String),
    /// The request is invalid and was not applied.
    #[error("the metadata store rejected the request: {0}")]
    Invalid(String),
}

/// Reason why a watch ended. The watcher must list the keys again and start a new watch after the listing's revision.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WatchError {
    /// The store no longer has the requested changes.
    #[error("the metadata store has compacted its history up to revision {0}", compacted.0)]
    Compacted {
        /// The store has dropped all changes up to and including this revision.
        compacted: Revision,
    },
    /// The connection to the store was interrupted.
    #[error("the watch was interrupted: {0}")]
    Unavailable(String),
}

/// Changes in order of revision. Changes of one transaction keep the order of its operations. The stream ends after an
/// error.
pub type WatchStream = BoxStream<'static, Result<WatchEvent, WatchError>>;

/// A voting member of a replicated store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreMember {
    /// The name in the member's settings.
    pub name: String,
    /// Where the other members reach it.
    pub peer_url: String,
    /// Whether it answers. `None` if this process has too few endpoints to ask each member.
    pub reachable: Option<bool>,
}

/// The size of a store, including its history, and the size at which it rejects writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSpace {
    /// The current size.
    pub used_bytes: u64,
    /// The limit.
    pub quota_bytes: u64,
}

/// Result of a repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Repair {
    /// Whether the store was rolled back. If not, all other fields are 0.
    pub was_needed: bool,
    /// Revision of the saved state that was restored.
    pub revision: u64,
    /// Number of keys that were written back.
    pub written: u64,
    /// Number of keys that were deleted because the saved state lacks them.
    pub removed: u64,
}

/// Decodes a counter that is stored as a key.
fn counter_in(found: Option<&KeyValue>) -> Result<u64, MetadataError> {
    let Some(found) = found else { return Ok(0) };
    let value = std::str::from_utf8(&found.value).ok().and_then(|text| text.parse().ok());
    value.ok_or_else(|| MetadataError::Invalid(format!("{} is not a decimal number", found.key)))
}

/// A metadata store.
#[async_trait]
pub trait Metadata: Any + Send + Sync {
    /// Reads a key. The read is linearizable: it sees all transactions that were acknowledged before.
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError>;

    /// Lists all keys with a prefix, as of one revision. The read is linearizable.
    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError>;

    /// Applies all operations if every comparison holds, otherwise none. The changes are durable when the call returns.
    /// `ops` must not contain a key twice.
    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError>;

    /// Watches the keys with a prefix. Reports every change with revision `from` or higher.
    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError>;

    /// Grants a lease. It expires after `ttl` unless [`Self::keep_alive`] renews it.
    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError>;

    /// Renews a lease for its full duration.
    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError>;

    /// Ends a lease now and deletes its keys.
    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError>;

    /// Reads a counter. Returns 0 if it was never raised. Counters are named like keys.
    async fn counter(&self, name: &str) -> Result<u64, MetadataError> {
        counter_in(self.get(name).await?.as_ref())
    }

    /// Raises a counter durably to `value`, unless it is at least as high. Only one process may raise a counter.
    ///
    /// The default uses a key, which suits a store that bounds its history. etcd does not, so every store that can wrap
    /// etcd must forward both calls.
    async fn raise_counter(&self, name: &str, value: u64) -> Result<(), MetadataError> {
        let found = self.get(name).await?;
        if counter_in(found.as_ref())? >= value {
            return Ok(());
        }

        let unchanged = Compare::new(name, found.map_or(Revision::ABSENT, |found| found.mod_revision));
        match self.txn(vec![unchanged], vec![Op::put(name, value.to_string())]).await? {
            TxnOutcome::Succeeded { .. } => Ok(()),
            TxnOutcome::Failed { .. } => Err(MetadataError::Unavailable(format!("{name} has just changed; retry"))),
        }
    }

    /// Returns the voting members of the store. Empty if it is not replicated, or if no member answers this process.
    async fn voters(&self) -> Vec<StoreMember> {
        Vec::new()
    }

    /// Returns how full the store is. `None` if it has no quota.
    async fn space(&self) -> Result<Option<StoreSpace>, MetadataError> {
        Ok(None)
    }

    /// Returns an explanation if the store was restored from an older state. In that case, reads return the newest
    /// known state, and most keys cannot be changed. Only [`GuardedMetadata`] detects such a rollback.
    fn rollback(&self) -> Option<String> {
        None
    }

    /// Whether the store can be restored or replaced while replicas keep newer data, or clients keep tokens. The store
    /// then does not know all ids of keyspaces and groups that are in use, so it could reuse them.
    fn needs_random_ids(&self) -> bool {
        false
    }

    /// Returns the store that this one wraps, so that callers find a [`GuardedMetadata`] below it.
    fn wrapped(&self) -> Option<&dyn Metadata> {
        None
    }

    /// Repairs a store that was restored from an older state, by writing the newest known state back. `force` skips the
    /// check that all shard-nodes have reported their copies of the metadata.
    async fn repair(&self, _force: bool) -> Result<Repair, MetadataError> {
        Ok(Repair::default())
    }
}
