//! Replays the whole log of each group. A child continues from a copy of its parent's state at the seal.
//!
//! Replicas compact their logs, so the simulation records every entry that a protocol core appends. The replay must end
//! in the state that the replicas have on disk. It copies records one by one, and thus checks the forks of the store.

use super::stages::step_in;
use crate::environment::time::{MS, Time, WALL_ORIGIN_MS};
use crate::plan::GroupPlan;
use crate::world::World;
use bytes::Bytes;
use fulcrum_checker::SurvivingLog;
use fulcrum_node::state_machine::{StateMachine, changes_of, resets_slots, split_of};
use fulcrum_replication::{BrokenInvariant, Effect, Idle, Input, LogChange, Replica, Status};
use fulcrum_storage::{
    AnnotatedEntry, Generation, MemoryDisk, Reader, Space, StateKind, Store, annotations, group_range, state_range,
};
use fulcrum_types::{
    Change, DataSize, Direction, Entry, GroupId, Index, KeyspaceId, LogPosition, Mono, Now, Payload, ReplicatedTime,
    SlotSet, Split, VersionedValue,
};
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// After the end of a log, every value with a time to live must expire within this time.
const EXPIRED_WITHIN_MS: u64 = 20_000;

/// The entries that any replica has appended, by group, index and epoch.
#[derive(Clone, Default)]
pub struct EntryTap {
    entries: Arc<Mutex<Entries>>,
    /// The true time, in milliseconds since the Unix epoch.
    now_ms: Arc<AtomicU64>,
}

/// Each entry has the true time of its first append.
type Entries = BTreeMap<(GroupId, u64, u64), (Entry, u64)>;

impl EntryTap {
    /// Wraps a protocol core, so that its appends are recorded.
    pub fn wrap<R: Replica + Send + 'static>(&self, group: GroupId, core: R) -> Box<dyn Replica + Send> {
        let tap = self.clone();
        Box::new(TappedCore { core, group, tap })
    }

    pub(crate) fn set_true_time(&self, now: Time) {
        self.now_ms.store(WALL_ORIGIN_MS + now / MS, Ordering::Relaxed);
    }

    /// Returns by how much a value can have expired early. Its command can have lagged behind the true time, and a
    /// later entry can have been ahead of it.
    pub(crate) fn clock_error(&self) -> Time {
        let (mut behind, mut ahead) = (0, 0);
        for (entry, true_ms) in self.entries.lock().unwrap_or_else(PoisonError::into_inner).values() {
            ahead = entry.time.0.saturating_sub(*true_ms).max(ahead);
            if entry.payload != Payload::Noop {
                behind = true_ms.saturating_sub(entry.time.0).max(behind);
            }
        }
        // All times are rounded down to milliseconds.
        (behind + ahead + 1).saturating_mul(MS)
    }

    fn get(&self, group: GroupId, log: &SurvivingLog, index: Index) -> Option<Entry> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(&(group, index.0, log.epoch_at(index)?.0)).map(|(entry, _)| entry.clone())
    }
}

struct TappedCore<R> {
    core: R,
    group: GroupId,
    tap: EntryTap,
}

impl<R: Replica> Replica for TappedCore<R> {
    fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        let before = effects.len();
        self.core.step(now, input, effects);
        for effect in &effects[before..] {
            if let Effect::Write { change: LogChange::Append(appended), .. } = effect {
                let mut entries = self.tap.entries.lock().unwrap_or_else(PoisonError::into_inner);
                let now_ms = self.tap.now_ms.load(Ordering::Relaxed);
                for entry in appended {
                    let LogPosition { epoch, index } = entry.position;
                    entries.entry((self.group, index.0, epoch.0)).or_insert_with(|| (entry.clone(), now_ms));
                }
            }
        }
    }

    fn status(&self, now: Now) -> Status {
        self.core.status(now)
    }

    fn replicated_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.core.replicated_time(now)
    }

    fn next_tick(&self, now: Mono) -> Mono {
        self.core.next_tick(now)
    }

    fn log_bytes(&self) -> usize {
        self.core.log_bytes()
    }

    fn unconfirmed_bytes(&self, peer: fulcrum_types::NodeId) -> usize {
        self.core.unconfirmed_bytes(peer)
    }

    fn is_receiving_snapshot(&self) -> bool {
        self.core.is_receiving_snapshot()
    }

    fn idle(&self, now: Now) -> Option<Idle> {
        self.core.idle(now)
    }

    fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        self.core.check_invariants()
    }
}

/// The result of replaying the log of one group.
#[derive(Default)]
pub(super) struct Replay {
    group: GroupId,
    pub(super) keyspace: KeyspaceId,
    /// The log, which includes that of the parent up to the seal.
    pub(super) log: SurvivingLog,
    /// The index of that seal. 0 for the first groups.
    pub(super) forked_at: Index,
    /// The replicated time of each entry, starting with index 1.
    times: Vec<ReplicatedTime>,
    /// The changes in the log, and then the expiries of the next 20 s.
    pub(super) changes: Vec<Change>,
    /// The state after each attempt to seal.
    sealed_states: BTreeMap<Index, Vec<(Bytes, Bytes)>>,
    /// The splits that the log has settled as decided.
    pub(super) splits: Vec<Split>,
    /// The keys that have a value or a tombstone at the end, each with its visible value.
    pub(super) stored: BTreeMap<Bytes, Option<VersionedValue>>,
    /// The slots that the group serves at the end. `None` if it has never taken part in a split.
    pub(super) served: Option<SlotSet>,
    pub(super) checksum: u64,
}

impl Replay {
    /// Returns the replicated time of the entry at `index`.
    pub(super) fn time_at(&self, index: Index) -> ReplicatedTime {
        self.times[..index.0 as usize].last().copied().unwrap_or_default()
    }

    /// Takes the history and the state of the parent up to its seal.
    fn inherit(&mut self, parent: &Replay, store: &mut Store) -> Result<(), Box<dyn Error>> {
        let split = parent.splits.iter().find(|split| split.child == self.group);
        let seal = split.ok_or("its parent has not settled the split")?.position.index;
        self.forked_at = seal;
        self.times = parent.times[..seal.0 as usize].to_vec();
        self.log.starts.extend(parent.log.starts.iter().filter(|(_, start)| **start <= seal));

        let prefix = group_range(self.group).start;
        for (key, value) in parent.sealed_states.get(&seal).ok_or("its parent has no seal")? {
            store.put(Space::State, Bytes::from([&prefix[..], &key[prefix.len()..]].concat()), value.clone());
        }
        Ok(())
    }

    fn apply(&mut self, machine: &mut StateMachine, store: &mut Store, entry: Entry) -> Result<(), Box<dyn Error>> {
        let index = entry.position.index;
        machine.apply_next(store, &entry)?;
        if entry.time < self.time_at(index.prev()) {
            return Err(format!("the replicated time decreases at {index}").into());
        }
        self.times.push(entry.time);
        if step_in(&entry).is_some_and(|step| step.seals) {
            machine.stage_applied(store);
            let all = group_range(self.group);
            self.sealed_states
                .insert(index, store.range(Space::State, &all.start, &all.end).collect::<Result<_, _>>()?);
        }

        let stored = annotations(store, self.group, index, index, Direction::Forward).next().transpose()?;
        let annotation = stored.map(|(_, annotation)| annotation);
        let noted = AnnotatedEntry { entry, annotation };
        if resets_slots(&noted)? {
            return Err(format!("entry {index} resets the slots without a forced start").into());
        }
        self.changes.extend(changes_of(&noted, machine.version_bases())?);
        self.splits.extend(split_of(&noted)?);
        Ok(())
    }

    /// Lets all values with a time to live expire, and compares the counted size with the remaining values.
    fn expire_and_count(&mut self, machine: &mut StateMachine, store: &mut Store) -> Result<(), Box<dyn Error>> {
        let time = ReplicatedTime(machine.time().0 + EXPIRED_WITHIN_MS);
        while machine.next_due().is_some_and(|due| due <= time) {
            let last = machine.applied().position;
            let position = LogPosition::new(last.epoch, last.index.next());
            self.apply(machine, store, Entry { position, time, payload: Payload::Noop })?;
        }

        let mut stored = DataSize::default();
        for key in self.stored.keys() {
            if let Some(found) = machine.get(store, key)? {
                stored = stored + DataSize { keys: 1, bytes: (key.len() + found.value.len()) as u64 };
            }
        }
        let counted = machine.applied().size;
        if counted == stored { Ok(()) } else { Err(format!("it counts {counted:?}, but stores {stored:?}").into()) }
    }
}

impl World {
    /// Applies the surviving log of a group to a new state machine.
    pub(super) fn replay(
        &self,
        &GroupPlan { group, keyspace, .. }: &GroupPlan,
        parent: Option<&Replay>,
        log: SurvivingLog,
    ) -> Result<Replay, Box<dyn Error>> {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_| {}));
        let mut store = Store::new(Box::new(backend));
        let mut replay = Replay { group, keyspace, log, ..Replay::default() };
        if let Some(parent) = parent {
            replay.inherit(parent, &mut store)?;
        }

        let mut machine = StateMachine::open(&store, group, Generation::default(), self.plan.limits(group), 0)?;
        for index in (replay.forked_at.0 + 1..=replay.log.last.0).map(Index) {
            let entry = self.splits.entries.get(group, &replay.log, index);
            let entry = entry.ok_or_else(|| format!("no replica has appended entry {index}"))?;
            replay.apply(&mut machine, &mut store, entry)?;
        }
        machine.stage_applied(&mut store);
        replay.checksum = machine.checksum(&store)?;
        replay.served = machine.served_slots();

        let (start, end) = state_range(group, Generation::default(), StateKind::Value);
        for record in store.range(Space::State, &start, &end) {
            let key = record?.0.slice(start.len()..);
            let value = machine.get(&store, &key)?;
            replay.stored.insert(key, value);
        }
        replay.expire_and_count(&mut machine, &mut store)?;
        Ok(replay)
    }
}
