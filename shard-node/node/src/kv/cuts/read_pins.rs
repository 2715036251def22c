//! The pins of whole reads. A client need not renew or end them, so they have limits of their own.
//!
//! A reader has *left* if its stream has ended or was cancelled. The client may still resume it, so the pin stays while
//! there is room.

use super::{Cuts, PinClass, PinnedCut, token_ids};
use fulcrum_storage::{PinRoom, Store};
use fulcrum_types::cut::READ_KEEP_EVERY;
use fulcrum_types::{CutId, CutPause, CutRetention, Mono};

/// Maximum number of pins.
pub(crate) const READ_PINS_MAX: usize = 512;
/// Maximum number of those whose readers have all left.
pub(crate) const LEFT_PINS_MAX: usize = 64;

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
        self.of_class(PinClass::WholeRead)
    }

    /// Returns the pin that gives way to a further read of the same access token: the least used one that no reader
    /// renews. Otherwise, clients that abandon their reads without a word would prevent all others.
    pub(super) fn unrenewed_read(&self, pause: &CutPause, now: Mono) -> Option<CutId> {
        let is_renewed = |pin: &PinnedCut| {
            pin.keep_applied_at.is_some_and(|at| at > pin.pinned_at && now < at + 2 * READ_KEEP_EVERY)
        };
        let tokens = token_ids(pause);
        let own =
            self.read_pins().filter(|pin| pin.pause.retention == pause.retention && pin.token_ids.is_subset(&tokens));
        own.filter(|pin| !is_renewed(pin)).min_by_key(|pin| pin.kept_at).map(|pin| pin.pause.id)
    }

    /// Notes that these readers have left.
    pub(super) fn leave(&mut self, store: &mut Store, mut readers: Vec<CutId>) {
        readers.sort_unstable();
        for pin in self.pins.iter_mut().filter(|pin| pin.serves_whole_reads()) {
            pin.left.extend(pin.pause.readers.iter().filter(|reader| readers.binary_search(reader).is_ok()));
        }
        while self.read_pins().filter(|pin| pin.is_left()).count() > LEFT_PINS_MAX {
            let least_used = self.read_pins().filter(|pin| pin.is_left()).min_by_key(|pin| pin.kept_at);
            let least_used = least_used.map(|pin| pin.pause.id);
            self.release(store, |pin| Some(pin.pause.id) == least_used);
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
}

#[cfg(test)]
mod tests;
