//! Rewrites single tables: to empty a file, or to drop orphaned keys after a split.
//!
//! A table is *shared* if several trees list it. Its space is free only when all of them have replaced it, so merges
//! leave it alone. A rewrite reads it once, and replaces it in all trees with one edit.
//!
//! Trees with disjoint slots each get their own *part* of the table. Trees whose slots overlap share one part, as a
//! parent and its child do until both have their kept slots. No user key is therefore ever stored twice.
//!
//! **Premises.** A part omits the records that no listing can read, so a rewrite loses data unless these hold:
//! - The edit changes the trees from which the plan was made. It must find each planned listing exactly once.
//! - All trees that list a table belong to one keyspace, so their slots have the same partitioning.
//! - A state never regains a slot or widens a listing. Pins keep their own trees, and thus the old table.

use super::merge::{RUNS_MAX, Tombstones};
use super::{Edit, Growth, Maintenance, unless_damaged};
use crate::cursor::{Cursor, RecordRef};
use crate::error::StorageError;
use crate::fetch::FileOffset;
use crate::kept_slots::KeptSlots;
use crate::keys::TreeId;
use crate::os::os;
use crate::reserve::Claim;
use crate::tables::{Access, Compression, FileWriter, Run, Table, TableWriter, Trees, walk_runs};
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// On a short disk, orphaned keys stay while snapshots hold the obsolete files of this many steps.
const OBSOLETE_STEPS_MAX: u64 = 2;

/// The plan for one table.
pub(super) struct Rewrite {
    /// The first tree that lists the table. The keys of `table` and of the parts are those of this tree.
    tree: TreeId,
    /// Its keys cover those of all parts.
    table: Table,
    parts: Vec<Part>,
}

/// The records of a table that become one new table.
struct Part {
    keys: KeyRange,
    /// `None` for all slots.
    kept: Option<KeptSlots>,
    /// The trees that get the part, each with the first key under which it lists the old table.
    listings: Vec<(TreeId, Bytes)>,
}

impl Part {
    fn overlaps(&self, other: &Part) -> bool {
        let slots_overlap =
            self.kept.zip(other.kept).is_none_or(|(ours, theirs)| !(ours.slots & theirs.slots).is_empty());
        slots_overlap && self.keys.start < other.keys.end && other.keys.start < self.keys.end
    }

    fn absorb(&mut self, other: Part) {
        self.keys = span(&self.keys, &other.keys);
        self.kept =
            self.kept.zip(other.kept).map(|(ours, theirs)| KeptSlots { slots: ours.slots | theirs.slots, ..ours });
        self.listings.extend(other.listings);
    }

    fn keeps(&self, slot: Option<Slot>) -> bool {
        self.kept.as_ref().zip(slot).is_none_or(|(kept, slot)| kept.slots.contains(slot))
    }
}

impl Rewrite {
    /// Plans the rewrite of the selected tables, in the order of their ids.
    pub(super) fn plan(trees: &Trees, is_selected: impl Fn(&Table) -> bool) -> Vec<Self> {
        let mut rewrites = BTreeMap::new();
        for (&id, tree) in trees {
            for table in tree.tables().filter(|table| is_selected(table)) {
                let new = || Self { tree: id, table: table.clone(), parts: Vec::new() };
                rewrites.entry(table.id()).or_insert_with(new).add_listing(id, table, tree.kept);
            }
        }
        rewrites.into_values().collect()
    }

    fn add_listing(&mut self, tree: TreeId, table: &Table, kept: Option<KeptSlots>) {
        let keys = table.clone().listed_by(self.tree).keys;
        self.table.keys = span(&self.table.keys, &keys);

        let mut known = self.parts.iter().filter_map(|part| part.kept);
        let is_comparable = kept.is_none_or(|kept| known.all(|other| other.partitioning == kept.partitioning));
        assert!(is_comparable, "trees that share a table must have the same partitioning");

        let mut part = Part { keys, kept, listings: vec![(tree, table.keys.start.clone())] };
        while let Some(position) = self.parts.iter().position(|other| other.overlaps(&part)) {
            part.absorb(self.parts.swap_remove(position));
        }
        self.parts.push(part);
    }

    fn drops_orphaned_keys(&self) -> bool {
        self.parts.iter().filter_map(|part| part.kept).any(|kept| self.table.orphaned_bytes(kept.slots.len()) > 0)
    }
}

/// The place of a record in a buffer. An owned record would take more memory than many keys and values.
struct BufferedRecord {
    slot: Option<Slot>,
    key: Range<u32>,
    /// The value follows the key. `None` for a tombstone.
    value_end: Option<u32>,
}

impl BufferedRecord {
    fn append(buffer: &mut Vec<u8>, record: RecordRef<'_>, slot: Option<Slot>) -> Self {
        let start = buffer.len() as u32;
        buffer.extend_from_slice(record.key);
        let key = start..buffer.len() as u32;
        buffer.extend_from_slice(record.value.unwrap_or_default());
        Self { slot, key, value_end: record.value.is_some().then_some(buffer.len() as u32) }
    }

    fn read<'a>(&self, buffer: &'a [u8]) -> RecordRef<'a> {
        let slice = |start: u32, end: u32| &buffer[start as usize..end as usize];
        RecordRef::new(slice(self.key.start, self.key.end), self.value_end.map(|end| slice(self.key.end, end)), None)
    }
}

impl Maintenance {
    /// Takes one step of dropping orphaned keys. Returns whether it has made progress.
    pub(super) fn drop_orphaned_keys(&mut self) -> Result<bool, StorageError> {
        let room = self.engine.reserve.room_for(Claim::Merge);
        let mut step = Vec::new();
        let mut bytes = 0;

        // The newest files come first, because merges need the newest runs soonest.
        for file in self.files_with_orphaned_keys().into_iter().rev() {
            let mut rewrites = Rewrite::plan(&self.manifest.trees, |table| table.file == file);
            let damage = self.engine.files.damage.lock();
            rewrites.retain(|rewrite| rewrite.drops_orphaned_keys() && !damage.tables.contains(&rewrite.table.id()));

            bytes += rewrites.iter().map(|rewrite| rewrite.table.bytes()).sum::<u64>();
            if bytes > room || (bytes > self.step_bytes() && !step.is_empty()) {
                break;
            }
            step.extend(rewrites);
        }
        self.rewrite_tables(Claim::Merge, &step)
    }

    /// Returns the files with orphaned keys whose rewrite need not wait.
    fn files_with_orphaned_keys(&self) -> BTreeSet<u64> {
        let mut files = BTreeSet::new();
        let obsolete_bytes: u64 = self.obsolete.iter().map(|(_, summary)| summary.bytes).sum();
        if obsolete_bytes > OBSOLETE_STEPS_MAX * self.step_bytes() && self.engine.reserve.is_short() {
            return files;
        }

        for tree in self.manifest.trees.values() {
            // Checkpoints wait for a merge of such a tree, and only a rewrite makes one possible.
            let blocks_writes = tree.depth() >= RUNS_MAX && self.has_shared_tables(&tree.runs()[RUNS_MAX - 2..]);
            let own = tree.tables_with_orphaned_keys().map(|table| table.file);
            files.extend(own.filter(|file| blocks_writes || !self.pinned.is_protected(*file)));
        }
        files
    }

    /// Rewrites tables in one edit. An unreadable table stays. Returns whether there were any.
    pub(super) fn rewrite_tables(&mut self, claim: Claim, rewrites: &[Rewrite]) -> Result<bool, StorageError> {
        if rewrites.is_empty() {
            return Ok(false);
        }
        if self.engine.reserve.is_short() {
            self.engine.merge_urgency.raise();
        }

        let result = self.edit(claim, |this, edit| rewrites.iter().try_for_each(|rewrite| this.rewrite(rewrite, edit)));
        self.engine.merge_urgency.clear();
        result.map(|()| true)
    }

    fn rewrite(&self, rewrite: &Rewrite, edit: &mut Edit) -> Result<(), StorageError> {
        let Some(tables) = unless_damaged(self.write_parts(rewrite, &mut edit.file))? else { return Ok(()) };

        for (part, new) in rewrite.parts.iter().zip(tables) {
            for (id, first_key) in &part.listings {
                let tree = edit.manifest.trees.get_mut(id).expect("a rewrite must be planned on the edited trees");
                let mut replaced = 0;
                Arc::make_mut(tree).replace_tables(|old| {
                    if old.id() != rewrite.table.id() || old.keys.start != first_key {
                        return Some(old);
                    }
                    replaced += 1;
                    let mut new = new.clone()?.listed_by(*id);
                    new.keys = new.keys.intersect(old.keys);
                    (!new.keys.is_empty()).then_some(new)
                });
                debug_assert_eq!(replaced, 1, "the first key must identify a listing within its tree");
            }
        }
        Ok(())
    }

    /// Returns the new table of each part, or `None` for a part without records.
    fn write_parts(&self, rewrite: &Rewrite, file: &mut FileWriter) -> Result<Vec<Option<Table>>, StorageError> {
        let failed = |error| self.engine.directory().io_error(error);
        if let [part] = &rewrite.parts[..] {
            let mut writer = TableWriter::new(file, Compression::Lz4, rewrite.tree.space, part.kept);
            let runs = [Run::new(rewrite.table.clone())];
            self.copy_records(&runs, &KeyRange::default(), &mut writer, Tombstones::Keep, u64::MAX)?;
            return Ok(vec![writer.finish().map_err(failed)?]);
        }

        // A file takes one table after the other, so the records wait in memory.
        let (buffer, records) = self.read_into_buffer(rewrite)?;
        let mut pacer = self.engine.merge_urgency.pacer();
        let mut tables = Vec::new();
        for part in &rewrite.parts {
            let mut writer = TableWriter::new(&mut *file, Compression::Lz4, rewrite.tree.space, part.kept);
            let kept = records.iter().filter(|record| part.keeps(record.slot)).map(|record| record.read(&buffer));
            for record in kept.filter(|record| part.keys.contains(record.key)) {
                self.pace(&mut pacer)?;
                writer.add(record).map_err(failed)?;
            }
            tables.push(writer.finish().map_err(failed)?);
        }
        Ok(tables)
    }

    /// Reads a whole table. It is at most as large as a checkpoint or a step of a merge.
    fn read_into_buffer(&self, rewrite: &Rewrite) -> Result<(Bytes, Vec<BufferedRecord>), StorageError> {
        let any_kept = rewrite.parts.iter().find_map(|part| part.kept);
        let mut pacer = self.engine.merge_urgency.pacer();
        let mut buffer = Vec::new();
        let mut records = Vec::new();
        let runs = [Run::new(rewrite.table.clone())];
        let mut walk =
            walk_runs(&runs, &self.engine.files, KeyRange::default(), Direction::Forward, Access::Maintenance);
        while walk.advance()? {
            let record = walk.record();
            self.pace(&mut pacer)?;
            let slot = any_kept.as_ref().and_then(|kept| kept.slot_of(record.key));
            records.push(BufferedRecord::append(&mut buffer, record, slot));
        }
        assert!(u32::try_from(buffer.len()).is_ok(), "the offsets of a buffered table must fit into 32 bits");
        Ok((buffer.into(), records))
    }

    /// Finds the shared tables of the next manifest. A tree that stops sharing a table may need a merge.
    pub(super) fn update_shared_tables(&mut self, trees: &Trees) {
        let mut listings: Vec<(FileOffset, TreeId)> =
            trees.iter().flat_map(|(id, tree)| tree.tables().map(|table| (table.id(), *id))).collect();
        listings.sort_unstable();
        listings.dedup();
        let shared = listings.windows(2).filter(|pair| pair[0].0 == pair[1].0).map(|pair| pair[0].0).collect();

        let released = &self.shared_tables - &shared;
        self.shared_tables = shared;
        if released.is_empty() {
            return;
        }

        self.may_merge = true;
        for (id, tree) in &self.manifest.trees {
            if tree.tables().any(|table| released.contains(&table.id())) {
                self.growth.entry(*id).or_insert_with(|| Growth::new(os().now(), tree.bytes()));
            }
        }
    }
}

/// Returns the smallest range that covers the keys of two tables.
fn span(first: &KeyRange, second: &KeyRange) -> KeyRange {
    KeyRange::new((&first.start).min(&second.start).clone(), (&first.end).max(&second.end).clone())
}
