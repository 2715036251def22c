//! What a replica knows about one peer: whether it answers, and which writes it has reported.
//!
//! # Reachability
//! A peer is *silent* once it has left a request unanswered for `silent_after`. Only a response ends that, because the
//! peer's own requests do not prove that it receives anything.
//!
//! # Reports
//! The replica probes each peer regularly. The peer answers with a *report* of its clock: the set of writes on its
//! disk.
//!
//! | a report is | if this replica | use |
//! | --- | --- | --- |
//! | uncovered | lacks some of its writes | repair pulls these writes from the peer |
//! | covered | has all its writes | proves that the replica has all that the peer had when the probe left |
//!
//! Garbage collection needs the *floor*, the writes that every replica has. A peer *blocks* the floor while its reports
//! lack writes of this replica and show no progress.

use super::clock::Clock;
use super::contract::PeerStatus;
use super::message::Report;
use super::state::State;
use crate::Room;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, Mono, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// A replica keeps this many uncovered reports per peer. The oldest stay, so that a replica that lags under load still
/// covers one from time to time.
const UNCOVERED_REPORTS_MAX: usize = 3;

/// One other replica of the group.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// Encoded message bodies. The next flush sends them together.
    outbox: Vec<Bytes>,
    /// The configuration that the peer's last message named.
    version: ConfigVersion,
    /// The peer's wall clock in its last report.
    wall_clock: Option<Reading>,
    room: Room,
    liveness: Liveness,
    reports: Reports,
}

/// Whether a peer answers.
#[derive(Debug, Default)]
struct Liveness {
    /// When the last message arrived, or when the configuration first named the peer.
    heard_at: Option<Mono>,
    /// When the replica last probed the peer.
    probed_at: Option<Mono>,
    /// When the replica sent the first request after the peer's last response.
    unanswered_since: Option<Mono>,
    /// Whether a tick has found that request unanswered for `silent_after`.
    is_silent: bool,
}

/// Which writes a peer has.
#[derive(Debug, Default)]
struct Reports {
    /// Names the run of the peer that has last probed this replica. A change reveals a restart.
    incarnation: u64,
    /// Reports with writes that this replica lacks, oldest first.
    uncovered: VecDeque<Report>,
    /// The newest report whose writes this replica has.
    covered: Option<Report>,
    /// Since when the peer has blocked the floor. Only the status uses it.
    blocking_since: Option<Mono>,
}

/// Messages and reachability.
/// A reading of a peer's wall clock. The peer took it between two times of this replica's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub wall_ms: u64,
    pub asked: Mono,
    pub received: Mono,
}

impl Peer {
    /// Queues a body for the next flush.
    pub fn post(&mut self, body: Bytes) {
        self.outbox.push(body);
    }

    /// Posts a body that the peer must answer.
    pub fn ask(&mut self, now: Mono, body: Bytes) {
        self.liveness.unanswered_since.get_or_insert(now);
        self.post(body);
    }

    /// Posts a probe, which the peer must answer with a report.
    pub fn probe(&mut self, now: Mono, body: Bytes) {
        self.liveness.probed_at = Some(now);
        self.ask(now, body);
    }

    pub fn was_probed_within(&self, now: Mono, interval: Duration) -> bool {
        self.liveness.probed_at.is_some_and(|at| now.since(at) < interval)
    }

    pub fn has_outgoing(&self) -> bool {
        !self.outbox.is_empty()
    }

    pub fn take_outgoing(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.outbox)
    }

    /// Starts to measure the silence of a peer that the configuration names.
    pub fn on_configured(&mut self, now: Mono) {
        self.liveness.heard_at.get_or_insert(now);
    }

    /// Records any message of the peer. It does not end a silence.
    pub fn on_message(&mut self, now: Mono, version: ConfigVersion) {
        self.liveness.heard_at = Some(now);
        self.version = version;
    }

    /// Records a response, which proves that messages pass in both directions.
    pub fn on_response(&mut self) {
        self.liveness.unanswered_since = None;
        self.liveness.is_silent = false;
    }

    pub fn room(&self) -> Room {
        self.room
    }

    pub fn set_room(&mut self, room: Room) {
        self.room = room;
    }

    pub fn version(&self) -> ConfigVersion {
        self.version
    }

    /// For how long the replica has waited for a response.
    pub fn unanswered_for(&self, now: Mono) -> Duration {
        self.liveness.unanswered_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    pub fn update_silence(&mut self, now: Mono, silent_after: Duration) {
        self.liveness.is_silent = self.unanswered_for(now) >= silent_after;
    }

    pub fn is_silent(&self) -> bool {
        self.liveness.is_silent
    }

    /// Whether a request can time out, or a repair from this peer is due.
    pub fn needs_ticks(&self) -> bool {
        !self.liveness.is_silent && (self.liveness.unanswered_since.is_some() || !self.reports.uncovered.is_empty())
    }
}

/// Reports.
impl Peer {
    /// Withdraws the seals from the reports of a peer that has restarted.
    ///
    /// With a *seal*, a report states that it lists all writes that the peer has from some earlier runs of the replicas
    /// (`core/retirement.rs`). A restarted peer may run on another disk, which has more of them.
    pub fn note_incarnation(&mut self, incarnation: u64) {
        if incarnation == self.reports.incarnation {
            return;
        }
        self.reports.incarnation = incarnation;
        for report in self.reports.uncovered.iter_mut().chain(&mut self.reports.covered) {
            report.withdraw_seal();
        }
    }

    pub fn record_wall_clock(&mut self, now: Mono, report: &Report) {
        self.wall_clock = Some(Reading { wall_ms: report.wall_ms, asked: report.probe.sent, received: now });
    }

    pub fn inherit_wall_clock(&mut self, reading: Reading) {
        self.wall_clock.get_or_insert(reading);
    }

    pub fn wall_clock(&self) -> Option<Reading> {
        self.wall_clock
    }

    /// Adds a report as uncovered. If the queue is full, it replaces the newest one.
    pub fn add_report(&mut self, report: Report) {
        self.reports.uncovered.truncate(UNCOVERED_REPORTS_MAX - 1);
        self.reports.uncovered.push_back(report);
    }

    /// Advances to the newest report whose writes `clock` has. Returns whether there is a new one.
    pub fn cover_reports(&mut self, clock: &Clock) -> bool {
        let Some(newest) = self.reports.uncovered.iter().rposition(|report| clock.includes(&report.clock)) else {
            return false;
        };

        // A peer whose clock has changed is catching up, so its time of blocking starts again.
        let has_progressed =
            self.reports.covered.as_ref().is_some_and(|old| old.clock != self.reports.uncovered[newest].clock);
        if has_progressed {
            self.reports.blocking_since = None;
        }
        self.reports.covered = self.reports.uncovered.drain(..=newest).next_back();
        true
    }

    pub fn covered_report(&self) -> Option<&Report> {
        self.reports.covered.as_ref()
    }

    pub fn oldest_uncovered_report(&self) -> Option<&Report> {
        self.reports.uncovered.front()
    }

    pub fn latest_report(&self) -> Option<&Report> {
        self.reports.uncovered.back().or(self.reports.covered.as_ref())
    }

    /// Stops repairing from this peer until its next report.
    pub fn forget_uncovered_reports(&mut self) {
        self.reports.uncovered.clear();
    }

    pub fn forget_reports(&mut self) {
        self.reports.uncovered.clear();
        self.reports.covered = None;
    }

    /// Tracks for how long the peer has kept the floor from rising.
    pub fn update_blocking(&mut self, now: Mono, state: &State) {
        let has_all = self.latest_report().is_some_and(|report| report.clock.includes(&state.clock));
        if has_all || state.writes_above_floor() == 0 {
            self.reports.blocking_since = None;
        } else {
            self.reports.blocking_since.get_or_insert(now);
        }
    }

    /// The status of this peer, which runs on `node`. The core has run since `started`.
    pub fn status(&self, node: NodeId, state: &State, started: Mono, now: Mono) -> PeerStatus {
        let backlog = match self.latest_report() {
            Some(report) => state.clock.count_ahead_of(&report.clock),
            None => state.writes_above_floor(),
        };

        PeerStatus {
            node,
            in_sync: state.membership.is_in_sync(node),
            reachable: !self.liveness.is_silent,
            silent: now.since(self.liveness.heard_at.unwrap_or(started)),
            backlog,
            blocking: self.reports.blocking_since.map_or(Duration::ZERO, |since| now.since(since)),
        }
    }
}
