//! The position and the times of the entry that is being applied.

use fulcrum_types::{Epoch, Index, LogPosition, ReplicatedTime, Version};

/// Position and time of the entry that is being applied.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(super) epoch: Epoch,
    pub(super) index: Index,
    pub(super) time: ReplicatedTime,
    /// The time of the expiry clock. It decides what has expired.
    pub(super) expiry_time: ReplicatedTime,
    /// The version of the entry's writes.
    pub(super) version: Version,
}

impl Moment {
    pub(super) fn position(self) -> LogPosition {
        LogPosition::new(self.epoch, self.index)
    }
}
