//! Writes to disk that are in flight, and the last durable log entry.
//!
//! Writes are numbered. The runner reports the highest number up to which all writes are durable. That number
//! determines the persisted index, up to which the log on disk equals the log in memory.

use fulcrum_types::{Index, WriteId};
use std::collections::VecDeque;

/// Tracks which writes of a replica are durable.
#[derive(Clone, Debug)]
pub(crate) struct Durability {
    last_issued: WriteId,
    last_durable: WriteId,
    /// The log on disk equals the log in memory up to this index.
    persisted: Index,
    /// Appends and snapshot installations that are not durable yet, oldest first.
    pending: VecDeque<LogWrite>,
    /// The last write of the hard state. Messages that depend on the epoch wait until this write is durable.
    hard_state: WriteId,
}

/// A write that extends or replaces the log.
#[derive(Clone, Copy, Debug)]
struct LogWrite {
    write: WriteId,
    /// The last log index after the write.
    end: Index,
}

impl Durability {
    pub(super) fn new(persisted: Index) -> Self {
        Self {
            last_issued: WriteId::ZERO,
            last_durable: WriteId::ZERO,
            persisted,
            pending: VecDeque::new(),
            hard_state: WriteId::ZERO,
        }
    }

    pub(super) fn next_write(&mut self) -> WriteId {
        self.last_issued = self.last_issued.next();
        self.last_issued
    }

    pub(super) fn note_hard_state(&mut self, write: WriteId) {
        debug_assert!(write > self.last_durable, "a new hard state cannot be durable yet");
        self.hard_state = write;
    }

    pub(super) fn note_append(&mut self, write: WriteId, end: Index) {
        debug_assert!(end > self.persisted, "an append must not overwrite durable entries");
        debug_assert!(self.pending.back().is_none_or(|last| last.end < end), "an append must follow those in flight");
        self.pending.push_back(LogWrite { write, end });
    }

    /// Records that the entries from `from` on are gone. Writes in flight no longer make them durable.
    pub(super) fn note_truncation(&mut self, from: Index) {
        let end = from.prev();
        self.persisted = self.persisted.min(end);
        for pending in &mut self.pending {
            pending.end = pending.end.min(end);
        }
    }

    /// Records that `write` replaces the state and the log by ones that end at `end`. An `end` of 0 means
    /// that the write deletes both. The write includes the hard state.
    pub(super) fn note_replacement(&mut self, write: WriteId, end: Index) {
        self.hard_state = write;
        self.persisted = Index::ZERO;
        self.pending.clear();
        self.pending.push_back(LogWrite { write, end });
    }

    /// Records that all writes up to this one are durable.
    pub(super) fn complete(&mut self, through: WriteId) {
        self.last_durable = self.last_durable.max(through.min(self.last_issued));
        while let Some(durable) = self.pending.pop_front_if(|pending| pending.write <= self.last_durable) {
            self.persisted = self.persisted.max(durable.end);
        }
    }

    pub(crate) fn persisted(&self) -> Index {
        self.persisted
    }

    /// Whether the newest write of the hard state is durable.
    pub(crate) fn is_hard_state_durable(&self) -> bool {
        self.after_hard_state().is_none()
    }

    /// The write that a message must wait for if it depends on the epoch and configuration.
    pub(crate) fn after_hard_state(&self) -> Option<WriteId> {
        self.unless_durable(self.hard_state)
    }

    /// The write that an acknowledgement of all appended entries must wait for.
    pub(crate) fn after_appends(&self) -> Option<WriteId> {
        let appended = self.pending.back().map_or(WriteId::ZERO, |pending| pending.write);
        self.unless_durable(self.hard_state.max(appended))
    }

    fn unless_durable(&self, write: WriteId) -> Option<WriteId> {
        (write > self.last_durable).then_some(write)
    }
}
