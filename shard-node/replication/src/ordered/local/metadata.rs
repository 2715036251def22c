//! Reads and writes of the group's record in the metadata store.
//!
//! In `sync` and `async`, the record is the configuration, and a compare-and-swap decides every change.
//!
//! # Lost responses
//! A replica whose requests reach the store, but which hears no response, could remove all other members and never
//! learn of it. No replica could then lead. It therefore reads the record first, and removes members only while the
//! store responds.
//!
//! # The record in `raft` and `paxos`
//! The record has two parts. Placement writes which nodes should hold a replica. The primary writes a copy of the
//! group's configuration, so that routers find the primary and placement sees which replicas have caught up. No
//! election, commit or read waits for the record, except during a change to `sync`. The copy is always a configuration
//! that was in force, so a replica can adopt it as if a peer had sent it. The primary copies a configuration only after
//! it has committed the no-op that follows the change (the barrier). Placement can therefore safely tell removed voters
//! to delete their data.
//!
//! During a change to `sync`, the configuration has `leaving_votes` set and names one revision of the record. A voter
//! is *frozen* until it sees a later revision: it neither votes nor campaigns (`primary::to_sync`).

use super::LocalState;
use super::changes::Changes;
use crate::contract::{CasId, Effect};
use crate::ordered::timers::{ATTEMPT_TIMEOUT_RETRIES, RESPONSE_LIFETIME_RETRIES};
use fulcrum_types::{GroupConfiguration, Mono, Now};
use std::time::Duration;

/// What a replica knows about the metadata store.
#[derive(Clone, Debug, Default)]
pub(crate) struct MetadataView {
    retry_after: Duration,
    changes: Changes,
    /// The newest record of the group in the metadata store that this replica has seen. `raft` and `paxos` only.
    record: Option<GroupConfiguration>,
    /// Earliest time of the next read.
    next_read: Mono,
    /// When the last response or watch event arrived.
    heard_at: Option<Mono>,
}

impl MetadataView {
    pub(super) fn new(retry_after: Duration) -> Self {
        Self { retry_after, ..Self::default() }
    }

    pub(super) fn set_retry_after(&mut self, retry_after: Duration) {
        self.retry_after = retry_after;
    }

    pub(crate) fn changes(&self) -> &Changes {
        &self.changes
    }

    pub(crate) fn record(&self) -> Option<&GroupConfiguration> {
        self.record.as_ref()
    }

    /// Remembers a record, unless a newer one is known.
    pub(crate) fn note_record(&mut self, record: &GroupConfiguration) {
        if self.record.as_ref().is_none_or(|known| known.store_version() < record.store_version()) {
            self.record = Some(record.clone());
        }
    }

    /// Asks the runner to read the record, at most once per `retry_after`.
    pub(crate) fn read_configuration(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if now.mono >= self.next_read {
            self.next_read = now.mono + self.retry_after;
            effects.push(Effect::ReadConfiguration);
        }
    }

    pub(crate) fn note_store_response(&mut self, now: Mono) {
        self.heard_at = Some(now);
    }

    /// Whether this replica would probably learn the outcome of a compare-and-swap.
    pub(crate) fn hears_store(&self, now: Mono) -> bool {
        let lifetime = self.retry_after * RESPONSE_LIFETIME_RETRIES;
        self.heard_at.is_some_and(|at| now.since(at) <= lifetime)
    }

    /// Lets the next read skip its pause, because the record has probably changed.
    pub(crate) fn allow_next_read(&mut self, now: Mono) {
        self.next_read = now;
    }

    /// Forgets a compare-and-swap that has failed, or whose late success is harmless.
    pub(crate) fn forget_attempt(&mut self, attempt: CasId) {
        self.changes.forget(attempt);
    }

    pub(super) fn forget_attempts(&mut self) {
        self.changes.forget_all();
    }

    /// Reads the record to find out whether a compare-and-swap has succeeded.
    pub(crate) fn on_unknown_outcome(&mut self, now: Now, attempt: CasId, effects: &mut Vec<Effect>) {
        let was_in_flight = self.changes.mark_unknown(attempt);
        if was_in_flight {
            self.allow_next_read(now.mono);
            self.read_configuration(now, effects);
        }
    }
}

impl LocalState {
    /// Whether the compare-and-swap of a change to `sync` may have succeeded or can still succeed (rule
    /// "frozen voter").
    pub(crate) fn is_frozen(&self) -> bool {
        // Any write after the revision that the configuration names has cancelled the change.
        let named_revision = self.hard.configuration.store_version();
        self.hard.configuration.leaving_votes
            && self.metadata.record().is_none_or(|record| record.store_version() <= named_revision)
    }

    /// Asks the runner to replace the record.
    pub(crate) fn compare_and_swap(&mut self, now: Now, proposal: GroupConfiguration, effects: &mut Vec<Effect>) {
        // A voting group writes on top of the newest record. A frozen one writes on the revision that it has named.
        let expected = match self.metadata.record() {
            Some(record) if self.is_voting() && !self.is_frozen() => record.store_version(),
            _ => self.hard.configuration.store_version(),
        };

        let (attempt, proposal) = self.metadata.changes.begin(now.mono, self.options.retry_after, proposal);
        effects.push(Effect::CompareAndSwap { attempt, expected, proposal });
    }

    /// Copies the configuration to the metadata store, unless an earlier attempt is in flight or too recent.
    pub(crate) fn write_record(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if !self.metadata.changes().may_try(now.mono) {
            return;
        }
        let Some(record) = self.metadata.record() else {
            return self.metadata.read_configuration(now, effects);
        };

        let copy = GroupConfiguration { replicas: record.replicas.clone(), ..self.configuration().clone() };
        self.compare_and_swap(now, copy, effects);
    }

    /// Stops waiting for an overdue compare-and-swap, and reads the record while it may hold a newer configuration.
    pub(crate) fn tend_metadata(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let timeout = self.options.retry_after * ATTEMPT_TIMEOUT_RETRIES;
        let has_expired = self.metadata.changes.expire(now.mono, timeout);
        if has_expired {
            // In a voting group, a compare-and-swap that succeeds late is harmless.
            if self.is_voting() {
                self.metadata.forget_attempts();
            }
            self.metadata.read_configuration(now, effects);
        }

        // Without votes, an epoch begins with a new configuration. A higher epoch thus reveals a missed one.
        let has_missed_change = !self.is_voting() && self.hard.epoch > self.hard.configuration.epoch;
        if self.metadata.changes().has_unsettled() || has_missed_change {
            self.metadata.read_configuration(now, effects);
        }
    }
}
