//! Opens, writes and closes the storage engine of a data directory, and converts its errors into messages for
//! operators.

use super::backend::{BatchDone, BatchId, Notifier, Space};
use super::batch::Batch;
use super::directory::{Directory, is_full};
use super::error::StorageError;
use super::journal::{self, MARK_KEY, Mark};
use super::layout;
use super::watermark::Watermark;
use bytes::Bytes;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use fulcrum_common::clock::{Clock, SystemClock};
use fulcrum_common::open_files;
use std::any::Any;
use std::error::Error;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

const MIB: u64 = 1024 * 1024;

/// The engine's keyspace for [`Mark`]s. It is not a [`Space`], because the store does not use it.
const MARKS: &str = "marks";
/// Maximum number of memtables that may wait for a flush before the writer pauses. With four waiting memtables, the
/// engine itself blocks commits, and it never resumes if a flush has failed.
const MEMTABLES_WAITING_MAX: usize = 1;
const FLUSH_POLL: Duration = Duration::from_millis(2);

/// Memory limits of the engine, and when it frees disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FjallOptions {
    /// Block cache of all spaces, in bytes.
    pub cache_bytes: u64,
    /// Size of each memtable of the state and the log, in bytes. The other spaces have smaller memtables.
    pub memtable_bytes: u64,
    /// Size limit of the journals, at least 64 MiB. The engine keeps a journal until its writes are in tables. The
    /// limit bounds disk use and the replay time at a start.
    pub journal_bytes: u64,
    /// Time between the end of a group's removal and the compaction that frees its disk space.
    pub compact_after: Duration,
}

impl Default for FjallOptions {
    fn default() -> Self {
        FjallOptions {
            cache_bytes: 32 * MIB,
            memtable_bytes: 8 * MIB,
            journal_bytes: 64 * MIB,
            compact_after: Duration::from_secs(20),
        }
    }
}

/// One batch to write.
pub(super) struct Job {
    pub(super) id: BatchId,
    pub(super) batch: Arc<Batch>,
    pub(super) sync: bool,
}

/// Progress of the journal. The writer thread owns it.
pub(super) struct JournalProgress {
    /// Number of the last batch written.
    last: u64,
    watermark: Watermark,
}

/// The storage engine of a data directory. Backend, writer and snapshots share it. The directory stays locked while any
/// of them exists.
pub(super) struct Engine {
    // Fields are dropped in this order. The directory must be unlocked only after the engine has stopped.
    pub(super) spaces: [Keyspace; Space::ALL.len()],
    pub(super) marks: Keyspace,
    pub(super) database: Database,
    directory: Directory,
}

impl Engine {
    /// Opens or creates the store of a directory. Truncates a torn tail. Fails if synced data is missing.
    pub(super) fn open(directory: Directory, options: FjallOptions) -> Result<(Self, JournalProgress), StorageError> {
        let mut watermark = Watermark::open(&directory)?;
        layout::check(&directory, watermark.through())?;
        journal::repair(&directory, &mut watermark)?;
        // The engine panics on some kinds of damage. Catching the panic is safe, because the engine has no unfinished
        // work yet.
        let opened = catch_unwind(AssertUnwindSafe(|| start(&directory.engine(), options)));
        let (database, spaces, marks) = opened
            .map_err(|panic| directory.corrupt(&directory.engine(), message(&*panic)))?
            .map_err(|e| failure(&directory, &e))?;
        let engine = Engine {
            spaces,
            marks,
            database,
            directory,
        };
        let found = engine.marks.get(MARK_KEY).map_err(|e| engine.failure(&e))?;
        let found = found.and_then(|record| Mark::decode(&record, engine.directory.tag()));
        let last = Mark::check(found, watermark.through(), &engine.directory)?;
        Ok((engine, JournalProgress { last, watermark }))
    }

    /// Runs the writer thread until the queue is closed. After a failed write, all later batches fail with the same
    /// error.
    pub(super) fn write_all(
        &self,
        inbox: &Receiver<Job>,
        notifier: &Notifier,
        mut progress: JournalProgress,
    ) -> Result<JournalProgress, StorageError> {
        let mut state = Ok(());
        for job in inbox {
            let mut done = BatchDone {
                id: job.id,
                result: state.clone(),
                write: Duration::ZERO,
                sync: None,
            };
            if state.is_ok() {
                state = self.write(&job, &mut progress, &mut done);
                done.result = state.clone();
            }
            notifier(done);
        }
        state.map(|()| progress)
    }

    fn write(&self, job: &Job, progress: &mut JournalProgress, done: &mut BatchDone) -> Result<(), StorageError> {
        let start = SystemClock.now().mono;
        self.wait_for_flushes()?;
        let mark = Mark {
            number: progress.last + 1,
            synced: progress.watermark.through(),
            sequence: self.database.seqno(),
        };
        let mut batch = self.database.batch().durability(Some(PersistMode::Buffer));
        batch.insert(&self.marks, &MARK_KEY[..], &mark.encode(self.directory.tag())[..]);
        for (space, key, change) in job.batch.changes() {
            let keyspace = &self.spaces[space as usize];
            match change {
                Some(value) => batch.insert(keyspace, &key[..], &value[..]),
                None => batch.remove(keyspace, &key[..]),
            }
        }
        batch.commit().map_err(|e| self.failure(&e))?;
        progress.last = mark.number;
        done.write = SystemClock.now().mono.since(start);
        if job.sync {
            let start = SystemClock.now().mono;
            self.persist(PersistMode::SyncData)?;
            done.sync = Some(SystemClock.now().mono.since(start));
            let raised = progress.watermark.raise(mark.number);
            raised.map_err(|e| self.directory.io_error(e))?;
        }
        Ok(())
    }

    /// Waits until at most `MEMTABLES_WAITING_MAX` memtables are left to flush. The engine would otherwise block inside
    /// a commit, and would never resume if a flush has failed. Calling `persist` here reports such a failure.
    #[expect(
        clippy::disallowed_methods,
        reason = "runs on the dedicated writer thread, so blocking is safe"
    )]
    fn wait_for_flushes(&self) -> Result<(), StorageError> {
        while self.waiting_memtables() > MEMTABLES_WAITING_MAX {
            self.persist(PersistMode::Buffer)?;
            std::thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    fn waiting_memtables(&self) -> usize {
        let keyspaces = self.spaces.iter().chain([&self.marks]);
        keyspaces
            .map(|keyspace| keyspace.tree.sealed_memtable_count())
            .max()
            .unwrap_or_default()
    }

    fn persist(&self, mode: PersistMode) -> Result<(), StorageError> {
        self.database.persist(mode).map_err(|e| self.failure(&e))
    }

    /// Syncs everything and marks the directory as clean.
    pub(super) fn finish(&self, progress: JournalProgress) -> Result<(), StorageError> {
        self.persist(PersistMode::SyncAll)?;
        let JournalProgress { last, mut watermark } = progress;
        watermark.settle(last).map_err(|e| self.directory.io_error(e))?;
        self.directory.mark_clean()
    }

    pub(super) fn record(&self, guard: fjall::Guard) -> Result<(Bytes, Bytes), StorageError> {
        let (key, value) = guard.into_inner().map_err(|e| self.failure(&e))?;
        Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
    }

    pub(super) fn failure(&self, error: &fjall::Error) -> StorageError {
        failure(&self.directory, error)
    }

    pub(super) fn broken(&self, reason: impl ToString) -> StorageError {
        StorageError::WriteFailed {
            path: self.directory.shown(),
            reason: reason.to_string(),
        }
    }
}

type OpenedEngine = (Database, [Keyspace; Space::ALL.len()], Keyspace);

fn start(store: &Path, options: FjallOptions) -> Result<OpenedEngine, fjall::Error> {
    let database = Database::builder(store)
        .cache_size(options.cache_bytes)
        .max_journaling_size(options.journal_bytes.max(64 * MIB))
        .max_cached_files(Some(open_files::for_tables()))
        // Use one worker thread. With two, the idle thread busy-loops during a compaction: it repeatedly dequeues and
        // requeues the compaction request.
        .worker_threads(1)
        .manual_journal_persist(true)
        .open()?;
    let open = |name: &str, memtable: u64| {
        database.keyspace(name, || KeyspaceCreateOptions::default().max_memtable_size(memtable))
    };
    let small = MIB.min(options.memtable_bytes);
    let spaces = [
        open(Space::Meta.name(), small)?,
        open(Space::Log.name(), options.memtable_bytes)?,
        open(Space::State.name(), options.memtable_bytes)?,
        open(Space::Certificates.name(), small)?,
    ];
    let marks = open(MARKS, small)?;
    Ok((database, spaces, marks))
}

/// Converts an engine error into an error that tells the operator what to do.
fn failure(directory: &Directory, error: &fjall::Error) -> StorageError {
    use fjall::Error as E;
    let path = directory.shown();
    match error {
        E::Locked => StorageError::Locked { path },
        // The engine does not say why its background threads failed, so test for a full disk.
        E::Poisoned if directory.is_full() => StorageError::Full { path },
        E::Poisoned => StorageError::WriteFailed {
            path,
            reason: "a background thread of the storage engine failed".into(),
        },
        error => match io_cause(error) {
            Some(io) if is_full(io) => StorageError::Full { path },
            Some(io) if !is_damage(io) => StorageError::Io {
                path,
                reason: error.to_string(),
            },
            _ => directory.corrupt(&directory.engine(), error.to_string()),
        },
    }
}

fn io_cause(error: &fjall::Error) -> Option<&io::Error> {
    let mut cause: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if let Some(io) = error.downcast_ref::<io::Error>() {
            return Some(io);
        }
        cause = error.source();
    }
    None
}

/// Whether an I/O error indicates damaged data, not a device failure: a file is missing, too short or invalid.
fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, NotFound, Other, UnexpectedEof};
    matches!(
        error.kind(),
        UnexpectedEof | InvalidData | InvalidInput | NotFound | Other
    )
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("the storage engine failed without a message").to_owned()
}
