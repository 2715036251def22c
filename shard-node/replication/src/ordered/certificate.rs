//! Loss certificates: records of what a failover in `async`, a forced start or an unverified election has lost.
//!
//! - The new primary opens the certificate. The extent of the loss is unknown at that time.
//! - A replica with a diverged log records the lost entries on disk before it removes them ([`LogChange::Diverged`]).
//! - An old primary that lost nothing writes an empty record. The record of an old primary is always complete, because
//!   its log has every entry that it acknowledged. Records of other replicas can be incomplete.
//!
//! # Unverified elections
//! An election with a restarted replica usually loses nothing ([`super::restart`]), so the winner opens no certificate.
//! A replica that then has to remove entries from before that election records them. It cannot rely on its commit index
//! for that, because a primary acknowledges an entry before the new commit index is durable.
//!
//! # Empty epochs
//! An epoch is empty if no write was acknowledged in it, because its elected primary never led or never had a lease.
//! The primary of the preceding epoch must report the losses in that case ([`fulcrum_types::LossReports`]). Three
//! records show that an epoch is empty:
//!
//! - The winner records that it never led the epoch, as soon as a newer one begins ([`LogChange::EmptyEpoch`]).
//! - A winner that never learned of its election records which epochs it missed ([`LogChange::EpochNeverLed`]). The
//!   next certificate names the winner.
//! - The next primary records the epoch as empty if that replica was in the epoch's in-sync set and acknowledged no
//!   heartbeat. Without its promise, the empty epoch's primary could not get a lease.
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
//! therefore probes the other replicas, as every replica without a primary does. The primary answers with the committed
//! history ([`Body::History`]). The replica records its losses before its node deletes the data.

use super::body::Body;
use super::core::OrderedReplica;
use crate::contract::{Divergence, Effect, LogChange, SnapshotMeta};
use fulcrum_types::{BootId, DataId, Entry, Epoch, GroupConfiguration, Index, LogPosition, NodeId, Now, Payload};

/// Derives a new data id by hashing the old id, the boot id and the epoch with splitmix64.
fn next_data_id(data: DataId, boot: BootId, epoch: Epoch) -> DataId {
    let mut x = data.0 ^ boot.0.rotate_left(24) ^ epoch.0.rotate_left(48);
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    DataId((x ^ (x >> 31)).max(1))
}

impl OrderedReplica {
    /// Whether the group is in `async`, or was in `async` at any time since the end of `epoch`.
    fn may_have_lost(&self, epoch: Epoch) -> bool {
        self.hard.configuration.may_have_lost(epoch, self.options.mode)
    }

    /// Opens a loss certificate if this replica has won the epoch of `next` and entries may have been lost. The
    /// certificate is written before the new configuration, so that the deposed primary is still known after a crash.
    ///
    /// Nothing can be lost if the group had no primary, if the old primary handed over, or if this replica led the old
    /// epoch itself.
    pub(super) fn open_certificate(&mut self, next: &GroupConfiguration, effects: &mut Vec<Effect>) {
        let current = &self.hard.configuration;
        let epoch = next.epoch;
        if next.primary != Some(self.me.node) || epoch <= current.epoch {
            return;
        }
        let known = epoch == current.epoch.next();
        let led_before = self.hard.led == current.epoch;
        let kept = current.primary.is_none_or(|p| p == self.me.node && self.is_member() && led_before);
        let lossless = known && (kept || self.backup.campaign.is_planned());
        if (next.may_have_lost(epoch.prev(), self.options.mode) && !lossless) || self.hard.forced == epoch {
            let change = LogChange::OpenCertificate {
                old_epoch: epoch.prev(),
                new_epoch: epoch,
                promotion: self.log.last(),
                deposed: current.listed_primary().filter(|_| known),
            };
            self.write(change, effects);
            self.record_missing_tail(epoch, effects);
        }
    }

    /// Records how many committed entries this log lacks, based on the last commit index that the old primary reported.
    /// If the old primary returns with its data, its own record replaces this one.
    fn record_missing_tail(&mut self, new_epoch: Epoch, effects: &mut Vec<Effect>) {
        let (common, committed) = (self.log.last(), self.backup.leader_commit);
        let old_epoch = self.hard.configuration.epoch;
        if !self.is_async() || committed <= common.index || self.hard.epoch != old_epoch {
            return;
        }
        let missing = Divergence {
            old_epoch,
            new_epoch,
            common,
            entries: Vec::new(),
            acknowledged_through: committed,
            complete: false,
        };
        self.write(LogChange::Diverged(missing), effects);
    }

    /// Records that no entries were lost from the last epoch that this replica led. This is certain because the replica
    /// is about to lead again with the same log.
    pub(super) fn report_own_losses(&mut self, effects: &mut Vec<Effect>) {
        let epoch = self.hard.epoch;
        if self.is_async() && self.hard.led > Epoch::ZERO && self.hard.led < epoch {
            self.record_nothing_lost(epoch, self.log.last(), effects);
        }
    }

    /// Records that this replica led none of the epochs that it missed between the current epoch and `next.epoch`.
    ///
    /// The record also names the primary of the current epoch. Normally, the winner of the following epoch records that
    /// name. But this replica may have won that epoch without learning of its win, and then no other record has the
    /// name.
    pub(super) fn note_missed(&mut self, next: &GroupConfiguration, effects: &mut Vec<Effect>) {
        let first = self.hard.configuration.epoch.next();
        if self.is_async() && first < next.epoch {
            let change = LogChange::EpochNeverLed {
                member: self.me,
                first,
                last: next.epoch.prev(),
                before: self.hard.configuration.listed_primary(),
            };
            self.write(change, effects);
        }
    }

    /// Records that the current epoch is empty if this replica won it but never led it. Called before a newer epoch
    /// begins.
    pub(super) fn note_never_led(&mut self, effects: &mut Vec<Effect>) {
        let c = &self.hard.configuration;
        let won = c.epoch == self.hard.epoch && c.primary == Some(self.me.node) && c.has_member(self.me);
        if self.is_async() && won && self.hard.led != self.hard.epoch {
            let epoch = self.hard.epoch;
            self.write(LogChange::EmptyEpoch { epoch }, effects);
        }
    }

    /// Records that the ending epoch is empty (no write was acknowledged) if its primary never had a lease.
    ///
    /// A lease needs a heartbeat acknowledgement from every in-sync replica. So the primary had no lease if this
    /// replica was in sync from the start of the epoch and acknowledged no heartbeat. A replica that restarted during
    /// the epoch records nothing, because it no longer knows whether it acknowledged a heartbeat.
    pub(super) fn note_leaseless(&mut self, next: &GroupConfiguration, effects: &mut Vec<Effect>) {
        let ending = &self.hard.configuration;
        let ours = next.primary == Some(self.me.node) && next.epoch == ending.epoch.next();
        let others = ending.primary.is_some_and(|primary| primary != self.me.node);
        let witnessed = self.backup.entered == Some(ending.epoch) && self.backup.heartbeat_ack.is_none();
        if self.is_async() && ours && others && self.is_member() && witnessed && self.log.last().epoch < ending.epoch {
            let epoch = ending.epoch;
            self.write(LogChange::EmptyEpoch { epoch }, effects);
        }
    }

    /// Removes the entries from `first` on, because they conflict with the primary's log. Returns whether the log
    /// before `first` remains usable.
    pub(super) fn yield_to(&mut self, first: LogPosition, effects: &mut Vec<Effect>) -> bool {
        let committed = first.index <= self.commit;
        if committed || self.may_have_acknowledged(first.index, first.epoch) {
            self.record_divergence(first.index, first.epoch, effects);
        }
        if committed {
            self.drop_state(effects);
            return false;
        }
        let from = first.index;
        if from <= self.log.compacted().index {
            return false;
        }
        self.write(LogChange::Truncate { from }, effects);
        self.log.truncate(from);
        self.disk.truncated(from);
        self.commit = self.commit.min(from.prev());
        self.applied = self.applied.min(self.commit);
        true
    }

    /// Whether this replica's entries at index `from` and later may have been acknowledged to clients, even if this
    /// replica has not seen them commit.
    ///
    /// These entries conflict with the primary's log, whose entry at `from` has the epoch `conflicting`. They can have
    /// been acknowledged only if an `async` failover, a forced start or an unverified election lost them.
    fn may_have_acknowledged(&self, from: Index, conflicting: Epoch) -> bool {
        let forced = self.hard.forced;
        let epoch = self.log.epoch_at(from);
        if self.may_have_lost(epoch.unwrap_or_default()) || (epoch < Some(forced) && forced <= conflicting) {
            return true;
        }
        let unverified = self.hard.configuration.unverified.max(self.backup.unverified);
        let through = self.acknowledged_through(from);
        let is_write = |entry: &Entry| entry.position.index <= through && entry.payload != Payload::Noop;
        epoch < Some(unverified) && self.log.entries_from(from).any(is_write)
    }

    /// The highest index from `from` on that may have been acknowledged. This replica knows it if it stepped down as
    /// primary in the epoch of all these entries. Otherwise all of them count as acknowledged.
    fn acknowledged_through(&self, from: Index) -> Index {
        let last = self.log.last();
        match self.hard.acknowledged {
            Some((epoch, index)) if epoch == last.epoch && Some(epoch) == self.log.epoch_at(from) => {
                index.min(last.index)
            }
            _ => last.index,
        }
    }

    /// Whether the entries from `from` on must be kept for now, although they conflict with the primary's log.
    pub(super) fn must_keep(&self, from: Index) -> bool {
        let is_outvoted = self.is_voting() && self.backup.leader_commit >= from;
        let may_be_needed = (self.is_member() && !is_outvoted) || !self.changes.is_settled();
        from <= self.commit && may_be_needed
    }

    /// Records the entries from `from` on as lost. The record is durable before any of them is removed. `conflicting`
    /// is the epoch of the surviving history's entry at `from`.
    fn record_divergence(&mut self, from: Index, conflicting: Epoch, effects: &mut Vec<Effect>) {
        let led = self.hard.led;
        // The record is incomplete if some lost entries were already compacted, because it cannot list them.
        // Outside `async`, `led` can also be left over from an earlier epoch than that of the lost entries.
        let is_reporter = led > Epoch::ZERO && (self.may_have_lost(led) || led >= self.log.last().epoch);
        let complete = is_reporter && from > self.log.compacted().index;
        let old_epoch = if complete { led } else { self.log.last().epoch };
        // The surviving entry's epoch (`conflicting`) can be older than `old_epoch`: a newer primary can hold old
        // entries that this replica never received. In that case, use the current epoch as `new_epoch`. This is valid
        // because the divergence record covers this replica's whole log.
        let new_epoch = if conflicting > old_epoch { conflicting } else { self.hard.epoch };
        let divergence = Divergence {
            old_epoch,
            new_epoch,
            common: self.log.position_at(from.prev()).unwrap_or_default(),
            entries: self.log.entries_from(from).cloned().collect(),
            acknowledged_through: self.acknowledged_through(from),
            complete,
        };
        self.write(LogChange::Diverged(divergence), effects);
        if led > Epoch::ZERO {
            // Persist the reset of `led` before the entries are removed. After a crash, the shortened log would
            // otherwise look as if nothing had been lost.
            self.hard.led = Epoch::ZERO;
            self.persist_hard_state(effects);
        }
    }

    /// Records that no entries were lost from the last epoch that this replica led. This is certain once its log
    /// matches the primary's log up to an entry of a newer epoch.
    pub(super) fn close_certificate(&mut self, effects: &mut Vec<Effect>) {
        let led = self.hard.led;
        let must_report = self.may_have_lost(led) || led < self.hard.forced;
        if !must_report || led == Epoch::ZERO || led >= self.hard.epoch {
            return;
        }
        let Some(end) = self.log.end_of(led).filter(|end| *end <= self.backup.matched) else {
            return;
        };
        let common = self.log.position_at(end.prev()).unwrap_or_default();
        self.record_nothing_lost(self.log.epoch_at(end).unwrap_or_default(), common, effects);
        self.hard.led = Epoch::ZERO;
        self.persist_hard_state(effects);
    }

    /// Records that the history of `new_epoch` contains every entry that this replica had when it was last primary.
    fn record_nothing_lost(&mut self, new_epoch: Epoch, common: LogPosition, effects: &mut Vec<Effect>) {
        let divergence = Divergence {
            old_epoch: self.hard.led,
            new_epoch,
            common,
            entries: Vec::new(),
            acknowledged_through: common.index,
            complete: true,
        };
        self.write(LogChange::Diverged(divergence), effects);
    }

    /// Sends the committed history to a removed replica. That replica may be a former primary with losses to report.
    pub(super) fn send_history(&self, now: Now, to: NodeId, effects: &mut Vec<Effect>) {
        let ready = self.primary.as_ref().is_some_and(|p| p.ready);
        let may_have_lost = self.may_have_lost(Epoch::ZERO) || self.hard.configuration.unverified > Epoch::ZERO;
        if !may_have_lost || !ready || self.peers().any(|peer| peer == to) {
            return;
        }
        let starts = self.log.starts().iter().copied();
        let body = Body::History {
            committed: self.log.position_at(self.commit).unwrap_or_default(),
            epoch_starts: starts.filter(|(_, first)| *first <= self.commit).collect(),
        };
        self.envelope(now).send(to, body, effects);
    }

    /// Records the entries of this replica that the surviving history lacks, after the replica was removed from the
    /// group. A former primary of `async` does so, and any replica whose log ends before an unverified epoch. The node
    /// keeps the replica until its hard state shows neither.
    ///
    /// The sending primary has committed every entry that it inherited. Entries of earlier epochs that are missing from
    /// its history are therefore lost.
    pub(super) fn on_history(
        &mut self,
        from: NodeId,
        committed: LogPosition,
        epoch_starts: &[(Epoch, Index)],
        effects: &mut Vec<Effect>,
    ) {
        let led = self.hard.led;
        let c = &self.hard.configuration;
        let replaced = c.epoch == self.hard.epoch && !c.replicas.contains(&self.me.node) && !self.is_member();
        let has_led = self.may_have_lost(led) && led > Epoch::ZERO && led < self.hard.epoch;
        let is_unverified = self.hard.predates_unverified_epoch();
        if !(has_led || is_unverified) || !replaced || !self.follows(from) {
            return;
        }
        let ended = if has_led { led } else { self.log.last().epoch };
        let Some((new_epoch, _)) = epoch_starts.iter().find(|(epoch, _)| *epoch > ended) else {
            return;
        };
        match self.first_outside(committed, epoch_starts) {
            Some(from) if has_led || from <= self.commit || self.may_have_acknowledged(from, *new_epoch) => {
                self.record_divergence(from, *new_epoch, effects);
            }
            None if has_led => {
                self.record_nothing_lost(*new_epoch, self.log.last(), effects);
                self.hard.led = Epoch::ZERO;
                self.persist_hard_state(effects);
            }
            _ => {}
        }
        if is_unverified {
            self.drop_state(effects);
        }
    }

    /// Returns the first index at which this log has an entry that the snapshot's history lacks, if any.
    pub(super) fn first_beyond(&self, meta: &SnapshotMeta) -> Option<Index> {
        self.first_outside(meta.position, &meta.epoch_starts)
    }

    /// Returns the first index at which this log has an entry that another history lacks, if any. `end` is that
    /// history's last entry, and `epoch_starts` holds the first index of each of its epochs.
    pub(super) fn first_outside(&self, end: LogPosition, epoch_starts: &[(Epoch, Index)]) -> Option<Index> {
        let mut common = LogPosition::default();
        let last = self.log.last().index;
        let reach = last.min(end.index);
        for (i, (epoch, first)) in epoch_starts.iter().enumerate() {
            let next = epoch_starts.get(i + 1).map_or(Index(u64::MAX), |(_, n)| *n);
            let end = self.log.last_within(next.prev().min(reach), *epoch);
            if end.epoch == *epoch && end.index >= *first {
                common = end;
            }
        }
        (common.index < last).then(|| common.index.next())
    }

    /// Prepares to replace the log and state with a snapshot. Local entries that are not in the snapshot's history
    /// will be lost. If this replica has committed or may have acknowledged any of them, it records the loss. If it has
    /// committed any of them, it also takes a new data id.
    pub(super) fn yield_to_snapshot(&mut self, meta: &SnapshotMeta, effects: &mut Vec<Effect>) {
        let Some(from) = self.first_beyond(meta) else { return };
        let mut starts = meta.epoch_starts.iter().rev();
        let conflicting = starts.find(|(_, first)| *first <= from).map_or(meta.position.epoch, |s| s.0);
        if from <= self.commit || self.may_have_acknowledged(from, conflicting) {
            self.record_divergence(from, conflicting, effects);
        }
        if from <= self.commit {
            self.take_new_data_id();
        }
    }

    pub(super) fn take_new_data_id(&mut self) {
        self.me.data = next_data_id(self.me.data, self.boot, self.hard.epoch);
        self.hard.data = self.me.data;
    }

    fn drop_state(&mut self, effects: &mut Vec<Effect>) {
        self.take_new_data_id();
        self.hard.reverted_from = DataId::ZERO;
        self.log.reset(LogPosition::default(), fulcrum_types::ReplicatedTime::default(), &[]);
        self.commit = Index::ZERO;
        self.applied = Index::ZERO;
        self.backup.matched = Index::ZERO;
        self.backup.incoming = None;
        self.end_former_transfers(effects, |_| true);
        self.backup.staleness = super::staleness::Staleness::default();
        let hard_state = self.updated_hard_state();
        let id = self.write(LogChange::DropState { hard_state }, effects);
        self.disk.wrote_hard_state(id);
        self.disk.replaced(id, Index::ZERO);
    }
}
