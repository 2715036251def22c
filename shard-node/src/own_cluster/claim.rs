//! Claims a node's number for one data directory, by a record in the metadata store.
//!
//! If two processes have the same node number, at most one of them can change cluster metadata. Every data directory
//! has a random id. The key `/fulcrum/<cluster>/directories/<N>` holds the id and the [`Location`] of the directory that
//! belongs to node N. Another directory can take over the claim only while no process with that number is alive, for
//! example after a disk was replaced. The takeover transaction checks this condition. Every later transaction of a node
//! checks that its own claim is still valid. The metadata store thus fences a process that was replaced while it was
//! paused or disconnected.
//!
//! A copy of a directory has the same id but a different `Location`. A process that uses the copy must wait until the
//! previous process's lease expires. A process that restarts with the same id and `Location` does not wait. It holds the
//! directory's lock, which proves that the previous process is dead.
//!
//! Out of scope: messages that a fenced process still sends to its peers before it ends. Replication checks the data
//! ids.

use fulcrum_cluster::ClusterId;
use fulcrum_metadata::{Compare, Metadata, MetadataError, Op, Revision, TxnOutcome};
use fulcrum_types::NodeId;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Maximum number of attempts to write the record. An attempt fails if another process changes the record concurrently.
const ATTEMPTS_MAX: u32 = 5;

/// The claim record of one node in the metadata store.
pub(crate) struct Claim {
    node: NodeId,
    key: String,
    /// The key that exists while a process with this node number has a lease.
    alive_key: String,
}

/// Location of a data directory: the machine's boot id, the device and the inode. Copying the directory, moving its
/// volume or rebooting the machine changes the `Location`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location(String);

impl Location {
    /// Determines the location of a directory.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub(crate) fn of(directory: &Path) -> io::Result<Self> {
        let existing = fs::metadata(directory)?;
        // On a system without a boot id, device and inode must suffice.
        let machine = fulcrum_server::machine::boot_id().unwrap_or_default();
        Ok(Self(format!("{machine}:{}:{}", existing.dev(), existing.ino())))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The result of a claim.
pub(crate) enum ClaimOutcome {
    /// The claim succeeded. The directory belongs to the node as long as this revision comparison holds.
    Granted(Compare),
    /// The node's number belongs to another directory. Contains the error message.
    Rejected(String),
    /// A process with the same directory id but another `Location` still has a lease. That process may be dead.
    StillLeased,
}

impl Claim {
    pub(crate) fn of(cluster: &ClusterId, node: NodeId) -> Self {
        Self {
            node,
            key: format!("/fulcrum/{cluster}/directories/{}", node.0),
            alive_key: format!("/fulcrum/{cluster}/nodes/{}", node.0),
        }
    }

    fn unchanged_since(&self, mod_revision: Revision) -> Compare {
        Compare::new(self.key.clone(), mod_revision)
    }

    /// Claims the node's number for a directory, unless a live process uses that number with another directory.
    pub(crate) async fn take(
        &self,
        metadata: &dyn Metadata,
        directory: &str,
        location: &Location,
    ) -> Result<ClaimOutcome, MetadataError> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(outcome) = self.try_take(metadata, directory, location).await? {
                return Ok(outcome);
            }
        }

        let reason = format!(
            "cannot register this process as {}: the etcd key {} keeps changing; stop other processes that use the \
             same node number",
            self.node, self.key
        );
        Err(MetadataError::Unavailable(reason))
    }

    /// Makes one attempt. Returns `None` if its write has lost a race or has an unknown outcome. The next attempt then
    /// finds out from the record.
    async fn try_take(
        &self,
        metadata: &dyn Metadata,
        directory: &str,
        location: &Location,
    ) -> Result<Option<ClaimOutcome>, MetadataError> {
        // A record that already names this directory and location needs no write.
        let record = format!("{directory} {location}");
        let existing = metadata.get(&self.key).await?;
        let revision = existing.as_ref().map_or(Revision::ABSENT, |existing| existing.mod_revision);
        let mut conditions = vec![self.unchanged_since(revision)];

        if let Some(existing) = &existing {
            if existing.value == record.as_bytes() {
                return Ok(Some(ClaimOutcome::Granted(self.unchanged_since(revision))));
            }

            // The record names another directory or location. Replace it only while its process has no lease.
            let same_id = existing.value.split(|byte| *byte == b' ').next() == Some(directory.as_bytes());
            let has_lease = metadata.get(&self.alive_key).await?.is_some();
            if has_lease {
                let outcome =
                    if same_id { ClaimOutcome::StillLeased } else { ClaimOutcome::Rejected(self.rejection_message()) };
                return Ok(Some(outcome));
            }
            conditions.push(Compare::new(self.alive_key.clone(), Revision::ABSENT));
            if !same_id {
                tracing::warn!(node = %self.node, "this node was last registered with another data directory");
            }
        }

        // The write succeeds only if nothing that was read has changed.
        match metadata.txn(conditions, vec![Op::put(self.key.clone(), record)]).await {
            Ok(TxnOutcome::Succeeded { revision }) => Ok(Some(ClaimOutcome::Granted(self.unchanged_since(revision)))),
            Ok(TxnOutcome::Failed { .. }) | Err(MetadataError::Unknown(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the error message for [`ClaimOutcome::StillLeased`]. The message must not claim that the data directory
    /// was copied, because a reboot also changes the directory's `Location`.
    pub(crate) fn lease_message(&self) -> String {
        format!("the previous process of {} still has a lease; waiting for it to expire", self.node)
    }

    fn rejection_message(&self) -> String {
        let node = self.node;
        format!(
            "{node} is alive with another data directory; nothing was changed; give this process a unique node \
             number. If you replaced the disk of {node}, start this process again in a few seconds, after the old \
             lease has expired"
        )
    }

    /// Checks whether the directory has lost its claim on the node number. Returns the reason if it has, otherwise
    /// `None`.
    ///
    /// A missing record means that etcd has lost its data, not that another directory replaced this one. The node keeps
    /// running, but cannot change metadata until etcd's data is restored.
    pub(crate) async fn reason_if_lost(
        &self,
        metadata: &dyn Metadata,
        claimed: &Compare,
    ) -> Result<Option<String>, MetadataError> {
        let node = self.node;
        match metadata.get(&self.key).await? {
            Some(existing) if existing.mod_revision == claimed.mod_revision => Ok(None),
            Some(_) => Ok(Some(format!(
                "another data directory was registered as {node} while this process had no lease; this process can no \
                 longer change cluster metadata; stop the other process and restart this one, or give this one a \
                 unique node number"
            ))),
            None => Err(MetadataError::Unavailable(format!(
                "etcd has lost this cluster's metadata ({} is missing); sync and async groups cannot fail over; restore etcd's data",
                self.key
            ))),
        }
    }
}
