//! Plays the event loop of a node. It makes each change in the store and in the model, and compares them.
//!
//! A wrong result panics. An error of the store is returned, and the scenario decides whether a fault excuses it.

use super::model::{Change, Model, Progress, Records, kept_slots};
use crate::os::simulated::file_system::{PAGE_BYTES, ROOT, SharedInode};
use crate::os::simulated::machine::with_disk;
use crate::os::{Receiver, channel, os};
use crate::*;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_cluster::Partitioning;
use fulcrum_types::{Direction, GroupId, KeyRange, Mono, NodeId, SlotSet};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(super) const IDLE_AFTER: Duration = Duration::from_millis(400);
/// Each step writes its number to both groups, so that a recovered store tells which steps it holds.
pub(super) const JOURNALED_STEP_GROUP: u64 = 101;
pub(super) const DEFERRED_STEP_GROUP: u64 = 100;
const RUNS_MAX: u64 = 24;

pub(super) type Outcome<T = ()> = Result<T, StorageError>;

pub(super) struct Driver {
    pub(super) random: Rng,
    pub(super) options: DiskOptions,
    pub(super) model: Model,
    /// How long a batch may take after the last report of throttling.
    pub(super) silence_max: Option<Duration>,
    /// Whether a test has shared tables for longer than a node would. Their runs cannot be merged meanwhile.
    pub(super) has_unmergeable_runs: bool,
    /// The state of each fork whose end the driver has not seen, by the value of the child's record in `Space::Meta`.
    unfinished_forks: BTreeMap<Bytes, (u64, Records)>,
    store: Option<Store>,
    completions: Receiver<BatchDone>,
    /// When the last batch was submitted, or the engine last reported that it throttles.
    last_activity: Arc<Mutex<Mono>>,
    /// The last step that has ended.
    step: u64,
    /// The last step of the batch in flight.
    in_flight: Option<u64>,
    /// The steps that have required a sync and still wait for it.
    awaiting_sync: Vec<u64>,
    /// The last step that must survive a crash of the process.
    written: u64,
    /// The steps that must survive a power loss.
    durable: Progress,
}

impl Driver {
    pub(super) fn new() -> Self {
        let mut random = Rng::with_seed(os().random_u64());
        let options = DiskOptions {
            cache_bytes: 1 << random.u32(14..21),
            checkpoint_bytes: 1 << random.u32(11..17),
            idle_after: IDLE_AFTER,
            is_temporary: false,
        };
        Self {
            random,
            options,
            model: Model::default(),
            silence_max: None,
            has_unmergeable_runs: false,
            unfinished_forks: BTreeMap::new(),
            store: None,
            completions: channel().1,
            last_activity: Arc::default(),
            step: 0,
            in_flight: None,
            awaiting_sync: Vec::new(),
            written: 0,
            durable: Progress::default(),
        }
    }

    pub(super) fn store(&mut self) -> &mut Store {
        self.store.as_mut().expect("the store must be open")
    }

    /// The last step that has ended, and the last one whose deferred changes are known to be durable.
    pub(super) fn steps(&self) -> (u64, u64) {
        (self.step, self.durable.deferred)
    }

    /// Opens the store without reading from it.
    pub(super) fn open(&mut self) -> Outcome {
        let (sender, completions) = channel();
        let notifier: Notifier = Arc::new(move |done| drop(sender.send(done)));
        let owner = DataDirectoryOwner { cluster: "simulation".into(), node: NodeId(1) };
        let (backend, _) = DiskBackend::open(Path::new(ROOT), &owner, self.options, notifier, || {})?;
        let last_activity = self.last_activity.clone();
        backend.on_throttle(move || *last_activity.lock() = os().now());
        self.store = Some(Store::new(Box::new(backend)));
        self.completions = completions;
        self.in_flight = None;
        self.awaiting_sync.clear();
        Ok(())
    }

    /// Opens the store, and checks that it holds a prefix of the steps with all acknowledged ones.
    pub(super) fn start(&mut self) -> Outcome {
        self.open()?;
        let found = Progress {
            journaled: self.stored_step(JOURNALED_STEP_GROUP)?,
            deferred: self.stored_step(DEFERRED_STEP_GROUP)?,
        };
        assert!(found.journaled >= self.written, "step {} was acknowledged, but the store has {found:?}", self.written);
        assert!(found.deferred >= self.durable.deferred, "a checkpoint is lost: {found:?}");
        assert!(found.deferred <= found.journaled, "deferred changes are ahead of their batch: {found:?}");

        self.model.restart(found);
        self.written = found.journaled;
        self.durable = found;
        self.find_surviving_forks()?;
        self.check_all()
    }

    /// Adds the unfinished forks to the model that have left any record. Only those with their marker may have.
    fn find_surviving_forks(&mut self) -> Outcome {
        while let Some((marker, (child, state))) = self.unfinished_forks.clone().pop_first() {
            let range = group_range(GroupId(child));
            let has_state = self.store().range(Space::State, &range.start, &range.end).next().transpose()?.is_some();
            if has_state && self.fork_marker(child) == Some(&marker) {
                self.model.add_fork(state);
            }
            self.unfinished_forks.remove(&marker);
        }
        Ok(())
    }

    fn fork_marker(&self, child: u64) -> Option<&Bytes> {
        self.model.records(Space::Meta).get(&key(child, u32::MAX))
    }

    /// Begins a fork, and stages a marker as the child's record in `Space::Meta`.
    pub(super) fn fork(&mut self, parent: u64, child: u64) {
        let marker = Bytes::from(self.random.u64(..).to_string());
        self.unfinished_forks.insert(marker.clone(), (child, self.model.forked_state(parent, child)));
        self.store().fork(GroupId(parent), Generation(0), GroupId(child));
        self.stage(Space::Meta, Change::Put(key(child, u32::MAX), marker));
    }

    /// Returns the progress of a fork, and tells the model about its end.
    pub(super) fn poll_fork(&mut self, child: u64) -> ForkProgress {
        let progress = self.store().fork_progress(GroupId(child));
        let marker = self.fork_marker(child).cloned().expect("the fork must have begun");
        if progress != ForkProgress::Pending
            && let Some((_, state)) = self.unfinished_forks.remove(&marker)
            && progress == ForkProgress::Durable
        {
            self.model.add_fork(state);
        }
        progress
    }

    /// Returns the changes that give each group half of the parent's slots.
    pub(super) fn halves(&self, parent: u64, child: u64) -> [Change; 2] {
        let all = kept_slots(self.model.records(Space::State), parent).map_or(SlotSet::ALL, |kept| kept.slots);
        let half: SlotSet = all.iter().step_by(2).collect();
        [(parent, half), (child, all - half)].map(|(group, slots)| {
            Change::Retain(GroupId(group), Box::new(KeptSlots { partitioning: Partitioning::HashTag, slots }))
        })
    }

    fn stored_step(&mut self, group: u64) -> Outcome<u64> {
        let value = self.store().get(Space::State, &key(group, 0))?;
        Ok(value.map_or(0, |value| u64::from_be_bytes(value[..].try_into().unwrap())))
    }

    /// Ends the process at once, and with it all faults. Its unsynced writes stay in the page cache.
    pub(super) fn kill(&mut self) {
        with_disk(|disk| disk.crash_after(0));
        self.store = None;
        with_disk(|disk| disk.end_faults());
    }

    pub(super) fn lose_power(&mut self) {
        self.kill();
        with_disk(|disk| disk.files.lose_power(&mut self.random));
        self.written = self.durable.journaled;
    }

    pub(super) fn close(&mut self) -> Outcome {
        self.end_step(Durability::Lazy)?;
        self.store.take().expect("the store must be open").close()?;
        self.written = self.step;
        self.durable = Progress { journaled: self.step, deferred: self.step };
        Ok(())
    }

    pub(super) fn stage(&mut self, space: Space, change: Change) {
        self.model.stage(self.step + 1, space, change.clone());
        let is_deferred = change.is_deferred(space);
        let apply = |store: &mut Store| match change {
            Change::Put(key, value) => store.put(space, key, value),
            Change::Delete(key) => store.delete(space, key),
            Change::Clear(range) => store.clear(space, range),
            Change::Retain(group, kept) => store.retain_slots(group, Generation(0), *kept),
            Change::Remove(group) => store.clear(space, group_range(group)),
        };
        if is_deferred { self.store().deferring(apply) } else { apply(self.store()) }
    }

    /// Stages a random value of this length.
    pub(super) fn put(&mut self, space: Space, key: Bytes, length: usize) {
        let mut value = vec![0; length];
        // The zeros at the end make some blocks compressible.
        let random_bytes = self.random.usize(length / 2..=length);
        self.random.fill(&mut value[..random_bytes]);
        self.stage(space, Change::Put(key, value.into()));
    }

    /// Ends the step with the changes since the last call. Does not wait for the disk.
    pub(super) fn end_step(&mut self, durability: Durability) -> Outcome {
        let number = Bytes::copy_from_slice(&(self.step + 1).to_be_bytes());
        for group in [JOURNALED_STEP_GROUP, DEFERRED_STEP_GROUP] {
            self.stage(Space::State, Change::Put(key(group, 0), number.clone()));
        }
        self.step += 1;

        self.store().require(durability);
        if durability == Durability::Synced {
            self.awaiting_sync.push(self.step);
        }
        self.iterate(Duration::ZERO)
    }

    /// Runs one iteration of the event loop, which waits at most `timeout` for the batch in flight.
    fn iterate(&mut self, timeout: Duration) -> Outcome {
        if let Ok(done) = self.completions.recv_timeout(timeout) {
            done.result?;
            let silence = os().now().since(*self.last_activity.lock());
            assert!(self.silence_max.is_none_or(|max| silence <= max), "a healthy disk was silent for {silence:?}");
            self.store().persisted(done.id);
            self.written = self.in_flight.take().expect("a batch must be in flight");
            if self.awaiting_sync.first().is_some_and(|step| *step <= self.written) {
                self.durable.journaled = self.written;
                self.awaiting_sync.retain(|step| *step > self.written);
            }
        }

        if self.store().close_iteration().is_some() {
            *self.last_activity.lock() = os().now();
            // After a crash, this can be lower than `self.step`.
            let number = self.model.records(Space::State).get(&key(JOURNALED_STEP_GROUP, 0));
            self.in_flight = Some(number.map_or(0, |number| u64::from_be_bytes(number[..].try_into().unwrap())));
        }

        // On a full disk, checkpoints go ahead without merges.
        let runs = self.store().counts().most_runs;
        assert!(
            runs <= RUNS_MAX || self.has_unmergeable_runs || with_disk(|disk| disk.was_ever_full()),
            "a tree has {runs} runs"
        );
        Ok(())
    }

    pub(super) fn await_batches(&mut self) -> Outcome {
        let deadline = os().now() + 30 * IDLE_AFTER;
        while self.in_flight.is_some() {
            assert!(os().now() < deadline, "a batch does not complete");
            self.iterate(IDLE_AFTER)?;
        }
        Ok(())
    }

    pub(super) fn idle(&mut self, duration: Duration) -> Outcome {
        let end = os().now() + duration;
        while os().now() < end {
            self.iterate(end.since(os().now()).min(IDLE_AFTER / 4))?;
        }
        Ok(())
    }

    pub(super) fn check_key(&mut self, space: Space, key: &Bytes) -> Outcome {
        let found = self.store().get(space, key)?;
        assert!(found.as_ref() == self.model.records(space).get(key), "wrong value of {key:?} in {space:?}");
        Ok(())
    }

    pub(super) fn check_range(&mut self, space: Space, range: &KeyRange) -> Outcome {
        let direction = if self.random.bool() { Direction::Forward } else { Direction::Reverse };
        let store = self.store.as_ref().expect("the store must be open");
        check_walk(store, self.model.records(space), space, range, direction)
    }

    pub(super) fn check_all(&mut self) -> Outcome {
        // The records that the engine itself writes follow those of all groups.
        let groups = KeyRange::new(Bytes::new(), key(u32::MAX.into(), 0));
        Space::ALL.into_iter().try_for_each(|space| self.check_range(space, &groups))
    }
}

impl Drop for Driver {
    /// After a failed check, the storage threads might otherwise never end.
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns a key that is valid in every space. Its length depends on its number.
pub(super) fn key(group: u64, number: u32) -> Bytes {
    let suffix = number.to_be_bytes().repeat(1 + number as usize % 7);
    state_key(GroupId(group), Generation(0), StateKind::Value, &suffix)
}

pub(super) fn check_walk(
    reader: &impl Reader,
    model: &Records,
    space: Space,
    range: &KeyRange,
    direction: Direction,
) -> Outcome {
    let mut expected = direction.order(model.iter().filter(|(key, _)| range.contains(key)));
    for record in reader.walk(space, &range.start, &range.end, direction) {
        if let Record { key, value: Some(value), .. } = record? {
            assert!(expected.next() == Some((&key, &value)), "a walk of {space:?} is wrong at {key:?}");
        }
    }
    assert!(expected.next().is_none(), "a walk of {space:?} ends too early");
    Ok(())
}

/// Returns the files in a folder of the data directory.
pub(super) fn files_in(folder: &str) -> Vec<SharedInode> {
    with_disk(|disk| disk.files.list(&Path::new(ROOT).join(folder)).map(|(_, inode)| inode.clone()).collect())
}

/// Size of the table files, without two pages each for padding and parity. Those would dominate such small files.
pub(super) fn table_bytes() -> u64 {
    files_in("tables").iter().map(|file| file.lock().bytes.len().saturating_sub(2 * PAGE_BYTES) as u64).sum()
}
