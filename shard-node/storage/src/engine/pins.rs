//! The pins of a data directory.
//!
//! A pin shares the tables of its group. When it is *due*, `maintenance` writes the changes that were only in memory as
//! one more table, and lists the pin in the manifest. It does so before the next checkpoint. After a crash, a replica
//! therefore either finds a due pin, or applies the entry that created it again.
//!
//! A pin that is released before it is due costs no write. All pins become due when the store closes.

use crate::batch::Batch;
use crate::pins::{PinId, PinRoom};
use crate::tables::Trees;
use bytes::Bytes;
use fulcrum_types::{GroupId, Mono};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// Room is scarce once the pins have as many changes in memory as this number of checkpoints.
const SCARCE_CHECKPOINTS: u64 = 3;
/// Lower limit of [`Pins::scarce_bytes`].
const SCARCE_BYTES_MIN: u64 = 24 * 1024 * 1024;
/// The budget for writing pins. Each writes its own copy of the changes, and checkpoints wait for that.
const WRITE_BYTES_PER_MS: u64 = 32 * 1024;
/// Room is scarce while the writes are further ahead of their budget than this.
const WRITE_BURST: Duration = Duration::from_secs(8);

/// What a pin needs of the disk.
pub(crate) struct PinContents {
    pub(crate) id: PinId,
    pub(crate) unwritten_bytes: u64,
    trees: Trees,
}

impl PinContents {
    pub(crate) fn table_count(&self) -> usize {
        self.trees.values().map(|tree| tree.tables().count()).sum()
    }

    pub(crate) fn files(&self) -> BTreeSet<u64> {
        self.trees.values().flat_map(|tree| tree.tables()).map(|table| table.file).collect()
    }
}

/// The state that a pin holds.
#[derive(Clone)]
pub(crate) struct Pin {
    /// The changes above `trees`, newest first. Empty once the pin is durable.
    pub(crate) layers: Vec<Arc<Batch>>,
    pub(crate) trees: Trees,
    pub(crate) due_at: Mono,
}

impl Pin {
    pub(crate) fn durable(trees: &Trees) -> Self {
        Self { layers: Vec::new(), trees: trees.clone(), due_at: Mono::default() }
    }

    fn memory_bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.footprint()).sum()
    }
}

/// The pins of a node. Freeing a pin is slow, so callers drop the returned ones outside their lock.
pub(crate) struct Pins {
    by_id: BTreeMap<PinId, Pin>,
    /// Size of their changes in memory. Shared changes count once for each pin.
    memory_bytes: u64,
    /// Room is scarce from this size on, and ends at twice as much.
    scarce_bytes: u64,
    /// When the budget will have covered all written pins.
    covered_at: Mono,
}

impl Pins {
    /// The limits follow the size of a checkpoint, and thus the memory of the node.
    pub(crate) fn new(checkpoint_bytes: u64) -> Self {
        let scarce_bytes = checkpoint_bytes.saturating_mul(SCARCE_CHECKPOINTS).max(SCARCE_BYTES_MIN);
        Self { by_id: BTreeMap::new(), memory_bytes: 0, scarce_bytes, covered_at: Mono::default() }
    }

    /// Returns the pin that `pin` replaces.
    pub(crate) fn insert(&mut self, id: PinId, pin: Pin) -> Option<Pin> {
        let replaced = self.remove(&id);
        self.memory_bytes += pin.memory_bytes();
        self.by_id.insert(id, pin);
        replaced
    }

    pub(crate) fn remove(&mut self, id: &PinId) -> Option<Pin> {
        self.by_id.remove(id).inspect(|pin| self.memory_bytes -= pin.memory_bytes())
    }

    /// Makes a pin read from its written tables, unless it was released. Returns its state in memory.
    pub(crate) fn note_written(&mut self, id: &PinId, trees: &Trees, now: Mono) -> Option<Pin> {
        let replaced = self.remove(id)?;
        let cost = Duration::from_millis(replaced.memory_bytes() / WRITE_BYTES_PER_MS);
        // Backups ignore the budget, and must not prevent snapshots for long.
        self.covered_at = (self.covered_at.max(now) + cost).min(now + WRITE_BURST * 2);
        self.insert(id.clone(), Pin::durable(trees));
        Some(replaced)
    }

    /// Returns the tables of a pin that has no changes in memory.
    pub(crate) fn written(&self, id: &PinId) -> Option<&Trees> {
        self.by_id.get(id).filter(|pin| pin.layers.is_empty()).map(|pin| &pin.trees)
    }

    pub(crate) fn of_group(&self, group: GroupId) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.by_id.range(PinId { group, label: Bytes::new() }..).take_while(move |(id, _)| id.group == group)
    }

    /// Returns up to `limit` pins whose ids follow `after`.
    pub(crate) fn contents(&self, after: Option<&PinId>, limit: usize) -> Vec<PinContents> {
        let contents = |(id, pin): (&PinId, &Pin)| PinContents {
            id: id.clone(),
            unwritten_bytes: pin.layers.iter().map(|layer| layer.state_bytes(id.group)).sum(),
            trees: pin.trees.clone(),
        };
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_id.range::<PinId, _>((start, Bound::Unbounded)).take(limit).map(contents).collect()
    }

    /// The pins that the manifest should list.
    pub(crate) fn due(&self, now: Mono) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.by_id.iter().filter(move |(_, pin)| pin.due_at <= now)
    }

    /// The room in memory and in the budget for writes.
    pub(crate) fn room(&self, now: Mono) -> PinRoom {
        if self.memory_bytes / 2 >= self.scarce_bytes {
            return PinRoom::LacksMemory;
        }
        let is_scarce = self.memory_bytes >= self.scarce_bytes || self.covered_at > now + WRITE_BURST;
        if is_scarce { PinRoom::Scarce } else { PinRoom::Ample }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::space::Space;

    const MIB: u64 = 1024 * 1024;

    fn at(seconds: u64) -> Mono {
        Mono::default() + Duration::from_secs(seconds)
    }

    /// Adds a pin that is due after an hour, and has slightly more than `mib` in memory.
    fn add(pins: &mut Pins, group: u64, mib: usize) -> PinId {
        let mut layer = Batch::default();
        layer.set(Space::State, Bytes::from(vec![1; 32]), Some(vec![0; MIB as usize].into()));
        let layers = std::iter::repeat_n(Arc::new(layer), mib).collect();
        let id = PinId { group: GroupId(group), label: Bytes::new() };
        pins.insert(id.clone(), Pin { layers, trees: Trees::default(), due_at: at(3_600) });
        id
    }

    #[test]
    fn writes_beyond_the_budget_make_room_scarce_for_at_most_eight_seconds() {
        let mut pins = Pins::new(64 * MIB);
        for expected in [PinRoom::Ample, PinRoom::Scarce] {
            let id = add(&mut pins, 1, 160);
            pins.note_written(&id, &Trees::default(), at(100));
            // Each edit of the pins reports all of them again.
            pins.note_written(&id, &Trees::default(), at(100));
            assert_eq!(pins.room(at(100)), expected);
        }
        assert_eq!(pins.room(at(102)), PinRoom::Scarce);
        assert_eq!(pins.room(at(103)), PinRoom::Ample);

        let id = add(&mut pins, 1, 2_000);
        pins.note_written(&id, &Trees::default(), at(200));
        assert_eq!(pins.room(at(207)), PinRoom::Scarce);
        assert_eq!(pins.room(at(208)), PinRoom::Ample);
    }

    #[test]
    fn growing_memory_ends_the_room_without_making_pins_due() {
        let mut pins = Pins::new(64 * MIB);
        add(&mut pins, 1, 60);

        for (mib, expected) in [(10, PinRoom::Ample), (140, PinRoom::Scarce), (330, PinRoom::LacksMemory)] {
            let id = add(&mut pins, 2, mib);
            assert_eq!(pins.due(at(0)).count(), 0);
            assert_eq!(pins.room(at(0)), expected);
            pins.remove(&id);
            assert_eq!(pins.room(at(0)), PinRoom::Ample);
        }
    }
}
