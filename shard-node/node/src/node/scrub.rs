//! Schedules the scrubs of all ordered replicas of a node. `kv/scrub.rs` has the protocol.
//!
//! The primaries take turns, so a node leads one comparison at a time. It also joins those of other nodes. One tick runs
//! one step of one comparison, so the cost does not grow with the number of groups. No step resumes a quiescent replica.

use super::Node;
use super::hosted::HostedReplica;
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
}

impl Node {
    /// Lets one replica begin a comparison, and runs one step of the comparison that has waited longest.
    pub(super) fn tick_scrubs(&mut self, now: Now) {
        self.offer_scrub_turn(now);

        if let Some(group) = self.scrubs.running.pop_front()
            && let Some(HostedReplica::Ordered(service)) = self.replicas.get_mut(&group)
            && service.scrubber().step(&mut self.context, now.mono)
        {
            self.scrubs.add(group);
        }
    }

    /// Lets one replica begin a comparison, or passes the turn to the next.
    fn offer_scrub_turn(&mut self, now: Now) {
        let Some((&group, replica)) = self.replicas.range_mut(self.scrubs.turn..).next() else {
            self.scrubs.turn = GroupId::ZERO;
            return;
        };

        // A replica that leads a comparison keeps the turn.
        if let HostedReplica::Ordered(service) = replica
            && service.scrubber().lead(&mut self.context, now)
        {
            self.scrubs.turn = group;
            self.scrubs.add(group);
        } else {
            self.scrubs.turn = GroupId(group.0.wrapping_add(1));
        }
    }

    pub(super) fn join_scrub(&mut self, now: Mono, group: GroupId, primary: NodeId, range: ScrubRange) {
        if let Some(HostedReplica::Ordered(service)) = self.replicas.get_mut(&group) {
            service.scrubber().join(&self.context, now, primary, range);
            self.scrubs.add(group);
        }
    }

    pub(super) fn note_checksum(&mut self, group: GroupId, from: NodeId, range: &ScrubRange, checksum: RangeChecksum) {
        if let Some(HostedReplica::Ordered(service)) = self.replicas.get_mut(&group) {
            service.scrubber().note_checksum(from, range, checksum);
        }
    }
}
