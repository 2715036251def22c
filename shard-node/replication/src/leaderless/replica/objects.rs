//! Reads and stores objects, and keeps the clock, the dot index, the totals and the garbage schedule in step with them.
//!
//! To *list* a write means to add its dot to the clock and to the dot index. Repair spreads only listed writes.
//!
//! A *dot* is the id of one write. The *clock* is the set of dots that the replica has seen, and the *dot index* maps
//! them to their keys. The *floor* is the set of writes that every replica is known to have. A *mark* records that a
//! request was applied or replaced, so that a retry changes nothing.

use super::Replica;
use crate::leaderless::actor::await_retirement;
use crate::leaderless::context::Context;
use crate::leaderless::contract::{Fault, Table, Totals};
use crate::leaderless::garbage::Garbage;
use crate::leaderless::marks;
use crate::leaderless::message::{Entry, ListedWrite};
use crate::leaderless::object::{Object, Version};
use crate::leaderless::records::{DotRecord, UNLISTED, decode_stored, dot_of, garbage_key, timed_key, unlisted_key};
use crate::leaderless::request::Mark;
use crate::leaderless::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot, SlotSet, codec};

/// Writes that arrive out of order may split the clock into one range per this many bytes of `page_bytes`.
const PAGE_BYTES_PER_RANGE: usize = 1024;
/// The time of a task that need not wait.
const DUE_AT_ONCE: u64 = 0;

/// An object that was read from the store, and may be changed and stored again.
#[derive(Debug)]
pub struct StoredObject {
    pub object: Object,
    /// The record that is in the store. Empty if there is none.
    pub record: Bytes,
    /// The footprint of that record.
    footprint: Footprint,
}

/// What an object adds to the totals and to the timed tasks.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    totals: Totals,
    expiry_ms: Option<u64>,
}

impl Footprint {
    fn of(key: &[u8], object: &Object, record: &[u8], conflicts: Conflicts) -> Self {
        let values = object.value_count(conflicts);
        let totals = Totals {
            keys: if values > 0 { 1 } else { 0 },
            keys_with_siblings: if values > 1 { 1 } else { 0 },
            bytes: if record.is_empty() { 0 } else { (key.len() + record.len()) as u64 },
        };
        Self { totals, expiry_ms: object.first_expiry() }
    }
}

impl Replica {
    /// Whether a split has given the key to another group.
    pub fn is_orphaned(&self, step: &Step<'_>, key: &[u8]) -> bool {
        self.slots.kept != SlotSet::ALL && !self.slots.kept.contains(step.store.slot_of(key))
    }

    /// Reads the object of a key. It is empty if the key has no record.
    pub fn load(&self, step: &mut Step<'_>, key: &[u8]) -> Result<StoredObject, Fault> {
        let record = step.object_record(key)?;
        let mut object = decode_stored(&record)?;
        let footprint = Footprint::of(key, &object, &record, self.options.conflicts);
        // A running full copy has already brought this key up to the floor of its source.
        if let Some(floor) = self.transfers.floor_if_copied(key) {
            object.context.merge(floor);
        }
        Ok(StoredObject { object, record, footprint })
    }

    /// Stores a changed object, and schedules the removal of its garbage. Updates `stored.record`.
    pub fn save(&mut self, step: &mut Step<'_>, key: &[u8], stored: &mut StoredObject) {
        // The floor is a part of every context, so the record omits it.
        let object = &mut stored.object;
        object.context.retain(|dot| !self.state.floor.covers(dot));
        let record = if object.is_empty() { None } else { Some(object.encode()) };
        stored.record = record.clone().unwrap_or_default();
        self.state.stage(step, Table::Objects, key, record);

        // The totals and the timed task still describe the previous record.
        let new = Footprint::of(key, object, &stored.record, self.options.conflicts);
        let old = std::mem::replace(&mut stored.footprint, new);
        if old.totals != new.totals {
            self.state.update_totals(step.store.slot_of(key), old.totals, new.totals);
        }
        if old.expiry_ms != new.expiry_ms {
            if let Some(at_ms) = old.expiry_ms {
                self.state.stage(step, Table::Tasks, &timed_key(at_ms, key), None);
            }
            if let Some(at_ms) = new.expiry_ms {
                self.schedule.add(&mut self.state, step, at_ms, key);
            }
        }

        // Schedule the removal of the garbage: at once, or when the floor covers a write.
        match Garbage::of(object, self.options.conflicts, &self.state.floor) {
            Garbage::None => {}
            Garbage::Now => self.schedule.add(&mut self.state, step, DUE_AT_ONCE, key),
            Garbage::After(dot) => {
                // The write may never arrive. The floor then covers it only after its actor is retired.
                if !object.version(dot).is_some_and(Version::is_seen) {
                    await_retirement(&mut self.state, dot.actor, step.now.wall_ms);
                }
                self.state.stage(step, Table::Dots, &garbage_key(dot, key), Some(Bytes::new()));
            }
        }
    }

    /// Stores an object to which this replica has added the writes `dots`, and replicates it.
    pub fn save_and_replicate(
        &mut self,
        step: &mut Step<'_>,
        key: &Bytes,
        stored: &mut StoredObject,
        dots: &[Dot],
    ) -> Result<(), Fault> {
        self.save(step, key, stored);

        let mut entry = Entry::new(key.clone(), stored.record.clone());
        entry.dots.reserve_exact(dots.len());
        for &dot in dots {
            let marks = stored.object.version(dot).map(|version| version.marks.clone());
            entry.dots.push(ListedWrite { dot, marks: marks.unwrap_or_default() });
        }
        self.replicate(step, entry)
    }

    /// Lists the writes of an entry, and adds it to the next batch for the peers.
    pub fn replicate(&mut self, step: &mut Step<'_>, entry: Entry) -> Result<(), Fault> {
        self.list_entry(step, &entry)?;
        self.unsent.push(entry);
        Ok(())
    }

    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub fn take_unsent(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.unsent)
    }

    /// The context of a client that has seen all versions of `object` except those that `is_hidden` selects.
    pub fn context_for(&self, object: &Object, is_hidden: impl Fn(&Version) -> bool) -> Context {
        let context = Context::of(self.options.root, object, &self.state.floor, is_hidden);
        Context { timeline: self.state.timelines.admitted, ..context }
    }

    /// Lists the writes of an entry, and stores all its marks.
    pub(super) fn list_entry(&mut self, step: &mut Step<'_>, entry: &Entry) -> Result<(), Fault> {
        for write in &entry.dots {
            self.list_write(step, write.dot, &write.marks, &entry.key)?;
        }
        marks::store(&mut self.state, step, None, &entry.marks)?;
        Ok(())
    }

    /// Lists the dot of a version that has arrived out of order. Without that, the version would never reach the other
    /// replicas if its actor is lost.
    pub(super) fn list_version(&mut self, step: &mut Step<'_>, version: &Version, key: &Bytes) -> Result<(), Fault> {
        let clock = &self.state.clock;
        let dot = version.dot;
        if clock.contains(dot) || self.transfers.copy_floor().is_some_and(|floor| floor.covers(dot)) {
            return Ok(());
        }
        if clock.is_next(dot) || clock.range_count() < self.options.page_bytes / PAGE_BYTES_PER_RANGE {
            return self.list_write(step, dot, &version.marks, key);
        }

        // A long repair would fragment the clock, so the dot waits until the repair has ended.
        let record = codec::encode(&(key, &version.marks));
        self.state.stage(step, Table::Tasks, &unlisted_key(dot), Some(record));
        self.state.set_has_unlisted(true);
        marks::store(&mut self.state, step, None, &version.marks)?;
        Ok(())
    }

    /// Lists up to `limit` of the dots that [`Self::list_version`] has postponed.
    pub fn list_postponed(&mut self, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let page = step.read_forward(Table::Tasks, (&[UNLISTED], &[]), limit, usize::MAX)?;
        for (task, record) in page.records {
            let (key, marks): DotRecord = codec::decode(&record).map_err(|_| Fault::Damaged(Table::Tasks))?;
            let dot = task.get(1..).and_then(dot_of).ok_or(Fault::Damaged(Table::Tasks))?;
            self.state.stage(step, Table::Tasks, &task, None);
            self.list_write(step, dot, &marks, &key)?;
        }

        self.state.set_has_unlisted(page.next.is_some());
        self.cancel_duplicate_increments(step)
    }

    /// Lists one write, and stores its marks.
    fn list_write(&mut self, step: &mut Step<'_>, dot: Dot, marks: &[Mark], key: &Bytes) -> Result<(), Fault> {
        if self.state.clock.contains(dot) {
            return Ok(());
        }
        self.state.add_to_clock(dot);
        self.index.add(ListedWrite { dot, marks: marks.to_vec() }, key.clone());

        let duplicate = marks::store(&mut self.state, step, Some(dot), marks)?;
        if let Some(duplicate) = duplicate {
            self.duplicate_increments.entry(key.clone()).or_default().push(duplicate);
        }
        Ok(())
    }
}
