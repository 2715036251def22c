//! Consistent cuts for backups, as replicated state.
//!
//! **Guarantees.** A group is paused from its `Pause` entry to its `Resume` entry. In between, it prepares and commits
//! no new transactions. A transaction therefore cannot be decided as committed during the pause. Plain writes, aborts
//! and resolves continue. The log alone shows whether the pause lasted until `Resume`. A pause expires at a fixed
//! replicated time, and `Resume` reports whether it was applied before the expiry.
//!
//! **Protocol.** [`StateMachine::cut`] applies a step. The state machine checks [`StateMachine::is_paused`] before each
//! prepare or commit. It keeps a record of the last cut only, and this record makes repeated steps idempotent. [`page`]
//! and `verdicts` read the pinned snapshot: [`page`] returns keys with their intents, and `verdicts` returns the
//! decisions of a home group. The backup reader combines the two.
//!
//! **Out of scope.** Each replica manages its own pinned snapshots (`kv/cuts.rs`).

use super::moves::Ownership;
use super::place::Place;
use super::transactions::Moment;
use super::value::Summary;
use super::{ApplyOutcome, ApplyRejection, StateMachine, read_decoded};
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, lock_queue, slot_of};
use fulcrum_storage::{
    Generation, Reader, Record, RecordIter, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range,
};
use fulcrum_types::codec;
use fulcrum_types::{CutAnswer, CutId, CutPage, CutPoint, CutStep, GroupId, ReplicatedTime};
use serde::{Deserialize, Serialize};
use std::iter::Peekable;

/// Maximum work for one page. A small record counts 1. This limits the duration of an event loop iteration.
const WORK_PER_PAGE: usize = 8_192;

/// The last cut of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pause {
    id: CutId,
    point: CutPoint,
    /// Replicated time in milliseconds after which the pause is over.
    until_ms: u64,
    /// Whether the group was resumed before `until_ms`.
    resumed: bool,
}

impl Pause {
    /// Reads the last cut from a state, if there is one.
    pub(super) fn load(
        reader: &impl Reader,
        group: GroupId,
        generation: Generation,
    ) -> Result<Option<Self>, StorageError> {
        read_decoded(reader, &key(group, generation), "cut")
    }

    fn is_active(&self, now: ReplicatedTime) -> bool {
        !self.resumed && now.0 <= self.until_ms
    }
}

fn key(group: GroupId, generation: Generation) -> Bytes {
    state_key(group, generation, StateKind::Cut, &[])
}

impl StateMachine {
    /// Whether the group is paused and must not prepare or commit new transactions.
    pub(super) fn is_paused(&self, moment: Moment) -> bool {
        self.pause.is_some_and(|pause| pause.is_active(moment.time))
    }

    pub(super) fn cut(&mut self, store: &mut Store, moment: Moment, step: CutStep) -> ApplyOutcome {
        let answer = match step {
            CutStep::Pause { id, pause } => {
                match self.pause.filter(|known| known.id == id || known.is_active(moment.time)) {
                    Some(known) if known.id != id => return ApplyOutcome::Rejected(ApplyRejection::PausedForBackup),
                    // This `Pause` is a duplicate. It must not start a new pause.
                    Some(known) if known.is_active(moment.time) => CutAnswer::Paused(known.point),
                    Some(_) => CutAnswer::Lapsed,
                    None => {
                        let point = CutPoint { position: moment.position(), time: moment.time };
                        let until_ms = moment.time.0.saturating_add(super::millis(pause));
                        self.store_pause(store, Pause { id, point, until_ms, resumed: false });
                        CutAnswer::Paused(point)
                    }
                }
            }
            CutStep::Resume { id } => match self.pause.filter(|known| known.id == id) {
                Some(known) if known.resumed || known.is_active(moment.time) => {
                    self.store_pause(store, Pause { resumed: true, ..known });
                    CutAnswer::Paused(known.point)
                }
                _ => CutAnswer::Lapsed,
            },
            CutStep::End { id } => {
                if let Some(known) = self.pause.filter(|known| known.id == id && !known.resumed) {
                    self.store_pause(store, Pause { until_ms: 0, ..known });
                }
                CutAnswer::Done
            }
            CutStep::Keep { .. } => CutAnswer::Done,
        };
        ApplyOutcome::Cut(answer)
    }

    fn store_pause(&mut self, store: &mut Store, pause: Pause) {
        store.put(Space::State, key(self.group, self.generation), codec::encode(&pause));
        self.pause = Some(pause);
    }
}

/// Returns one page of a pinned snapshot's keys in order, beginning at `start`. A page holds about `max_bytes`, and at
/// least one key if any is left. The value of a key and its intent are always on the same page. Keys of slots that
/// the group does not own are skipped, and so are the queues of locks.
pub(crate) fn page(
    state: &impl Reader,
    group: GroupId,
    generation: Generation,
    partitioning: Partitioning,
    at: ReplicatedTime,
    start: &[u8],
    max_bytes: usize,
) -> Result<CutPage, StorageError> {
    let range = |kind| {
        let from = state_key(group, generation, kind, start);
        let (_, to) = state_range(group, generation, kind);
        state.records(Space::State, &from, &to).peekable()
    };
    let (mut values, mut intents) = (range(StateKind::Value), range(StateKind::Intent));
    let place = Place { group, generation };
    let owned = Ownership::load(state, place)?.owned();
    let mut page = CutPage { slots: owned.map(Box::new), ..CutPage::default() };
    let (mut bytes, mut work) = (0, 0);
    loop {
        let value = next_key(values.peek())?;
        let intent = next_key(intents.peek())?;
        let Some(key) = value.iter().chain(&intent).min().cloned() else {
            return Ok(page);
        };
        if bytes >= max_bytes || work >= WORK_PER_PAGE {
            page.next = Some(key);
            return Ok(page);
        }
        bytes += key.len();
        let mut take = |records: &mut Peekable<RecordIter<'_>>, next: Option<Bytes>| {
            let record = records.next_if(|_| next.as_ref() == Some(&key)).transpose()?;
            work += record.as_ref().map_or(0, Record::work);
            Ok::<_, StorageError>(record.and_then(|record| record.value))
        };
        if let Some(stored) = take(&mut values, value)?
            && owned.is_none_or(|owned| owned.contains(slot_of(&key, partitioning)))
            && !lock_queue::is_entry(&key)
            && Summary::decode(stored.clone())?.current(at).is_some()
            && let Some(versioned) = place.record(state, &key, stored)?.visible(at)
        {
            bytes += versioned.value.len();
            page.rows.push((key.clone(), versioned));
        }
        if let Some(found) = take(&mut intents, intent)? {
            bytes += found.len();
            let read = super::transactions::pinned::intent(state, group, generation, at, key, found)?;
            page.intents.push(read);
        }
    }
}

type Peeked<'a> = Option<&'a Result<Record, StorageError>>;

fn next_key(peeked: Peeked<'_>) -> Result<Option<Bytes>, StorageError> {
    match peeked {
        Some(Ok(record)) => Ok(Some(record.key.slice(STATE_PREFIX..))),
        Some(Err(error)) => Err(error.clone()),
        None => Ok(None),
    }
}
