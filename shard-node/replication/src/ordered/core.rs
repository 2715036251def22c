//! The replica: its state, the dispatch of inputs, and functions that all roles use.

use super::backup::Backup;
use super::body::Body;
use super::campaign::Reply;
use super::durability::Durability;
use super::in_sync::changes::Changes;
use super::in_sync::failover_backoff::FailoverBackoff;
use super::log::Log;
use super::primary::Primary;
use super::replicated_time::GroupTime;
use super::restart::Restart;
use super::snapshot::Outgoing;
use crate::contract::{
    CasOutcome, Effect, HardState, Header, Idle, Input, LogChange, Message, Options, Replica, Restored, Status,
    TransferId,
};
use fulcrum_types::{
    BootId, Epoch, GroupConfiguration, Index, Member, Mode, Mono, NodeId, Now, ReplicatedTime, Role, WriteId,
};
use std::collections::BTreeMap;

/// One replica of one group in the modes `sync`, `async`, `raft` and `paxos`.
#[derive(Clone, Debug)]
pub struct OrderedReplica {
    pub(super) options: Options,
    /// This replica's node id and data id. The replica can campaign only if `in_sync` lists both (rule "data id").
    pub(super) me: Member,
    pub(super) boot: BootId,
    /// The newest hard state. It is durable, or a write of it is in flight.
    pub(super) hard: HardState,
    pub(super) log: Log,
    pub(super) disk: Durability,
    pub(super) commit: Index,
    pub(super) applied: Index,
    pub(super) health: Health,
    pub(super) changes: Changes,
    /// State of the primary role. Set while this replica orders entries in `hard.epoch`.
    pub(super) primary: Option<Primary>,
    /// State as a backup, including its promises. The promises stay valid when the role changes.
    pub(super) backup: Backup,
    /// The last snapshot transfer that this incarnation has begun as primary.
    pub(super) last_transfer: TransferId,
    /// The unfinished transfers that it has begun in earlier epochs.
    pub(super) former_transfers: Vec<Outgoing>,
    /// The epoch that this incarnation has written to the hard state as `led`. The write may still be in flight. An
    /// incarnation cannot lead an epoch that an earlier incarnation led (rule "new epoch").
    pub(super) claimed_epoch: Epoch,
    /// The highest epoch that a compare-and-swap of this incarnation has won.
    pub(super) won_epoch: Epoch,
    /// Whether the log is known to hold every entry that this replica has acknowledged. After a restart, the disk may
    /// be an older copy, so this is false until a primary or an election confirms the log.
    pub(super) confirmed: bool,
    pub(super) restart: Restart,
    /// Wall clock of each peer in milliseconds, and when it was received on this node's monotonic clock (rule
    /// "replicated time").
    pub(super) wall_clocks: BTreeMap<NodeId, (u64, Mono)>,
    /// Readings of this node's clocks when this incarnation started.
    pub(super) started: Now,
    pub(super) time: GroupTime,
    pub(super) failover_backoff: FailoverBackoff,
    pub(super) next_read_of_configuration: Mono,
    /// The newest record of the group in the metadata store that this replica has seen. `raft` and `paxos` only.
    pub(super) record: Option<GroupConfiguration>,
    /// Whether this node is about to stop.
    pub(super) leaving: bool,
    /// Whether `step` has been called since this process started.
    begun: bool,
    /// Whether the hard state on disk contains the current data id.
    recorded: bool,
}

/// Health of this replica. An unhealthy replica sends neither heartbeats nor acknowledgements, so that another replica
/// can take over.
#[derive(Clone, Debug)]
pub(super) struct Health {
    disk: bool,
    /// Last time that the applied index advanced, or that there was nothing to apply.
    apply_moved: Mono,
}

/// Header of a message, and the write that must be durable before the message leaves.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope {
    header: Header,
    after: Option<WriteId>,
}

impl Envelope {
    pub(super) fn send(self, to: NodeId, body: Body, effects: &mut Vec<Effect>) {
        effects.push(Effect::Send { to, message: Message { header: self.header, body }, after: self.after });
    }
}

impl OrderedReplica {
    /// Creates a replica from what is on disk. It does not know the promises of earlier incarnations, so it may have to
    /// wait before it campaigns (rule "lasting promises").
    #[must_use]
    pub fn new(options: Options, restored: Restored, now: Now) -> Self {
        let known = restored.hard_state.is_some();
        let mut hard = restored.hard_state.unwrap_or_default();
        let found = hard.data;
        let recorded = known && found == restored.data;
        hard.data = restored.data;
        if !known {
            hard.checked_tail = restored.dropped_tail;
        }
        let is_async = hard.configuration.mode(options.mode) == Mode::Async;
        if !recorded || (is_async && hard.checked_tail != restored.dropped_tail) {
            // The last entries that this replica appended as primary may be missing. The replica must therefore not
            // report that nothing was lost.
            hard.led = Epoch::ZERO;
        }
        let given_up = Member { node: options.node, data: hard.reverted_from };
        // Store the old data id in `reverted_from` even if the restored configuration does not list it. This replica
        // may have joined the in-sync set after the disk was copied. Exception: if the configuration still lists the id
        // in `reverted_from`, keep that id.
        if restored.reverted && !hard.configuration.has_member(given_up) {
            hard.reverted_from = found;
        }
        let mut log = Log::new(restored.compacted, restored.compacted_time, &hard.epoch_starts, restored.log);
        restored.evicted.into_iter().for_each(|(after, bytes)| log.add_evicted(after, bytes));
        let applied = restored.applied.max(log.compacted().index).min(log.last().index);
        let commit = hard.commit.min(log.last().index).max(applied);
        let me = Member { node: options.node, data: restored.data };
        let backup = Backup::after_start(&options, &hard, me, now.mono);
        Self {
            me,
            boot: restored.boot,
            disk: Durability::new(log.last().index),
            commit,
            applied,
            health: Health { disk: true, apply_moved: now.mono },
            changes: Changes::default(),
            primary: None,
            backup,
            last_transfer: TransferId::default(),
            former_transfers: Vec::new(),
            claimed_epoch: Epoch::ZERO,
            won_epoch: Epoch::ZERO,
            // Only an empty disk proves that this replica acknowledged nothing. A stored hard state with epoch 0 is no
            // proof, because the disk may have reverted to an older copy.
            confirmed: !known,
            restart: Restart::new(restored.dropped_tail, known && restored.unchecked),
            wall_clocks: BTreeMap::new(),
            started: now,
            time: GroupTime::default(),
            failover_backoff: FailoverBackoff::default(),
            next_read_of_configuration: now.mono,
            record: None,
            leaving: false,
            begun: false,
            recorded,
            hard,
            log,
            options,
        }
    }

    /// Runs once, in the first step after a start. Persists a new data id before any message is sent, and applies the
    /// entries that are known to be committed.
    fn begin(&mut self, effects: &mut Vec<Effect>) {
        self.begun = true;
        if !self.recorded {
            self.persist_hard_state(effects);
            self.recorded = true;
        }
        if let after @ Some(_) = self.log.evicted_after() {
            effects.push(Effect::KeepEntries { after });
        }
        if self.commit > self.applied {
            effects.push(Effect::Commit { through: self.commit });
        }
    }

    fn receive(&mut self, now: Now, from: NodeId, message: Message, effects: &mut Vec<Effect>) {
        let header = message.header;
        if from == self.me.node {
            return;
        }
        self.note_wall(now, from, header.wall_ms);
        if !self.agree_on_mode(now, from, &message, effects) {
            return;
        }
        if self.is_voting() && self.receive_election(now, from, &message, effects) {
            return;
        }
        if header.epoch < self.hard.epoch {
            if !matches!(message.body, Body::Stale { .. }) {
                self.send_configuration(now, from, effects);
            }
            return;
        }
        self.observe_epoch(now, header.epoch, effects);
        match message.body {
            Body::Append { previous, entries, commit, held, needed_after, heartbeat } => {
                if self.on_append(now, from, header, (previous, entries, commit, heartbeat), effects) {
                    self.backup.held = self.backup.held.max(held);
                    self.backup.needed_after = needed_after;
                }
            }
            Body::Acknowledge { .. } => self.on_acknowledge(now, from, header, &message.body, effects),
            Body::Mismatch { refused, try_next, heartbeat_ack, awaited_snapshot } => {
                self.on_mismatch(now, from, header, (refused, try_next, heartbeat_ack, awaited_snapshot), effects);
            }
            Body::Stale { configuration } => self.adopt(now, configuration, effects),
            Body::Snapshot { transfer, chunk, covers } => {
                self.on_snapshot(now, from, header, (transfer, chunk, covers), effects)
            }
            Body::SnapshotProgress { transfer, next, has_gap } => {
                self.on_snapshot_progress(now, from, header, (transfer, next, has_gap), effects)
            }
            Body::Probe { extent } => self.on_probe(now, from, header, extent, effects),
            Body::ProbeReply { extent, eligible, healthy } => {
                let reply = Reply { extent, eligible, healthy };
                self.on_probe_reply(now, from, header, reply, effects);
            }
            Body::History { committed, epoch_starts } => self.on_history(from, committed, &epoch_starts, effects),
            Body::TakeOver { last, given_up_at } => self.on_take_over(now, from, last, given_up_at, effects),
            // `receive_election` has already processed the request if this is a voting group.
            Body::RequestVote { .. } => {}
            Body::Vote { last } => self.on_vote(now, from, header, last, effects),
            Body::Fetch { last, epoch_starts } => self.on_fetch(now, from, last, &epoch_starts, effects),
            Body::Fetched { previous, entries } => self.on_fetched(now, from, header, previous, &entries, effects),
            Body::NodeHeartbeat(_)
            | Body::Leaderless(_)
            | Body::MoveProbe(_)
            | Body::DiskFull
            | Body::Damaged
            | Body::Intact => {}
        }
    }

    fn on_persisted(&mut self, now: Now, through: WriteId, effects: &mut Vec<Effect>) {
        self.disk.completed(through);
        if let Some(primary) = &mut self.primary {
            primary.pace.persisted(self.disk.persisted(), now.mono, None);
            self.advance(now, effects);
        } else {
            self.backup.pace.persisted(self.disk.persisted(), now.mono, None);
            self.advance_as_backup(now, effects);
            self.count_votes(now, effects);
            self.try_to_lead(now, effects);
        }
    }

    fn on_applied(&mut self, now: Now, through: Index, effects: &mut Vec<Effect>) {
        if through > self.commit || through <= self.applied {
            return;
        }
        self.applied = through;
        self.health.apply_moved = now.mono;
        self.backup.staleness.applied(through);
        self.compact(now.mono, effects);
    }

    fn on_tick(&mut self, now: Now, disk_healthy: bool, effects: &mut Vec<Effect>) {
        self.health.disk = disk_healthy;
        if self.changes.expire(now.mono, self.options.retry_after * 10) {
            if self.is_voting() {
                // In a voting group, a compare-and-swap that succeeds late is harmless, so forget the attempt (see
                // `voting::record`).
                self.changes.moved();
            }
            self.read_configuration(now, effects);
        }
        let missed_change = !self.is_voting() && self.hard.epoch > self.hard.configuration.epoch;
        if self.changes.has_unsettled() || missed_change {
            self.read_configuration(now, effects);
        }
        self.tend_former_transfers(now, effects);
        self.end_abandoned_incoming(now.mono);
        if self.primary.is_some() {
            self.tick_primary(now, effects);
        } else {
            self.tick_backup(now, effects);
        }
    }

    fn on_cas_outcome(
        &mut self,
        now: Now,
        attempt: crate::contract::CasId,
        outcome: CasOutcome,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_voting() {
            return self.on_record_outcome(now, attempt, outcome, effects);
        }
        match outcome {
            CasOutcome::Won(configuration) => {
                self.won_epoch = self.won_epoch.max(configuration.epoch);
                self.adopt(now, configuration, effects);
            }
            CasOutcome::Lost(configuration) => {
                self.changes.lost(attempt);
                self.adopt(now, configuration, effects);
            }
            CasOutcome::Unknown => {
                if self.changes.unknown(attempt) {
                    self.next_read_of_configuration = now.mono;
                    self.read_configuration(now, effects);
                }
            }
        }
    }

    // ---- shared by all roles ----

    /// Accepts a newer epoch that a peer has reported. A primary of an older epoch steps down.
    pub(super) fn observe_epoch(&mut self, now: Now, epoch: Epoch, effects: &mut Vec<Effect>) {
        if epoch <= self.hard.epoch {
            return;
        }
        self.step_down("a newer epoch began", effects);
        self.note_never_led(effects);
        self.stop_supplying(effects);
        self.hard.epoch = epoch;
        self.backup.enter_epoch(epoch, now.mono + self.options.grace);
        self.persist_hard_state(effects);
        self.next_read_of_configuration = now.mono;
    }

    /// Accepts a newer configuration from the metadata store, from a peer or from this replica's own compare-and-swap.
    /// Ignores older ones.
    pub(super) fn adopt(&mut self, now: Now, configuration: GroupConfiguration, effects: &mut Vec<Effect>) {
        // In `raft` and `paxos`, voting raises a replica's epoch without a new configuration. A configuration with a
        // lower epoch is therefore not rejected there.
        let is_voting = self.mode_of(&configuration).is_voting();
        if configuration.version <= self.hard.configuration.version {
            return;
        }
        self.forget_failed_elections(now, &configuration);
        if configuration.epoch < self.hard.epoch && !is_voting {
            return;
        }
        self.review_forced_start(&configuration);
        self.open_certificate(&configuration, effects);
        self.note_leaseless(&configuration, effects);
        self.note_missed(&configuration, effects);
        self.note_failover(now, &configuration);
        self.changes.moved();
        if configuration.epoch > self.hard.epoch {
            self.step_down("a newer epoch began", effects);
            self.note_never_led(effects);
            self.hard.epoch = configuration.epoch;
            self.backup.enter_epoch(configuration.epoch, now.mono + self.options.grace);
        }
        if configuration.epoch == Epoch::ZERO {
            self.backup.election_timeout_until = now.mono;
        } else {
            // A primary that has just changed its in-sync set can regain its lease. Extend the election timeout so that
            // its next heartbeat can arrive.
            let renewal = now.mono + self.options.heartbeat * 2;
            self.backup.election_timeout_until = self.backup.election_timeout_until.max(renewal);
        }
        if configuration.epoch == self.hard.epoch {
            self.backup.leader = configuration.primary.filter(|p| *p != self.me.node);
        }
        // Abandon any election in progress, because its votes were cast under the older configuration.
        self.backup.campaign.election = None;
        if configuration.epoch == self.hard.epoch {
            self.stop_supplying(effects);
        }
        self.protect_entries_of_old_mode(&configuration);
        self.hard.configuration = configuration;
        self.persist_hard_state(effects);
        if self.primary.is_some() {
            self.configuration_changed(now, effects);
        } else {
            self.try_to_lead(now, effects);
            self.acknowledge(now, effects);
        }
    }

    pub(super) fn persist_hard_state(&mut self, effects: &mut Vec<Effect>) {
        let change = LogChange::HardState(self.updated_hard_state());
        let id = self.write(change, effects);
        self.disk.wrote_hard_state(id);
    }

    /// The hard state with the current commit index and the epochs of the current log.
    pub(super) fn updated_hard_state(&mut self) -> HardState {
        self.hard.commit = self.commit;
        self.hard.epoch_starts.clear();
        self.hard.epoch_starts.extend_from_slice(self.log.starts());
        self.hard.clone()
    }

    pub(super) fn write(&mut self, change: LogChange, effects: &mut Vec<Effect>) -> WriteId {
        let id = self.disk.next();
        effects.push(Effect::Write { id, change });
        id
    }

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
    pub(super) fn envelope_after(&self, now: Now, after: Option<WriteId>) -> Envelope {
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

    pub(super) fn read_configuration(&mut self, now: Now, effects: &mut Vec<Effect>) {
        if now.mono >= self.next_read_of_configuration {
            self.next_read_of_configuration = now.mono + self.options.retry_after;
            effects.push(Effect::ReadConfiguration);
        }
    }

    pub(super) fn raise_commit(&mut self, now: Now, to: Index, effects: &mut Vec<Effect>) {
        assert!(to <= self.log.last().index, "the commit index must not exceed the last log index");
        if to <= self.commit {
            return;
        }
        if self.applied >= self.commit {
            self.health.apply_moved = now.mono;
        }
        self.commit = to;
        effects.push(Effect::Commit { through: to });
    }

    /// Whether the disk has synced recently and the state machine makes progress. Otherwise the replica sends neither
    /// heartbeats nor acknowledgements.
    pub(super) fn is_healthy(&self, now: Mono) -> bool {
        self.health.disk
            && (self.applied >= self.commit || now.since(self.health.apply_moved) < self.options.silent_after)
    }

    pub(super) fn is_member(&self) -> bool {
        self.hard.configuration.has_member(self.me)
    }

    /// Whether the group elects its primary and changes its members by votes.
    pub(super) fn is_voting(&self) -> bool {
        self.mode().is_voting()
    }

    pub(super) fn is_async(&self) -> bool {
        self.mode() == Mode::Async
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        let configuration = &self.hard.configuration;
        let others = configuration.in_sync.iter().map(|m| m.node);
        let others = others.filter(|n| !configuration.replicas.contains(n));
        configuration.replicas.iter().copied().chain(others).filter(|n| *n != self.me.node)
    }

    fn role(&self) -> Role {
        if self.primary.is_some() {
            Role::Primary
        } else if self.is_member() {
            Role::Backup
        } else {
            Role::Learner
        }
    }
}

impl Replica for OrderedReplica {
    fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        if !self.begun {
            self.begin(effects);
        }
        match input {
            Input::Tick { disk_healthy } => self.on_tick(now, disk_healthy, effects),
            Input::Receive { from, message } => self.receive(now, from, message, effects),
            Input::Resume { contacts } => self.on_resume(now, contacts),
            Input::Propose { commands } => self.on_propose(now, commands, effects),
            Input::ExpiryTick { due } => self.on_expiry_tick(now, due, effects),
            Input::Retain { bytes, catch_up_bytes } => {
                (self.options.retain_bytes, self.options.catch_up_bytes) = (bytes, catch_up_bytes);
                self.compact(now.mono, effects);
            }
            Input::Evict => self.on_evict(now.mono, effects),
            Input::Entries { to, entries } => self.on_entries(now, to, entries, effects),
            Input::Read { id, wanted } => self.on_read(now, id, wanted, effects),
            Input::Persisted { through } => self.on_persisted(now, through, effects),
            Input::Applied { through } => self.on_applied(now, through, effects),
            Input::Configuration { configuration } if self.is_voting() || self.mode_of(&configuration).is_voting() => {
                self.on_record(now, configuration, effects);
            }
            Input::Configuration { configuration } => self.adopt(now, configuration, effects),
            Input::CasOutcome { attempt, outcome } => self.on_cas_outcome(now, attempt, outcome, effects),
            Input::SnapshotPart { to, transfer, chunk } => self.on_snapshot_part(now, to, transfer, chunk, effects),
            Input::Alter { min_in_sync, mode_change, wait_after_restart } => {
                self.options.wait_after_restart = wait_after_restart;
                self.options.min_in_sync = min_in_sync;
                self.options.mode_change = mode_change;
            }
            Input::DiskChecked { reverted } => self.on_disk_checked(reverted, effects),
            Input::Leave => self.on_leave(now, effects),
            Input::HandOver { to } => self.on_hand_over(now, to, effects),
            Input::LeaseGone { node } => self.on_lease_gone(node),
            Input::Disconnected { node } => self.on_disconnected(now, node, effects),
            Input::ForcePromotion { checked } if checked == self.hard.configuration.version => {
                self.on_force(now, effects)
            }
            Input::ForcePromotion { .. } => {}
        }
    }

    fn status(&self, now: Now) -> Status {
        let known = self.hard.configuration.epoch == self.hard.epoch;
        let gave_up = self.is_voting() && self.primary.is_none();
        let primary = if known {
            let primary = self.hard.configuration.primary;
            primary.filter(|p| *p != self.me.node || !gave_up)
        } else {
            self.backup.leader
        };
        Status {
            role: self.role(),
            epoch: self.hard.epoch,
            version: self.hard.configuration.version,
            configuration: self.hard.configuration.clone(),
            primary,
            ready: self.primary.as_ref().is_some_and(|p| p.ready),
            lease_left: self.lease_until(now.mono).map(|until| until.since(now.mono)),
            last: self.log.last(),
            persisted: self.disk.persisted(),
            commit: self.commit,
            applied: self.applied,
            compacted: self.log.compacted(),
            staleness: self.provable_staleness(now.mono),
            needs_forced_start: self.needs_forced_start(now.mono),
            waits_for: self.waits_for(now.mono),
            peers: self.peer_status(now.mono),
            probed: self.probed(now.mono),
        }
    }

    fn replicated_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.current_time(now)
    }

    fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    fn unconfirmed_bytes(&self, peer: NodeId) -> usize {
        self.bytes_in_transfer(peer)
    }

    fn is_receiving_snapshot(&self) -> bool {
        self.unfinished_incoming().is_some()
    }

    fn idle(&self, now: Now) -> Option<Idle> {
        self.as_idle(now)
    }

    fn check_invariants(&self) -> Result<(), String> {
        super::invariants::check(self)
    }
}
