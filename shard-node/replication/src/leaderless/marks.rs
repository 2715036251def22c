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
//! removed after `remember_for` ([`super::collect`]).

use super::contract::{Fault, Table};
use super::message::Entry;
use super::object::counter::{DuplicateIncrement, Increment};
use super::object::{Object, Version};
use super::request::{Mark, Request};
use super::state::DurableState;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Dot, VersionVector, codec};
use std::cmp::Reverse;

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
        state.count_marks(old.is_none().into(), 0);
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

/// When a record of [`Table::Marks`] was stored, by the group's time.
pub(super) fn stored_at_ms(key: &[u8], record: &[u8]) -> Result<u64, Fault> {
    Ok(MarkRecord::decode(key, record).ok_or(Fault::Damaged(Table::Marks))?.stored_at_ms)
}
