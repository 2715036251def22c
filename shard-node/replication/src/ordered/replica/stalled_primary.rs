//! Counts the silence that has caused a failover as a lapse of the old primary (rule "probation").
//!
//! If all nodes stall in turns, two of them can pass the role back and forth. Only the third would otherwise be blamed.

use super::OrderedReplica;
use crate::contract::{Effect, Lapse, Probation, ProbationCause};
use crate::ordered::backup::CampaignReason;
use fulcrum_types::{Mono, NodeId, Now};

/// A candidate's suspicion. Only winning the election confirms it, because the candidate may be the one that is cut off.
#[derive(Clone, Copy, Debug)]
pub(super) struct StalledPrimary {
    node: NodeId,
    silent_since: Mono,
    /// A later win has another reason.
    counts_until: Mono,
}

impl OrderedReplica {
    /// Remembers why this replica campaigns, because the next epoch erases that.
    pub(super) fn note_stalled_primary(&mut self, now: Mono, reason: CampaignReason) {
        let Some(node) = self.backup.leader() else { return };
        let grace = self.local.options().grace;
        let promises = &self.backup.promises;
        let has_stalled = reason == CampaignReason::PrimarySilent && promises.disconnected_at().is_none();
        let silent_since = promises.trusts_until() - grace;
        self.stalled_primary = has_stalled.then_some(StalledPrimary { node, silent_since, counts_until: now + grace });
    }

    /// Puts the predecessor of this new primary on probation, if it has stalled.
    pub(super) fn blame_stalled_primary(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let Some(stalled) = self.stalled_primary.take().filter(|stalled| now.mono < stalled.counts_until) else {
            return;
        };
        let options = self.local.options();
        let lapse = Lapse { cause: ProbationCause::Silence, began: stalled.silent_since, cost: options.grace };
        let probation = Probation::after(lapse, self.local.probations.last(stalled.node), now.mono, &options.slow);
        self.local.announce_probation(now, stalled.node, probation, effects);
    }
}
