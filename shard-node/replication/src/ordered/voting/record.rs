//! The group's record in the metadata store.
//!
//! The record has two parts. Placement writes which nodes should hold a replica. The primary writes a copy of the
//! group's configuration, so that routers find the primary and placement sees which replicas have caught up. No
//! election, commit or read waits for the record. The copy is always a configuration that was in force, so a replica
//! can adopt it as if a peer had sent it. The primary copies a configuration only after it has committed the no-op that
//! follows the change (the barrier). Placement can therefore safely tell removed voters to delete their data.

use crate::contract::{CasId, CasOutcome, Effect};
use crate::ordered::core::OrderedReplica;
use fulcrum_types::{GroupConfiguration, Now};

impl OrderedReplica {
    pub(in crate::ordered) fn on_record(&mut self, now: Now, record: GroupConfiguration, effects: &mut Vec<Effect>) {
        let known = self.record.as_ref().map(GroupConfiguration::store_version);
        if known.is_none_or(|known| known < record.store_version()) {
            self.record = Some(record.clone());
        }
        self.adopt(now, record, effects);
    }

    pub(in crate::ordered) fn on_record_outcome(
        &mut self,
        now: Now,
        attempt: CasId,
        outcome: CasOutcome,
        effects: &mut Vec<Effect>,
    ) {
        // A compare-and-swap that succeeds late is harmless. It stores a configuration that was in force, or creates
        // the group.
        self.changes.lost(attempt);
        match outcome {
            CasOutcome::Won(record) => {
                if record.primary == Some(self.me.node) {
                    self.won = self.won.max(record.epoch);
                }
                self.on_record(now, record, effects);
            }
            CasOutcome::Lost(record) => self.on_record(now, record, effects),
            CasOutcome::Unknown => self.read_configuration(now, effects),
        }
    }

    /// Copies the configuration of a ready primary to the metadata store, if the record is older and no change of the
    /// voters is in progress.
    pub(in crate::ordered) fn report_configuration(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let settled = self
            .primary
            .as_ref()
            .is_some_and(|p| p.ready && self.commit >= p.barrier);
        if !self.is_voting() || !settled || !self.changes.may_try(now.mono) {
            return;
        }
        let Some(record) = &self.record else {
            return self.read_configuration(now, effects);
        };
        if record.version >= self.hard.configuration.version {
            return;
        }
        let copy = GroupConfiguration {
            replicas: record.replicas.clone(),
            ..self.hard.configuration.clone()
        };
        self.compare_and_swap(now, copy, effects);
    }
}
