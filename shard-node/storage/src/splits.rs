//! What a backend does for the split of a group.
//!
//! A *fork* makes the state of a parent group the first state of a child group. Both then drop the keys of the other's
//! slots: see [`KeptSlots`].

use super::batch::Batch;
use super::kept_slots::{KeptSlots, SlotFilters};
use super::keys::Generation;
use fulcrum_types::GroupId;

/// How far a fork has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForkProgress {
    /// Nothing may read or write the child's state yet.
    Pending,
    /// The child's state is readable, and survives a crash.
    Durable,
    /// The child has no state, for example because the disk is full. Remove the child before another attempt.
    Failed,
}

/// The request for a fork.
#[derive(Clone)]
pub struct Fork {
    pub(super) parent: GroupId,
    pub(super) generation: Generation,
    pub(super) child: GroupId,
    /// The parent's changes above the backend, newest first.
    pub(super) newer: Vec<Batch>,
}

/// The part of a [`Backend`](super::Backend) that serves splits.
pub trait Splits {
    /// Returns the kept slots of all states. It reads nothing from the disk.
    fn slot_filters(&self) -> SlotFilters;

    /// Tells the backend that a state keeps fewer slots. It can drop the orphaned keys after the next checkpoint.
    fn expect_orphaned_keys(&mut self);

    /// Estimates the size of the orphaned keys of a state, in bytes. It is 0 only if none are left to drop.
    fn orphaned_bytes(&self, group: GroupId, generation: Generation, kept: &KeptSlots) -> u64;

    /// The backend's part of [`Store::bookkeeping_bytes`](super::Store::bookkeeping_bytes).
    fn bookkeeping_bytes(&self, group: GroupId) -> u64;

    /// See [`Store::prepare_fork`](super::Store::prepare_fork). The parent has `newer_bytes` above the backend.
    fn prepare_fork(&mut self, parent: GroupId, newer_bytes: u64) -> bool;

    /// Begins a fork. The next batch must be synced, and the fork does not become durable before it.
    fn fork(&mut self, fork: Fork);

    /// Returns [`ForkProgress::Failed`] for an unknown fork.
    fn fork_progress(&self, child: GroupId) -> ForkProgress;

    /// Forgets a fork. It may have become durable, so the next batch must clear the child's state.
    fn cancel_fork(&mut self, child: GroupId);
}
