//! Fills the placeholders among the voters of a new group (rule "founding").
//!
//! A majority founds a group, and lists each absent replica as a *placeholder*: a voter without a data id. With only
//! the founders as voters, the loss of one founder would stop a group of three.
//!
//! The absent replica later writes its data id into the record, by compare-and-swap. Only one such write can succeed,
//! so a replica that has voted and then lost its disk cannot become that voter again.
//!
//! The configuration keeps its version. A replica that still knows the placeholder counts a silent voter, which is safe.

use super::LocalState;
use crate::contract::Effect;
use fulcrum_types::{GroupConfiguration, Member, NodeId, Now};

/// Gives each placeholder in `configuration` the data id that `known` lists. Returns whether any has changed.
pub(super) fn fill(configuration: &mut GroupConfiguration, known: &[Member]) -> bool {
    let mut has_changed = false;
    for placeholder in configuration.in_sync.iter_mut().filter(|voter| voter.is_placeholder()) {
        if let Some(voter) = known.iter().find(|voter| voter.node == placeholder.node && !voter.is_placeholder()) {
            *placeholder = *voter;
            has_changed = true;
        }
    }
    has_changed
}

impl LocalState {
    pub(crate) fn has_placeholder_for(&self, node: NodeId) -> bool {
        self.hard.configuration.has_member(Member::placeholder(node))
    }

    /// Takes the data ids for this replica's placeholders from a configuration that is not newer than its own.
    pub(crate) fn fill_placeholders(&mut self, known: &GroupConfiguration, effects: &mut Vec<Effect>) {
        if known.version > self.hard.configuration.version {
            return;
        }
        let has_changed = fill(&mut self.hard.configuration, &known.in_sync);
        if has_changed {
            self.persist_hard_state(effects);
        }
    }

    /// Tries to replace this replica's placeholder in the record. The data id must be durable first.
    pub(crate) fn claim_placeholder(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let may_try = self.metadata.changes().may_try(now.mono) && self.disk.is_hard_state_durable();
        if !self.has_placeholder_for(self.me.node) || !may_try {
            return;
        }
        let Some(mut record) = self.metadata.record().cloned() else {
            return self.metadata.read_configuration(now, effects);
        };

        if fill(&mut record, &[self.me]) {
            self.compare_and_swap(now, record, effects);
        } else {
            self.metadata.read_configuration(now, effects);
        }
    }
}
