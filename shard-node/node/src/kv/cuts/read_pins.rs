//! The pins of whole reads. No client has asked for them or ends them, so they have limits of their own, and give way.
//!
//! A reader has *left* if its stream has ended or was cancelled. The client may still resume it, so the pin stays while
//! there is room.

use super::{Cuts, PinnedCut};
use crate::kv::replica::invalid;
use fulcrum_storage::{PinRoom, Store};
use fulcrum_types::{CutId, CutRetention, RequestError};

/// Maximum number of pins. A further one displaces the pin that was neither read nor renewed for the longest time.
pub(crate) const READ_PINS_MAX: usize = 256;
/// Maximum number of those whose readers have all left.
pub(crate) const LEFT_PINS_MAX: usize = 64;
/// While memory is scarce, at most so many pins in use have changes in memory. The rest of it belongs to snapshots.
const UNWRITTEN_PINS_MAX: usize = 4;

impl PinnedCut {
    pub(crate) fn serves_whole_reads(&self) -> bool {
        self.pause.retention == CutRetention::WholeReads
    }

    /// Whether all readers have left.
    pub(super) fn is_left(&self) -> bool {
        self.pause.readers.iter().all(|reader| self.left.contains(reader))
    }
}

impl Cuts {
    fn read_pins(&self) -> impl Iterator<Item = &PinnedCut> {
        self.pins.iter().filter(|pin| pin.serves_whole_reads())
    }

    /// Checks that the primary has memory for a further pin.
    pub(super) fn check_read_room(&self, room: PinRoom) -> Result<(), RequestError> {
        let unwritten = self.read_pins().filter(|pin| !pin.is_written && !pin.is_left()).count();
        if room == PinRoom::Ample || (room == PinRoom::Scarce && unwritten < UNWRITTEN_PINS_MAX) {
            return Ok(());
        }
        Err(invalid("other scans and snapshots use the memory of its primary".into()))
    }

    /// Returns whether the replica can take a further pin.
    pub(super) fn make_read_room(&mut self, store: &mut Store) -> bool {
        if self.read_pins().count() >= READ_PINS_MAX {
            self.release_least_used(store);
        }
        store.pin_room() != PinRoom::LacksMemory
    }

    /// Notes that these readers have left.
    pub(super) fn leave(&mut self, store: &mut Store, mut readers: Vec<CutId>) {
        readers.sort_unstable();
        for pin in self.pins.iter_mut().filter(|pin| pin.serves_whole_reads()) {
            pin.left.extend(pin.pause.readers.iter().filter(|reader| readers.binary_search(reader).is_ok()));
        }
        while self.read_pins().filter(|pin| pin.is_left()).count() > LEFT_PINS_MAX {
            self.release_least_used(store);
        }
        self.free_scarce_memory(store);
    }

    /// Releases the pins that have been left and still take memory, if other pins need it.
    pub(super) fn free_scarce_memory(&mut self, store: &mut Store) {
        let is_spare = |pin: &PinnedCut| pin.is_left() && !pin.is_written;
        if self.read_pins().any(is_spare) && store.pin_room() != PinRoom::Ample {
            self.release(store, |pin| pin.serves_whole_reads() && is_spare(pin));
        }
    }

    fn release_least_used(&mut self, store: &mut Store) {
        let least_used = self.read_pins().min_by_key(|pin| (!pin.is_left(), pin.kept_at)).map(|pin| pin.pause.id);
        self.release(store, |pin| Some(pin.pause.id) == least_used);
    }
}

#[cfg(test)]
mod tests;
