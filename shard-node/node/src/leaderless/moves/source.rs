//! The source of a slot move between leaderless groups. The group's first replica serves the move's driver.
//!
//! 1. `Begin` starts to list the records that clients change ([`TouchedKeys`](super::TouchedKeys)).
//! 2. `Pull::Copy` reads the unchanged records of the moving slots, page by page: first the objects, then the marks
//!    that recognize retries.
//! 3. `Pull::Changes` reads the listed records of a batch of slots.
//! 4. `Seal` waits until no replica serves the batch, and this replica has all its writes. The driver then pulls the
//!    last changes.
//!
//! Steps 3 and 4 repeat in rounds, one batch per round.

use super::super::LeaderlessService;
use super::page::{Budget, put_mark, put_object, record_id, slot_of, split_record_id};
use super::touched::{ChangeNumber, ChangeRange};
use super::{Attempt, Outcome, Task, done, has_ended};
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use bytes::{Bytes, BytesMut};
use fulcrum_replication::leaderless::{Request, Table};
use fulcrum_storage::{BYTES_PER_WORK, Record};
use fulcrum_types::{
    Direction, MovePage, MoveRequest, MoveStartId, MoveState, MoveStep, Pull, ReplicatedTime, Seal, SlotSet,
};

/// The numbers of changes start at the wall clock in microseconds, so they exceed those that an earlier move has left.
const CHANGES_PER_MS: u64 = 1_000;

/// The progress of a move out of this group.
pub(super) struct Outgoing {
    /// Identifies this beginning of the move. After a restart it differs, and the driver cancels the move.
    begun: MoveStartId,
    /// The last seal that all replicas have confirmed.
    seal: Option<Seal>,
}

/// The keys of one page with their stored objects, its marks, and the start of the next page.
#[derive(Default)]
pub(super) struct Selection {
    /// The object is `None` if its key was deleted.
    objects: Vec<(Bytes, Option<Bytes>)>,
    marks: Vec<Request>,
    /// Number of objects that were read, including those that were not selected.
    examined: u32,
    next: Option<Bytes>,
}

impl Selection {
    fn add(&mut self, table: Table, key: Bytes, record: Option<Bytes>, budget: &mut Budget) {
        budget.take(key.len() + record.as_ref().map_or(0, Bytes::len));
        match table {
            Table::Marks if record.is_none() => {}
            Table::Marks => self.marks.extend(Request::from_key(&key)),
            _ => self.objects.push((key, record)),
        }
    }
}

impl LeaderlessService {
    /// Performs a request of the driver, and returns a page or the progress.
    pub(super) fn serve_as_source(
        &mut self,
        node: &mut NodeContext,
        attempt: &Attempt,
    ) -> Result<Outcome, ReplicaFault> {
        let slot_move = attempt.slot_move;
        let time = ReplicatedTime(self.core.group_time_ms(attempt.now));

        // The first `Begin` starts the move. A repeated one only reports the progress.
        let is_begin = matches!(attempt.request, MoveRequest::Step(MoveStep::Begin { .. }));
        if is_begin && self.moves.task.is_none() && !has_ended(slot_move) {
            let numbers_above = ChangeNumber(time.0.saturating_mul(CHANGES_PER_MS));
            self.records.touched.start_listing(slot_move.remaining, numbers_above);
            let begun = MoveStartId { issuer: node.boot.0, sequence: node.next_internal_id().0 };
            self.moves.task = Some((slot_move.id, Task::Source(Box::new(Outgoing { begun, seal: None }))));
        }
        let Some((_, Task::Source(outgoing))) = &mut self.moves.task else {
            return Ok(done(MoveState::NotBegun));
        };

        // A seal ends with its round.
        outgoing.seal.take_if(|seal| seal.round != slot_move.round);

        match attempt.request {
            // The barrier before the seal shows that all replicas run. A seal would otherwise pause the slots in vain.
            MoveRequest::Pull { pull: Pull::Changes { .. }, .. }
                if outgoing.seal.is_none() && !attempt.is_confirmed =>
            {
                return Ok(Outcome::AwaitsReplicas);
            }
            MoveRequest::Pull { pull, budget } => return self.pull(node, attempt, pull, Budget::new(*budget)),
            // Confirm only the seal that the cluster map holds, and only after all replicas have stopped serving its
            // slots.
            &MoveRequest::Step(MoveStep::Seal { round, slots })
                if round == slot_move.round && slots == slot_move.sealed =>
            {
                if !attempt.is_confirmed {
                    return Ok(Outcome::AwaitsReplicas);
                }
                let last_change = self.records.touched.last_change();
                let position = last_change.as_position();
                let version = last_change.as_version();
                outgoing.seal = Some(Seal { round, slots, position, time, version });
            }
            MoveRequest::Step(_) => {}
        }

        Ok(done(MoveState::Source {
            begun: outgoing.begun,
            is_swept: false,
            owned: self.mapped_slots,
            seal: outgoing.seal,
        }))
    }

    /// Reads a page.
    fn pull(
        &mut self,
        node: &mut NodeContext,
        attempt: &Attempt,
        pull: &Pull,
        mut budget: Budget,
    ) -> Result<Outcome, ReplicaFault> {
        let selection = self.select_page(node, attempt.slot_move.remaining, pull, &mut budget)?;
        let keys = selection.objects.len() as u32;

        // A key without values tells the destination to delete it.
        let mut records = BytesMut::new();
        for (key, stored) in selection.objects {
            let values = match stored {
                Some(stored) => self.with_core(node, |core, _| core.export(stored))?,
                None => Vec::new(),
            };
            put_object(&mut records, &key, &values);
        }
        for mark in selection.marks {
            put_mark(&mut records, mark);
        }

        let last_change = self.records.touched.last_change();
        Ok(done(MoveState::Page(MovePage {
            read_at: last_change.as_position(),
            settled: last_change.as_version(),
            records: records.freeze(),
            keys,
            examined: selection.examined,
            cost: budget.spent(),
            next: selection.next,
            shift_ms: 0,
        })))
    }

    /// Selects the records of a page.
    pub(super) fn select_page(
        &mut self,
        node: &NodeContext,
        moving: SlotSet,
        pull: &Pull,
        budget: &mut Budget,
    ) -> Result<Selection, ReplicaFault> {
        match pull {
            Pull::Copy { start } => self.select_copy(node, moving, start, budget),
            Pull::Changes { slots, keys_after, keys_through, resume, .. } => {
                let changes = ChangeRange { after: *keys_after, through: *keys_through };
                self.select_changes(node, *slots & moving, changes, resume, budget)
            }
        }
    }

    /// Selects the objects of `slots` in key order. Returns the keys of one step, and the key at which the next starts.
    pub(super) fn select_keys(
        &self,
        node: &NodeContext,
        slots: SlotSet,
        start: &[u8],
        budget: u32,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), ReplicaFault> {
        let mut selection = Selection::default();
        let next =
            self.select_from_table(node, slots, Table::Objects, start, &mut Budget::new(budget), &mut selection)?;
        Ok((selection.objects.into_iter().map(|(key, _)| key).collect(), next))
    }

    /// Selects the objects of `slots` and then their marks, from the record id `start` on.
    fn select_copy(
        &self,
        node: &NodeContext,
        slots: SlotSet,
        start: &Bytes,
        budget: &mut Budget,
    ) -> Result<Selection, ReplicaFault> {
        // The cursor names a table and a key in it. The marks follow the last object.
        let (mut table, start) = split_record_id(start);
        let mut selection = Selection::default();
        let mut next = self.select_from_table(node, slots, table, &start, budget, &mut selection)?;
        if table == Table::Objects && next.is_none() {
            table = Table::Marks;
            next = self.select_from_table(node, slots, table, &[], budget, &mut selection)?;
        }
        selection.next = next.map(|key| record_id(table, &key));
        Ok(selection)
    }

    /// Adds records of one table to a selection. Returns the first key that exceeds the budget.
    fn select_from_table(
        &self,
        node: &NodeContext,
        slots: SlotSet,
        table: Table,
        start: &[u8],
        budget: &mut Budget,
        selection: &mut Selection,
    ) -> Result<Option<Bytes>, ReplicaFault> {
        // The purge after a move selects records too, and must skip none.
        let is_copy = matches!(self.moves.task, Some((_, Task::Source(_))));
        for record in self.records.range(&node.io.store, table, start, &[], Direction::Forward) {
            let Record { key, value: record, overhead, .. } = record?;
            if budget.is_used_up() {
                return Ok(Some(key));
            }

            // Overwritten and deleted records also cost time.
            if overhead > 0 {
                budget.skip(overhead * BYTES_PER_WORK);
            }
            let Some(record) = record else {
                budget.skip(key.len());
                continue;
            };
            if table == Table::Objects {
                selection.examined += 1;
            }

            let slot = slot_of(&self.keyspace, table, &key);
            let mut is_selected = slots.contains(slot);
            if is_selected && is_copy {
                // `Pull::Changes` will read a changed record. If the copy read it too, a client that keeps adding keys
                // could prevent the copy from ever ending.
                is_selected = !self.records.touched.is_listed(&node.io.store, slot, &record_id(table, &key))?;
            }
            if is_selected {
                selection.add(table, key, Some(record), budget);
            } else {
                budget.skip(key.len() + record.len());
            }
        }
        Ok(None)
    }

    /// Selects the records of `slots` whose last change is within `changes`, from the cursor `start` on.
    fn select_changes(
        &mut self,
        node: &NodeContext,
        slots: SlotSet,
        changes: ChangeRange,
        start: &[u8],
        budget: &mut Budget,
    ) -> Result<Selection, ReplicaFault> {
        let store = &node.io.store;
        let mut selection = Selection::default();

        // The index sorts by slot and change number. The page gets the current record of each listed key.
        for slot in slots.iter() {
            for touched in self.records.touched.of_slot(store, slot, changes, start) {
                let touched = touched?;
                if budget.is_used_up() {
                    selection.next = Some(touched.cursor);
                    return Ok(selection);
                }
                let record = self.records.get(store, touched.table, &touched.key)?;
                selection.add(touched.table, touched.key, record, budget);
            }
        }
        Ok(selection)
    }
}
