//! The recent history by which routers measure staleness. See `internals/staleness.md`.
//!
//! For each replica, the node remembers what it has [`served`] since when, and which writes it has [`acknowledged`].
//! [`requests`] finds those writes in requests and responses. The history only reads the node, so it resumes no group.

mod acknowledged;
mod requests;
mod served;

pub(crate) use requests::UnansweredWrite;

use acknowledged::{AcknowledgedWrites, SampledRead};
use foldhash::fast::FixedState;
use fulcrum_api::wire::internal::{Freshness, StalenessRequest, StalenessResponse, staleness_request};
use fulcrum_api::wire::leaderless::{clock_from_wire, clock_to_wire};
use fulcrum_api::wire::staleness::log_through;
use fulcrum_api::wire::v1;
use fulcrum_cluster::ClusterMap;
use fulcrum_node::Node;
use fulcrum_node::event::Observation;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Answered, DataId, Dot, GroupId, Mono, Now};
use requests::PreparedWrites;
use served::ServedPositions;
use std::collections::HashMap;

/// The node remembers this many acknowledged writes, of 24 bytes each.
const WRITES_MAX: usize = 1 << 18;
/// The node remembers this many served positions, of about 100 bytes each.
const POSITIONS_MAX: usize = 1 << 16;
/// The reads of one call are compared with at most this many writes in total.
const COMPARISONS_MAX: usize = 1 << 21;

#[derive(Default)]
struct ReplicaHistory {
    served: ServedPositions,
    acknowledged: AcknowledgedWrites,
}

/// The histories of all replicas of a node.
#[derive(Default)]
pub(crate) struct StalenessHistory {
    replicas: HashMap<GroupId, ReplicaHistory, FixedState>,
    prepared: PreparedWrites,
    /// The groups whose replicas may have advanced in this iteration of the event loop.
    advanced: Vec<GroupId>,
    /// Upper bounds for the numbers of writes and positions in `replicas`.
    writes: usize,
    positions: usize,
}

impl StalenessHistory {
    /// Drops the histories of removed groups.
    pub(crate) fn set_map(&mut self, map: &ClusterMap) {
        self.replicas.retain(|group, _| map.groups().contains_key(group));
    }

    pub(crate) fn observe(&mut self, observation: &Observation) {
        if let Observation::Applied { group, .. } | Observation::SnapshotInstalled { group, .. } = observation {
            self.advanced.push(*group);
        }
    }

    pub(crate) fn message_received(&mut self, group: GroupId, message: &Message) {
        if matches!(message.body, Body::Leaderless { .. }) {
            self.advanced.push(group);
        }
    }

    /// Records the keys that a request has changed.
    pub(crate) fn write_answered(&mut self, now: Mono, write: UnansweredWrite, answered: &Answered) {
        let group = answered.receipt.group;
        if answered.receipt.quorum.is_some() {
            self.advanced.push(group);
        }

        let acknowledged = &mut self.replicas.entry(group).or_default().acknowledged;
        let before = acknowledged.len();
        write.record(now, answered, &mut self.prepared, acknowledged);
        self.writes += acknowledged.len().saturating_sub(before);
        if self.writes > WRITES_MAX {
            self.forget_writes();
        }
    }

    /// Shortens the long histories, so that a busy group does not displace the writes of a quiet one.
    fn forget_writes(&mut self) {
        let long = self.writes / self.replicas.len() / 2;
        self.writes = 0;
        for ReplicaHistory { acknowledged, .. } in self.replicas.values_mut() {
            if acknowledged.len() >= long {
                acknowledged.forget_oldest(acknowledged.len().div_ceil(4));
            }
            self.writes += acknowledged.len();
        }
    }

    /// Records the positions of the replicas that have advanced.
    pub(crate) fn iteration_ended(&mut self, node: &Node, now: Mono) {
        self.advanced.sort_unstable();
        self.advanced.dedup();
        while let Some(group) = self.advanced.pop() {
            self.refresh(node, now, group);
        }
    }

    /// Drops the positions that routers no longer ask about.
    pub(crate) fn expire(&mut self, now: Mono) {
        self.positions = 0;
        for ReplicaHistory { served, .. } in self.replicas.values_mut() {
            served.expire(now);
            self.positions += served.len();
        }
    }

    /// Records what a replica serves now. Returns its history, unless the node has no such replica.
    fn refresh(&mut self, node: &Node, now: Mono, group: GroupId) -> Option<&ReplicaHistory> {
        let position = node.applied_position(group).map(log_through).or_else(|| node.clock_base(group))?;
        if self.positions > POSITIONS_MAX {
            self.replicas.values_mut().for_each(|history| history.served.thin_out());
            self.expire(now);
        }

        let history = self.replicas.entry(group).or_default();
        let before = history.served.len();
        if before == 0 {
            // An earlier run of the node, or the parent of a split, may have acknowledged these writes.
            position.actors().for_each(|dot| history.acknowledged.mark_unknown(dot));
        }
        history.acknowledged.retire_below(position.retired_below());
        history.served.record(now, position);
        self.positions += history.served.len().saturating_sub(before);
        Some(history)
    }

    /// Answers the questions of a router.
    pub(crate) fn answer(&mut self, node: &Node, now: Now, request: StalenessRequest) -> StalenessResponse {
        let mut response = StalenessResponse::default();
        for write in request.writes {
            let dot = Dot { actor: DataId(write.actor), counter: write.counter };
            let history = self.refresh(node, now.mono, GroupId(write.group));
            response.served_since_ns.push(history.and_then(|history| history.served.since(dot)).unwrap_or_default().0);
        }
        for moment in request.moments {
            let history = self.refresh(node, now.mono, GroupId(moment.group));
            let served = history.and_then(|history| history.served.at(Mono(moment.at_ns)));
            response.served.push(v1::VersionVector { dots: served.map(clock_to_wire).unwrap_or_default() });
        }

        let comparisons = COMPARISONS_MAX / request.reads.len().max(1);
        for read in request.reads {
            response.push_reads(self.judge(node, now, read, comparisons));
        }
        response
    }

    fn judge(&mut self, node: &Node, now: Now, read: staleness_request::Read, comparisons: usize) -> Freshness {
        let group = GroupId(read.group);
        let Some(history) = self.refresh(node, now.mono, group) else { return Freshness::Unspecified };
        let read = SampledRead {
            key_hash: read.key_hash,
            began: Mono(read.began_ns),
            seen: clock_from_wire(&read.seen.unwrap_or_default().dots),
            intents_through: read.intents_through,
        };

        let freshness = history.acknowledged.judge(&read, comparisons);
        let (Freshness::Current, Some(applied)) = (freshness, node.applied_position(group)) else { return freshness };

        // Another node may have acknowledged writes, unless this one has been the primary since the read's position.
        let is_same_epoch = read.seen.retired_below() == DataId(applied.epoch.0);
        if is_same_epoch && node.leads(group, now) { Freshness::Current } else { Freshness::Unspecified }
    }
}
