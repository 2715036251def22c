//! Divides the spare space of the disk among its users.
//!
//! The writes of clients come first, and stop only on a [full disk](full_disk). Incoming [`snapshots`] and the
//! [`copies`] of leaderless replicas wait until they fit. [`priorities`] decides what gives way to them.

mod copies;
mod deleted_data;
mod full_disk;
mod priorities;
mod reclaim;
mod shortage;
mod snapshots;

pub use priorities::DiskUse;

use crate::context::NodeContext;
use crate::replicas::Replicas;
use copies::{CopyAdmission, PendingCopy};
use deleted_data::DeletedData;
use fulcrum_placement::space::Fit;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::StateSize;
use fulcrum_types::{GroupId, Mono, NodeId, Now};
use full_disk::RoomAnnouncer;
use reclaim::Reclaimer;
use shortage::{ADMIT_TIGHT_AFTER, ShortageTimer};
use snapshots::{Admission, Offer, SnapshotAdmission};

/// The reservations of disk space, and the waits for it.
#[derive(Default)]
pub(super) struct DiskBudget {
    announcer: RoomAnnouncer,
    deleted_data: DeletedData,
    snapshots: SnapshotAdmission,
    copies: CopyAdmission,
    reclaimer: Reclaimer,
    shortage: ShortageTimer,
}

impl DiskBudget {
    /// Announces the room on this disk, and resumes the replicas that must react to a full one.
    pub(super) fn update_rooms(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        self.announcer.tick(node, replicas, now, self.reclaimable_bytes());
    }

    /// Records the size of the state that the primary of a suspended replica has.
    pub(super) fn note_size(
        &mut self,
        node: &NodeContext,
        replicas: &Replicas,
        now: Mono,
        from: NodeId,
        group: GroupId,
        size: StateSize,
    ) {
        if let Some(service) = replicas.service(group) {
            self.deleted_data.note(&node.io.store, service, now, from, size);
        }
    }

    /// Decides which transfers continue.
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        self.deleted_data.tick(node, replicas, now);
        self.snapshots.tick(node, replicas, now);
        self.admit_copies(node, replicas, now);
        self.reclaimer.tick(node, replicas, now.mono);
    }

    /// Decides whether a message may reach its replica. The sender repeats a message that is dropped.
    pub(super) fn admit(
        &mut self,
        node: &mut NodeContext,
        replicas: &mut Replicas,
        now: Now,
        from: NodeId,
        group: GroupId,
        message: &Message,
    ) -> bool {
        if !full_disk::has_room_for(node, group, &message.body) {
            return false;
        }
        match self.snapshots.inspect(replicas, now.mono, from, group, message) {
            Admission::Pass => true,
            Admission::Drop => false,
            Admission::NeedsSpace(offer) => self.admit_offer(node, replicas, now, &offer),
        }
    }

    /// The space that gives way before writes do, at the last measurement.
    pub(super) fn uses(&self) -> DiskUse {
        self.reclaimer.uses()
    }

    /// The sum of [`Self::uses`].
    fn reclaimable_bytes(&self) -> u64 {
        let DiskUse { surplus_history_bytes, reader_pin_bytes, history_bytes, backup_pin_bytes } = self.uses();
        surplus_history_bytes + reader_pin_bytes + history_bytes + backup_pin_bytes
    }

    pub(super) fn has_room_for_backfills(&self) -> bool {
        !self.reclaimer.pauses_backfills()
    }

    fn admit_offer(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, offer: &Offer) -> bool {
        let reserved_bytes = self.snapshots.reserved_bytes().saturating_add(self.copies.reserved_bytes());
        let has_room = Fit::of(reserved_bytes.saturating_add(offer.bytes()), node.io.store.spare_bytes()) == Fit::Ample;
        let is_alone = self.snapshots.is_idle() && reserved_bytes == 0;
        let is_admitted = has_room || (is_alone && offer.resolve_shortage(node, replicas, now, &mut self.shortage));

        if is_admitted {
            self.snapshots.begin(&node.io.store, now.mono, offer);
            self.shortage.end();
        } else {
            self.free_space(node, replicas, now, offer.bytes());
        }
        is_admitted
    }

    /// Decides which copies run until the next tick.
    fn admit_copies(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        let pending = copies::resume_all(replicas);
        if pending.is_empty() {
            self.copies = CopyAdmission::default();
            return;
        }

        let spare_bytes = node.io.store.spare_bytes().saturating_sub(self.snapshots.reserved_bytes());
        let (running, waiting) = pending.split_at(self.copies.admit(&pending, spare_bytes));
        debug_assert!(self.copies.reserved_bytes() <= spare_bytes, "the running copies must fit");
        let Some(&smallest) = waiting.first() else { return };
        copies::pause(replicas, waiting);

        self.free_space(node, replicas, now, smallest.growth_bytes);
        if running.is_empty() && self.snapshots.is_idle() {
            self.resolve_shortage_of_copy(node, now.mono, smallest, spare_bytes);
        }
    }

    /// Handles a copy that leaves too little headroom even alone.
    fn resolve_shortage_of_copy(&mut self, node: &mut NodeContext, now: Mono, copy: PendingCopy, spare_bytes: u64) {
        if self.shortage.note(now, spare_bytes) < ADMIT_TIGHT_AFTER {
            return;
        }
        if Fit::of(copy.growth_bytes, spare_bytes) == Fit::None {
            return self.shortage.report(node, now, copy.group, copy.growth_bytes);
        }

        self.copies.lower_headroom(spare_bytes - copy.growth_bytes);
        self.shortage.end();
    }

    /// Makes garbage, histories, pins and stalled snapshots give way to a transfer of `bytes`.
    fn free_space(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, bytes: u64) {
        node.io.store.want_space();
        self.reclaimer.make_room(now.mono, bytes);
        self.snapshots.abandon_stalled(node, replicas, now);
    }
}
