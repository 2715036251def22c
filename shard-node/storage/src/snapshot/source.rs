//! The sender of a snapshot. All parts show the state at one applied index while writes continue.

use crate::applied::Applied;
use crate::error::StorageError;
use crate::fetch::Fetch;
use crate::keys::{Generation, StateKind, TreeId, generation_range, state_key};
use crate::layers::StoreSnapshot;
use crate::os::scaled;
use crate::reader::{Reader, Record};
use crate::record::add_checksum;
use crate::space::Space;
use crate::store::Store;
use crate::transfer::{BlockSource, MARKER, put_record};
use bytes::{Bytes, BytesMut};
use fulcrum_replication::contract::{SnapshotChunk, SnapshotMeta, SnapshotOffer};
use fulcrum_types::range::successor;
use fulcrum_types::{GroupId, KeyRange};
use std::task::Poll;

/// Default size of a part, in bytes. It is approximate, and a single record can be larger.
pub const SNAPSHOT_PART_BYTES: usize = 256 * 1024;

/// A state of this size is large. The journal would then need about as many fsyncs as its own tables do.
const LARGE_BYTES: u64 = 4 * 1024 * 1024;
/// Tables travel as blocks while they exceed the size of the data by at most that size divided by this number.
const EXCESS_DIVISOR: u64 = 8;
/// Maximum work that one part spends on deleted and overwritten records. A part can therefore be empty.
const WASTED_PER_PART: usize = 8_192;
/// Estimated size of the kind and the lengths of an encoded record.
const RECORD_OVERHEAD_BYTES: usize = 8;

/// Reads a group's state part by part. It holds a store snapshot, so drop it when the transfer ends.
pub struct SnapshotSource {
    state: TreeId,
    /// The records to send: the whole state, or only the changes that follow the blocks.
    snapshot: StoreSnapshot,
    /// The tables of `snapshot`, until the first part has chosen whether they travel as blocks.
    blocks: Option<BlockSource>,
    /// See [`Store::state_bytes`].
    stored_bytes: u64,
    phase: Phase,
    applied: Applied,
    /// The last part of a large state.
    closing_part: Option<Bytes>,
    /// Number of the next part.
    number: u64,
    /// Approximate size of a part.
    pub part_bytes: usize,
    fetch: Fetch,
}

/// What the next part holds.
enum Phase {
    Offer,
    Blocks(BlockSource),
    Records { next_key: Bytes, with_tombstones: bool },
    Marker,
    Closing,
    Done,
}

impl SnapshotSource {
    /// Creates a snapshot of the current state. It reads nothing.
    #[must_use]
    pub fn new(store: &Store, group: GroupId, generation: Generation) -> Self {
        let state = TreeId::of_generation(group, generation);
        if store.state_bytes(group) >= scaled(LARGE_BYTES)
            && !store.has_orphaned_keys(group)
            && let Some((blocks, snapshot)) = store.stored_state(group).and_then(|stored| stored.into_readers(state))
        {
            return Self::of(store, state, snapshot, Some(blocks));
        }
        Self::without_garbage(store, group, generation)
    }

    /// Like [`Self::new`], but sends only the live records. That takes more CPU time, and the least disk space.
    #[must_use]
    pub fn without_garbage(store: &Store, group: GroupId, generation: Generation) -> Self {
        Self::of(store, TreeId::of_generation(group, generation), store.snapshot_of(group), None)
    }

    fn of(store: &Store, state: TreeId, snapshot: StoreSnapshot, blocks: Option<BlockSource>) -> Self {
        SnapshotSource {
            state,
            snapshot,
            blocks,
            stored_bytes: store.state_bytes(state.group),
            phase: Phase::Offer,
            applied: Applied::default(),
            closing_part: None,
            number: 0,
            part_bytes: SNAPSHOT_PART_BYTES,
            fetch: Fetch::default(),
        }
    }

    /// Whether the disk still reads the next part.
    #[must_use]
    pub fn is_reading(&self) -> bool {
        self.fetch.is_pending()
    }

    /// Whether the receiver can take the next part only after it has confirmed all earlier ones.
    #[must_use]
    pub fn awaits_receiver(&self) -> bool {
        matches!(self.phase, Phase::Closing)
    }

    /// Returns the next part. The last part carries the snapshot's position. The result is `None` after the last part,
    /// and while the next one waits for the disk.
    pub fn next_part(&mut self) -> Result<Option<SnapshotChunk>, StorageError> {
        let data = match &self.phase {
            Phase::Offer => return self.begin(),
            Phase::Blocks(blocks) => match blocks.poll(&mut self.fetch, self.part_bytes)? {
                Poll::Pending => None,
                Poll::Ready(None) => Some(self.read_records(self.keys().start, true)?),
                Poll::Ready(part) => part,
            },
            Phase::Records { next_key, with_tombstones } => {
                Some(self.read_records(next_key.clone(), *with_tombstones)?)
            }
            Phase::Marker => {
                self.phase = Phase::Closing;
                Some(add_checksum(MARKER))
            }
            Phase::Closing | Phase::Done => {
                self.phase = Phase::Done;
                self.closing_part.take()
            }
        };
        Ok(data.map(|data| self.chunk(data)))
    }

    /// Chooses how the state travels. Returns the offer, unless the whole state fits into one part.
    fn begin(&mut self) -> Result<Option<SnapshotChunk>, StorageError> {
        let attempt = self.fetch.attempt(|| read_head(&self.snapshot, self.state));
        let Some((applied, head)) = attempt.transpose()? else { return Ok(None) };
        self.applied = applied;

        let blocks = self.blocks.take();
        let data_bytes = applied.size.with_overhead();
        if data_bytes <= self.part_bytes as u64 {
            // The size omits the records of retries. A full disk makes room for further parts only after an offer.
            let part = self.read_records(self.keys().start, false)?;
            if matches!(self.phase, Phase::Done) {
                return Ok(Some(self.chunk(part)));
            }
        }
        self.phase = Phase::Records { next_key: self.keys().start, with_tombstones: false };

        // The first size ignores compression, and the second one includes garbage.
        let mut bytes = data_bytes.min(self.stored_bytes);
        if let Some(blocks) = blocks
            && self.stored_bytes - bytes <= bytes / EXCESS_DIVISOR
        {
            bytes = self.stored_bytes;
            self.snapshot.keep_only_layers();
            self.phase = Phase::Blocks(blocks);
        }

        let is_large = bytes >= scaled(LARGE_BYTES);
        self.closing_part = is_large.then_some(head);
        let offer = Some(Box::new(SnapshotOffer { bytes, meta: self.meta(), is_dispensable: false }));
        Ok(Some(SnapshotChunk { offer, ..self.chunk(add_checksum(if is_large { MARKER } else { &[] })) }))
    }

    /// Reads a part from the key `start` on. It ends at the first record that is not in memory.
    fn read_records(&mut self, start: Bytes, with_tombstones: bool) -> Result<Bytes, StorageError> {
        // An attempt that misses a block has no result, but the records before the miss still form a part.
        let content = BytesMut::with_capacity(self.part_bytes);
        let mut part = Part { content, next_key: Some(start.clone()), with_tombstones };
        let end = self.keys().end;
        self.fetch.attempt(|| part.fill(&self.snapshot, &end, self.part_bytes)).transpose()?;

        if part.next_key != Some(start) {
            self.fetch.forget_earlier();
        }
        self.phase = match part.next_key {
            Some(next_key) => Phase::Records { next_key, with_tombstones },
            None if self.closing_part.is_some() => Phase::Marker,
            None => Phase::Done,
        };
        Ok(add_checksum(&part.content))
    }

    fn chunk(&mut self, data: Bytes) -> SnapshotChunk {
        let number = self.number;
        self.number += 1;
        SnapshotChunk { number, data, last: matches!(self.phase, Phase::Done).then(|| self.meta()), offer: None }
    }

    fn keys(&self) -> KeyRange {
        generation_range(self.state.group, self.state.generation())
    }

    /// The core adds the starts of the epochs.
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { position: self.applied.position, time: self.applied.time, epoch_starts: Vec::new() }
    }
}

/// Returns the applied position, and a part with the records that an installation needs in memory.
fn read_head(snapshot: &StoreSnapshot, state: TreeId) -> Result<(Applied, Bytes), StorageError> {
    let mut content = BytesMut::new();
    for kind in [StateKind::KeptSlots, StateKind::Applied] {
        let key = state_key(state.group, state.generation(), kind, &[]);
        if let Some(value) = snapshot.get(Space::State, &key)? {
            put_record(&mut content, &Record::new(key, Some(value)));
        }
    }
    Ok((Applied::read(snapshot, state.group, state.generation())?, add_checksum(&content)))
}

/// A part that is being read.
struct Part {
    content: BytesMut,
    /// The first key that is not in `content`. `None` after the last record.
    next_key: Option<Bytes>,
    /// Whether earlier parts can hold the values of deleted keys.
    with_tombstones: bool,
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
            if self.needs(&record) {
                put_record(&mut self.content, &record);
            }
            last_key = Some(record.key);
        }

        self.next_key = None;
        Ok(())
    }

    /// An empty part takes a record of any size.
    fn has_room_for(&self, record: &Record, part_bytes: usize) -> bool {
        let new_size = self.content.len() + record.bytes() + RECORD_OVERHEAD_BYTES;
        !self.needs(record) || self.content.is_empty() || new_size <= part_bytes
    }

    fn needs(&self, record: &Record) -> bool {
        self.with_tombstones || record.value.is_some()
    }
}
