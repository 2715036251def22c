//! Writes to disk that are in flight, and the last durable log entry.
//!
//! Writes are numbered. The runner reports the highest number up to which all writes are durable. That number
//! determines the persisted index, up to which the log on disk equals the log in memory.

use fulcrum_types::{Index, WriteId};
use std::collections::VecDeque;

#[derive(Clone, Debug)]
pub(super) struct Durability {
    last: WriteId,
    done: WriteId,
    persisted: Index,
    /// Appends and snapshot installations that are not durable yet. Each has its write id and the last log index after
    /// that write.
    pending: VecDeque<(WriteId, Index)>,
    /// The last write of the hard state. Messages that depend on the epoch wait until this write is durable.
    hard_state: WriteId,
}

impl Durability {
    pub(super) fn new(persisted: Index) -> Self {
        Self {
            last: WriteId::ZERO,
            done: WriteId::ZERO,
            persisted,
            pending: VecDeque::new(),
            hard_state: WriteId::ZERO,
        }
    }

    pub(super) fn next(&mut self) -> WriteId {
        self.last = self.last.next();
        self.last
    }

    pub(super) fn wrote_hard_state(&mut self, write: WriteId) {
        self.hard_state = write;
    }

    pub(super) fn appended(&mut self, write: WriteId, end: Index) {
        self.pending.push_back((write, end));
    }

    pub(super) fn truncated(&mut self, from: Index) {
        let end = from.prev();
        self.persisted = self.persisted.min(end);
        for (_, index) in &mut self.pending {
            *index = (*index).min(end);
        }
    }

    /// Records that `write` replaces the state and the log by a snapshot whose last index is `end`. An `end` of 0 means
    /// that the write deletes both.
    pub(super) fn replaced(&mut self, write: WriteId, end: Index) {
        self.persisted = Index::ZERO;
        self.pending.clear();
        self.pending.push_back((write, end));
    }

    pub(super) fn completed(&mut self, through: WriteId) {
        self.done = self.done.max(through.min(self.last));
        while let Some((write, end)) = self.pending.front().copied() {
            if write > self.done {
                break;
            }
            self.persisted = self.persisted.max(end);
            self.pending.pop_front();
        }
    }

    pub(super) fn persisted(&self) -> Index {
        self.persisted
    }

    /// The write that a message must wait for if it depends on the epoch and configuration.
    pub(super) fn after_hard_state(&self) -> Option<WriteId> {
        self.pending_only(self.hard_state)
    }

    /// The write that an acknowledgement of all appended entries must wait for.
    pub(super) fn after_appends(&self) -> Option<WriteId> {
        let appended = self.pending.back().map_or(WriteId::ZERO, |(write, _)| *write);
        self.pending_only(self.hard_state.max(appended))
    }

    fn pending_only(&self, write: WriteId) -> Option<WriteId> {
        (write > self.done).then_some(write)
    }
}
