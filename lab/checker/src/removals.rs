//! Tracks deletions. A read that returned no value has no version to compare, so the checkers look for a deletion that
//! explains the missing value.

use crate::history::{History, Operation, Outcome};
use bytes::Bytes;
use fulcrum_types::Index;
use std::collections::HashMap;

/// A deletion that took effect or may have taken effect.
#[derive(Clone, Copy)]
struct Removal {
    invoked: u64,
    /// `None` if the outcome of the deletion is unknown.
    version: Option<Index>,
}

/// The deletions of each key, sorted by their start time.
pub(crate) struct Removals<'a> {
    keys: HashMap<&'a Bytes, Vec<Removal>>,
}

impl<'a> Removals<'a> {
    pub(crate) fn of(history: &'a History) -> Self {
        let mut keys: HashMap<&Bytes, Vec<Removal>> = HashMap::new();
        for operation in history.operations() {
            let may_have_happened = operation.is_written() || operation.outcome == Outcome::Unknown;
            let is_deletion = operation.call.writes() == Some(None);
            if is_deletion && may_have_happened {
                keys.entry(&operation.key)
                    .or_default()
                    .push(Removal { invoked: operation.invoked, version: operation.written_version() });
            }
        }
        Removals { keys }
    }

    /// Whether `read` may have observed a deletion whose version is `version` or greater.
    pub(crate) fn may_explain(&self, read: &Operation, version: Index) -> bool {
        self.newest_for(read) >= version
    }

    /// The greatest version among the deletions that `read` may have observed. Returns the maximum index if one of them
    /// has an unknown version.
    pub(crate) fn newest_for(&self, read: &Operation) -> Index {
        newest(self.of_key(&read.key), read.returned.unwrap_or(u64::MAX))
    }

    /// Whether a deletion anywhere in the history may have removed the value of `key` with this `version`.
    pub(crate) fn could_hide(&self, key: &Bytes, version: Index) -> bool {
        newest(self.of_key(key), u64::MAX) >= version
    }

    fn of_key(&self, key: &Bytes) -> &[Removal] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }
}

/// The greatest possible version among the deletions that began by the time `until`. It is 0 if there are none.
fn newest(removals: &[Removal], until: u64) -> Index {
    let begun = removals.iter().take_while(|removal| removal.invoked <= until);
    begun.map(|removal| removal.version.unwrap_or(Index(u64::MAX))).max().unwrap_or_default()
}
