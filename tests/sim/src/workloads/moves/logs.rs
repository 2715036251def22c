//! Replays the whole log of each group, and joins the logs to one history for each key.
//!
//! Replicas compact their logs, so the simulation records every entry that a protocol core appends. The replay must end
//! in the state that the replicas have on disk.

use crate::checks::disks::Inspection;
use crate::environment::time::{MS, Time, WALL_ORIGIN_MS};
use crate::plan::GroupPlan;
use crate::world::World;
use bytes::Bytes;
use fulcrum_checker::SurvivingLog;
use fulcrum_node::state_machine::{Command, StateMachine, changes_of, ownership_change_of};
use fulcrum_replication::{Effect, Idle, Input, LogChange, Replica, Status};
use fulcrum_storage::{
    AnnotatedEntry, Generation, MemoryDisk, Reader, Space, StateKind, Store, annotations, state_range,
};
use fulcrum_types::{
    Change, Entry, GroupId, Index, KeyspaceId, LogPosition, MapVersion, Mono, MoveRequest, MoveStep, Now,
    OwnershipChange, Payload, ReplicatedTime, Slot, SlotSet, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};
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

    fn check_invariants(&self) -> Result<(), String> {
        self.core.check_invariants()
    }
}

/// What remains of a group that a scale has removed.
pub(super) struct RemovedGroup {
    pub(super) keyspace: KeyspaceId,
    pub(super) log: SurvivingLog,
}

/// The result of replaying the log of one group.
#[derive(Default)]
pub(super) struct Replay {
    group: GroupId,
    pub(super) keyspace: KeyspaceId,
    pub(super) log: SurvivingLog,
    /// The replicated time of each entry, starting with index 1.
    times: Vec<ReplicatedTime>,
    /// The changes in the log, and then the expiries of the next 20 s.
    pub(super) changes: Vec<Change>,
    ownership: BTreeMap<Index, OwnershipChange>,
    /// What the imports have added to expiry times, to convert them from the time of their source.
    pub(super) shifts_ms: BTreeSet<i64>,
    /// The keys that have a value or a tombstone at the end, each with its visible value.
    pub(super) stored: BTreeMap<Bytes, Option<VersionedValue>>,
    /// The slots that the group serves at the end. `None` if it has never taken part in a move.
    pub(super) served: Option<SlotSet>,
    pub(super) checksum: u64,
}

impl Replay {
    /// The most that an import has subtracted from expiry times, because this group's time was behind the source's.
    pub(super) fn advance_ms(&self) -> u64 {
        self.shifts_ms.first().map_or(0, |lowest| (*lowest).min(0).unsigned_abs())
    }

    /// Returns the replicated time of the entry at `index`.
    pub(super) fn time_at(&self, index: Index) -> ReplicatedTime {
        self.times[..index.0 as usize].last().copied().unwrap_or_default()
    }

    fn apply(&mut self, machine: &mut StateMachine, store: &mut Store, entry: Entry) -> Result<(), Box<dyn Error>> {
        let index = entry.position.index;
        machine.apply_next(store, &entry)?;
        self.times.push(entry.time);
        if let Payload::Command(command) = &entry.payload
            && let Ok(Command::Move(operation)) = Command::decode(command)
            && let MoveRequest::Step(MoveStep::Import { page, .. }) = operation.request
        {
            self.shifts_ms.insert(page.shift_ms);
        }

        let annotation = annotations(store, self.group, index, index)?.remove(&index);
        let noted = AnnotatedEntry { entry, annotation };
        self.changes.extend(changes_of(&noted, machine.version_bases())?);
        self.ownership.extend(ownership_change_of(&noted)?.map(|change| (index, change)));
        Ok(())
    }
}

/// A period in which one group serves a slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tenure {
    pub(super) group: GroupId,
    /// The first map that names the group as the owner.
    pub(super) map_version: MapVersion,
    /// The index of the adoption. 0 for the first owner.
    pub(super) adopted: Index,
    /// The index of the seal. `None` for the last owner.
    pub(super) sealed: Option<Index>,
}

impl Tenure {
    /// Returns whether the group served the slot after it had applied the entry at `index`.
    pub(super) fn covers(&self, group: GroupId, index: Index) -> bool {
        self.group == group && self.adopted <= index && self.sealed.is_none_or(|sealed| index < sealed)
    }
}

impl World {
    /// Keeps the log of a group that is being removed. The most advanced replica has all committed entries.
    pub(super) fn keep_evidence_of(&mut self, plan: &GroupPlan) {
        let inspect = |node| Inspection::of(&self.hosts[node].disk, plan.group, self.plan.limits()).ok();
        let disks = plan.replicas.iter().filter_map(inspect);
        let newest = disks.max_by_key(|disk| (disk.last().epoch, disk.last().index));
        let (keyspace, log) = (plan.keyspace, newest.map(|disk| disk.surviving_log()).unwrap_or_default());
        self.moves.removed.insert(plan.group, RemovedGroup { keyspace, log });
    }

    /// Applies the surviving log of a group to an empty state machine.
    pub(super) fn replay(
        &self,
        group: GroupId,
        keyspace: KeyspaceId,
        log: SurvivingLog,
    ) -> Result<Replay, Box<dyn Error>> {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_| {}));
        let mut store = Store::new(Box::new(backend));
        let mut machine = StateMachine::open(&store, group, Generation::default(), self.plan.limits(), 0)?;
        let mut replay = Replay { group, keyspace, log, ..Replay::default() };
        for index in (1..=replay.log.last.0).map(Index) {
            let entry = self.moves.entries.get(group, &replay.log, index);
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
        let time = ReplicatedTime(machine.time().0 + EXPIRED_WITHIN_MS);
        while machine.next_due().is_some_and(|due| due <= time) {
            let last = machine.applied().position;
            let position = LogPosition::new(last.epoch, last.index.next());
            replay.apply(&mut machine, &mut store, Entry { position, time, payload: Payload::Noop })?;
        }
        Ok(replay)
    }

    /// Follows a slot through the logs. Each owner in the cluster map must release the slot to the next one, which must
    /// adopt it. No group may adopt the slot in any other way.
    pub(super) fn tenures(
        &self,
        replays: &BTreeMap<GroupId, Replay>,
        keyspace: KeyspaceId,
        slot: Slot,
    ) -> Result<Vec<Tenure>, String> {
        let mut tenures: Vec<Tenure> = Vec::new();
        for map in &self.moves.maps.stored {
            let group = map.keyspaces()[&keyspace].slots.group_of(slot);
            let adopted = match tenures.last_mut() {
                None => Index::ZERO,
                Some(last) if last.group == group => continue,
                Some(last) => {
                    let found = transfer(replays, last, group, slot);
                    let missing = || format!("the logs lack the transfer of {slot:?} from {last:?} to {group}");
                    let (sealed, adopted) = found.ok_or_else(missing)?;
                    last.sealed = Some(sealed);
                    adopted
                }
            };
            tenures.push(Tenure { group, map_version: map.version(), adopted, sealed: None });
        }
        let of_keyspace = replays.values().filter(|replay| replay.keyspace == keyspace);
        let changes = of_keyspace.flat_map(|replay| replay.ownership.values());
        let count = changes.filter(|change| concerns(change, slot)).count();
        if count == 2 * (tenures.len() - 1) {
            Ok(tenures)
        } else {
            Err(format!("{slot:?} is adopted or released {count} times, but has the owners {tenures:?}"))
        }
    }
}

fn concerns(change: &OwnershipChange, slot: Slot) -> bool {
    let (OwnershipChange::Released { slots, .. } | OwnershipChange::Adopted { slots, .. }) = change;
    slots.contains(slot)
}

/// Finds the end of a tenure. Returns the index of the seal at the source, and of the adoption at the destination.
fn transfer(replays: &BTreeMap<GroupId, Replay>, of: &Tenure, next: GroupId, slot: Slot) -> Option<(Index, Index)> {
    let (source, destination) = (replays.get(&of.group)?, replays.get(&next)?);
    let mut later = source.ownership.range(of.adopted.next()..);
    let (released, OwnershipChange::Released { to, adoption, .. }) =
        later.find(|(_, change)| concerns(change, slot))?
    else {
        return None;
    };
    let OwnershipChange::Adopted { slots, from, sealed_at } = destination.ownership.get(&adoption.position.index)?
    else {
        return None;
    };
    let is_paired = *to == next && *from == of.group && slots.contains(slot);
    let survived = source.log.contains(*sealed_at) && destination.log.contains(adoption.position);
    let is_ordered = of.adopted < sealed_at.index && sealed_at.index < *released;
    (is_paired && survived && is_ordered).then_some((sealed_at.index, adoption.position.index))
}
