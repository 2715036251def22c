//! A group's log on disk. Entries that were appended together share one record, called a run.
//!
//! The key of a run is the index of its first entry. There are no gaps within or between runs. The engine has a high
//! fixed cost per record, so the entries of one event loop iteration are written together.
//!
//! A run ends where the next one begins. A truncation therefore writes an empty run, and need not read the run that it
//! cuts. Compacting inside a run keeps the whole run. Readers skip the entries at or before the log's base.

use super::error::StorageError;
use super::keys::{group_range, group_until, log_key};
use super::reader::Reader;
use super::record::{seal, unseal};
use super::space::Space;
use super::store::Store;
use bytes::{Buf, Bytes};
use fulcrum_types::{Entry, GroupId, Index, KeyRange, LogPosition, ReplicatedTime};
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
        let mut loader = LogLoader {
            log: Self::empty(group, base.position.index),
            base: base.position.index,
            before: base.position,
            time: base.time,
            entries: Vec::new(),
        };
        let KeyRange { start, end } = group_range(group);
        // Process each run only after reading the next run's key, which shows where the run ends. Skip runs that end
        // before the log's base.
        let mut pending: Option<(Index, Bytes)> = None;
        let mut evicted = Vec::new();
        for record in store.range(Space::Log, &start, &end) {
            let (key, record) = record?;
            let due = loader.before.index.next();
            let first = first_of(&key).ok_or_else(|| loader.log.corrupt(due, "a key has the wrong length"))?;
            if first <= base.position.index {
                evicted.push((first.prev(), record.len()));
            }
            if let Some((run, record)) = pending.replace((first, record))
                && first > due
            {
                loader.take(run..first, &record)?;
            }
            loader.log.runs.push_back(first);
        }
        if let Some((run, record)) = pending {
            loader.take(run..Index(u64::MAX), &record)?;
        }
        loader.log.last = loader.before.index;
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
        store.put(Space::Log, log_key(self.group, first), seal(run));
        if self.runs.back() != Some(&first) {
            self.runs.push_back(first);
        }
        self.last = Index(first.0 + run.len() as u64 - 1);
    }

    /// Removes the runs that end at or before `through`. Returns the last removed index.
    pub(super) fn drop_through(&mut self, store: &mut Store, through: Index) -> Option<Index> {
        let mut gone = None;
        while !self.runs.is_empty() {
            let end = self.runs.get(1).map_or(self.last, |next| next.prev());
            if end > through {
                break;
            }
            self.runs.pop_front();
            gone = Some(end);
        }
        store.clear(Space::Log, group_until(self.group, log_key(self.group, gone?.next())));
        gone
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
        let (start, end) = (log_key(group, self.run_of(first)?), log_key(group, last.next()));
        let mut due = first;
        let runs = store.range(Space::Log, &start, &end).map(move |record| {
            let (_, record) = record?;
            let mut run = unseal::<Vec<Entry>>(&record).map_err(|e| self.corrupt(due, e))?;
            let wanted = first..=last.min(self.end_of_run(due));
            run.retain(|entry| wanted.contains(&entry.position.index));
            for entry in &run {
                if entry.position.index != due {
                    return Err(self.corrupt(due, "the entry is missing"));
                }
                due = due.next();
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
        let behind = self.runs.partition_point(|first| *first <= index);
        let run = behind.checked_sub(1).and_then(|at| self.runs.get(at));
        run.copied().ok_or_else(|| self.corrupt(index, "the entry is missing"))
    }

    /// Returns the last index of the run that contains the entry at `index`.
    fn end_of_run(&self, index: Index) -> Index {
        self.runs.get(self.runs.partition_point(|first| *first <= index)).map_or(self.last, |next| next.prev())
    }

    fn corrupt(&self, index: Index, reason: impl ToString) -> StorageError {
        StorageError::Corrupt { group: self.group, index, reason: reason.to_string() }
    }
}

/// Loads a log when it is opened, and checks that its runs are complete.
struct LogLoader {
    log: Log,
    base: Index,
    before: LogPosition,
    time: ReplicatedTime,
    entries: Vec<Entry>,
}

impl LogLoader {
    /// Decodes and checks the next run, and adds its entries after the log's base.
    fn take(&mut self, Range { start: first, end }: Range<Index>, record: &Bytes) -> Result<(), StorageError> {
        let due = self.before.index.next();
        // Only the first run may begin before the base.
        if first > due || (first < due && !self.entries.is_empty()) {
            return Err(self.log.corrupt(due, "the entry is missing"));
        }
        let run = unseal::<Vec<Entry>>(record).map_err(|e| self.log.corrupt(due, e))?;
        if run.first().is_some_and(|entry| entry.position.index != first) {
            return Err(self.log.corrupt(due, "an entry is missing or out of order"));
        }
        for entry in run.into_iter().filter(|entry| entry.position.index > self.base && entry.position.index < end) {
            let due = self.before.index.next();
            if entry.position.index != due || entry.position.epoch < self.before.epoch || entry.time < self.time {
                return Err(self.log.corrupt(due, "an entry is missing or out of order"));
            }
            (self.before, self.time) = (entry.position, entry.time);
            self.entries.push(entry);
        }
        Ok(())
    }
}

/// Returns how many of these entries go into the next record. At least one, unless `entries` is empty.
fn run_length(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    let fitting = entries.iter().take(RUN_ENTRIES).take_while(|entry| {
        let fits = bytes < RUN_BYTES;
        bytes += entry.size();
        fits
    });
    fitting.count()
}

fn first_of(key: &[u8]) -> Option<Index> {
    let mut index = key.get(8..)?;
    (index.len() == 8).then(|| Index(index.get_u64()))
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
