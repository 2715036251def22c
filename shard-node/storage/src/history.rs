//! Reads stored log entries: with their annotations for watches, and without them for lagging peers.

use super::annotations;
use super::error::StorageError;
use super::group::GroupStore;
use super::store::Store;
use bytes::Bytes;
use fulcrum_types::{Entry, Index};
use std::collections::BTreeMap;

/// A log entry and its annotation, if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnotatedEntry {
    /// The entry.
    pub entry: Entry,
    /// The annotation that the state machine wrote for the entry.
    pub annotation: Option<Bytes>,
}

impl GroupStore {
    /// Index after which all log entries are still stored.
    #[must_use]
    pub fn kept_after(&self) -> Index {
        self.backlog.kept_after()
    }

    /// Sets how many bytes of log to keep for watches, in addition to what replication needs. The limit is approximate.
    pub fn keep_for_watches(&mut self, bytes: usize) {
        self.backlog.keep_for_watches(bytes);
    }

    /// Keeps the entries after this index for lagging peers. `None` releases them.
    pub fn keep_for_peers(&mut self, after: Option<Index>) {
        self.backlog.keep_for_peers(after);
    }

    /// Adds about `bytes` of the entries from `first` up to the base to `entries`. Adds none if `first` is not kept.
    pub fn read_kept(
        &self,
        store: &Store,
        first: Index,
        bytes: usize,
        entries: &mut Vec<Entry>,
    ) -> Result<(), StorageError> {
        let last = self.base().position.index;
        if first <= self.kept_after() || first > last {
            return Ok(());
        }

        let mut stored = self.log.entries(store, first, last)?;
        let mut size = 0;
        while size < bytes {
            let Some(entry) = stored.next().transpose()? else { break };
            size += entry.size();
            entries.push(entry);
        }
        Ok(())
    }

    /// Returns the entries from `first` through `last`. `first` must be above [`GroupStore::kept_after`]. Records are
    /// read as the iterator advances.
    pub fn entries<'a>(
        &'a self,
        store: &'a Store,
        first: Index,
        last: Index,
    ) -> Result<impl Iterator<Item = Result<AnnotatedEntry, StorageError>> + use<'a>, StorageError> {
        let mut annotations: BTreeMap<Index, Bytes> = annotations::annotations(store, self.group(), first, last)?;
        let entries = self.log.entries(store, first, last)?;
        Ok(entries.map(move |entry| {
            let entry = entry?;
            let annotation = annotations.remove(&entry.position.index);
            Ok(AnnotatedEntry { entry, annotation })
        }))
    }
}
