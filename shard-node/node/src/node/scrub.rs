//! Schedules the scrubs of all ordered replicas of a node. `kv/background/scrub.rs` has the protocol.
//!
//! The primaries take turns, so a node leads one comparison at a time. It also joins those of other nodes. One tick runs
//! one step of one comparison, so the cost does not grow with the number of groups. No step resumes a quiescent replica.

use crate::context::NodeContext;
use crate::replicas::Replicas;
use fulcrum_replication::ordered::{RangeChecksum, ScrubRange};
use fulcrum_types::{GroupId, Mono, NodeId, Now};
use std::collections::VecDeque;

/// Whose turn it is to lead a comparison, and to take a step.
#[derive(Default)]
pub(super) struct ScrubSchedule {
    /// The first replica from this group on may lead. It keeps the turn while it has ranges to compare.
    turn: GroupId,
    /// The replicas with a running comparison, each of them once.
    running: VecDeque<GroupId>,
}

impl ScrubSchedule {
    fn add(&mut self, group: GroupId) {
        if !self.running.contains(&group) {
            self.running.push_back(group);
        }
    }

    /// Lets one replica begin a comparison, and runs one step of the comparison that has waited longest.
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        self.offer_turn(node, replicas, now);

        if let Some(group) = self.running.pop_front()
            && let Some(service) = replicas.service_mut(group)
            && service.scrubber().step(node, now.mono)
        {
            self.add(group);
        }
    }

    /// Lets one replica begin a comparison, or passes the turn to the next.
    fn offer_turn(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        let Some((&group, _)) = replicas.running().range(self.turn..).next() else {
            self.turn = GroupId::ZERO;
            return;
        };

        // A replica that leads a comparison keeps the turn.
        if let Some(service) = replicas.service_mut(group)
            && service.scrubber().lead(node, now)
        {
            self.turn = group;
            self.add(group);
        } else {
            self.turn = GroupId(group.0.wrapping_add(1));
        }
    }

    pub(super) fn join(
        &mut self,
        node: &NodeContext,
        replicas: &mut Replicas,
        now: Mono,
        group: GroupId,
        primary: NodeId,
        range: ScrubRange,
    ) {
        if let Some(service) = replicas.service_mut(group) {
            service.scrubber().join(node, now, primary, range);
            self.add(group);
        }
    }
}

/// Passes the checksum of a peer to the replica that leads the comparison.
pub(super) fn note_checksum(
    replicas: &mut Replicas,
    group: GroupId,
    from: NodeId,
    range: &ScrubRange,
    checksum: RangeChecksum,
) {
    if let Some(service) = replicas.service_mut(group) {
        service.scrubber().note_checksum(from, range, checksum);
    }
}
