//! The only thread that changes the tables. It writes checkpoints, merges runs, frees disk space and scrubs files.
//!
//! Each change is an [`Edit`]: at most one new file, and a new manifest. The order of the writes is the file, its
//! folder, the manifest, and only then the deletion of unused files. A crash leaves the old or the new tables.
//!
//! An edit writes about as much as a checkpoint. A merge of any size therefore needs little free space, and delays a
//! checkpoint only briefly.

mod checkpoint;
mod garbage;
mod merge;
mod scrub;

use super::batch::Batch;
use super::deleter::UnusedFile;
use super::engine::Engine;
use super::error::StorageError;
use super::pins::Pin;
use super::tables::{FileSummary, FileWriter, Manifest, TreeId, Trees};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Mono;
use garbage::Growth;
use scrub::Scrub;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

/// Limits for the bytes that one edit merges or copies. Between them, it is the size of a checkpoint.
const STEP_BYTES: (u64, u64) = (256 * 1024, 32 * 1024 * 1024);
/// The thread looks for work this many times within [`Engine::idle_after`].
const TICKS_UNTIL_IDLE: u32 = 20;

/// Work for the thread.
pub(super) enum Job {
    /// Writes changes to the tables. `changes` is ordered newest first, and ends with the batch `through`.
    Checkpoint { changes: Vec<Arc<Batch>>, through: u64 },
    /// Drops values that the event loop no longer needs. That would block the loop for tens of milliseconds.
    Free(Box<dyn Send>),
}

/// The state of the thread.
pub(super) struct Maintenance {
    engine: Arc<Engine>,
    manifest: Manifest,
    next_file: u64,
    /// For each file of the live trees: when it was written or found, and the size of the tables that still use it.
    usage: BTreeMap<u64, (Mono, u64)>,
    /// Files that only snapshots and running reads still use.
    obsolete: Vec<(u64, FileSummary)>,
    deleter: Sender<UnusedFile>,
    /// The trees that have changed since their garbage was last estimated while they were idle.
    growth: BTreeMap<TreeId, Growth>,
    /// Whether a tree may need a merge.
    may_merge: bool,
    scrub: Scrub,
}

/// A change of the tables that is not committed yet.
struct Edit {
    manifest: Manifest,
    file: FileWriter,
}

impl Maintenance {
    /// Publishes the tables of a manifest, and deletes the files of edits that a crash has interrupted.
    pub(super) fn open(engine: Arc<Engine>, manifest: Manifest, deleter: Sender<UnusedFile>) -> io::Result<Self> {
        let directory = engine.directory();
        fs::create_dir_all(directory.tables())?;
        // A crashed process may have replaced the manifest without a sync.
        directory.sync()?;
        let names = fs::read_dir(directory.tables())?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        let found = names.iter().filter_map(|name| name.to_str()?.parse().ok());
        let (listed, unlisted): (Vec<u64>, Vec<u64>) = found.partition(|file| manifest.files.contains_key(file));
        // If a listed file is missing, the manifest may be an old copy. The other files then hold data.
        if listed.len() == manifest.files.len() {
            unlisted.iter().for_each(|file| engine.files.delete(*file));
        }
        engine.pins.lock().extend(manifest.pins.iter().map(|(id, trees)| (id.clone(), Pin::durable(trees))));
        let now = SystemClock.now().mono;
        let mut maintenance = Self {
            next_file: unlisted.iter().chain(manifest.files.keys()).max().map_or(0, |last| last + 1),
            usage: BTreeMap::new(),
            obsolete: Vec::new(),
            deleter,
            growth: manifest.trees.iter().map(|(id, tree)| (*id, Growth::new(now, tree.bytes()))).collect(),
            may_merge: true,
            scrub: Scrub::new(now + engine.idle_after),
            manifest: Manifest::default(),
            engine,
        };
        maintenance.publish(manifest);
        Ok(maintenance)
    }

    pub(super) fn run(mut self, jobs: &Receiver<Job>) {
        let (engine, mut is_busy) = (self.engine.clone(), true);
        loop {
            let wait = if is_busy { Duration::ZERO } else { engine.idle_after / TICKS_UNTIL_IDLE };
            // After a failure, the changes stay in memory, and the next batch reports the error.
            is_busy = match jobs.recv_timeout(wait) {
                Ok(Job::Checkpoint { changes, through }) => {
                    let written = engine.guard(|| engine.with_space(|| self.checkpoint(&changes, through)));
                    drop(changes);
                    engine.checkpoints.fetch_add(u64::from(written.is_ok()), Ordering::Release);
                    true
                }
                Ok(Job::Free(unused)) => {
                    drop(unused);
                    true
                }
                Err(RecvTimeoutError::Timeout) => engine.guard(|| self.tidy()) == Ok(true),
                Err(RecvTimeoutError::Disconnected) => return,
            };
        }
    }

    /// Does one step of background work. Returns whether more may be due.
    fn tidy(&mut self) -> Result<bool, StorageError> {
        self.store_pins()?;
        self.delete_obsolete();
        self.engine.reserve.keep_ballast();
        let now = SystemClock.now().mono;
        self.scrub(now);
        let mut work = || Ok(self.rewrite_files(now)? | self.estimate_garbage(now)? | self.merge()?);
        match work() {
            Err(StorageError::Full { .. }) => Ok(false),
            other => other,
        }
    }

    fn delete_obsolete(&mut self) {
        for (file, _) in self.obsolete.extract_if(.., |(_, summary)| Arc::strong_count(&summary.users) == 1) {
            // If the thread has ended, the next start deletes the file.
            let _ = self.deleter.send((file, SystemClock.now().mono));
        }
        self.engine.reserve.measure();
    }

    fn step_bytes(&self) -> u64 {
        self.engine.reserve.checkpoint_bytes.clamp(STEP_BYTES.0, STEP_BYTES.1)
    }

    /// Runs `change` and commits the result. After [`StorageError::Full`], nothing has changed.
    fn edit(&mut self, change: impl FnOnce(&Self, &mut Edit) -> Result<(), StorageError>) -> Result<(), StorageError> {
        let (files, number) = (self.engine.files.clone(), self.next_file);
        self.next_file += 1;
        let failed = |error| files.directory.io_error(error);
        let write = || {
            let file = FileWriter::create(&files.path(number), number).map_err(failed)?;
            let mut edit = Edit { manifest: self.manifest.clone(), file };
            change(self, &mut edit)?;
            let Edit { mut manifest, file } = edit;
            manifest.trees.retain(|_, tree| tree.tables().next().is_some());
            let used = used_bytes(manifest.pins.values().chain([&manifest.trees]));
            // A new pin can need a file that a merge has replaced since.
            manifest.files.extend(self.obsolete.iter().cloned());
            manifest.files.retain(|file, _| used.contains_key(file));
            if used.contains_key(&number) {
                let (file, summary) = file.finish().map_err(failed)?;
                files.directory.sync_tables().map_err(failed)?;
                self.engine.written_bytes.fetch_add(summary.bytes, Ordering::Relaxed);
                manifest.files.insert(number, summary);
                files.add(number, file);
            }
            manifest.store(&files.directory).map(|()| manifest)
        };
        let written = write();
        match &written {
            Ok(manifest) if !manifest.files.contains_key(&number) => files.delete(number),
            Err(StorageError::Full { .. }) => files.delete(number),
            _ => {}
        }
        self.publish(written?);
        Ok(())
    }

    /// Makes a manifest that is durable the current one.
    fn publish(&mut self, manifest: Manifest) {
        let (now, engine) = (SystemClock.now().mono, &self.engine);
        let written = |file: &u64| self.usage.get(file).map_or(now, |(written, _)| *written);
        self.usage =
            used_bytes([&manifest.trees]).into_iter().map(|(file, bytes)| (file, (written(&file), bytes))).collect();
        let tables = engine.tables(manifest.trees.clone());
        let untaken = engine.published.lock().replace(tables);
        drop(untaken);
        let before = std::mem::replace(&mut self.manifest, manifest).files.into_iter();
        self.obsolete.extend(before);
        self.obsolete.retain(|(file, _)| !self.manifest.files.contains_key(file));
    }
}

/// Returns the size of the tables in each file.
fn used_bytes<'a>(trees: impl IntoIterator<Item = &'a Trees>) -> BTreeMap<u64, u64> {
    let mut used = BTreeMap::new();
    for table in trees.into_iter().flat_map(Trees::values).flat_map(|tree| tree.tables()) {
        *used.entry(table.file).or_default() += table.bytes();
    }
    used
}

/// Treats a damaged table as a reason to skip one tree. The read has already reported the damage.
fn unless_damaged<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match result {
        Err(StorageError::Unreadable { .. }) => Ok(None),
        other => other.map(Some),
    }
}
