//! Invariant: each epoch has at most one primary. A restarted process counts as a different primary.
//!
//! The durable epoch and configuration version of a replica never decrease, also across restarts.

use fulcrum_replication::Status;
use fulcrum_types::{BootId, ConfigVersion, DataId, Epoch, GroupId, Member, NodeId, Role};
use std::collections::BTreeMap;

/// Checks that each epoch has one primary and that durable epochs and configuration versions never decrease. Stores the
/// values observed so far.
#[derive(Debug, Default)]
pub struct Primaries {
    /// The process that has led each epoch.
    leaders: BTreeMap<(GroupId, Epoch), (NodeId, BootId)>,
    /// The newest durable epoch and configuration version of each replica, and its data id at that time.
    newest: BTreeMap<(GroupId, NodeId), (Epoch, ConfigVersion, DataId)>,
}

impl Primaries {
    /// Checks the status that a replica reports.
    ///
    /// # Errors
    /// Another process has already led this epoch.
    pub fn check(&mut self, group: GroupId, node: NodeId, boot: BootId, status: &Status) -> Result<(), String> {
        if status.role != Role::Primary {
            return Ok(());
        }

        let epoch = status.epoch;
        let (first, first_boot) = *self.leaders.entry((group, epoch)).or_insert((node, boot));
        if first != node || first_boot != boot {
            return Err(format!("{group} has two primaries in {epoch}: {first} ({first_boot}) and {node} ({boot})"));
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
        Member { node, data }: Member,
        epoch: Epoch,
        version: ConfigVersion,
    ) -> Result<(), String> {
        let newest = self.newest.entry((group, node)).or_default();
        let (old_epoch, old_version, _) = *newest;
        if epoch < old_epoch || version < old_version {
            return Err(format!(
                "the replica of {group} on {node} went back from {old_epoch} {old_version} to {epoch} {version}"
            ));
        }
        *newest = (epoch, version, data);
        Ok(())
    }

    /// Clears the record of a removed replica, if `successor` on the same node has another data id.
    pub fn forget_removed(&mut self, group: GroupId, successor: Member) {
        self.newest.retain(|replica, (_, _, data)| *replica != (group, successor.node) || *data == successor.data);
    }

    /// Clears the recorded epochs and configuration versions of a node that lost its disk, because the node may now
    /// report lower ones.
    pub fn forget(&mut self, node: NodeId) {
        self.newest.retain(|(_, replica), _| *replica != node);
    }
}
