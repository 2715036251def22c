//! The dot index maps each write above the floor to its key. Repair finds in it the objects that a peer lacks.
//!
//! One record holds a *run* of consecutive dots of one actor, under the last dot of the run.
//!
//! A *dot* names one write by its actor, the writing replica, and a counter. The *floor* is the set of writes that
//! every replica is known to have. For example, the writes 7 to 9 of actor A form the record `A9 -> [key of 7, key of
//! 8, key of 9]`. A forward scan from any of these dots thus finds the record.

use super::clock::{Clock, Range};
use super::contract::{Fault, Table};
use super::message::ListedWrite;
use super::records::{DOT_BYTES, DotRecord, after_dot, dot_key, dot_of};
use super::state::{DurableState, State};
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{DataId, Direction, Dot, codec};

/// Maximum number of dots in one record.
const RUN_LENGTH: usize = 256;
/// A page of a repair names at most one dot per this many bytes.
pub(super) const BYTES_PER_DOT: usize = 32;

/// A write and its key.
#[derive(Debug)]
pub(super) struct IndexEntry {
    pub write: ListedWrite,
    pub key: Bytes,
}

impl IndexEntry {
    fn is_followed_by(&self, next: &Self) -> bool {
        self.write.dot.actor == next.write.dot.actor && self.write.dot.counter == next.write.dot.counter - 1
    }
}

/// Buffers new entries, so that the writes of one flush share their records.
#[derive(Debug, Default)]
pub(super) struct DotIndex {
    buffer: Vec<IndexEntry>,
}

impl DotIndex {
    pub fn add(&mut self, write: ListedWrite, key: Bytes) {
        self.buffer.push(IndexEntry { write, key });
    }

    pub fn is_flushed(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Number of marks that the buffered writes carry.
    pub fn buffered_marks(&self) -> usize {
        self.buffer.iter().map(|entry| entry.write.marks.len()).sum()
    }

    /// Stages the buffered entries.
    pub fn flush(&mut self, state: &mut DurableState, step: &mut Step<'_>) {
        self.buffer.sort_unstable_by_key(|entry| entry.write.dot);
        let runs = self.buffer.chunk_by(IndexEntry::is_followed_by).flat_map(|run| run.chunks(RUN_LENGTH));

        for run in runs {
            // Garbage collection has already passed the dots in `swept`, so it would never remove such a record.
            let last = run[run.len() - 1].write.dot;
            if !state.swept.covers(last) {
                let records: Vec<_> = run.iter().map(|entry| (&entry.key, &entry.write.marks)).collect();
                let record = codec::encode(&records);
                state.resize_index(record.len(), 0);
                state.stage(step, Table::Dots, &dot_key(last), Some(record));
            }
        }
        self.buffer.clear();
    }
}

/// Looks up one page of the writes above the floor that a peer's clock lacks. It finds only flushed entries.
pub(super) fn missing_writes(
    state: &State,
    step: &mut Step<'_>,
    theirs: &Clock,
    page_bytes: usize,
) -> Result<Vec<IndexEntry>, Fault> {
    let limit = page_bytes.div_ceil(BYTES_PER_DOT);
    let mut found = Vec::new();

    // Walk the gaps in the peer's clock. The index has no entries below the floor.
    for (actor, (first, last)) in state.clock.without(theirs, theirs.retired) {
        if found.len() >= limit {
            break;
        }
        let first = first.max(state.floor.get(actor).saturating_add(1));
        if first <= last {
            look_up(step, actor, (first, last), limit, &mut found)?;
        }
    }
    Ok(found)
}

/// Appends the entries of a range of dots to `found`, until it has `limit` entries.
fn look_up(
    step: &mut Step<'_>,
    actor: DataId,
    (first, last): Range,
    limit: usize,
    found: &mut Vec<IndexEntry>,
) -> Result<(), Fault> {
    // The run that contains `last` can end later.
    let start = dot_key(Dot { actor, counter: first });
    let end = after_dot(Dot { actor, counter: last.saturating_add(RUN_LENGTH as u64) });

    let mut result = Ok(());
    let mut next_wanted = first;
    step.store.scan(Table::Dots, &start, &end, Direction::Forward, &mut |index_key, record| {
        // The table also has deleted records, and records that name garbage.
        let record = match record {
            Some(record) if index_key.len() == DOT_BYTES => record,
            _ => return true,
        };
        let Some(run) = decode_run(index_key, &record) else {
            result = Err(Fault::Damaged(Table::Dots));
            return false;
        };

        // The scan ends once it has found the whole range, or the page is full.
        for entry in run.filter(|entry| (first..=last).contains(&entry.write.dot.counter)) {
            if entry.write.dot.counter == next_wanted {
                next_wanted += 1;
            }
            found.push(entry);
        }
        next_wanted <= last && found.len() < limit
    })?;
    result
}

/// Decodes a record of the index. Its key has the last dot, from which the others follow.
fn decode_run(index_key: &[u8], record: &[u8]) -> Option<impl Iterator<Item = IndexEntry> + use<>> {
    let last = dot_of(index_key)?;
    let records: Vec<DotRecord> = codec::decode(record).ok()?;
    let first_counter = last.counter.saturating_add(1).saturating_sub(records.len() as u64);
    let dots = (first_counter..=last.counter).map(move |counter| Dot { counter, ..last });
    Some(dots.zip(records).map(|(dot, (key, marks))| IndexEntry { write: ListedWrite { dot, marks }, key }))
}
