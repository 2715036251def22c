//! Protection against a metadata store that was restored from an older snapshot.
//!
//! Such a store lacks the latest keyspaces, configurations and tokens, and it reuses their revisions. A node that
//! trusted it would delete replicas with acknowledged data. Each process therefore checks the store through
//! [`GuardedMetadata`]:
//!
//! 1. It keeps a [copy] of the cluster's keys in memory. A shard-node also writes the copy to its disk (`keeper`).
//!    Processes that cannot reach the store take newer copies from each other (`exchange`).
//! 2. It compares every listing with the copy. A lower revision, an older value or a lower *canary* proves a rollback.
//!    A canary is a counter in the store. Each shard-node has one, and several nodes increment theirs after every
//!    change. A canary reveals a rollback even if later writes have raised the store's revision above the revision
//!    before the rollback, or if the node was down in the meantime.
//! 3. When a process detects a rollback, it saves its copy in the store and marks the store as rolled back (`saved`).
//!    All processes then use the saved copy (`frozen`). Groups can fail over and nodes can start, but everything else
//!    is frozen. Every process adds the changes made during the rollback to its own copy, so a second restore does not
//!    lose them.
//! 4. [`Metadata::repair`] writes the saved copy back and removes the mark (`repair`).
//!
//! Limit: a node writes its copy to disk up to 50 ms after a change, or later if its disk is slow. If the store is
//! rolled back and all nodes crash within that time, the change is lost.

mod copy;
mod exchange;
mod file;
mod frozen;
mod guard;
mod host;
mod own_claim;
mod repair;
mod saved;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub(super) use exchange::{CopySource, Stamp};
pub use guard::GuardedMetadata;

use super::{KeyValue, Listing, Metadata, MetadataError, Op, Revision, TokenTable};
use fulcrum_cluster::map::ClusterId;
use fulcrum_types::NodeId;

/// Names of the cluster's keys that this module uses.
#[derive(Clone, Debug)]
struct Keys {
    root: String,
}

impl Keys {
    fn of(cluster: &ClusterId) -> Self {
        Self { root: format!("/fulcrum/{cluster}/") }
    }

    fn cluster(&self) -> &str {
        self.root.rsplit('/').nth(1).unwrap_or_default()
    }

    /// The key that exists while the store is marked as rolled back. See [`saved::Mark`].
    fn mark(&self) -> String {
        format!("{}rollback/mark", self.root)
    }

    /// Prefix of all keys that exist only during a rollback.
    fn rollback(&self) -> String {
        format!("{}rollback/", self.root)
    }

    /// Prefix of the parts of a saved copy.
    fn saved_copy_prefix(&self, id: u64) -> String {
        format!("{}rollback/copies/{id:016x}/", self.root)
    }

    /// The key that exists while a repair runs. It is attached to the repair's lease, so a crashed repair blocks
    /// failovers for at most 10 s.
    fn repairing(&self) -> String {
        format!("{}rollback/repairing", self.root)
    }

    /// Key prefix of the nodes' rollback reports. With its report, a node confirms that the metadata copy saved in the
    /// store includes everything the node knows.
    fn reports(&self) -> String {
        format!("{}rollback/reports/", self.root)
    }

    /// The key of the token table.
    fn tokens(&self) -> String {
        TokenTable::key_under(&self.root)
    }

    /// The key that counts the completed repairs.
    fn repairs(&self) -> String {
        format!("{}repairs", self.root)
    }

    fn canaries(&self) -> String {
        format!("{}canaries/", self.root)
    }

    fn canary(&self, node: NodeId) -> String {
        format!("{}{}", self.canaries(), node.0)
    }

    /// The key with which a node claims its data directory.
    fn claim(&self, node: NodeId) -> String {
        format!("{}directories/{}", self.root, node.0)
    }

    /// The key with the random id that distinguishes clusters of the same name.
    fn cluster_instance(&self) -> String {
        format!("{}founding", self.root)
    }

    /// Whether the key is attached to the lease of a process. Such keys show which processes are alive now, so they are
    /// always read from the store.
    fn is_liveness(&self, key: &str) -> bool {
        self.liveness_prefixes().iter().any(|folder| key.starts_with(folder.as_str()))
    }

    fn liveness_prefixes(&self) -> [String; 2] {
        ["nodes", "processes"].map(|folder| format!("{}{folder}/", self.root))
    }

    fn is_group(&self, key: &str) -> bool {
        let key = key.strip_prefix(&self.root);
        key.is_some_and(|key| key.starts_with("groups/"))
    }

    /// Prefix of the **overlay**: the values that were written during a rollback. They hide those of the saved copy.
    fn overlay_prefix(&self) -> String {
        format!("{}rollback/changes/", self.root)
    }

    fn is_writable_during_rollback(&self, key: &str) -> bool {
        self.overlay_key(key).is_some()
    }

    /// Returns the key under which changes to `key` are stored during a rollback. Returns `None` if `key` is read-only
    /// during a rollback.
    fn overlay_key(&self, key: &str) -> Option<String> {
        let key = key.strip_prefix(&self.root)?;
        let can_change = ["groups/", "directories/"].iter().any(|kind| key.starts_with(kind));
        can_change.then(|| format!("{}{key}", self.overlay_prefix()))
    }

    /// Maps a key under `rollback/changes/` back to the original key. Returns `None` for other keys.
    fn original_key(&self, overlay_key: &str) -> Option<String> {
        let key = overlay_key.strip_prefix(&self.overlay_prefix())?;
        Some(format!("{}{key}", self.root))
    }

    /// Whether processes act on the key, unlike this module's own keys. A node saves its copy soon after such a change.
    fn is_cluster_state(&self, key: &str) -> bool {
        !self.is_internal(key)
    }

    /// Whether only this module uses the key.
    fn is_internal(&self, key: &str) -> bool {
        key.strip_prefix(&self.root)
            .is_some_and(|key| key.starts_with("canaries/") || key.starts_with("rollback/") || key == "repairs")
    }
}

fn find<'a>(listing: &'a Listing, key: &str) -> Option<&'a KeyValue> {
    let position = listing.entries.binary_search_by(|entry| entry.key.as_str().cmp(key));
    position.ok().map(|position| &listing.entries[position])
}

/// Reads the number with which a canary or the count of repairs begins.
fn parse_counter(found: &KeyValue) -> Option<u64> {
    let text = std::str::from_utf8(&found.value).ok()?;
    text.split(' ').next()?.parse().ok()
}

/// Reads a counter. An invalid one counts as 0, like an absent one, so it cannot hide a rollback. An error would
/// block all failovers, and the repair that restores the counter. Each check reports it (see [`invalid_counter`]).
fn counter_or_zero(found: Option<&KeyValue>) -> u64 {
    found.and_then(parse_counter).unwrap_or(0)
}

/// Returns the key of the first counter in a listing that is not a number.
fn invalid_counter<'a>(keys: &Keys, listing: &'a Listing) -> Option<&'a str> {
    let repairs = keys.repairs();
    let canaries = keys.canaries();
    let mut counters = listing.entries.iter().filter(|entry| entry.key == repairs || entry.key.starts_with(&canaries));
    counters.find(|counter| parse_counter(counter).is_none()).map(|counter| counter.key.as_str())
}

/// Suffix that is appended to a node's canary in the store when the node is removed from the cluster.
const REMOVED: &str = " removed";

/// Returns the operation that marks a node's canary as removed, so that a repair does not wait for that node's
/// report. The counter keeps its value, so that the node can still detect a rollback if it returns.
pub(super) async fn retire_canary(
    metadata: &dyn Metadata,
    prefix: &str,
    node: NodeId,
) -> Result<Option<Op>, MetadataError> {
    let key = Keys { root: prefix.to_owned() }.canary(node);
    let found = metadata.get(&key).await?;
    Ok(found.map(|found| Op::put(key, format!("{}{REMOVED}", counter_or_zero(Some(&found))))))
}

fn key_of(op: &Op) -> &str {
    match op {
        Op::Put { key, .. } | Op::Delete { key } => key,
    }
}

/// Returns the revision of a key, or [`Revision::ABSENT`] if it does not exist.
fn revision_of(found: Option<&KeyValue>) -> Revision {
    found.map_or(Revision::ABSENT, |found| found.mod_revision)
}
