//! Enlarges the pages of a slot move while clients create keys very fast.
//!
//! The copy and the purge each scan a group's keys in order, and skip those that they do not need. Each burst of pages
//! has a budget for that work, its *cost*. If clients append keys faster than the bursts skip them, the scan never
//! ends. The budget therefore follows the growth of the group.
//!
//! The groups limit separately how much of a page they copy or delete.

use fulcrum_types::GroupId;
use std::collections::BTreeMap;

/// Every burst can skip this much, so smaller growth needs no larger pages.
const GROWTH_MIN: u64 = 128 << 10;
/// Skipping a key costs at most a quarter of what it adds, so a third overtakes the inserts.
const SKIP_COST_DIVISOR: u64 = 3;

/// How fast clients create keys in the groups of a move.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// The last `MoveAnswer::added` of each group.
    added: BTreeMap<GroupId, u64>,
    /// The cost of a burst that overtakes the keys which were created since the previous one.
    cost: u64,
}

impl Growth {
    /// Records the `MoveAnswer::added` of a group that the move reads. Call it once per burst.
    pub(crate) fn observe(&mut self, group: GroupId, added: u64) {
        let previous = self.added.insert(group, added).unwrap_or(added);
        let growth = added.saturating_sub(previous);

        // The cost at most doubles per burst, because the growth during a long wait would cause a huge page.
        self.cost = (growth / SKIP_COST_DIVISOR).min(self.cost.max(GROWTH_MIN) * 2);
    }

    /// The cost that the next burst may have. It exceeds `usual` only under very fast inserts.
    pub(crate) fn budget(&self, usual: u32) -> u32 {
        if self.cost > GROWTH_MIN { usual.max(u32::try_from(self.cost).unwrap_or(u32::MAX)) } else { usual }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bursts_overtake_inserts_of_any_speed_and_only_double_after_a_wait() {
        let usual = 2 << 20;
        for per_burst in [1_u64 << 20, 16 << 20, 256 << 20] {
            let mut growth = Growth::default();
            let mut behind = 10_u64 << 20;
            let is_done = |burst: u64| {
                growth.observe(GroupId(1), burst * per_burst);
                let budget = growth.budget(usual);
                assert!(burst > 3 || budget <= usual);
                behind = (behind + per_burst / 4).saturating_sub(budget.into());
                behind == 0
            };
            assert!((0..100).any(is_done), "{per_burst}");
        }
    }
}
