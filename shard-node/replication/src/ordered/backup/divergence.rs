//! Removes entries that the surviving history lacks. If a client may have seen them, the replica first records them
//! for a [loss certificate](super::certificate).
//!
//! For example, the `async` primary of epoch 1 fails before it has replicated entries 3 and 4:
//!
//! ```text
//! index         1  2  3  4
//! old primary   1  1  1  1    (the epoch of each entry)
//! new primary   1  1  2       (the surviving history)
//! ```
//!
//! The old primary finds the conflict at index 3, in an append, a snapshot or a `Body::History`. What a replica then
//! does depends on its first lost entry:
//!
//! | first lost entry | records the loss | removes |
//! | --- | --- | --- |
//! | certainly not acknowledged | no | the end of the log |
//! | possibly acknowledged, not committed here | yes | the end of the log |
//! | committed here | yes | the log and the state machine |
//!
//! Only three events lose acknowledged entries: a failover in `async`, a forced start, and an *unverified* election, in
//! which a restarted replica could not compare its log with enough members.
//!
//! # Entries below the commit index
//! If committed entries are lost, the replica's state machine also contains their effects. The replica then deletes its
//! state and takes a new data id, so that it no longer counts as the same member (rule "data id").
//!
//! A member of the in-sync set never deletes its state. A pending compare-and-swap, even from an earlier incarnation,
//! could still promote this member, and the new primary would have no data. Instead, the member stops answering, so the
//! primary removes it from the set. The replica deletes its state only after that removal. A primary of `raft` or
//! `paxos` never removes a silent voter, so a voter deletes its state once the conflicting entry is committed.
//!
//! # Replaced replicas
//! If a replica is removed from the group while it is down, no primary contacts it after its restart. The replica
//! therefore canvasses the other replicas, as every replica without a primary does. The primary answers with the
//! committed history (`Body::History`). The replica records its losses before its node deletes the data.

use super::Backup;
use super::certificate::{has_led_earlier_epoch, last_led_epoch, record_nothing_lost};
use crate::contract::{Divergence, Effect, LogChange, SnapshotMeta};
use crate::ordered::local::LocalState;
use fulcrum_types::{Command, Entry, Epoch, Index, LogPosition, NodeId, Payload};

impl Backup {
    /// Whether the entries from `from` on must be kept for now, although they conflict with the primary's log.
    pub(super) fn must_keep(&self, local: &LocalState, from: Index) -> bool {
        let is_replacement_committed = local.is_voting() && self.leader_commit >= from;
        let may_be_promoted =
            (local.is_member() && !is_replacement_committed) || !local.metadata.changes().is_settled();
        from <= local.commit() && may_be_promoted
    }

    /// Removes the entries from `first` on, because they conflict with the primary's log. Returns whether the log
    /// before `first` remains usable.
    pub(super) fn remove_conflicting(
        &mut self,
        local: &mut LocalState,
        first: LogPosition,
        effects: &mut Vec<Effect>,
    ) -> bool {
        debug_assert!(!local.log().holds(first), "a matching entry must not be removed");
        let is_committed = first.index <= local.commit();
        if is_committed || self.may_have_acknowledged(local, first.index, first.epoch) {
            record_divergence(local, first.index, first.epoch, effects);
        }

        // The state machine cannot undo committed entries.
        if is_committed {
            self.drop_state(local, effects);
            return false;
        }

        // Compacted entries cannot be truncated.
        if first.index <= local.log().compacted().index {
            return false;
        }
        local.truncate(first.index, effects);
        true
    }

    /// Prepares to replace the log and state with a snapshot. Local entries that are not in the snapshot's history
    /// will be lost. If this replica has committed or may have acknowledged any of them, it records the loss. If it has
    /// committed any of them, it also takes a new data id.
    pub(super) fn prepare_for_snapshot(&self, local: &mut LocalState, meta: &SnapshotMeta, effects: &mut Vec<Effect>) {
        let Some(from) = local.log().first_outside(meta.position, &meta.epoch_starts) else { return };

        // Find the epoch of the snapshot's entry at `from`.
        let conflicting = match meta.epoch_starts.iter().rfind(|(_, first)| *first <= from) {
            Some((epoch, _)) => *epoch,
            None => meta.position.epoch,
        };

        let is_committed = from <= local.commit();
        if is_committed || self.may_have_acknowledged(local, from, conflicting) {
            record_divergence(local, from, conflicting, effects);
        }
        if is_committed {
            local.take_new_data_id();
        }
    }

    /// Records the entries of this replica that the surviving history lacks, after the replica was removed from the
    /// group. A former primary of `async` does so, and any replica whose log ends before an unverified epoch. The node
    /// keeps the replica until its hard state shows neither.
    ///
    /// The sending primary has committed every entry that it inherited. Entries of earlier epochs that are missing from
    /// its history are therefore lost.
    pub(crate) fn on_history(
        &mut self,
        local: &mut LocalState,
        from: NodeId,
        committed: LogPosition,
        epoch_starts: &[(Epoch, Index)],
        effects: &mut Vec<Effect>,
    ) {
        // Only a replaced replica with something to report needs the history.
        let is_listed = local.configuration().replicas.contains(&local.me().node) || local.is_member();
        let is_replaced = local.has_current_configuration() && !is_listed;
        if !is_replaced {
            return;
        }

        // A delayed append can have continued the log into the unverified epoch, after the removal.
        local.persist_new_epochs(effects);
        let was_async_primary = has_led_earlier_epoch(local) && local.may_have_lost(local.hard_state().led);
        let predates_unverified_epoch = local.hard_state().predates_unverified_epoch();
        if !was_async_primary && !predates_unverified_epoch {
            return;
        }
        let is_from_leader = self.accept_leader(local, from);
        if !is_from_leader {
            return;
        }

        // The history is final for an epoch only if it contains a later one.
        let old_epoch = if was_async_primary { local.hard_state().led } else { local.log().last().epoch };
        let Some(&(new_epoch, _)) = epoch_starts.iter().find(|(epoch, _)| *epoch > old_epoch) else { return };

        // A former `async` primary also reports that it has lost nothing, because its certificate waits for that.
        if let Some(first_lost) = local.log().first_outside(committed, epoch_starts) {
            let is_committed = first_lost <= local.commit();
            if was_async_primary || is_committed || self.may_have_acknowledged(local, first_lost, new_epoch) {
                record_divergence(local, first_lost, new_epoch, effects);
            }
        } else if was_async_primary {
            record_nothing_lost(local, new_epoch, local.log().last(), effects);
            local.forget_led_epoch(effects);
        }

        if predates_unverified_epoch {
            self.drop_state(local, effects);
        }
    }

    /// Whether this replica's entries at index `from` and later may have been acknowledged to clients, even if this
    /// replica has not seen them commit.
    ///
    /// These entries conflict with the primary's log, whose entry at `from` has the epoch `conflicting`. They can have
    /// been acknowledged only if an `async` failover, a forced start or an unverified election lost them.
    fn may_have_acknowledged(&self, local: &LocalState, from: Index, conflicting: Epoch) -> bool {
        let entry_epoch = local.log().epoch_at(from);
        let is_older_than = |later: Epoch| entry_epoch.is_none_or(|epoch| epoch < later);

        // A forced start and an `async` failover can lose any entry of an earlier epoch.
        let forced_epoch = local.hard_state().forced;
        let is_lost_by_force = is_older_than(forced_epoch) && forced_epoch <= conflicting;
        if is_lost_by_force || local.may_have_lost(entry_epoch.unwrap_or_default()) {
            return true;
        }

        // An unverified election usually loses nothing, so only the writes of clients count.
        let unverified_epoch = local.configuration().unverified.max(self.unverified);
        let through = acknowledged_through(local, from);
        let is_write = |entry: &Entry| match &entry.payload {
            Payload::Command(command) => entry.position.index <= through && !Command::is_sweep(command),
            Payload::Noop => false,
        };
        is_older_than(unverified_epoch) && local.log().entries_from(from).any(is_write)
    }

    /// Deletes all data, so that the primary rebuilds this replica as a learner.
    pub(super) fn drop_state(&mut self, local: &mut LocalState, effects: &mut Vec<Effect>) {
        self.matched = Index::ZERO;
        self.stop_following();
        local.delete_data(effects);
    }
}

/// The highest index from `from` on that may have been acknowledged. This replica knows it if it stepped down as
/// primary in the epoch of all these entries. Otherwise all of them count as acknowledged.
fn acknowledged_through(local: &LocalState, from: Index) -> Index {
    let last = local.log().last();
    let has_one_epoch = local.log().epoch_at(from) == Some(last.epoch);
    match local.hard_state().acknowledged {
        Some((epoch, index)) if has_one_epoch && epoch == last.epoch => index.min(last.index),
        _ => last.index,
    }
}

/// The epoch whose losses the entries from `from` on cover completely, if any. Only the primary of an epoch has all of
/// its entries, and it can list only those that it has not compacted.
fn fully_covered_epoch(local: &LocalState, from: Index) -> Option<Epoch> {
    let led_epoch = last_led_epoch(local)?;
    let log = local.log();

    // Outside `async`, this replica may have led only an earlier epoch than that of the lost entries.
    let is_responsible = local.may_have_lost(led_epoch) || led_epoch >= log.last().epoch;
    if is_responsible && from > log.compacted().index { Some(led_epoch) } else { None }
}

/// Records the entries from `from` on as lost. The record is durable before any of them is removed. `conflicting`
/// is the epoch of the surviving history's entry at `from`.
fn record_divergence(local: &mut LocalState, from: Index, conflicting: Epoch, effects: &mut Vec<Effect>) {
    let log = local.log();
    let covered_epoch = fully_covered_epoch(local, from);
    let old_epoch = covered_epoch.unwrap_or(log.last().epoch);

    // The surviving entry's epoch (`conflicting`) can be older than `old_epoch`: a newer primary can hold old
    // entries that this replica never received. In that case, use the current epoch as `new_epoch`. This is valid
    // because the divergence record covers this replica's whole log.
    let new_epoch = if conflicting > old_epoch { conflicting } else { local.epoch() };

    let divergence = Divergence {
        old_epoch,
        new_epoch,
        common: log.position_at(from.prev()).unwrap_or_default(),
        entries: log.entries_from(from).cloned().collect(),
        acknowledged_through: acknowledged_through(local, from),
        complete: covered_epoch.is_some(),
    };
    local.write(LogChange::Diverged(divergence), effects);

    // Forget the led epoch on disk before the entries are removed. After a crash, the shortened log would
    // otherwise look as if nothing had been lost.
    if last_led_epoch(local).is_some() {
        local.forget_led_epoch(effects);
    }
}
