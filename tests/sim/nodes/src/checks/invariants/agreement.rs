//! All replicas of a `sync` group have the same committed entries (log matching).
//!
//! The check reads the disks after a crash and at the end of the run. It does not apply to `async` groups, where a
//! failover can replace committed entries. For those groups, the loss certificates are checked instead.

use crate::checks::disks::Inspection;
use fulcrum_types::{Epoch, GroupId, Index, NodeId};
use std::collections::BTreeMap;

/// The committed entries that were seen so far.
#[derive(Debug, Default)]
pub struct Agreement {
    committed: BTreeMap<(GroupId, Index), CommittedEntry>,
}

/// The first committed entry that the check has seen at an index.
#[derive(Clone, Copy, Debug)]
struct CommittedEntry {
    epoch: Epoch,
    fingerprint: u64,
    /// The node whose disk had the entry.
    node: NodeId,
}

impl Agreement {
    /// Checks the entries that a replica's disk marks as committed.
    ///
    /// # Errors
    /// Another replica has committed a different entry at the same index.
    pub fn check(&mut self, group: GroupId, node: NodeId, disk: &Inspection) -> Result<(), String> {
        for (at, fingerprint) in disk.committed() {
            let entry = CommittedEntry { epoch: at.epoch, fingerprint, node };
            let first = self.committed.entry((group, at.index)).or_insert(entry);
            if first.epoch != entry.epoch || first.fingerprint != entry.fingerprint {
                return Err(format!(
                    "{group} index {}: {} committed an entry of {}, but {node} committed another entry of {}",
                    at.index, first.node, first.epoch, at.epoch
                ));
            }
        }
        Ok(())
    }
}
