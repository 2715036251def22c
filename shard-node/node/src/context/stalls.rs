//! What a node knows about the stalls of all starved nodes. See [`Event::Stalls`](crate::event::Event::Stalls).

use super::NodeContext;
use crate::timers::{ANNOUNCE_STALLS_EVERY, STALLS_LIFETIME};
use fulcrum_replication::ordered::Body;
use fulcrum_types::{GroupId, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// The recent reports of the starved nodes, including this node's.
#[derive(Default)]
pub(crate) struct StallReports {
    /// The length of each node's stalls, and the time of its report.
    starved: BTreeMap<NodeId, (Duration, Mono)>,
    /// Whether a starvation has begun or ended since the last tick.
    has_changed: bool,
    /// When this node tells its peers next. `None` once it has reported the end of its stalls.
    next_announcement: Option<Mono>,
}

impl StallReports {
    pub(crate) fn note(&mut self, now: Mono, node: NodeId, length: Duration) {
        let before =
            if length.is_zero() { self.starved.remove(&node) } else { self.starved.insert(node, (length, now)) };
        self.has_changed |= before.is_some() == length.is_zero();
    }

    fn length_of(&self, node: NodeId) -> Duration {
        self.starved.get(&node).map_or(Duration::ZERO, |(length, _)| *length)
    }
}

impl NodeContext {
    /// Announces this node's stalls, and forgets old reports. Returns whether a starvation has begun or ended.
    pub(crate) fn exchange_stalls(&mut self, now: Mono) -> bool {
        let own = self.io.node;
        let reports = &mut self.stall_reports;
        let is_old = |node: &NodeId, (_, at): &mut (Duration, Mono)| *node != own && now.since(*at) >= STALLS_LIFETIME;
        let has_expired = reports.starved.extract_if(.., is_old).count() > 0;
        let has_changed = std::mem::take(&mut reports.has_changed) || has_expired;

        let length = reports.length_of(own);
        let is_due = match reports.next_announcement {
            Some(due) => now >= due || length.is_zero(),
            None => !length.is_zero(),
        };
        if is_due && let Some(map) = self.map.clone() {
            reports.next_announcement = (!length.is_zero()).then(|| now + ANNOUNCE_STALLS_EVERY);
            for &to in map.nodes().keys().filter(|peer| **peer != own) {
                self.notify_peer(to, GroupId::ZERO, Body::Stalls(length));
            }
        }
        has_changed
    }

    /// The length that the stalls of a majority of a group's replicas reach. A starved minority gets no allowance,
    /// because the group is faster without it.
    pub(crate) fn common_stall(&self, group: GroupId) -> Duration {
        let reports = &self.stall_reports;
        let Some(map) = self.map.as_ref().filter(|_| !reports.starved.is_empty()) else { return Duration::ZERO };

        let replicas = map.replicas(group);
        let lengths = replicas.iter().map(|node| reports.length_of(*node));
        let is_common =
            |length: &Duration| lengths.clone().filter(|other| other >= length).count() > replicas.len() / 2;
        lengths.clone().filter(is_common).max().unwrap_or_default()
    }
}
