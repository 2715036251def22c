//! The state that a replica has in every role: its identity, hard state, log and indexes.
//!
//! The roles read this state freely, but change its durable parts only through methods. Each method emits the disk
//! write that belongs to its change, so memory and disk cannot drift apart.
//!
//! The *hard state* is what the disk holds besides the log, such as the epoch, the configuration and the vote. Writes
//! complete later, so each message has an [`Envelope`] that names the write for which it must wait.
//!
//! The indexes are always ordered: compacted <= applied <= commit <= last.

mod changes;
mod compaction;
mod durability;
mod epochs;
mod invariants;
mod metadata;
mod mode_change;
mod placeholders;
mod probation;
mod restart;

use super::failover_backoff::FailoverBackoff;
use super::log::Log;
use super::replicated_time::GroupTime;
use super::snapshot::Transfers;
use super::wall::WallClocks;
use crate::contract::body::Body;
use crate::contract::{
    Effect, HardState, Header, LogChange, Message, Options, Probations, RestoredState, Rooms, SnapshotMeta, TransferId,
};
use durability::Durability;
use epochs::EpochClaims;
use fulcrum_types::{
    BootId, DataId, Entry, Epoch, GroupConfiguration, Index, Member, Mode, Mono, NodeId, Now, ReplicatedTime, WriteId,
};
use metadata::MetadataView;
use restart::Restart;
use std::time::Duration;

/// The state that the primary role and the backup role share.
#[derive(Clone, Debug)]
pub(crate) struct LocalState {
    options: Options,
    /// This replica's node id and data id. The replica can campaign only if `in_sync` lists both (rule "data id").
    me: Member,
    boot: BootId,

    /// The newest hard state. It is durable, or a write of it is in flight.
    hard: HardState,
    log: Log,
    disk: Durability,
    commit: Index,
    applied: Index,

    /// See [`LocalState::earlier_grants_end`].
    granted_until: Mono,

    // These parts exist only in memory.
    pub(super) health: Health,
    pub(super) claims: EpochClaims,
    pub(super) metadata: MetadataView,
    pub(super) restart: Restart,
    pub(super) rooms: Rooms,
    pub(super) probations: Probations,
    pub(super) wall_clocks: WallClocks,
    pub(super) time: GroupTime,
    pub(super) transfers: Transfers,
    pub(super) failover_backoff: FailoverBackoff,
}

/// Whether this replica can do its work. See [`LocalState::is_healthy`].
#[derive(Clone, Debug)]
pub(super) struct Health {
    pub(super) is_disk_healthy: bool,
    /// See [`crate::Input::StateDamaged`].
    pub(super) is_state_damaged: bool,
    /// Last time that the applied index advanced, or that there was nothing to apply.
    last_apply: Mono,
    /// Whether this node is about to stop.
    pub(super) is_leaving: bool,
}

/// Header of a message, and the write that must be durable before the message leaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Envelope {
    header: Header,
    after: Option<WriteId>,
}

impl Envelope {
    pub(super) fn send(self, to: NodeId, body: Body, effects: &mut Vec<Effect>) {
        effects.push(Effect::Send { to, message: Message { header: self.header, body }, after: self.after });
    }

    /// Sends a commit notice. It need not wait for the disk, because the primary's epoch and these entries are durable.
    pub(super) fn announce_commit(self, to: NodeId, through: Index, effects: &mut Vec<Effect>) {
        let message = Message { header: self.header, body: Body::Commit { through } };
        effects.push(Effect::AnnounceCommit { to, message });
    }
}

impl LocalState {
    /// Restores the state from what the runner has found on disk.
    pub(super) fn restore(options: Options, mut restored: RestoredState, now: Now) -> Self {
        let restart = Restart::new(&restored, now.mono);
        let may_have_granted = restored.hard_state.is_some() && !restored.is_new_fork;
        let hard = restart::take_hard_state(&options, &mut restored);

        // The log consists of the entries in memory, and of older ones that only the disk keeps for lagging peers.
        let mut log = Log::new(restored.compacted, restored.compacted_time, &hard.epoch_starts, restored.log);
        for (after, bytes) in restored.evicted {
            log.add_evicted(after, bytes);
        }

        // No second clock could contradict a wrong wall clock, so a single replica continues the time of its parent.
        let mut time = GroupTime::default();
        if restored.is_new_fork && hard.configuration.replicas.len() == 1 {
            time.set(restored.compacted_time, now.mono);
        }

        // The state machine is never behind the compacted entries, and what it has applied is committed.
        let last = log.last().index;
        let applied = restored.applied.max(log.compacted().index).min(last);

        Self {
            me: Member { node: options.node, data: restored.data },
            boot: restored.boot,
            disk: Durability::new(last),
            commit: hard.commit.min(last).max(applied),
            applied,
            health: Health { is_disk_healthy: true, is_state_damaged: false, last_apply: now.mono, is_leaving: false },
            claims: EpochClaims::default(),
            metadata: MetadataView::new(options.retry_after),
            restart,
            granted_until: if may_have_granted { now.mono + options.lease } else { Mono::default() },
            rooms: Rooms::default(),
            probations: Probations::default(),
            wall_clocks: WallClocks::new(now, &options),
            time,
            transfers: Transfers::default(),
            failover_backoff: FailoverBackoff::default(),
            hard,
            log,
            options,
        }
    }

    pub(super) fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn allow_for_stalls(&mut self, length: Duration, replicas: usize) {
        self.options.allow_for_stalls(length, replicas);
        // A read of the store costs as much as several heartbeats.
        self.metadata.set_retry_after(self.options.retry_after + self.options.stalls.heartbeat_delay * 4);
    }

    pub(super) fn me(&self) -> Member {
        self.me
    }

    pub(super) fn boot(&self) -> BootId {
        self.boot
    }

    pub(super) fn hard_state(&self) -> &HardState {
        &self.hard
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.hard.epoch
    }

    pub(super) fn configuration(&self) -> &GroupConfiguration {
        &self.hard.configuration
    }

    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    pub(super) fn disk(&self) -> &Durability {
        &self.disk
    }

    pub(super) fn commit(&self) -> Index {
        self.commit
    }

    pub(super) fn applied(&self) -> Index {
        self.applied
    }

    /// Whether the in-sync set lists this replica with its current data id.
    pub(super) fn is_member(&self) -> bool {
        self.hard.configuration.has_member(self.me)
    }

    /// The in-sync set loses a member with intact data only if this many members remain (rule "minimum in sync").
    /// `async` has no such floor, because a former primary must leave the set before it can drop its lost entries.
    pub(super) fn in_sync_floor(&self) -> usize {
        if self.mode() == Mode::Sync { self.options.min_in_sync } else { 1 }
    }

    /// The other nodes of the group, including members that should no longer hold a replica.
    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        let GroupConfiguration { replicas, in_sync, .. } = self.configuration();
        let departing = in_sync.iter().map(|member| member.node).filter(|node| !replicas.contains(node));
        replicas.iter().copied().chain(departing).filter(|node| *node != self.me.node)
    }

    /// Returns the group's current replicated time, which the primary sends in heartbeats.
    pub(super) fn current_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.time.at(now).map(|time| time.max(self.log.last_time()))
    }

    // ---- read leases ----

    /// The end of the read leases that this replica may have granted in an earlier epoch or incarnation (rule
    /// "own grants"). A group leaves `sync` only after all of them have expired.
    pub(super) fn earlier_grants_end(&self) -> Mono {
        if self.mode() == Mode::Sync { self.granted_until } else { Mono::default() }
    }

    pub(super) fn remember_grants(&mut self, until: Mono) {
        self.granted_until = self.granted_until.max(until);
    }

    // ---- health ----

    /// Whether the disk has synced recently and the state machine makes progress. Otherwise the replica sends neither
    /// heartbeats nor acknowledgements. A damaged state need not make progress, because its repair needs a quorum.
    pub(super) fn is_healthy(&self, now: Mono) -> bool {
        let is_stuck = self.applied < self.commit && now.since(self.health.last_apply) >= self.options.silent_after;
        self.health.is_disk_healthy && (!is_stuck || self.health.is_state_damaged)
    }

    // ---- the log and its indexes ----

    /// Appends entries in memory and on disk.
    pub(super) fn append(&mut self, entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        for entry in &entries {
            self.append_in_memory(entry.clone());
        }
        self.write_appended(entries, effects);
    }

    /// Appends one entry of a batch. The caller must pass the batch to [`Self::write_appended`] in the same step.
    pub(super) fn append_in_memory(&mut self, entry: Entry) {
        self.log.append(entry);
    }

    /// Writes the last entries of the log in memory to the disk.
    pub(super) fn write_appended(&mut self, entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        debug_assert!(
            entries.last().is_some_and(|entry| entry.position == self.log.last()),
            "the batch must end the log"
        );
        let id = self.write(LogChange::Append(entries), effects);
        self.disk.note_append(id, self.log.last().index);
    }

    /// Removes the entries from `from` on.
    pub(super) fn truncate(&mut self, from: Index, effects: &mut Vec<Effect>) {
        debug_assert!(from > self.commit, "committed entries must not be truncated");
        debug_assert!(from <= self.log.last().index, "a truncation must remove an entry");
        self.write(LogChange::Truncate { from }, effects);
        self.log.truncate(from);
        self.disk.note_truncation(from);
        self.commit = self.commit.min(from.prev());
        self.applied = self.applied.min(self.commit);
    }

    pub(super) fn raise_commit(&mut self, now: Now, to: Index, effects: &mut Vec<Effect>) {
        assert!(to <= self.log.last().index, "the commit index must not exceed the last log index");
        if to <= self.commit {
            return;
        }

        // A state machine that had nothing to apply was not stuck.
        if self.applied >= self.commit {
            self.health.last_apply = now.mono;
        }
        debug_assert!(to <= self.disk.persisted(), "committed entries must be durable on this replica");
        self.commit = to;
        effects.push(Effect::Commit { through: to });
    }

    pub(super) fn raise_applied(&mut self, now: Mono, to: Index) {
        debug_assert!(self.applied < to && to <= self.commit, "the applied index must rise within the committed log");
        self.applied = to;
        self.health.last_apply = now;
    }

    /// Replaces the state machine by a staged snapshot. If the log holds the snapshot's last entry, it keeps the later
    /// ones, because this replica may have acknowledged them. Otherwise the log becomes empty.
    pub(super) fn install_snapshot(&mut self, transfer: TransferId, meta: SnapshotMeta, effects: &mut Vec<Effect>) {
        debug_assert!(meta.position.epoch <= self.hard.epoch, "a snapshot must not be from a later epoch");
        let mut kept = Vec::new();
        if self.log.holds(meta.position) {
            debug_assert!(meta.position.index >= self.applied, "a repair must not undo applied entries");
            kept.extend(self.log.entries_from(meta.position.index.next()).cloned());
        }

        self.reset_log(&meta, effects);
        for entry in &kept {
            self.log.append(entry.clone());
        }

        let hard_state = self.refresh_hard_state();
        let id = self.write(LogChange::InstallSnapshot { transfer, meta, hard_state, kept }, effects);
        self.disk.note_replacement(id, self.log.last().index);
    }

    /// Deletes the state machine and the log. The replica continues with a new data id.
    pub(super) fn delete_data(&mut self, effects: &mut Vec<Effect>) {
        self.take_new_data_id();
        self.hard.reverted_from = DataId::ZERO;
        self.reset_log(&SnapshotMeta::default(), effects);

        let hard_state = self.refresh_hard_state();
        let id = self.write(LogChange::DropState { hard_state }, effects);
        self.disk.note_replacement(id, Index::ZERO);
    }

    /// Replaces the log by an empty one that starts after a snapshot.
    fn reset_log(&mut self, start: &SnapshotMeta, effects: &mut Vec<Effect>) {
        // The new log proves nothing about the snapshots that this replica still sends.
        self.transfers.end_where(effects, |_| true);

        self.log = Log::new(start.position, start.time, &start.epoch_starts, Vec::new());
        self.commit = start.position.index;
        self.applied = start.position.index;
        self.health.is_state_damaged = false;
    }

    // ---- writes ----

    pub(super) fn persist_hard_state(&mut self, effects: &mut Vec<Effect>) {
        let change = LogChange::HardState(self.refresh_hard_state());
        let id = self.write(change, effects);
        self.disk.note_hard_state(id);
    }

    /// Writes the hard state if it lacks an epoch of the log. An append alone does not write it.
    pub(super) fn persist_new_epochs(&mut self, effects: &mut Vec<Effect>) {
        if self.hard.epoch_starts != self.log.starts() {
            self.persist_hard_state(effects);
        }
    }

    /// Copies the commit index and the epochs of the log into the hard state, and returns it for a write.
    fn refresh_hard_state(&mut self) -> HardState {
        self.hard.commit = self.commit;
        self.hard.epoch_starts.clear();
        self.hard.epoch_starts.extend_from_slice(self.log.starts());
        self.hard.clone()
    }

    /// Asks the runner for a write. The roles call this directly only for the records of loss certificates.
    pub(super) fn write(&mut self, change: LogChange, effects: &mut Vec<Effect>) -> WriteId {
        let id = self.disk.next_write();
        effects.push(Effect::Write { id, change });
        id
    }

    pub(super) fn complete_writes(&mut self, through: WriteId) {
        self.disk.complete(through);
    }

    // ---- messages ----

    /// Envelope for a message that depends on the current hard state. The message waits until that state is durable.
    pub(super) fn envelope(&self, now: Now) -> Envelope {
        self.envelope_after(now, self.disk.after_hard_state())
    }

    /// Envelope for an acknowledgement. The message also waits until all appended entries are durable.
    pub(super) fn envelope_after_appends(&self, now: Now) -> Envelope {
        self.envelope_after(now, self.disk.after_appends())
    }

    /// Envelope for a message that is sent only after the write `after` is durable. With `None`, the message is sent at
    /// once.
    fn envelope_after(&self, now: Now, after: Option<WriteId>) -> Envelope {
        let header = Header {
            epoch: self.hard.epoch,
            version: self.hard.configuration.version,
            mode_change: self.mode_change_number(),
            boot: self.boot,
            data: self.me.data,
            wall_ms: now.wall_ms,
        };
        Envelope { header, after }
    }

    pub(super) fn send_configuration(&self, now: Now, to: NodeId, effects: &mut Vec<Effect>) {
        let configuration = self.hard.configuration.clone();
        self.envelope(now).send(to, Body::Stale { configuration }, effects);
    }
}
