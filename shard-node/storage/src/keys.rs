//! Keys of all records in the spaces. Numbers are big-endian, so that they sort in numeric order.
//!
//! | space | key |
//! | --- | --- |
//! | `Meta` | group (8 bytes), [`MetaField`] (1) |
//! | `Log` | group (8), index of the first entry in the record (8) |
//! | `State` | group (8), [`Generation`] (4), [`StateKind`] (1), key within the kind |
//! | `Certificates` | group (8), epoch (8), record number (8) |
//! | `Annotations` | group (8), log index (8) |

use super::space::Space;
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_types::range::after_prefix;
use fulcrum_types::{Epoch, GroupId, Index, KeyRange};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Length of the group id with which every key begins, in bytes.
pub(super) const GROUP_BYTES: usize = 8;
/// Length of the group id and the generation with which every state key begins, in bytes.
pub(super) const GENERATION_END: usize = GROUP_BYTES + 4;

/// Generation of a group's state. A snapshot is installed under a new generation next to the current state. One small
/// write then makes the new generation current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u32);

impl Generation {
    /// Returns the next generation.
    #[must_use]
    pub const fn next(self) -> Self {
        Generation(self.0 + 1)
    }
}

/// Kind of a state record. Snapshots send the kinds in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum StateKind {
    /// See [`KeptSlots`](crate::KeptSlots). Absent until the first split. It sorts first, so the receiver of a snapshot
    /// knows that its new tables have no orphaned keys.
    KeptSlots = 0,
    /// Progress of the state machine.
    Applied = 1,
    /// Key -> value or tombstone.
    Value = 2,
    /// Expiry index: (expiry time, key) -> version. If the key still has this version at that time, the state machine
    /// replaces its value with a tombstone, or deletes its tombstone.
    Due = 3,
    /// Client and sequence number -> outcome of a write.
    Outcome = 4,
    /// Client -> its low-water mark, expiry times and recent outcomes. The empty key holds the times of the retry table.
    Client = 5,
    /// Key -> value that a prepared transaction would write.
    Intent = 6,
    /// Transaction -> its record in this group.
    Transaction = 7,
    /// Index of (expiry time, transaction id). At the expiry time, the state machine checks whether to remove the
    /// transaction's record.
    TransactionDue = 8,
    /// The last backup cut of the group.
    Cut = 9,
    /// The slots that the group owns, the seal of a split, and its version bases.
    Slots = 10,
    /// The size of each slot.
    SlotSizes = 11,
    /// In `leaderless`: key -> its values and their causal context.
    Object = 13,
    /// In `leaderless`: the writes that the replica has seen.
    Clock = 14,
    /// In `leaderless`: index of the writes that some replica may lack.
    Dot = 15,
    /// In `leaderless`: keys that wait for garbage collection or expiry.
    Task = 16,
    /// In `leaderless`: the recent requests that were applied or replaced.
    Mark = 17,
    /// Index of (time, client). At that time, the state machine deletes the client's old outcomes, or the client.
    ClientDue = 20,
    /// Index of the transactions that are prepared, or committed and not yet resolved by all participants.
    OpenTransaction = 21,
    /// Key -> its large value. The key's record of the kind `Value` holds only a summary.
    LargeValue = 22,
    /// The cluster version of the group. Absent in version 1.
    ClusterVersion = 23,
    /// When the last lease runs out, and the jumps of time that must not shorten it. Absent until the first lease.
    Leases = 24,
    /// The highest version of a purged tombstone. Absent until the first purge.
    Purged = 25,
    /// Present once the group has had a transaction. Absent in cluster version 1.
    HadTransaction = 26,
    /// The number of the last append. Absent until the first one.
    LastAppended = 27,
}

impl StateKind {
    /// All kinds of an ordered group, in order.
    pub const ALL: [StateKind; 20] = [
        StateKind::KeptSlots,
        StateKind::Applied,
        StateKind::Value,
        StateKind::Due,
        StateKind::Outcome,
        StateKind::Client,
        StateKind::Intent,
        StateKind::Transaction,
        StateKind::TransactionDue,
        StateKind::Cut,
        StateKind::Slots,
        StateKind::SlotSizes,
        StateKind::ClientDue,
        StateKind::OpenTransaction,
        StateKind::LargeValue,
        StateKind::ClusterVersion,
        StateKind::Leases,
        StateKind::Purged,
        StateKind::HadTransaction,
        StateKind::LastAppended,
    ];

    /// Returns the kind of an ordered group with this tag.
    #[must_use]
    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == tag)
    }

    /// Whether the records with this tag are *bookkeeping*: they grow with the requests, and belong to no slot. Both
    /// halves of a split therefore keep all of them.
    pub(crate) fn is_bookkeeping(tag: u8) -> bool {
        use StateKind::{Client, ClientDue, Dot, Mark, Outcome, Task, Transaction, TransactionDue};
        [Outcome, Client, ClientDue, Transaction, TransactionDue, Dot, Task, Mark].iter().any(|kind| *kind as u8 == tag)
    }

    /// Returns the user key within the whole key of a state record, if records of its kind belong to a slot.
    #[must_use]
    pub fn user_key(key: &[u8]) -> Option<&[u8]> {
        /// Each such kind, and the number of bytes between its prefix and the user key.
        const OFFSETS: &[(StateKind, usize)] =
            &[(StateKind::Value, 0), (StateKind::LargeValue, 0), (StateKind::Object, 0), (StateKind::Due, 8)];

        let tag = *key.get(GENERATION_END)?;
        let (_, offset) = OFFSETS.iter().find(|(kind, _)| *kind as u8 == tag)?;
        key.get(STATE_PREFIX + offset..)
    }
}

/// Length of the prefix of a state key: group id, generation and kind.
pub const STATE_PREFIX: usize = GENERATION_END + 1;

/// The bytes with which the keys of one kind of state record begin.
pub type StatePrefix = [u8; STATE_PREFIX];

/// Returns the prefix of the keys of one kind.
#[must_use]
pub fn state_prefix(group: GroupId, generation: Generation, kind: StateKind) -> StatePrefix {
    let mut prefix = [0; STATE_PREFIX];
    prefix[..GROUP_BYTES].copy_from_slice(&group.0.to_be_bytes());
    prefix[GROUP_BYTES..GENERATION_END].copy_from_slice(&generation.0.to_be_bytes());
    prefix[GENERATION_END] = kind as u8;
    prefix
}

/// Key of a state record.
#[must_use]
pub fn state_key(group: GroupId, generation: Generation, kind: StateKind, key: &[u8]) -> Bytes {
    [&state_prefix(group, generation, kind), key].concat().into()
}

/// Returns the key range of one kind, with an inclusive start and an exclusive end.
#[must_use]
pub fn state_range(group: GroupId, generation: Generation, kind: StateKind) -> (Bytes, Bytes) {
    let start = state_key(group, generation, kind, &[]);
    let end = after_prefix(&start);
    (start, end)
}

/// Returns the key range of a generation.
pub fn generation_range(group: GroupId, generation: Generation) -> KeyRange {
    KeyRange::prefix(&[&group.0.to_be_bytes()[..], &generation.0.to_be_bytes()].concat())
}

/// Returns the key range of a group. It is valid in every space, because all keys begin with the group id.
pub fn group_range(group: GroupId) -> KeyRange {
    KeyRange::prefix(&group.0.to_be_bytes())
}

/// Returns the keys of a group below `end`.
pub(super) fn group_until(group: GroupId, end: Bytes) -> KeyRange {
    KeyRange { end, ..group_range(group) }
}

/// Returns the parts of `range` before and after `hole`.
pub(super) fn without(range: &KeyRange, hole: &KeyRange) -> impl Iterator<Item = KeyRange> + use<> {
    // An empty bound means that the hole has no end on that side.
    let mut before = None;
    if !hole.start.is_empty() {
        before = Some(KeyRange::new(Bytes::new(), hole.start.clone()).intersect(range.clone()));
    }
    let mut after = None;
    if !hole.end.is_empty() {
        after = Some(KeyRange::new(hole.end.clone(), Bytes::new()).intersect(range.clone()));
    }

    [before, after].into_iter().flatten().filter(|part| !part.is_empty())
}

/// Key of a log entry, and of its annotation.
pub(super) fn log_key(group: GroupId, index: Index) -> Bytes {
    let mut buffer = BytesMut::with_capacity(16);
    buffer.put_u64(group.0);
    buffer.put_u64(index.0);
    buffer.freeze()
}

/// Returns the index in a [`log_key`].
pub(super) fn index_of(key: &[u8]) -> Option<Index> {
    Some(Index(u64::from_be_bytes(*key.get(GROUP_BYTES..)?.first_chunk()?)))
}

/// Returns the keys of the entries from `first` through `last`.
pub(super) fn log_range(group: GroupId, first: Index, last: Index) -> KeyRange {
    KeyRange::new(log_key(group, first), log_key(group, last.next()))
}

/// Kind of a group's record in [`Space::Meta`].
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(super) enum MetaField {
    /// The index of the backlog. Absent until the first compaction.
    Backlog = 1,
    /// Position before the first entry of the log.
    LogBase = 2,
    /// Hard state of the replication core.
    HardState = 3,
    /// Generation of the current state.
    Generation = 4,
    /// Last applied index. The applied state itself may not be written yet.
    AppliedThrough = 5,
    /// Whether the group counts as watched.
    Watched = 6,
}

/// Key of a group's meta record.
pub(super) fn meta_key(group: GroupId, field: MetaField) -> Bytes {
    let mut buffer = BytesMut::with_capacity(9);
    buffer.put_u64(group.0);
    buffer.put_u8(field as u8);
    buffer.freeze()
}

/// Key of a certificate record: the epoch that began with the promotion, then a record number.
pub(super) fn certificate_key(group: GroupId, epoch: Epoch, sequence: u64) -> Bytes {
    let mut buffer = BytesMut::with_capacity(24);
    buffer.put_u64(group.0);
    buffer.put_u64(epoch.0);
    buffer.put_u64(sequence);
    buffer.freeze()
}

/// Returns the first 8 bytes of a key as a big-endian number, which preserves key order.
pub(super) fn group_of(key: &[u8]) -> u64 {
    if let Some(start) = key.first_chunk() {
        return u64::from_be_bytes(*start);
    }
    let mut start = [0; GROUP_BYTES];
    start[..key.len()].copy_from_slice(key);
    u64::from_be_bytes(start)
}

/// Names the tree that holds a key. The ids have the order of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct TreeId {
    pub(super) space: Space,
    pub(super) group: GroupId,
    /// The generation in [`Space::State`], else 0.
    generation: u32,
}

impl TreeId {
    pub(super) fn of(space: Space, key: &[u8]) -> Self {
        // The bound of a range can end within the generation. The missing bytes count as zeros.
        let mut generation = [0; GENERATION_END - GROUP_BYTES];
        if space == Space::State && key.len() > GROUP_BYTES {
            let present = &key[GROUP_BYTES..key.len().min(GENERATION_END)];
            generation[..present.len()].copy_from_slice(present);
        }
        Self { space, group: GroupId(group_of(key)), generation: u32::from_be_bytes(generation) }
    }

    pub(super) fn of_generation(group: GroupId, generation: Generation) -> Self {
        Self { space: Space::State, group, generation: generation.0 }
    }

    pub(super) fn generation(self) -> Generation {
        Generation(self.generation)
    }

    /// The key of the record with the kept slots of this state.
    pub(super) fn kept_slots_key(self) -> StatePrefix {
        state_prefix(self.group, self.generation(), StateKind::KeptSlots)
    }

    /// Returns a key of another state with the group and the generation of this one.
    pub(super) fn adopt_key(self, key: &[u8]) -> Bytes {
        [&self.kept_slots_key()[..GENERATION_END], key.get(GENERATION_END..).unwrap_or_default()].concat().into()
    }

    /// Returns the ids of all generations of a group's state.
    pub(super) fn of_state(group: GroupId) -> RangeInclusive<Self> {
        let id = |generation| Self { space: Space::State, group, generation };
        id(0)..=id(u32::MAX)
    }

    /// Returns the ids of all trees that can have keys from `start` to `end`. An empty `end` means no end.
    pub(super) fn within(space: Space, start: &[u8], end: &[u8]) -> RangeInclusive<Self> {
        let last_key = if end.is_empty() { &[u8::MAX; GENERATION_END] } else { end.max(start) };
        Self::of(space, start)..=Self::of(space, last_key)
    }
}
