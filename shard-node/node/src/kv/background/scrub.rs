//! The scrub of an ordered group compares the state of its replicas. Only a bug or a bad disk causes a difference.
//!
//! **Guarantees.** Equal replicas never count as different. The state is a function of the applied entries, and only
//! checksums of the same log position are compared. The scrub writes nothing, so idle groups stay quiescent.
//!
//! **Protocol.** A *pass* compares the whole state, one range after the other.
//! 1. The primary sends the members a [`ScrubRange`] with the last index of its log.
//! 2. Each replica takes a snapshot when it has applied that index. It reads the range in small steps.
//! 3. The members send their checksums, and the primary reports each comparison.
//!
//! If a member does not answer in time, or had already applied later entries, the primary repeats the range later. The
//! members follow the progress of the pass, so a new primary continues it.
//!
//! **Out of scope.** The node decides when each replica takes a step (`node/scrub.rs`). An operator repairs a
//! difference, because two checksums do not show which replica is wrong.

mod range_reader;

use crate::context::NodeContext;
use crate::event::Observation;
use crate::kv::replica::LocalReplica;
use bytes::Bytes;
use fulcrum_replication::ordered::{Body, RangeChecksum, ScrubRange};
use fulcrum_storage::Fullness;
use fulcrum_types::{GroupId, Index, Mono, NodeId, Now};
use range_reader::{RangeDigest, RangeReader};
use std::collections::BTreeMap;

/// A range ends after this many bytes of keys and values.
const RANGE_BYTES: u64 = 16 * 1024 * 1024;

/// A replica's part in the scrub of its group.
#[derive(Default)]
pub(crate) struct Scrub {
    /// Where the pass continues. Empty between two passes.
    next_start: Bytes,
    /// When a primary begins the next range.
    due: Mono,
    comparison: Option<Comparison>,
}

/// The comparison of one range.
struct Comparison {
    range: ScrubRange,
    /// The node that compares the checksums.
    primary: NodeId,
    deadline: Mono,
    stage: Stage,
    /// At the primary: the other members, and the checksums that they have sent.
    members: BTreeMap<NodeId, Option<RangeChecksum>>,
}

/// How far a replica has come with its own checksum.
enum Stage {
    AwaitingIndex,
    Reading(Box<RangeReader>),
    Finished(RangeDigest),
}

impl Scrub {
    /// Ends the running comparison, and delays the next one.
    pub(crate) fn postpone(&mut self, node: &NodeContext, now: Mono) {
        self.comparison = None;
        self.due = now + node.settings.scrub.timeout;
    }

    /// Whether the replica must take a snapshot after it has applied this index.
    fn needs_snapshot(&self, applied: Index) -> bool {
        let is_waiting = |running: &Comparison| matches!(running.stage, Stage::AwaitingIndex);
        self.comparison.as_ref().is_some_and(|running| is_waiting(running) && applied >= running.range.index)
    }

    /// Reads a part of the range, and ends the comparison if nothing more is to come.
    fn step(&mut self, node: &mut NodeContext, now: Mono, group: GroupId) {
        let Some(comparison) = &mut self.comparison else { return };
        // A snapshot keeps replaced tables on the disk.
        if node.io.store.fullness() != Fullness::Normal {
            return self.postpone(node, now);
        }

        if let Stage::Reading(reader) = &mut comparison.stage {
            match reader.step() {
                Ok(None) => {}
                Ok(Some(digest)) => comparison.finish_reading(node, group, digest),
                // The store itself reports damaged tables to the node.
                Err(_) => return self.postpone(node, now),
            }
        }

        // A member is finished with its own checksum. The primary also waits for those of all members.
        let has_all_members = comparison.members.values().all(Option::is_some);
        let is_complete = has_all_members && matches!(comparison.stage, Stage::Finished(_));
        if is_complete || now >= comparison.deadline {
            self.conclude(node, now, group);
        }
    }

    /// Reports the results. The pass advances only if every member was compared.
    fn conclude(&mut self, node: &mut NodeContext, now: Mono, group: GroupId) {
        let Some(Comparison { stage: Stage::Finished(own), members, .. }) = self.comparison.take() else {
            return self.postpone(node, now);
        };

        // Only checksums of the same log position are comparable.
        let position = own.checksum.position;
        let mut has_missed_member = false;
        for (peer, checksum) in members {
            match checksum {
                Some(theirs) if theirs.position == position => {
                    node.observe(Observation::RangeCompared {
                        group,
                        peer,
                        position,
                        is_equal: theirs == own.checksum,
                    });
                }
                _ => has_missed_member = true,
            }
        }
        if has_missed_member {
            return self.postpone(node, now);
        }

        // The next range follows at once. After the last range, the next pass waits for its interval.
        self.due = if own.next_start.is_some() { now } else { now + node.settings.scrub.every };
        self.next_start = own.next_start.unwrap_or_default();
    }
}

impl Comparison {
    fn new(node: &NodeContext, now: Mono, primary: NodeId, range: ScrubRange) -> Self {
        let deadline = now + node.settings.scrub.timeout;
        Self { range, primary, deadline, stage: Stage::AwaitingIndex, members: BTreeMap::new() }
    }

    fn finish_reading(&mut self, node: &mut NodeContext, group: GroupId, digest: RangeDigest) {
        if self.primary != node.io.node {
            let body = Body::Scrubbed { range: self.range.clone(), checksum: digest.checksum };
            node.notify_peer(self.primary, group, body);
        }
        self.stage = Stage::Finished(digest);
    }
}

/// Runs the [`Scrub`] on the state of a replica.
pub(crate) struct Scrubber<'a> {
    pub(in crate::kv) replica: &'a mut LocalReplica,
    pub(in crate::kv) scrub: &'a mut Scrub,
}

impl Scrubber<'_> {
    /// Begins the next range if this replica is the primary and the range is due. Returns whether the replica leads a
    /// comparison.
    pub(crate) fn lead(&mut self, node: &mut NodeContext, now: Now) -> bool {
        if let Some(running) = &self.scrub.comparison {
            return running.primary == node.io.node;
        }
        let is_serving = self.replica.log.is_primary() && self.replica.log.last_status().ready;
        if !is_serving || now.mono < self.scrub.due {
            return false;
        }

        // The scrub compares the members of the in-sync set. A primary without any has nothing to compare.
        let status = self.replica.log.status(now);
        let members = status.peers.iter().filter(|peer| peer.in_sync && !status.suspended.contains(&peer.node));
        let members: BTreeMap<_, _> = members.map(|peer| (peer.node, None)).collect();
        if members.is_empty() {
            self.scrub.postpone(node, now.mono);
            return false;
        }

        // No replica has applied more than the primary's log holds.
        let range = ScrubRange {
            index: status.last.index,
            start: self.scrub.next_start.clone(),
            records: node.settings.scrub.range_records,
            bytes: RANGE_BYTES,
        };
        for member in members.keys() {
            node.notify_peer(*member, self.replica.id, Body::Scrub(range.clone()));
        }
        self.scrub.comparison = Some(Comparison { members, ..Comparison::new(node, now.mono, node.io.node, range) });
        self.take_snapshot(node);
        true
    }

    /// Handles the primary's request for a checksum. It replaces an earlier request.
    pub(crate) fn join(&mut self, node: &NodeContext, now: Mono, primary: NodeId, range: ScrubRange) {
        self.scrub.comparison = Some(Comparison::new(node, now, primary, range));
        self.take_snapshot(node);
    }

    /// Records the checksum of a member, unless it belongs to an earlier comparison.
    pub(crate) fn note_checksum(&mut self, from: NodeId, range: &ScrubRange, checksum: RangeChecksum) {
        if let Some(running) = &mut self.scrub.comparison
            && running.range == *range
            && let Some(received) = running.members.get_mut(&from)
        {
            received.get_or_insert(checksum);
        }
    }

    /// Does a bounded part of the running comparison. Returns whether it needs further steps.
    pub(crate) fn step(&mut self, node: &mut NodeContext, now: Mono) -> bool {
        // A snapshot from a peer can have replaced the awaited entry.
        self.take_snapshot(node);
        self.scrub.step(node, now, self.replica.id);
        self.scrub.comparison.is_some()
    }

    /// Call it after each applied entry, because the next one changes the state again.
    pub(crate) fn on_entry_applied(&mut self, node: &mut NodeContext) {
        if self.scrub.needs_snapshot(self.replica.applied().index) {
            // The state machine keeps some changes in memory until the last entry of a step.
            self.replica.machine.stage_applied(&mut node.io.store);
            self.take_snapshot(node);
        }
    }

    /// Begins to read the range if the replica has reached its index. The applied state must be staged.
    fn take_snapshot(&mut self, node: &NodeContext) {
        // A halted state can hold a part of the next entry.
        let position = self.replica.applied();
        if self.scrub.needs_snapshot(position.index)
            && !self.replica.log.is_halted()
            && let Some(running) = &mut self.scrub.comparison
        {
            let generation = self.replica.log.generation();
            let reader = RangeReader::new(&node.io.store, self.replica.id, generation, position, &running.range);
            running.stage = Stage::Reading(Box::new(reader));
        }
    }
}
