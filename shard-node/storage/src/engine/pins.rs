//! The pins of a data directory.
//!
//! A new pin shares the tables and the changes in memory of its group. The next checkpoint lists it in the manifest, in
//! the edit that stores these changes. After a crash, a replica therefore either finds the pin, or applies the entry
//! that created it again. A pin that is released before that checkpoint costs no write.

use crate::batch::Batch;
use crate::changes::Changes;
use crate::pins::{PinId, PinRoom};
use crate::tables::Trees;
use bytes::Bytes;
use fulcrum_types::GroupId;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Room is scarce once the pins alone have as many changes in memory as this number of checkpoints.
const SCARCE_CHECKPOINTS: u64 = 3;
/// Lower limit of that size.
const SCARCE_BYTES_MIN: u64 = 24 * 1024 * 1024;

/// The state that a pin holds.
pub(crate) struct Pin {
    /// The changes above `trees`, newest first.
    pub(crate) layers: Vec<Arc<Batch>>,
    pub(crate) trees: Trees,
    /// The number of the checkpoint that stores the oldest of `layers`.
    pub(crate) first_checkpoint: u64,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Its checkpoint has not finished.
    Waiting(Turn),
    /// The manifest lists it, and it has no changes in memory.
    Written,
    /// The disk was full at its checkpoint. It stays in memory, and a restart loses it.
    Skipped,
}

/// Orders the waiting pins by their age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    checkpoint: u64,
    sequence: u64,
}

/// A pin that a checkpoint must write.
#[derive(Clone)]
pub(crate) struct WaitingPin {
    pub(crate) id: PinId,
    /// The changes that it has of this checkpoint, newest first.
    pub(crate) layers: Vec<Arc<Batch>>,
    turn: Turn,
}

/// The pins of a node. Freeing a pin can be slow, so callers drop the returned ones outside their lock.
#[derive(Default)]
pub(crate) struct Pins {
    by_id: BTreeMap<PinId, Pin>,
    waiting: BTreeMap<Turn, WaitingPin>,
    next_sequence: u64,
    /// The released pins that the manifest still lists.
    pub(crate) released: Vec<PinId>,
    /// The number of pins and the size of each layer in memory, by its address.
    held: BTreeMap<usize, (usize, u64)>,
    held_bytes: u64,
}

impl Pins {
    /// Adds a pin that the checkpoint with this number must write. `older` has the changes of earlier checkpoints.
    pub(crate) fn add(
        &mut self,
        id: PinId,
        checkpoint: u64,
        layers: Vec<Arc<Batch>>,
        older: Vec<Arc<Batch>>,
        trees: Trees,
    ) {
        self.remove(&id);
        let turn = Turn { checkpoint, sequence: self.next_sequence };
        self.next_sequence += 1;
        let first_checkpoint = checkpoint - u64::from(!older.is_empty());
        let pin = Pin { layers: [&layers[..], &older].concat(), trees, first_checkpoint, stage: Stage::Waiting(turn) };
        self.waiting.insert(turn, WaitingPin { id: id.clone(), layers, turn });
        self.insert(id, pin);
    }

    pub(crate) fn add_written(&mut self, id: PinId, trees: &Trees) {
        self.insert(id, Pin { layers: Vec::new(), trees: trees.clone(), first_checkpoint: 0, stage: Stage::Written });
    }

    fn insert(&mut self, id: PinId, pin: Pin) {
        for layer in layers_of(&pin, id.group) {
            // Merged layers share their large values. The size of a checkpoint limits those, unless it skips the pin.
            let bytes = layer.own_footprint(pin.stage == Stage::Skipped);
            let (pins, counted_bytes) = self.held.entry(layer.address()).or_default();
            *pins += 1;
            self.held_bytes += bytes.saturating_sub(*counted_bytes);
            *counted_bytes = bytes.max(*counted_bytes);
        }
        self.by_id.insert(id, pin);
    }

    pub(crate) fn remove(&mut self, id: &PinId) -> Option<Pin> {
        let pin = self.by_id.remove(id)?;
        match pin.stage {
            Stage::Waiting(turn) => drop(self.waiting.remove(&turn)),
            Stage::Written => self.released.push(id.clone()),
            Stage::Skipped => {}
        }
        for layer in layers_of(&pin, id.group) {
            let (pins, bytes) = self.held.get_mut(&layer.address()).expect("a pin's layers never change");
            *pins -= 1;
            if *pins == 0 {
                self.held_bytes -= *bytes;
                self.held.remove(&layer.address());
            }
        }
        Some(pin)
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the pins of a checkpoint, oldest first.
    pub(crate) fn waiting_for(&self, checkpoint: u64) -> Vec<WaitingPin> {
        self.waiting.values().take_while(|pin| pin.turn.checkpoint <= checkpoint).cloned().collect()
    }

    /// Ends the wait of a pin. `listed` has its trees, if the checkpoint has written it. Returns its state in memory.
    pub(crate) fn end_wait(&mut self, WaitingPin { id, turn, .. }: &WaitingPin, listed: Option<&Trees>) -> Option<Pin> {
        match (self.waiting.contains_key(turn), listed) {
            (true, Some(trees)) => return self.remove(id).inspect(|_| self.add_written(id.clone(), trees)),
            (true, None) => self.skip(id),
            (false, Some(_)) => self.released.push(id.clone()),
            (false, None) => {}
        }
        None
    }

    /// Keeps the waiting pins of a group in memory, because the live trees lose tables that these pins need.
    pub(crate) fn skip_group(&mut self, group: GroupId) {
        let waiting = self.of_group(group).filter(|(_, pin)| matches!(pin.stage, Stage::Waiting(_)));
        Vec::from_iter(waiting.map(|(id, _)| id.clone())).iter().for_each(|id| self.skip(id));
    }

    fn skip(&mut self, id: &PinId) {
        if let Some(pin) = self.remove(id) {
            self.insert(id.clone(), Pin { stage: Stage::Skipped, ..pin });
        }
    }

    /// Returns the tables of a pin that the manifest lists.
    pub(crate) fn written(&self, id: &PinId) -> Option<&Trees> {
        self.by_id.get(id).filter(|pin| pin.stage == Stage::Written).map(|pin| &pin.trees)
    }

    pub(crate) fn of_group(&self, group: GroupId) -> impl Iterator<Item = (&PinId, &Pin)> {
        self.by_id.range(PinId { group, label: Bytes::new() }..).take_while(move |(id, _)| id.group == group)
    }

    /// Returns the trees of up to `limit` pins whose ids follow `after`.
    pub(crate) fn trees(&self, after: Option<&PinId>, limit: usize) -> Vec<(PinId, Trees)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let pins = self.by_id.range::<PinId, _>((start, Bound::Unbounded)).take(limit);
        pins.map(|(id, pin)| (id.clone(), pin.trees.clone())).collect()
    }

    /// The room in memory. The pins can share `live_bytes` of their changes with the live states.
    pub(crate) fn room(&self, live_bytes: u64, checkpoint_bytes: u64) -> PinRoom {
        let scarce_bytes = checkpoint_bytes.saturating_mul(SCARCE_CHECKPOINTS).max(SCARCE_BYTES_MIN);
        match self.held_bytes.saturating_sub(live_bytes) / scarce_bytes {
            0 => PinRoom::Ample,
            1 => PinRoom::Scarce,
            _ => PinRoom::LacksMemory,
        }
    }
}

fn layers_of(pin: &Pin, group: GroupId) -> impl Iterator<Item = &Changes> {
    pin.layers.iter().flat_map(move |batch| batch.state_layers(group))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{Generation, StateKind, state_key};
    use crate::space::Space;

    const MIB: u64 = 1024 * 1024;
    const GROUP: GroupId = GroupId(1);

    fn batch(count: u64, value_bytes: u64) -> Arc<Batch> {
        let value = Bytes::from(vec![0; value_bytes as usize]);
        let mut batch = Batch::default();
        for number in 0..count {
            let key = state_key(GROUP, Generation(0), StateKind::Value, &number.to_be_bytes());
            batch.set(Space::State, key, Some(value.clone()));
        }
        Arc::new(batch)
    }

    fn add(pins: &mut Pins, number: u32, batch: &Arc<Batch>) -> PinId {
        let id = PinId { group: GROUP, label: number.to_string().into() };
        pins.add(id.clone(), 1, vec![Arc::new(batch.state_of(GROUP))], Vec::new(), Trees::new());
        id
    }

    #[test]
    fn a_layer_counts_once_until_its_last_pin_ends() {
        let mut pins = Pins::default();
        let shared = batch(100, 100);
        let mut ids = vec![add(&mut pins, 0, &shared)];
        let bytes = pins.held_bytes;
        assert!((10_000..=shared.footprint()).contains(&bytes), "{bytes}");

        ids.extend((1..500).map(|number| add(&mut pins, number, &shared)));
        for id in ids {
            assert_eq!(pins.held_bytes, bytes);
            pins.remove(&id);
        }
        assert!(pins.held_bytes == 0 && !pins.has_waiting() && pins.released.is_empty());
    }

    #[test]
    fn only_the_memory_that_skipped_pins_hold_alone_ends_the_room() {
        let mut pins = Pins::default();
        for (number, expected) in (0..).zip([PinRoom::Ample, PinRoom::Scarce, PinRoom::LacksMemory]) {
            add(&mut pins, number, &batch(20, MIB));
            pins.skip_group(GROUP);
            assert_eq!(pins.room(0, MIB), expected);
        }
        assert_eq!(pins.room(60 * MIB, MIB), PinRoom::Ample);
    }

    #[test]
    fn a_pin_that_is_replaced_during_its_checkpoint_waits_for_the_next_one() {
        let mut pins = Pins::default();
        let id = add(&mut pins, 0, &batch(1, 1));
        let running = pins.waiting_for(1).remove(0);
        pins.add(id.clone(), 2, Vec::new(), Vec::new(), Trees::new());

        pins.end_wait(&running, Some(&Trees::new()));
        assert!(pins.written(&id).is_none() && pins.waiting_for(1).is_empty());
        assert_eq!((pins.waiting_for(2).len(), &pins.released[..]), (1, &[id][..]));
    }
}
