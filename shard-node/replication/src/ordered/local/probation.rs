//! Records probations, and spreads them (rule "probation").

use super::LocalState;
use crate::contract::body::Body;
use crate::contract::{Effect, Probation};
use fulcrum_types::{NodeId, Now};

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
}
