//! The group's record in the metadata store.
//!
//! The record has two parts. Placement writes which nodes should hold a replica. The primary writes a copy of the
//! group's configuration, so that routers find the primary and placement sees which replicas have caught up. No
//! election, commit or read waits for the record, except during a change to `sync`. The copy is always a configuration
//! that was in force, so a replica can adopt it as if a peer had sent it. The primary copies a configuration only after
//! it has committed the no-op that follows the change (the barrier). Placement can therefore safely tell removed voters
//! to delete their data.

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
        // the group. A primary that has proposed `sync` remembers that itself (`to_sync`).
        self.changes.lost(attempt);
        match outcome {
            CasOutcome::Won(record) => {
                // A write that cancels a change to `sync` elects no primary. An earlier incarnation has led that epoch.
                if record.primary == Some(self.me.node) && !record.leaving_votes {
                    self.won_epoch = self.won_epoch.max(record.epoch);
                }
                if let Some(primary) = &mut self.primary {
                    primary.to_sync.store_accepted = Some(now.mono);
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
        let settled = self.primary.as_ref().is_some_and(|p| p.ready && self.commit >= p.barrier);
        let c = &self.hard.configuration;
        let is_recorded = self.record.as_ref().is_some_and(|record| record.version >= c.version);
        // A write would cancel a change to `sync`.
        if self.is_voting() && settled && !is_recorded && !c.leaving_votes {
            self.write_record(now, effects);
        }
    }

    /// Copies the configuration to the metadata store, unless an earlier attempt is in flight or too recent.
    pub(super) fn write_record(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if !self.changes.may_try(now.mono) {
            return;
        }
        let Some(record) = &self.record else {
            return self.read_configuration(now, effects);
        };
        let copy = GroupConfiguration { replicas: record.replicas.clone(), ..self.hard.configuration.clone() };
        self.compare_and_swap(now, copy, effects);
    }
}
