//! The retry table in slot moves.
//!
//! A slot takes its outcomes along. The low-water marks of its clients move too, because the destination must reject a
//! late duplicate whose outcome the source has deleted. A mark is valid in all groups, so marks merge by their maximum.

use super::record::{Client, RequestOutcomes, slot_bit};
use super::{Recording, RetryTable, raise_mark};
use crate::kv::state_machine::writer::EntryWriter;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::{ClientId, ReplicatedTime, SlotSet};
use serde::{Deserialize, Serialize};

/// A client's low-water mark, and optionally the outcomes of one of its requests in the moving slots.
#[derive(Serialize, Deserialize)]
pub(crate) struct MovedClient {
    id: ClientId,
    low_water: u64,
    /// How much longer the source keeps the client, in milliseconds.
    life_ms: u64,
    /// The client's slot bits that include a moving slot.
    slots: u64,
    /// A sequence number with its outcomes.
    request: Option<(u64, RequestOutcomes)>,
}

/// Reads the parts of the retry table that concern the moving slots, at the source.
pub(crate) struct ClientExport<'a> {
    table: &'a RetryTable,
    store: &'a Store,
    moving: &'a SlotSet,
    /// The [`slot_bit`]s of `moving`.
    moving_bits: u64,
    /// The time on the table's clock.
    now_ms: u64,
}

impl<'a> ClientExport<'a> {
    pub(crate) fn new(table: &'a RetryTable, store: &'a Store, moving: &'a SlotSet, now: ReplicatedTime) -> Self {
        let moving_bits = moving.iter().map(slot_bit).fold(0, |bits, bit| bits | bit);
        Self { table, store, moving, moving_bits, now_ms: table.clock(now) }
    }

    /// Reads a client's mark, and the outcomes of its request `sequence` if one is given. Returns `None` if they do not
    /// concern the moving slots.
    pub(crate) fn read(&self, id: ClientId, sequence: Option<u64>) -> Result<Option<MovedClient>, StorageError> {
        let Some(client) = self.table.client(self.store, id)? else { return Ok(None) };
        self.export(id, &client, sequence)
    }

    /// Reads the recent outcomes of a client.
    pub(crate) fn read_recent(&self, id: ClientId) -> Result<Vec<MovedClient>, StorageError> {
        let client = self.table.client(self.store, id)?.unwrap_or_default();
        let mut moved = Vec::new();
        for sequence in client.recent.sequences() {
            moved.extend(self.export(id, &client, Some(sequence))?);
        }
        Ok(moved)
    }

    /// Converts a client's mark, and the outcomes of one request, if they concern the moving slots.
    fn export(
        &self,
        id: ClientId,
        client: &Client,
        sequence: Option<u64>,
    ) -> Result<Option<MovedClient>, StorageError> {
        // A client that has never written to the moving slots need not move.
        let slots = client.slots & self.moving_bits;
        if slots == 0 {
            return Ok(None);
        }

        // The mark replaces the outcomes below it. A mark of 0 rejects nothing, so it need not move.
        let request = match sequence {
            Some(sequence) if sequence >= client.low_water => {
                let mut outcomes = self.table.recorded(self.store, id, client, sequence)?.unwrap_or_default();
                outcomes.retain(|(slot, _)| self.moving.contains(*slot));
                if outcomes.is_empty() {
                    return Ok(None);
                }
                Some((sequence, outcomes))
            }
            _ if client.low_water == 0 => return Ok(None),
            _ => None,
        };

        let life_ms = client.forget_ms.saturating_sub(self.now_ms);
        Ok(Some(MovedClient { id, low_water: client.low_water, life_ms, slots, request }))
    }
}

impl RetryTable {
    /// Reads the records that [`RetryTable::import`] needs.
    pub(crate) fn prefetch_import(&self, store: &Store, moved: &MovedClient) {
        if let Ok(Some(client)) = self.client(store, moved.id)
            && let Some((sequence, _)) = &moved.request
        {
            drop(self.recorded(store, moved.id, &client, *sequence));
        }
    }

    /// Merges a client's mark and outcomes into the table. Ignores outcomes of slots outside `moving`.
    pub(crate) fn import(
        &mut self,
        writer: &mut EntryWriter<'_>,
        moved: MovedClient,
        moving: &SlotSet,
    ) -> Result<(), StorageError> {
        let id = moved.id;
        let mut client = self.client(writer.store, id)?.unwrap_or_default().into_owned();
        client.keep_until(self.clock(writer.moment.time).saturating_add(moved.life_ms));
        client.slots |= moved.slots;
        raise_mark(writer, id, &mut client, moved.low_water);

        // This group may have outcomes of the same request, because a batch can span groups.
        let (sequence, mut imported) = moved.request.unwrap_or_default();
        imported.retain(|(slot, _)| moving.contains(*slot));
        if !imported.is_empty() && (client.low_water..u64::MAX).contains(&sequence) {
            let known = self.recorded(writer.store, id, &client, sequence)?;
            let recording = if known.is_none() { Recording::First } else { Recording::Replacement };
            let outcomes = merge_by_slot(known.unwrap_or_default(), imported);
            self.put_outcomes(writer, id, &mut client, sequence, outcomes, recording);
        }

        self.save_client(writer, id, client);
        Ok(())
    }
}

/// Merges two lists of outcomes. If both contain a slot, the imported outcomes replace the known ones.
fn merge_by_slot(mut known: RequestOutcomes, imported: RequestOutcomes) -> RequestOutcomes {
    let replaced: SlotSet = imported.iter().map(|(slot, _)| *slot).collect();
    known.retain(|(slot, _)| !replaced.contains(*slot));
    known.extend(imported);
    known
}
