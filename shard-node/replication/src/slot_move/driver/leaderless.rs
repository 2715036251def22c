//! The additional steps of a move between leaderless groups.
//!
//! A *seal* pauses a batch of slots: the source stops serving them, so that the driver can copy their last changes.
//!
//! A leaderless group has no log, so the cluster map holds its seal and its slots. Any change of the move's record ends
//! that seal. A leaderless group also responds only while all its replicas run, so no step that ends a pause of slots
//! may wait for it.
//!
//! A driver *opens* a move at the destination, and *claims* it by writing its id into the move's record.

use super::{Driver, Settings};
use crate::slot_move::batch::{Batch, Stage};
use crate::slot_move::contract::Effect;
use fulcrum_types::{Mono, MoveAssignment, MoveChange, SlotMove};
use std::time::Duration;

/// Page size for leaderless groups. The destination turns each key of a page into a write of its own.
const LEADERLESS_PAGE_BYTES: u32 = 256 << 10;
/// Batch size for leaderless groups. Each batch waits for all replicas and can change the cluster map twice.
const LEADERLESS_BATCH_SLOTS: usize = 64;
/// Routers end a seal in the cluster map after 3 s. The driver renews it after this time if the last pass is not over.
const RENEW_SEAL_AFTER: Duration = Duration::from_secs(1);

impl Settings {
    /// Returns the default settings for a move.
    #[must_use]
    pub fn for_move(assignment: &MoveAssignment) -> Self {
        if assignment.is_leaderless {
            return Self { batch_slots: LEADERLESS_BATCH_SLOTS, burst_bytes: LEADERLESS_PAGE_BYTES, burst_pages: 1 };
        }
        Self::default()
    }
}

impl Batch {
    /// Goes back to sealing if the seal in the cluster map is old. The slots stay sealed, and the pass continues.
    pub(crate) fn reseal_if_old(&mut self, now: Mono) {
        let is_in_last_pass = matches!(self.stage, Stage::Sealed(_)) && self.is_within_pass();
        let is_old = self.sealed_in_map_at.is_some_and(|at| now.since(at) >= RENEW_SEAL_AFTER);
        if is_in_last_pass && is_old {
            self.sealed_in_map_at = None;
            self.stage = Stage::Sealing { since: now };
        }
    }

    /// Whether `record` holds the seal that the driver `driver` has requested for this batch.
    pub(crate) fn is_sealed_by(&self, record: &SlotMove, driver: u64) -> bool {
        self.stage != Stage::CatchingUp && record.sealed == self.slots && record.driver == driver
    }
}

impl Driver {
    /// Ends a seal that belongs to no batch of this driver, without a response from a leaderless source.
    pub(crate) fn claim_to_end_foreign_seal(&self) -> Option<Effect> {
        let record = &self.assignment.record;
        if !self.assignment.is_leaderless || self.has_lost_progress {
            return None;
        }

        // A claim changes the record, which ends the seal.
        let is_own = self.batch.as_ref().is_some_and(|batch| batch.is_sealed_by(record, self.id));
        if record.sealed.is_empty() || is_own {
            return None;
        }
        Some(self.change_record(MoveChange::Claim { driver: self.id }))
    }

    /// Whether the driver must open the move before its claim. A leaderless destination accepts a move only in round 0.
    /// In a later round, it may hold imports that it has forgotten.
    pub(crate) fn opens_before_claim(&self) -> bool {
        self.assignment.is_leaderless && self.assignment.record.round == 0 && self.destination.is_none()
    }

    /// Whether the cluster map must seal the batch before the source can confirm the seal.
    pub(crate) fn must_seal_in_map(&self, batch: &Batch) -> bool {
        let is_sealed = batch.sealed_in_map_at.is_some() && batch.is_sealed_by(&self.assignment.record, self.id);
        self.assignment.is_leaderless && !is_sealed
    }
}
