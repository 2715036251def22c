//! Checks the safety properties.
//!
//! A process must never leave its branch of the history, except within the limits in `internals/metadata.md`
//! ([`World::may_lose`]).
//!
//! An **early write** is one that a restored store applies before it has the mark. Only a process that has missed
//! all changes since the snapshot may send the first one.

use super::history::{Value, number_of};
use super::world::{Episode, Observations, ROUTER, TOKENS, TRACKED, World};
use super::{Feature, Property, Situation};
use crate::rollback::{counter_or_zero, revision_of};
use crate::{Metadata, MetadataError, Op, Revision, TxnOutcome};
use std::time::Duration;

/// A node must save a value within this time. A write takes up to 10 ms, and the pause after it 50 ms.
const SAVED_WITHIN: Duration = Duration::from_millis(100);

impl World {
    /// Returns the value of each key in the store.
    pub(super) fn stored_values(&self) -> [usize; 3] {
        TRACKED.map(|key| number_of(self.store.get(key)))
    }

    pub(super) fn is_restore_unnoticed(&self) -> bool {
        self.episode.needs_repair && !self.is_marked()
    }

    /// Ends the episode. The values in the store are final from now on.
    pub(super) fn end_episode(&mut self) {
        if self.episode.needs_repair {
            self.note(Situation::UndetectedRestore);
        }
        self.episode = Episode::default();
        self.history.0.iter_mut().for_each(|value| value.is_at_risk = false);
    }

    /// Records which evidence a process has against a store that was just restored.
    pub(super) fn classify(&mut self, machine: usize) {
        let stored = self.stored_values();
        let stored_canary = counter_or_zero(self.store.get(&format!("{}{machine}", self.keys.canaries())));
        let is_unnoticed = self.is_restore_unnoticed();
        let Some(process) = &mut self.machines[machine].process else { return };

        process.observed.has_higher_canary = process.guarded.shared.memory.lock().canary > stored_canary;
        self.episode.has_unaware_process |= is_unnoticed && self.history.includes(stored, process.observed.values);
    }

    /// Whether the design allows a process to lose a value.
    fn may_lose(&self, machine: usize, value: usize, has_higher_canary: bool) -> bool {
        // Failovers and repairs do not wait for routers.
        let is_ignored = (machine == ROUTER && self.episode.was_marked) || self.episode.lost_node == Some(machine);
        is_ignored || self.history.0[value].is_at_risk || (self.episode.has_early_write && !has_higher_canary)
    }

    /// Checks the copy of a process, its disk, and its opinion of the store.
    pub(super) fn observe(&mut self, machine: usize) {
        let now = self.elapsed();
        let Some(process) = &mut self.machines[machine].process else { return };
        let copy = {
            let memory = process.guarded.shared.memory.lock();
            TRACKED.map(|key| memory.copy.get(key)).map(|found| (number_of(found), revision_of(found)))
        };
        let before = std::mem::replace(&mut process.observed.values, copy.map(|(value, _)| value));
        for index in (0..TRACKED.len()).filter(|index| before[*index] != copy[*index].0) {
            process.observed.reported[index].1 = now;
        }
        let Observations { reported, has_higher_canary, .. } = process.observed;
        let alarm = process.guarded.rollback();

        for (index, key) in TRACKED.into_iter().enumerate() {
            let (value, revision) = copy[index];
            let old = before[index];
            if value != old {
                self.trace(format_args!("m{machine} has value {value} of {key} at {revision}"));
            }
            if !self.history.descends(value, old) && !self.may_lose(machine, old, has_higher_canary) {
                self.fail(Property::NoRegression, format!("m{machine} went from value {old} of {key} to {value}"));
            }

            let (version, reported_at) = reported[index];
            let must_be_saved =
                machine != ROUTER && value > 0 && version == revision && now > reported_at + SAVED_WITHIN;
            let saved = self.machines[machine].disk.as_ref().and_then(|(_, copy)| copy.get(key));
            if must_be_saved && number_of(saved) != value {
                self.fail(Property::SavedCopy, format!("m{machine} has not saved value {value} of {key}"));
            }
        }

        match alarm {
            Some(reason) if self.episode.restored_at.is_none() => self.fail(Property::NoFalseAlarm, reason),
            Some(_) if !self.episode.was_marked => self.note(Situation::UnmarkedRollback),
            _ => {}
        }
    }

    /// Records an event of a process's watcher. Like the services, the process ignores versions that are not newer.
    pub(super) fn record_event(&mut self, machine: usize, key: usize, version: Revision, is_listed: bool) {
        let now = self.elapsed();
        let Some(process) = &mut self.machines[machine].process else { return };
        process.is_serving = true;
        if version > process.observed.reported[key].0 {
            process.observed.reported[key] = (version, now);
        }
        if is_listed {
            process.observed.listed_at = Some(self.tick);
        }
        self.observe(machine);
    }

    /// Checks an operation that the store is about to apply.
    pub(super) fn check_applied(&mut self, op: &Op) {
        match op {
            Op::Put { key, value, .. } if *key == self.keys.mark() => self.check_mark(&String::from_utf8_lossy(value)),
            Op::Put { key, value, .. } => self.check_put(key, value.len() - value.trim_ascii_end().len()),
            Op::Delete { key } if *key == self.keys.mark() => {
                self.episode.needs_repair = false;
                self.note(Situation::Repair);
            }
            Op::Delete { .. } => {}
        }
    }

    fn check_mark(&mut self, mark: &str) {
        if !self.episode.needs_repair {
            self.fail(Property::NoFalseAlarm, "a process has marked a healthy store".to_owned());
        }
        if self.episode.has_early_write && mark.contains("/canaries/") {
            self.note(Situation::OnlyCanaries);
        }
        self.note(if self.is_marked() { Situation::MergedCopy } else { Situation::Mark });
        self.episode.was_marked = true;
    }

    fn check_put(&mut self, key: &str, value: usize) {
        let original = self.keys.original_key(key);
        let Some(index) = TRACKED.iter().position(|tracked| *tracked == original.as_deref().unwrap_or(key)) else {
            return;
        };
        let mut is_at_risk = self.is_restore_unnoticed();
        if is_at_risk {
            // An earlier write of this kind can have hidden the rollback from this writer.
            let is_unaware = self.history.includes(self.stored_values(), self.history.0[value].known);
            if !is_unaware && !self.episode.has_early_write {
                self.fail(Property::FencedWrites, format!("the restored store has applied value {value} of {key}"));
            }
            self.episode.has_early_write = true;
            self.note(Situation::EarlyWrite);
        }

        // The repair writes values that were applied before.
        let Value { parent, is_applied, is_denied, .. } = self.history.0[value];
        if is_applied {
            return;
        }
        if is_denied {
            self.fail(Property::TrueOutcomes, format!("the store has applied the denied value {value}"));
        }
        if original.is_some() {
            self.note(Situation::FailoverDuringRollback);
            // The router can still contribute a configuration that no node has seen.
            self.observe(ROUTER);
            let router = self.machines[ROUTER].process.as_ref();
            is_at_risk |= router.is_some_and(|router| !self.history.descends(value, router.observed.values[index]));
        } else if self.is_marked() {
            self.fail(Property::FrozenStore, format!("the marked store has applied value {value} of {key}"));
        }
        self.history.0[value].is_applied = true;
        self.history.0[value].is_at_risk = is_at_risk || self.history.0[parent].is_at_risk;
    }

    /// Checks the outcome of a write. `known` is the revision of the writer's copy before it.
    pub(super) fn check_outcome(
        &mut self,
        machine: usize,
        value: usize,
        known: Revision,
        outcome: &Result<TxnOutcome, MetadataError>,
    ) {
        let Value { parent, is_applied, is_at_risk, .. } = self.history.0[value];
        self.trace(format_args!("m{machine} wrote value {value} over {parent}: {outcome:?}"));
        let is_true = match outcome {
            Ok(TxnOutcome::Succeeded { revision }) => is_applied && !(is_at_risk && *revision <= known),
            Err(MetadataError::Unknown(_)) => true,
            Ok(TxnOutcome::Failed { .. }) | Err(_) => {
                self.history.0[value].is_denied = true;
                !is_applied
            }
        };
        if !is_true {
            self.fail(
                Property::TrueOutcomes,
                format!("m{machine} knew {known}, and got {outcome:?} for value {value}"),
            );
        }
    }

    pub(super) fn record_saved_tokens(&mut self, value: usize) {
        self.note(Situation::SavedTokens);
        self.episode.saved_tokens = self.episode.saved_tokens.max(value);
    }

    /// Whether a node trusts a copy that lacks the tokens which a majority has saved.
    pub(super) fn has_outdated_voucher(&self) -> bool {
        self.machines[1..].iter().filter_map(|machine| machine.process.as_ref()).any(|node| {
            node.guarded.is_trusted() && !self.history.descends(node.observed.values[TOKENS], self.episode.saved_tokens)
        })
    }

    /// Checks a process that begins to trust its copy. A node that has lost its copy vouches for any store.
    pub(super) fn check_trust(&mut self, machine: usize, saved_tokens: usize) {
        self.observe(machine);
        let Some(process) = &self.machines[machine].process else { return };
        let own = process.observed.values[TOKENS];
        let is_excused =
            self.episode.has_early_write || self.episode.has_outdated_voucher || self.has(Feature::LostCopy);
        if !is_excused && !self.history.descends(own, saved_tokens) {
            self.fail(Property::TrustedTokens, format!("m{machine} trusts tokens {own}, not {saved_tokens}"));
        }
    }

    /// Checks a process that starts without the store. After a restore, the tokens can have forked.
    pub(super) fn check_start_from_copy(&mut self, machine: usize, saved_tokens: usize) {
        self.note(Situation::StartFromCopy);
        self.observe(machine);
        let Some(process) = &self.machines[machine].process else { return };
        let own = process.observed.values[TOKENS];
        if self.episode.restored_at.is_none() && !self.history.descends(own, saved_tokens) {
            self.fail(Property::ConfirmedStart, format!("m{machine} starts with tokens {own}, not {saved_tokens}"));
        }
    }
}
