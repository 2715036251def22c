//! The space of pins on a simulated disk. A pin costs those of its records that were since replaced or deleted.

use super::{Disk, bounds};
use crate::keys::group_range;
use crate::pins::{HeldSpace, PinCosts};
use crate::space::Space;

impl Disk {
    /// Pins cost nothing on a disk without a capacity.
    pub(super) fn pin_costs(&self) -> PinCosts {
        let mut costs = PinCosts::default();
        if self.capacity.is_none() {
            return costs;
        }

        let state = &self.spaces[Space::State as usize];
        for (id, pinned) in &self.pins {
            let records = pinned.range(bounds(&group_range(id.group)));
            let replaced = records.filter(|(key, value)| state.get(*key) != Some(*value));
            let bytes = replaced.map(|(key, value)| (key.len() + value.len()) as u64).sum();
            costs.add(id.clone(), Vec::new(), HeldSpace { bytes, is_written: true });
        }
        costs
    }
}
