//! Finds the keys that a backup's unapplied entries write.
//!
//! Only local reads decode entries for this, so a backup without them does no work. Each entry is decoded once.
//! Every doubt makes a key dirty: an entry that is not decoded yet, an unknown command, or a collision of hashes.

use crate::log::ReplicatedLog;
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_storage::BYTES_PER_WORK;
use fulcrum_types::{Command, Entry, Index, LogPosition, Payload, append};
use std::collections::{HashMap, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// One read stops decoding after this much work. Each entry, each key and each KiB counts 1.
const WORK_PER_READ: usize = 4_096;
/// No further entry is decoded above this number of marks, which take about 1 MiB.
const MARKS_MAX: usize = 16_384;

/// The keys that the decoded entries write. A *mark* is the hash of a key with the index of such an entry.
#[derive(Default)]
pub(super) struct DirtyKeys {
    /// The last decoded entry.
    decoded: LogPosition,
    /// The marks in the order of the log.
    marks: VecDeque<(u64, Index)>,
    /// The newest mark of each hash.
    newest_marks: HashMap<u64, Index, RandomState>,
    /// The last decoded entry that can concern every key.
    all_dirty_through: Index,
}

impl DirtyKeys {
    /// Drops the marks of applied entries, and adds those of new ones. Returns the work.
    pub(super) fn follow(&mut self, log: &ReplicatedLog, applied: Index) -> usize {
        // A new primary can have replaced the decoded entries.
        if !log.history().holds(self.decoded) {
            *self = Self::default();
        }
        while let Some((hash, index)) = self.marks.pop_front_if(|(_, index)| *index <= applied) {
            if self.newest_marks.get(&hash) == Some(&index) {
                self.newest_marks.remove(&hash);
            }
        }

        let first_new = log.unapplied().partition_point(|entry| entry.position.index <= self.decoded.index);
        let mut work = 0;
        for entry in log.unapplied().range(first_new..) {
            let marks_before = self.marks.len();
            if work >= WORK_PER_READ || marks_before >= MARKS_MAX {
                break;
            }
            self.decode(entry);
            work += 1 + entry.size() / BYTES_PER_WORK + self.marks.len() - marks_before;
        }
        work
    }

    /// Whether an entry after `applied` may write one of the keys. `last` is the end of the log.
    pub(super) fn contains_any<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Bytes>,
        applied: Index,
        last: LogPosition,
    ) -> bool {
        let has_mark = |key: &[u8]| self.newest_marks.contains_key(&xxh3_64(key));
        // The entry of an append has only the prefix of its key.
        let is_written = |key: &Bytes| has_mark(key) || append::prefix_of(key).is_some_and(has_mark);
        self.decoded != last || self.all_dirty_through > applied || keys.into_iter().any(is_written)
    }

    /// Whether all decoded entries are applied.
    pub(super) fn is_obsolete(&self, applied: Index) -> bool {
        self.decoded.index <= applied
    }

    fn decode(&mut self, entry: &Entry) {
        self.decoded = entry.position;
        let Payload::Command(bytes) = &entry.payload else { return };

        match Command::decode(bytes) {
            // A transaction can commit before this replica has applied its prepare.
            Ok(command @ (Command::Write(_) | Command::Transact { .. } | Command::Prepare { .. })) => {
                for (key, _) in command.writes() {
                    self.mark(key);
                }
            }
            // A resolution changes only the keys of an earlier prepare, which have marks or intents.
            Ok(Command::Resolve(_) | Command::Close(_)) => {}
            Ok(Command::Forget(_) | Command::Cut(_) | Command::Sweep { .. }) => {}
            Ok(Command::Split(_) | Command::Upgrade(_)) | Err(_) => self.all_dirty_through = entry.position.index,
        }
    }

    /// Marks a key of the last decoded entry.
    fn mark(&mut self, key: &[u8]) {
        let hash = xxh3_64(key);
        self.marks.push_back((hash, self.decoded.index));
        self.newest_marks.insert(hash, self.decoded.index);
    }
}
