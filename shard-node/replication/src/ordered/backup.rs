//! Backups and learners. They append the primary's entries, acknowledge them and promise not to take over.

use super::body::{Body, HeartbeatClocks};
use super::campaign::Campaign;
use super::core::OrderedReplica;
use super::pace::Pace;
use super::snapshot::{Incoming, Outgoing};
use super::staleness::Staleness;
use crate::contract::{Effect, HardState, Header, LogChange, Options};
use fulcrum_types::{Entry, Epoch, Index, LogPosition, Member, Mono, NodeId, Now};
use std::time::Duration;

/// State as a backup or learner. Most of it is valid only in the current epoch.
#[derive(Clone, Debug)]
pub(super) struct Backup {
    /// The primary of `hard.epoch`, if known. Never this replica.
    pub(super) leader: Option<NodeId>,
    /// The current epoch, if this replica entered it since the process started. `None` if the epoch was restored from
    /// disk.
    pub(super) entered: Option<Epoch>,
    /// Highest index up to which the log is known to match the primary's log of this epoch.
    pub(super) matched: Index,
    /// Highest index that every member of the in-sync set has on disk, as last reported in this epoch.
    pub(super) held: Index,
    /// Learners and absent peers need the entries after this index, as last reported.
    pub(super) needed_after: Index,
    /// The primary's commit index, as last reported in this epoch.
    pub(super) leader_commit: Index,
    /// The newest unverified epoch that a heartbeat has named.
    pub(super) unverified: Epoch,
    /// `heartbeat_ack` is the newest reading of the primary's clock that this replica has received in this epoch.
    /// `round` is the number of the newest confirming round that it has received.
    pub(super) heartbeat_ack: Option<Mono>,
    pub(super) round: u64,
    /// End of the promise not to take over, on this node's clock.
    pub(super) promise_until: Mono,
    /// Length of the promise for `heartbeat_ack`.
    promised: Duration,
    /// See [`HeartbeatClocks::round_trip`].
    pub(super) round_trip: Duration,
    /// Until then, this replica does not suspect the primary, so it neither campaigns nor votes. This is one `grace`
    /// after the last heartbeat, unless the connection has closed. Safety depends only on `promise_until`.
    pub(super) trusts_until: Mono,
    /// When the connection to the primary closed, if no heartbeat has arrived since.
    pub(super) disconnected: Option<Mono>,
    /// How fast this replica's disk is.
    pub(super) pace: Pace,
    /// End of the startup grace period. This incarnation does not know the promises of earlier incarnations, so it
    /// waits for the longest possible one, `grace` (rule "lasting promises"). A hand-over does not shorten the wait.
    pub(super) start_grace_until: Mono,
    /// End of the election timeout. Until then, this replica waits for a heartbeat even if no promise prevents it from
    /// campaigning.
    pub(super) election_timeout_until: Mono,
    /// A reading of the primary's clock, taken when the primary had no lease. This replica's promise not to take over
    /// no longer applies to heartbeats that were sent up to that reading.
    pub(super) released: Option<Mono>,
    pub(super) staleness: Staleness,
    pub(super) incoming: Option<Incoming>,
    /// The snapshot that this voter sends to the winner of this epoch's election. `paxos` only.
    pub(super) supplied: Option<Outgoing>,
    pub(super) campaign: Campaign,
}

impl Backup {
    /// Creates the state at startup. The replica waits one `grace` before it campaigns, because it may have promised
    /// not to take over before the restart. The replica skips the wait if it was the primary of its newest stored
    /// epoch. In that case it has made no later promise, because a replica persists a new epoch before it promises
    /// anything in that epoch.
    pub(super) fn after_start(options: &Options, hard: &HardState, me: Member, now: Mono) -> Self {
        let c = &hard.configuration;
        let led_last =
            c.epoch == hard.epoch && c.primary == Some(me.node) && hard.led == hard.epoch && c.has_member(me);
        let promised_nothing = led_last || hard.epoch.0 == 0;
        let free = if promised_nothing { now } else { now + options.grace };
        Self {
            leader: c.primary.filter(|p| c.epoch == hard.epoch && *p != me.node),
            entered: None,
            matched: Index::ZERO,
            held: Index::ZERO,
            needed_after: Index::ZERO,
            leader_commit: Index::ZERO,
            unverified: Epoch::ZERO,
            heartbeat_ack: None,
            round: 0,
            promise_until: now,
            promised: Duration::ZERO,
            round_trip: Duration::ZERO,
            trusts_until: now,
            disconnected: None,
            pace: Pace::default(),
            start_grace_until: free,
            election_timeout_until: free,
            released: None,
            staleness: Staleness::default(),
            incoming: None,
            supplied: None,
            campaign: Campaign::default(),
        }
    }

    /// Resets all per-epoch state. Promises not to take over stay in force.
    pub(super) fn enter_epoch(&mut self, epoch: Epoch, election_timeout_until: Mono) {
        self.leader = None;
        self.entered = Some(epoch);
        self.matched = Index::ZERO;
        self.held = Index::ZERO;
        self.leader_commit = Index::ZERO;
        self.heartbeat_ack = None;
        self.round = 0;
        self.released = None;
        self.disconnected = None;
        self.pace.interrupt();
        self.election_timeout_until = election_timeout_until;
        self.staleness = Staleness::default();
        self.incoming = self.incoming.take().and_then(Incoming::into_next_epoch);
        self.campaign.reset();
    }

    /// Processes the heartbeat data of a message. Promises not to take over for `length`, or ends the promise if the
    /// primary releases it.
    fn take_heartbeat(&mut self, now: Mono, options: &Options, heartbeat: HeartbeatClocks, length: Duration) {
        let clock = Some(heartbeat.primary_clock);
        if clock <= self.released || (heartbeat.unleased && clock <= self.heartbeat_ack) {
            return;
        }
        self.round = self.round.max(heartbeat.round);
        if heartbeat.unleased {
            self.heartbeat_ack = clock;
            self.release_promises(now, heartbeat.primary_clock);
            return;
        }
        if clock >= self.heartbeat_ack {
            self.round_trip = heartbeat.round_trip;
        }
        self.promise(now, options, heartbeat.primary_clock, length);
    }

    /// Promises not to take over for `length` after a heartbeat was `received`. `sent` is on the primary's clock. An
    /// earlier promise that ends later stays in force.
    pub(super) fn promise(&mut self, received: Mono, options: &Options, sent: Mono, length: Duration) {
        self.promise_until = self.promise_until.max(received + length);
        self.trusts_until = self.trusts_until.max(received + options.grace);
        self.election_timeout_until = self.election_timeout_until.max(self.trusts_until);
        self.disconnected = None;
        if Some(sent) >= self.heartbeat_ack {
            (self.heartbeat_ack, self.promised) = (Some(sent), length);
        }
        self.campaign.reset();
    }

    /// Ends the promise not to take over, because the primary had no lease at time `at` on its own clock. The primary
    /// no longer counts acknowledgements of heartbeats sent up to `at`.
    ///
    /// This also ends promises to primaries of earlier epochs, whose leases have already ended. The current primary was
    /// in the in-sync sets of those epochs. It took over only after its own promises to those primaries had expired or
    /// been released.
    pub(super) fn release_promises(&mut self, now: Mono, at: Mono) {
        self.released = Some(at);
        self.promise_until = self.promise_until.min(now);
        if self.trusts_until > now {
            self.trusts_until = now;
            self.election_timeout_until = now;
        }
    }
}

/// Checks that the entries follow `previous` without a gap, and that their epochs neither decrease nor exceed the
/// sender's.
pub(super) fn is_well_formed(header: Header, previous: LogPosition, entries: &[Entry]) -> bool {
    let mut last = previous;
    let in_order = entries.iter().all(|entry| {
        let follows = last.index.0.checked_add(1) == Some(entry.position.index.0) && entry.position.epoch >= last.epoch;
        last = entry.position;
        follows
    });
    in_order && last.epoch <= header.epoch && (previous.index > Index::ZERO || previous == LogPosition::default())
}

impl OrderedReplica {
    /// Whether `from` is the primary of this epoch. If no primary is known yet, this replica follows `from` from now
    /// on.
    pub(super) fn follows(&mut self, from: NodeId) -> bool {
        if self.primary.is_some() {
            return false;
        }
        let configuration = &self.hard.configuration;
        if configuration.epoch == self.hard.epoch && configuration.primary != Some(from) {
            return false;
        }
        *self.backup.leader.get_or_insert(from) == from
    }

    /// Appends the primary's entries and processes its heartbeat data. Returns whether the entries were accepted. If
    /// so, this log matches the primary's log up to the last of these entries.
    pub(super) fn on_append(
        &mut self,
        now: Now,
        from: NodeId,
        header: Header,
        (previous, entries, commit, heartbeat): (LogPosition, Vec<Entry>, Index, HeartbeatClocks),
        effects: &mut Vec<Effect>,
    ) -> bool {
        if !is_well_formed(header, previous, &entries) || !self.follows(from) {
            return false;
        }
        self.note_time(now.mono, heartbeat);
        let length = self.promise_length(heartbeat.round_trip);
        self.backup.take_heartbeat(now.mono, &self.options, heartbeat, length);
        self.backup.unverified = self.backup.unverified.max(heartbeat.unverified);
        if heartbeat.forced > self.hard.forced {
            self.hard.forced = heartbeat.forced;
            self.persist_hard_state(effects);
        }
        // Record the primary's commit index even if the entries are rejected. If this replica becomes primary later,
        // that index tells it how many committed entries it lacks.
        self.backup.leader_commit = self.backup.leader_commit.max(commit);
        if self.lacks_acknowledged(header, previous, commit, heartbeat) {
            self.give_up_data_id(effects);
        }
        if !self.log.holds(previous) {
            self.refuse(now, from, previous, effects);
            return false;
        }
        let through = Index(previous.index.0 + entries.len() as u64);
        let known = entries.iter().take_while(|e| self.log.holds(e.position)).count();
        let fresh = &entries[known..];
        if let Some(first) = fresh.first().map(|e| e.position) {
            let conflict = first.index <= self.log.last().index;
            if conflict && self.must_keep(first.index) {
                // Only a member of the in-sync set must keep the conflicting entries. Reread the configuration, because
                // this replica may have been removed from the set without knowing it.
                self.read_configuration(now, effects);
                return false;
            }
            if conflict && !self.yield_to(first, effects) {
                self.refuse(now, from, previous, effects);
                return false;
            }
            self.append(fresh.to_vec(), effects);
            self.backup.pace.sent(through, now.mono);
        }
        self.backup.matched = self.backup.matched.max(through);
        // Set `confirmed` if this message proves that the log holds every entry that this replica ever acknowledged.
        // The log must reach the commit index and contain an entry of this epoch. Without such an entry, the commit
        // index can be lower than what the previous primary acknowledged. The message must also be addressed to this
        // incarnation, because an earlier incarnation may have acknowledged more entries after the message was sent.
        let of_this_epoch = self.log.epoch_at(through) == Some(self.hard.epoch);
        let is_current = heartbeat.returned_boot == self.boot && through >= heartbeat.acknowledged;
        if of_this_epoch && is_current && through >= commit {
            self.confirm_log(effects);
        }
        self.close_certificate(effects);
        self.advance_as_backup(now, effects);
        self.note_proof(now.mono, commit, heartbeat);
        self.acknowledge(now, effects);
        true
    }

    /// The length of a promise in a group with this round-trip time. An `async` primary acknowledges no write without a
    /// lease, so its backups make the longest promise. A short stall of one backup would otherwise stop all writes.
    pub(super) fn promise_length(&self, round_trip: Duration) -> Duration {
        if self.is_async() { self.options.grace } else { self.options.promise(round_trip) }
    }

    /// Sets the group's replicated time. A delayed heartbeat would move the time backwards, so only the newest
    /// heartbeat counts.
    fn note_time(&mut self, now: Mono, heartbeat: HeartbeatClocks) {
        if let Some(time) = heartbeat.time.filter(|_| self.backup.heartbeat_ack <= Some(heartbeat.primary_clock)) {
            self.time.set(time, now);
        }
    }

    /// Tells the primary that this log does not contain the position `refused`. The reply suggests the next position to
    /// try in the search for the last common entry.
    fn refuse(&mut self, now: Now, from: NodeId, refused: LogPosition, effects: &mut Vec<Effect>) {
        let below = if refused.index <= self.log.last().index { refused.index.prev() } else { refused.index };
        let try_next = self.log.last_within(below, refused.epoch);
        let heartbeat_ack = self.backup.heartbeat_ack.unwrap_or_default();
        let awaited_snapshot = self.awaited_snapshot(now.mono);
        let body = Body::Mismatch { refused, try_next, heartbeat_ack, awaited_snapshot };
        self.envelope(now).send(from, body, effects);
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        for entry in &entries {
            self.log.append(entry.clone());
        }
        let id = self.write(LogChange::Append(entries), effects);
        self.disk.appended(id, self.log.last().index);
    }

    /// Raises the commit index to that of the primary, but not beyond the entries that are durable here and match the
    /// primary's log.
    pub(super) fn advance_as_backup(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let limit = self.backup.matched.min(self.disk.persisted());
        self.raise_commit(now, self.backup.leader_commit.min(limit), effects);
    }

    /// Acknowledges the matched entries and the newest heartbeat. The acknowledgement carries the promise not to take
    /// over. Sends nothing while the disk or the state machine is stuck.
    pub(super) fn acknowledge(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let (Some(leader), Some(heartbeat_ack)) = (self.backup.leader, self.backup.heartbeat_ack) else {
            return;
        };
        if self.primary.is_some() || !self.is_healthy(now.mono) {
            return;
        }
        let matched = self.backup.matched;
        let is_released = self.backup.heartbeat_ack <= self.backup.released;
        let body = Body::Acknowledge {
            persisted: matched,
            matched,
            applied: self.applied,
            heartbeat_ack,
            promise: if is_released { Duration::ZERO } else { self.backup.promised },
            disk_time: self.backup.pace.last_average(),
            round: self.backup.round,
            own_clock: now.mono,
            leaving: self.leaving,
            awaited_snapshot: self.awaited_snapshot(now.mono),
        };
        self.envelope_after_appends(now).send(leader, body, effects);
    }
}
