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
//! [snapshots]: super::snapshot_admission

use super::Node;
use super::hosted::HostedReplica;
use super::snapshot_admission::ADMIT_TIGHT_AFTER;
use fulcrum_cluster::space::{self, Fit};
use fulcrum_types::{GroupId, Now};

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
struct PendingCopy {
    growth_bytes: u64,
    group: GroupId,
}

impl CopyAdmission {
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes
    }

    /// Returns how many of the sorted `copies` may run.
    fn admit(&mut self, copies: &[PendingCopy], spare_bytes: u64) -> usize {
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
}

impl Node {
    /// Decides which copies run until the next tick.
    pub(super) fn tick_copies(&mut self, now: Now) {
        let copies = self.collect_copies();
        if copies.is_empty() {
            self.copies = CopyAdmission::default();
            return;
        }

        let spare_bytes = self.context.io.store.spare_bytes().saturating_sub(self.snapshots.reserved_bytes());
        let (running, waiting) = copies.split_at(self.copies.admit(&copies, spare_bytes));
        let Some(&smallest) = waiting.first() else { return };
        for copy in waiting {
            if let Some(HostedReplica::Leaderless(service)) = self.replicas.get_mut(&copy.group) {
                service.set_transfer_admitted(false);
            }
        }

        self.context.io.store.want_space();
        self.history.make_room(now.mono, smallest.growth_bytes);
        self.abandon_stalled_snapshots(now);
        if running.is_empty() && self.snapshots.is_idle() {
            self.resolve_shortage_of_copy(now, smallest, spare_bytes);
        }
    }

    /// Ends all pauses, and returns the copies in their order.
    fn collect_copies(&mut self) -> Vec<PendingCopy> {
        let mut copies = Vec::new();
        for (&group, replica) in &mut self.replicas {
            let HostedReplica::Leaderless(service) = replica else { continue };
            service.set_transfer_admitted(true);
            if let Some(growth_bytes) = service.transfer_growth() {
                copies.push(PendingCopy { growth_bytes, group });
            }
        }
        copies.sort_unstable();
        copies
    }

    /// Handles a copy that leaves too little headroom even alone.
    fn resolve_shortage_of_copy(&mut self, now: Now, copy: PendingCopy, spare_bytes: u64) {
        if self.snapshots.note_shortage(now.mono, spare_bytes) < ADMIT_TIGHT_AFTER {
            return;
        }
        if Fit::of(copy.growth_bytes, spare_bytes) == Fit::None {
            return self.report_shortage(now.mono, copy.group, copy.growth_bytes);
        }

        self.copies.headroom_bytes = Some(space::headroom_bytes(spare_bytes - copy.growth_bytes));
        self.snapshots.end_shortage();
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
