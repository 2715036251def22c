//! The additional steps of a move whose source or destination is leaderless.
//!
//! A leaderless group has no log, so the cluster map holds its seal and its slots. Any change of the move's record ends
//! that seal. A leaderless group also responds only while all its replicas run, so no step that ends a pause of slots
//! may wait for it.

use crate::batch::{Batch, Stage};
use crate::contract::Effect;
use crate::driver::{Driver, Settings};
use fulcrum_types::{MoveAssignment, MoveChange, MoveStep, SlotMove};

/// Page size if a group is leaderless. Its replica turns each key of a page into a write of its own.
const LEADERLESS_PAGE_BYTES: u32 = 256 << 10;
/// Batch size if a group is leaderless. Each batch then waits for all replicas and can change the cluster map twice.
const LEADERLESS_BATCH_SLOTS: usize = 64;

impl Settings {
    /// Returns the default settings for a move.
    #[must_use]
    pub fn for_move(assignment: &MoveAssignment) -> Self {
        let mut settings = Self::default();
        if assignment.from_leaderless || assignment.to_leaderless {
            (settings.page_bytes, settings.batch_slots) = (LEADERLESS_PAGE_BYTES, LEADERLESS_BATCH_SLOTS);
        }
        settings
    }
}

impl Batch {
    /// Whether `record` holds the seal that the driver `driver` has requested for this batch.
    pub(crate) fn is_sealed_by(&self, record: &SlotMove, driver: u64) -> bool {
        self.stage != Stage::CatchingUp && record.sealed == self.slots && record.driver == driver
    }
}

impl Driver {
    /// Ends a pause of slots without a response from a leaderless source.
    pub(crate) fn end_pause_without_source(&self) -> Option<Effect> {
        let record = &self.assignment.record;
        if !self.assignment.from_leaderless || self.is_broken {
            return None;
        }
        let is_adopted = |round| self.adoption.is_some_and(|(adopted, _)| adopted == round);
        if let Some(seal) = record.decided.filter(|seal| !is_adopted(seal.round)) {
            let from = record.from;
            return Some(self.call(record.to, MoveStep::Adopt { from, seal }));
        }
        let is_own = (self.batch.as_ref()).is_some_and(|batch| batch.is_sealed_by(record, self.id));
        (!record.sealed.is_empty() && !is_own).then(|| self.store(MoveChange::Claim { driver: self.id }))
    }

    /// Whether the driver must open the move before its claim. A leaderless destination accepts a move only in round 0.
    /// In a later round, it may hold imports that it has forgotten.
    pub(crate) fn opens_before_claim(&self) -> bool {
        self.assignment.to_leaderless && self.assignment.record.round == 0 && self.destination.is_none()
    }

    /// Whether the cluster map must seal the batch before the source can confirm the seal.
    pub(crate) fn must_seal_in_map(&self, batch: &Batch) -> bool {
        self.assignment.from_leaderless && !batch.is_sealed_by(&self.assignment.record, self.id)
    }
}
