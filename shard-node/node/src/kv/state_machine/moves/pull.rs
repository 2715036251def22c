//! Reads pages at the source. A read changes nothing, so the source holds no snapshot for a move.
//!
//! A pass over the changes has several sections. The cursor between two pages is the number of a section, followed by
//! the next key in that section. The first pass reads the whole retry table and all transaction records. Later passes
//! read the list of their changes.

use super::import::MovedRecord;
use super::listed::{LIST_BUDGET_MIN, Listed, list_start};
use super::ownership::Task;
use super::{STEP_BYTES_MAX, TOUCHED_PREFIX, skip_cost, touched_end, touched_key};
use crate::kv::state_machine::retry::MovedClient;
use crate::kv::state_machine::transactions::id_from_key;
use crate::kv::state_machine::value::Summary;
use crate::kv::state_machine::{StateMachine, damaged, key_numbers};
use bytes::{Bytes, BytesMut};
use fulcrum_storage::{
    BYTES_PER_WORK, Reader, Record, STATE_PREFIX, Space, StateKind, StorageError, Store, state_key, state_range,
};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{ClientId, Index, MoveId, MovePage, MoveState, Pull, SlotSet, Version};
use std::ops::ControlFlow;

/// Estimated work to import a record, in addition to its size.
const RECORD_COST: usize = 32;

/// Sections of a pass over the changes, in order.
mod section {
    pub(super) const KEYS: u8 = 0;
    pub(super) const OUTCOMES: u8 = 1;
    /// Marks must follow outcomes. A mark replaces the outcomes that the source deletes during the pass. This
    /// section also has the recent outcomes of each client.
    pub(super) const MARKS: u8 = 2;
    pub(super) const OWN_MARKERS: u8 = 3;
    pub(super) const IMPORTED_MARKERS: u8 = 4;
    pub(super) const LISTED: u8 = 5;
}

/// Either the key at which a full page ends, or the end of the section.
type Section = Result<ControlFlow<Bytes>, StorageError>;

#[derive(Default)]
struct PageBuilder {
    records: BytesMut,
    keys: u32,
    examined: u32,
    /// The cost in addition to the size of `records`.
    overhead: usize,
    budget: usize,
}

impl PageBuilder {
    fn cost(&self) -> usize {
        self.records.len() + self.overhead
    }

    fn is_full(&self) -> bool {
        self.cost() > self.budget || self.records.len() > STEP_BYTES_MAX
    }

    fn push(&mut self, record: &MovedRecord) {
        codec::put(&mut self.records, record);
        self.keys += u32::from(matches!(record, MovedRecord::Key(..)));
        self.overhead += RECORD_COST;
    }
}

impl StateMachine {
    /// Reads one page of move `id`. If this group is not its source, returns the state of the move instead.
    pub fn pull(&self, store: &Store, id: MoveId, pull: &Pull, budget: u32) -> Result<MoveState, StorageError> {
        let (moving, begun) = match &self.ownership.task {
            Task::Source(outgoing) if id == self.ownership.latest => (outgoing.moving, outgoing.begun.index),
            _ => return Ok(self.move_state(id, self.time(), false)),
        };
        let mut page = PageBuilder { budget: budget as usize, ..PageBuilder::default() };
        let next = match pull {
            Pull::Copy { start } => self.pull_values(store, &mut page, &moving, begun, start)?.break_value(),
            Pull::Changes { slots, keys_after, keys_through, markers_after, resume } => {
                let (&first, mut start) = resume.split_first().unwrap_or((&section::KEYS, &[]));
                let mut next = None;
                for section in first..=section::LISTED {
                    let end = match section {
                        section::KEYS => {
                            self.pull_touched(store, &mut page, *slots & moving, (*keys_after, *keys_through), start)?
                        }
                        _ if (section == section::LISTED) == (*markers_after < begun) => ControlFlow::Continue(()),
                        _ => self.pull_records(store, &mut page, &moving, section, *markers_after, start)?,
                    };
                    if let ControlFlow::Break(key) = end {
                        next = Some([&[section][..], &key].concat().into());
                        break;
                    }
                    start = &[];
                }
                next
            }
        };
        Ok(MoveState::Page(MovePage {
            read_at: self.applied.position,
            settled: self.settled_version(),
            keys: page.keys,
            examined: page.examined,
            cost: u32::try_from(page.cost()).unwrap_or(u32::MAX),
            records: page.records.freeze(),
            next,
            shift_ms: 0,
        }))
    }

    /// Returns a version below those of all future changes. A prepared transaction will write with the version of its
    /// prepare, which is older than the applied position.
    fn settled_version(&self) -> Version {
        let applied = self.ownership.bases.version_at(self.applied.position.index);
        let prepared = self.prepared().map(|(_, prepared)| Version(prepared.version.0.saturating_sub(1)));
        prepared.fold(applied, Version::min)
    }

    /// Skips the keys that were created after the entry `begun`, so that the copy overtakes appends. It must not skip
    /// overwritten keys: a forced start can lose their entries in the `Touched` index, and restore their old values.
    fn pull_values(
        &self,
        store: &Store,
        page: &mut PageBuilder,
        moving: &SlotSet,
        begun: Index,
        start: &[u8],
    ) -> Section {
        let begun = self.ownership.bases.version_at(begun);
        let is_new = |key: &[u8], value: &Bytes| -> Result<bool, StorageError> {
            let version = Summary::decode(value.clone())?.version.unwrap_or_default();
            Ok(version > begun && self.is_created(store, key, version)?)
        };
        let (_, end) = state_range(self.group, self.generation, StateKind::Value);
        for record in store.records(Space::State, &self.value_key(start), &end) {
            let Record { key, value, overhead, .. } = record?;
            let key = key.slice(STATE_PREFIX..);
            if page.is_full() {
                return Ok(ControlFlow::Break(key));
            }
            page.overhead += overhead * BYTES_PER_WORK / 8;
            let Some(value) = value else {
                page.overhead += skip_cost(&key, &[]);
                continue;
            };
            page.examined += 1;
            if moving.contains(self.slot_of(&key)) && !is_new(&key, &value)? {
                let value = self.place().load(store, &key, value)?;
                page.push(&MovedRecord::Key(key, Some(value)));
            } else {
                page.overhead += skip_cost(&key, &value)
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn pull_touched(
        &self,
        store: &Store,
        page: &mut PageBuilder,
        slots: SlotSet,
        (after, through): (Version, Version),
        start: &[u8],
    ) -> Section {
        let listed = |own: &[u8]| state_key(self.group, self.generation, StateKind::Touched, own);
        for slot in slots.iter() {
            let first = touched_key(slot, Version(after.0.saturating_add(1)), &[]);
            let (first, end) = (first.as_slice().max(start), touched_end(slot, through));
            if first >= &end[..] {
                continue;
            }
            for record in store.range(Space::State, &listed(first), &listed(&end)) {
                let own = record?.0.slice(STATE_PREFIX..);
                if page.is_full() {
                    return Ok(ControlFlow::Break(own));
                }
                let key = own.get(TOUCHED_PREFIX..).ok_or_else(|| damaged("touched keys", "a key is too short"))?;
                let value = store.get(Space::State, &self.value_key(key))?;
                let value = value.map(|stored| self.place().load(store, key, stored)).transpose()?;
                page.push(&MovedRecord::Key(own.slice_ref(key), value));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Reads a section of the retry table or of the transaction records.
    fn pull_records(
        &self,
        store: &Store,
        page: &mut PageBuilder,
        moving: &SlotSet,
        section: u8,
        after: Index,
        start: &[u8],
    ) -> Section {
        type Decode = fn(&[u8]) -> Result<Listed, Malformed>;
        if section == section::LISTED {
            page.budget = page.budget.max(LIST_BUDGET_MIN);
        }
        let (kind, first, decode): (_, _, Decode) = match section {
            section::OUTCOMES => (StateKind::Outcome, vec![], |key| {
                key_numbers(key).map(|[id, sequence]| Listed::Outcome(ClientId(id), sequence))
            }),
            // The record with the empty key is not a client.
            section::MARKS => {
                (StateKind::Client, vec![0], |key| key_numbers(key).map(|[id]| Listed::Mark(ClientId(id))))
            }
            section::OWN_MARKERS => (StateKind::Transaction, vec![], |key| id_from_key(key).map(Listed::Transaction)),
            section::IMPORTED_MARKERS => {
                (StateKind::ImportedMarker, vec![], |key| id_from_key(key).map(Listed::ImportedMarker))
            }
            _ => (StateKind::Touched, list_start(after.next()), Listed::from_key),
        };
        let first = state_key(self.group, self.generation, kind, first.as_slice().max(start));
        let (_, end) = state_range(self.group, self.generation, kind);
        let slot_bits = MovedClient::slot_bits(moving);
        let client = |id, sequence| -> Result<_, StorageError> {
            let client = self.export_client(store, id, sequence, moving, slot_bits)?;
            Ok(client.map(MovedRecord::Client))
        };
        let marker = |id, is_own| -> Result<_, StorageError> {
            let marker = self.export_marker(store, id, is_own)?;
            Ok(marker.map(MovedRecord::Marker))
        };
        for record in store.records(Space::State, &first, &end) {
            let Record { key, value, .. } = record?;
            let own = key.slice(STATE_PREFIX..);
            if page.is_full() {
                return Ok(ControlFlow::Break(own));
            }
            let Some(value) = value else {
                page.overhead += skip_cost(&key, &[]);
                continue;
            };
            let moved = match decode(&own).map_err(|e| damaged("key of a moving record", e))? {
                Listed::Outcome(id, sequence) => client(id, Some(sequence))?,
                Listed::Mark(id) if section == section::MARKS => {
                    // Only the first pass reads the recent outcomes. They cost work even if none of them moves.
                    page.overhead += value.len() / 8;
                    for recent in self.export_recent(store, id, moving, slot_bits)? {
                        page.push(&MovedRecord::Client(recent));
                    }
                    client(id, None)?
                }
                Listed::Mark(id) => client(id, None)?,
                Listed::Transaction(id) => marker(id, true)?,
                Listed::ImportedMarker(id) => marker(id, false)?,
            };
            match moved {
                Some(moved) => page.push(&moved),
                None => page.overhead += skip_cost(&key, &value),
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}
