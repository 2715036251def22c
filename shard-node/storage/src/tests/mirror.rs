//! Runs random operations on both backends. Every read must return the same result.

use super::files;
use crate::*;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::{Direction, GroupId, KeyRange, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// The expected content of a store.
pub(super) type Model = BTreeMap<(Space, Bytes), Bytes>;

/// A backend, whether its directory was closed cleanly, and the results of its batches.
type OpenedDisk = (DiskBackend, bool, Receiver<BatchDone>);

pub(super) fn owner() -> DataDirectoryOwner {
    DataDirectoryOwner { cluster: "test".into(), node: NodeId(1) }
}

pub(super) fn open_disk(path: &Path) -> OpenedDisk {
    open_with(path, DiskOptions::default().checkpoint_bytes).unwrap()
}

pub(super) fn open_with(path: &Path, checkpoint_bytes: u64) -> Result<OpenedDisk, StorageError> {
    open_options(path, DiskOptions { checkpoint_bytes, ..DiskOptions::default() })
}

/// Opens a store whose maintenance takes milliseconds instead of seconds.
pub(super) fn open_eager(path: &Path, checkpoint_bytes: u64) -> (Store, Receiver<BatchDone>) {
    let (backend, _, done) = open_options(path, eager(checkpoint_bytes)).unwrap();
    (Store::new(Box::new(backend)), done)
}

fn eager(checkpoint_bytes: u64) -> DiskOptions {
    DiskOptions { checkpoint_bytes, idle_after: Duration::from_millis(40), ..DiskOptions::default() }
}

fn open_options(path: &Path, options: DiskOptions) -> Result<OpenedDisk, StorageError> {
    let (sender, done) = channel();
    let notifier: Notifier = Arc::new(move |d| {
        let _ = sender.send(d);
    });
    let (backend, clean) = DiskBackend::open(path, &owner(), options, notifier, || {})?;
    Ok((backend, clean, done))
}

/// A test backend that mirrors every operation to the disk and memory backends. A batch is complete once both have
/// written it.
struct Mirror {
    disk: DiskBackend,
    disk_done: Receiver<BatchDone>,
    memory: MemoryBackend,
    notifier: Notifier,
}

struct MirrorView {
    disk: Box<dyn Reader + Send>,
    memory: Box<dyn Reader + Send>,
}

fn same_get(disk: &dyn Reader, memory: &dyn Reader, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
    let found = disk.get(space, key)?;
    assert_eq!(found, memory.get(space, key)?, "the backends differ in {key:?} of {space:?}");
    Ok(found)
}

fn same_range<'a>(
    disk: &'a dyn Reader,
    memory: &'a dyn Reader,
    space: Space,
    start: &[u8],
    end: &[u8],
    direction: Direction,
) -> RecordIter<'a> {
    let mut memory = live(memory.walk(space, start, end, direction));
    let compared = live(disk.walk(space, start, end, direction)).map(Some).chain([None]).map_while(move |record| {
        assert_eq!(record, memory.next());
        record
    });
    crate::cursor::cursor_over(compared.map(|(key, value)| Ok(crate::Record::new(key, Some(value)))))
}

pub(super) fn live(records: RecordIter<'_>) -> impl Iterator<Item = (Bytes, Bytes)> {
    records.map(Result::unwrap).filter_map(|record| Some((record.key, record.value?)))
}

impl Reader for Mirror {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        same_get(&self.disk, &self.memory, space, key)
    }
    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        same_range(&self.disk, &self.memory, space, start, end, direction)
    }
}

impl Reader for MirrorView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        same_get(&*self.disk, &*self.memory, space, key)
    }
    fn walk<'a>(&'a self, space: Space, start: &[u8], end: &[u8], direction: Direction) -> RecordIter<'a> {
        same_range(&*self.disk, &*self.memory, space, start, end, direction)
    }
}

impl Backend for Mirror {
    fn submit(&mut self, id: BatchId, batch: Arc<Batch>, sync: bool) {
        self.disk.submit(id, batch.clone(), sync);
        let done = self.disk_done.recv().unwrap();
        self.memory.submit(id, batch, sync);
        (self.notifier)(done);
    }

    fn wants_checkpoint(&mut self, deferred: &Batch) -> bool {
        self.disk.wants_checkpoint(deferred)
    }

    fn checkpoint(&mut self, deferred: Arc<Batch>) {
        self.disk.checkpoint(deferred.clone());
        self.memory.checkpoint(deferred);
    }

    fn splits(&self) -> &dyn Splits {
        &self.disk
    }

    fn splits_mut(&mut self) -> &mut dyn Splits {
        &mut self.disk
    }

    fn fullness(&self) -> Fullness {
        self.disk.fullness()
    }

    fn spare_bytes(&self) -> u64 {
        self.disk.spare_bytes()
    }

    fn missing_bytes(&self) -> u64 {
        self.disk.missing_bytes()
    }

    fn state_bytes(&self, group: GroupId) -> u64 {
        self.disk.state_bytes(group)
    }

    fn take_damage(&mut self) -> Vec<StorageError> {
        self.disk.take_damage()
    }

    fn snapshot(&self, group: Option<GroupId>) -> Box<dyn Reader + Send> {
        Box::new(MirrorView { disk: self.disk.snapshot(group), memory: self.memory.snapshot(group) })
    }

    fn close(self: Box<Self>) -> Result<(), StorageError> {
        Box::new(self.memory).close()?;
        Box::new(self.disk).close()
    }
}

fn open_mirror(path: &Path, memory: &MemoryDisk, checkpoint_bytes: u64) -> (Store, Receiver<BatchDone>) {
    let (disk, _, disk_done) = open_options(path, eager(checkpoint_bytes)).unwrap();
    let (memory, _) = memory.open(Arc::new(|_| {}));
    let (sender, done) = channel();
    let notifier: Notifier = Arc::new(move |d| {
        let _ = sender.send(d);
    });
    (Store::new(Box::new(Mirror { disk, disk_done, memory, notifier })), done)
}

fn key(random: &mut Rng) -> Bytes {
    Bytes::from(format!("group00{}gen{}key{:02}", random.u64(..2), random.u64(..2), random.u64(..20)))
}

/// Makes a change, and defers it if it concerns the state.
fn change(store: &mut Store, space: Space, change: impl FnOnce(&mut Store)) {
    if space == Space::State { store.deferring(change) } else { change(store) }
}

fn check_all(reader: &impl Reader, model: &Model) {
    for space in Space::ALL {
        let found: Vec<_> = reader.range(space, &[], &[]).map(Result::unwrap).collect();
        let expected: Vec<_> =
            model.iter().filter(|((s, _), _)| *s == space).map(|((_, k), v)| (k.clone(), v.clone())).collect();
        assert_eq!(found, expected);
        for (start, end) in [("", ""), ("group000gen0key17", "group001gen1key03")] {
            let reversed = live(reader.walk(space, start.as_bytes(), end.as_bytes(), Direction::Reverse));
            let within = expected.iter().filter(|(key, _)| KeyRange::new(start, end).contains(key));
            assert!(reversed.eq(within.rev().cloned()), "{space:?} from {start:?} to {end:?} in reverse");
        }
    }
}

/// Each seed runs dozens of checkpoints, and the merges that follow them. The last three snapshots stay in use.
fn compare_backends(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let directory = files::temporary();
        let memory = MemoryDisk::immediate();
        let mut model = Model::new();
        let mut random = Rng::with_seed(seed);
        let checkpoint_bytes = 6400 * seed;
        let (mut store, mut done) = open_mirror(directory.path(), &memory, checkpoint_bytes);
        let mut snapshots: VecDeque<(StoreSnapshot, Model)> = VecDeque::new();
        for step in 0..1500u64 {
            let space = Space::ALL[random.usize(..4)];
            let key = key(&mut random);
            match random.u64(..12) {
                0..5 => {
                    let value = Bytes::from(format!("value{step}").repeat([1, 1, 60, 3000][random.usize(..4)]));
                    let is_new = model.insert((space, key.clone()), value.clone()).is_none();
                    if is_new && random.u64(..2) == 0 {
                        change(&mut store, space, |store| store.put_new(space, key, value));
                    } else {
                        change(&mut store, space, |store| store.put(space, key, value));
                    }
                }
                6 if random.u64(..4) == 0 => {
                    let end = [&key[..8], &self::key(&mut random)[8..]].concat();
                    let range = KeyRange::new(key.clone(), Bytes::from(end).max(key));
                    model.retain(|(of, key), _| *of != space || !range.contains(key));
                    change(&mut store, space, |store| store.clear(space, range));
                }
                5..7 => {
                    change(&mut store, space, |store| store.delete(space, key.clone()));
                    model.remove(&(space, key));
                }
                7 => {
                    store.require(Durability::Synced);
                }
                8 => {
                    store.close_iteration();
                }
                9 => {
                    if let Ok(d) = done.try_recv() {
                        assert_eq!(d.result, Ok(()));
                        store.persisted(d.id);
                    }
                }
                10 if random.u64(..10) == 0 => {
                    let before = model.clone();
                    let snapshot = store.snapshot();
                    change(&mut store, space, |store| store.put(space, key.clone(), Bytes::from_static(b"later")));
                    model.insert((space, key), Bytes::from_static(b"later"));
                    check_all(&snapshot, &before);
                    snapshots.push_front((snapshot, before));
                    snapshots.truncate(3);
                }
                11 if random.u64(..60) == 0 => {
                    while done.try_recv().is_ok() {}
                    store.close().unwrap();
                    // Snapshots keep the directory locked.
                    while let Some((snapshot, before)) = snapshots.pop_back() {
                        check_all(&snapshot, &before);
                    }
                    (store, done) = open_mirror(directory.path(), &memory, checkpoint_bytes);
                }
                _ => {
                    let expected = model.get(&(space, key.clone())).cloned();
                    assert_eq!(store.get(space, &key).unwrap(), expected);
                    for (snapshot, before) in &snapshots {
                        let expected = before.get(&(space, key.clone())).cloned();
                        assert_eq!(snapshot.get(space, &key).unwrap(), expected);
                    }
                }
            }
            if step % 50 == 0 {
                check_all(&store, &model);
                for (snapshot, before) in &snapshots {
                    check_all(snapshot, before);
                }
            }
        }
        check_all(&store, &model);
    }
}

#[test]
#[ignore = "long search"]
fn long_search_both_backends_agree_with_a_map_at_every_step() {
    compare_backends(0..4);
}

#[test]
fn both_backends_agree_with_a_map_at_every_step_in_a_few_seeds() {
    compare_backends(1..2);
}

#[test]
fn ranges_have_an_exclusive_end_and_may_be_empty() {
    let directory = files::temporary();
    let memory = MemoryDisk::immediate();
    let check = |store: &Store| {
        let keys =
            |start: &[u8], end: &[u8]| store.range(Space::State, start, end).map(|r| r.unwrap().0).collect::<Vec<_>>();
        assert_eq!(keys(b"a", b"c"), ["a"]);
        assert_eq!(keys(b"b", b""), ["c"]);
        assert!(keys(b"c", b"a").is_empty());
    };
    let (mut store, done) = open_mirror(directory.path(), &memory, 1 << 20);
    for key in ["a", "b", "c"] {
        store.put(Space::State, key.into(), Bytes::new());
    }
    let id = store.flush(Durability::Synced).unwrap();
    assert_eq!(done.recv().unwrap().id, id);
    store.persisted(id);
    store.delete(Space::State, "b".into());
    check(&store);
    store.close().unwrap();
    // After a restart, the records are in the tables.
    let (store, _done) = open_mirror(directory.path(), &memory, 1 << 20);
    check(&store);
}
