//! In `async` groups, two primaries never acknowledge writes at the same time.
//!
//! A primary acknowledges only while its lease is valid, and the lease ends before the next primary can take over.
//! Acknowledgements must therefore be sent in epoch order.

use fulcrum_types::{Epoch, GroupId, NodeId};
use std::collections::BTreeMap;

/// The newest epoch that has acknowledged a write in each group, and its primary.
#[derive(Debug, Default)]
pub struct Acknowledgements {
    newest: BTreeMap<GroupId, (Epoch, NodeId)>,
}

impl Acknowledgements {
    /// Checks an acknowledgement at the moment its node sends it.
    ///
    /// # Errors
    /// Another node has already acknowledged a write in a later epoch.
    pub fn check(&mut self, group: GroupId, epoch: Epoch, node: NodeId) -> Result<(), String> {
        let (newest, by) = *self.newest.entry(group).or_insert((epoch, node));
        if epoch < newest {
            return Err(format!(
                "{node} acknowledged a write of {group} in {epoch}, after {by} had acknowledged one in {newest}"
            ));
        }
        self.newest.insert(group, (epoch, node));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_in_an_older_epoch_is_a_violation() {
        let mut invariant = Acknowledgements::default();
        let mut acknowledge = |epoch, node| invariant.check(GroupId(1), Epoch(epoch), NodeId(node));
        assert!(acknowledge(1, 1).is_ok() && acknowledge(2, 2).is_ok() && acknowledge(2, 2).is_ok());
        assert!(acknowledge(1, 1).is_err());
    }
}
