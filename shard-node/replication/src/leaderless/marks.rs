//! Marks make all attempts of a write the same write, wherever and whenever they arrive.
//!
//! Two replicas can each accept an attempt, so a write can have several *copies* with different dots. A causal context
//! covers only the copy that its client has seen. Replicas therefore also identify writes by their [`Request`], and
//! keep a [`Mark`] for each request that an object no longer shows.
//!
//! - A write marks the requests that it replaces. Its marks travel with its dot, so every replica gets them.
//! - An attempt of a request that has a copy or a mark changes nothing.
//! - A replica drops a copy of a replaced request, and cancels all copies of an increment but one.
//! - Some reads and writes must not rely on one replica's marks. They first send an `inquiry` to the peers.
//!
//! A *dot* is the id of one write. The *floor* is the set of writes that every replica is known to have. A mark is
//! removed after `remember_for` ([`MarkSweep`]).

use super::codec::{mix, mix_bytes};
use super::contract::{BackgroundRead, Fault, Table};
use super::counter::{DuplicateIncrement, Increment};
use super::message::Entry;
use super::object::{Object, Version};
use super::replica::Replica;
use super::state::DurableState;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Dot, IdempotencyKey, Mono, VersionVector, WriteFingerprint, codec};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// Names the write of one key in one client request. It is the same in all attempts, however a batch is split.
///
/// Another request under the same idempotency key has another name, and is applied. Rejecting it would not be reliable,
/// because two replicas can each accept one of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Request {
    /// A hash of the client, the request's fingerprint and the key.
    #[serde(with = "codec::fixed")]
    pub hash: u64,
    /// The sequence number of the idempotency key.
    pub sequence: u64,
}

impl Request {
    /// `earlier` counts the writes of the same key that precede this one in its batch.
    pub(super) fn new(idempotency: IdempotencyKey, fingerprint: WriteFingerprint, key: &[u8], earlier: u64) -> Self {
        let hash = mix_bytes([idempotency.client.0, fingerprint.0, earlier].into_iter().fold(0, mix), key);
        Self { hash, sequence: idempotency.sequence.0 }
    }

    /// Decodes a key of [`Table::Marks`].
    fn from_key(key: &[u8]) -> Option<Self> {
        let (hash, sequence) = key.split_first_chunk()?;
        Some(Self { hash: u64::from_be_bytes(*hash), sequence: u64::from_be_bytes(sequence.try_into().ok()?) })
    }

    fn table_key(self) -> [u8; 16] {
        (u128::from(self.hash) << 64 | u128::from(self.sequence)).to_be_bytes()
    }
}

/// States that a request was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    pub request: Request,
    /// Whether another write has replaced it.
    pub is_replaced: bool,
    /// The amount, if the write that carries the mark is an increment of this request.
    pub added: Option<i64>,
}

impl Mark {
    pub(super) fn applied(request: Request) -> Self {
        Self { request, is_replaced: false, added: None }
    }

    pub(super) fn replaced(request: Request) -> Self {
        Self { is_replaced: true, ..Self::applied(request) }
    }
}

/// A record of [`Table::Marks`].
struct MarkRecord {
    mark: Mark,
    stored_at_ms: u64,
    /// The write that carries the mark. `None` if the replica has the mark before it has that dot.
    dot: Option<Dot>,
}

impl MarkRecord {
    fn increment(&self) -> Option<Increment> {
        Some((self.dot?, i128::from(self.mark.added?)))
    }

    /// Of two records of a request, the one with the higher rank stays. A replacement ranks highest, then the increment
    /// with the lower dot, then a record that has a dot.
    fn rank(&self) -> impl Ord {
        (self.mark.is_replaced, self.increment().map(Reverse), self.dot.is_some())
    }

    /// Omits the request, which is the key of the record.
    fn encode(&self) -> Bytes {
        codec::encode(&(self.mark.is_replaced, self.mark.added, self.stored_at_ms, self.dot))
    }

    fn decode(key: &[u8], record: &[u8]) -> Option<Self> {
        let request = Request::from_key(key)?;
        let (is_replaced, added, stored_at_ms, dot) = codec::decode(record).ok()?;
        Some(Self { mark: Mark { request, is_replaced, added }, stored_at_ms, dot })
    }

    fn read(step: &mut Step<'_>, request: Request) -> Result<Option<Self>, Fault> {
        let key = request.table_key();
        match step.store.get(Table::Marks, &key)? {
            Some(record) => Ok(Some(Self::decode(&key, &record).ok_or(Fault::Damaged(Table::Marks))?)),
            None => Ok(None),
        }
    }
}

/// Whether the replica has this mark, or one that implies it.
pub(super) fn is_stored(step: &mut Step<'_>, mark: Mark) -> Result<bool, Fault> {
    let stored = MarkRecord::read(step, mark.request)?;
    Ok(stored.is_some_and(|stored| stored.mark.is_replaced || !mark.is_replaced))
}

/// Stores the marks of the write `dot`. If that write is a second copy of an increment, returns both copies.
pub(super) fn store(
    state: &mut DurableState,
    step: &mut Step<'_>,
    dot: Option<Dot>,
    marks: &[Mark],
) -> Result<Option<DuplicateIncrement>, Fault> {
    let mut duplicate = None;
    for &mark in marks {
        let new = MarkRecord { mark, stored_at_ms: step.now.wall_ms, dot };
        // No record outranks a replacement that has its dot, so the most common mark needs no read.
        let old = if mark.is_replaced && dot.is_some() { None } else { MarkRecord::read(step, mark.request)? };

        // Two different increments under one request are two copies of it.
        if let Some(first) = old.as_ref().and_then(MarkRecord::increment)
            && let Some(second) = new.increment()
        {
            duplicate.get_or_insert(DuplicateIncrement { lower: first.min(second), higher: first.max(second) });
        }
        if old.is_none_or(|old| old.rank() < new.rank()) {
            state.stage(step, Table::Marks, &mark.request.table_key(), Some(new.encode()));
        }
    }
    Ok(duplicate.filter(|copies| copies.lower != copies.higher))
}

/// Stores a page of a full copy. Marks above `floor` arrive with their writes. Without its write, a mark would make
/// the replica acknowledge a retry of a write that it lacks.
pub(super) fn store_page(
    state: &mut DurableState,
    step: &mut Step<'_>,
    entries: &[Entry],
    floor: &VersionVector,
) -> Result<(), Fault> {
    for entry in entries {
        if let Some(record) = MarkRecord::decode(&entry.key, &entry.object)
            && record.dot.is_some_and(|dot| floor.covers(dot))
        {
            store(state, step, record.dot, &[record.mark])?;
        }
    }
    Ok(())
}

/// The versions that may be copies of a replaced request, with their requests.
///
/// A version below the floor is none: all replicas have it, so a replacing write removes it directly. The only version
/// of an object can be one, because a removed replica can supply it after the replacing delete was collected.
pub(super) fn possible_copies<'a>(
    object: &'a Object,
    floor: &'a VersionVector,
) -> impl Iterator<Item = (&'a Version, Request)> {
    object
        .versions
        .iter()
        .filter(|version| !floor.covers(version.dot))
        .filter_map(|version| Some((version, version.request?)))
}

/// Progress of the removal of old marks.
#[derive(Debug)]
pub(super) enum MarkSweep {
    /// The last pass ended at this time.
    Ended(Mono),
    /// A pass continues at this key.
    Running(Bytes),
}

impl MarkSweep {
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Running(_))
    }

    /// Examines up to `limit` marks, and removes the old ones. A pass begins every `remember_for`. A replica
    /// that discards its data removes all.
    pub fn advance(&mut self, replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let now = step.now.mono;

        // Begin a pass if one is due, or continue the running one. The step waits if the page needs the disk.
        let start: &[u8] = match self {
            Self::Ended(ended_at) if now.since(*ended_at) < replica.options.remember_for => return Ok(()),
            Self::Ended(_) => &[],
            Self::Running(key) => key,
        };
        let kind = BackgroundRead::Garbage(Table::Marks);
        let page = step.try_read(kind, |step| step.read_forward(Table::Marks, (start, &[]), limit, usize::MAX))?;
        let Some(page) = page else {
            return Ok(());
        };

        // Remove the marks that no retry can need any more.
        let until_ms = forget_until_ms(replica, step.own_wall_ms);
        for (key, record) in page.records {
            let record = MarkRecord::decode(&key, &record).ok_or(Fault::Damaged(Table::Marks))?;
            if record.stored_at_ms < until_ms || replica.state.discarding {
                replica.state.stage(step, Table::Marks, &key, None);
            }
        }

        *self = match page.next {
            Some(key) => Self::Running(key),
            None => Self::Ended(now),
        };
        Ok(())
    }
}

/// Marks from before this time are old by the clocks of all replicas. A replica that is down or cut off can hold a
/// copy, so only a report whose writes this replica has can advance the time.
fn forget_until_ms(replica: &Replica, own_wall_ms: u64) -> u64 {
    let mut lowest_ms = own_wall_ms;
    for node in replica.peers.repair_partners(&replica.state) {
        let Some(report) = replica.peers.covered_report(node) else { return 0 };
        lowest_ms = lowest_ms.min(report.wall_ms);
    }
    let remember_ms = u64::try_from(replica.options.remember_for.as_millis()).unwrap_or(u64::MAX);
    lowest_ms.saturating_sub(remember_ms)
}
