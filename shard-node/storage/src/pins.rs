//! Pins: states of a group that survive a restart. A backup of 100 GB outlasts a rolling restart.
//!
//! A pin shares the tables of its group. When it is *due*, `maintenance` writes the changes that were only in memory as
//! one more table, and lists the pin in the manifest. It does so before the next checkpoint. After a crash, a replica
//! therefore either finds a due pin, or applies the entry that created it again.
//!
//! A pin that is released before it is due costs no write. All pins become due if they hold much memory, and when the
//! store closes.

use super::batch::Batch;
use super::tables::Trees;
use bytes::Bytes;
use fulcrum_types::{GroupId, Mono};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// All pins become due when their changes in memory exceed this size. Shared changes count once for each pin.
const WRITE_ABOVE_BYTES: u64 = 64 * 1024 * 1024;
/// Above this size, there is no room for further pins.
const MEMORY_BYTES_MAX: u64 = 3 * WRITE_ABOVE_BYTES;
/// The budget for writing pins. Each writes its own copy of the changes, and checkpoints wait for that.
const WRITE_BYTES_PER_MS: u64 = 32 * 1024;
/// There is no room for further pins while the writes are further ahead of their budget than this.
const WRITE_BURST: Duration = Duration::from_secs(8);

/// Whether a backend has room for pins that are less important than writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinRoom {
    /// There is room for more.
    Ample,
    /// New pins must wait until older ones are written or released, or because many were written recently.
    LacksMemory,
    /// The disk is filling, so such pins must be released.
    LacksSpace,
}

/// Names a pin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PinId {
    /// The group whose state is pinned.
    pub group: GroupId,
    /// What the replica must know about the pin after a restart.
    pub label: Bytes,
}

/// The state that a pin holds.
#[derive(Clone)]
pub(super) struct Pin {
    /// The changes above `trees`, newest first. Empty once the pin is durable.
    pub(super) layers: Vec<Arc<Batch>>,
    pub(super) trees: Trees,
    pub(super) due_at: Mono,
}

impl Pin {
    pub(super) fn durable(trees: &Trees) -> Self {
        Self { layers: Vec::new(), trees: trees.clone(), due_at: Mono::default() }
    }

    fn memory_bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.footprint()).sum()
    }
}

/// The pins of a node. Freeing a pin is slow, so callers drop the returned ones outside their lock.
#[derive(Default)]
pub(super) struct Pins {
    by_id: BTreeMap<PinId, Pin>,
    memory_bytes: u64,
    /// When the budget will have covered all written pins.
    covered_at: Mono,
}

impl Pins {
    /// Returns the pin that `pin` replaces.
    pub(super) fn insert(&mut self, id: PinId, pin: Pin) -> Option<Pin> {
        let replaced = self.remove(&id);
        self.memory_bytes += pin.memory_bytes();
        self.by_id.insert(id, pin);
        replaced
    }

    pub(super) fn remove(&mut self, id: &PinId) -> Option<Pin> {
        self.by_id.remove(id).inspect(|pin| self.memory_bytes -= pin.memory_bytes())
    }

    /// Makes a pin read from its written tables, unless it was released. Returns its state in memory.
    pub(super) fn note_written(&mut self, id: &PinId, trees: &Trees, now: Mono) -> Option<Pin> {
        let replaced = self.remove(id)?;
        let cost = Duration::from_millis(replaced.memory_bytes() / WRITE_BYTES_PER_MS);
        // Backups ignore the budget, and must not prevent snapshots for long.
        self.covered_at = (self.covered_at.max(now) + cost).min(now + WRITE_BURST * 2);
        self.insert(id.clone(), Pin::durable(trees));
        Some(replaced)
    }

    /// Returns the tables of a pin that has no changes in memory.
    pub(super) fn written(&self, id: &PinId) -> Option<&Trees> {
        self.by_id.get(id).filter(|pin| pin.layers.is_empty()).map(|pin| &pin.trees)
    }

    pub(super) fn of_group(&self, group: GroupId) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.by_id.range(PinId { group, label: Bytes::new() }..).take_while(move |(id, _)| id.group == group)
    }

    /// The pins that the manifest should list.
    pub(super) fn due(&self, now: Mono) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.by_id.iter().filter(move |(_, pin)| pin.due_at <= now || self.memory_bytes > WRITE_ABOVE_BYTES)
    }

    pub(super) fn lacks_memory(&self, now: Mono) -> bool {
        self.memory_bytes > MEMORY_BYTES_MAX || self.covered_at > now + WRITE_BURST
    }
}
