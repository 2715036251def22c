//! Determines which log entries survived failovers.

use fulcrum_types::{Epoch, Index, LogPosition};
use std::collections::BTreeMap;

/// The log of a group, as its last primary has it.
///
/// An entry survived if this log has the same epoch at the entry's index. After a loss, an entry of a later epoch can
/// reuse the index. Entries are therefore identified by position (epoch and index), not by index alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SurvivingLog {
    /// First index of each epoch that has entries in the log.
    pub starts: BTreeMap<Epoch, Index>,
    /// Last index.
    pub last: Index,
}

impl SurvivingLog {
    /// Whether the log contains the entry at `position`. Returns true for index 0, which is before the first entry.
    #[must_use]
    pub fn contains(&self, position: LogPosition) -> bool {
        let nothing = position.index == Index::ZERO;
        nothing || (position.index <= self.last && self.epoch_at(position.index) == Some(position.epoch))
    }

    /// The epoch of the entry at `index`.
    #[must_use]
    pub fn epoch_at(&self, index: Index) -> Option<Epoch> {
        let mut owner = None;
        for (epoch, start) in &self.starts {
            if *start <= index {
                owner = Some(*epoch);
            }
        }
        owner
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, index: u64) -> LogPosition {
        LogPosition::new(epoch, index)
    }

    #[test]
    fn an_epoch_owns_all_indices_up_to_the_next_epoch() {
        let log = SurvivingLog { starts: [(Epoch(1), Index(1)), (Epoch(3), Index(10))].into(), last: Index(20) };
        assert!(log.contains(at(0, 0)), "every log contains index 0");
        assert!(log.contains(at(1, 9)));
        assert!(!log.contains(at(1, 10)), "overwritten by epoch 3");
        assert!(!log.contains(at(2, 9)), "no entry of epoch 2 is left");
        assert!(log.contains(at(3, 20)));
        assert!(!log.contains(at(3, 21)), "beyond the end");
    }
}
