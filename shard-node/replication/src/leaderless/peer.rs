//! What a replica knows about one peer: whether it answers, and which writes it has reported.
//!
//! A peer answers each probe with a report of its durable clock. A report is *covered* once this replica has all its
//! writes.

use super::clock::Clock;
use super::contract::PeerStatus;
use super::message::Report;
use super::state::State;
use super::time::Reading;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, DataId, Mono, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// A replica keeps this many uncovered reports per peer. The oldest stay, so that a replica that lags under load still
/// covers one from time to time.
const UNCOVERED_REPORTS_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Peer {
    /// Encoded bodies for the next flush.
    mail: Vec<Bytes>,
    /// When the last message arrived, or when the configuration first named the peer.
    heard_at: Option<Mono>,
    /// The configuration that the peer's last message named.
    version: ConfigVersion,
    /// The newest configuration that the peer is known to have on its disk.
    durable_version: ConfigVersion,
    /// When the replica sent the first request after the peer's last response.
    unanswered_since: Option<Mono>,
    /// That was more than `silent_after` ago.
    is_silent: bool,
    /// The incarnation that sent the peer's last probe.
    incarnation: u64,
    probed_at: Option<Mono>,
    wall_clock: Option<Reading>,
    /// Reports with writes that this replica lacks, oldest first.
    uncovered: VecDeque<Report>,
    /// The newest report whose writes this replica has.
    covered: Option<Report>,
    /// Since when the peer is not known to have writes that this replica had then.
    blocking_since: Option<Mono>,
}

/// Messages and reachability.
impl Peer {
    pub fn post(&mut self, body: Bytes) {
        self.mail.push(body);
    }

    /// Posts a body that the peer must answer.
    pub fn ask(&mut self, now: Mono, body: Bytes) {
        self.unanswered_since.get_or_insert(now);
        self.post(body);
    }

    pub fn probe(&mut self, now: Mono, body: Bytes) {
        self.probed_at = Some(now);
        self.ask(now, body);
    }

    pub fn was_probed_within(&self, now: Mono, interval: Duration) -> bool {
        self.probed_at.is_some_and(|at| now.since(at) < interval)
    }

    pub fn has_mail(&self) -> bool {
        !self.mail.is_empty()
    }

    pub fn take_mail(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.mail)
    }

    /// Starts to measure the silence of a peer that the configuration names.
    pub fn on_configured(&mut self, now: Mono) {
        self.heard_at.get_or_insert(now);
    }

    pub fn on_message(&mut self, now: Mono, version: ConfigVersion) {
        self.heard_at = Some(now);
        self.version = version;
    }

    pub fn on_response(&mut self) {
        self.unanswered_since = None;
        self.is_silent = false;
    }

    /// Records a response that the peer sent only when the configuration `version` was on its disk.
    pub fn on_durable_response(&mut self, version: ConfigVersion) {
        self.on_response();
        self.durable_version = self.durable_version.max(version);
    }

    pub fn version(&self) -> ConfigVersion {
        self.version
    }

    pub fn durable_version(&self) -> ConfigVersion {
        self.durable_version
    }

    /// For how long the replica has waited for a response.
    pub fn unanswered_for(&self, now: Mono) -> Duration {
        self.unanswered_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    pub fn update_silence(&mut self, now: Mono, silent_after: Duration) {
        self.is_silent = self.unanswered_for(now) >= silent_after;
    }

    pub fn is_silent(&self) -> bool {
        self.is_silent
    }

    pub fn needs_ticks(&self) -> bool {
        !self.is_silent && (self.unanswered_since.is_some() || !self.uncovered.is_empty())
    }
}

/// Reports.
impl Peer {
    /// Withdraws the seals of a peer that has restarted. It may have started on another disk, with writes that its
    /// earlier reports do not list.
    pub fn on_probe(&mut self, incarnation: u64) {
        if incarnation == self.incarnation {
            return;
        }
        self.incarnation = incarnation;
        for report in self.uncovered.iter_mut().chain(&mut self.covered) {
            report.sealed = DataId::ZERO;
        }
    }

    pub fn record_wall_clock(&mut self, now: Mono, report: &Report) {
        self.wall_clock = Some(Reading { wall_ms: report.wall_ms, asked: report.probe.sent, received: now });
    }

    pub fn wall_clock(&self) -> Option<Reading> {
        self.wall_clock
    }

    pub fn add_report(&mut self, report: Report) {
        self.uncovered.truncate(UNCOVERED_REPORTS_MAX - 1);
        self.uncovered.push_back(report);
    }

    /// Advances to the newest report whose writes `clock` has. Returns whether there is a new one.
    pub fn cover_reports(&mut self, clock: &Clock) -> bool {
        let Some(newest) = self.uncovered.iter().rposition(|report| clock.includes(&report.clock)) else {
            return false;
        };

        let has_progressed = self.covered.as_ref().is_some_and(|old| old.clock != self.uncovered[newest].clock);
        if has_progressed {
            self.blocking_since = None;
        }
        self.covered = self.uncovered.drain(..=newest).next_back();
        true
    }

    pub fn covered_report(&self) -> Option<&Report> {
        self.covered.as_ref()
    }

    pub fn oldest_uncovered_report(&self) -> Option<&Report> {
        self.uncovered.front()
    }

    pub fn latest_report(&self) -> Option<&Report> {
        self.uncovered.back().or(self.covered.as_ref())
    }

    /// Stops repairing from this peer until its next report.
    pub fn forget_uncovered_reports(&mut self) {
        self.uncovered.clear();
    }

    pub fn forget_reports(&mut self) {
        self.uncovered.clear();
        self.covered = None;
    }

    /// Tracks for how long the peer has kept the floor from rising.
    pub fn update_blocking(&mut self, now: Mono, state: &State) {
        let has_all = self.latest_report().is_some_and(|report| report.clock.includes(&state.clock));
        if has_all || state.writes_above_floor() == 0 {
            self.blocking_since = None;
        } else {
            self.blocking_since.get_or_insert(now);
        }
    }

    /// The status of this peer, which runs on `node`. The core has run since `started`.
    pub fn status(&self, node: NodeId, state: &State, started: Mono, now: Mono) -> PeerStatus {
        let backlog = match self.latest_report() {
            Some(report) => state.clock.ahead_of(&report.clock),
            None => state.writes_above_floor(),
        };

        PeerStatus {
            node,
            in_sync: state.membership.is_in_sync(node),
            reachable: !self.is_silent,
            silent: now.since(self.heard_at.unwrap_or(started)),
            backlog,
            blocking: self.blocking_since.map_or(Duration::ZERO, |since| now.since(since)),
        }
    }
}
