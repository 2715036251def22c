//! Admits the snapshots that this node receives, so that they do not fill its disk.
//!
//! A replica stores a snapshot beside its old state. A large snapshot therefore begins with an *offer*, which states
//! its size. The node drops an offer that it has no room for, and the sender repeats it about once per second.
//!
//! | situation | the node |
//! | --- | --- |
//! | the running snapshots and the new one have [ample room](Fit::Ample) | admits it |
//! | none is running, and the spare space has not grown for 3 s | asks the replica to delete its old state, if that helps |
//! | the same for 10 s | admits the snapshot if it fits at all, or reports that it waits |
//! | the same, and a damaged replica would have room without its state | [rebuilds](super::damage) that replica |
//! | an offer waits, and a running snapshot has received no new chunk for 15 s | abandons that snapshot |
//! | the disk has been full for 15 s | abandons the running snapshots, so that writes resume |
//!
//! The replica's core decides whether deleting the old state is safe. The running [copies](super::copy_admission) of
//! leaderless replicas count like running snapshots.

use super::Node;
use crate::event::Observation;
use fulcrum_cluster::placement::STALLED_AFTER;
use fulcrum_cluster::space::Fit;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Message, TransferId};
use fulcrum_storage::{Fullness, StagingProgress};
use fulcrum_types::{DataId, GroupId, Mono, NodeId, Now};
use std::collections::BTreeMap;
use std::time::Duration;

const DELETE_STATE_AFTER: Duration = Duration::from_secs(3);
pub(super) const ADMIT_TIGHT_AFTER: Duration = Duration::from_secs(10);
const ABANDON_AFTER: Duration = Duration::from_secs(15);
/// The node drops the offers of a group for this long after its snapshot has stalled. The waiting snapshot can need
/// [`ADMIT_TIGHT_AFTER`] for its admission.
const PAUSE_AFTER_STALL: Duration = Duration::from_secs(15);
/// A shortage is over if no offer was dropped for this long.
const SHORTAGE_LIFETIME: Duration = Duration::from_secs(5);
/// The node reports a shortage at most this often.
const REPORT_EVERY: Duration = Duration::from_secs(60);

const _: () = assert!(
    2 * ADMIT_TIGHT_AFTER.as_millis() < STALLED_AFTER.as_millis(),
    "a tight snapshot must begin before placement replaces its learner"
);

/// The snapshots that this node receives.
#[derive(Default)]
pub(super) struct SnapshotAdmission {
    running: BTreeMap<GroupId, RunningSnapshot>,
    /// The last snapshot of each group, if it was abandoned. The next offer may be too low again.
    abandoned: BTreeMap<GroupId, AbandonedSnapshot>,
    shortage: Option<Shortage>,
    full_since: Option<Mono>,
    next_report: Mono,
}

struct RunningSnapshot {
    /// The size in the offer.
    offered_bytes: u64,
    /// The expected size.
    bytes: u64,
    /// The size of the replica's state before the snapshot.
    old_bytes: u64,
    /// The transfer and the number of the newest chunk, and when the last new chunk arrived.
    newest_chunk: (TransferId, u64),
    progressed_at: Mono,
}

impl RunningSnapshot {
    /// Offers and repeated chunks are no progress, because a sender that hears no response repeats them forever.
    fn note_chunk(&mut self, now: Mono, transfer: TransferId, number: u64) {
        let (newest_transfer, newest_number) = self.newest_chunk;
        if number > 0 && (transfer != newest_transfer || number > newest_number) {
            self.newest_chunk = (transfer, number);
            self.progressed_at = now;
        }
    }
}

struct AbandonedSnapshot {
    /// The node drops the group's offers until then.
    paused_until: Mono,
    offered_bytes: u64,
    /// The snapshot had at least this size.
    least_bytes: u64,
}

impl AbandonedSnapshot {
    /// The expected size of the next snapshot. It shrinks in proportion to the offer, so that deletes can make it fit.
    fn expected_bytes(&self, offered_bytes: u64) -> u64 {
        let remaining_part = (offered_bytes as f64 / self.offered_bytes.max(1) as f64).min(1.0);
        offered_bytes.max((self.least_bytes as f64 * remaining_part) as u64)
    }
}

/// A time in which offers wait although no snapshot is running.
struct Shortage {
    /// The most spare space so far, and when the disk reached it.
    spare_bytes: u64,
    grown_at: Mono,
    last_offer: Mono,
}

impl SnapshotAdmission {
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// The expected size of all running snapshots.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.running.values().map(|snapshot| snapshot.bytes).fold(0, u64::saturating_add)
    }

    pub(super) fn end_shortage(&mut self) {
        self.shortage = None;
    }

    /// Records an offer or a copy that waits. Returns for how long the spare space has not grown.
    pub(super) fn note_shortage(&mut self, now: Mono, spare_bytes: u64) -> Duration {
        self.shortage.take_if(|shortage| {
            spare_bytes > shortage.spare_bytes || now.since(shortage.last_offer) > SHORTAGE_LIFETIME
        });
        let shortage = self.shortage.get_or_insert(Shortage { spare_bytes, grown_at: now, last_offer: now });
        shortage.last_offer = now;
        now.since(shortage.grown_at)
    }
}

impl Node {
    /// Decides whether a message may reach its replica. Only an offer or an early last part can be refused.
    pub(super) fn admit_snapshot(&mut self, now: Now, from: NodeId, group: GroupId, message: &Message) -> bool {
        let Body::Snapshot { transfer, chunk, .. } = &message.body else { return true };
        let progress = self.replicas.get(&group).map(|replica| replica.storage().staging_progress());
        if chunk.number > 0 && chunk.last.is_some() && progress == Some(StagingProgress::Syncing) {
            return false;
        }

        // A new snapshot takes the place of the running one.
        if let Some(running) = self.snapshots.running.get_mut(&group) {
            running.note_chunk(now.mono, *transfer, chunk.number);
            return true;
        }
        let Some(offer) = &chunk.offer else { return true };
        if !self.replicas.contains_key(&group) {
            return true;
        }

        let abandoned = self.snapshots.abandoned.get(&group);
        if abandoned.is_some_and(|abandoned| now.mono < abandoned.paused_until) {
            return false;
        }
        let bytes = abandoned.map_or(offer.bytes, |abandoned| abandoned.expected_bytes(offer.bytes));
        let spare_bytes = self.context.io.store.spare_bytes();
        let reserved_bytes = self.snapshots.reserved_bytes().saturating_add(self.copies.reserved_bytes());
        let has_room = Fit::of(reserved_bytes.saturating_add(bytes), spare_bytes) == Fit::Ample;
        let is_alone = self.snapshots.is_idle() && reserved_bytes == 0;
        let is_admitted = has_room || (is_alone && self.resolve_shortage(now, from, group, message, bytes));
        if !is_admitted {
            self.context.io.store.want_space();
            self.history.make_room(now.mono, bytes);
            self.abandon_stalled_snapshots(now);
            return false;
        }

        let snapshot = RunningSnapshot {
            offered_bytes: offer.bytes,
            bytes,
            old_bytes: self.context.io.store.state_bytes(group),
            newest_chunk: (*transfer, chunk.number),
            progressed_at: now.mono,
        };
        self.snapshots.running.insert(group, snapshot);
        self.snapshots.abandoned.remove(&group);
        self.snapshots.end_shortage();
        true
    }

    /// Frees the space of the snapshots that make no progress. Only a shortage justifies that, because a stalled
    /// snapshot can otherwise continue where it has stopped.
    pub(super) fn abandon_stalled_snapshots(&mut self, now: Now) {
        let is_stalled =
            |_: &GroupId, snapshot: &mut RunningSnapshot| now.mono.since(snapshot.progressed_at) >= ABANDON_AFTER;
        let stalled: Vec<_> = self.snapshots.running.extract_if(.., is_stalled).collect();

        for (group, RunningSnapshot { offered_bytes, .. }) in stalled {
            let paused_until = now.mono + PAUSE_AFTER_STALL;
            self.snapshots.abandoned.insert(group, AbandonedSnapshot { paused_until, offered_bytes, least_bytes: 0 });
            self.control(now, group, Input::AbandonSnapshot);
        }
    }

    /// Reports that a snapshot or a copy of `bytes` does not fit, unless the last report is recent.
    pub(super) fn report_shortage(&mut self, now: Mono, group: GroupId, bytes: u64) {
        if now >= self.snapshots.next_report {
            self.snapshots.next_report = now + REPORT_EVERY;
            let spare_bytes = self.context.io.store.spare_bytes();
            self.context.observe(Observation::SnapshotLacksSpace { group, bytes, spare_bytes });
        }
    }

    /// Handles an offer of `bytes` that leaves too little room even alone. Returns whether to admit it all the same.
    fn resolve_shortage(&mut self, now: Now, from: NodeId, group: GroupId, message: &Message, bytes: u64) -> bool {
        let spare_bytes = self.context.io.store.spare_bytes();
        let waited = self.snapshots.note_shortage(now.mono, spare_bytes);
        if waited >= ADMIT_TIGHT_AFTER && Fit::of(bytes, spare_bytes) >= Fit::Tight {
            return true;
        }

        let old_bytes = self.context.io.store.state_bytes(group);
        let may_delete = !self.damaged.contains_key(&group) || self.has_intact_peer(now.mono, group);
        let should_delete = may_delete && Fit::of(bytes, spare_bytes.saturating_add(old_bytes)) >= Fit::Tight;
        if waited >= DELETE_STATE_AFTER && should_delete {
            self.make_room(now, from, group, message.clone());
        }
        if waited >= ADMIT_TIGHT_AFTER
            && should_delete
            && is_dispensable(message)
            && let Some(damage) = self.damaged.get_mut(&group)
        {
            damage.want_rebuild_until(now.mono + SHORTAGE_LIFETIME);
        }
        if waited >= ADMIT_TIGHT_AFTER {
            self.report_shortage(now.mono, group, bytes);
        }
        false
    }

    /// Asks a replica to delete its old state, and reports if it has done so.
    fn make_room(&mut self, now: Now, from: NodeId, group: GroupId, offer: Message) {
        let before = self.data_id(group);
        self.control(now, group, Input::MakeRoom { from, offer });
        if self.data_id(group) != before {
            let reason = "deleted the outdated state, because the disk has no room for a snapshot beside it";
            self.context.observe(Observation::NewData { group, reason });
        }
    }

    fn data_id(&self, group: GroupId) -> Option<DataId> {
        Some(self.replicas.get(&group)?.storage().last_hard_state()?.data)
    }

    /// Forgets the snapshots that have ended, and abandons those that keep the disk full.
    pub(super) fn tick_snapshots(&mut self, now: Now) {
        let Self { snapshots, replicas, .. } = self;
        snapshots
            .running
            .retain(|group, _| replicas.get(group).is_some_and(|replica| replica.storage().has_leftovers()));
        snapshots.abandoned.retain(|group, _| replicas.contains_key(group));

        if snapshots.running.is_empty() || self.context.io.store.fullness() == Fullness::Normal {
            snapshots.full_since = None;
            return;
        }
        if now.mono.since(*snapshots.full_since.get_or_insert(now.mono)) < ABANDON_AFTER {
            return;
        }

        for (group, snapshot) in std::mem::take(&mut snapshots.running) {
            let received_bytes = self.context.io.store.state_bytes(group).saturating_sub(snapshot.old_bytes);
            let least_bytes = received_bytes + received_bytes / 8;
            let abandoned =
                AbandonedSnapshot { paused_until: now.mono, offered_bytes: snapshot.offered_bytes, least_bytes };
            self.snapshots.abandoned.insert(group, abandoned);
            self.control(now, group, Input::AbandonSnapshot);
        }
    }
}

/// Whether the message has an offer from a primary that commits without this replica.
fn is_dispensable(message: &Message) -> bool {
    let Body::Snapshot { chunk, .. } = &message.body else { return false };
    chunk.offer.as_ref().is_some_and(|offer| offer.is_dispensable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_lower_the_expected_size_after_an_abandoned_snapshot() {
        let abandoned = AbandonedSnapshot { paused_until: Mono(0), offered_bytes: 100, least_bytes: 300 };
        assert_eq!([50, 100, 200, 400].map(|offered| abandoned.expected_bytes(offered)), [150, 300, 300, 400]);
    }
}
