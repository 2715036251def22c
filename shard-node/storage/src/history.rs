//! Keeps and reads old log entries: with their annotations for watches, and without them for lagging peers.
//!
//! All changes of the [backlog](super::backlog) are deferred, like the annotations. One checkpoint thus writes its index
//! and its records. Records that the index does not list are never read.

use super::annotations::{self, put_annotation};
use super::backlog::{Backlog, Retention, Segment, UNDATED};
use super::error::StorageError;
use super::group::GroupStore;
use super::keys::{MetaField, group_range, log_key, log_range, meta_key};
use super::log::Log;
use super::record::encode_record;
use super::space::Space;
use super::store::Store;
use bytes::Bytes;
use fulcrum_types::{Direction, Entry, Index, Payload, ReplicatedTime};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// A log entry and its annotation, if it has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnotatedEntry {
    /// The entry.
    pub entry: Entry,
    /// The annotation that the state machine wrote for the entry.
    pub annotation: Option<Bytes>,
}

impl AnnotatedEntry {
    /// Approximate size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.entry.size() + self.annotation.as_ref().map_or(0, Bytes::len)
    }
}

/// Consecutive entries that one replica copies to the backlog of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPage {
    /// Oldest first.
    pub entries: Vec<AnnotatedEntry>,
    /// How much they count towards [`Retention::keyspace_bytes`].
    keyspace_bytes: u64,
}

/// Changes of the backlog.
impl GroupStore {
    /// Sets how much to keep for watches, and removes the entries that neither they nor peers need.
    pub fn retain(&mut self, store: &mut Store, retention: Retention) {
        self.retention = retention;
        let has_unlisted_entries = std::mem::take(&mut self.has_unlisted_entries);
        if self.backlog.trim(&retention) || has_unlisted_entries {
            self.stage_backlog(store);
        }
    }

    /// Keeps the entries after this index for lagging peers. `None` releases them.
    pub fn keep_for_peers(&mut self, after: Option<Index>) {
        self.backlog.keep_for_peers(after);
    }

    /// Removes the oldest part of the backlog, unless a peer needs it. Returns its size.
    pub fn shorten_backlog(&mut self, store: &mut Store) -> Option<u64> {
        let removed = self.backlog.remove_oldest()?;
        self.stage_backlog(store);
        Some(removed.bytes)
    }

    /// Removes entries from the backlog. Returns whether replication can do without all of them.
    pub fn discard_entries(&mut self, store: &mut Store, entries: &RangeInclusive<Index>) -> bool {
        let gap = self.backlog.remove(entries);
        self.clear_entries(store, *gap.start(), *gap.end());
        self.stage_backlog(store);
        !self.backlog.is_needed(*entries.end())
    }

    /// Stores a page if it has the newest [missing entries](Self::missing_entries). Returns whether it has done so.
    pub fn backfill(&mut self, store: &mut Store, page: HistoryPage) -> bool {
        let Some(segment) = self.segment_for(&page) else { return false };
        if segment.newest < self.retention.since && !self.retention.requires(Some(segment.newest)) {
            self.backlog.give_up(&segment);
            return false;
        }

        self.clear_entries(store, segment.after.next(), segment.last);
        store.deferring(|store| {
            let mut entries = Vec::new();
            for AnnotatedEntry { entry, annotation } in page.entries {
                if let Some(annotation) = annotation {
                    put_annotation(store, self.group(), entry.position.index, &annotation);
                }
                entries.push(entry);
            }
            Log::empty(self.group(), segment.after).append(store, &entries);
        });

        // The segment already counts these annotations.
        store.take_annotation_bytes();
        self.backlog.insert(segment);
        self.stage_backlog(store);
        true
    }

    fn segment_for(&self, page: &HistoryPage) -> Option<Segment> {
        let missing = self.missing_entries()?;
        let oldest = &page.entries.first()?.entry;
        let newest = &page.entries.last()?.entry;
        let expected = (missing.start().0..=missing.end().0).rev().take(page.entries.len());
        let fits = page.entries.iter().rev().map(|annotated| annotated.entry.position.index.0).eq(expected);
        if !fits {
            return None;
        }

        let next_time = if newest.payload == Payload::Noop { self.oldest_time() } else { None };
        Some(Segment {
            after: oldest.position.index.prev(),
            last: newest.position.index,
            oldest: oldest.time,
            newest: next_time.unwrap_or(newest.time),
            bytes: page.entries.iter().map(|annotated| annotated.size() as u64).sum(),
            keyspace_bytes: page.keyspace_bytes,
        })
    }

    /// Moves the compacted runs to the backlog. `has_old_time` tells that they begin an epoch without advancing the time.
    pub(super) fn extend_backlog(&mut self, store: &mut Store, has_old_time: bool) {
        let base = self.base();
        if let Some((run, last)) = self.log.take_through(base.position.index) {
            let after = run.first.prev();
            let bytes = run.bytes as u64 + std::mem::take(&mut self.annotation_bytes);
            let keyspace_bytes = self.retention.scale(bytes);
            let newest = self.log.time_after(base.time).unwrap_or(if has_old_time { UNDATED } else { base.time });
            self.backlog.insert(Segment { after, last, oldest: run.time, newest, bytes, keyspace_bytes });
        }
        self.backlog.trim(&self.retention);
        self.stage_backlog(store);
    }

    /// Continues with an empty log after `base`. The caller has cleared the index of the backlog, so a crash before the
    /// next checkpoint loses the backlog.
    pub(super) fn restart_log(&mut self, store: &mut Store, base: Index, keeps_backlog: bool) {
        self.log = Log::empty(self.group(), base);
        self.backlog.keep_for_peers(None);
        self.backlog.trim(&self.retention);

        let mut cleared = group_range(self.group());
        if keeps_backlog && !self.backlog.is_empty() {
            cleared.start = log_key(self.group(), self.backlog.end().next());
            self.backlog.skip_to(base);
            self.stage_backlog(store);
        } else {
            self.backlog = Backlog::empty(base);
        }
        for space in Space::SEQUENTIAL {
            store.clear(space, cleared.clone());
        }
    }

    /// Stages the index, and deletes the entries before it.
    fn stage_backlog(&self, store: &mut Store) {
        self.clear_entries(store, Index(1), self.backlog.deleted_through());
        let key = meta_key(self.group(), MetaField::Backlog);
        store.deferring(|store| store.put(Space::Meta, key, encode_record(&self.backlog)));
    }

    fn clear_entries(&self, store: &mut Store, first: Index, last: Index) {
        if first > last {
            return;
        }
        for space in Space::SEQUENTIAL {
            store.deferring(|store| store.clear(space, log_range(self.group(), first, last)));
        }
    }
}

/// Reads.
impl GroupStore {
    /// Index after which all log entries are still stored.
    #[must_use]
    pub fn kept_after(&self) -> Index {
        self.backlog.kept_after(self.backlog.end())
    }

    /// Replicated time of the first of these entries.
    #[must_use]
    pub fn oldest_time(&self) -> Option<ReplicatedTime> {
        self.backlog.oldest().or_else(|| Some(self.log.first_run()?.time))
    }

    /// The time since which the entries fill about half of a size limit of the backlog.
    #[must_use]
    pub fn half_full_since(&self) -> Option<ReplicatedTime> {
        self.backlog.half_full_since(&self.retention)
    }

    /// Size of the entries that exist only on disk, with their annotations.
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.backlog.bytes()
    }

    /// The part of the backlog that no peer needs.
    #[must_use]
    pub fn deletable_bytes(&self) -> u64 {
        self.backlog.deletable_bytes()
    }

    /// The part of [`Self::deletable_bytes`] that lies beyond the limits.
    #[must_use]
    pub fn surplus_bytes(&self) -> u64 {
        self.backlog.surplus_bytes(&self.retention)
    }

    /// The newest consecutive entries that this replica lacks, if its retention has room for them.
    #[must_use]
    pub fn missing_entries(&self) -> Option<RangeInclusive<Index>> {
        self.backlog.missing(&self.retention)
    }

    /// Whether an entry is stored, even before a gap.
    #[must_use]
    pub fn has_entry(&self, index: Index) -> bool {
        index <= self.last() && self.backlog.kept_after(index) < index
    }

    /// Reads about `bytes` of the entries after `after`, backwards from `last`. That entry must be applied.
    pub fn read_page(&self, store: &Store, after: Index, last: Index, bytes: u64) -> Result<HistoryPage, StorageError> {
        let first = after.max(self.backlog.kept_after(last)).min(last).next();
        let annotations = annotations::annotations(store, self.group(), first, last, Direction::Reverse);
        let mut stored = annotate(self.log.entries_back_from(store, last), annotations);

        let mut entries = Vec::new();
        let mut size = 0;
        let mut index = last;
        while index >= first && size < bytes {
            let annotated = stored.next().transpose()?.filter(|found| found.entry.position.index == index);
            let annotated = annotated.ok_or_else(|| self.log.missing(index))?;
            size += annotated.size() as u64;
            entries.push(annotated);
            index = index.prev();
        }
        entries.reverse();

        let keyspace_bytes = match self.backlog.segment_of(last) {
            Some(segment) => (size as f64 * segment.keyspace_bytes as f64 / segment.bytes as f64) as u64,
            None => self.retention.scale(size),
        };
        Ok(HistoryPage { entries, keyspace_bytes })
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
        let annotations = annotations::annotations(store, self.group(), first, last, Direction::Forward);
        Ok(annotate(self.log.entries(store, first, last)?, annotations))
    }
}

/// Pairs consecutive entries with their annotations. Both come in the same order.
fn annotate(
    entries: impl Iterator<Item = Result<Entry, StorageError>>,
    annotations: impl Iterator<Item = Result<(Index, Bytes), StorageError>>,
) -> impl Iterator<Item = Result<AnnotatedEntry, StorageError>> {
    let mut annotations = annotations.peekable();
    entries.map(move |entry| {
        let entry = entry?;
        let found = annotations.next_if(|next| !matches!(next, Ok((index, _)) if *index != entry.position.index));
        Ok(AnnotatedEntry { entry, annotation: found.transpose()?.map(|(_, annotation)| annotation) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;
    use fulcrum_replication::contract::LogChange;
    use fulcrum_types::{GroupId, LogPosition};
    use std::sync::Arc;

    #[test]
    fn a_no_op_with_an_old_time_expires_with_the_next_entry() {
        let append = |index, ms| {
            let position = LogPosition::new(1, index);
            LogChange::Append(vec![Entry { position, time: ReplicatedTime(ms), payload: Payload::Noop }])
        };
        let compact = |index, ms| LogChange::Compact { through: LogPosition::new(1, index), time: ReplicatedTime(ms) };
        let unlimited = Retention { group_bytes: u64::MAX, keyspace_bytes: u64::MAX, ..Retention::default() };
        let since = |ms| Retention { since: ReplicatedTime(ms), ..unlimited };

        for middle in [[append(2, 100), compact(1, 0)], [compact(1, 0), append(2, 100)]] {
            let mut store = Store::new(Box::new(MemoryDisk::new().open(Arc::new(|_| {})).0));
            let mut group = GroupStore::open(&store, GroupId(1)).unwrap().storage;
            group.retain(&mut store, since(100));
            for change in [append(1, 0)].into_iter().chain(middle).chain([compact(2, 100)]) {
                group.change(&mut store, &change).unwrap();
                assert_eq!(group.kept_after(), Index(0));
            }
            assert_eq!(group.backlog.surplus_bytes(&since(101)), group.backlog_bytes());

            let page = group.read_page(&store, Index(0), Index(1), 1).unwrap();
            group.discard_entries(&mut store, &(Index(1)..=Index(1)));
            assert!(group.backfill(&mut store, page));
            group.retain(&mut store, since(101));
            assert_eq!(group.kept_after(), Index(2));
        }
    }
}
