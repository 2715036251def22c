//! Snapshots of a group's state: splits the state into parts for sending, and stores received parts next to the current
//! state.
//!
//! A part is a checksummed list of (kind, key, value) records in key order. It has about [`SNAPSHOT_PART_BYTES`], or
//! more if a single record is larger. The sender reads from a store snapshot, so all parts show the state at one
//! applied index while writes continue.
//!
//! A state that needs several parts begins with an empty one. It carries an *offer*, which tells the receiver the size.
//!
//! The receiver stores the parts under a new generation. One small write makes that generation current. Without that
//! write, the received data has no effect.

use super::applied::Applied;
use super::backend::Durability;
use super::error::StorageError;
use super::fetch::Fetch;
use super::keys::{Generation, STATE_PREFIX, StateKind, generation_range, state_key};
use super::log::LogBase;
use super::reader::{Reader, Record};
use super::record::{add_checksum, strip_checksum};
use super::space::Space;
use super::store::{Store, StoreSnapshot};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_replication::contract::{SnapshotChunk, SnapshotMeta, SnapshotOffer, TransferId};
use fulcrum_types::GroupId;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::range::successor;

/// Default size of a part, in bytes. It is approximate.
pub const SNAPSHOT_PART_BYTES: usize = 256 * 1024;

/// Maximum work that one part spends on deleted and overwritten records. A part can therefore be empty.
const WASTED_PER_PART: usize = 8_192;
/// Estimated size of the kind and the lengths of an encoded record.
const RECORD_OVERHEAD_BYTES: usize = 8;

/// Reads a group's state part by part. It holds a store snapshot, so drop it when the transfer ends.
pub struct SnapshotSource {
    snapshot: StoreSnapshot,
    group: GroupId,
    generation: Generation,
    /// See [`Store::state_bytes`].
    stored_bytes: u64,
    /// First key not sent yet. `None` once all are sent.
    next_key: Option<Bytes>,
    /// Number of the next part.
    number: u64,
    /// Approximate size of a part.
    pub part_bytes: usize,
    fetch: Fetch,
}

impl SnapshotSource {
    /// Creates a snapshot of the current state. It reads nothing.
    #[must_use]
    pub fn new(store: &Store, group: GroupId, generation: Generation) -> Self {
        SnapshotSource {
            snapshot: store.snapshot_of(group),
            group,
            generation,
            stored_bytes: store.state_bytes(group),
            next_key: Some(generation_range(group, generation).start),
            number: 0,
            part_bytes: SNAPSHOT_PART_BYTES,
            fetch: Fetch::default(),
        }
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Whether the disk still reads the records of the next part.
    #[must_use]
    pub fn is_reading(&self) -> bool {
        self.fetch.is_pending()
    }

    /// Returns the next part, or `None` after the last one. The last part carries the snapshot's position. A part
    /// ends at the first record that is not in memory. The result is also `None` while the first part waits for the disk.
    pub fn next_part(&mut self) -> Result<Option<SnapshotChunk>, StorageError> {
        let Some(start) = self.next_key.clone() else {
            return Ok(None);
        };

        // A large state begins with an offer, so that the receiver can check its disk space.
        if self.number == 0 {
            let attempt = self.fetch.attempt(|| Applied::read(&self.snapshot, self.group, self.generation));
            let Some(applied) = attempt.transpose()? else { return Ok(None) };
            if let Some(offer) = self.offer(applied) {
                self.number = 1;
                return Ok(Some(SnapshotChunk { number: 0, data: add_checksum(&[]), last: None, offer: Some(offer) }));
            }
        }

        // An attempt that misses a block has no result, but the records before the miss still form a part.
        let mut part = Part { content: BytesMut::with_capacity(self.part_bytes), next_key: Some(start) };
        let end = generation_range(self.group, self.generation).end;
        let attempt = self.fetch.attempt(|| -> Result<Applied, StorageError> {
            let applied = Applied::read(&self.snapshot, self.group, self.generation)?;
            part.fill(&self.snapshot, &end, self.part_bytes)?;
            Ok(applied)
        });
        let applied = attempt.transpose()?;

        if part.next_key != self.next_key {
            self.fetch.forget_earlier();
        }
        self.next_key = part.next_key;
        let number = self.number;
        self.number += 1;

        // Only the last part carries the position of the snapshot.
        let last = match applied {
            Some(applied) if self.next_key.is_none() => Some(meta_of(applied)),
            _ => None,
        };
        Ok(Some(SnapshotChunk { number, data: add_checksum(&part.content), last, offer: None }))
    }

    /// Returns the offer, unless the data fits into one part.
    fn offer(&self, applied: Applied) -> Option<Box<SnapshotOffer>> {
        let data_bytes = applied.size.with_overhead();
        if data_bytes <= self.part_bytes as u64 {
            return None;
        }

        // The first size ignores compression, and the second one includes garbage.
        let bytes = data_bytes.min(self.stored_bytes);
        Some(Box::new(SnapshotOffer { bytes, meta: meta_of(applied), is_dispensable: false }))
    }
}

/// The core adds the starts of the epochs.
fn meta_of(applied: Applied) -> SnapshotMeta {
    SnapshotMeta { position: applied.position, time: applied.time, epoch_starts: Vec::new() }
}

/// A part that is being read.
struct Part {
    content: BytesMut,
    /// The first key that is not in `content`. `None` after the last record.
    next_key: Option<Bytes>,
}

impl Part {
    /// Adds records until the part is full. After an error, `next_key` still matches the content.
    fn fill(&mut self, snapshot: &StoreSnapshot, end: &[u8], part_bytes: usize) -> Result<(), StorageError> {
        let mut last_key: Option<Bytes> = None;
        let mut wasted = 0;
        for record in snapshot.records(Space::State, self.next_key.as_deref().unwrap_or_default(), end) {
            // After a failed read, the next part continues behind the last record that was read.
            if record.is_err()
                && let Some(last_key) = &last_key
            {
                self.next_key = Some(successor(last_key));
            }
            let record = record?;

            if wasted >= WASTED_PER_PART || !self.has_room_for(&record, part_bytes) {
                // The key shares the memory of its block, which can hold a large value.
                self.next_key = Some(Bytes::copy_from_slice(&record.key));
                return Ok(());
            }

            wasted += record.wasted();
            self.add(&record);
            last_key = Some(record.key);
        }

        self.next_key = None;
        Ok(())
    }

    /// A deleted record needs no room, and an empty part takes a record of any size.
    fn has_room_for(&self, record: &Record, part_bytes: usize) -> bool {
        let new_size = self.content.len() + record.bytes() + RECORD_OVERHEAD_BYTES;
        record.value.is_none() || self.content.is_empty() || new_size <= part_bytes
    }

    /// Encodes a live record without its group and generation, which the receiver chooses.
    fn add(&mut self, record: &Record) {
        let Some(value) = &record.value else { return };
        let kind = record.key[STATE_PREFIX - 1];
        self.content.put_u8(kind);
        codec::put_bytes(&mut self.content, &record.key[STATE_PREFIX..]);
        codec::put_bytes(&mut self.content, value);
    }
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Staging {
    transfer: TransferId,
    generation: Generation,
    /// Number of the part that must arrive next.
    next_number: u64,
    has_last_part: bool,
}

impl Staging {
    pub(super) fn new(transfer: TransferId, generation: Generation) -> Self {
        Staging { transfer, generation, next_number: 0, has_last_part: false }
    }

    /// Stages the records of the next part. Ignores a part that has arrived before.
    pub(super) fn add(
        &mut self,
        store: &mut Store,
        group: GroupId,
        transfer: TransferId,
        chunk: &SnapshotChunk,
    ) -> Result<(), StorageError> {
        // Parts must arrive in order. Only a repeated one is harmless.
        if transfer == self.transfer && chunk.number < self.next_number {
            return Ok(());
        }
        if transfer != self.transfer || chunk.number != self.next_number || self.has_last_part {
            return Err(bad_snapshot(
                group,
                format!("received part {} instead of part {}", chunk.number, self.next_number),
            ));
        }

        // The records go into the new generation, which nothing reads yet.
        let records =
            parse(&chunk.data).map_err(|error| bad_snapshot(group, format!("part {}: {error}", chunk.number)))?;
        for PartRecord { kind, key, value } in records {
            store.put(Space::State, state_key(group, self.generation, kind, &key), value);
        }
        // Write the part in this iteration of the event loop, because it is too large to stay in memory.
        store.require(Durability::Written);

        self.next_number += 1;
        self.has_last_part = chunk.last.is_some();
        Ok(())
    }

    /// Checks that the snapshot is complete and has the announced position and time.
    pub(super) fn finish(
        staging: Option<Self>,
        store: &Store,
        group: GroupId,
        transfer: TransferId,
        base: LogBase,
    ) -> Result<Generation, StorageError> {
        let Some(staging) = staging.filter(|staging| staging.transfer == transfer && staging.has_last_part) else {
            return Err(bad_snapshot(group, "parts are missing".into()));
        };

        let applied = Applied::read(store, group, staging.generation)?;
        if (applied.position, applied.time) != (base.position, base.time) {
            return Err(bad_snapshot(
                group,
                format!("it ends at entry {} instead of {}", applied.position, base.position),
            ));
        }
        Ok(staging.generation)
    }
}

/// A record of a received part.
struct PartRecord {
    kind: StateKind,
    key: Bytes,
    value: Bytes,
}

fn parse(part: &Bytes) -> Result<Vec<PartRecord>, Malformed> {
    let mut rest = strip_checksum(part)?;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let kind = StateKind::from_tag(codec::take(&mut rest)?).ok_or(Malformed::Invalid)?;
        let key = codec::take_bytes(&mut rest)?;
        let value = codec::take_bytes(&mut rest)?;
        records.push(PartRecord { kind, key, value });
    }
    Ok(records)
}

fn bad_snapshot(group: GroupId, reason: String) -> StorageError {
    StorageError::BadSnapshot { group, reason }
}
