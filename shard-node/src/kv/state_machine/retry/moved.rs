//! The retry table in slot moves.
//!
//! A slot takes its outcomes along. The low-water marks of all clients move too, because the destination must reject a
//! late duplicate whose outcome the source has dropped. A mark is valid in all groups, so marks merge by their maximum.

use super::{Place, Recorded, RetryTable, get_outcomes, put_outcomes, read_outcome};
use crate::storage::{StorageError, Store};
use bytes::{Buf, Bytes, BytesMut};
use fulcrum_common::record::{
    Decoder, Malformed, decode_with, encode_with, get_option, put_bytes, put_option, put_varint,
};
use fulcrum_types::{ClientId, IdempotencyKey, Index, Sequence, SlotSet};

/// A client's low-water mark, and optionally the outcomes of one of its requests in the moving slots.
pub(in crate::kv::state_machine) struct MovedClient {
    client: ClientId,
    issued_at_ms: u64,
    low_water: Sequence,
    request: Option<(Sequence, Recorded)>,
}

/// A position in the retry table.
#[derive(Clone, Copy, Default)]
pub(in crate::kv::state_machine) struct RetryCursor {
    pub(in crate::kv::state_machine) client: ClientId,
    sequence: Sequence,
}

impl RetryCursor {
    pub(in crate::kv::state_machine) fn encode(self) -> Bytes {
        [self.client.0.to_be_bytes(), self.sequence.0.to_be_bytes()]
            .concat()
            .into()
    }

    /// Anything but an encoded cursor means the start of the table.
    fn decode(mut bytes: &[u8]) -> Self {
        match (bytes.try_get_u64(), bytes.try_get_u64()) {
            (Ok(client), Ok(sequence)) => Self {
                client: ClientId(client),
                sequence: Sequence(sequence),
            },
            _ => Self::default(),
        }
    }
}

impl MovedClient {
    pub(in crate::kv::state_machine) fn put(&self, buffer: &mut BytesMut) {
        for number in [self.client.0, self.issued_at_ms, self.low_water.0] {
            put_varint(buffer, number);
        }
        put_option(buffer, self.request.as_ref(), |buffer, (sequence, outcomes)| {
            put_varint(buffer, sequence.0);
            put_bytes(
                buffer,
                &encode_with(|buffer| put_outcomes(buffer, outcomes.iter().cloned())),
            );
        });
    }

    pub(in crate::kv::state_machine) fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        Ok(Self {
            client: ClientId(decoder.varint()?),
            issued_at_ms: decoder.varint()?,
            low_water: Sequence(decoder.varint()?),
            request: get_option(decoder, |decoder| {
                Ok((
                    Sequence(decoder.varint()?),
                    decode_with(decoder.bytes()?, get_outcomes)?,
                ))
            })?,
        })
    }
}

impl RetryTable {
    /// Lists what has changed after the index `after`, beginning at the cursor `start`. For each client, it lists the
    /// sequence numbers of the changed outcomes, and then `None` for the low-water mark.
    pub(in crate::kv::state_machine) fn changed_since(
        &self,
        after: Index,
        start: &[u8],
    ) -> impl Iterator<Item = (RetryCursor, Option<Sequence>)> {
        let start = RetryCursor::decode(start);
        let clients = self
            .clients
            .range(start.client..)
            .filter(move |(_, known)| known.changed_at > after);
        clients.flat_map(move |(&client, known)| {
            let first = if client == start.client {
                start.sequence
            } else {
                Sequence::ZERO
            };
            let changed = known
                .kept
                .range(first..)
                .filter(move |(_, kept)| kept.changed_at > after);
            let items = changed.map(|(sequence, _)| Some(*sequence)).chain([None]);
            items.map(move |item| {
                (
                    RetryCursor {
                        client,
                        sequence: item.unwrap_or(Sequence(u64::MAX)),
                    },
                    item,
                )
            })
        })
    }

    /// Reads an item of [`RetryTable::changed_since`]. Returns `None` for a request without outcomes in `moving`.
    pub(in crate::kv::state_machine) fn export(
        &self,
        store: &Store,
        place: Place,
        client: ClientId,
        sequence: Option<Sequence>,
        moving: &SlotSet,
    ) -> Result<Option<MovedClient>, StorageError> {
        let mut request = None;
        if let Some(sequence) = sequence {
            let mut outcomes = read_outcome(store, place, client, sequence)?;
            outcomes.retain(|(slot, _)| moving.contains(*slot));
            if outcomes.is_empty() {
                return Ok(None);
            }
            request = Some((sequence, outcomes));
        }
        Ok(self.clients.get(&client).map(|known| MovedClient {
            client,
            issued_at_ms: known.issued_at_ms,
            low_water: known.low_water,
            request,
        }))
    }

    /// Merges a client's mark and outcomes into the table. Ignores outcomes of slots outside `moving`. The limits of the
    /// table do not apply, because a dropped outcome would let a retry run twice.
    pub(in crate::kv::state_machine) fn import(
        &mut self,
        store: &mut Store,
        place: Place,
        index: Index,
        moved: MovedClient,
        moving: &SlotSet,
    ) -> Result<(), StorageError> {
        let MovedClient {
            client,
            issued_at_ms,
            low_water,
            request,
        } = moved;
        if self
            .clients
            .get(&client)
            .is_some_and(|known| known.issued_at_ms > issued_at_ms)
        {
            return Ok(());
        }
        let (sequence, mut arrived) = request.unwrap_or_default();
        let key = IdempotencyKey {
            client,
            sequence,
            issued_at_ms,
            low_water,
        };
        let is_kept = self.advance(store, place, index, &key).kept.contains_key(&sequence);
        arrived.retain(|(slot, _)| moving.contains(*slot));
        if arrived.is_empty() {
            return Ok(());
        }
        let mut merged = match is_kept {
            true => read_outcome(store, place, client, sequence)?,
            false => Recorded::new(),
        };
        let replaced: SlotSet = arrived.iter().map(|(slot, _)| *slot).collect();
        merged.retain(|(slot, _)| !replaced.contains(*slot));
        self.record(store, place, index, &key, merged.into_iter().chain(arrived));
        Ok(())
    }
}
