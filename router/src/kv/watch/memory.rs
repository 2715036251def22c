//! What one watch takes of the router's shared limits: memory, watched groups, and a permit to open.

use super::Watch;
use super::members::MEMBER_BYTES;
use fulcrum_server::pools::{Awaits, Charge};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Memory of an idle watch without its call, and the memory for each of its groups.
const WATCH_BYTES: usize = 3 * 1024;
const GROUP_BYTES: usize = MEMBER_BYTES + size_of::<usize>();
/// Further memory of an active group. [`WATCH_BYTES`] includes the first groups, because a map has room for them.
const ACTIVE_GROUP_BYTES: usize = 160;
pub(super) const ACTIVE_INCLUDED: usize = 8;
/// Memory of a transaction that the token lists as included in a snapshot.
pub(super) const INCLUDED_TRANSACTION_BYTES: usize = 32;
/// Memory of a step without its responses.
pub(super) const STEP_BYTES: usize = 4 * 1024;

/// Returns the memory of a watch of so many groups, of which some are active.
pub(super) fn memory_for(groups: usize, active: usize) -> usize {
    WATCH_BYTES + groups * GROUP_BYTES + active.saturating_sub(ACTIVE_INCLUDED) * ACTIVE_GROUP_BYTES
}

/// The shares of a running watch. Dropping it returns them.
pub(super) struct WatchMemory {
    watch: Arc<Watch>,
    /// The memory that the watch has charged to its connection.
    charge: Charge,
    /// How many groups this watch has added to the router's count of watched groups.
    counted_groups: usize,
    /// Holds the permits that limit how many watches open at once. Dropped when few groups are still active.
    opening: Option<oneshot::Sender<()>>,
}

impl Drop for WatchMemory {
    fn drop(&mut self) {
        self.set_counted_groups(0);
    }
}

impl WatchMemory {
    pub(super) fn new(watch: Arc<Watch>, charge: Charge, opening: Option<oneshot::Sender<()>>) -> Self {
        Self { watch, charge, counted_groups: 0, opening }
    }

    /// Charges a watch whose groups are all still active. It keeps its permits until its first message is queued.
    pub(super) fn charge_start(&mut self) {
        let groups = self.watch.output.token().groups.len();
        self.charge.renew(memory_for(groups, groups), Awaits::Cluster);
    }

    /// Updates the shares after groups have joined, left or become idle.
    pub(super) fn update(&mut self, groups: usize, active: usize) {
        if groups != self.counted_groups {
            self.set_counted_groups(groups);
        }

        let included = self.watch.output.token().included.len();
        let bytes = memory_for(groups, active) + included * INCLUDED_TRANSACTION_BYTES;
        if bytes != self.charge.bytes() {
            self.charge.renew(bytes, Awaits::Cluster);
        }

        if active <= ACTIVE_INCLUDED {
            self.opening = None;
        }
    }

    fn set_counted_groups(&mut self, groups: usize) {
        self.watch.watches.watched_groups.add(groups as i64 - self.counted_groups as i64);
        self.counted_groups = groups;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_supported_numbers_of_watches_fit_the_default_memory() {
        let call_with_headers = 3 * 1024 + 256;
        let pool = (256 << 20) / 16 * 6;
        assert!(10_000 * (call_with_headers + memory_for(127, ACTIVE_INCLUDED)) < pool);
        assert!(2_500 * (call_with_headers + memory_for(1_024, ACTIVE_INCLUDED)) < pool);
    }
}
