//! The simulated operating system. Each operation of its disk takes a random time, and can fail.

use super::file_system::{FileChange, FileSystem, Inode, NameChange, ROOT, SharedInode};
use super::scheduler::Scheduler;
use crate::os::{DiskSpace, File, OpenFile, OpenMode, Os, RealOs};
use fastrand::Rng;
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The message of every injected I/O error.
pub(crate) const INJECTED: &str = "injected fault";
/// A simulation divides the sizes that the engine marks with [`scaled`] by this number.
const SIZE_DIVISOR: u64 = 128;
/// The size of the disk, unless a scenario limits it.
const DISK_BYTES: u64 = 1 << 30;
/// A sync takes this many times as long as another operation.
const SYNC_COST: u64 = 30;

thread_local! {
    static CURRENT: RefCell<Option<Arc<Machine>>> = const { RefCell::new(None) };
}

/// Returns the operating system of this thread.
pub(crate) fn os() -> &'static dyn Os {
    if CURRENT.with_borrow(Option::is_some) { &SimulatedOs } else { &RealOs }
}

/// Shrinks a size if this thread belongs to a simulation.
pub(crate) fn scaled(bytes: u64) -> u64 {
    if CURRENT.with_borrow(Option::is_some) { bytes / SIZE_DIVISOR } else { bytes }
}

/// One simulated computer: its threads, its clock and its disk.
pub(crate) struct Machine {
    pub(super) scheduler: Scheduler,
    disk: Mutex<Disk>,
}

impl Machine {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        let mut random = Rng::with_seed(seed);
        let disk = Disk { latency_ns: random.u64(50_000..300_000), random: random.fork(), ..Disk::default() };
        Arc::new(Self { scheduler: Scheduler::new(random), disk: Mutex::new(disk) })
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Makes this thread use the machine.
    pub(crate) fn enter(self: &Arc<Self>) {
        CURRENT.set(Some(self.clone()));
    }

    pub(crate) fn leave() {
        CURRENT.set(None);
    }
}

fn machine() -> Arc<Machine> {
    Machine::current().expect("the thread must belong to a simulation")
}

pub(crate) fn with_disk<T>(access: impl FnOnce(&mut Disk) -> T) -> T {
    access(&mut machine().disk.lock())
}

/// The files, and the faults that await them.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) files: FileSystem,
    random: Rng,
    /// The longest time of an operation other than a sync.
    latency_ns: u64,
    /// Number of operations so far.
    operations: u64,
    /// The bytes that reads have asked for so far.
    pub(crate) read_bytes: u64,
    /// Number of these reads.
    pub(crate) reads: u64,
    /// The bytes that writes have passed so far.
    pub(crate) written_bytes: u64,
    /// This operation fails.
    error_at: Option<u64>,
    /// From this operation on, the process is dead, so none has an effect.
    crash_at: Option<u64>,
    /// Until this time, another program leaves only `bytes_while_full` to the files.
    full_until: Mono,
    bytes_while_full: u64,
    /// The size of the disk, if it is not [`DISK_BYTES`].
    size: Option<u64>,
}

impl Disk {
    pub(crate) fn fail_after(&mut self, operations: u64) {
        self.error_at = Some(self.operations + operations);
    }

    pub(crate) fn crash_after(&mut self, operations: u64) {
        if !self.has_crashed() {
            self.crash_at = Some(self.operations + operations);
        }
    }

    fn has_crashed(&self) -> bool {
        self.crash_at.is_some_and(|first| first <= self.operations)
    }

    /// Leaves `free_bytes` for some time. In half of the cases, the space of the ballast is lost too, as under a quota.
    pub(crate) fn fill(&mut self, free_bytes: u64, duration: Duration) {
        let ballast = self.files.find(&Path::new(ROOT).join("ballast"));
        let lost_bytes = if self.random.bool() { ballast.map_or(0, |file| file.lock().bytes.len() as u64) } else { 0 };
        self.full_until = os().now() + duration;
        self.bytes_while_full = self.files.used_bytes() - lost_bytes + free_bytes;
    }

    /// Sets the size of the disk. Another program takes all but `free_bytes` of its free space, and keeps them.
    pub(crate) fn limit(&mut self, size: u64, free_bytes: u64) {
        self.size = Some(size);
        self.full_until = Mono(u64::MAX);
        self.bytes_while_full = self.files.used_bytes() + free_bytes;
    }

    pub(crate) fn was_ever_full(&self) -> bool {
        self.full_until > Mono(0)
    }

    /// Cancels the injected error and crash, and frees a disk that was full for a time. A [limit](Self::limit) stays.
    pub(crate) fn end_faults(&mut self) {
        self.error_at = None;
        self.crash_at = None;
        if self.size.is_none() {
            self.full_until = self.full_until.min(os().now());
        }
    }

    fn free_bytes(&self) -> u64 {
        if os().now() >= self.full_until {
            return DISK_BYTES;
        }
        self.bytes_while_full.saturating_sub(self.files.used_bytes())
    }
}

/// Lets the time of an operation pass. Then injects the fault that is due, or runs the operation.
fn operate<T>(cost: u64, operation: impl FnOnce(&mut Disk) -> io::Result<T>) -> io::Result<T> {
    os().sleep(Duration::from_nanos(with_disk(|disk| disk.random.u64(1..cost * disk.latency_ns))));
    with_disk(|disk| {
        disk.operations += 1;
        if disk.has_crashed() || disk.error_at == Some(disk.operations) {
            return Err(io::Error::other(INJECTED));
        }
        operation(disk)
    })
}

fn change_name(change: NameChange) -> io::Result<()> {
    operate(1, |disk| {
        disk.files.change(change);
        Ok(())
    })
}

fn find(path: &Path) -> io::Result<SharedInode> {
    with_disk(|disk| disk.files.find(path))
}

struct SimulatedOs;

impl Os for SimulatedOs {
    fn now(&self) -> Mono {
        machine().scheduler.now()
    }

    fn sleep(&self, duration: Duration) {
        machine().scheduler.wait(duration, || false);
    }

    fn random_u64(&self) -> u64 {
        with_disk(|disk| disk.random.u64(..))
    }

    /// Opening an existing file is no operation, because the cache of open files differs between computers.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        let inode = match (find(path), mode) {
            (Ok(_), OpenMode::CreateNew) => return Err(ErrorKind::AlreadyExists.into()),
            (Err(_), OpenMode::Create | OpenMode::CreateNew) => {
                let inode = Inode::new_file(path, self.now());
                change_name(NameChange::Create(path.into(), inode.clone()))?;
                inode
            }
            (found, _) => found?,
        };
        Ok(Box::new(SimulatedFile { path: path.into(), inode }))
    }

    fn exists(&self, path: &Path) -> bool {
        path == Path::new(ROOT) || find(path).is_ok()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        change_name(NameChange::Rename { from: from.into(), to: to.into(), inode: find(from)? })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        find(path)?;
        change_name(NameChange::Remove(path.into()))
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        if self.exists(path) {
            return Ok(());
        }
        change_name(NameChange::Create(path.into(), SharedInode::default()))
    }

    fn list_folder(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        operate(1, |disk| Ok(disk.files.list(path).map(|(path, _)| path.clone()).collect()))
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        operate(SYNC_COST, |disk| {
            disk.files.sync_folder(path);
            Ok(())
        })
    }

    fn space(&self, _: &Path) -> io::Result<DiskSpace> {
        Ok(with_disk(|disk| DiskSpace { free: disk.free_bytes(), size: disk.size.unwrap_or(DISK_BYTES) }))
    }
}

struct SimulatedFile {
    path: PathBuf,
    inode: SharedInode,
}

impl OpenFile for SimulatedFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.inode.lock().bytes.len() as u64)
    }

    fn has_name(&self) -> io::Result<bool> {
        Ok(find(&self.path).is_ok())
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        Ok(())
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let result = operate(1, |disk| {
            disk.read_bytes += bytes.len() as u64;
            disk.reads += 1;
            Ok(())
        });
        let mut inode = self.inode.lock();
        // Parity need not cover a second fault in one file.
        if !inode.is_damaged {
            result?;
        }

        let end = offset as usize + bytes.len();
        bytes.copy_from_slice(inode.bytes.get(offset as usize..end).ok_or(ErrorKind::UnexpectedEof)?);
        if end == inode.bytes.len() {
            inode.checked_at = os().now();
        }
        Ok(())
    }

    /// On a full disk, writes as much as fits.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        operate(1, |disk| {
            disk.written_bytes += bytes.len() as u64;
            let length = self.length()?.max(self.inode.lock().uncounted_bytes);
            let room = (length + disk.free_bytes()).saturating_sub(offset) as usize;
            let written = bytes[..room.min(bytes.len())].to_vec();
            self.inode.lock().change(FileChange::Write { offset: offset as usize, bytes: written });
            if room < bytes.len() { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
        })
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        operate(1, |_| {
            self.inode.lock().change(FileChange::Resize(length as usize));
            Ok(())
        })
    }

    fn sync_all(&self) -> io::Result<()> {
        operate(SYNC_COST, |_| {
            self.inode.lock().sync();
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn plain_fsync(&self) -> io::Result<()> {
        self.sync_all()
    }
}
