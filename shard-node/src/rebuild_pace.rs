//! Limits the rate of rebuilds on a node while another keyspace is in use there.
//!
//! All parts that a node sends or receives share one rate. Each part reserves its time, and its group then pauses until
//! that time has passed. The node also reports the pause to the peer, because only one side asks for the next part.
//! A core ignores pauses while its group needs the rebuild urgently.

use crate::event::Output;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Header, Message};
use fulcrum_types::{GroupId, KeyspaceId, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A keyspace is in use for this long after a request or a replicated write.
const IN_USE_FOR: Duration = Duration::from_secs(1);
/// A node may save up its rate for this long, because a pause ends only with the next event or tick.
const BURST: Duration = Duration::from_millis(20);
/// Size of a part under the limit. The writes of other keyspaces share a stream and an fsync with it.
pub(crate) const PART_BYTES: usize = 48 * 1024;
/// The longest pause. It limits the time that urgent rebuilds can reserve.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The pauses of the rebuilds of one node.
pub(crate) struct RebuildPace {
    /// In bytes per second.
    rate: u64,
    /// The two keyspaces that were used last, newest first. Each is in use until its time.
    used: [(KeyspaceId, Mono); 2],
    reserved_until: Mono,
    paused_until: BTreeMap<GroupId, Mono>,
}

/// A part of a snapshot, or a page of evicted entries or of a leaderless repair.
pub(crate) struct Part {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) group: GroupId,
    /// The other side of the transfer.
    pub(crate) peer: NodeId,
    pub(crate) bytes: usize,
}

impl RebuildPace {
    pub(crate) fn new(rate: u64) -> Self {
        Self { rate: rate.max(1), used: Default::default(), reserved_until: Mono(0), paused_until: BTreeMap::new() }
    }

    pub(crate) fn note_use(&mut self, now: Mono, keyspace: KeyspaceId) {
        if self.used[0].0 != keyspace {
            self.used.swap(0, 1);
        }
        self.used[0] = (keyspace, now + IN_USE_FOR);
    }

    /// Counts a part that the node has sent or received.
    pub(crate) fn count(&mut self, now: Mono, part: &Part, out: &mut Vec<Output>) {
        if !self.used.iter().any(|(keyspace, until)| *keyspace != part.keyspace && now < *until) {
            return;
        }
        let time = Duration::from_micros(part.bytes as u64 * 1_000_000 / self.rate);
        self.reserved_until = (self.reserved_until.max(now) + time).min(now + PAUSE_MAX);
        let pause = self.reserved_until.since(now).saturating_sub(BURST);
        self.pause(now, part.group, pause);
        let message = Message { header: Header::default(), body: Body::Pause(pause) };
        out.push(Output::Send { to: part.peer, group: part.group, message });
    }

    /// Delays the next part of a group.
    pub(crate) fn pause(&mut self, now: Mono, group: GroupId, pause: Duration) {
        let until = self.paused_until.entry(group).or_default();
        *until = (*until).max(now + pause.min(PAUSE_MAX));
    }

    /// Whether the next part of a group must wait.
    pub(crate) fn is_paused(&self, now: Mono, group: GroupId) -> bool {
        self.paused_until.get(&group).is_some_and(|until| now < *until)
    }

    /// Size limit for the next part of a group, in bytes.
    pub(crate) fn part_bytes(&self, group: GroupId) -> usize {
        if self.paused_until.contains_key(&group) { PART_BYTES } else { usize::MAX }
    }

    pub(crate) fn forget_ended(&mut self, now: Mono) {
        self.paused_until.retain(|_, until| now < *until + IN_USE_FOR);
    }
}
