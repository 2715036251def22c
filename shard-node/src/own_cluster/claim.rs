//! Claims a node's number for one data directory, by a record in the metadata store.
//!
//! If two processes have the same node number, at most one of them can change cluster metadata. Every data directory
//! has a random id. The key `/fulcrum/<cluster>/directories/<N>` holds the id and the [`Location`] of the directory that
//! belongs to node N. Another directory can take over the claim only while no process with that number is alive, for
//! example after a disk was replaced. The takeover transaction checks this condition. Every later transaction of a node
//! checks that its own claim is still valid. The metadata store thus fences a process that was replaced while it was
//! paused or disconnected.
//!
//! The record also has the addresses of the process, because a machine that is cloned with its memory keeps every
//! `Location`. A process whose record is unchanged does not wait. It holds the directory's lock, which proves that the
//! previous process is dead. Any other process waits until the previous one has lost its lease, and longer in case of a
//! [`Doubt`]. No process gets the claim while another one answers as this node at the recorded address.
//!
//! Out of scope: messages that a fenced process still sends to its peers before it ends. Replication checks the data
//! ids.

use super::takeover::{Doubt, accepts_connections, occupant_of};
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::{ClusterStore, Compare, Metadata, MetadataError, Occupant, Op, Revision, TxnOutcome};
use fulcrum_shard_node::StartFacts;
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of attempts to write the record. An attempt fails if another process changes the record concurrently.
const ATTEMPTS_MAX: u32 = 5;

/// The claim record of one node in the metadata store.
pub(crate) struct Claim {
    cluster: ClusterId,
    pub(super) node: NodeId,
    key: String,
    /// The key that exists while a process with this node number has a lease.
    alive_key: String,
    /// Duration of a node's lease. A dead process may still hold one for this long.
    pub(super) lease: Duration,
    /// Since when this process has seen the previous one without a lease and without an answer.
    vacant_since: Mutex<Option<Instant>>,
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
        let machine = fulcrum_os::machine::boot_id().unwrap_or_default();
        Ok(Self(format!("{machine}:{}:{}", existing.dev(), existing.ino())))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The process that asks for a claim.
pub(crate) struct Claimant<'a> {
    /// The id of its data directory.
    pub(crate) directory: String,
    pub(crate) location: Location,
    pub(crate) process: &'a StartFacts,
    /// The counter with the highest disk version of the node.
    pub(crate) disk_counter: String,
}

impl Claimant<'_> {
    /// Returns the value of the claim's key. The advertised address comes last.
    fn record(&self) -> String {
        format!("{} {} {} {}", self.directory, self.location, self.process.listen, self.process.advertised)
    }
}

/// The result of a claim.
pub(crate) enum ClaimOutcome {
    /// The claim succeeded. The directory belongs to the node as long as this revision comparison holds.
    Granted(Compare),
    /// The node's number belongs to another directory. Contains the error message.
    Rejected(String),
    /// Another process with the same directory id still has a lease, or answers. It may be dead or stopping.
    StillRunning,
    /// The previous process has no lease, but may return. Contains the error message.
    Postponed(String),
}

impl Claim {
    pub(crate) fn of(cluster: &ClusterId, node: NodeId, lease: Duration) -> Self {
        Self {
            cluster: cluster.clone(),
            node,
            key: format!("/fulcrum/{cluster}/directories/{}", node.0),
            alive_key: format!("/fulcrum/{cluster}/nodes/{}", node.0),
            lease,
            vacant_since: Mutex::default(),
        }
    }

    fn unchanged_since(&self, mod_revision: Revision) -> Compare {
        Compare::new(self.key.clone(), mod_revision)
    }

    /// Claims the node's number for a process, unless another process may still use that number.
    pub(crate) async fn take(
        &self,
        metadata: &Arc<dyn Metadata>,
        claimant: &Claimant<'_>,
    ) -> Result<ClaimOutcome, MetadataError> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(outcome) = self.try_take(metadata, claimant).await? {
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
        metadata: &Arc<dyn Metadata>,
        claimant: &Claimant<'_>,
    ) -> Result<Option<ClaimOutcome>, MetadataError> {
        let record = claimant.record();
        let existing = metadata.get(&self.key).await?;
        let revision = existing.as_ref().map_or(Revision::ABSENT, |existing| existing.mod_revision);
        let mut conditions = vec![self.unchanged_since(revision)];

        if let Some(existing) = &existing {
            // An unchanged record needs no write. A clone can have it too, if the advertised address is a name.
            if existing.value == record.as_bytes() {
                let is_clone = occupant_of(&**metadata, &claimant.process.advertised).await == Occupant::Duplicate;
                let granted = ClaimOutcome::Granted(self.unchanged_since(revision));
                return Ok(Some(if is_clone { ClaimOutcome::StillRunning } else { granted }));
            }

            let previous = String::from_utf8_lossy(&existing.value);
            if let Some(outcome) = self.obstacle(metadata, claimant, &previous).await? {
                return Ok(Some(outcome));
            }
            conditions.push(Compare::new(self.alive_key.clone(), Revision::ABSENT));
        }

        // The write succeeds only if nothing that was read has changed.
        match metadata.txn(conditions, vec![Op::put(self.key.clone(), record)]).await {
            Ok(TxnOutcome::Succeeded { revision }) => Ok(Some(ClaimOutcome::Granted(self.unchanged_since(revision)))),
            Ok(TxnOutcome::Failed { .. }) | Err(MetadataError::Unknown(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns what keeps the claimant from replacing the `previous` record now, if anything does.
    async fn obstacle(
        &self,
        metadata: &Arc<dyn Metadata>,
        claimant: &Claimant<'_>,
        previous: &str,
    ) -> Result<Option<ClaimOutcome>, MetadataError> {
        let mut fields = previous.splitn(4, ' ');
        let same_id = fields.next() == Some(&claimant.directory);
        let address = fields.nth(2).unwrap_or_default();

        // A lease counts like an answer.
        let has_lease = metadata.get(&self.alive_key).await?.is_some();
        let occupant = if has_lease { Occupant::Duplicate } else { occupant_of(&**metadata, address).await };
        if occupant == Occupant::Duplicate {
            *self.vacant_since.lock() = None;
            let rejected = ClaimOutcome::Rejected(self.rejection_message());
            return Ok(Some(if same_id { ClaimOutcome::StillRunning } else { rejected }));
        }

        let waited = self.vacant_since.lock().get_or_insert_with(Instant::now).elapsed();
        let is_copy_elsewhere = same_id && occupant != Occupant::ThisProcess;
        let mut doubt = if is_copy_elsewhere { self.compare_disks(metadata, claimant).await? } else { None };
        if doubt.is_none() && occupant == Occupant::Silent && accepts_connections(address).await {
            doubt = Some(Doubt::Paused);
        }

        if let Some(doubt) = doubt
            && let Some(left) = doubt.wait(self.lease).checked_sub(waited)
        {
            let reason =
                format!("waiting {} s before replacing {}: {}", left.as_secs(), self.node, doubt.explain(address));
            return Ok(Some(ClaimOutcome::Postponed(reason)));
        }
        if !same_id {
            tracing::warn!(node = %self.node, "this node was last registered with another data directory");
        }
        Ok(None)
    }

    /// Returns a doubt if the claimant's disk lacks writes of the previous process.
    async fn compare_disks(
        &self,
        metadata: &Arc<dyn Metadata>,
        claimant: &Claimant<'_>,
    ) -> Result<Option<Doubt>, MetadataError> {
        let recorded = metadata.counter(&claimant.disk_counter).await?;
        if claimant.process.disk_version.is_none_or(|own| own >= recorded) {
            return Ok(None);
        }

        let settings = ClusterStore::new(metadata.clone(), self.cluster.clone()).placement_settings().await;
        let settings = settings.map_err(|error| MetadataError::Unavailable(error.to_string()))?;
        Ok(Some(Doubt::NewerDisk { rebuild_after: settings.rebuild_after }))
    }

    /// Returns the error message for [`ClaimOutcome::StillRunning`]. The message must not claim that the data directory
    /// was copied, because a reboot also changes the directory's `Location`.
    pub(crate) fn running_message(&self) -> String {
        format!("the previous process of {} still has a lease, or answers; waiting for it to end", self.node)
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
