//! The primary's view of one peer in the current epoch.

use super::pace::Pace;
use super::round_trip::RoundTrip;
use super::snapshot::Outgoing;
use super::window::TransferWindow;
use crate::contract::Options;
use fulcrum_types::{BootId, ConfigVersion, DataId, Index, Member, Mono, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// How the primary sends entries to a peer.
#[derive(Clone, Debug)]
pub(super) enum Flow {
    /// The primary looks for the last common entry. It sends one message at a time.
    Probe {
        /// When the last message was sent, if it has not been answered.
        asked: Option<Mono>,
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
    pub(super) data: Option<DataId>,
    /// When the primary noticed the last restart of the peer. The peer cannot campaign for one `grace` after it (rule
    /// "lasting promises").
    pub(super) restarted: Option<Mono>,
    /// Newest configuration that the peer has accepted.
    pub(super) version: ConfigVersion,
    /// Highest index that is durable on the peer and matches the primary's log of this epoch.
    pub(super) persisted: Index,
    pub(super) applied: Index,
    /// Next entry to send.
    pub(super) next: Index,
    pub(super) flow: Flow,
    /// When the last [`super::Body::Append`] was sent, and the commit index that it carried.
    pub(super) last_append: (Mono, Index),
    in_flight: VecDeque<(Index, usize)>,
    in_flight_bytes: usize,
    /// The messages with evicted entries among those in flight.
    pub(super) evicted: TransferWindow,
    /// The fewest entries by which such a message has lagged behind the log, since the last probe.
    pub(super) least_lag: u64,
    /// The index that the snapshot covers which the peer still receives from a former primary.
    pub(super) awaited_snapshot: Option<Index>,
    /// Send time, on this node's clock, of the newest heartbeat that the peer acknowledged with a promise not to take
    /// over.
    pub(super) heartbeat_ack: Option<Mono>,
    /// End of the lease that the peer's promises give, on this node's clock.
    pub(super) lease_until: Option<Mono>,
    pub(super) round_trip: RoundTrip,
    /// When the runner last reported that the connection to the peer cannot be opened.
    pub(super) disconnected: Option<Mono>,
    /// The newest heartbeat that the peer acknowledged, with or without a promise. Only a recent one proves that the
    /// link works in both directions.
    pub(super) newest_heartbeat_ack: Mono,
    /// Newest confirming round that the peer has answered.
    pub(super) round: u64,
    /// Newest reading of the peer's clock.
    pub(super) own_clock: Option<Mono>,
    /// Last time that the peer acknowledged a new heartbeat.
    pub(super) heard: Mono,
    /// Last time that `persisted` advanced, or that the peer was fully caught up.
    pub(super) moved: Mono,
    /// Since when the peer has lagged by more than `lag_entries`.
    pub(super) lagging: Option<Mono>,
    /// Since when the peer has been behind the commit index.
    pub(super) behind: Option<Mono>,
    /// Number of snapshots sent to the peer since it was last in the in-sync set. In `raft` and `paxos`: since it last
    /// held all committed entries.
    pub(super) transfers: u32,
    /// Whether the peer has needed evicted entries since then.
    pub(super) reads_evicted: bool,
    /// When the primary last began to delay commits so that this learner can catch up.
    pub(super) awaited: Option<Mono>,
    /// How fast the peer's disk is.
    pub(super) pace: Pace,
    /// Whether the peer's node is about to stop.
    pub(super) leaving: bool,
    /// When the primary last sent the configuration to the peer.
    pub(super) configuration_sent: Option<Mono>,
}

impl PeerProgress {
    pub(super) fn new(node: NodeId, next: Index, now: Mono) -> Self {
        Self {
            node,
            boot: None,
            data: None,
            restarted: None,
            version: ConfigVersion::ZERO,
            persisted: Index::ZERO,
            applied: Index::ZERO,
            next,
            flow: Flow::Probe { asked: None },
            last_append: (now, Index::ZERO),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            evicted: TransferWindow::default(),
            least_lag: u64::MAX,
            awaited_snapshot: None,
            heartbeat_ack: None,
            lease_until: None,
            round_trip: RoundTrip::default(),
            disconnected: None,
            newest_heartbeat_ack: Mono::default(),
            round: 0,
            own_clock: None,
            heard: now,
            moved: now,
            lagging: None,
            behind: None,
            transfers: 0,
            reads_evicted: false,
            awaited: None,
            pace: Pace::default(),
            leaving: false,
            configuration_sent: None,
        }
    }

    /// Whether this peer is the listed member, with the same data id.
    pub(super) fn is(&self, member: Member) -> bool {
        self.node == member.node && self.data == Some(member.data)
    }

    /// The peer's node id and current data id. None before its first acknowledgement.
    pub(super) fn member(&self) -> Option<Member> {
        let data = self.data?;
        Some(Member { node: self.node, data })
    }

    /// Whether the peer is reachable, knows the current configuration and has almost caught up.
    pub(super) fn is_near(&self, now: Mono, last: Index, current: ConfigVersion, options: &Options) -> bool {
        let alive = now.since(self.heard) <= options.heartbeat * 4;
        let is_current = self.version == current && matches!(self.flow, Flow::Stream);
        alive && self.is_reachable(now, options) && is_current && self.is_close_to(last, options)
    }

    /// Whether the peer needs no snapshot, and lacks few enough entries to receive them during a short pause.
    pub(super) fn is_close_to(&self, last: Index, options: &Options) -> bool {
        last.0.saturating_sub(self.persisted.0) <= options.lag_entries / 4 && !self.receives_snapshot()
    }

    /// Whether the peer receives a snapshot, from this primary or from a former one.
    pub(super) fn receives_snapshot(&self) -> bool {
        match self.flow {
            Flow::Snapshot(_) => true,
            Flow::Probe { .. } => self.awaited_snapshot.is_some(),
            Flow::Stream => false,
        }
    }

    /// Whether the peer has acknowledged a heartbeat that was sent at most `silent_after` ago. Other messages from the
    /// peer do not prove reachability, because a node that receives nothing can still send.
    pub(super) fn is_reachable(&self, now: Mono, options: &Options) -> bool {
        self.boot.is_some() && now.since(self.newest_heartbeat_ack) <= options.silent_after && !self.is_disconnected()
    }

    /// Whether the connection has closed, and the peer has acknowledged no heartbeat that was sent later.
    pub(super) fn is_disconnected(&self) -> bool {
        self.disconnected >= Some(self.newest_heartbeat_ack)
    }

    /// Whether the peer is connected and was heard at most `within` ago.
    pub(super) fn answers(&self, now: Mono, within: Duration) -> bool {
        now.since(self.heard) <= within && !self.is_disconnected()
    }

    /// Records a promise for the heartbeat that was `sent` at that time. The promise gives a lease of this length.
    pub(super) fn note_promise(&mut self, sent: Mono, lease: Duration) {
        self.heartbeat_ack = self.heartbeat_ack.max(Some(sent));
        self.lease_until = self.lease_until.max(Some(sent + lease));
    }

    pub(super) fn forget_promise(&mut self) {
        (self.heartbeat_ack, self.lease_until) = (None, None);
    }

    /// Whether commits wait for this learner to catch up. Commits wait for two heartbeat intervals and one round trip,
    /// but for at most four intervals. They wait at most once per `lag_after`.
    pub(super) fn is_awaited(&self, now: Mono, options: &Options) -> bool {
        let longest = || options.heartbeat * 2 + self.round_trip.estimate().min(options.heartbeat * 2);
        self.awaited.is_some_and(|since| now.since(since) < longest())
    }

    /// Resets the state for a new incarnation of the peer. Durable entries still count if the data id is the same.
    pub(super) fn reset_for_incarnation(&mut self, now: Mono, boot: BootId, data: DataId) {
        self.restarted = self.boot.map(|_| now);
        if self.data.is_some_and(|d| d != data) {
            self.persisted = Index::ZERO;
            self.applied = Index::ZERO;
        }
        self.boot = Some(boot);
        self.data = Some(data);
        self.forget_promise();
        self.round = 0;
        self.awaited_snapshot = None;
        self.own_clock = None;
        self.pace = Pace::default();
        self.leaving = false;
    }

    /// The index after which compaction should keep log entries for this peer. None if the peer needs a new snapshot.
    pub(super) fn kept_from(&self, stored_after: Index) -> Option<Index> {
        let after = match &self.flow {
            Flow::Snapshot(outgoing) => outgoing.holds_from,
            // A peer that has acknowledged nothing in this epoch may lack any entry.
            _ if self.next > stored_after => self.persisted.max(stored_after),
            _ => self.awaited_snapshot?,
        };
        (after >= stored_after).then_some(after)
    }

    /// Whether the peer has begun to catch up from a snapshot or from evicted entries, and has not finished.
    pub(super) fn is_catching_up(&self) -> bool {
        self.receives_snapshot() || self.transfers > 0 || self.reads_evicted
    }

    /// Resets the timers for the peer's silence and lack of progress.
    pub(super) fn reset_timers(&mut self, now: Mono) {
        self.heard = now;
        self.moved = now;
        self.pace.interrupt();
    }

    pub(super) fn sent(&mut self, last: Index, bytes: usize) {
        self.next = last.next();
        self.in_flight.push_back((last, bytes));
        self.in_flight_bytes += bytes;
    }

    pub(super) fn arrived(&mut self, now: Mono, through: Index) {
        self.evicted.confirm(now, through.next().0);
        while let Some((last, bytes)) = self.in_flight.front().copied() {
            if last > through {
                break;
            }
            self.in_flight_bytes -= bytes;
            self.in_flight.pop_front();
        }
    }

    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// Restarts the search for the last common entry, starting at the entry before `next`.
    pub(super) fn probe(&mut self, next: Index) {
        self.next = next.max(self.persisted.next());
        self.flow = Flow::Probe { asked: None };
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.evicted = TransferWindow::default();
        self.least_lag = u64::MAX;
    }
}
