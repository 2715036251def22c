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
    committed: BTreeMap<(GroupId, Index), (Epoch, u64, NodeId)>,
}

impl Agreement {
    /// Checks the entries that a replica's disk marks as committed.
    ///
    /// # Errors
    /// Another replica has committed a different entry at the same index.
    pub fn check(&mut self, group: GroupId, node: NodeId, disk: &Inspection) -> Result<(), String> {
        for (at, fingerprint) in disk.committed() {
            let known = self.committed.entry((group, at.index)).or_insert((at.epoch, fingerprint, node));
            if (known.0, known.1) != (at.epoch, fingerprint) {
                let (epoch, _, other) = *known;
                return Err(format!(
                    "{group} index {}: {other} committed an entry of {epoch}, but {node} committed another entry of {}",
                    at.index, at.epoch
                ));
            }
        }
        Ok(())
    }
}
