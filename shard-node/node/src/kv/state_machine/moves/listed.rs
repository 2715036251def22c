//! The list of changes to the retry table and to transaction records, while a group is the source of a move.
//!
//! The destination needs these records to recognize retries of requests that the source has applied. A list entry only
//! names a record, and has an empty value. Its key is:
//!
//! ```text
//! 0xffff | log index (8 bytes) | encoded ListedChange
//! ```
//!
//! The list is ordered by log index, so a pass over the changes reads only what is new. It follows the last slot in the
//! `Touched` index, and the purge deletes both.

use super::Moves;
use super::ownership::Task;
use bytes::Bytes;
use fulcrum_storage::{Space, StateKind, Store};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{ClientId, Index, Slot, TransactionId};
use serde::{Deserialize, Serialize};

/// The first bytes of the list's keys. No slot has this number.
const LIST_PREFIX: [u8; 2] = [u8::MAX; 2];

/// The smallest budget of a step that reads or deletes the list. Writes add entries at their own pace, and smaller
/// steps would not overtake them.
pub(super) const LIST_BUDGET_MIN: usize = 8 * 1024;

/// A record that a move must copy.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum ListedChange {
    /// The outcomes of the request with this sequence number.
    Outcome(ClientId, u64),
    /// The low-water mark of a client.
    Mark(ClientId),
    /// The group's own record of a transaction.
    Transaction(TransactionId),
    /// A marker that the group has imported in an earlier move.
    ImportedMarker(TransactionId),
}

/// Returns where the changes of the entry at `index` begin in the `Touched` index.
pub(super) fn list_start(index: Index) -> Vec<u8> {
    [&LIST_PREFIX[..], &index.0.to_be_bytes()].concat()
}

impl ListedChange {
    /// Decodes a key of the list, without the prefix of state keys.
    pub(super) fn from_key(suffix: &[u8]) -> Result<Self, Malformed> {
        codec::decode(suffix.get(LIST_PREFIX.len() + size_of::<Index>()..).ok_or(Malformed::TooShort)?)
    }
}

impl Moves {
    /// Whether this group is the source of a move.
    pub(crate) fn is_source(&self) -> bool {
        matches!(self.ownership.task, Task::Source(_))
    }

    /// Whether `slot` is moving away from this group.
    pub(crate) fn is_leaving(&self, slot: Slot) -> bool {
        matches!(&self.ownership.task, Task::Source(outgoing) if outgoing.moving.contains(slot))
    }

    /// Returns the key that lists a change by the entry at `index`. `None` if no list covers that entry.
    pub(crate) fn listed_key(&self, index: Index, change: ListedChange) -> Option<Bytes> {
        let Task::Source(outgoing) = &self.ownership.task else { return None };
        if index <= outgoing.begun.index {
            return None;
        }
        let suffix = [&list_start(index)[..], &codec::encode(&change)].concat();
        Some(self.place.key(StateKind::Touched, &suffix))
    }

    /// Removes a change that a later one makes obsolete, so that the list does not grow with every write.
    pub(crate) fn unlist(&self, store: &mut Store, index: Index, change: ListedChange) {
        if let Some(key) = self.listed_key(index, change) {
            store.delete(Space::State, key);
        }
    }
}
