//! The retry table in slot moves.
//!
//! A slot takes its outcomes along. The low-water marks of its clients move too, because the destination must reject a
//! late duplicate whose outcome the source has deleted. A mark is valid in all groups, so marks merge by their maximum.

use super::record::{Client, Recorded, slot_bit};
use crate::kv::state_machine::StateMachine;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{ClientId, ReplicatedTime, SlotSet};
use serde::{Deserialize, Serialize};

/// A client's low-water mark, and optionally the outcomes of one of its requests in the moving slots.
#[derive(Serialize, Deserialize)]
pub(in crate::kv::state_machine) struct MovedClient {
    id: ClientId,
    low_water: u64,
    /// How much longer the source keeps the client, in milliseconds.
    life_ms: u64,
    /// The client's slot bits that include a moving slot.
    slots: u64,
    request: Option<(u64, Recorded)>,
}

impl MovedClient {
    /// Returns the slot bits that [`StateMachine::export_client`] needs for a set of moving slots.
    pub(in crate::kv::state_machine) fn slot_bits(moving: &SlotSet) -> u64 {
        moving.iter().map(slot_bit).fold(0, |bits, bit| bits | bit)
    }
}

impl StateMachine {
    /// Reads a client's mark, and the outcomes of its request `sequence` if one is given. Returns `None` if they do not
    /// concern the `moving` slots.
    pub(in crate::kv::state_machine) fn export_client(
        &self,
        store: &Store,
        id: ClientId,
        sequence: Option<u64>,
        moving: &SlotSet,
        slot_bits: u64,
    ) -> Result<Option<MovedClient>, StorageError> {
        let client = self.client(store, id)?;
        client.map_or(Ok(None), |client| self.export(store, id, &client, sequence, moving, slot_bits))
    }

    /// Reads the recent outcomes of a client that concern the `moving` slots.
    pub(in crate::kv::state_machine) fn export_recent(
        &self,
        store: &Store,
        id: ClientId,
        moving: &SlotSet,
        slot_bits: u64,
    ) -> Result<Vec<MovedClient>, StorageError> {
        let client = self.client(store, id)?.unwrap_or_default();
        let export = |sequence| self.export(store, id, &client, Some(sequence), moving, slot_bits).transpose();
        client.recent.sequences().filter_map(export).collect()
    }

    fn export(
        &self,
        store: &Store,
        id: ClientId,
        client: &Client,
        sequence: Option<u64>,
        moving: &SlotSet,
        slot_bits: u64,
    ) -> Result<Option<MovedClient>, StorageError> {
        if client.slots & slot_bits == 0 {
            return Ok(None);
        }
        let mut request = None;
        if let Some(sequence) = sequence.filter(|sequence| *sequence >= client.low_water) {
            let mut outcomes = self.recorded(store, id, client, sequence)?.unwrap_or_default();
            outcomes.retain(|(slot, _)| moving.contains(*slot));
            if outcomes.is_empty() {
                return Ok(None);
            }
            request = Some((sequence, outcomes));
        } else if client.low_water == 0 {
            return Ok(None);
        }
        Ok(Some(MovedClient {
            id,
            low_water: client.low_water,
            life_ms: client.forget_ms.saturating_sub(self.retries.clock(self.applied.time)),
            slots: client.slots & slot_bits,
            request,
        }))
    }

    /// Reads the records that [`StateMachine::import_client`] needs.
    pub(in crate::kv::state_machine) fn prefetch_client(&self, store: &Store, moved: &MovedClient) {
        if let (Ok(Some(client)), Some((sequence, _))) = (self.client(store, moved.id), &moved.request) {
            drop(self.recorded(store, moved.id, &client, *sequence));
        }
    }

    /// Merges a client's mark and outcomes into the table. Ignores outcomes of slots outside `moving`.
    pub(in crate::kv::state_machine) fn import_client(
        &mut self,
        store: &mut Store,
        now: ReplicatedTime,
        moved: MovedClient,
        moving: &SlotSet,
    ) -> Result<(), StorageError> {
        let (id, now_ms) = (moved.id, self.retries.clock(now));
        let mut client = self.client(store, id)?.unwrap_or_default().into_owned();
        client.forget_ms = client.forget_ms.max(now_ms.saturating_add(moved.life_ms));
        client.slots |= moved.slots;
        self.raise_mark(store, id, &mut client, moved.low_water);
        let (sequence, mut arrived) = moved.request.unwrap_or_default();
        arrived.retain(|(slot, _)| moving.contains(*slot));
        if !arrived.is_empty() && (client.low_water..u64::MAX).contains(&sequence) {
            let known = self.recorded(store, id, &client, sequence)?;
            let (is_new, replaced) = (known.is_none(), arrived.iter().map(|(slot, _)| *slot).collect::<SlotSet>());
            let kept = known.into_iter().flatten().filter(|(slot, _)| !replaced.contains(*slot));
            self.put_outcome(store, id, &mut client, sequence, kept.chain(arrived), is_new);
        }
        self.keep_client(store, id, client, now_ms);
        Ok(())
    }
}
