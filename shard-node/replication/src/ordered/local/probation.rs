//! Spreads probations, and decides which of them apply in this group (rule "probation").

use super::LocalState;
use crate::contract::{Effect, Probation, ProbationCause};
use crate::ordered::body::Body;
use crate::ordered::limits::majority_of;
use fulcrum_types::{Mode, Mono, NodeId, Now};
use std::time::Duration;

impl LocalState {
    /// Records a probation for all groups of this node.
    pub(crate) fn note_probation(&mut self, node: NodeId, probation: Probation, effects: &mut Vec<Effect>) {
        if self.probations.extend(node, probation) {
            effects.push(Effect::Probation { node, probation });
        }
    }

    /// Records a probation that this primary has decided, and tells the peers. They do not pass it on.
    pub(crate) fn announce_probation(
        &mut self,
        now: Now,
        node: NodeId,
        probation: Probation,
        effects: &mut Vec<Effect>,
    ) {
        self.note_probation(node, probation, effects);

        let Probation { cause, relapses, .. } = probation;
        if relapses > 0 {
            for peer in self.peers() {
                self.envelope(now).send(peer, Body::Probation { node, cause, relapses }, effects);
            }
        }
    }

    /// For how much longer this group treats a peer as on probation.
    pub(crate) fn probation_left(&self, peer: NodeId, now: Mono) -> Option<Duration> {
        let applies = |probation: &Probation| probation.cause == ProbationCause::Silence || self.mode() == Mode::Sync;
        let probation_of = |node: NodeId| self.probations.current(node, now).filter(applies);
        let probation = probation_of(peer)?;
        let left = probation.until.since(now);

        // If most replicas lapse, the cause is common, such as overload. This node counts as healthy, because the two
        // ends of a bad link blame each other. A lapse long before that of the peer has another cause.
        let is_long_before =
            |other: Probation| probation.since.since(other.since) > self.options().slow.return_after / 3;
        let healthy = 1 + self.peers().filter(|node| probation_of(*node).is_none_or(is_long_before)).count();
        (healthy >= majority_of(1 + self.peers().count())).then_some(left)
    }

    pub(crate) fn is_on_probation(&self, peer: NodeId, now: Mono) -> bool {
        self.probation_left(peer, now).is_some()
    }
}
