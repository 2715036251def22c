//! The newest position that each group has applied, as far as this router has heard. Whole reads begin with them.
//!
//! An old position is never wrong. It only makes a read look at more transactions, and thus repeat more often.

use fulcrum_cluster::ClusterMap;
use fulcrum_types::whole_read::applied_position;
use fulcrum_types::{AppliedPositions, GroupId, LogPosition, Receipt, WholeRead};
use parking_lot::Mutex;

/// The positions of the groups.
#[derive(Default)]
pub(crate) struct KnownPositions(Mutex<AppliedPositions>);

impl KnownPositions {
    /// Begins a whole read of these groups. Call it before the first request.
    pub(crate) fn begin_read(&self, groups: impl Iterator<Item = GroupId>) -> WholeRead {
        let known = self.0.lock();
        WholeRead::begin(groups.filter_map(|group| Some((group, *known.get(&group)?))).collect())
    }

    /// Takes the position from the receipt of a read or a commit.
    pub(crate) fn learn(&self, receipt: &Receipt) {
        self.learn_position(receipt.group, applied_position(receipt));
    }

    /// Takes a position that a group has applied.
    pub(crate) fn learn_position(&self, group: GroupId, position: LogPosition) {
        let mut positions = self.0.lock();
        let known = positions.entry(group).or_default();
        // Only the present epoch is of use, and a restored metadata store can make that a lower one.
        if position.epoch != known.epoch || position.index > known.index {
            *known = position;
        }
    }

    /// Forgets the groups that no longer exist.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        self.0.lock().retain(|group, _| map.groups().contains_key(group));
    }
}
