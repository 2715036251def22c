//! A simulated disk of limited size, which it shares with another program. It has the thresholds of the real reserve.
//!
//! A record takes the bytes of its key and value, and frees them when it is replaced. Forks share their records.

use super::pins::{copies, distinct_bytes};
use super::{Disk, MemoryDisk, bounds};
use crate::batch::Batch;
use crate::health::{DiskLimits, Fullness};
use crate::keys::group_range;
use crate::pins::PinCosts;
use crate::reserve;
use crate::space::Space;
use bytes::Bytes;
use fulcrum_types::GroupId;
use std::sync::Arc;
use std::time::Duration;

/// Deferred changes wait at most this long for a checkpoint.
const CHECKPOINT_WITHIN: Duration = Duration::from_millis(500);

/// What takes the space of a limited disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// The states and the metadata of all groups.
    pub state_bytes: u64,
    /// The logs and the change histories.
    pub log_bytes: u64,
    /// The loss certificates.
    pub certificate_bytes: u64,
    /// The records that only pins keep.
    pub pinned_bytes: u64,
}

impl VolumeUsage {
    /// Returns the sum of all uses.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.state_bytes + self.log_bytes + self.certificate_bytes + self.pinned_bytes
    }
}

#[derive(Default)]
pub(super) struct Volume {
    size: u64,
    /// The space that the other program takes.
    taken_bytes: u64,
    usage: VolumeUsage,
    /// The size of the writes since `usage` was measured. `None` if nothing has changed.
    unmeasured_bytes: Option<u64>,
    is_full: bool,
    since_checkpoint: Duration,
    pin_costs: Arc<PinCosts>,
}

fn bytes_of<'a>(records: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> u64 {
    records.map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

impl MemoryDisk {
    /// Limits the disk to `size` bytes, of which another program takes `taken_bytes`.
    pub fn set_volume(&self, size: u64, taken_bytes: u64) {
        let mut disk = self.lock();
        let volume = disk.volume.get_or_insert_with(|| Volume { unmeasured_bytes: Some(0), ..Volume::default() });
        volume.size = size;
        volume.taken_bytes = taken_bytes;
        disk.measure();
    }

    /// Lets time pass on a limited disk, so that checkpoints and rewrites become due.
    pub fn advance(&self, elapsed: Duration) {
        let mut disk = self.lock();
        let Some(volume) = &mut disk.volume else { return };
        volume.since_checkpoint += elapsed;
        if disk.pins.rewrite() {
            disk.note_change();
        }
        disk.measure();
    }

    /// Returns the last measurement of a limited disk. It lags by less than the size of a checkpoint.
    #[must_use]
    pub fn usage(&self) -> VolumeUsage {
        self.lock().volume.as_ref().map(|volume| volume.usage).unwrap_or_default()
    }

    /// Returns the size of a group's log, with its change history.
    #[must_use]
    pub fn log_bytes(&self, group: GroupId) -> u64 {
        bytes_of(self.lock().spaces[Space::Log as usize].range(bounds(&group_range(group))))
    }
}

impl Volume {
    pub(super) fn limits(&self) -> DiskLimits {
        reserve::limits_of(self.size, u64::MAX)
    }

    fn available_bytes(&self) -> u64 {
        self.size.saturating_sub(self.taken_bytes + self.usage.total())
    }

    pub(super) fn fullness(&self) -> Fullness {
        if !self.is_full {
            return Fullness::Normal;
        }
        reserve::fullness_within(self.available_bytes(), reserve::working_bytes_max(self.limits().reserve_bytes))
    }

    pub(super) fn spare_bytes(&self) -> u64 {
        if self.is_full { 0 } else { self.available_bytes().saturating_sub(self.limits().reserve_bytes) }
    }

    pub(super) fn missing_bytes(&self) -> u64 {
        let resume_bytes = reserve::resume_bytes(self.limits().reserve_bytes);
        if self.is_full { resume_bytes.saturating_sub(self.available_bytes()) } else { 0 }
    }

    pub(super) fn wants_checkpoint(&self, deferred: &Batch) -> bool {
        let is_late = self.since_checkpoint >= CHECKPOINT_WITHIN && !deferred.is_empty();
        is_late || deferred.footprint() >= self.limits().checkpoint_bytes
    }

    pub(super) fn note_checkpoint(&mut self) {
        self.since_checkpoint = Duration::ZERO;
    }

    pub(super) fn pin_costs(&self) -> Arc<PinCosts> {
        self.pin_costs.clone()
    }
}

impl Disk {
    /// Makes the next measurement count all records again.
    pub(super) fn note_change(&mut self) {
        if let Some(volume) = &mut self.volume {
            volume.unmeasured_bytes.get_or_insert(0);
        }
    }

    /// Measures the disk after large writes. Small ones wait for [`MemoryDisk::advance`], which is cheaper.
    pub(super) fn note_written(&mut self, batches: &[Arc<Batch>]) {
        let Some(volume) = &mut self.volume else { return };
        let written_bytes: usize = batches.iter().map(|batch| batch.bytes()).sum();
        let unmeasured_bytes = volume.unmeasured_bytes.unwrap_or(0) + written_bytes as u64;
        volume.unmeasured_bytes = Some(unmeasured_bytes);
        if unmeasured_bytes >= volume.limits().checkpoint_bytes {
            self.measure();
        }
    }

    fn measure(&mut self) {
        let Some(volume) = &mut self.volume else { return };
        if volume.unmeasured_bytes.take().is_some() {
            let bytes = |space: Space| bytes_of(self.spaces[space as usize].iter());
            let state = &self.spaces[Space::State as usize];
            volume.pin_costs = Arc::new(self.pins.costs(state));
            volume.usage = VolumeUsage {
                state_bytes: distinct_bytes(copies(state)) + bytes(Space::Meta),
                log_bytes: bytes(Space::Log) + bytes(Space::Annotations),
                certificate_bytes: bytes(Space::Certificates),
                pinned_bytes: volume.pin_costs.bytes(),
            };
        }
        volume.is_full = reserve::is_full(volume.available_bytes(), volume.limits().reserve_bytes, volume.is_full);
    }

    /// Makes the records of a new fork share the values of its parent.
    pub(super) fn share_values(&mut self, records: Vec<(Bytes, Bytes)>) {
        if let Some(volume) = &mut self.volume {
            let state = Arc::make_mut(&mut self.spaces[Space::State as usize]);
            for (key, value) in records {
                state.entry(key).and_modify(|copy| *copy = value);
            }
            volume.unmeasured_bytes.get_or_insert(0);
        }
    }
}
