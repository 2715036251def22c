//! The audit file and the thread that writes it. The service's other threads never block on this file's I/O.
//!
//! A line counts as written after it is appended and synced. A failed write may leave an incomplete line, so the next
//! write begins with a newline. The writer reopens the path if the file was moved or replaced, so log rotation only
//! needs to rename the file.
//!
//! On Linux, the file reserves disk space beyond its end. The actions that free a full disk need entries too.

use fulcrum_metadata::error::StartError;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Maximum number of lines queued for the writer thread.
const QUEUE_LINES: usize = 256;
/// Maximum number of queued lines about rejected actions. Any client with a token can cause rejections, and these lines
/// must not displace lines about performed actions.
const MAX_REJECTIONS: usize = 32;
/// Permissions of a new file. Its group can read it.
const MODE: u32 = 0o640;
/// Time limit for a write. A slower write counts as failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The disk space that is reserved for further lines. It holds those of about 500 actions.
#[cfg(target_os = "linux")]
const RESERVED_BYTES: u64 = 512 * 1024;

/// A line for the writer thread.
struct Job {
    line: String,
    /// Receives the result, if a caller waits for it.
    written: Option<oneshot::Sender<io::Result<()>>>,
    /// The permit from the `MAX_REJECTIONS` semaphore, if this line is about a rejected action. The permit is released
    /// when the line is written, even if no caller waits for the result.
    _permit: Option<OwnedSemaphorePermit>,
}

/// Sends lines to the writer thread.
#[derive(Clone)]
pub(super) struct Writer {
    path: Arc<Path>,
    jobs: SyncSender<Job>,
    rejections: Arc<Semaphore>,
}

impl Writer {
    pub(super) fn start(path: &Path) -> Result<Self, StartError> {
        let start_error = |error| StartError::file("write the audit log", path, error);
        let mut file = AuditFile::open(path).map_err(start_error)?;

        let (jobs, waiting) = sync_channel::<Job>(QUEUE_LINES);
        std::thread::Builder::new()
            .name("fulcrum-audit".into())
            .spawn(move || {
                for job in waiting {
                    let result = file.append(&job.line);
                    if let Some(written) = job.written {
                        // The caller may have stopped waiting for the result.
                        let _ = written.send(result);
                    }
                }
            })
            .map_err(start_error)?;
        Ok(Self::new(path, jobs))
    }

    fn new(path: &Path, jobs: SyncSender<Job>) -> Self {
        Self { path: path.into(), jobs, rejections: Arc::new(Semaphore::new(MAX_REJECTIONS)) }
    }

    pub(super) fn path(&self) -> std::path::Display<'_> {
        self.path.display()
    }

    /// Writes a line and waits until it is on disk.
    pub(super) async fn write(&self, line: String) -> io::Result<()> {
        self.write_and_wait(line, None).await
    }

    /// Like [`Writer::write`], but for a line about a rejected action. Fails if `MAX_REJECTIONS` such lines are already
    /// queued.
    pub(super) async fn write_rejection(&self, line: String) -> io::Result<()> {
        self.write_and_wait(line, Some(self.client_permit()?)).await
    }

    /// Queues a line that any client can cause, without waiting. It shares the limit of the rejections.
    pub(super) fn write_notice(&self, line: String) -> io::Result<()> {
        self.send(Job { line, written: None, _permit: Some(self.client_permit()?) })
    }

    fn client_permit(&self) -> io::Result<OwnedSemaphorePermit> {
        let permit = self.rejections.clone().try_acquire_owned();
        permit.map_err(|_| io::Error::other("too many audit entries for rejected actions are queued for writing"))
    }

    async fn write_and_wait(&self, line: String, permit: Option<OwnedSemaphorePermit>) -> io::Result<()> {
        let (written, answer) = oneshot::channel();
        self.send(Job { line, written: Some(written), _permit: permit })?;
        match tokio::time::timeout(WRITE_TIMEOUT, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(io::Error::other("the audit thread has stopped")),
            Err(_) => Err(io::Error::other(format!("the disk did not respond within {} s", WRITE_TIMEOUT.as_secs()))),
        }
    }

    /// Queues a line without waiting for the result.
    pub(super) fn write_later(&self, line: String) {
        let job = Job { line, written: None, _permit: None };
        if let Err(reason) = self.send(job) {
            tracing::error!(%reason, "cannot write an entry to the audit file; it appears only in this log");
        }
    }

    fn send(&self, job: Job) -> io::Result<()> {
        self.jobs.try_send(job).map_err(|error| match error {
            TrySendError::Full(_) => io::Error::other("the audit write queue is full"),
            TrySendError::Disconnected(_) => io::Error::other("the audit thread has stopped"),
        })
    }
}

/// A file in append mode.
struct AuditFile {
    path: PathBuf,
    file: File,
    /// Device and inode of the open file. The writer compares them with those of `path` to detect that the file was
    /// replaced, for example by log rotation.
    identity: (u64, u64),
    /// Whether the last line may be incomplete.
    torn: bool,
}

impl AuditFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(MODE).open(path)?;
        reserve_space(&file);
        let metadata = file.metadata()?;
        Ok(Self {
            path: path.to_owned(),
            file,
            identity: (metadata.dev(), metadata.ino()),
            // A previous process may have crashed in the middle of a line. If `torn` is set needlessly, the file only
            // gets an extra empty line.
            torn: metadata.len() > 0 && !ends_with_line(path),
        })
    }

    fn append(&mut self, line: &str) -> io::Result<()> {
        let identity_at_path = std::fs::metadata(&self.path).map(|metadata| (metadata.dev(), metadata.ino()));
        if identity_at_path.ok() != Some(self.identity) {
            *self = Self::open(&self.path)?;
        }

        let begin = if self.torn { "\n" } else { "" };
        // The flag stays set if the write or the sync fails.
        self.torn = true;
        self.file.write_all(format!("{begin}{line}\n").as_bytes())?;
        self.file.sync_data()?;
        self.torn = false;

        reserve_space(&self.file);
        Ok(())
    }
}

/// Allocates blocks beyond the end of the file. If the disk is full, those that are allocated already remain.
#[cfg(target_os = "linux")]
fn reserve_space(file: &File) {
    if let Ok(metadata) = file.metadata() {
        let _ = rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, metadata.len(), RESERVED_BYTES);
    }
}

#[cfg(not(target_os = "linux"))]
fn reserve_space(_: &File) {}

/// Whether the file ends with a complete line. Returns `false` if the file cannot be read.
fn ends_with_line(path: &Path) -> bool {
    use std::io::{Read, Seek, SeekFrom};
    let last = || -> io::Result<u8> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::End(-1))?;
        let mut byte = [0];
        file.read_exact(&mut byte)?;
        Ok(byte[0])
    };
    last().is_ok_and(|byte| byte == b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &Path) -> Vec<String> {
        std::fs::read_to_string(path).unwrap().lines().map(str::to_owned).collect()
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_file_holds_disk_space_beyond_its_last_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit");
        AuditFile::open(&path).unwrap().append("a").unwrap();

        // Some file systems reserve nothing.
        let probe = File::create(folder.path().join("probe")).unwrap();
        let _ = rustix::fs::fallocate(&probe, rustix::fs::FallocateFlags::KEEP_SIZE, 0, RESERVED_BYTES);
        let reservable_blocks = probe.metadata().unwrap().blocks();

        let metadata = std::fs::metadata(&path).unwrap();
        assert_eq!(metadata.len(), 2);
        assert!(metadata.blocks() >= reservable_blocks);
    }

    #[tokio::test]
    async fn lines_are_appended_and_a_renamed_file_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (path, old) = (folder.path().join("audit"), folder.path().join("audit.1"));
        let writer = Writer::start(&path).unwrap();
        writer.write("a".into()).await.unwrap();
        std::fs::rename(&path, &old).unwrap();
        writer.write("b".into()).await.unwrap();
        assert_eq!((lines(&old), lines(&path)), (vec!["a".to_owned()], vec!["b".to_owned()]));
        let another = Writer::start(&path).unwrap();
        another.write("c".into()).await.unwrap();
        assert_eq!(lines(&path), ["b", "c"], "a restart must append to the file");
    }

    #[tokio::test]
    async fn rejections_leave_room_for_permitted_actions() {
        let (jobs, waiting) = sync_channel(QUEUE_LINES);
        let writer = Writer::new(Path::new("audit"), jobs);
        let mut rejections: Vec<_> =
            (0..2 * QUEUE_LINES).map(|_| Box::pin(writer.write_rejection("r".into()))).collect();
        let mut reported = 0;
        for rejection in &mut rejections {
            reported += usize::from(futures::poll!(rejection).is_ready());
        }
        assert_eq!(reported, 2 * QUEUE_LINES - MAX_REJECTIONS, "rejections above the limit must fail at once");
        let mut permitted = Box::pin(writer.write("p".into()));
        assert!(futures::poll!(&mut permitted).is_pending(), "a permitted action must still be queued");
        assert_eq!(waiting.try_iter().count(), MAX_REJECTIONS + 1);
    }

    #[tokio::test]
    async fn other_users_cannot_read_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit");
        let _writer = Writer::start(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o007, 0);
    }

    #[tokio::test]
    async fn a_new_line_follows_an_incomplete_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit");
        std::fs::write(&path, "{\"half").unwrap();
        let writer = Writer::start(&path).unwrap();
        writer.write("whole".into()).await.unwrap();
        assert_eq!(lines(&path), ["{\"half", "whole"]);
    }

    #[tokio::test]
    async fn a_full_disk_is_reported() {
        if !Path::new("/dev/full").exists() {
            return;
        }
        let writer = Writer::start(Path::new("/dev/full")).unwrap();
        writer.write("a".into()).await.unwrap_err();
        assert!(Writer::start(Path::new("/no/such/folder/audit")).is_err());
    }
}
