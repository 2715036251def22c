//! The sorted tables of a data directory: one LSM tree per space, from the crate `lsm-tree`.
//!
//! The trees receive data only from checkpoints, as finished tables. Their memtables stay empty.

use super::batch::Batch;
use super::checkpoint::Checkpoint;
use super::directory::{Directory, is_full};
use super::error::StorageError;
use super::pace::Urgency;
use super::reader::{BYTES_PER_WORK, Reader, Record, RecordIter};
use super::space::Space;
use crate::disk::DiskSpace;
use bytes::Bytes;
use fulcrum_server::open_files;
use fulcrum_types::Direction;
use lsm_tree::compaction::Leveled;
use lsm_tree::config::CompressionPolicy;
use lsm_tree::merge::Merger;
use lsm_tree::{AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable};
use lsm_tree::{SeqNo, SequenceNumberCounter, Slice, Table};
use parking_lot::Mutex;
use std::any::Any;
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// A checkpoint waits while a tree has this many unmerged runs of tables. Each run makes reads slower.
const RUNS_MAX: usize = 20;
/// Merges run at full speed once a tree has this many unmerged runs.
const RUNS_URGENT: usize = 8;
/// Size of the tables that a full compaction writes, in bytes.
const TABLE_BYTES: u64 = 64_000_000;

const MIB: u64 = 1024 * 1024;

/// Memory limits of the disk backend, and when it frees disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// Block cache of all spaces, in bytes.
    pub cache_bytes: u64,
    /// A checkpoint begins after this many bytes of changes have been written. While a checkpoint runs, new
    /// writes are accepted up to twice this amount. The limit thus bounds memory, the size of the journal, and the work
    /// of a restart.
    pub checkpoint_bytes: u64,
    /// Time between the end of a group's removal and the compaction that frees its disk space.
    pub compact_after: Duration,
}

impl Default for DiskOptions {
    fn default() -> Self {
        DiskOptions { cache_bytes: 32 * MIB, checkpoint_bytes: 8 * MIB, compact_after: Duration::from_secs(20) }
    }
}

/// The tables of a data directory. Backend, storage threads and snapshots share them. The directory stays locked while
/// any of these exists.
pub(super) struct Engine {
    // Fields are dropped in this order. The directory must be unlocked only after the trees are closed.
    trees: Vec<AnyTree>,
    /// The sequence number at which a new snapshot reads. It grows whenever the tables of a tree change.
    visible: SequenceNumberCounter,
    /// The sequence numbers at which live snapshots read.
    pinned: Mutex<Vec<Weak<SeqNo>>>,
    /// The first error of a storage thread.
    failure: OnceLock<StorageError>,
    pub(super) checkpoint_urgency: Urgency,
    pub(super) merge_urgency: Urgency,
    pub(super) directory: Directory,
}

impl Engine {
    /// Opens or creates the trees.
    pub(super) fn open(directory: Directory, options: DiskOptions) -> Result<Self, StorageError> {
        let (next, visible) = (SequenceNumberCounter::new(1), SequenceNumberCounter::new(1));
        let cache = Arc::new(Cache::with_capacity_bytes(options.cache_bytes));
        let files = Arc::new(DescriptorTable::new(open_files::for_tables()));
        // Tables on the two upper levels are soon rewritten, so compressing them would waste CPU time.
        let compression = [CompressionType::None, CompressionType::None, CompressionType::Lz4];
        // Both kinds of work are urgent during recovery.
        let (checkpoint_urgency, merge_urgency) = (Urgency::default(), Urgency::default());
        checkpoint_urgency.raise();
        merge_urgency.raise();
        let mut trees = Vec::new();
        for space in Space::ALL {
            let path = directory.tree(space);
            let config = Config::new(&path, next.clone(), visible.clone())
                .use_cache(cache.clone())
                .use_descriptor_table(Some(files.clone()))
                .with_compaction_filter_factory(Some(Arc::new(merge_urgency.clone())))
                .data_block_compression_policy(CompressionPolicy::new(compression));
            // `lsm-tree` panics on some kinds of damaged files. Catching the panic is safe, because the engine has not
            // started any work yet.
            let opened = catch_unwind(AssertUnwindSafe(|| config.open()));
            let opened = opened.map_err(|panic| directory.corrupt(&path, message(&*panic)))?;
            trees.push(opened.map_err(|error| failure(&directory, &error))?);
        }
        let highest = trees.iter().filter_map(AbstractTree::get_highest_seqno).max();
        next.fetch_max(highest.unwrap_or(0).saturating_add(1));
        visible.set(next.get());
        directory.sync_trees().map_err(|error| directory.io_error(error))?;
        Ok(Engine {
            trees,
            visible,
            pinned: Mutex::default(),
            failure: OnceLock::new(),
            checkpoint_urgency,
            merge_urgency,
            directory,
        })
    }

    fn tree(&self, space: Space) -> &AnyTree {
        &self.trees[space as usize]
    }

    /// Writes the changes of the batches up to `through` as new tables, and then records the checkpoint. A crash can
    /// leave some spaces changed and others unchanged.
    pub(super) fn checkpoint(&self, changes: &Batch, through: u64) -> Result<(), StorageError> {
        let ingest = |space| {
            let mut changes = changes.changes_in(space).peekable();
            if changes.peek().is_none() {
                return Ok(());
            }
            let mut tables = self.tree(space).ingestion()?;
            let mut pacer = self.checkpoint_urgency.pacer();
            for (key, value) in changes {
                pacer.pace();
                match value {
                    Some(value) => tables.write(&key[..], value)?,
                    None => tables.write_tombstone(&key[..])?,
                }
            }
            tables.finish()
        };
        let ingested = Space::ALL.into_iter().try_for_each(ingest);
        ingested.map_err(|error| self.failure(&error))?;
        let versions = self.trees.iter().map(|tree| tree.current_version().id()).collect();
        Checkpoint { through, versions }.store(&self.directory)
    }

    /// Returns whether merges have fallen so far behind that the next checkpoint must wait. Makes them urgent well
    /// before that.
    pub(super) fn merges_lag(&self) -> bool {
        let runs = self.trees.iter().map(AbstractTree::l0_run_count).max().unwrap_or(0);
        if runs >= RUNS_URGENT {
            self.merge_urgency.raise();
        }
        runs >= RUNS_MAX
    }

    /// Runs the most urgent merge of each tree. Returns whether any tree needed one.
    pub(super) fn merge(&self) -> Result<bool, StorageError> {
        let merge = |tree: &AnyTree, oldest| tree.compact(Arc::new(Leveled::default()), oldest);
        let mut spaces = Space::ALL.into_iter();
        spaces.try_fold(false, |any, space| Ok(self.change(space, merge)? || any))
    }

    /// Merges all tables of a tree, unless they have more than `bytes_max` bytes or the merge could fill the disk.
    pub(super) fn merge_all(&self, space: Space, bytes_max: u64) -> Result<bool, StorageError> {
        let disk = DiskSpace::of(&self.directory.engine()).map_err(|error| self.directory.io_error(error))?;
        self.change(space, |tree, oldest| match tree.disk_space() {
            bytes if bytes == 0 || bytes > bytes_max.min(disk.free / 2) => Ok(()),
            _ => tree.major_compact(TABLE_BYTES, oldest),
        })
    }

    /// Drops the tables that lie completely within a range of keys.
    pub(super) fn drop_range(&self, space: Space, start: &[u8], end: &[u8]) -> Result<bool, StorageError> {
        self.change(space, |tree, _| tree.drop_range::<&[u8], _>(bounds(start, end)))
    }

    /// Changes the tables of a tree, and deletes the files that no snapshot needs. Returns whether the tables changed.
    fn change(
        &self,
        space: Space,
        change: impl FnOnce(&AnyTree, SeqNo) -> lsm_tree::Result<()>,
    ) -> Result<bool, StorageError> {
        let tree = self.tree(space);
        // Dropping the last reference to a table deletes its file. Keep a reference in `before`, so that files are
        // deleted only after the tree's lock is released. Reads would otherwise wait for the deletion.
        let before = tree.current_version();
        let changed = change(tree, self.oldest_pinned()).and_then(|()| {
            let (path, oldest) = (self.directory.tree(space), self.oldest_pinned());
            tree.get_version_history_lock().maintenance(&path, oldest)
        });
        changed.map_err(|error| self.failure(&error))?;
        Ok(tree.current_version().id() != before.id())
    }

    /// Returns a view of the current tables.
    pub(super) fn pin(self: &Arc<Self>) -> PinnedTables {
        let mut pinned = self.pinned.lock();
        let at = Arc::new(self.visible.get());
        pinned.retain(|at| at.strong_count() > 0);
        pinned.push(Arc::downgrade(&at));
        let engine = self.clone();
        let runs = Space::ALL.map(|space| self.runs(space, &[], &[]));
        PinnedTables { runs, engine, at }
    }

    /// Returns the lowest sequence number at which a current or future snapshot reads.
    fn oldest_pinned(&self) -> SeqNo {
        let pinned = self.pinned.lock();
        let pinned = pinned.iter().filter_map(Weak::upgrade).map(|at| *at);
        pinned.fold(self.visible.get(), SeqNo::min)
    }

    fn get_at(&self, space: Space, key: &[u8], at: SeqNo) -> Result<Option<Bytes>, StorageError> {
        let found = self.tree(space).get(key, at).map_err(|error| self.failure(&error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns the current tables that overlap a range. The tables of one run are in key order and disjoint.
    fn runs(&self, space: Space, start: &[u8], end: &[u8]) -> Vec<Vec<Table>> {
        let version = self.tree(space).current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter());
        runs.map(|run| overlapping(run, start, end)).collect()
    }

    /// Merges runs of tables. The tree's own iterator hides tombstones, so one of its steps can take any time.
    fn records_of<'a>(
        &'a self,
        runs: Vec<Vec<Table>>,
        start: &[u8],
        end: &[u8],
        direction: Direction,
    ) -> RecordIter<'a> {
        let (lower, upper) = bounds(start, end);
        let range = (lower.map(Slice::from), upper.map(Slice::from));
        let read_run = |run: Vec<Table>| {
            let range = range.clone();
            // The iterator must own its table, because dropping the last reference to a table deletes the file.
            run.into_iter().flat_map(move |table| {
                table.range(range.clone()).inspect(move |_| {
                    let _owned = &table;
                })
            })
        };
        let runs = runs.into_iter().filter(|run| !run.is_empty());
        // The versions of a key arrive newest first, or oldest first in reverse.
        let mut versions = direction.order(Merger::new(runs.map(read_run).collect())).peekable();
        let mut next = move || {
            let Some(mut newest) = versions.next().transpose()? else {
                return Ok(None);
            };
            let (key, mut overhead) = (Bytes::copy_from_slice(&newest.key.user_key), 0);
            while let Some(other) =
                versions.next_if(|next| next.as_ref().map_or(true, |next| next.key.user_key[..] == key[..]))
            {
                let older = match direction {
                    Direction::Forward => other?,
                    Direction::Reverse => std::mem::replace(&mut newest, other?),
                };
                overhead += older.value.len() / BYTES_PER_WORK;
            }
            let value = (!newest.is_tombstone()).then(|| Bytes::copy_from_slice(&newest.value));
            Ok(Some(Record { overhead, ..Record::new(key, value) }))
        };
        Box::new(std::iter::from_fn(move || next().map_err(|error: lsm_tree::Error| self.failure(&error)).transpose()))
    }

    /// Runs `work` for a storage thread, unless the storage has already failed. If `work` returns an error or panics,
    /// the storage is marked as failed, and all later calls return that error.
    pub(super) fn guard<T>(&self, work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        self.health()?;
        let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| Err(self.broken(message(&*panic))));
        result.map_err(|error| {
            tracing::error!(%error, "the storage failed; the node stops at its next write");
            self.failure.get_or_init(|| error).clone()
        })
    }

    /// Returns the first error of a storage thread, if there was one.
    pub(super) fn health(&self) -> Result<(), StorageError> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn failure(&self, error: &lsm_tree::Error) -> StorageError {
        failure(&self.directory, error)
    }

    pub(super) fn broken(&self, reason: impl ToString) -> StorageError {
        StorageError::WriteFailed { path: self.directory.shown(), reason: reason.to_string() }
    }
}

impl Reader for Engine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.get_at(space, key, SeqNo::MAX)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        self.records_of(self.runs(space, start, end), start, end, direction)
    }
}

/// The tables at one moment. Their files stay on disk while this value exists.
pub(super) struct PinnedTables {
    runs: [Vec<Vec<Table>>; Space::ALL.len()],
    engine: Arc<Engine>,
    at: Arc<SeqNo>,
}

impl Reader for PinnedTables {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.engine.get_at(space, key, *self.at)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        let runs = self.runs[space as usize].iter().map(|run| overlapping(run, start, end));
        self.engine.records_of(runs.collect(), start, end, direction)
    }
}

/// Returns the tables of a run that overlap a range.
fn overlapping(run: &[Table], start: &[u8], end: &[u8]) -> Vec<Table> {
    let first = run.partition_point(|table| &table.metadata.key_range.max()[..] < start);
    let begins_within = |table: &&Table| end.is_empty() || &table.metadata.key_range.min()[..] < end;
    run[first..].iter().take_while(begins_within).cloned().collect()
}

fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let upper = match end {
        [] => Bound::Unbounded,
        end => Bound::Excluded(end.max(start)),
    };
    (Bound::Included(start), upper)
}

/// Converts an error of a tree into an error that tells the operator what to do.
fn failure(directory: &Directory, error: &lsm_tree::Error) -> StorageError {
    let path = directory.shown();
    match error {
        lsm_tree::Error::Io(io) if is_full(io) => StorageError::Full { path },
        lsm_tree::Error::Io(io) if !is_damage(io) => StorageError::Io { path, reason: io.to_string() },
        _ => directory.corrupt(&directory.engine(), error.to_string()),
    }
}

/// Whether an I/O error indicates damaged data, not a device failure: a file is missing, too short or invalid.
fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, NotFound, Other, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | InvalidData | InvalidInput | NotFound | Other)
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("the storage engine failed without a message").to_owned()
}
