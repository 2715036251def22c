//! Log records before the base of the log, kept for watches and peers that lag behind.
//!
//! By default nothing is kept. [`Backlog::keep`] sets how many bytes to keep for watches. The kept records are stored
//! only on disk.
//!
//! While entries are appended, the backlog periodically records a mark: an index and the total bytes appended up to it.
//! The backlog can therefore choose which records to drop without reading them.

use fulcrum_types::Command;
use fulcrum_types::{Entry, Index, Payload};
use std::collections::VecDeque;

/// Approximate distance between two marks, in bytes.
const MARK_BYTES: u64 = 64 * 1024;
/// The steps of a slot move count with their size divided by this number. Imports arrive much faster than client
/// writes. At their full size, they would push a watch out of the backlog in a fraction of a second.
const MOVE_DISCOUNT: usize = 8;

/// Tracks the log records that are kept before the log's base.
#[derive(Debug)]
pub(super) struct Backlog {
    kept_after: Index,
    /// Pairs of an index and the total bytes appended through that index since the log was opened, in index order.
    marks: VecDeque<(Index, u64)>,
    appended: u64,
    most: u64,
    /// Peers need the entries after this index.
    pub(super) needed_after: Option<Index>,
}

impl Backlog {
    /// Creates the backlog of a log that was just opened and has records after `kept_after`.
    pub(super) fn new(kept_after: Index, base: Index, log: &[Entry]) -> Self {
        let mut backlog =
            Backlog { kept_after, marks: VecDeque::from([(base, 0)]), appended: 0, most: 0, needed_after: None };
        for entry in log {
            backlog.append(entry);
        }
        backlog
    }

    pub(super) fn kept_after(&self) -> Index {
        self.kept_after
    }

    /// Sets how many bytes to keep, approximately.
    pub(super) fn keep(&mut self, bytes: usize) {
        self.most = bytes as u64;
    }

    pub(super) fn append(&mut self, entry: &Entry) {
        self.appended += match &entry.payload {
            Payload::Command(command) if Command::is_move(command) => entry.size() / MOVE_DISCOUNT,
            _ => entry.size(),
        } as u64;
        let marked = self.marks.back().map_or(0, |(_, bytes)| *bytes);
        if self.appended >= marked + MARK_BYTES {
            self.marks.push_back((entry.position.index, self.appended));
        }
    }

    /// Removes the marks of the entries from index `from` on.
    pub(super) fn truncate(&mut self, from: Index) {
        while self.marks.back().is_some_and(|(index, _)| *index >= from) {
            self.marks.pop_back();
        }
        self.appended = self.marks.back().map_or(0, |(_, bytes)| *bytes);
    }

    /// Returns the index through which a log with this base can delete its records.
    pub(super) fn trim(&mut self, base: Index) -> Index {
        self.kept_after = self.kept_after.max(self.surplus(base).min(self.needed_after.unwrap_or(base)));
        while self.marks.get(1).is_some_and(|(index, _)| *index <= self.kept_after) {
            self.marks.pop_front();
        }
        self.kept_after
    }

    /// Returns the index through which entries must be dropped to bring the backlog within its size limit.
    fn surplus(&self, base: Index) -> Index {
        if self.most == 0 {
            return base;
        }
        let through = |wanted: &dyn Fn(&(Index, u64)) -> bool| {
            let after = self.marks.iter().take_while(|mark| wanted(mark)).count();
            after.checked_sub(1).map(|at| self.marks[at])
        };
        let behind_base = through(&|(index, _)| *index <= base).map_or(0, |(_, bytes)| bytes);
        let Some(limit) = behind_base.checked_sub(self.most) else {
            return Index::ZERO;
        };
        through(&|(_, bytes)| *bytes <= limit).map_or(Index::ZERO, |(index, _)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{LogPosition, MoveId, MoveOperation, MovePage, MoveRequest, MoveStep, ReplicatedTime};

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
        backlog.keep(1024 * 1024);
        assert_eq!(backlog.trim(Index(20)), Index(0), "the backlog is still below its limit");
        assert_eq!(backlog.trim(Index(60)), Index(28), "32 entries have 1 MiB");
        assert_eq!(backlog.trim(Index(61)), Index(28));
        backlog.keep(0);
        assert_eq!(backlog.trim(Index(62)), Index(62));
    }

    #[test]
    fn imports_count_with_an_eighth_of_their_size() {
        let import = MoveStep::Import {
            page: MovePage { records: vec![0; 1024 * 1024].into(), ..MovePage::default() },
            copy_start: None,
            after: Index::ZERO,
        };
        let command = Command::Move(Box::new(MoveOperation { id: MoveId(1), request: MoveRequest::Step(import) }));
        let (payload, mut backlog) = (Payload::Command(command.encode()), appended(0));
        for index in 1..=20 {
            let payload = payload.clone();
            backlog.append(&Entry { payload, ..entry(index) });
        }
        backlog.keep(1024 * 1024);
        assert_eq!(backlog.trim(Index(20)), Index(12));
    }

    #[test]
    fn truncated_entries_do_not_count_towards_the_backlog() {
        let mut backlog = appended(100);
        backlog.truncate(Index(51));
        for index in 51..=60 {
            backlog.append(&entry(index));
        }
        backlog.keep(1024 * 1024);
        assert_eq!(backlog.trim(Index(60)), Index(28));
    }
}
