//! The only thread that changes the tables. It writes checkpoints, merges runs, frees disk space and scrubs files.
//!
//! Each change is an [`Edit`]: usually one new file, and a delta of the manifest. The order of the writes is the file,
//! its folder, the manifest, and only then the deletion of unused files. A crash leaves the old or the new tables.
//!
//! An edit writes about as much as a checkpoint. A merge of any size therefore needs little free space, and delays a
//! checkpoint only briefly.
//!
//! The *manifest* lists all tables. A table file passes through these states:
//!
//! | state | meaning |
//! | --- | --- |
//! | received | it belongs to an incoming snapshot or a checkpoint that is not complete |
//! | listed | a tree or a pin in the manifest has a table in it |
//! | obsolete | the manifest no longer lists it, but a snapshot or a running read may use it |
//! | unused | nothing refers to it, and it waits for the deleter thread |

mod blocked;
mod checkpoint;
mod fork;
mod garbage;
mod merge;
mod moves;
mod pin_tables;
mod pinned;
mod rewrite;
mod scrub;

pub(super) use blocked::Checkpoint;

use super::batch::Batch;
use super::deleter::UnusedFile;
use super::engine::Engine;
use super::error::StorageError;
use super::fetch::FileOffset;
use super::keys::TreeId;
use super::os::{Receiver, os, scaled};
use super::reserve::{Claim, Reserve};
use super::tables::{FileSummary, FileWriter, Manifest, ManifestWriter, Trees, files_of};
use blocked::BlockedCheckpoint;
use fulcrum_types::Mono;
use merge::MergeId;
use pinned::PinnedFiles;
use scrub::Scrub;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::Duration;

/// Limits for the bytes that one edit merges or copies. Between them, it is the size of a checkpoint.
const STEP_BYTES_MIN: u64 = 256 * 1024;
const STEP_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// The thread looks for work this many times within [`Engine::idle_after`].
const TICKS_UNTIL_IDLE: u32 = 20;

/// Work for the thread.
pub(super) enum Job {
    /// Writes changes to the tables.
    Checkpoint(Checkpoint),
    /// Announces the clears of a synced batch that follows the last checkpoint.
    Clear(Batch),
    /// Announces that [`Engine::forks`] has a new fork.
    Forks,
    /// Drops values that the event loop no longer needs. That would block the loop for tens of milliseconds.
    Free(Box<dyn Send>),
}

/// The state of the thread.
pub(super) struct Maintenance {
    engine: Arc<Engine>,
    /// The stored manifest, and the merges that have begun since.
    manifest: Manifest,
    writer: ManifestWriter,
    /// The files of the live trees, by number.
    usage: BTreeMap<u64, FileUsage>,
    /// Files that only snapshots and running reads still use, with their numbers.
    obsolete: Vec<(u64, FileSummary)>,
    deleter: Sender<UnusedFile>,
    /// The trees that have changed since their garbage was last estimated while they were idle.
    growth: BTreeMap<TreeId, Growth>,
    blocked: Option<BlockedCheckpoint>,
    /// The tables that several live trees list.
    shared_tables: BTreeSet<FileOffset>,
    pinned: PinnedFiles,
    /// The trees whose oldest running merge is optional work.
    optional_merges: BTreeSet<TreeId>,
    /// The trees whose oldest running merge must drop their garbage, and therefore moves no table.
    garbage_merges: BTreeSet<TreeId>,
    /// Whether a fork may interrupt the running edit.
    is_interruptible: bool,
    /// Whether the disk was full at the last step.
    was_full: bool,
    /// Whether a tree may need a merge.
    may_merge: bool,
    /// The running merge whose turn was last.
    last_turn: Option<MergeId>,
    /// Whether the latest merge step takes the running merges in turn.
    is_step_in_turn: bool,
    scrub: Scrub,
    manifest_scrubbed_at: Mono,
}

/// How much of a file the live trees need.
struct FileUsage {
    /// When the file was written, or found at the start.
    written_at: Mono,
    /// Size of the tables that still use the file.
    used_bytes: u64,
}

/// A change of the tables that is not committed yet.
struct Edit {
    manifest: Manifest,
    file: FileWriter,
}

impl Maintenance {
    /// Publishes the tables of a manifest, and deletes the files of edits that a crash has interrupted.
    pub(super) fn open(engine: Arc<Engine>, writer: ManifestWriter, deleter: Sender<UnusedFile>) -> io::Result<Self> {
        let manifest = writer.stored().clone();
        let directory = engine.directory();
        os().create_folder(&directory.tables())?;
        // A crashed process may have replaced the manifest without a sync.
        directory.sync()?;

        let on_disk = file_numbers(&directory.tables())?;
        let (listed, unlisted): (Vec<u64>, Vec<u64>) =
            on_disk.into_iter().partition(|file| manifest.files.contains_key(file));
        // If a listed file is missing, the manifest may be an old copy. The other files then hold data.
        if listed.len() == manifest.files.len() {
            for file in &unlisted {
                discard(&engine, &deleter, *file);
            }
        }

        for (id, trees) in manifest.pins() {
            engine.pins.lock().add_written(id.clone(), trees);
        }
        let now = os().now();
        *engine.files.counters.scrubbed_at.lock() = now;
        let next_file = unlisted.iter().chain(manifest.files.keys()).max().map_or(0, |last| last + 1);
        engine.next_file.store(next_file, Ordering::Relaxed);
        let mut maintenance = Self {
            usage: BTreeMap::new(),
            obsolete: Vec::new(),
            deleter,
            growth: manifest.trees.iter().map(|(id, tree)| (*id, Growth::new(now, tree.bytes()))).collect(),
            blocked: None,
            shared_tables: BTreeSet::new(),
            pinned: PinnedFiles::default(),
            optional_merges: BTreeSet::new(),
            garbage_merges: BTreeSet::new(),
            is_interruptible: true,
            was_full: false,
            may_merge: true,
            last_turn: None,
            is_step_in_turn: false,
            scrub: Scrub::new(now + engine.idle_after),
            manifest_scrubbed_at: now,
            manifest: Manifest::default(),
            writer,
            engine,
        };
        maintenance.publish(manifest);
        maintenance.measure_pins();
        Ok(maintenance)
    }

    /// Runs the jobs, and background work between them, until the channel closes.
    pub(super) fn run(mut self, jobs: &Receiver<Job>) {
        let engine = self.engine.clone();
        let tick = engine.idle_after / TICKS_UNTIL_IDLE;
        let mut wait = Duration::ZERO;
        let mut last_step = os().now();
        loop {
            // Jobs come first, but a queue that is never empty must not stop the background work.
            let is_step_overdue = os().now().since(last_step) >= engine.idle_after;
            let job = if is_step_overdue { Err(RecvTimeoutError::Timeout) } else { jobs.recv_timeout(wait) };
            wait = Duration::ZERO;

            match job {
                Ok(Job::Checkpoint(checkpoint)) => {
                    // After a failure, the changes stay in memory, and the next batch reports the error.
                    let _ = engine.guard(|| {
                        self.yield_to_merges()?;
                        self.attempt_checkpoint(checkpoint)
                    });
                }
                Ok(Job::Clear(clears)) => self.note_clears(Arc::new(clears)),
                // `guard` records an error, and the next batch reports it.
                Ok(Job::Forks) => drop(engine.guard(|| self.store_forks())),
                Ok(Job::Free(unused)) => drop(unused),
                Err(RecvTimeoutError::Timeout) => {
                    // `guard` records an error, and the next batch reports it.
                    let has_more = engine.guard(|| self.background_step()).unwrap_or(false);
                    last_step = os().now();
                    if !has_more {
                        wait = tick;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        // `guard` records the error, so that the store does not count as closed cleanly.
        let _ = engine.guard(|| self.tend_blocked_checkpoint());
    }

    /// Does one step of background work. Returns whether more may be due.
    fn background_step(&mut self) -> Result<bool, StorageError> {
        self.unlist_released_pins()?;
        self.delete_obsolete();
        self.tend_blocked_checkpoint()?;
        let now = os().now();
        self.scrub.step(&self.engine, &self.manifest, now);
        self.scrub_manifest(now)?;
        self.reclaim_space(now)
    }

    /// Takes one step of each kind of work that frees disk space. Returns whether more may be due.
    fn reclaim_space(&mut self, now: Mono) -> Result<bool, StorageError> {
        let has_rewritten = self.rewrite_step(now)?;
        self.abandon_optional_merges();
        let has_more_to_sample = self.begin_garbage_merges(now)?;
        let has_merged = unless_full(self.merge_step())?;
        if has_rewritten || has_more_to_sample || has_merged {
            return Ok(true);
        }

        // The obsolete files may be enough, and they are usually free within milliseconds.
        if self.engine.reserve.is_exhausted() && self.obsolete.is_empty() {
            return unless_full(self.remove_any_garbage());
        }
        Ok(false)
    }

    /// Rewrites sparse files, and tables with orphaned keys. Returns whether it has made progress.
    fn rewrite_step(&mut self, now: Mono) -> Result<bool, StorageError> {
        // Dropping orphaned keys makes more files sparse, so a short disk frees those first.
        let has_rewritten = unless_full(self.rewrite_sparse_files(now))?;
        if has_rewritten && self.engine.reserve.is_short() {
            return Ok(true);
        }
        Ok(unless_full(self.drop_orphaned_keys())? || has_rewritten)
    }

    /// Deletes the files that have lost their last reader, restores the ballast, and measures the disk and the pins.
    fn delete_obsolete(&mut self) {
        self.obsolete.extend(self.engine.received_files.lock().extract_if(.., |(_, file)| file.is_unused()));
        for (number, _) in self.obsolete.extract_if(.., |(_, summary)| summary.is_unused()) {
            self.pinned.note_file_change();
            // The space of a pin must be free before its cost disappears, or a history would give way in between.
            if self.pinned.has_cost(number) && !self.engine.reserve.is_ample() {
                self.engine.files.delete(number);
            } else {
                discard(&self.engine, &self.deleter, number);
            }
        }
        self.engine.reserve.restore_ballast();
        self.measure_pins();
    }

    fn step_bytes(&self) -> u64 {
        step_bytes(&self.engine.reserve)
    }

    /// Runs `change` and commits the result. After [`StorageError::Full`], nothing has changed. After
    /// [`StorageError::Interrupted`], only the forks were written.
    fn edit(
        &mut self,
        claim: Claim,
        change: impl FnOnce(&Self, &mut Edit) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        // Each edit gets a new file number, even if it fails.
        let number = self.engine.next_file.fetch_add(1, Ordering::Relaxed);
        let result = self.write_edit(number, claim, change);

        // Delete the new file only if no manifest can list it.
        let is_file_unused = match &result {
            Ok(manifest) => !manifest.files.contains_key(&number),
            Err(StorageError::Full { .. } | StorageError::Interrupted) => true,
            // The new manifest may have reached the disk.
            Err(_) => false,
        };
        if is_file_unused {
            self.engine.files.delete(number);
        }
        self.engine.reserve.restore_ballast();

        if matches!(result, Err(StorageError::Interrupted)) {
            self.store_forks()?;
        }
        self.publish(result?);
        Ok(())
    }

    /// Runs `change` with the new file `number`, and makes the result durable. Returns the new manifest.
    fn write_edit(
        &mut self,
        number: u64,
        claim: Claim,
        change: impl FnOnce(&Self, &mut Edit) -> Result<(), StorageError>,
    ) -> Result<Manifest, StorageError> {
        let files = &self.engine.files;
        let failed = |error| files.directory.io_error(error);
        let reserve = &self.engine.reserve;
        let file = FileWriter::create(&files.path(number), number, reserve.clone(), claim).map_err(failed)?;
        let mut edit = Edit { manifest: self.manifest.clone(), file };
        change(self, &mut edit)?;
        let Edit { mut manifest, file } = edit;

        // List exactly the files in use. A fork can need a file that a merge has replaced since.
        manifest.trees.retain(|_, tree| tree.tables().next().is_some());
        let used = files_of(&manifest.trees);
        let mut known = std::mem::take(&mut manifest.files);
        known.extend(self.obsolete.iter().cloned());
        known.extend(self.engine.received_files.lock().iter().cloned());
        known.retain(|file, _| used.contains(file) || manifest.is_pinned(*file));
        manifest.files = known;

        // The file and its name must be durable before the manifest lists it.
        if used.contains(&number) || manifest.is_pinned(number) {
            let (file, summary) = file.finish().map_err(failed)?;
            files.directory.sync_tables().map_err(failed)?;
            self.engine.written_bytes.fetch_add(summary.bytes, Ordering::Relaxed);
            manifest.files.insert(number, summary);
            files.keep_open(number, file);
        }

        // On a full disk, the manifest may use the reserve.
        loop {
            match self.writer.store(&files.directory, &manifest) {
                Err(StorageError::Full { .. }) if reserve.release(Claim::Freeing, 0) => {}
                result => return result.map(|()| manifest),
            }
        }
    }

    /// Makes a manifest that is durable the current one.
    fn publish(&mut self, manifest: Manifest) {
        self.engine.received_files.lock().retain(|(number, _)| !manifest.files.contains_key(number));
        self.update_shared_tables(&manifest.trees);
        self.garbage_merges.retain(|id| manifest.trees.get(id).is_some_and(|tree| tree.merges().last() == Some(0)));
        self.pinned.note_file_change();

        // Recompute how much of each file the live trees use.
        let now = os().now();
        let old_usage = std::mem::take(&mut self.usage);
        for (file, used_bytes) in used_bytes(&manifest.trees) {
            let written_at = old_usage.get(&file).map_or(now, |usage| usage.written_at);
            self.usage.insert(file, FileUsage { written_at, used_bytes });
        }

        self.engine.reserve.set_largest_table(manifest.files.values().map(|file| file.bytes).max().unwrap_or(0));
        let most_runs = manifest.trees.values().map(|tree| tree.depth()).max().unwrap_or(0);
        let merge_debt = manifest.trees.iter().map(|(id, tree)| self.merge_debt_bytes(*id, tree)).sum();
        let counters = &self.engine.files.counters;
        counters.most_runs.store(most_runs as u64, Ordering::Relaxed);
        counters.merge_debt_bytes.store(merge_debt, Ordering::Relaxed);

        // The event loop shares the lock, so free the previous tables outside it.
        let tables = self.engine.tables(manifest.trees.clone());
        let untaken = self.engine.published.lock().replace(tables);
        drop(untaken);

        // The files that only the old manifest lists become obsolete.
        let old_manifest = std::mem::replace(&mut self.manifest, manifest);
        self.obsolete.extend(old_manifest.files);
        self.obsolete.retain(|(file, _)| !self.manifest.files.contains_key(file));
    }
}

/// The bytes that one edit merges or copies.
pub(super) fn step_bytes(reserve: &Reserve) -> u64 {
    let bytes = reserve.checkpoint_bytes().min(STEP_BYTES_MAX);
    if reserve.is_full() { bytes } else { bytes.max(scaled(STEP_BYTES_MIN)) }
}

/// Passes an unused file to the deleter. On a full disk, deletes it at once, so that the ballast can take its space.
fn discard(engine: &Engine, deleter: &Sender<UnusedFile>, number: u64) {
    if engine.reserve.is_full() {
        return engine.files.delete(number);
    }
    // If the thread has ended, the next start deletes the file.
    let _ = deleter.send(UnusedFile { number, unused_since: os().now() });
}

/// Returns the numbers of the table files in a folder.
fn file_numbers(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for path in os().list_folder(folder)? {
        if let Ok(number) = path.file_name().unwrap_or_default().to_string_lossy().parse() {
            numbers.push(number);
        }
    }
    Ok(numbers)
}

/// Returns the size of the tables in each file. A table counts once, however often it is listed.
fn used_bytes(trees: &Trees) -> BTreeMap<u64, u64> {
    let tables = trees.values().flat_map(|tree| tree.tables());
    let sizes: BTreeMap<FileOffset, u64> = tables.map(|table| (table.id(), table.bytes())).collect();

    let mut used = BTreeMap::new();
    for (table, bytes) in sizes {
        *used.entry(table.file).or_default() += bytes;
    }
    used
}

/// Treats a step that has found no space as one without progress. It has changed nothing, and a later one tries again.
/// An interrupted step counts as progress, so that it is repeated at once.
fn unless_full(has_progressed: Result<bool, StorageError>) -> Result<bool, StorageError> {
    match has_progressed {
        Err(StorageError::Full { .. }) => Ok(false),
        Err(StorageError::Interrupted) => Ok(true),
        other => other,
    }
}

/// Treats a damaged table as a reason to skip one tree. The read has already reported the damage.
fn unless_damaged<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match result {
        Err(StorageError::Unreadable { .. }) => Ok(None),
        other => other.map(Some),
    }
}

/// The changes of a tree since it was last sampled.
struct Growth {
    sampled_at: Mono,
    changed_at: Mono,
    /// The lowest size of the tree since then.
    lowest_bytes: u64,
}

impl Growth {
    fn new(changed_at: Mono, lowest_bytes: u64) -> Self {
        Self { sampled_at: changed_at, changed_at, lowest_bytes }
    }

    fn note_change(&mut self, now: Mono) {
        self.changed_at = now;
    }
}
