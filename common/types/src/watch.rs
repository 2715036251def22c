//! Watch requests to one group, and the changes that they return in log order.
//!
//! A watch is a cursor over a group's log. The cursor also advances over entries that did not change a selected key. A
//! watch that receives no changes therefore still learns up to which log position its keys are unchanged.
//!
//! A watch can first **load** the current values, page by page in key order. Its progress has three levels:
//!
//! - A [`Cursor`] is a place in one group's log.
//! - A [`WatchPosition`] adds how far the load has come in that group.
//! - A [`WatchState`](crate::WatchState) has the positions of all groups.

mod index;

pub use index::{KeyFilter, SelectionHash, SelectionIndex};

use crate::entry::LogPosition;
use crate::ids::Slot;
use crate::range::KeyRange;
use crate::slots::SlotSet;
use crate::time::ReplicatedTime;
use crate::transaction::TransactionId;
use crate::write::{Version, VersionedValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The keys that a watch selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// All keys of the keyspace.
    #[default]
    All,
    /// Keys with this prefix.
    Prefix(Bytes),
    /// One key.
    Key(Bytes),
    /// The keys of many watches, and rarely another key. Routers poll with it.
    Filter(Box<KeyFilter>),
}

impl Selection {
    /// The range of the selected keys.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        match self {
            Selection::All | Selection::Filter(_) => KeyRange::default(),
            Selection::Prefix(prefix) => KeyRange::prefix(prefix),
            Selection::Key(key) => KeyRange::key(key),
        }
    }

    /// Whether the selection contains the key.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        match self {
            Selection::All => true,
            Selection::Prefix(prefix) => key.starts_with(prefix),
            Selection::Key(wanted) => key == wanted.as_ref(),
            Selection::Filter(filter) => filter.matches(key),
        }
    }
}

/// Position of a watch in a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The last entry that the watch has reached. `part` says whether all changes of that entry were reported.
    pub position: LogPosition,
    /// How many changes of the entry at `position` were reported. `None` means all. An entry can hold many changes, and
    /// a watch can stop between two of them.
    pub part: Option<u32>,
}

impl Cursor {
    /// A cursor after all changes of an entry.
    #[must_use]
    pub const fn behind(position: LogPosition) -> Self {
        Self { position, part: None }
    }

    /// A cursor after the split that an entry settles, if there is one, and before its changes of keys.
    #[must_use]
    pub const fn within(position: LogPosition) -> Self {
        Self { position, part: Some(0) }
    }
}

/// The kind of a change to a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The key was set.
    Put(VersionedValue),
    /// The key was deleted. It had a value before.
    Delete {
        /// Version of the tombstone.
        version: Version,
    },
    /// The value's time to live ended.
    Expire {
        /// Version of the expired value.
        version: Version,
    },
    /// The value's time to live was extended. A watch reports that only on request.
    Renew {
        /// Version of the value. A renewal keeps it.
        version: Version,
        /// The new expiry, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
    },
}

/// One change made by an applied log entry. The same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Position of the entry.
    pub position: LogPosition,
    /// Number of this change within the entry, starting from 0.
    pub ordinal: u32,
    /// The entry's replicated time.
    pub time: ReplicatedTime,
    /// The key.
    pub key: Bytes,
    /// The kind of change.
    pub kind: ChangeKind,
    /// The transaction that made the change, by the id of its client's attempt. `None` for a plain write.
    pub transaction: Option<TransactionId>,
    /// Whether the watch reports no further change of this entry. Only the router knows that, so nodes do not send it.
    #[serde(skip)]
    pub ends_entry: bool,
}

impl Change {
    /// The size of the key and the value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.kind {
            ChangeKind::Put(put) => self.key.len() + put.value.len(),
            ChangeKind::Delete { .. } | ChangeKind::Expire { .. } | ChangeKind::Renew { .. } => self.key.len(),
        }
    }
}

/// Progress of a watch in one group: its position in the log and, if the watch requested the initial state, how much of
/// that state was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchPosition {
    /// Position in the log.
    pub cursor: Cursor,
    /// The slots whose initial state is incomplete, by the key through which the watch has sent that state. The key is
    /// empty before the first page. For later keys of these slots, the watch reports no changes until it has sent their
    /// initial state.
    ///
    /// The map is empty if loading is complete or was not requested. An empty set comes from a token that names no
    /// slots, and stands for all slots of the group.
    pub loading: BTreeMap<Bytes, SlotSet>,
}

impl WatchPosition {
    /// A position with nothing to load.
    #[must_use]
    pub const fn at(cursor: Cursor) -> Self {
        Self { cursor, loading: BTreeMap::new() }
    }

    /// Whether the watch reports changes of `key`, which is in `slot`.
    #[must_use]
    pub fn has_loaded(&self, key: &[u8], slot: Slot) -> bool {
        self.loading.iter().all(|(through, slots)| key <= through.as_ref() || !slots.contains(slot))
    }

    /// Records that the initial state of `slots` was sent through the key `through`.
    pub fn add_loading(&mut self, through: Bytes, slots: SlotSet) {
        let known = self.loading.entry(through).or_default();
        *known = *known | slots;
    }

    /// Removes `slots` from [`Self::loading`], and returns the removed part.
    pub fn take_loading(&mut self, slots: SlotSet) -> BTreeMap<Bytes, SlotSet> {
        let mut taken = BTreeMap::new();
        self.loading.retain(|through, loading| {
            if !(*loading & slots).is_empty() {
                taken.insert(through.clone(), *loading & slots);
            }
            *loading = *loading - slots;
            !loading.is_empty()
        });
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_contains_only_its_keys() {
        let prefix = Selection::Prefix(Bytes::from_static(b"a/"));
        assert!(prefix.matches(b"a/1") && prefix.matches(b"a/") && !prefix.matches(b"a"));
        let key = Selection::Key(Bytes::from_static(b"a"));
        assert!(key.matches(b"a") && !key.matches(b"a/"));
        assert!(Selection::All.matches(b""));
    }
}
