//! A log-structured merge tree: a stack of sorted runs, in which the newest record of a key counts.

use super::files::{Access, TableFiles};
use super::table::Table;
use crate::error::StorageError;
use crate::keys::without;
use crate::reader::{BYTES_PER_WORK, Record, RecordIter};
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// A smaller table never extends a run. A run would otherwise collect many tiny tables that no merge combines.
const EXTENSION_BYTES_MIN: u64 = 256 * 1024;

/// The tables of one group in one space and generation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tree {
    /// Oldest first.
    pub(crate) runs: Vec<Run>,
}

/// Tables with disjoint keys, in key order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) tables: Vec<Table>,
    /// How many of the following runs a merge is moving into this one. 0 if there is no such merge.
    pub(crate) inputs: usize,
}

impl Run {
    /// Size on disk, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables.iter().map(Table::bytes).sum()
    }

    /// Removes the records of a range.
    pub(crate) fn clear(&mut self, range: &KeyRange) {
        for table in std::mem::take(&mut self.tables) {
            for keys in without(&table.keys, range) {
                let mut part = table.clone();
                part.keys = keys;
                self.tables.push(part);
            }
        }
    }

    /// Returns the tables from the first one that ends after `key`.
    fn tables_from(&self, key: &[u8]) -> &[Table] {
        &self.tables[self.tables.partition_point(|table| &table.keys.end[..] <= key)..]
    }

    /// Returns the tables that can have keys of a range.
    fn tables_within(&self, range: &KeyRange) -> &[Table] {
        let tables = self.tables_from(&range.start);
        let count = tables.partition_point(|table| range.end.is_empty() || table.keys.start < range.end);
        &tables[..count]
    }

    /// Whether the run has tables, and all of them end before `table` begins.
    fn precedes(&self, table: &Table) -> bool {
        self.tables.last().is_some_and(|last| last.keys.end <= table.keys.start)
    }
}

impl Tree {
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flat_map(|run| &run.tables)
    }

    /// Size on disk, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.runs.iter().map(Run::bytes).sum()
    }

    pub(crate) fn is_merging(&self) -> bool {
        self.runs.iter().any(|run| run.inputs > 0)
    }

    /// Adds the newest records. A table that follows all keys of the newest run extends it, so that sorted data such as
    /// a snapshot needs no merge.
    pub(crate) fn add(&mut self, table: Table) {
        let may_extend = !self.is_merging() && table.bytes() >= EXTENSION_BYTES_MIN;
        match self.runs.last_mut() {
            Some(run) if may_extend && run.precedes(&table) => run.tables.push(table),
            _ => self.runs.push(Run { tables: vec![table], inputs: 0 }),
        }
    }

    /// Removes the records of a range.
    pub(crate) fn clear(&mut self, range: &KeyRange) {
        for run in &mut self.runs {
            run.clear(range);
        }
        self.prune();
    }

    /// Begins to merge the run at `first` with all newer runs.
    pub(crate) fn begin_merge(&mut self, first: usize) {
        self.runs.insert(first, Run { tables: Vec::new(), inputs: self.runs.len() - first });
    }

    /// Ends the merge into the run at `output`. The runs that it has emptied go, or they would count as inputs again.
    pub(crate) fn end_merge(&mut self, output: usize) {
        let inputs = std::mem::take(&mut self.runs[output].inputs);
        self.runs.extract_if(output..=output + inputs, |run| run.tables.is_empty()).for_each(drop);
    }

    /// Removes the empty runs. During a merge they stay, because [`Run::inputs`] counts them.
    pub(crate) fn prune(&mut self) {
        if !self.is_merging() {
            self.runs.retain(|run| !run.tables.is_empty());
        }
    }

    /// Whether a run above the run `at` has a record of this key.
    pub(crate) fn replaces(&self, at: usize, files: &TableFiles, key: &[u8]) -> Result<bool, StorageError> {
        Ok(find(&self.runs[at + 1..], files, key, Access::Maintenance)?.is_some())
    }
}

/// Returns the newest record of a key. The inner `None` is a tombstone.
pub(super) fn find(
    runs: &[Run],
    files: &TableFiles,
    key: &[u8],
    access: Access,
) -> Result<Option<Option<Bytes>>, StorageError> {
    let hash = xxh3_64(key);
    for run in runs.iter().rev() {
        let Some(table) = run.tables_from(key).first() else { continue };
        if key < &table.keys.start[..] {
            continue;
        }
        if let Some(record) = table.find(files, key, hash, access)? {
            return Ok(Some(record));
        }
    }
    Ok(None)
}

/// Returns the newest record of each key in a range, including tombstones. It ends after an error.
pub(crate) fn merged<'a>(
    runs: &'a [Run],
    files: &'a TableFiles,
    range: &KeyRange,
    direction: Direction,
    access: Access,
) -> impl Iterator<Item = Result<Record, StorageError>> + use<'a> {
    let mut merge = Merge { unread: Vec::new(), heads: Vec::new(), direction };
    for (age, run) in runs.iter().rev().enumerate() {
        let tables = run.tables_within(range);
        if tables.is_empty() {
            continue;
        }

        let range = range.clone();
        let records =
            direction.order(tables.iter()).flat_map(move |table| table.walk(files, range.clone(), direction, access));
        merge.unread.push(Source { age, records: Box::new(records) });
    }

    std::iter::from_fn(move || {
        let record = merge.next();
        if record.is_err() {
            merge.end();
        }
        record.transpose()
    })
}

/// The records of one run.
struct Source<'a> {
    /// 0 for the newest run.
    age: usize,
    records: RecordIter<'a>,
}

/// Merges the records of several runs by key.
struct Merge<'a> {
    /// The runs whose next record was not read yet. Reading it late saves a block at the end of a walk.
    unread: Vec<Source<'a>>,
    /// The next record of each other run. The last one is due first.
    heads: Vec<(Record, Source<'a>)>,
    direction: Direction,
}

impl Merge<'_> {
    fn next(&mut self) -> Result<Option<Record>, StorageError> {
        // Give every run a head. Among equal keys, the newest run is due first.
        while let Some(mut source) = self.unread.pop() {
            let Some(record) = source.records.next().transpose()? else { continue };
            let is_later = |(head, head_source): &(Record, Source<'_>)| {
                self.direction.compare(&head.key, &record.key).then(head_source.age.cmp(&source.age)).is_gt()
            };
            let at = self.heads.partition_point(is_later);
            self.heads.insert(at, (record, source));
        }

        let Some((mut newest, source)) = self.heads.pop() else {
            return Ok(None);
        };
        self.unread.push(source);

        // Skip the older versions of the key, and count the work of reading them.
        while let Some((older, source)) = self.heads.pop_if(|(head, _)| head.key == newest.key) {
            newest.overhead += older.value.map_or(0, |value| value.len() / BYTES_PER_WORK);
            self.unread.push(source);
        }
        Ok(Some(newest))
    }

    fn end(&mut self) {
        self.unread.clear();
        self.heads.clear();
    }
}
