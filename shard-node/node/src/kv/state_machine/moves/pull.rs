//! Reads the pages of a slot move at its source. A read changes nothing, so the source holds no snapshot for a move.
//!
//! The *copy* reads the keys of the moving slots once, while clients keep writing. Each later *pass* reads what has
//! changed since. A pass consists of sections, in this order:
//!
//! | section | reads | in |
//! | --- | --- | --- |
//! | `KEYS` | the changed keys, which the `Touched` index lists | every pass |
//! | `OUTCOMES`, `MARKS` | the retry table: outcomes of writes, and low-water marks of clients | the first pass |
//! | `OWN_MARKERS`, `IMPORTED_MARKERS` | the records of finished transactions | the first pass |
//! | `LISTED` | the changes to the retry table and to transaction records | later passes |
//!
//! The cursor between two pages is the number of a section, followed by the next key in that section.

use super::import::MovedRecord;
use super::listed::{LIST_BUDGET_MIN, ListedChange, list_start};
use super::ownership::{Outgoing, Task};
use super::{RECORD_COST, SKIPPED_BYTES_PER_COST, STEP_BYTES_MAX, TOUCHED_PREFIX, skip_cost, touched_end};
use crate::kv::state_machine::retry::ClientExport;
use crate::kv::state_machine::transactions::id_from_key;
use crate::kv::state_machine::value::Summary;
use crate::kv::state_machine::{StateMachine, damaged, key_numbers};
use bytes::{Bytes, BytesMut};
use fulcrum_storage::{BYTES_PER_WORK, Reader, Record, STATE_PREFIX, Space, StateKind, StorageError, Store};
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{ClientId, Index, MoveId, MovePage, MoveState, Pull, ReplicatedTime, SlotSet, Version};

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

impl StateMachine {
    /// Reads one page of move `id`. If this group is not its source, returns the state of the move instead.
    /// `now` is the current replicated time.
    pub fn pull(
        &self,
        store: &Store,
        id: MoveId,
        pull: &Pull,
        budget: u32,
        now: ReplicatedTime,
    ) -> Result<MoveState, StorageError> {
        let outgoing = match &self.moves.ownership.task {
            Task::Source(outgoing) if id == self.moves.ownership.latest => outgoing,
            _ => return Ok(self.moves.state_of(id, &self.values, self.expiry_clock.now(), self.expiry_clock.now())),
        };

        let source = PageSource { store, machine: self, outgoing };
        let mut page = PageBuilder { budget: budget as usize, ..PageBuilder::default() };
        let reading = self.expiry_clock.read_at(self.position.epoch, now);
        if reading.leases_ms > 0 {
            // This record must not use up the budget, or a small page would make no progress.
            page.push(&MovedRecord::Leases(reading));
            page.budget += page.cost();
        }

        // Fill the page from the copy or from the current pass.
        let next = match pull {
            Pull::Copy { start } => source.read_values(&mut page, start)?,
            Pull::Changes { slots, keys_after, keys_through, markers_after, resume } => {
                let pass = ChangePass {
                    slots: *slots & outgoing.moving,
                    keys_after: *keys_after,
                    keys_through: *keys_through,
                    markers_after: *markers_after,
                };
                source.read_changes(&mut page, &pass, resume)?
            }
        };

        Ok(MoveState::Page(MovePage {
            read_at: self.position,
            settled: source.settled_version(),
            keys: page.keys,
            examined: page.examined,
            cost: u32::try_from(page.cost()).unwrap_or(u32::MAX),
            records: page.records.freeze(),
            next,
            shift_ms: 0,
        }))
    }
}

/// The changes that one pass reads. See [`Pull::Changes`].
struct ChangePass {
    slots: SlotSet,
    keys_after: Version,
    keys_through: Version,
    markers_after: Index,
}

/// Collects records until their cost exceeds the budget.
#[derive(Default)]
struct PageBuilder {
    records: BytesMut,
    /// Number of keys in `records`.
    keys: u32,
    /// Number of keys that the copy has read, including those that stay.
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
        self.overhead += RECORD_COST;
        if matches!(record, MovedRecord::Key(..)) {
            self.keys += 1;
        }
    }
}

/// The state of a move's source. Each read returns the key at which the page became full, or `None` at its end.
struct PageSource<'a> {
    store: &'a Store,
    machine: &'a StateMachine,
    outgoing: &'a Outgoing,
}

impl PageSource<'_> {
    /// Returns a version below those of all future changes. A prepared transaction will write with the version of its
    /// prepare, which is older than the applied position.
    fn settled_version(&self) -> Version {
        let applied = self.machine.version_bases().version_at(self.machine.position.index);
        self.machine.transactions.prepared().map(|(_, prepared)| prepared.version_before()).fold(applied, Version::min)
    }

    /// Reads a page of the copy.
    fn read_values(&self, page: &mut PageBuilder, start: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let place = self.machine.place;
        let start = place.key(StateKind::Value, start);
        for record in self.store.records(Space::State, &start, &place.end(StateKind::Value)) {
            let Record { key, value, overhead, .. } = record?;
            let key = key.slice(STATE_PREFIX..);
            if page.is_full() {
                return Ok(Some(key));
            }

            // Overwritten and deleted records cost work too.
            page.overhead += overhead * BYTES_PER_WORK / SKIPPED_BYTES_PER_COST;
            let Some(stored) = value else {
                page.overhead += skip_cost(&key, &[]);
                continue;
            };

            page.examined += 1;
            if self.belongs_in_copy(&key, &stored)? {
                let encoded = place.encoded_record(self.store, &key, stored)?;
                page.push(&MovedRecord::Key(key, Some(encoded)));
            } else {
                page.overhead += skip_cost(&key, &stored);
            }
        }
        Ok(None)
    }

    /// Whether the copy includes a key. It leaves keys that were created during the move to the passes, so that it ends
    /// even if clients keep adding keys. It must not skip overwritten keys: a forced start can lose their entries in
    /// the `Touched` index, and restore their old values.
    fn belongs_in_copy(&self, key: &[u8], stored: &Bytes) -> Result<bool, StorageError> {
        let moves = &self.machine.moves;
        if !self.outgoing.moving.contains(moves.slot_of(key)) {
            return Ok(false);
        }

        let version = Summary::decode(stored.clone())?.version.unwrap_or_default();
        let begun = moves.version_bases().version_at(self.outgoing.begun.index);
        let is_new = version > begun && moves.is_created(self.store, key, version)?;
        Ok(!is_new)
    }

    /// Reads the sections of a pass, beginning at the cursor `resume`. Returns the next cursor.
    fn read_changes(
        &self,
        page: &mut PageBuilder,
        pass: &ChangePass,
        resume: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        // The cursor names a section and a key in it. Each later section begins at its first key.
        let is_first_pass = pass.markers_after < self.outgoing.begun.index;
        let (&first_section, mut start) = resume.split_first().unwrap_or((&section::KEYS, &[]));

        for section in first_section..=section::LISTED {
            let full_at = match section {
                section::KEYS => self.read_touched(page, pass, start)?,
                section::LISTED if is_first_pass => None,
                section::LISTED => {
                    page.budget = page.budget.max(LIST_BUDGET_MIN);
                    let first_change = list_start(pass.markers_after.next());
                    self.read_records(page, StateKind::Touched, start.max(&first_change))?
                }

                // Only the first pass reads whole tables.
                _ if !is_first_pass => None,
                section::OUTCOMES => self.read_records(page, StateKind::Outcome, start)?,
                // The record with the empty key is not a client.
                section::MARKS => self.read_records(page, StateKind::Client, start.max(&[0]))?,
                section::OWN_MARKERS => self.read_records(page, StateKind::Transaction, start)?,
                section::IMPORTED_MARKERS => self.read_records(page, StateKind::ImportedMarker, start)?,
                _ => None,
            };

            if let Some(key) = full_at {
                return Ok(Some([&[section][..], &key].concat().into()));
            }
            start = &[];
        }
        Ok(None)
    }

    /// Reads the current records of the keys that the `Touched` index lists.
    fn read_touched(
        &self,
        page: &mut PageBuilder,
        pass: &ChangePass,
        start: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        let place = self.machine.place;

        // The index sorts by slot and version. Skip the slots that earlier pages have covered.
        for slot in pass.slots.iter() {
            let first_change = touched_end(slot, pass.keys_after);
            let first = place.key(StateKind::Touched, start.max(&first_change));
            let end = place.key(StateKind::Touched, &touched_end(slot, pass.keys_through));
            if first >= end {
                continue;
            }

            for record in self.store.range(Space::State, &first, &end) {
                let (index_key, _) = record?;
                let change = index_key.slice(STATE_PREFIX..);
                if page.is_full() {
                    return Ok(Some(change));
                }

                // Send the key's current record, not the listed change. A key without a record is sent as `None`.
                let key = change.get(TOUCHED_PREFIX..).ok_or_else(|| damaged("touched keys", "a key is too short"))?;
                let stored = self.store.get(Space::State, &place.key(StateKind::Value, key))?;
                let encoded = stored.map(|stored| place.encoded_record(self.store, key, stored)).transpose()?;
                page.push(&MovedRecord::Key(change.slice_ref(key), encoded));
            }
        }
        Ok(None)
    }

    /// Reads records of the retry table, transaction records, or the list of their changes.
    fn read_records(
        &self,
        page: &mut PageBuilder,
        kind: StateKind,
        start: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        let place = self.machine.place;
        let clients = ClientExport::new(&self.machine.retries, self.store, &self.outgoing.moving, self.machine.time);

        for record in self.store.records(Space::State, &place.key(kind, start), &place.end(kind)) {
            let Record { key, value, .. } = record?;
            let suffix = key.slice(STATE_PREFIX..);
            if page.is_full() {
                return Ok(Some(suffix));
            }
            let Some(value) = value else {
                page.overhead += skip_cost(&key, &[]);
                continue;
            };
            let change = decode_key(kind, &suffix).map_err(|e| damaged("key of a moving record", e))?;

            // Only the first pass reads the recent outcomes. They cost work even if none of them moves.
            if let (StateKind::Client, ListedChange::Mark(id)) = (kind, change) {
                page.overhead += value.len() / SKIPPED_BYTES_PER_COST;
                for recent in clients.read_recent(id)? {
                    page.push(&MovedRecord::Client(recent));
                }
            }

            // A record that stays in this group still counts towards the page's cost.
            match self.export(&clients, change)? {
                Some(moved) => page.push(&moved),
                None => page.overhead += skip_cost(&key, &value),
            }
        }
        Ok(None)
    }

    /// Reads the record that `change` names. Returns `None` if the destination does not need it.
    fn export(&self, clients: &ClientExport<'_>, change: ListedChange) -> Result<Option<MovedRecord>, StorageError> {
        let StateMachine { transactions, moves, .. } = self.machine;
        Ok(match change {
            ListedChange::Outcome(id, sequence) => clients.read(id, Some(sequence))?.map(MovedRecord::Client),
            ListedChange::Mark(id) => clients.read(id, None)?.map(MovedRecord::Client),
            ListedChange::Transaction(id) => transactions.own_marker(self.store, id)?.map(MovedRecord::Marker),
            ListedChange::ImportedMarker(id) => {
                transactions.imported_marker(self.store, moves, id)?.map(MovedRecord::Marker)
            }
        })
    }
}

/// Returns the record that a key of this kind stands for.
fn decode_key(kind: StateKind, suffix: &[u8]) -> Result<ListedChange, Malformed> {
    match kind {
        StateKind::Outcome => key_numbers(suffix).map(|[id, sequence]| ListedChange::Outcome(ClientId(id), sequence)),
        StateKind::Client => key_numbers(suffix).map(|[id]| ListedChange::Mark(ClientId(id))),
        StateKind::Transaction => id_from_key(suffix).map(ListedChange::Transaction),
        StateKind::ImportedMarker => id_from_key(suffix).map(ListedChange::ImportedMarker),
        _ => ListedChange::from_key(suffix),
    }
}
