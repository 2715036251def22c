//! Snapshots of a group's state: splits the state into parts for sending, and stores received parts next to the current
//! state.
//!
//! A part is a checksummed list of (kind, key, value) records in key order. It has about [`SNAPSHOT_PART_BYTES`], or
//! more if a single record is larger. The sender reads from a store snapshot, so all parts show the state at one
//! applied index while writes continue.
//!
//! The receiver stores the parts under a new generation. One small write makes that generation current. Without that
//! write, the received data has no effect.

use super::applied::Applied;
use super::backend::Durability;
use super::error::StorageError;
use super::fetch::Fetch;
use super::keys::{self, Generation, STATE_PREFIX, StateKind, generation_range, state_key};
use super::log::LogBase;
use super::reader::Reader;
use super::record::{seal_bytes, unseal_bytes};
use super::space::Space;
use super::store::{Store, StoreSnapshot};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_replication::contract::{SnapshotChunk, SnapshotMeta, TransferId};
use fulcrum_types::GroupId;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::range::successor;

/// Default size of a part, in bytes. It is approximate.
pub const SNAPSHOT_PART_BYTES: usize = 256 * 1024;

/// Maximum work that one part spends on deleted and overwritten records. A part can therefore be empty.
const WASTED_PER_PART: usize = 8_192;

/// Reads a group's state part by part. It holds a store snapshot, so drop it when the transfer ends.
pub struct SnapshotSource {
    snapshot: StoreSnapshot,
    group: GroupId,
    generation: Generation,
    /// First key not sent yet. `None` once all are sent.
    next: Option<Bytes>,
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
            next: Some(generation_range(group, generation).start),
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
    /// ends at the first record that is not in memory.
    pub fn next_part(&mut self) -> Result<Option<SnapshotChunk>, StorageError> {
        let Some(start) = self.next.clone() else {
            return Ok(None);
        };
        let (mut content, mut next) = (BytesMut::new(), Some(start));
        let end = generation_range(self.group, self.generation).end;
        let read = || {
            let Applied { position, time, .. } = Applied::read(&self.snapshot, self.group, self.generation)?;
            fill(&self.snapshot, &mut next, &end, self.part_bytes, &mut content).map(|()| SnapshotMeta {
                position,
                time,
                epoch_starts: Vec::new(),
            })
        };
        let meta = self.fetch.attempt(read).transpose()?;
        if next != self.next {
            self.fetch.forget_earlier();
        }
        self.next = next;
        let number = self.number;
        self.number += 1;
        let data = seal_bytes(&content);
        let last = meta.filter(|_| self.next.is_none());
        Ok(Some(SnapshotChunk { number, data, last }))
    }
}

/// Adds the records from `next` on to a part, and advances `next`. It is `None` after the last record.
fn fill(
    snapshot: &StoreSnapshot,
    next: &mut Option<Bytes>,
    end: &[u8],
    part_bytes: usize,
    content: &mut BytesMut,
) -> Result<(), StorageError> {
    let (mut last, mut wasted) = (None::<Bytes>, 0);
    for record in snapshot.records(Space::State, next.as_deref().unwrap_or_default(), end) {
        let record = record.inspect_err(|_| *next = last.as_deref().map(successor).or(next.take()))?;
        let size = record.value.as_ref().map_or(0, |_| record.bytes() + 8);
        if wasted >= WASTED_PER_PART || (size > 0 && !content.is_empty() && content.len() + size > part_bytes) {
            // The key shares the memory of its block, which can hold a large value.
            *next = Some(Bytes::copy_from_slice(&record.key));
            return Ok(());
        }
        wasted += record.wasted();
        if let Some(value) = &record.value {
            content.put_u8(record.key[STATE_PREFIX - 1]);
            codec::put_bytes(content, &record.key[STATE_PREFIX..]);
            codec::put_bytes(content, value);
        }
        last = Some(record.key);
    }
    *next = None;
    Ok(())
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(super) struct Staging {
    transfer: TransferId,
    generation: Generation,
    next: u64,
    complete: bool,
}

impl Staging {
    pub(super) fn new(transfer: TransferId, generation: Generation) -> Self {
        Staging { transfer, generation, next: 0, complete: false }
    }

    pub(super) fn add(
        &mut self,
        store: &mut Store,
        group: GroupId,
        transfer: TransferId,
        chunk: &SnapshotChunk,
    ) -> Result<(), StorageError> {
        if transfer == self.transfer && chunk.number < self.next {
            return Ok(());
        }
        if transfer != self.transfer || chunk.number != self.next || self.complete {
            return Err(bad(group, format!("received part {} instead of part {}", chunk.number, self.next)));
        }
        let records = parse(&chunk.data).map_err(|e| bad(group, format!("part {}: {e}", chunk.number)))?;
        for (kind, key, value) in records {
            store.put(Space::State, state_key(group, self.generation, kind, &key), value);
        }
        // Write the part in this iteration of the event loop, because it is too large to stay in memory.
        store.require(Durability::Written);
        self.next += 1;
        self.complete = chunk.last.is_some();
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
        let Some(staging) = staging.filter(|s| s.transfer == transfer && s.complete) else {
            return Err(bad(group, "parts are missing".into()));
        };
        let applied = Applied::read(store, group, staging.generation)?;
        if (applied.position, applied.time) != (base.position, base.time) {
            return Err(bad(group, format!("it ends at entry {} instead of {}", applied.position, base.position)));
        }
        Ok(staging.generation)
    }
}

fn parse(part: &Bytes) -> Result<Vec<(StateKind, Bytes, Bytes)>, Malformed> {
    let mut rest = unseal_bytes(part)?;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let kind = keys::StateKind::from_tag(codec::take(&mut rest)?).ok_or(Malformed::Invalid)?;
        records.push((kind, codec::take_bytes(&mut rest)?, codec::take_bytes(&mut rest)?));
    }
    Ok(records)
}

fn bad(group: GroupId, reason: String) -> StorageError {
    StorageError::BadSnapshot { group, reason }
}
