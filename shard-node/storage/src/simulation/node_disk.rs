//! The real engine on a simulated machine, as the disk of a node in the simulation of a cluster.
//!
//! The node reads only from the engine. Each batch also goes to a [`MemoryDisk`], the *mirror*, which the simulation
//! inspects. After a crash, the mirror is replaced by what the engine has recovered.
//!
//! One thread plays several nodes, so every call first enters the machine of its own disk.

use crate::os::simulated::file_system::ROOT;
use crate::os::simulated::machine::{Machine, with_disk};
use crate::os::{Receiver, channel, os};
use crate::*;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::{Direction, GroupId, KeyRange, NodeId};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A killed process still completes up to this many operations of the disk.
const LAST_OPERATIONS: u64 = 4;
/// The reader threads of a killed process end within this time.
const READERS_END_WITHIN: Duration = Duration::from_millis(100);

/// A simulated machine with one data directory. Its clock and its threads run only during calls.
pub struct SimulatedDisk {
    machine: Arc<Machine>,
    random: Rng,
    options: DiskOptions,
    /// The recovered engine, until a node opens it.
    recovered: Option<Process>,
    completions: Receiver<BatchDone>,
}

impl SimulatedDisk {
    /// Creates a data directory with the records of `content`. The seed determines the options and the timing.
    pub fn new(seed: u64, content: &MemoryDisk) -> Result<Self, StorageError> {
        let mut random = Rng::with_seed(seed);
        let options = DiskOptions {
            cache_bytes: 1 << random.u32(14..21),
            checkpoint_bytes: 1 << random.u32(13..17),
            idle_after: Duration::from_millis(400),
            ..DiskOptions::default()
        };
        let machine = Machine::new(random.u64(..));
        let mut disk = Self { machine, random, options, recovered: None, completions: channel().1 };

        // Copy `content` to the engine as one synced batch.
        let mut batch = Batch::default();
        for space in Space::ALL {
            content.dump(space).into_iter().for_each(|(key, value)| batch.set(space, key, Some(value)));
        }
        disk.start()?.enter_mut().submit(BatchId(0), Arc::new(batch), true);
        disk.await_batch().result?;
        Ok(disk)
    }

    /// Starts the engine on the machine. It recovers whatever the data directory holds.
    fn start(&mut self) -> Result<&mut Process, StorageError> {
        self.machine.enter();
        let (sender, completions) = channel();
        let notifier: Notifier = Arc::new(move |done| drop(sender.send(done)));
        let owner = DataDirectoryOwner { cluster: "simulation".into(), node: NodeId(1) };
        let (backend, _) = DiskBackend::open(Path::new(ROOT), &owner, self.options, notifier, || {})?;

        self.completions = completions;
        let last_operations = self.random.u64(..=LAST_OPERATIONS);
        Ok(self.recovered.insert(Process { machine: self.machine.clone(), backend: Some(backend), last_operations }))
    }

    /// Returns the backend of a node that starts. Dropping it kills the process, and [`Self::recover`] must follow.
    pub fn open(&mut self, mirror: MemoryBackend) -> Box<dyn Backend> {
        let process = self.recovered.take().expect("the disk must be recovered before a start");
        Box::new(MirroredBackend { process, mirror, receiving: BTreeSet::new() })
    }

    /// Lets the storage threads work.
    pub fn run_for(&self, duration: Duration) {
        self.machine.enter();
        os().sleep(duration);
    }

    /// Lets the storage threads work until the batch in flight is complete.
    pub fn await_batch(&self) -> BatchDone {
        self.machine.enter();
        self.completions.recv().expect("the batch in flight must complete")
    }

    /// Recovers the data directory after a crash, and returns the new mirror. A power loss first destroys any of the
    /// unsynced sectors and names.
    pub fn recover(&mut self, has_lost_power: bool) -> Result<MemoryDisk, StorageError> {
        self.recovered = None;
        self.machine.enter();
        if has_lost_power {
            with_disk(|disk| disk.files.lose_power(&mut self.random));
        }

        // Read everything that the engine has recovered.
        let backend = self.start()?.enter();
        let mut batch = Batch::default();
        for space in Space::ALL {
            for record in backend.range(space, &[], &[]) {
                let (key, value) = record?;
                batch.set(space, key, Some(value));
            }
        }

        // The mirror is never closed, so its next open reports the crash.
        let mirror = MemoryDisk::new();
        mirror.open(Arc::new(|_| {})).0.submit(BatchId(0), Arc::new(batch), true);
        mirror.complete();
        Ok(mirror)
    }
}

/// A running engine. Dropping it is a crash of the process.
struct Process {
    machine: Arc<Machine>,
    /// `None` after a clean close.
    backend: Option<DiskBackend>,
    /// How many operations of the disk still complete after the kill.
    last_operations: u64,
}

impl Process {
    fn enter(&self) -> &DiskBackend {
        self.machine.enter();
        self.backend.as_ref().expect("the engine must be open")
    }

    fn enter_mut(&mut self) -> &mut DiskBackend {
        self.machine.enter();
        self.backend.as_mut().expect("the engine must be open")
    }

    fn share(&self, snapshot: Box<dyn Reader + Send>) -> Box<dyn Reader + Send> {
        Box::new(MachineSnapshot { machine: self.machine.clone(), snapshot })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.machine.enter();

        // The storage threads end during the last operations. After that, every operation fails.
        with_disk(|disk| disk.crash_after(self.last_operations));
        self.backend = None;
        with_disk(|disk| disk.crash_after(0));
        os().sleep(READERS_END_WITHIN);
        with_disk(|disk| disk.end_faults());
        Machine::leave();
    }
}

/// A backend that reads from the engine, and writes to both the engine and the mirror.
struct MirroredBackend {
    process: Process,
    mirror: MemoryBackend,
    /// The snapshots that bypass the journal, until their last part.
    receiving: BTreeSet<(GroupId, Generation)>,
}

impl MirroredBackend {
    /// Returns a batch for the mirror, with the tables of the snapshots that `batch` completes.
    fn with_received_tables(&mut self, batch: &Arc<Batch>) -> Arc<Batch> {
        let is_complete = |&(group, generation): &(GroupId, Generation)| {
            batch.change(Space::State, &state_prefix(group, generation, StateKind::Applied)).flatten().is_some()
        };
        let mut received = Batch::default();
        for (group, generation) in self.receiving.extract_if(.., is_complete) {
            let keys = generation_range(group, generation);
            for record in self.process.enter().range(Space::State, &keys.start, &keys.end) {
                let (key, value) = record.expect("the tables of a new snapshot are readable");
                received.set(Space::State, key, Some(value));
            }
        }

        if received.is_empty() {
            return batch.clone();
        }
        received.absorb(Batch::clone(batch));
        Arc::new(received)
    }
}

impl Backend for MirroredBackend {
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool) {
        let mirrored = self.with_received_tables(&batch);
        self.mirror.submit(id, mirrored, sync);
        self.process.enter_mut().submit(id, batch, sync);
    }

    fn wants_checkpoint(&mut self, deferred: &Batch) -> bool {
        self.process.enter_mut().wants_checkpoint(deferred)
    }

    fn checkpoint(&mut self, deferred: Arc<Batch>) {
        self.mirror.checkpoint(deferred.clone());
        self.process.enter_mut().checkpoint(deferred);
    }

    fn forget(&mut self, space: Space, range: &KeyRange) {
        self.process.enter_mut().forget(space, range);
    }

    fn snapshot(&self, group: Option<GroupId>) -> Box<dyn Reader + Send> {
        self.process.share(self.process.enter().snapshot(group))
    }

    fn receive_tables(&mut self, group: GroupId, generation: Generation) -> Option<IncomingTables> {
        self.receiving.insert((group, generation));
        self.process.enter_mut().receive_tables(group, generation)
    }

    fn queued_bytes(&self) -> usize {
        self.process.enter().queued_bytes()
    }

    fn pin(&mut self, id: PinId, newer: Vec<Batch>) {
        self.process.enter_mut().pin(id, newer);
    }

    fn pin_room(&self, newer_bytes: u64) -> PinRoom {
        self.process.enter().pin_room(newer_bytes)
    }

    fn pin_costs(&self) -> Arc<PinCosts> {
        self.process.enter().pin_costs()
    }

    fn allow_pinned_copies(&mut self, bytes: u64) {
        self.process.enter_mut().allow_pinned_copies(bytes);
    }

    fn unpin(&mut self, group: GroupId, label: Option<&[u8]>) {
        self.process.enter_mut().unpin(group, label);
    }

    fn written_pin(&self, id: &PinId) -> Option<Box<dyn Reader + Send>> {
        self.process.enter().written_pin(id).map(|pin| self.process.share(pin))
    }

    fn pins(&self, group: GroupId) -> Vec<(PinId, Box<dyn Reader + Send>)> {
        let pins = self.process.enter().pins(group).into_iter();
        pins.map(|(id, snapshot)| (id, self.process.share(snapshot))).collect()
    }

    fn splits(&self) -> &dyn Splits {
        self
    }

    fn splits_mut(&mut self) -> &mut dyn Splits {
        self
    }

    fn fullness(&self) -> Fullness {
        self.process.enter().fullness()
    }

    fn spare_bytes(&self) -> u64 {
        self.process.enter().spare_bytes()
    }

    fn missing_bytes(&self) -> u64 {
        self.process.enter().missing_bytes()
    }

    fn limits(&self) -> crate::DiskLimits {
        self.process.enter().limits()
    }

    fn want_space(&mut self) {
        self.process.enter_mut().want_space();
    }

    fn state_bytes(&self, group: GroupId) -> u64 {
        self.process.enter().state_bytes(group)
    }

    fn take_damage(&mut self) -> Vec<StorageError> {
        self.process.enter_mut().take_damage()
    }

    fn counts(&self) -> StorageCounts {
        self.process.enter().counts()
    }

    fn close(mut self: Box<Self>) -> Result<(), StorageError> {
        self.process.machine.enter();
        self.process.backend.take().map_or(Ok(()), |backend| Box::new(backend).close())?;
        Box::new(self.mirror).close()
    }
}

impl Splits for MirroredBackend {
    fn slot_filters(&self) -> SlotFilters {
        self.process.enter().slot_filters()
    }

    fn expect_orphaned_keys(&mut self) {
        self.process.enter_mut().expect_orphaned_keys();
    }

    fn orphaned_bytes(&self, group: GroupId, generation: Generation, kept: &KeptSlots) -> u64 {
        self.process.enter().orphaned_bytes(group, generation, kept)
    }

    fn bookkeeping_bytes(&self, group: GroupId) -> u64 {
        self.process.enter().bookkeeping_bytes(group)
    }

    fn prepare_fork(&mut self, parent: GroupId, newer_bytes: u64) -> bool {
        self.process.enter_mut().prepare_fork(parent, newer_bytes)
    }

    fn fork(&mut self, fork: Fork) {
        self.mirror.fork(fork.clone());
        self.process.enter_mut().fork(fork);
    }

    fn fork_progress(&self, child: GroupId) -> ForkProgress {
        match self.mirror.fork_progress(child) {
            ForkProgress::Durable => self.process.enter().fork_progress(child),
            other => other,
        }
    }

    fn cancel_fork(&mut self, child: GroupId) {
        self.mirror.cancel_fork(child);
        self.process.enter_mut().cancel_fork(child);
    }
}

// A walk reads lazily. The node finishes it before the next node runs, so the thread is still on its machine.
impl Reader for MirroredBackend {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.process.enter().get(space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        self.process.enter().walk(space, start, end, direction)
    }
}

/// A snapshot that enters its machine before each read.
struct MachineSnapshot {
    machine: Arc<Machine>,
    snapshot: Box<dyn Reader + Send>,
}

impl Reader for MachineSnapshot {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.machine.enter();
        self.snapshot.get(space, key)
    }

    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        self.machine.enter();
        self.snapshot.walk(space, start, end, direction)
    }
}
