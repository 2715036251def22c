//! Disks in memory, one for each data directory.
//!
//! The directory itself is real, and holds only the node's version files. Removing it wipes the disk.

use crate::host::Host;
use crate::world;
use fulcrum_storage::disks::{Callbacks, Disks};
use fulcrum_storage::{Backend, BatchDone, DataDirectoryOwner, DiskOptions, DiskSpace, MemoryDisk, StorageError};
use std::io;
use std::path::Path;
use std::time::Duration;

const SPACE: DiskSpace = DiskSpace { free: 90 << 30, size: 100 << 30 };

#[derive(Default)]
pub(crate) struct Disk {
    data: MemoryDisk,
    /// The host that has opened the disk last.
    host: Host,
    callbacks: Option<Callbacks>,
    /// The time that the oldest batch has waited.
    waited: Duration,
}

impl Disk {
    /// Completes the oldest batch if its time is over.
    fn step(&mut self) {
        // The callbacks keep parts of their node alive.
        if self.host.state(|state| state.threads) == 0 {
            self.callbacks = None;
        }
        let (Some((_, needs_sync)), Some(callbacks)) = (self.data.pending(), &self.callbacks) else { return };
        self.waited += Duration::from_millis(1);
        if needs_sync && self.waited < self.host.state(|state| state.fsync) {
            return;
        }

        let took = std::mem::take(&mut self.waited);
        let done = self.data.complete().expect("a batch is pending");
        (callbacks.notifier)(BatchDone { sync: needs_sync.then_some(took), ..done });
    }
}

pub(crate) fn complete_batches() {
    let mut disks = world::with(|world| std::mem::take(&mut world.disks));
    disks.values_mut().for_each(Disk::step);
    world::with(|world| world.disks = disks);
}

pub(crate) fn lose_power(host: Host) {
    world::with(|world| {
        for disk in world.disks.values().filter(|disk| disk.host == host) {
            disk.data.crash(fastrand::usize(..=disk.data.unsynced()));
        }
    });
}

/// Replaces the data directory `to` by the synced data of `from`, as the restore of a volume does.
pub fn copy_disk(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("cannot create the data directory");
    let data = world::with(|world| world.disks[from].data.survivor());
    let replaced = world::with(|world| world.disks.insert(to.to_owned(), Disk { data, ..Disk::default() }));
    drop(replaced);
}

pub(crate) struct MemoryDisks;

impl Disks for MemoryDisks {
    fn open(
        &self,
        path: &Path,
        _: &DataDirectoryOwner,
        _: DiskOptions,
        callbacks: Callbacks,
    ) -> Result<(Box<dyn Backend>, bool), StorageError> {
        let earlier = world::with(|world| world.disks.remove(path));
        let data = earlier.filter(|_| path.exists()).unwrap_or_default().data;
        std::fs::create_dir_all(path).expect("cannot create the data directory");

        let (backend, is_clean) = data.open(callbacks.notifier.clone());
        let disk = Disk { data, host: Host::current(), callbacks: Some(callbacks), waited: Duration::ZERO };
        world::with(|world| world.disks.insert(path.to_owned(), disk));
        Ok((Box::new(backend), is_clean))
    }

    fn space(&self, _: &Path) -> io::Result<DiskSpace> {
        Ok(SPACE)
    }

    fn probe(&self, _: &Path, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}
