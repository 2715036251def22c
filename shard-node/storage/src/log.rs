//! A group's log on disk. Entries that were appended together share one record, called a run.
//!
//! The key of a run is the index of its first entry. There are no gaps within or between runs. The engine has a high
//! fixed cost per record, so the entries of one event loop iteration are written together.
//!
//! A run ends where the next one begins. A truncation therefore writes an empty run, and need not read the run that it
//! cuts. Compacting inside a run keeps the whole run. Readers skip the entries at or before the log's base.
//!
//! For example, after appending the entries 1 to 3 and 4 to 6, and truncating from 6:
//!
//! ```text
//! key 1: [1, 2, 3]    key 4: [4, 5, 6]    key 6: []
//! ```
//!
//! Entry 6 is still stored, but the run with key 6 hides it. The next append replaces that empty run.

use super::error::StorageError;
use super::keys::{GROUP_BYTES, group_range, group_until, log_key};
use super::reader::Reader;
use super::record::{decode_record, encode_record};
use super::space::Space;
use super::store::Store;
use bytes::Bytes;
use fulcrum_types::{Direction, Entry, GroupId, Index, LogPosition, ReplicatedTime};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::Range;

/// Maximum number of entries in a run.
const RUN_ENTRIES: usize = 256;
/// Approximate size limit of a run in bytes. A single entry can be larger.
const RUN_BYTES: usize = 128 * 1024;

/// The base of a log: the position just before its first retained entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogBase {
    /// The last entry that a compaction or a snapshot removed.
    pub position: LogPosition,
    /// Replicated time of that entry.
    pub time: ReplicatedTime,
}

/// In-memory index of the runs in a group's log.
#[derive(Debug)]
pub(super) struct Log {
    group: GroupId,
    /// First index of each run, in order.
    runs: VecDeque<Index>,
    last: Index,
}

/// The result of reading a log.
pub(super) struct LoadedLog {
    pub(super) log: Log,
    /// The entries after the base.
    pub(super) entries: Vec<Entry>,
    /// The runs that begin at or before the base, each with the index before it and its size.
    pub(super) evicted: Vec<(Index, usize)>,
}

impl Log {
    /// Creates an empty log after `base`.
    pub(super) fn empty(group: GroupId, base: Index) -> Self {
        Log { group, runs: VecDeque::new(), last: base }
    }

    /// Reads a log. Checks that it has no gaps, and that epochs and times never decrease. Entries before the base are
    /// not returned.
    pub(super) fn read(store: &Store, group: GroupId, base: LogBase) -> Result<LoadedLog, StorageError> {
        match Self::read_from(store, group, base, &group_range(group).start) {
            // Only watches and lagging peers need the runs before the base, so the replica can do without them.
            Err(StorageError::Unreadable { .. }) => {
                let start = key_of_run(store, group, base.position.index.next())?;
                Self::read_from(store, group, base, &start)
            }
            loaded => loaded,
        }
    }

    /// Like [`Log::read`], but ignores the runs before the key `start`.
    fn read_from(store: &Store, group: GroupId, base: LogBase, start: &[u8]) -> Result<LoadedLog, StorageError> {
        let mut loader = LogLoader {
            log: Self::empty(group, base.position.index),
            base: base.position.index,
            previous: base.position,
            time: base.time,
            entries: Vec::new(),
        };
        let end = group_range(group).end;

        // Process each run only after reading the next run's key, which shows where the run ends. Skip runs that end
        // before the log's base.
        let mut pending: Option<(Index, Bytes)> = None;
        let mut evicted = Vec::new();
        for record in store.range(Space::Log, start, &end) {
            let (key, record) = record?;
            let expected = loader.previous.index.next();
            let first =
                first_index_of(&key).ok_or_else(|| loader.log.corrupt(expected, "a key has the wrong length"))?;
            if first <= base.position.index {
                evicted.push((first.prev(), record.len()));
            }

            let previous = pending.replace((first, record));
            if let Some((run, record)) = previous
                && first > expected
            {
                loader.add_run(run..first, &record)?;
            }
            loader.log.runs.push_back(first);
        }

        // The last run ends with its last entry.
        if let Some((run, record)) = pending {
            loader.add_run(run..Index(u64::MAX), &record)?;
        }
        loader.log.last = loader.previous.index;
        Ok(LoadedLog { log: loader.log, entries: loader.entries, evicted })
    }

    /// First index that is still stored.
    pub(super) fn first(&self) -> Option<Index> {
        self.runs.front().copied()
    }

    pub(super) fn last(&self) -> Index {
        self.last
    }

    /// Stages entries that follow the last one.
    pub(super) fn append(&mut self, store: &mut Store, entries: &[Entry]) {
        let mut rest = entries;
        while let Some(first) = rest.first() {
            let index = first.position.index;
            debug_assert_eq!(index, self.last.next(), "a log must not have gaps");
            let (run, after) = rest.split_at(run_length(rest));
            self.put_run(store, index, run);
            rest = after;
        }
    }

    /// Removes all entries from `from` on.
    pub(super) fn truncate(&mut self, store: &mut Store, from: Index) {
        if from > self.last {
            return;
        }
        while let Some(first) = self.runs.pop_back_if(|first| *first >= from) {
            store.delete(Space::Log, log_key(self.group, first));
        }
        self.put_run(store, from, &[]);
    }

    /// Stages the last run. It replaces an empty run with the same key.
    fn put_run(&mut self, store: &mut Store, first: Index, run: &[Entry]) {
        store.put(Space::Log, log_key(self.group, first), encode_record(run));
        if self.runs.back() != Some(&first) {
            self.runs.push_back(first);
        }
        self.last = Index(first.0 + run.len() as u64 - 1);
    }

    /// Removes the runs that end at or before `through`. Returns the last removed index.
    pub(super) fn drop_through(&mut self, store: &mut Store, through: Index) -> Option<Index> {
        let mut last_dropped = None;
        while !self.runs.is_empty() {
            let end = self.runs.get(1).map_or(self.last, |next| next.prev());
            if end > through {
                break;
            }
            self.runs.pop_front();
            last_dropped = Some(end);
        }

        let last_dropped = last_dropped?;
        store.clear(Space::Log, group_until(self.group, log_key(self.group, last_dropped.next())));
        Some(last_dropped)
    }

    /// Returns the entries from `first` through `last`, in order and without gaps. Records are read as the iterator
    /// advances.
    pub(super) fn entries<'a>(
        &'a self,
        store: &'a Store,
        first: Index,
        last: Index,
    ) -> Result<impl Iterator<Item = Result<Entry, StorageError>> + use<'a>, StorageError> {
        let group = self.group;
        let start = log_key(group, self.run_of(first)?);
        let end = log_key(group, last.next());

        let mut expected = first;
        let runs = store.range(Space::Log, &start, &end).map(move |record| {
            let (_, record) = record?;
            let mut run = decode_record::<Vec<Entry>>(&record).map_err(|error| self.corrupt(expected, error))?;

            // A run can still hold entries that a truncation has replaced.
            let wanted = first..=last.min(self.end_of_run(expected));
            run.retain(|entry| wanted.contains(&entry.position.index));
            for entry in &run {
                if entry.position.index != expected {
                    return Err(self.corrupt(expected, "the entry is missing"));
                }
                expected = expected.next();
            }
            Ok(run)
        });

        Ok(runs.flat_map(|run| match run {
            Ok(run) => run.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }))
    }

    /// Finds the run that contains the entry at `index`, and returns the first index of that run.
    fn run_of(&self, index: Index) -> Result<Index, StorageError> {
        match self.runs.partition_point(|first| *first <= index) {
            0 => Err(self.corrupt(index, "the entry is missing")),
            next_run => Ok(self.runs[next_run - 1]),
        }
    }

    /// Returns the last index of the run that contains the entry at `index`.
    fn end_of_run(&self, index: Index) -> Index {
        let next_run = self.runs.partition_point(|first| *first <= index);
        self.runs.get(next_run).map_or(self.last, |next| next.prev())
    }

    fn corrupt(&self, index: Index, reason: impl ToString) -> StorageError {
        StorageError::Corrupt { group: self.group, index, reason: reason.to_string() }
    }
}

/// Loads a log when it is opened, and checks that its runs are complete.
struct LogLoader {
    log: Log,
    base: Index,
    /// The last entry that was loaded, or the base.
    previous: LogPosition,
    /// Replicated time of that entry.
    time: ReplicatedTime,
    entries: Vec<Entry>,
}

impl LogLoader {
    /// Decodes and checks the next run, and adds its entries after the log's base.
    fn add_run(&mut self, indexes: Range<Index>, record: &Bytes) -> Result<(), StorageError> {
        let first = indexes.start;
        let expected = self.previous.index.next();
        // Only the first run may begin before the base.
        if first > expected || (first < expected && !self.entries.is_empty()) {
            return Err(self.log.corrupt(expected, "the entry is missing"));
        }

        let run = decode_record::<Vec<Entry>>(record).map_err(|error| self.log.corrupt(expected, error))?;
        if run.first().is_some_and(|entry| entry.position.index != first) {
            return Err(self.log.corrupt(expected, "an entry is missing or out of order"));
        }

        // Keep the entries between the base and the next run. They must continue the log.
        for entry in run {
            let is_compacted = entry.position.index <= self.base;
            let is_truncated = entry.position.index >= indexes.end;
            if is_compacted || is_truncated {
                continue;
            }

            let expected = self.previous.index.next();
            let goes_back = entry.position.epoch < self.previous.epoch || entry.time < self.time;
            if entry.position.index != expected || goes_back {
                return Err(self.log.corrupt(expected, "an entry is missing or out of order"));
            }
            self.previous = entry.position;
            self.time = entry.time;
            self.entries.push(entry);
        }
        Ok(())
    }
}

/// Returns the key of the last run that begins at or before `index`, or else the key of `index`.
fn key_of_run(store: &Store, group: GroupId, index: Index) -> Result<Bytes, StorageError> {
    let earlier = group_until(group, log_key(group, index.next()));
    for record in store.walk(Space::Log, &earlier.start, &earlier.end, Direction::Reverse) {
        let record = record?;
        if record.value.is_some() {
            return Ok(record.key);
        }
    }
    Ok(log_key(group, index))
}

/// Returns how many of these entries go into the next record. At least one, unless `entries` is empty.
fn run_length(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        if count == RUN_ENTRIES || bytes >= RUN_BYTES {
            return count;
        }
        bytes += entry.size();
    }
    entries.len()
}

/// Returns the index in the key of a run, or `None` if the key has the wrong length.
fn first_index_of(key: &[u8]) -> Option<Index> {
    let index = key.get(GROUP_BYTES..)?.try_into().ok()?;
    Some(Index(u64::from_be_bytes(index)))
}

/// Returns the key of the record that holds a log entry, among all records of [`Space::Log`].
pub(super) fn record_of(
    records: &std::collections::BTreeMap<Bytes, Bytes>,
    group: GroupId,
    index: Index,
) -> Option<Bytes> {
    let from = log_key(group, Index::ZERO);
    let found = records.range(from..=log_key(group, index)).next_back();
    found.map(|(key, _)| key.clone())
}
