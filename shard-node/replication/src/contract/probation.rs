//! What a node remembers of the nodes that have delayed its groups (rule "probation").
//!
//! A *lapse* is a period in which a node is silent or slow. The node is then on *probation* until it has been healthy
//! for some time. A lapse during a probation or soon after it is a *relapse*, and earns a longer one.

use super::SlowLimits;
use fulcrum_types::{Mono, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The length of a probation by the number of relapses, in sixteenths of [`SlowLimits::return_after`].
const SIXTEENTHS: [u32; 6] = [0, 2, 4, 16, 32, 48];
const RELAPSES_MAX: u8 = SIXTEENTHS.len() as u8 - 1;
/// From this many relapses on, a fault counts as lasting. A slow disk does so at once, because finding it takes seconds.
const LASTING_RELAPSES: u8 = 3;
/// A lapse is a relapse unless this multiple of its cost has passed before it. Rarer lapses cost under 5 % of the time.
const HEALTH_PER_COST: u32 = 20;

/// Why a node is on probation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbationCause {
    /// The node or its links have stalled.
    Silence,
    /// Its disk has delayed commits. Only `sync` groups wait for such a backup.
    SlowDisk,
}

/// The current or the last probation of a node. All times are on this node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probation {
    /// The kind of the last lapse.
    pub cause: ProbationCause,
    /// Number of relapses in a row.
    pub relapses: u8,
    /// The end of the last lapse.
    pub since: Mono,
    /// The end of the probation.
    pub until: Mono,
}

/// A period in which a node has delayed its group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lapse {
    pub(crate) cause: ProbationCause,
    pub(crate) began: Mono,
    /// How long clients wait for such a lapse of a member.
    pub(crate) cost: Duration,
}

impl Probation {
    /// The probation that begins at `now`.
    pub(crate) fn new(cause: ProbationCause, relapses: u8, now: Mono, limits: &SlowLimits) -> Self {
        let relapses = relapses.min(RELAPSES_MAX);
        Self { cause, relapses, since: now, until: now + length_after(relapses, limits) }
    }

    /// The probation that follows a lapse which ends at `now`.
    pub(crate) fn after(lapse: Lapse, last: Option<Self>, now: Mono, limits: &SlowLimits) -> Self {
        let forgiven_after = (lapse.cost * HEALTH_PER_COST).min(limits.return_after.saturating_mul(2));
        let is_long_outage = now.since(lapse.began) > length_after(RELAPSES_MAX, limits);
        let relapses = match last {
            // Another group has counted this lapse already.
            Some(last) if last.since > lapse.began => last.relapses,
            Some(last) if lapse.began.since(last.until) < forgiven_after && !is_long_outage => last.relapses + 1,
            _ => 0,
        };

        let least = if lapse.cause == ProbationCause::SlowDisk { LASTING_RELAPSES } else { 0 };
        Self::new(lapse.cause, relapses.max(least), now, limits)
    }

    /// The whole length. It is zero after a first lapse.
    #[must_use]
    pub fn length(&self) -> Duration {
        self.until.since(self.since)
    }

    pub(crate) fn is_lasting(&self) -> bool {
        self.relapses >= LASTING_RELAPSES
    }
}

fn length_after(relapses: u8, limits: &SlowLimits) -> Duration {
    (limits.return_after / 16).saturating_mul(SIXTEENTHS[usize::from(relapses)])
}

/// The last [`Probation`] of each node, as one node knows it. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probations(Arc<BTreeMap<NodeId, Probation>>);

impl Probations {
    /// The last probation of a node, even if it has ended.
    pub(crate) fn last(&self, node: NodeId) -> Option<Probation> {
        self.0.get(&node).copied()
    }

    /// The probation of a node, unless it has ended.
    #[must_use]
    pub fn current(&self, node: NodeId, now: Mono) -> Option<Probation> {
        self.last(node).filter(|probation| now < probation.until)
    }

    /// Records a probation, unless the known one lasts as long. Returns whether it was recorded.
    pub fn extend(&mut self, node: NodeId, probation: Probation) -> bool {
        let ends_later = self.last(node).is_none_or(|known| probation.until > known.until);
        if ends_later {
            Arc::make_mut(&mut self.0).insert(node, probation);
        }
        ends_later
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The whole seconds of probation after each silence. The pairs are the second of its begin and of its end.
    fn lengths(silences: impl IntoIterator<Item = (u64, u64)>) -> Vec<u64> {
        let at = |second| Mono::default() + Duration::from_secs(second);
        let mut last = None;
        let length = |(began, ended)| {
            let lapse = Lapse { cause: ProbationCause::Silence, began: at(began), cost: Duration::from_secs(1) };
            let probation = Probation::after(lapse, last, at(ended), &SlowLimits::default());
            last = Some(probation);
            probation.length().as_secs()
        };
        silences.into_iter().map(length).collect()
    }

    #[test]
    fn relapses_lengthen_the_probation_up_to_90_seconds() {
        for period in [4, 20] {
            assert_eq!(lengths((0..7).map(|turn| (turn * period, turn * period + 2))), [0, 3, 7, 30, 60, 90, 90]);
        }
    }

    #[test]
    fn a_rare_lapse_a_long_outage_and_the_same_lapse_in_another_group_are_no_relapses() {
        assert_eq!(lengths([(0, 2), (4, 6), (30, 32)]), [0, 3, 0]);
        assert_eq!(lengths([(0, 2), (4, 6), (8, 200)]), [0, 3, 0]);
        assert_eq!(lengths([(0, 2), (0, 2), (1, 3)]), [0, 0, 0]);
    }
}
