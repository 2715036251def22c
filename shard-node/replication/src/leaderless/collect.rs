//! Garbage collection: removes index entries and tombstones below the floor, expired values, and old marks.
//!
//! The collector also empties the store of a replica that discards its data. Each step processes a limited number of
//! records. `core/retirement.rs` raises the floor.
//!
//! The *floor* is the set of writes that every replica is known to have. A tombstone below it has reached all replicas,
//! so none needs it any more. A *mark* records that a request was applied or replaced, so that a retry changes nothing.
//!
//! | garbage | found through | removed when |
//! | --- | --- | --- |
//! | index entries, tombstones | [`Table::Dots`] | the floor covers their writes |
//! | *hidden* data, which has lost a conflict | [`Table::Dots`] | the floor covers the winning write |
//! | expired values | [`Table::Tasks`] | the wall clocks of all replicas have passed the expiry |
//! | tasks of orphaned keys | a pass over all timed tasks | a split has given their keys to another group |
//! | marks | a pass over all marks | they are older than `remember_for` |

use super::actor::last_dot_below;
use super::contract::{BackgroundRead, Fault, Table};
use super::garbage::{Garbage, hiding_dot, removable_after};
use super::marks;
use super::mutation;
use super::object::{BEFORE_ANY_EXPIRY, Content, NO_TIMESTAMP, Object, Tombstone, Version};
use super::records::{
    DOT_BYTES, GARBAGE_PREFIX_BYTES, TIMED_PREFIX_BYTES, UNLISTED, after_dot, dot_key, dot_of, split_timed, timed_key,
};
use super::replica::Replica;
use super::request::{Mark, Request};
use super::state::State;
use super::step::{RecordPage, Step};
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot, Mono, SlotSet};

/// Number of records that a flush collects. It lets garbage collection keep up with any rate of writes.
pub(super) const RECORDS_PER_FLUSH: usize = 128;
/// Maximum size of the records that one step reads for garbage collection.
const STEP_BYTES: usize = 4 * 1024 * 1024;
/// A replica that discards its data decodes no objects, so it removes this many times more per step.
const DISCARD_FACTOR: usize = 8;

/// The progress of garbage collection that need not survive a restart.
#[derive(Debug)]
pub(super) struct Collector {
    marks: MarkSweep,
    /// The next key to remove while the replica discards its data.
    discard_from: Bytes,
    /// The kept slots at the start of the last pass over the timed tasks.
    task_slots: SlotSet,
    /// The next task of that pass, until it ends.
    next_task: Option<Bytes>,
}

impl Collector {
    /// A collector that starts at the first key, if the replica is discarding its data.
    pub fn new(now: Mono, state: &State) -> Self {
        let marks = if state.discarding { MarkSweep::Running(Bytes::new(), 0) } else { MarkSweep::Ended(now) };
        Self { marks, discard_from: Bytes::new(), task_slots: SlotSet::ALL, next_task: None }
    }

    pub fn has_work(&self, replica: &Replica) -> bool {
        let state = &replica.state;
        let has_due_task = replica.schedule.first_due_ms() <= lowest_peer_wall_ms(replica).unwrap_or(0);
        let has_garbage = state.swept != state.floor || has_due_task || self.may_have_orphaned_tasks(replica);
        (state.ready && has_garbage) || self.marks.is_running() || state.discarding
    }

    /// Removes up to `limit` records of each kind of garbage.
    pub fn tick(&mut self, replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        self.marks.advance(replica, step, limit)?;
        sweep_index(replica, step, limit)?;
        run_due_tasks(replica, step, limit)?;
        self.remove_orphaned_tasks(replica, step, limit)
    }

    fn may_have_orphaned_tasks(&self, replica: &Replica) -> bool {
        let has_tasks = replica.schedule.first_due_ms() != u64::MAX;
        has_tasks && (self.task_slots != replica.slots.kept || self.next_task.is_some())
    }

    /// Removes the next timed tasks of orphaned keys. No delete reaches them, so they would stay until they are due.
    fn remove_orphaned_tasks(&mut self, replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        if !replica.state.ready || !self.may_have_orphaned_tasks(replica) {
            return Ok(());
        }
        if self.task_slots != replica.slots.kept {
            self.task_slots = replica.slots.kept;
            self.next_task = Some(timed_key(replica.schedule.first_due_ms(), &[]).into());
        }

        let start = self.next_task.as_deref().unwrap_or_default();
        let page = step.try_read(BackgroundRead::OrphanedTasks, |step| {
            step.read_forward(Table::Tasks, (start, &[UNLISTED]), limit, STEP_BYTES)
        })?;
        let Some(page) = page else { return Ok(()) };
        for (task, _) in &page.records {
            let (_, key) = split_timed(task)?;
            if replica.is_orphaned(step, &key) {
                replica.state.stage(step, Table::Tasks, task, None);
            }
        }
        self.next_task = page.next;
        Ok(())
    }

    /// Adds some removals to a flush that writes to the disk anyway.
    pub fn on_flush(&mut self, replica: &mut Replica, step: &mut Step<'_>) -> Result<(), Fault> {
        sweep_index(replica, step, RECORDS_PER_FLUSH)?;
        // A pass over the marks must overtake the new ones, however large the batches are.
        let limit = RECORDS_PER_FLUSH + 2 * replica.index.buffered_marks();
        self.marks.advance(replica, step, limit)
    }

    /// Removes the next tasks, marks and objects of a replica that discards its data.
    pub fn discard_page(&mut self, replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let limit = DISCARD_FACTOR * limit;
        let tasks = step.read_forward(Table::Tasks, (&[], &[]), limit, STEP_BYTES)?;
        for (task, _) in &tasks.records {
            replica.state.stage(step, Table::Tasks, task, None);
        }

        self.marks.advance(replica, step, limit)?;

        let objects =
            step.read_forward(Table::Objects, (&self.discard_from, &[]), limit, DISCARD_FACTOR * STEP_BYTES)?;
        for (key, _) in &objects.records {
            replica.state.stage(step, Table::Objects, key, None);
        }

        let has_more = tasks.next.is_some() || self.marks.is_running() || objects.next.is_some();
        replica.state.record_discarded_page(has_more);
        self.discard_from = objects.next.unwrap_or_default();
        Ok(())
    }
}

/// Removes records of [`Table::Dots`] that the floor covers, and the garbage that they name.
fn sweep_index(replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
    let floor = &replica.state.floor;
    if !replica.state.ready || replica.state.swept == *floor {
        return Ok(());
    }

    // A step sweeps one actor. The retired actors come last, all together.
    let mut swept = replica.state.swept.clone();

    // With a target, the range covers its unswept dots. Without one, it covers all retired actors.
    let target = floor.actors().find(|dot| !swept.covers(*dot));
    let (start, end) = match target {
        Some(last) => (dot_key(Dot { counter: swept.get(last.actor) + 1, ..last }), after_dot(last)),
        None => (Vec::new(), after_dot(last_dot_below(floor.retired_below()))),
    };
    let kind = target.map_or(BackgroundRead::Garbage(Table::Dots), |last| BackgroundRead::DotsOf(last.actor));
    let Some(page) = read_with_objects(step, kind, Table::Dots, (&start, &end), limit, GARBAGE_PREFIX_BYTES)? else {
        return Ok(());
    };

    // Record how far the sweep has come. If the page was full, the next step continues at its end.
    let first_remaining = page.next.as_deref().and_then(dot_of);
    match (target, first_remaining) {
        (Some(last), None) => swept.observe(last),
        (Some(_), Some(next)) => swept.observe(Dot { counter: next.counter.saturating_sub(1), ..next }),
        (None, None) => swept.merge(floor),
        (None, Some(next)) => swept.retire_below(next.actor),
    }
    replica.state.set_swept(swept);

    // A record whose key continues after the dot names an object with garbage.
    for (index_key, record) in &page.records {
        replica.state.stage(step, Table::Dots, index_key, None);
        let names_garbage = index_key.len() > DOT_BYTES;
        if names_garbage {
            collect_object(replica, step, &index_key.slice(GARBAGE_PREFIX_BYTES..), BEFORE_ANY_EXPIRY)?;
        } else {
            replica.state.resize_index(0, record.len());
        }
    }
    Ok(())
}

/// Removes expired values, and other garbage that does not wait for the floor.
fn run_due_tasks(replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
    // A value must have expired by the clocks of all replicas, so that one wrong clock destroys nothing.
    let until_ms = lowest_peer_wall_ms(replica).unwrap_or(u64::MAX).min(step.own_wall_ms);
    let first_due_ms = replica.schedule.first_due_ms();
    if !replica.state.ready || first_due_ms > until_ms {
        return Ok(());
    }

    // Read the tasks that are due, and collect the object of each.
    let start = timed_key(first_due_ms, &[]);
    let end = timed_key(until_ms.saturating_add(1), &[]);
    let kind = BackgroundRead::Garbage(Table::Tasks);
    let Some(tasks) = read_with_objects(step, kind, Table::Tasks, (&start, &end), limit, TIMED_PREFIX_BYTES)? else {
        return Ok(());
    };

    replica.schedule.remove(&mut replica.state, step, &tasks.records)?;
    for (task, _) in &tasks.records {
        let (_, key) = split_timed(task)?;
        collect_object(replica, step, &key, until_ms)?;
    }
    Ok(())
}

/// Removes the garbage of one key, and the values that have expired at `wall_ms`.
fn collect_object(replica: &mut Replica, step: &mut Step<'_>, key: &Bytes, wall_ms: u64) -> Result<(), Fault> {
    let conflicts = replica.options.conflicts;
    let mut stored = replica.load(step, key)?;
    let object = &mut stored.object;
    let digest_before = object.digest();

    // Expired and hidden data becomes tombstones.
    expire_values(object, wall_ms);
    let new_write = match hiding_dot(object, conflicts) {
        Some(winner) if replica.state.floor.covers(winner) => Some(delete_hidden(replica, object, winner)),
        _ => None,
    };

    // The floor replaces the tombstones that all replicas have.
    let floor = &replica.state.floor;
    let removable: Vec<Dot> = object
        .versions
        .iter()
        .filter(|version| removable_after(object, version, conflicts).is_some_and(|dot| floor.covers(dot)))
        .map(|version| version.dot)
        .collect();
    object.versions.retain(|version| !removable.contains(&version.dot));

    // An unchanged object with garbage is saved too, because that schedules its next collection.
    let is_clean = !object.versions.is_empty() && Garbage::of(object, conflicts, floor) == Garbage::None;
    if (is_clean && object.digest() == digest_before) || stored.record.is_empty() {
        return Ok(());
    }
    match new_write {
        Some(dot) => replica.save_and_replicate(step, key, &mut stored, &[dot])?,
        None => replica.save(step, key, &mut stored),
    }
    Ok(())
}

/// Turns the values that have expired at `wall_ms` into tombstones. A later copy of a value expires with the first one.
fn expire_values(object: &mut Object, wall_ms: u64) {
    let expired = object.versions.iter().filter(|version| version.is_expired(wall_ms));
    let requests: Vec<Request> = expired.filter_map(|version| version.request).collect();
    for version in &mut object.versions {
        if version.is_expired(wall_ms) || version.request.is_some_and(|request| requests.contains(&request)) {
            version.content = Content::Deleted(Tombstone::default());
        }
    }
}

/// Deletes hidden data by a write. Replicas could diverge if each only dropped it, because another replica may have
/// removed the tombstone that hides it.
fn delete_hidden(replica: &mut Replica, object: &mut Object, winner: Dot) -> Dot {
    if replica.options.conflicts == Conflicts::Counter {
        return mutation::delete_all(replica, object, NO_TIMESTAMP);
    }

    // Keep the winner, and find the requests that lose their last version.
    let mut losers: Vec<Request> = object.requests().collect();
    object.versions.retain(|version| version.dot == winner || !version.is_seen());
    losers.retain(|request| !object.has_request(*request));

    // The tombstone marks them as replaced, so that a retry cannot bring them back.
    let dot = replica.actor.next_dot();
    let mut tombstone = Version::new(dot, NO_TIMESTAMP, Content::Deleted(Tombstone::default()));
    tombstone.marks = losers.into_iter().map(Mark::replaced).collect();
    object.add(tombstone);
    dot
}

/// The lowest wall clock that the peers have reported. It is 0 while a report is missing, and `None` without peers.
fn lowest_peer_wall_ms(replica: &Replica) -> Option<u64> {
    let peers = &replica.peers;
    peers.configured().iter().map(|node| peers.latest_report(*node).map_or(0, |report| report.wall_ms)).min()
}

/// Reads a page of records, and the objects that their keys name after `prefix_bytes`. Returns `None` if that needs the
/// disk.
fn read_with_objects(
    step: &mut Step<'_>,
    kind: BackgroundRead,
    table: Table,
    range: (&[u8], &[u8]),
    limit: usize,
    prefix_bytes: usize,
) -> Result<Option<RecordPage>, Fault> {
    step.try_read(kind, |step| {
        let page = step.read_forward(table, range, limit, STEP_BYTES)?;
        step.prefetch(page.records.iter().filter_map(|(index_key, _)| index_key.get(prefix_bytes..)))?;
        Ok(page)
    })
}

/// Progress of the removal of old marks.
#[derive(Debug)]
enum MarkSweep {
    /// The last pass ended at this time.
    Ended(Mono),
    /// A pass continues at this key. It has not found this many of the marks that were counted at its start.
    Running(Bytes, u64),
}

impl MarkSweep {
    fn is_running(&self) -> bool {
        matches!(self, Self::Running(..))
    }

    /// Examines up to `limit` marks, and removes the old ones. A pass begins every `remember_for`. A replica
    /// that discards its data removes all.
    fn advance(&mut self, replica: &mut Replica, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let now = step.now.mono;

        // Begin a pass if one is due, or continue the running one. The step waits if the page needs the disk.
        let (start, missing): (&[u8], u64) = match self {
            Self::Ended(ended_at) if now.since(*ended_at) < replica.options.remember_for => return Ok(()),
            Self::Ended(_) => (&[], replica.state.marks),
            Self::Running(key, missing) => (key, *missing),
        };
        let kind = BackgroundRead::Garbage(Table::Marks);
        let page = step.try_read(kind, |step| step.read_forward(Table::Marks, (start, &[]), limit, usize::MAX))?;
        let Some(page) = page else {
            return Ok(());
        };

        let missing = missing.saturating_sub(page.records.len() as u64);

        // Remove the marks that no retry can need any more.
        let until_ms = forget_until_ms(replica, step.own_wall_ms);
        for (key, record) in page.records {
            if marks::stored_at_ms(&key, &record)? < until_ms || replica.state.discarding {
                replica.state.stage(step, Table::Marks, &key, None);
                replica.state.count_marks(0, 1);
            }
        }

        *self = match page.next {
            Some(key) => Self::Running(key, missing),
            None => {
                replica.state.count_marks(0, missing);
                Self::Ended(now)
            }
        };
        Ok(())
    }
}

/// Marks from before this time are old by the clocks of all replicas. A replica that is down or cut off can hold a
/// copy, so only a report whose writes this replica has can advance the time.
fn forget_until_ms(replica: &Replica, own_wall_ms: u64) -> u64 {
    let mut lowest_ms = own_wall_ms;
    for node in replica.peers.repair_partners(&replica.state) {
        let Some(report) = replica.peers.covered_report(node) else { return 0 };
        lowest_ms = lowest_ms.min(report.wall_ms);
    }
    let remember_ms = u64::try_from(replica.options.remember_for.as_millis()).unwrap_or(u64::MAX);
    lowest_ms.saturating_sub(remember_ms)
}
