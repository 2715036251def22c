//! Invariant: each epoch has at most one primary. A restarted process counts as a different primary.
//!
//! The durable epoch and configuration version of a replica never decrease, also across restarts.

use fulcrum_replication::Status;
use fulcrum_types::{BootId, ConfigVersion, Epoch, GroupId, NodeId, Role};
use std::collections::BTreeMap;

/// Checks that each epoch has one primary and that durable epochs and configuration versions never decrease. Stores the
/// values observed so far.
#[derive(Debug, Default)]
pub struct Primaries {
    led: BTreeMap<(GroupId, Epoch), (NodeId, BootId)>,
    newest: BTreeMap<(GroupId, NodeId), (Epoch, ConfigVersion)>,
}

impl Primaries {
    /// Checks the status that a replica reports.
    ///
    /// # Errors
    /// Another process has already led this epoch.
    pub fn check(&mut self, group: GroupId, node: NodeId, boot: BootId, status: &Status) -> Result<(), String> {
        if status.role == Role::Primary {
            let first = *self.led.entry((group, status.epoch)).or_insert((node, boot));
            if first != (node, boot) {
                let ((a, a_boot), epoch) = (first, status.epoch);
                return Err(format!("{group} has two primaries in {epoch}: {a} ({a_boot}) and {node} ({boot})"));
            }
        }
        Ok(())
    }

    /// Checks the epoch and the configuration version that a replica has made durable.
    ///
    /// # Errors
    /// One of them has decreased.
    pub fn check_durable(
        &mut self,
        group: GroupId,
        node: NodeId,
        epoch: Epoch,
        version: ConfigVersion,
    ) -> Result<(), String> {
        let newest = self.newest.entry((group, node)).or_default();
        if epoch < newest.0 || version < newest.1 {
            return Err(format!(
                "the replica of {group} on {node} went back from {} {} to {epoch} {version}",
                newest.0, newest.1
            ));
        }
        *newest = (epoch, version);
        Ok(())
    }

    /// Clears the recorded epochs and configuration versions of a node that lost its disk, because the node may now
    /// report lower ones.
    pub fn forget(&mut self, node: NodeId) {
        self.newest.retain(|(_, n), _| *n != node);
    }
}
