//! The stages and timers of one damaged replica, and the reports of its peers. Only a rebuild leaves `Serving`.
//!
//! ```text
//! Serving --isolate--> Isolated --await_probe--> Probing --(the group answers)--> rebuilt
//!    ^                    |                         |
//!    +----retry_later-----+-------------------------+
//! ```

use crate::event::CallId;
use crate::timers::{ANNOUNCE_DAMAGE_EVERY, REPORT_LIFETIME};
use fulcrum_types::{Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which the node checks whether a damaged replica can hand over or be isolated.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Timeout of the read that needs a quorum.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a failed attempt is random, between this time and twice as long.
const RETRY_AFTER: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The replica serves its intact keys.
    Serving,
    /// The replica is isolated, and its lease and promises run out.
    Isolated,
    /// The replica is isolated, and this call probes whether the group works without it.
    Probing(CallId),
}

/// A peer's report that it is damaged too.
struct PeerDamage {
    expires: Mono,
    is_halted: bool,
}

/// A replica with an unreadable table.
pub(crate) struct Damage {
    /// Names the file.
    reason: String,
    stage: Stage,
    /// When the stage has its next step.
    due: Mono,
    next_announcement: Mono,
    peers: BTreeMap<NodeId, PeerDamage>,
    /// When the latest report of each intact peer expires.
    intact_until: BTreeMap<NodeId, Mono>,
    /// Until this time, the replica should be rebuilt, because the disk has no room for its repair.
    rebuild_until: Mono,
}

impl Damage {
    pub(crate) fn new(now: Mono, reason: String) -> Self {
        Self {
            reason,
            stage: Stage::Serving,
            due: now + CHECK_EVERY,
            next_announcement: now,
            peers: BTreeMap::new(),
            intact_until: BTreeMap::new(),
            rebuild_until: now,
        }
    }

    pub(crate) fn reason(&self) -> &str {
        &self.reason
    }

    // ---- stages ----

    /// The current stage, if its next step is due.
    pub(crate) fn due_stage(&self, now: Mono) -> Option<Stage> {
        (self.due <= now).then_some(self.stage)
    }

    pub(crate) fn is_isolated(&self) -> bool {
        self.stage != Stage::Serving
    }

    pub(crate) fn want_rebuild_until(&mut self, until: Mono) {
        self.rebuild_until = until;
    }

    /// Whether a rebuild has begun, or should take the place of the repair.
    pub(crate) fn wants_rebuild(&self, now: Mono) -> bool {
        self.is_isolated() || now < self.rebuild_until
    }

    pub(crate) fn awaits(&self, call: CallId) -> bool {
        self.stage == Stage::Probing(call)
    }

    pub(crate) fn keep_serving(&mut self, now: Mono) {
        debug_assert!(!self.is_isolated(), "an isolation must end with a pause");
        self.enter(Stage::Serving, now + CHECK_EVERY);
    }

    pub(crate) fn isolate(&mut self, promises_end: Mono) {
        debug_assert!(!self.is_isolated(), "the replica is already isolated");
        self.enter(Stage::Isolated, promises_end);
    }

    /// Waits for the result of `call`. The stage outlasts the call's own timeout.
    pub(crate) fn await_probe(&mut self, now: Mono, call: CallId) {
        debug_assert!(self.stage == Stage::Isolated && self.due <= now, "a probe must wait until all promises end");
        self.enter(Stage::Probing(call), now + 2 * ANSWER_WITHIN);
    }

    /// Ends the isolation.
    pub(crate) fn retry_later(&mut self, now: Mono, random: u64) {
        let permille = (random % 1000) as u32;
        let jitter = RETRY_AFTER * permille / 1000;
        debug_assert!(self.is_isolated(), "only an isolation is retried");
        self.enter(Stage::Serving, now + RETRY_AFTER + jitter);
    }

    fn enter(&mut self, stage: Stage, due: Mono) {
        self.stage = stage;
        self.due = due;
    }

    // ---- reports ----

    pub(crate) fn is_announcement_due(&self, now: Mono) -> bool {
        self.next_announcement <= now
    }

    /// Schedules the next announcement, and forgets the expired reports of damaged peers.
    pub(crate) fn begin_announcement(&mut self, now: Mono) {
        self.next_announcement = now + ANNOUNCE_DAMAGE_EVERY;
        self.peers.retain(|_, report| report.expires > now);
    }

    pub(crate) fn note_damaged_peer(&mut self, now: Mono, peer: NodeId, is_halted: bool) {
        self.peers.insert(peer, PeerDamage { expires: now + REPORT_LIFETIME, is_halted });
    }

    pub(crate) fn note_intact_peer(&mut self, now: Mono, peer: NodeId) {
        self.intact_until.insert(peer, now + REPORT_LIFETIME);
    }

    pub(crate) fn is_peer_damaged(&self, peer: NodeId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns the `peers` that would serve better than this replica, the intact ones first.
    pub(crate) fn successors(&self, mut peers: Vec<NodeId>, is_halted: bool) -> Vec<NodeId> {
        peers.retain(|peer| self.peers.get(peer).is_none_or(|report| is_halted && !report.is_halted));
        peers.sort_by_key(|peer| self.is_peer_damaged(*peer));
        peers
    }

    pub(crate) fn has_intact_peer(&self, now: Mono) -> bool {
        self.intact_until.values().any(|until| now < *until)
    }

    pub(crate) fn is_peer_intact(&self, now: Mono, peer: NodeId) -> bool {
        self.intact_until.get(&peer).is_some_and(|until| now < *until)
    }

    /// Two replicas that isolate themselves at once would stop the group, so the lowest damaged node goes first.
    pub(crate) fn is_turn_of(&self, node: NodeId) -> bool {
        self.peers.keys().all(|peer| *peer > node)
    }
}
