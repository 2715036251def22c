//! Runs the effects of the core. This is the only place that matches on `Effect`.
//!
//! The replication core is pure: it only describes disk writes, messages and calls to the metadata store. This module
//! stages the writes in the store, and turns messages and calls into outputs of the node. Effects that concern clients
//! become [`LogEvent`]s for the key-value service.

use super::staging::DelayedProgress;
use super::{LogEvent, NodeIo, ReplicaFault, ReplicatedLog, StateHealth};
use crate::event::{Observation, Output};
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Divergence, Effect, Input, LogChange, Message};
use fulcrum_storage::{BatchId, Durability, GroupStore};
use fulcrum_types::{DataId, Entry, Epoch, Fsync, Index, NodeId, Now, WriteId};
use std::collections::VecDeque;

impl ReplicatedLog {
    /// Runs one effect. Returns an event if the service has to act on it.
    pub(super) fn run(&mut self, io: &mut NodeIo, now: Now, effect: Effect) -> Result<Option<LogEvent>, ReplicaFault> {
        let group = self.id;
        match effect {
            // Results for the service.
            Effect::Proposed { id, position } => return Ok(Some(LogEvent::Ordered { id, position })),
            Effect::ProposalRejected { id, reason } => return Ok(Some(LogEvent::Rejected { id, reason })),
            Effect::Acknowledge { through, by, has_waited, recheck_before } => {
                return Ok(Some(LogEvent::Acknowledged { through, by, has_waited, recheck_before }));
            }
            Effect::AcknowledgeAlone { at, by } => return Ok(Some(LogEvent::AcknowledgedAlone { at, by })),
            Effect::Abandon { through, reason } => return Ok(Some(LogEvent::Abandoned { through, reason })),
            Effect::AnswerRead { id, answer } => return Ok(Some(LogEvent::Read { id, answer })),

            // The disk and the peers.
            Effect::Write { id, change } => {
                self.note_own_vote(io, now, &change);
                return self.write(io, id, &change);
            }
            Effect::Send { to, message, after } => self.send(io, to, message, after),
            Effect::AnnounceCommit { to, message } => io.commit_notices.hold(now.mono, to, group, message),
            Effect::Probation { node, probation } => io.note_probation(group, node, probation),
            Effect::Commit { through } => {
                debug_assert!(through <= self.history.last(), "committed entries must be in the log");
                self.commit = self.commit.max(through);
            }

            // The metadata store.
            Effect::CompareAndSwap { attempt, expected, proposal } => {
                if proposal.primary == Some(io.node) && proposal.epoch > self.last_status.epoch {
                    self.note_campaign(io, now, proposal.epoch);
                }
                io.out.push(Output::CompareAndSwap { group, attempt, expected, proposal });
            }
            Effect::ReadConfiguration => io.out.push(Output::ReadConfiguration { group }),
            Effect::ReadLease { node } => io.out.push(Output::ReadLease { group, node }),

            // Transfers to and from lagging replicas.
            Effect::KeepEntries { after } => {
                self.store.keep_for_peers(after);
                if after.is_none() {
                    self.transfers.end_readers();
                }
            }
            Effect::ReadEntries { to, first } => self.transfers.want_entries(to, first),
            // A halted state can hold a part of an entry. The transfer stalls until another replica is primary.
            Effect::SnapshotWanted { .. } if self.is_halted() => {}
            Effect::SnapshotWanted { to, transfer } => self.transfers.begin(io, &self.store, to, transfer),
            Effect::SnapshotNext { to, transfer, .. } => self.transfers.want_part(to, transfer),
            Effect::SnapshotDone { to, transfer } => self.transfers.end(io, to, transfer),
            Effect::SnapshotStage { transfer, chunk } => self.stage_part(io, transfer, &chunk)?,
        }
        Ok(None)
    }

    /// Detects a campaign in `raft` and `paxos`: the replica stores a vote for itself in a new epoch.
    fn note_own_vote(&mut self, io: &mut NodeIo, now: Now, change: &LogChange) {
        if let LogChange::HardState(state) = change
            && let Some((epoch, candidate)) = state.voted
            && candidate == io.node
            && epoch > self.last_status.epoch
        {
            self.note_campaign(io, now, epoch);
        }
    }

    /// Records that this replica campaigns for `epoch`, and reports the election once per epoch.
    fn note_campaign(&mut self, io: &mut NodeIo, now: Now, epoch: Epoch) {
        let is_first_campaign = self.failover.note_campaign(now.mono, epoch);
        if is_first_campaign {
            let group = self.id;
            io.observe(Observation::ElectionStarted { group, epoch });
        }
    }

    /// Sends a message, or holds it back until the write `after` is durable.
    pub(super) fn send(&mut self, io: &mut NodeIo, to: NodeId, message: Message, after: Option<WriteId>) {
        if matches!(message.body, Body::SnapshotProgress { .. }) && self.awaits_tables(io) {
            self.delayed_progress = Some(Box::new(DelayedProgress { to, message, after }));
            return;
        }

        if matches!(message.body, Body::Append { .. }) {
            io.commit_notices.cancel(to, self.id);
        }

        let awaited_write = after.filter(|write| self.pending.is_pending(*write));
        match awaited_write {
            Some(write) => self.pending.hold(write, to, message),
            None if self.pending.delays_snapshot_progress()
                && matches!(message.body, Body::SnapshotProgress { .. }) =>
            {
                self.pending.hold_progress(to, message);
            }
            None => io.out.push(Output::Send { to, group: self.id, message }),
        }
    }

    /// Whether a late fork discards only its ancestor's history. The group has that, unless it was forced to start.
    fn is_inherited(&self, divergence: &Divergence) -> bool {
        self.is_late_fork && (divergence.entries.is_empty() || self.forced_epoch().is_none())
    }

    /// Stages a change of the log in the open storage batch.
    fn write(&mut self, io: &mut NodeIo, id: WriteId, change: &LogChange) -> Result<Option<LogEvent>, ReplicaFault> {
        // Mark the cached status as outdated if this log change can affect the status. A change of the hard state can,
        // because its epoch, configuration and data id determine the role.
        self.last_status.is_outdated |=
            matches!(change, LogChange::HardState(_) | LogChange::InstallSnapshot { .. } | LogChange::DropState { .. });

        // The positions of a late fork do not prove that a snapshot continues its entries.
        if self.is_late_fork && matches!(change, LogChange::InstallSnapshot { .. }) {
            self.store.discard_entries(&mut io.store, &(Index::ZERO..=self.store.last()));
        }

        let event = self.mirror_change(io, change);
        self.is_late_fork &= !matches!(change, LogChange::Append(_) | LogChange::InstallSnapshot { .. });
        match change {
            LogChange::Diverged(divergence) if self.is_inherited(divergence) => {}
            _ => self.store.change(&mut io.store, change)?,
        }

        let needed = match change {
            // Always fsync records of lost writes, whatever the fsync policy. If a crash erased such a record, the loss
            // would never be reported.
            LogChange::OpenCertificate { .. }
            | LogChange::Diverged(_)
            | LogChange::EmptyEpoch { .. }
            | LogChange::EpochNeverLed { .. } => Durability::Synced,
            _ => durability(self.fsync),
        };
        let batch = io.store.require(needed);
        self.pending.add(id, batch);
        Ok(event)
    }

    /// Updates the in-memory state for a change to the stored log.
    fn mirror_change(&mut self, io: &mut NodeIo, change: &LogChange) -> Option<LogEvent> {
        let group = self.id;
        match change {
            LogChange::HardState(state) => {
                if state.reverted_from != DataId::ZERO && state.reverted_from != self.reverted_from {
                    let reason = "the disk is an older copy, so acknowledged writes may be missing";
                    io.observe(Observation::NewData { group, reason });
                }
                self.reverted_from = state.reverted_from;
            }
            LogChange::Compact { .. } | LogChange::EmptyEpoch { .. } | LogChange::EpochNeverLed { .. } => {}

            LogChange::Append(entries) => self.mirror_append(entries),
            LogChange::Truncate { from } => {
                self.history.truncate(*from);
                while let Some(entry) = self.unapplied.pop_back_if(|entry| entry.position.index >= *from) {
                    self.unapplied_bytes -= entry.size();
                }
                return Some(LogEvent::Truncated { from: *from });
            }

            // A failover may have lost writes.
            LogChange::OpenCertificate { old_epoch, new_epoch, .. } => {
                io.observe(Observation::CertificateOpened { group, old_epoch: *old_epoch, new_epoch: *new_epoch });
            }
            LogChange::Diverged(divergence) if self.is_inherited(divergence) => {}
            LogChange::Diverged(divergence) => self.report_divergence(io, divergence),

            // The whole state is replaced.
            LogChange::InstallSnapshot { meta, kept, .. } => {
                self.history.replace(&meta.epoch_starts, meta.position);
                self.forget_state(io, meta.position.index);
                self.mirror_append(kept);
                let snapshot = Some(meta.position);
                return Some(LogEvent::StateReplaced { snapshot });
            }
            LogChange::DropState { .. } => {
                self.reverted_from = DataId::ZERO;
                self.history = Default::default();
                self.forget_state(io, Index::ZERO);
                return Some(LogEvent::StateReplaced { snapshot: None });
            }
        }
        None
    }

    fn mirror_append(&mut self, entries: &[Entry]) {
        debug_assert!(
            entries.first().is_none_or(|first| first.position.index == self.history.last().next()),
            "appended entries must continue the log"
        );
        self.history.append(entries);
        self.unapplied_bytes += entries.iter().map(Entry::size).sum::<usize>();
        self.unapplied.extend(entries.iter().cloned());
    }

    /// Discards the unapplied entries and all damage, because a new state includes all entries through `applied`.
    fn forget_state(&mut self, io: &mut NodeIo, applied: Index) {
        if std::mem::take(&mut self.state_health) != StateHealth::Intact {
            GroupStore::remove_damaged_certificates(&mut io.store, self.id);
        }

        self.unapplied = VecDeque::new();
        self.unapplied_bytes = 0;
        self.commit = applied;
    }

    fn report_divergence(&self, io: &mut NodeIo, divergence: &Divergence) {
        if divergence.entries.is_empty() && !divergence.complete {
            // The divergence record holds only the number of lost entries, not the entries. The replica that held the
            // entries reports them if it rejoins the group.
            return;
        }
        io.observe(Observation::DivergenceRecorded {
            group: self.id,
            entries: divergence.entries.len(),
            acknowledged: usize::try_from(divergence.acknowledged_lost()).unwrap_or(usize::MAX),
        });
    }

    /// Sends the messages that waited for writes in this storage batch. Returns whether the core has to be stepped.
    pub(crate) fn batch_done(&mut self, io: &mut NodeIo, done: BatchId) -> bool {
        let group = self.id;
        if let Some((to, message)) = self.pending.release_progress(done) {
            io.out.push(Output::Send { to, group, message });
        }

        let Some(through) = self.pending.complete(done) else {
            return false;
        };
        for (to, message) in self.pending.release() {
            io.out.push(Output::Send { to, group, message });
        }
        self.input(Input::Persisted { through });
        true
    }
}

/// How durable the core's writes must be before they count as persisted.
pub(crate) fn durability(fsync: Fsync) -> Durability {
    match fsync {
        Fsync::Always => Durability::Synced,
        Fsync::Interval | Fsync::Never => Durability::Written,
    }
}
