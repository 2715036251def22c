//! The stored state of a replica: objects, the dot index, tasks, and one record for everything else.

use super::clock::Clock;
use super::collect::Garbage;
use super::contract::{Fault, Table, Totals};
use super::core::{Core, Step};
use super::marks::Mark;
use super::message::{Entry, Listed, Membership};
use super::object::{Object, Version};
use super::timeline::Timelines;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, Conflicts, DataId, Direction, Dot, NodeId, VersionVector, codec};
use serde::{Deserialize, Serialize};

/// The key of the only record in [`Table::Clock`].
pub(super) const STATE_KEY: &[u8] = b"s";
/// Maximum number of dots in one record of the dot index.
pub(super) const RUN_LENGTH: usize = 256;
/// Maximum number of deleted records that one read of objects or marks skips.
const DELETED_MAX: usize = 2048;
/// Size of an encoded dot in a key.
pub(super) const DOT_BYTES: usize = 16;
/// Prefix in [`Table::Tasks`] of a time and a key that has garbage at that time.
pub(super) const TIMED: u8 = 0;
/// Prefix in [`Table::Tasks`] of a dot that an object contains and the clock does not list yet.
pub(super) const UNLISTED: u8 = 1;

/// The record in [`Table::Clock`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub data: DataId,
    /// The replica has taken over the data of its peers.
    pub ready: bool,
    /// The replica was ready before its start, and now waits for its peers.
    pub is_resuming: bool,
    /// See [`super::Start::dropped_tail`].
    pub dropped_tail: u64,
    pub clock: Clock,
    /// The writes that every replica has. Every object's context includes them.
    pub floor: VersionVector,
    /// The part of the floor whose records in [`Table::Dots`] are removed.
    pub swept: VersionVector,
    /// The first actor id of the era in which the replica writes.
    #[serde(with = "super::codec::era")]
    pub era: DataId,
    pub timelines: Timelines,
    /// Garbage or a session waits until the actors of this era are retired.
    #[serde(with = "super::codec::era")]
    pub awaited: DataId,
    /// The floors of unfinished full copies. The store can hold writes below them that the clock does not list.
    pub copying: VersionVector,
    /// The replica accepts unknown writes of actors below this id only from replicas that have sealed them too.
    #[serde(with = "super::codec::era")]
    pub sealed: DataId,
    /// The replica has discarded its data, because the group retired the actors below this id without it.
    #[serde(with = "super::codec::era")]
    pub discarded: DataId,
    /// Some of that data is still in the store.
    pub discarding: bool,
    /// Records with the prefix [`UNLISTED`] may exist.
    pub has_unlisted: bool,
    pub membership: Membership,
    /// Removed replicas that may have writes which this replica lacks.
    pub departed: Vec<NodeId>,
    /// The configuration that removed the last of them, until all members are known to have it. Otherwise 0.
    pub removal: ConfigVersion,
    pub scrubbed_at_ms: u64,
    pub totals: Totals,
}

impl State {
    pub(super) fn new(wall_ms: u64) -> Self {
        Self { scrubbed_at_ms: wall_ms, ..Self::default() }
    }

    /// The replica holds no write of an actor below this id that the group has given up.
    pub(super) fn clean(&self) -> DataId {
        self.clock.retired.max(self.discarded)
    }

    /// Decodes the record of an earlier incarnation. A replica that was ready then is resuming now.
    pub(super) fn resume(record: &[u8]) -> Result<Self, Fault> {
        let state: Self = codec::decode(record).map_err(|_| Fault::Damaged(Table::Clock))?;
        Ok(Self { ready: false, is_resuming: state.ready || state.is_resuming, ..state })
    }
}

/// A key of [`Table::Dots`] starts with a dot. The dot alone is the last one of a run in the index. A dot followed by
/// a 0 and a key means that the key has garbage once the floor covers the dot.
pub(super) fn dot_key(dot: Dot) -> Vec<u8> {
    [dot.actor.0.to_be_bytes(), dot.counter.to_be_bytes()].concat()
}

pub(super) fn dot_of(key: &[u8]) -> Option<Dot> {
    let (actor, rest) = key.split_first_chunk()?;
    Some(Dot { actor: DataId(u64::from_be_bytes(*actor)), counter: u64::from_be_bytes(*rest.first_chunk()?) })
}

/// The first key of [`Table::Dots`] after all keys that start with `dot`.
pub(super) fn after_dot(dot: Dot) -> Vec<u8> {
    [&dot_key(dot)[..], &[1]].concat()
}

/// What the dot index knows about a write: its key and its marks.
pub(super) type Indexed = (Bytes, Vec<Mark>);

pub(super) fn timed_key(at_ms: u64, key: &[u8]) -> Vec<u8> {
    [&[TIMED][..], &at_ms.to_be_bytes(), key].concat()
}

/// What an object adds to the totals and to the timed tasks.
#[derive(Clone, Copy, Debug, Default)]
struct Footprint {
    totals: Totals,
    expiry: Option<u64>,
}

/// An object that was read from the store, and may be changed and stored again.
#[derive(Debug)]
pub(super) struct Loaded {
    pub object: Object,
    /// The record as it was read. Empty if there was none.
    pub record: Bytes,
    footprint: Footprint,
}

/// Records of a range, and the boundary after them if the range has more.
pub(super) type Records = (Vec<(Bytes, Bytes)>, Option<Bytes>);

impl Step<'_> {
    /// A forward [`Self::walk`].
    pub(super) fn records(
        &mut self,
        table: Table,
        range: (&[u8], &[u8]),
        limit: usize,
        max_bytes: usize,
    ) -> Result<Records, Fault> {
        self.walk(table, range, Direction::Forward, limit, max_bytes)
    }

    /// Reads up to `limit` records of about `max_bytes` in total, and at least one. A read of objects also ends
    /// after [`DELETED_MAX`] deleted records, so it can return none although the range has more.
    pub(super) fn walk(
        &mut self,
        table: Table,
        (start, end): (&[u8], &[u8]),
        direction: Direction,
        limit: usize,
        max_bytes: usize,
    ) -> Result<Records, Fault> {
        let (mut records, mut next, mut bytes, mut deleted) = (Vec::new(), None, 0, 0);
        if !end.is_empty() && start >= end {
            return Ok((records, next));
        }
        self.store.scan(table, start, end, direction, &mut |key, value| {
            let Some(value) = value else {
                deleted += usize::from(matches!(table, Table::Objects | Table::Marks));
                next = (deleted > DELETED_MAX).then(|| direction.before(key));
                return next.is_none();
            };
            bytes += key.len() + value.len();
            if !records.is_empty() && (records.len() >= limit || bytes > max_bytes) {
                next = Some(direction.before(key));
                return false;
            }
            records.push((Bytes::copy_from_slice(key), value));
            true
        })?;
        Ok((records, next))
    }

    /// The record of a key. Empty if there is none.
    pub(super) fn record(&mut self, key: &[u8]) -> Result<Bytes, Fault> {
        Ok(self.store.get(Table::Objects, key)?.unwrap_or_default())
    }
}

/// Decodes a record, which is empty for a key without one.
pub(super) fn decode(record: &Bytes) -> Option<Object> {
    if record.is_empty() { Some(Object::default()) } else { Object::decode(record) }
}

pub(super) fn decode_stored(record: &Bytes) -> Result<Object, Fault> {
    decode(record).ok_or(Fault::Damaged(Table::Objects))
}

impl Core {
    pub(super) fn load(&self, step: &mut Step<'_>, key: &[u8]) -> Result<Loaded, Fault> {
        let record = step.record(key)?;
        let mut object = decode_stored(&record)?;
        let footprint = self.footprint(key, &object, &record);
        if let Some(floor) = self.copied_floor(key) {
            object.context.merge(floor);
        }
        Ok(Loaded { object, record, footprint })
    }

    /// Stores a changed object, and schedules the removal of its garbage. Updates `loaded.record`.
    pub(super) fn save(&mut self, step: &mut Step<'_>, key: &[u8], loaded: &mut Loaded) {
        let object = &mut loaded.object;
        object.context.retain(|dot| !self.state.floor.covers(dot));
        loaded.record = if object.is_empty() { Bytes::new() } else { object.encode() };
        let record = (!loaded.record.is_empty()).then(|| loaded.record.clone());
        step.store.set(Table::Objects, key, record);
        self.disk.dirty = true;

        let footprint = self.footprint(key, object, &loaded.record);
        let (old, new) = (std::mem::replace(&mut loaded.footprint, footprint), footprint);
        let totals = &mut self.state.totals;
        totals.keys = (totals.keys + new.totals.keys).saturating_sub(old.totals.keys);
        totals.keys_with_siblings =
            (totals.keys_with_siblings + new.totals.keys_with_siblings).saturating_sub(old.totals.keys_with_siblings);
        totals.bytes = (totals.bytes + new.totals.bytes).saturating_sub(old.totals.bytes);
        if let Some(at_ms) = old.expiry.filter(|_| old.expiry != new.expiry) {
            step.store.set(Table::Tasks, &timed_key(at_ms, key), None);
        }
        if let Some(at_ms) = new.expiry.filter(|_| old.expiry != new.expiry) {
            self.schedule(step, at_ms, key);
        }
        match self.garbage(object) {
            Garbage::None => {}
            Garbage::Now => self.schedule(step, 0, key),
            Garbage::After(dot) => {
                if !object.version(dot).is_some_and(Version::is_seen) {
                    self.await_retirement(dot.actor, step.now.wall_ms);
                }
                let task = [&dot_key(dot)[..], &[0], key].concat();
                step.store.set(Table::Dots, &task, Some(Bytes::new()));
            }
        }
    }

    fn schedule(&mut self, step: &mut Step<'_>, at_ms: u64, key: &[u8]) {
        step.store.set(Table::Tasks, &timed_key(at_ms, key), Some(Bytes::new()));
        self.next_task_ms = self.next_task_ms.min(at_ms);
    }

    fn footprint(&self, key: &[u8], object: &Object, record: &[u8]) -> Footprint {
        let values = object.value_count(self.options.conflicts);
        let totals = Totals {
            keys: u64::from(values > 0),
            keys_with_siblings: u64::from(values > 1),
            bytes: if record.is_empty() { 0 } else { (key.len() + record.len()) as u64 },
        };
        let expiry = object.first_expiry();
        Footprint { totals, expiry }
    }

    /// Adds a write to the clock and to the dot index, and stores its marks.
    pub(super) fn list_dot(&mut self, step: &mut Step<'_>, dot: Dot, marks: &[Mark], key: &Bytes) -> Result<(), Fault> {
        if self.state.clock.contains(dot) {
            return Ok(());
        }
        self.state.clock.insert(dot.actor, (dot.counter, dot.counter));
        self.unindexed.push(((dot, marks.to_vec()), key.clone()));
        self.disk.dirty = true;
        if let Some(copies) = self.remember(step, Some(dot), marks)? {
            self.copied_increments.entry(key.clone()).or_default().push(copies);
        }
        Ok(())
    }

    /// Lists the writes of an entry, and stores all its marks.
    pub(super) fn list_entry(&mut self, step: &mut Step<'_>, entry: &Entry) -> Result<(), Fault> {
        for (dot, marks) in &entry.dots {
            self.list_dot(step, *dot, marks, &entry.key)?;
        }
        self.remember(step, None, &entry.marks).map(drop)
    }

    /// Stores the new entries of the dot index, with one record for each run of consecutive dots.
    pub(super) fn store_index(&mut self, step: &mut Step<'_>) {
        self.unindexed.sort_unstable_by_key(|((dot, _), _)| *dot);
        let is_next = |((a, _), _): &(Listed, Bytes), ((b, _), _): &(Listed, Bytes)| {
            a.actor == b.actor && a.counter == b.counter - 1
        };
        for run in self.unindexed.chunk_by(is_next).flat_map(|run| run.chunks(RUN_LENGTH)) {
            let ((last, _), _) = run[run.len() - 1];
            if self.state.swept.covers(last) {
                continue;
            }
            let indexed: Vec<_> = run.iter().map(|((_, marks), key)| (key, marks)).collect();
            step.store.set(Table::Dots, &dot_key(last), Some(codec::encode(&indexed)));
        }
        self.unindexed.clear();
    }

    /// Merges a peer's object into the store. Returns the result, or `None` if the replica must not accept the object.
    pub(super) fn merge_entry(
        &mut self,
        step: &mut Step<'_>,
        sender: &Sender<'_>,
        entry: &Entry,
    ) -> Result<Option<Merged>, Fault> {
        let Some(theirs) = decode(&entry.object) else {
            return Ok(None);
        };
        let mut loaded = self.load(step, &entry.key)?;
        let their_digest = theirs.digest();
        if !self.admits(sender.sealed, &loaded.object, &entry.dots, &theirs) {
            return Ok(None);
        }
        if entry.object.is_empty() && sender.floor_ahead.is_empty() && self.cannot_be_deleted(&loaded.object) {
            self.list_entry(step, entry)?;
            self.cancel_copies(step)?;
            return Ok(Some(Merged { changed: false, sender_differs: true, record: loaded.record }));
        }
        let collected = self.collected(step, &loaded.object, &theirs)?;
        let rescued = self.rescue_from_forged_context(&loaded.object, &theirs);
        let object = &mut loaded.object;
        let is_new = |(dot, _): &Listed| !object.context.covers(*dot) && !self.state.floor.covers(*dot);
        let has_news = !entry.key.is_empty() && entry.dots.iter().any(is_new);
        let counts_losers = self.options.conflicts == Conflicts::LastWriterWins;
        let losers = if counts_losers { object.losers() } else { 0 };
        let changed = object.merge(&self.state.floor, &theirs, sender.floor);
        if changed || has_news {
            object.context.merge(&sender.floor_ahead);
            if counts_losers {
                self.counts.dropped_writes += object.losers().saturating_sub(losers) as u64;
            }
            self.save(step, &entry.key, &mut loaded);
            self.write_again(step, &entry.key, &mut loaded, rescued)?;
        }
        self.list_entry(step, entry)?;
        for version in theirs.versions.iter().filter(|version| changed && version.is_seen()) {
            self.list_version(step, version, &entry.key)?;
        }
        self.drop_copies(step, &entry.key, &mut loaded, &collected)?;
        self.cancel_copies(step)?;
        Ok(Some(Merged { changed, sender_differs: loaded.object.digest() != their_digest, record: loaded.record }))
    }

    /// Whether only a write can remove the values of an object, and all replicas have had them. A peer removes a record
    /// only when this replica has the delete too. If the peer lacks the record, its disk has therefore lost it.
    fn cannot_be_deleted(&self, object: &Object) -> bool {
        self.has_been_ready()
            && object.first_expiry().is_none()
            && object.dots().any(|dot| self.state.floor.covers(dot))
    }

    /// Lists the dot of a version that has arrived out of order. Without that, the version would never reach the other
    /// replicas if its actor is lost. A long repair would fragment the clock, so it postpones most of these dots.
    fn list_version(&mut self, step: &mut Step<'_>, version: &Version, key: &Bytes) -> Result<(), Fault> {
        let (clock, Version { dot, marks, .. }) = (&self.state.clock, version);
        if clock.contains(*dot) || self.copy_floor().is_some_and(|floor| floor.covers(*dot)) {
            return Ok(());
        }
        if clock.is_next(*dot) || clock.ranges() < self.options.page_bytes / 1024 {
            return self.list_dot(step, *dot, marks, key);
        }
        let task = [&[UNLISTED][..], &dot_key(*dot)].concat();
        step.store.set(Table::Tasks, &task, Some(codec::encode(&(key, marks))));
        self.state.has_unlisted = true;
        self.remember(step, None, marks).map(drop)
    }

    /// Lists postponed dots.
    pub(super) fn list_postponed(&mut self, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let (tasks, next) = step.records(Table::Tasks, (&[UNLISTED], &[]), limit, usize::MAX)?;
        for (task, record) in tasks {
            let (key, marks): Indexed = codec::decode(&record).map_err(|_| Fault::Damaged(Table::Tasks))?;
            let dot = task.get(1..).and_then(dot_of).ok_or(Fault::Damaged(Table::Tasks))?;
            step.store.set(Table::Tasks, &task, None);
            self.list_dot(step, dot, &marks, &key)?;
        }
        self.state.has_unlisted = next.is_some();
        self.disk.dirty = true;
        self.cancel_copies(step)
    }
}

/// What a merge needs to know about the sender of objects.
pub(super) struct Sender<'a> {
    pub sealed: DataId,
    pub floor: &'a VersionVector,
    /// The entries of that floor which the recipient's base does not cover. The others tell the recipient nothing new.
    pub floor_ahead: VersionVector,
}

/// The result of merging a peer's object.
pub(super) struct Merged {
    /// The local versions have changed.
    pub changed: bool,
    /// The sender has other versions than the merged object.
    pub sender_differs: bool,
    pub record: Bytes,
}
