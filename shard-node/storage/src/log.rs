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
use super::keys::{group_range, group_until, index_of, log_key};
use super::reader::{RangeIter, Reader};
use super::record::{decode_record, encode_record};
use super::space::Space;
use super::store::Store;
use bytes::Bytes;
use fulcrum_types::{Direction, Entry, GroupId, Index, LogPosition, ReplicatedTime};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::iter::Peekable;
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

/// In-memory index of the runs that follow the [backlog](super::backlog).
#[derive(Debug)]
pub(super) struct Log {
    group: GroupId,
    runs: VecDeque<Run>,
    last: Index,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) first: Index,
    /// Replicated time of the first entry.
    pub(super) time: ReplicatedTime,
    pub(super) bytes: usize,
}

impl Run {
    fn new(first: Index, entries: &[Entry]) -> Self {
        let time = entries.first().map(|entry| entry.time).unwrap_or_default();
        Self { first, time, bytes: entries.iter().map(Entry::size).sum() }
    }
}

impl Log {
    /// Creates an empty log after `base`.
    pub(super) fn empty(group: GroupId, base: Index) -> Self {
        Log { group, runs: VecDeque::new(), last: base }
    }

    /// Reads the runs after the index `after`, and returns their entries after the base. Checks that they have no gaps,
    /// and that epochs and times never decrease.
    pub(super) fn read(
        store: &Store,
        group: GroupId,
        after: Index,
        base: LogBase,
    ) -> Result<(Self, Vec<Entry>), StorageError> {
        let mut loader = LogLoader {
            log: Self::empty(group, base.position.index),
            base: base.position.index,
            previous: base.position,
            time: base.time,
            entries: Vec::new(),
        };

        let mut runs = store.range(Space::Log, &log_key(group, after.next()), &group_range(group).end).peekable();
        while let Some((key, record)) = runs.next().transpose()? {
            let first = loader.log.first_index_of(&key)?;
            let end = loader.log.next_run(&mut runs)?;
            loader.add_run(first..end, &record)?;
        }
        loader.log.last = loader.previous.index;
        Ok((loader.log, loader.entries))
    }

    /// The oldest run, if it has entries.
    pub(super) fn first_run(&self) -> Option<Run> {
        self.runs.front().copied().filter(|run| run.first <= self.last)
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
        while let Some(run) = self.runs.pop_back_if(|run| run.first >= from) {
            store.delete(Space::Log, log_key(self.group, run.first));
        }
        self.put_run(store, from, &[]);
    }

    /// Stages the last run. It replaces an empty run with the same key.
    fn put_run(&mut self, store: &mut Store, first: Index, run: &[Entry]) {
        store.put(Space::Log, log_key(self.group, first), encode_record(run));
        self.runs.pop_back_if(|empty| empty.first == first);
        self.runs.push_back(Run::new(first, run));
        self.last = Index(first.0 + run.len() as u64 - 1);
    }

    /// Forgets the runs that end at or before `through`. Returns them as one run, and its last index.
    pub(super) fn take_through(&mut self, through: Index) -> Option<(Run, Index)> {
        let mut taken = Run { bytes: 0, ..self.first_run()? };
        let mut last = None;
        while let Some(run) = self.first_run() {
            let end = self.runs.get(1).map_or(self.last, |next| next.first.prev());
            if end > through {
                break;
            }
            self.runs.pop_front();
            taken.bytes += run.bytes;
            last = Some(end);
        }
        Some((taken, last?))
    }

    /// Returns the time of the first run that begins later than `time`.
    pub(super) fn time_after(&self, time: ReplicatedTime) -> Option<ReplicatedTime> {
        self.runs.iter().map(|run| run.time).find(|later| *later > time)
    }

    /// Returns the entries from `first` through `last`, in order and without gaps. Records are read as the iterator
    /// advances. It ends after an error.
    pub(super) fn entries<'a>(
        &'a self,
        store: &'a Store,
        first: Index,
        last: Index,
    ) -> Result<impl Iterator<Item = Result<Entry, StorageError>> + use<'a>, StorageError> {
        let start = match self.runs.partition_point(|run| run.first <= first) {
            0 => self.runs_back_from(store, first).next().ok_or_else(|| self.missing(first))??.0,
            next_run => self.runs[next_run - 1].first,
        };
        let end = last.next();
        let mut records = store.range(Space::Log, &log_key(self.group, start), &log_key(self.group, end)).peekable();

        let mut next = first;
        let runs = std::iter::from_fn(move || {
            if next >= end {
                return None;
            }
            let run = self.read_run(&mut records, next..end);
            next = run.as_ref().map_or(end, |entries| Index(next.0 + entries.len() as u64));
            Some(run)
        });
        Ok(runs.flat_map(|run| match run {
            Ok(run) => run.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }))
    }

    /// Returns the `wanted` entries of the next record, at least one.
    fn read_run(
        &self,
        records: &mut Peekable<RangeIter<'_>>,
        mut wanted: Range<Index>,
    ) -> Result<Vec<Entry>, StorageError> {
        let (_, record) = records.next().ok_or_else(|| self.missing(wanted.start))??;
        let run = self.decode(wanted.start, &record)?;
        // A truncation can have replaced all entries of a run but the first.
        if run.len() > 1 {
            wanted.end = wanted.end.min(self.next_run(records)?);
        }
        self.select(run, wanted)
    }

    /// Returns the entries through `last`, newest first. The caller must stop at the first gap or error.
    pub(super) fn entries_back_from<'a>(
        &'a self,
        store: &'a Store,
        last: Index,
    ) -> impl Iterator<Item = Result<Entry, StorageError>> + use<'a> {
        let mut end = last.next();
        let runs = self.runs_back_from(store, last).map(move |run| {
            let (first, record) = run?;
            self.select(self.decode(first, &record)?, first..std::mem::replace(&mut end, first))
        });
        runs.flat_map(|run| match run {
            Ok(run) => run.into_iter().rev().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    }

    /// Returns the records of the runs that begin at or before `index`, newest first, each with its first index.
    fn runs_back_from<'a>(
        &'a self,
        store: &'a Store,
        index: Index,
    ) -> impl Iterator<Item = Result<(Index, Bytes), StorageError>> + use<'a> {
        let keys = group_until(self.group, log_key(self.group, index.next()));
        store.walk(Space::Log, &keys.start, &keys.end, Direction::Reverse).filter_map(|record| match record {
            Ok(record) => record.value.map(|value| Ok((self.first_index_of(&record.key)?, value))),
            Err(error) => Some(Err(error)),
        })
    }

    /// Keeps the `wanted` entries of a run. They must be consecutive, and include the first wanted one.
    fn select(&self, mut run: Vec<Entry>, wanted: Range<Index>) -> Result<Vec<Entry>, StorageError> {
        run.retain(|entry| wanted.contains(&entry.position.index));
        let is_consecutive = run.iter().zip(wanted.start.0..).all(|(entry, index)| entry.position.index.0 == index);
        if is_consecutive && !run.is_empty() { Ok(run) } else { Err(self.missing(wanted.start)) }
    }

    /// The first index of the next record, at which the previous run ends. Without one, the highest index.
    fn next_run(&self, records: &mut Peekable<RangeIter<'_>>) -> Result<Index, StorageError> {
        match records.peek() {
            Some(Ok((key, _))) => self.first_index_of(key),
            Some(Err(error)) => Err(error.clone()),
            None => Ok(Index(u64::MAX)),
        }
    }

    fn first_index_of(&self, key: &[u8]) -> Result<Index, StorageError> {
        index_of(key).ok_or_else(|| self.corrupt(self.last, "a key is too short"))
    }

    fn decode(&self, index: Index, record: &Bytes) -> Result<Vec<Entry>, StorageError> {
        decode_record(record).map_err(|error| self.corrupt(index, error))
    }

    pub(super) fn missing(&self, index: Index) -> StorageError {
        self.corrupt(index, "the entry is missing")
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
            return Err(self.log.missing(expected));
        }

        let run = self.log.decode(expected, record)?;
        self.log.runs.push_back(Run::new(first, &run));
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
