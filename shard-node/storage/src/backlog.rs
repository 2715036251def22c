//! Log records before the base of the log, kept for watches and peers that lag behind.
//!
//! By default nothing is kept. [`Backlog::keep_for_watches`] sets how many bytes to keep. The kept records are stored
//! only on disk.
//!
//! While entries are appended, the backlog periodically records a mark: an index and the total bytes appended up to it.
//! The backlog can therefore choose which records to drop without reading them.
//!
//! The *base* is the last entry that a compaction has removed from the log in memory:
//!
//! ```text
//!    deleted   |   backlog: only on disk   |   log: on disk and in memory
//!          kept_after                     base
//! ```

use fulcrum_types::{Entry, Index};
use std::collections::VecDeque;

/// Approximate distance between two marks, in bytes.
const MARK_BYTES: u64 = 64 * 1024;

/// A point of the log, and the bytes that were appended through it since the log was opened.
#[derive(Debug)]
struct Mark {
    index: Index,
    bytes: u64,
}

/// Tracks the log records that are kept before the log's base.
#[derive(Debug)]
pub(super) struct Backlog {
    /// All entries after this index are stored.
    kept_after: Index,
    /// In index order.
    marks: VecDeque<Mark>,
    appended_bytes: u64,
    /// How many bytes before the base to keep for watches.
    limit_bytes: u64,
    /// Peers need the entries after this index.
    needed_after: Option<Index>,
}

impl Backlog {
    /// Creates the backlog of a log that was just opened and has records after `kept_after`.
    pub(super) fn new(kept_after: Index, base: Index, log: &[Entry]) -> Self {
        let mut backlog = Backlog {
            kept_after,
            marks: VecDeque::from([Mark { index: base, bytes: 0 }]),
            appended_bytes: 0,
            limit_bytes: 0,
            needed_after: None,
        };
        for entry in log {
            backlog.append(entry);
        }
        backlog
    }

    pub(super) fn kept_after(&self) -> Index {
        self.kept_after
    }

    /// Sets how many bytes to keep, approximately.
    pub(super) fn keep_for_watches(&mut self, bytes: usize) {
        self.limit_bytes = bytes as u64;
    }

    /// Keeps the entries after this index, whatever their size. `None` releases them.
    pub(super) fn keep_for_peers(&mut self, after: Option<Index>) {
        self.needed_after = after;
    }

    /// Counts an entry that was appended to the log.
    pub(super) fn append(&mut self, entry: &Entry) {
        self.appended_bytes += entry.size() as u64;

        if self.appended_bytes >= self.marked_bytes() + MARK_BYTES {
            self.marks.push_back(Mark { index: entry.position.index, bytes: self.appended_bytes });
        }
    }

    fn marked_bytes(&self) -> u64 {
        self.marks.back().map_or(0, |mark| mark.bytes)
    }

    /// Removes the marks of the entries from index `from` on.
    pub(super) fn truncate(&mut self, from: Index) {
        while self.marks.back().is_some_and(|mark| mark.index >= from) {
            self.marks.pop_back();
        }
        self.appended_bytes = self.marked_bytes();
    }

    /// Advances `kept_after` as far as watches and peers allow, and returns it. The log can delete its records through
    /// that index.
    pub(super) fn trim(&mut self, base: Index) -> Index {
        let deletable = self.unneeded_by_watches_through(base).min(self.needed_after.unwrap_or(base));
        self.kept_after = self.kept_after.max(deletable);

        while self.marks.get(1).is_some_and(|mark| mark.index <= self.kept_after) {
            self.marks.pop_front();
        }
        self.kept_after
    }

    /// Returns the index through which entries must be dropped to bring the backlog within its size limit.
    fn unneeded_by_watches_through(&self, base: Index) -> Index {
        if self.limit_bytes == 0 {
            return base;
        }

        // Measure the log up to the base. The oldest bytes beyond the limit are the surplus.
        let mark_at_base = self.marks.iter().take_while(|mark| mark.index <= base).last();
        let bytes_before_base = mark_at_base.map_or(0, |mark| mark.bytes);
        let Some(surplus_bytes) = bytes_before_base.checked_sub(self.limit_bytes) else {
            return Index::ZERO;
        };

        let last_dropped = self.marks.iter().take_while(|mark| mark.bytes <= surplus_bytes).last();
        last_dropped.map_or(Index::ZERO, |mark| mark.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{LogPosition, Payload, ReplicatedTime};

    fn entry(index: u64) -> Entry {
        Entry {
            position: LogPosition::new(1, index),
            time: ReplicatedTime(0),
            payload: Payload::Command(vec![0; 32 * 1024 - 32].into()),
        }
    }

    fn appended(entries: u64) -> Backlog {
        let log: Vec<Entry> = (1..=entries).map(entry).collect();
        Backlog::new(Index::ZERO, Index::ZERO, &log)
    }

    #[test]
    fn without_watches_no_backlog_is_kept() {
        let mut backlog = appended(100);
        assert_eq!(backlog.trim(Index(40)), Index(40));
        assert_eq!(backlog.trim(Index(70)), Index(70));
    }

    #[test]
    fn the_backlog_keeps_about_the_requested_size() {
        let mut backlog = appended(100);
        backlog.keep_for_watches(1024 * 1024);
        assert_eq!(backlog.trim(Index(20)), Index(0), "the backlog is still below its limit");
        assert_eq!(backlog.trim(Index(60)), Index(28), "32 entries have 1 MiB");
        assert_eq!(backlog.trim(Index(61)), Index(28));
        backlog.keep_for_watches(0);
        assert_eq!(backlog.trim(Index(62)), Index(62));
    }

    #[test]
    fn truncated_entries_do_not_count_towards_the_backlog() {
        let mut backlog = appended(100);
        backlog.truncate(Index(51));
        for index in 51..=60 {
            backlog.append(&entry(index));
        }
        backlog.keep_for_watches(1024 * 1024);
        assert_eq!(backlog.trim(Index(60)), Index(28));
    }
}
