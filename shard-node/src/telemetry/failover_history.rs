//! The most recent failovers to this node, for status responses. The history is in memory, so a restart clears it.

use fulcrum_node::event::{FailoverPhases, Observation};
use fulcrum_types::{Epoch, GroupId, Mono, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// Number of failovers that a node keeps. The loss of one peer can cause hundreds at once.
const FAILOVERS_MAX: usize = 1024;

/// A failover after which this node led a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PastFailover {
    pub(crate) group: GroupId,
    pub(crate) epoch: Epoch,
    /// The old primary, if it is known.
    pub(crate) from: Option<NodeId>,
    /// When this node began to serve the group.
    pub(crate) at: Mono,
    pub(crate) phases: FailoverPhases,
    /// The last phase. `None` until the first write of the epoch is acknowledged.
    pub(crate) first_acknowledgement: Option<Duration>,
}

/// The last 1,024 failovers to this node, oldest first.
#[derive(Debug, Default)]
pub(crate) struct FailoverHistory(VecDeque<PastFailover>);

impl FailoverHistory {
    /// Records the observations of failovers, and ignores all others.
    pub(crate) fn observe(&mut self, now: Mono, observation: &Observation) {
        match *observation {
            Observation::TookOver { group, epoch, from, phases } if is_failover(epoch, &phases) => {
                if self.0.len() == FAILOVERS_MAX {
                    self.0.pop_front();
                }
                self.0.push_back(PastFailover { group, epoch, from, at: now, phases, first_acknowledgement: None });
            }
            Observation::FirstAcknowledgement { group, epoch, phases } => {
                if let Some(failover) = self.0.iter_mut().find(|past| past.group == group && past.epoch == epoch) {
                    failover.first_acknowledgement = Some(phases.first_acknowledgement);
                }
            }
            _ => {}
        }
    }

    /// Returns a copy of the history, oldest first.
    pub(crate) fn to_vec(&self) -> Vec<PastFailover> {
        self.0.iter().copied().collect()
    }
}

/// Whether a new primary took over by a failover. Planned transfers and the first primary of a group do not count.
pub(crate) fn is_failover(epoch: Epoch, phases: &FailoverPhases) -> bool {
    epoch.0 > 1 && !phases.is_planned
}

#[cfg(test)]
mod tests {
    use super::*;

    fn took_over(epoch: u64) -> Observation {
        Observation::TookOver {
            group: GroupId(1),
            epoch: Epoch(epoch),
            from: Some(NodeId(2)),
            phases: FailoverPhases::default(),
        }
    }

    #[test]
    fn the_history_keeps_the_last_1024_failovers_and_not_the_start_of_a_group() {
        let mut history = FailoverHistory::default();
        history.observe(Mono::default(), &took_over(1));
        assert_eq!(history.to_vec(), []);
        (2..=1060).for_each(|epoch| history.observe(Mono::default(), &took_over(epoch)));
        let epochs: Vec<u64> = history.to_vec().iter().map(|one| one.epoch.0).collect();
        assert_eq!(epochs, (37..=1060).collect::<Vec<_>>());
    }

    #[test]
    fn the_first_acknowledgement_completes_the_failover_of_its_epoch() {
        let mut history = FailoverHistory::default();
        (2..=3).for_each(|epoch| history.observe(Mono::default(), &took_over(epoch)));
        let phases = FailoverPhases { first_acknowledgement: Duration::from_millis(9), ..FailoverPhases::default() };
        let (group, epoch) = (GroupId(1), Epoch(3));
        history.observe(Mono::default(), &Observation::FirstAcknowledgement { group, epoch, phases });
        let last_phases: Vec<_> = history.to_vec().iter().map(|one| one.first_acknowledgement).collect();
        assert_eq!(last_phases, [None, Some(Duration::from_millis(9))]);
    }
}
