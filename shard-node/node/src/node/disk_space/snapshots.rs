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
//! | the same, and a damaged replica would have room without its state | [rebuilds](crate::node::damage) that replica |
//! | an offer waits, and a running snapshot has received no new chunk for 15 s | abandons that snapshot |
//! | the disk has been full for 15 s | abandons the running snapshots, so that writes resume |
//!
//! The replica's core decides whether deleting the old state is safe. The running [copies](super::copies) of
//! leaderless replicas count like running snapshots.

use super::shortage::{ADMIT_TIGHT_AFTER, SHORTAGE_LIFETIME, ShortageTimer};
use crate::context::NodeContext;
use crate::event::Observation;
use crate::replicas::Replicas;
use fulcrum_placement::space::Fit;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Message, TransferId};
use fulcrum_storage::{Fullness, StagingProgress, Store};
use fulcrum_types::{GroupId, Mono, NodeId, Now};
use std::collections::BTreeMap;
use std::time::Duration;

const DELETE_STATE_AFTER: Duration = Duration::from_secs(3);
const ABANDON_AFTER: Duration = Duration::from_secs(15);
/// The node drops the offers of a group for this long after its snapshot has stalled. The waiting snapshot can need
/// [`ADMIT_TIGHT_AFTER`] for its admission.
const PAUSE_AFTER_STALL: Duration = Duration::from_secs(15);

/// The snapshots that this node receives.
#[derive(Default)]
pub(super) struct SnapshotAdmission {
    running: BTreeMap<GroupId, RunningSnapshot>,
    /// The last snapshot of each group, if it was abandoned. The next offer may be too low again.
    abandoned: BTreeMap<GroupId, AbandonedSnapshot>,
    full_since: Option<Mono>,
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

/// What the node does with a message.
pub(super) enum Admission<'a> {
    Pass,
    Drop,
    /// The message begins a snapshot, and passes only if that fits.
    NeedsSpace(Offer<'a>),
}

/// The first message of a snapshot that is not admitted yet.
pub(super) struct Offer<'a> {
    from: NodeId,
    group: GroupId,
    message: &'a Message,
    chunk: (TransferId, u64),
    offered_bytes: u64,
    /// The expected size.
    bytes: u64,
    /// The primary commits without this replica.
    is_dispensable: bool,
}

impl SnapshotAdmission {
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// The expected size of all running snapshots.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.running.values().map(|snapshot| snapshot.bytes).fold(0, u64::saturating_add)
    }

    /// Classifies a message, and notes the progress of its snapshot. Only an offer or an early last part is refused.
    pub(super) fn inspect<'a>(
        &mut self,
        replicas: &Replicas,
        now: Mono,
        from: NodeId,
        group: GroupId,
        message: &'a Message,
    ) -> Admission<'a> {
        let Body::Snapshot { transfer, chunk, .. } = &message.body else { return Admission::Pass };
        let progress = replicas.get(group).map(|replica| replica.storage().staging_progress());
        if chunk.number > 0 && chunk.last.is_some() && progress == Some(StagingProgress::Syncing) {
            return Admission::Drop;
        }

        // A new snapshot takes the place of the running one.
        if let Some(running) = self.running.get_mut(&group) {
            running.note_chunk(now, *transfer, chunk.number);
            return Admission::Pass;
        }
        let Some(offer) = &chunk.offer else { return Admission::Pass };
        if !replicas.is_running(group) {
            return Admission::Pass;
        }

        let abandoned = self.abandoned.get(&group);
        if abandoned.is_some_and(|abandoned| now < abandoned.paused_until) {
            return Admission::Drop;
        }
        let bytes = abandoned.map_or(offer.bytes, |abandoned| abandoned.expected_bytes(offer.bytes));
        Admission::NeedsSpace(Offer {
            from,
            group,
            message,
            chunk: (*transfer, chunk.number),
            offered_bytes: offer.bytes,
            bytes,
            is_dispensable: offer.is_dispensable,
        })
    }

    /// Reserves the space for an admitted snapshot.
    pub(super) fn begin(&mut self, store: &Store, now: Mono, offer: &Offer) {
        debug_assert!(!self.running.contains_key(&offer.group), "a replica receives one snapshot at a time");
        debug_assert!(offer.bytes >= offer.offered_bytes, "the reservation must cover the offer");
        let snapshot = RunningSnapshot {
            offered_bytes: offer.offered_bytes,
            bytes: offer.bytes,
            old_bytes: store.state_bytes(offer.group),
            newest_chunk: offer.chunk,
            progressed_at: now,
        };
        self.running.insert(offer.group, snapshot);
        self.abandoned.remove(&offer.group);
    }

    /// Frees the space of the snapshots that make no progress. Only a shortage justifies that, because a stalled
    /// snapshot can otherwise continue where it has stopped.
    pub(super) fn abandon_stalled(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        let is_stalled =
            |_: &GroupId, snapshot: &mut RunningSnapshot| now.mono.since(snapshot.progressed_at) >= ABANDON_AFTER;
        let stalled: Vec<_> = self.running.extract_if(.., is_stalled).collect();

        for (group, RunningSnapshot { offered_bytes, .. }) in stalled {
            let paused_until = now.mono + PAUSE_AFTER_STALL;
            self.abandoned.insert(group, AbandonedSnapshot { paused_until, offered_bytes, least_bytes: 0 });
            replicas.control(node, now, group, Input::AbandonSnapshot);
        }
    }

    /// Forgets the snapshots that have ended, and abandons those that keep the disk full.
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        debug_assert!(
            self.running.keys().all(|group| !self.abandoned.contains_key(group)),
            "an abandoned snapshot must reserve no space"
        );
        self.running.retain(|group, _| replicas.get(*group).is_some_and(|replica| replica.storage().has_leftovers()));
        self.abandoned.retain(|group, _| replicas.is_running(*group));

        if self.running.is_empty() || node.io.store.fullness() == Fullness::Normal {
            self.full_since = None;
            return;
        }
        if now.mono.since(*self.full_since.get_or_insert(now.mono)) < ABANDON_AFTER {
            return;
        }

        for (group, snapshot) in std::mem::take(&mut self.running) {
            let received_bytes = node.io.store.state_bytes(group).saturating_sub(snapshot.old_bytes);
            let least_bytes = received_bytes + received_bytes / 8;
            let abandoned =
                AbandonedSnapshot { paused_until: now.mono, offered_bytes: snapshot.offered_bytes, least_bytes };
            self.abandoned.insert(group, abandoned);
            replicas.control(node, now, group, Input::AbandonSnapshot);
        }
    }
}

impl Offer<'_> {
    /// The expected size of the snapshot.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Handles an offer that leaves too little room even alone. Returns whether to admit it all the same.
    pub(super) fn resolve_shortage(
        &self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        now: Now,
        shortage: &mut ShortageTimer,
    ) -> bool {
        let Self { group, bytes, .. } = *self;
        let spare_bytes = node.io.store.spare_bytes();
        let waited = shortage.note(now.mono, spare_bytes);
        if waited >= ADMIT_TIGHT_AFTER && Fit::of(bytes, spare_bytes) >= Fit::Tight {
            return true;
        }

        let old_bytes = node.io.store.state_bytes(group);
        let may_delete = replicas.damaged().get(&group).is_none_or(|damage| damage.has_intact_peer(now.mono));
        let should_delete = may_delete && Fit::of(bytes, spare_bytes.saturating_add(old_bytes)) >= Fit::Tight;
        if waited >= DELETE_STATE_AFTER && should_delete {
            self.make_room(node, replicas, now);
        }
        if waited >= ADMIT_TIGHT_AFTER
            && should_delete
            && self.is_dispensable
            && let Some(damage) = replicas.damage_mut(group)
        {
            damage.want_rebuild_until(now.mono + SHORTAGE_LIFETIME);
        }
        if waited >= ADMIT_TIGHT_AFTER {
            shortage.report(node, now.mono, group, bytes);
        }
        false
    }

    /// Asks the replica to delete its old state, and reports if it has done so.
    fn make_room(&self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        let Self { from, group, .. } = *self;
        let data_id = |replicas: &Replicas| Some(replicas.get(group)?.storage().last_hard_state()?.data);
        let before = data_id(replicas);
        replicas.control(node, now, group, Input::MakeRoom { from, offer: self.message.clone() });
        if data_id(replicas) != before {
            let reason = "deleted the outdated state, because the disk has no room for a snapshot beside it";
            node.observe(Observation::NewData { group, reason });
        }
    }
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
