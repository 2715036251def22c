//! The end of a move in its two groups, and the purge: the deletion of the keys that a group does not own.
//!
//! A group can also have to purge before a move begins, if an earlier move has left keys behind.

use fulcrum_types::GroupId;
use std::collections::BTreeSet;

/// What the groups have reported while the move was not active in them.
#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    /// The groups that have applied `End`.
    ended: BTreeSet<GroupId>,
    /// The groups that must delete keys before the move can continue.
    purging: BTreeSet<GroupId>,
    /// Number of steps of the current purge.
    purge_steps: u32,
}

/// One page of a purge.
pub(crate) struct PurgeStep {
    pub(crate) group: GroupId,
    /// Whether the driver waits for the response.
    pub(crate) is_awaited: bool,
}

impl Cleanup {
    pub(crate) fn has_ended(&self, group: GroupId) -> bool {
        self.ended.contains(&group)
    }

    pub(crate) fn is_purging(&self, group: GroupId) -> bool {
        self.purging.contains(&group)
    }

    pub(crate) fn note_ended(&mut self, group: GroupId) {
        self.ended.insert(group);
    }

    pub(crate) fn set_purging(&mut self, group: GroupId, is_purging: bool) {
        if is_purging {
            self.purging.insert(group);
        } else {
            self.purging.remove(&group);
            self.purge_steps = 0;
        }
    }

    /// Returns the next step, or `None` if no group has keys to delete.
    pub(crate) fn next_purge_step(&mut self, burst_pages: u32) -> Option<PurgeStep> {
        let group = *self.purging.first()?;

        // The driver awaits the first step, which ends a small purge, and then the last step of each burst.
        let is_awaited = self.purge_steps.is_multiple_of(burst_pages);
        self.purge_steps = self.purge_steps.wrapping_add(1);
        Some(PurgeStep { group, is_awaited })
    }
}
