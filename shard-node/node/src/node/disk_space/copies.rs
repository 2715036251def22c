//! Admits the full copies and long repairs of leaderless replicas, so that they do not fill the disk.
//!
//! Such a *copy* merges its pages into the replica's state. It needs room for the data that the replica lacks, and the
//! objects that it replaces stay on the disk until a merge. The node therefore decides again at every tick.
//!
//! | situation | the node |
//! | --- | --- |
//! | copies begin | keeps a quarter of the spare space as *headroom* for the writes of clients |
//! | the rest of a copy fits beside the headroom, the running [snapshots] and the smaller copies | lets it run |
//! | otherwise | pauses it, and asks the store to remove garbage |
//! | no copy runs, and the spare space has not grown for 10 s | lowers the headroom if one fits at all, or reports it |
//!
//! [snapshots]: super::snapshots

use crate::replicas::{HostedReplica, Replicas};
use fulcrum_placement::space;
use fulcrum_types::GroupId;

/// The space for the copies of this node.
#[derive(Default)]
pub(super) struct CopyAdmission {
    /// `None` while no replica needs a copy.
    headroom_bytes: Option<u64>,
    /// The expected growth of the running copies.
    reserved_bytes: u64,
}

/// A copy that runs or waits. The order puts the one that is closest to its end first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PendingCopy {
    pub(super) growth_bytes: u64,
    pub(super) group: GroupId,
}

impl CopyAdmission {
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    /// Returns how many of the sorted `copies` may run.
    pub(super) fn admit(&mut self, copies: &[PendingCopy], spare_bytes: u64) -> usize {
        debug_assert!(copies.is_sorted(), "the smallest copy must come first");

        // The headroom grows again when the disk has more space than all copies need.
        let surplus_bytes = copies.iter().fold(spare_bytes, |left, copy| left.saturating_sub(copy.growth_bytes));
        let headroom_bytes = self.headroom_bytes.get_or_insert(space::headroom_bytes(spare_bytes));
        *headroom_bytes = (*headroom_bytes).max(space::headroom_bytes(surplus_bytes));
        let room_bytes = spare_bytes.saturating_sub(*headroom_bytes);

        self.reserved_bytes = 0;
        for (count, copy) in copies.iter().enumerate() {
            if copy.growth_bytes >= room_bytes - self.reserved_bytes {
                return count;
            }
            self.reserved_bytes += copy.growth_bytes;
        }
        copies.len()
    }

    /// Takes the headroom from the space that remains after a tight copy.
    pub(super) fn lower_headroom(&mut self, remaining_bytes: u64) {
        debug_assert_eq!(self.reserved_bytes, 0, "a tight copy must run alone");
        self.headroom_bytes = Some(space::headroom_bytes(remaining_bytes));
    }
}

/// Ends all pauses, and returns the copies in their order.
pub(super) fn resume_all(replicas: &mut Replicas) -> Vec<PendingCopy> {
    let mut copies = Vec::new();
    for (&group, replica) in replicas.iter_mut() {
        let HostedReplica::Leaderless(service) = replica else { continue };
        service.set_transfer_admitted(true);
        if let Some(growth_bytes) = service.transfer_growth() {
            copies.push(PendingCopy { growth_bytes, group });
        }
    }
    copies.sort_unstable();
    copies
}

/// Pauses copies that [`resume_all`] has just returned.
pub(super) fn pause(replicas: &mut Replicas, copies: &[PendingCopy]) {
    for copy in copies {
        match replicas.get_mut(copy.group) {
            Some(HostedReplica::Leaderless(service)) => service.set_transfer_admitted(false),
            _ => debug_assert!(false, "only a running leaderless replica has a copy"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copies<const N: usize>(sizes: [u64; N]) -> [PendingCopy; N] {
        sizes.map(|growth_bytes| PendingCopy { growth_bytes, group: GroupId(1) })
    }

    #[test]
    fn copies_run_only_while_they_fit_together() {
        let mut admission = CopyAdmission::default();
        assert_eq!(admission.admit(&copies([30, 40, 40]), 100), 2);
        assert_eq!(admission.reserved_bytes(), 70);
    }

    #[test]
    fn copies_without_growth_pause_while_their_garbage_takes_the_headroom() {
        let mut admission = CopyAdmission::default();
        let running = [100, 26, 25, 60].map(|spare_bytes| admission.admit(&copies([0, 0]), spare_bytes));
        assert_eq!(running, [2, 2, 0, 2]);
    }
}
