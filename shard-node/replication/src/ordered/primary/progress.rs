//! The primary's view of one peer in the current epoch: what the peer holds, whether it answers, and how far it lags.
//!
//! A peer starts in [`Flow::Probe`], and changes to [`Flow::Stream`] once the last common entry is found. A mismatch or
//! a restart of the peer leads back to the probe. If the log no longer has the next entry, [`Flow::Snapshot`] comes
//! between.
//!
//! Decisions need different evidence that a peer is alive:
//!
//! | the peer is | evidence |
//! | --- | --- |
//! | responsive | a new acknowledgement *arrived* within `silent_after`, however long it took |
//! | reachable | it has acknowledged a heartbeat that was *sent* within `silent_after` |
//! | prompt | it has acknowledged one of the last few heartbeats |

use super::in_flight::InFlight;
use super::round_trip::RoundTrip;
use crate::contract::{Contact, Effect, Header, Options, PeerStatus, Probation, ProbationCause};
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::pace::Pace;
use crate::ordered::snapshot::Outgoing;
use fulcrum_types::{BootId, ConfigVersion, DataId, Index, Member, Mode, Mono, NodeId, Now};
use std::ops::Range;
use std::time::Duration;

/// How the primary sends entries to a peer.
#[derive(Clone, Debug)]
pub(super) enum Flow {
    /// The primary looks for the last common entry. It sends one message at a time.
    Probe {
        /// When the last message was sent, if it has not been answered.
        sent_at: Option<Mono>,
    },
    /// The primary sends entries without waiting for acknowledgements, up to `in_flight_bytes`.
    Stream,
    /// The log no longer contains the entries that the peer needs, so the primary sends a snapshot.
    Snapshot(Box<Outgoing>),
}

/// What the primary knows about one peer.
#[derive(Clone, Debug)]
pub(super) struct PeerProgress {
    pub(super) node: NodeId,
    /// The boot id in the peer's acknowledgements (rule "stale acknowledgements"). `None` until the first
    /// acknowledgement arrives.
    pub(super) boot: Option<BootId>,
    /// The data id in the peer's acknowledgements.
    pub(super) data: Option<DataId>,

    /// Newest configuration that the peer has accepted.
    pub(super) version: ConfigVersion,
    /// Highest index that is durable on the peer and matches the primary's log of this epoch.
    pub(super) persisted: Index,
    pub(super) applied: Index,
    /// Newest confirming round that the peer has answered.
    pub(super) round: u64,
    /// Newest reading of the peer's clock.
    pub(super) own_clock: Option<Mono>,
    /// When the last acknowledgement arrived, if it requested a read lease. The peer took `own_clock` before that time.
    pub(super) read_lease_requested_at: Option<Mono>,
    /// The index that the snapshot covers which the peer still receives from a former primary.
    pub(super) awaited_snapshot: Option<Index>,
    /// Whether the peer's node is about to stop.
    pub(super) is_leaving: bool,
    /// Whether the peer's incarnation has confirmed its log, so that it could take over without another member.
    pub(super) is_log_confirmed: bool,
    /// Whether the peer has been a member that follows the log, at any time since its last lapse.
    pub(super) was_member: bool,
    /// How fast the peer's disk is.
    pub(super) pace: Pace,

    /// Next entry to send.
    pub(super) next: Index,
    pub(super) flow: Flow,
    pub(super) in_flight: InFlight,
    /// The commit index in the last append or commit notice.
    pub(super) announced_commit: Index,
    /// When the primary last sent the configuration to the peer.
    configuration_sent: Option<Mono>,

    liveness: Liveness,
    lag: Lag,
}

/// Whether a peer answers, and what it has promised. All times are on this node's clock.
#[derive(Clone, Debug, Default)]
struct Liveness {
    /// Last time that the peer acknowledged a new heartbeat or a snapshot chunk.
    last_heard: Mono,
    /// The newest heartbeat that the peer acknowledged, with or without a promise. Only a recent one proves that the
    /// link works in both directions.
    newest_heartbeat: Mono,
    /// Send time of the newest heartbeat that the peer acknowledged with a promise not to take over.
    promised_heartbeat: Option<Mono>,
    /// End of the lease that the peer's promises give.
    lease_end: Option<Mono>,
    round_trip: RoundTrip,
    /// When the peer last answered after a silence of several heartbeats.
    returned_at: Mono,
    /// The last [gap](PeerProgress::last_gap) that has ended.
    gap: Range<Mono>,
    /// When the runner last reported that the connection to the peer cannot be opened.
    disconnected_at: Option<Mono>,
    /// When the peer first answered in this epoch.
    first_heard: Option<Mono>,
    /// When the primary noticed the last restart of the peer.
    restarted_at: Option<Mono>,
}

/// For how long a peer has been behind, and what it has needed to catch up.
#[derive(Clone, Debug, Default)]
struct Lag {
    /// Last time that `persisted` advanced, or that the peer was fully caught up.
    last_progress: Mono,
    /// Since when the peer has lagged by more than `lag_entries`.
    lagging_since: Option<Mono>,
    /// Since when the peer has been behind the commit index.
    behind_since: Option<Mono>,
    /// When the primary last began to delay commits so that this learner can catch up.
    awaited_since: Option<Mono>,
    /// Number of snapshots sent to the peer since it was last in the in-sync set. In `raft` and `paxos`: since it last
    /// held all committed entries.
    snapshots: u32,
    /// Whether the peer has needed evicted entries since then.
    reads_evicted: bool,
    /// Since when the group should go on without the peer, because its disk is full.
    left_behind_since: Option<Mono>,
}

impl PeerProgress {
    /// A peer whose log is unknown. The search for the last common entry begins before `next`.
    pub(super) fn new(node: NodeId, next: Index, now: Mono) -> Self {
        Self {
            node,
            boot: None,
            data: None,

            // Nothing counts until the peer has acknowledged it in this epoch.
            version: ConfigVersion::ZERO,
            persisted: Index::ZERO,
            applied: Index::ZERO,
            round: 0,
            own_clock: None,
            read_lease_requested_at: None,
            awaited_snapshot: None,
            is_leaving: false,
            is_log_confirmed: false,
            was_member: false,
            pace: Pace::default(),

            next,
            flow: Flow::Probe { sent_at: None },
            in_flight: InFlight::default(),
            announced_commit: Index::ZERO,
            configuration_sent: None,

            // The timers start now, so that a new peer does not count as silent or stuck.
            liveness: Liveness { last_heard: now, ..Liveness::default() },
            lag: Lag { last_progress: now, ..Lag::default() },
        }
    }

    pub(super) fn status(&self, local: &LocalState, now: Mono) -> PeerStatus {
        PeerStatus {
            node: self.node,
            in_sync: self.is_member(local),
            matched: self.persisted,
            silent_for: self.silence(now),
            lag_entries: self.missing_entries(local),
            lag: now.since(self.lag.behind_since.unwrap_or(now)),
            snapshot: self.receives_snapshot(),
            probation: self.probation_left(local, now).unwrap_or_default(),
        }
    }

    // ---- identity ----

    /// The peer's node id and current data id. None before its first acknowledgement.
    pub(super) fn member(&self) -> Option<Member> {
        let data = self.data?;
        Some(Member { node: self.node, data })
    }

    /// Whether the in-sync set lists the peer with its current data id.
    pub(super) fn is_member(&self, local: &LocalState) -> bool {
        self.member().is_some_and(|member| local.configuration().has_member(member))
    }

    /// Whether the peer is known to have lost the data with which it became this member.
    pub(super) fn has_other_data_than(&self, member: Member) -> bool {
        self.data.is_some_and(|data| data != member.data)
    }

    /// Whether a response is from an earlier incarnation of the peer (rule "stale acknowledgements"). Within an epoch,
    /// the newer incarnation acknowledges later heartbeats.
    pub(super) fn is_outdated(&self, header: Header, heartbeat_ack: Mono) -> bool {
        self.boot.is_some() && !self.is_same_incarnation(header) && heartbeat_ack <= self.liveness.newest_heartbeat
    }

    fn is_same_incarnation(&self, header: Header) -> bool {
        self.boot == Some(header.boot) && self.data == Some(header.data)
    }

    /// Resets the state for a new incarnation of the peer. Durable entries still count if the data id is the same.
    fn reset_for_incarnation(&mut self, now: Mono, header: Header, effects: &mut Vec<Effect>) {
        if self.boot.is_some() {
            self.liveness.restarted_at = Some(now);
        }
        self.liveness.first_heard.get_or_insert(now);
        if self.data.is_some_and(|data| data != header.data) {
            self.persisted = Index::ZERO;
            self.applied = Index::ZERO;
        }
        self.boot = Some(header.boot);
        self.data = Some(header.data);

        // The peer has lost everything that it held only in memory.
        self.forget_promise();
        self.round = 0;
        self.awaited_snapshot = None;
        self.own_clock = None;
        self.read_lease_requested_at = None;
        self.pace = Pace::default();
        self.is_leaving = false;
        self.was_member = false;
        self.is_log_confirmed = false;
        self.abort_transfer(effects);
    }

    /// Whether the peer may campaign. It cannot for one `grace` after a restart (rule "lasting promises").
    pub(super) fn is_past_start_grace(&self, now: Mono, options: &Options) -> bool {
        self.liveness.restarted_at.is_none_or(|at| now.since(at) >= options.grace)
    }

    // ---- liveness ----

    /// Records a response that is not [outdated](Self::is_outdated).
    pub(super) fn note_response(
        &mut self,
        now: Mono,
        header: Header,
        heartbeat_ack: Mono,
        options: &Options,
        effects: &mut Vec<Effect>,
    ) {
        if !self.is_same_incarnation(header) {
            self.reset_for_incarnation(now, header, effects);
        }
        self.version = self.version.max(header.version);

        if heartbeat_ack > self.liveness.newest_heartbeat {
            if self.silence(now) > options.silent_after {
                self.pace.cancel_sample();
            }
            if self.silence(now) > options.prompt_within() {
                self.liveness.returned_at = now;
            }
            self.was_member &= !self.is_lapsing(now, options);
            self.liveness.gap = self.last_gap(now, options);
            self.note_heard(now);
            self.liveness.round_trip.record(now, heartbeat_ack, options);
            self.liveness.newest_heartbeat = heartbeat_ack;
        }
    }

    /// Records that the peer's node has acknowledged the node heartbeat that was `sent` at that time.
    pub(super) fn note_contact(&mut self, contact: &Contact, sent: Mono, options: &Options) {
        // The acknowledgement may have waited for this node, which must not blame the other peers for that time.
        if contact.received.since(sent) > options.gap_after() + self.round_trip() {
            self.liveness.gap = sent..contact.received;
        }
        self.liveness.last_heard = self.liveness.last_heard.max(contact.received);
        self.lag.last_progress = self.lag.last_progress.max(contact.received);

        // Update these fields only for the peer's known incarnation (rule "stale acknowledgements").
        if self.boot == Some(contact.boot) {
            self.liveness.newest_heartbeat = self.liveness.newest_heartbeat.max(sent);
            self.own_clock = self.own_clock.max(Some(contact.clock));
            self.read_lease_requested_at = None;
        }
    }

    pub(super) fn note_heard(&mut self, now: Mono) {
        self.liveness.last_heard = now;
    }

    pub(super) fn note_disconnected(&mut self, now: Mono) {
        self.liveness.disconnected_at = Some(now);
    }

    /// Resets the timers for the peer's silence and lack of progress.
    pub(super) fn reset_timers(&mut self, now: Mono) {
        self.liveness.last_heard = now;
        self.lag.last_progress = now;
        self.pace.cancel_sample();
    }

    /// When the primary sent the newest heartbeat that the peer has acknowledged.
    pub(super) fn newest_heartbeat(&self) -> Mono {
        self.liveness.newest_heartbeat
    }

    pub(super) fn last_heard(&self) -> Mono {
        self.liveness.last_heard
    }

    /// Time since the peer's first answer in this epoch. Zero if it has not answered.
    pub(super) fn known_for(&self, now: Mono) -> Duration {
        now.since(self.liveness.first_heard.unwrap_or(now))
    }

    pub(super) fn silence(&self, now: Mono) -> Duration {
        now.since(self.liveness.last_heard)
    }

    /// The current or the last period of several heartbeats without a response. Every lapse is also a gap.
    pub(super) fn last_gap(&self, now: Mono, options: &Options) -> Range<Mono> {
        let is_current = self.silence(now) > options.gap_after();
        if is_current { self.liveness.last_heard..now } else { self.liveness.gap.clone() }
    }

    /// Whether the peer has been silent for so long that clients would notice. See [`super::silences`]. In a starved
    /// group, all nodes have short silences, so only one that suffices for a removal counts.
    pub(super) fn is_lapsing(&self, now: Mono, options: &Options) -> bool {
        let noticeable = options.prompt_within() + self.round_trip() * 2;
        self.silence(now) > if options.is_starved() { noticeable.max(options.silent_after) } else { noticeable }
    }

    /// For how much longer this group treats the peer as on probation (rule "probation").
    fn probation_left(&self, local: &LocalState, now: Mono) -> Option<Duration> {
        let applies = |probation: &Probation| probation.cause == ProbationCause::Silence || local.mode() == Mode::Sync;
        let probation_of = |node: NodeId| local.probations.current(node, now).filter(applies);
        let probation = probation_of(self.node)?;
        let left = probation.until.since(now);

        // If most replicas lapse, the cause is common, such as overload. This node counts as healthy, because the two
        // ends of a bad link blame each other. A lapse long before that of the peer has another cause.
        let is_long_before =
            |other: Probation| probation.since.since(other.since) > local.options().slow.return_after / 3;
        let healthy = 1 + local.peers().filter(|node| probation_of(*node).is_none_or(is_long_before)).count();
        (healthy >= majority_of(1 + local.peers().count())).then_some(left)
    }

    pub(super) fn is_on_probation(&self, local: &LocalState, now: Mono) -> bool {
        self.probation_left(local, now).is_some()
    }

    /// Whether the peer lapses during its probation.
    pub(super) fn is_relapsing(&self, local: &LocalState, now: Mono) -> bool {
        self.is_on_probation(local, now) && self.is_lapsing(now, local.options())
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.liveness.round_trip.estimate()
    }

    /// Whether the connection has closed, and the peer has acknowledged no heartbeat that was sent later.
    pub(super) fn is_disconnected(&self) -> bool {
        self.liveness.disconnected_at.is_some_and(|closed_at| closed_at >= self.liveness.newest_heartbeat)
    }

    /// Whether the peer is connected and was heard at most `silent_after` ago.
    pub(super) fn is_responsive(&self, now: Mono, options: &Options) -> bool {
        self.silence(now) <= options.silent_after && !self.is_disconnected()
    }

    /// Whether the peer has acknowledged a heartbeat that was sent at most `silent_after` ago. Other messages from the
    /// peer do not prove reachability, because a node that receives nothing can still send.
    pub(super) fn is_reachable(&self, now: Mono, options: &Options) -> bool {
        let is_recent = now.since(self.liveness.newest_heartbeat) <= options.silent_after;
        self.boot.is_some() && is_recent && !self.is_disconnected()
    }

    /// Whether the peer has acknowledged one of the last few heartbeats.
    pub(super) fn is_prompt(&self, now: Mono, options: &Options) -> bool {
        now.since(self.liveness.newest_heartbeat) <= options.prompt_within()
    }

    /// Whether the peer has answered without a gap for `silent_after`.
    pub(super) fn answers_steadily(&self, now: Mono, options: &Options) -> bool {
        self.silence(now) <= options.prompt_within() && now.since(self.liveness.returned_at) >= options.silent_after
    }

    // ---- promises ----

    /// Records a promise for the heartbeat that was `sent` at that time. The promise gives a lease of this length.
    pub(super) fn note_promise(&mut self, sent: Mono, lease: Duration) {
        self.liveness.promised_heartbeat = self.liveness.promised_heartbeat.max(Some(sent));
        self.liveness.lease_end = self.liveness.lease_end.max(Some(sent + lease));
    }

    pub(super) fn forget_promise(&mut self) {
        self.liveness.promised_heartbeat = None;
        self.liveness.lease_end = None;
    }

    pub(super) fn promised_heartbeat(&self) -> Option<Mono> {
        self.liveness.promised_heartbeat
    }

    pub(super) fn lease_end(&self) -> Option<Mono> {
        self.liveness.lease_end
    }

    // ---- lag ----

    /// Records that the peer has the entries through an index on disk. `disk_time` is the peer's own measurement.
    pub(super) fn note_persisted(&mut self, now: Mono, through: Index, disk_time: Duration) {
        if through > self.persisted {
            self.persisted = through;
            self.lag.last_progress = now;
            self.pace.finish_sample(through, now, Some(disk_time));
        }
        self.in_flight.confirm(now, self.persisted);
    }

    /// Starts or stops the timers of the lag.
    pub(super) fn update_lag(&mut self, local: &LocalState, now: Mono) {
        let missing = self.missing_entries(local);
        let lag = &mut self.lag;
        if missing == 0 {
            lag.last_progress = now;
        }
        lag.lagging_since = if missing > local.options().lag_entries { lag.lagging_since.or(Some(now)) } else { None };
        lag.behind_since = if self.persisted < local.commit() { lag.behind_since.or(Some(now)) } else { None };
    }

    fn missing_entries(&self, local: &LocalState) -> u64 {
        local.log().last().index.0.saturating_sub(self.persisted.0)
    }

    pub(super) fn stalled_for(&self, now: Mono) -> Duration {
        now.since(self.lag.last_progress)
    }

    pub(super) fn lagging_for(&self, now: Mono) -> Duration {
        now.since(self.lag.lagging_since.unwrap_or(now))
    }

    /// Whether the peer knows the current configuration and receives a stream of entries.
    pub(super) fn is_following(&self, local: &LocalState) -> bool {
        self.version == local.configuration().version && matches!(self.flow, Flow::Stream)
    }

    /// Whether the peer is reachable, knows the current configuration and has almost caught up.
    pub(super) fn is_almost_caught_up(&self, local: &LocalState, now: Mono) -> bool {
        let is_alive = self.silence(now) <= local.options().prompt_within() && self.is_reachable(now, local.options());
        is_alive && self.is_following(local) && self.has_small_lag(local)
    }

    /// Whether the peer could receive all that it lacks during a short pause.
    pub(super) fn has_small_lag(&self, local: &LocalState) -> bool {
        self.missing_entries(local) <= local.options().lag_entries / 4
            && !self.receives_snapshot()
            && !self.is_left_behind()
    }

    /// Lets commits wait for this learner, at most once per `lag_after`.
    pub(super) fn delay_commits(&mut self, now: Mono, options: &Options) {
        if self.lag.awaited_since.is_none_or(|since| now.since(since) > options.lag_after) {
            self.lag.awaited_since = Some(now);
        }
    }

    /// Whether commits wait for this learner to catch up. Commits wait for two heartbeat intervals and one round trip,
    /// but for at most four intervals. They wait at most once per `lag_after`.
    pub(super) fn is_awaited(&self, now: Mono, options: &Options) -> bool {
        let Some(since) = self.lag.awaited_since else { return false };
        let two_heartbeats = options.heartbeat * 2;
        now.since(since) < two_heartbeats + self.round_trip().min(two_heartbeats)
    }

    // ---- a full disk ----

    /// Whether the group should go on without the peer. See [`super::full_disks`].
    pub(super) fn is_left_behind(&self) -> bool {
        self.lag.left_behind_since.is_some()
    }

    pub(super) fn left_behind_for(&self, now: Mono) -> Duration {
        now.since(self.lag.left_behind_since.unwrap_or(now))
    }

    pub(super) fn set_left_behind(&mut self, now: Mono, is_left_behind: bool, effects: &mut Vec<Effect>) {
        if is_left_behind == self.is_left_behind() {
            return;
        }
        self.lag.left_behind_since = is_left_behind.then_some(now);
        self.pace.cancel_sample();

        // An offer would make a full peer delete its state. A peer with room may be able to continue from the log.
        if matches!(&self.flow, Flow::Snapshot(outgoing) if !outgoing.has_begun()) {
            self.withdraw_offer(effects);
        }
    }

    /// Whether the peer receives no entries. It is left behind, and no commit needs it.
    pub(super) fn is_suspended(&self, local: &LocalState) -> bool {
        if !self.is_left_behind() {
            return false;
        }
        if local.is_voting() {
            return !local.configuration().leaving_votes;
        }
        let mut sets = local.metadata.changes().proposals().chain([local.configuration()]);
        !sets.any(|configuration| configuration.is_in_sync(self.node))
    }

    // ---- catching up ----

    pub(super) fn send_configuration(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        self.configuration_sent = Some(now.mono);
        local.send_configuration(now, self.node, effects);
    }

    /// Sends the configuration again, at most once per heartbeat interval.
    pub(super) fn resend_configuration(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) {
        if self.configuration_sent.is_none_or(|sent| now.mono.since(sent) >= local.options().heartbeat) {
            self.send_configuration(local, now, effects);
        }
    }

    /// Restarts the search for the last common entry, starting at the entry before `next`.
    pub(super) fn restart_probe(&mut self, next: Index) {
        self.next = next.max(self.persisted.next());
        self.flow = Flow::Probe { sent_at: None };
        self.in_flight.clear();
    }

    pub(super) fn begin_snapshot(&mut self, outgoing: Outgoing) {
        self.lag.snapshots = self.lag.snapshots.saturating_add(1);
        self.flow = Flow::Snapshot(Box::new(outgoing));
    }

    /// Tells the runner that the peer no longer needs its snapshot, if it has one.
    pub(super) fn release_snapshot(&self, effects: &mut Vec<Effect>) {
        if let Flow::Snapshot(outgoing) = &self.flow {
            effects.push(outgoing.release());
        }
    }

    /// Ends any snapshot transfer, and searches for the last common entry again.
    pub(super) fn abort_transfer(&mut self, effects: &mut Vec<Effect>) {
        self.release_snapshot(effects);
        self.restart_probe(self.next);
    }

    /// Ends a transfer that the peer has not admitted. It was not too slow, so it must not raise the log's size limit.
    pub(super) fn withdraw_offer(&mut self, effects: &mut Vec<Effect>) {
        self.lag.snapshots = self.lag.snapshots.saturating_sub(1);
        self.abort_transfer(effects);
    }

    /// Whether the peer receives a snapshot, from this primary or from a former one.
    pub(super) fn receives_snapshot(&self) -> bool {
        match self.flow {
            Flow::Snapshot(_) => true,
            Flow::Probe { .. } => self.awaited_snapshot.is_some(),
            Flow::Stream => false,
        }
    }

    /// Number of snapshots that the current catch-up has needed.
    pub(super) fn snapshot_count(&self) -> u32 {
        self.lag.snapshots
    }

    pub(super) fn note_evicted_read(&mut self) {
        self.lag.reads_evicted = true;
    }

    /// Whether the peer has begun to catch up from a snapshot or from evicted entries, and has not finished.
    pub(super) fn is_catching_up(&self) -> bool {
        self.receives_snapshot() || self.lag.snapshots > 0 || self.lag.reads_evicted
    }

    pub(super) fn finish_catch_up(&mut self) {
        self.lag.snapshots = 0;
        self.lag.reads_evicted = false;
    }

    /// The index after which compaction should keep log entries for this peer. None if the peer needs a new snapshot.
    pub(super) fn needs_entries_after(&self, stored_after: Index) -> Option<Index> {
        let after = match &self.flow {
            Flow::Snapshot(outgoing) => outgoing.covers(),
            // A peer that has acknowledged nothing in this epoch may lack any entry.
            _ if self.next > stored_after => self.persisted.max(stored_after),
            _ => self.awaited_snapshot?,
        };
        if after >= stored_after { Some(after) } else { None }
    }
}
