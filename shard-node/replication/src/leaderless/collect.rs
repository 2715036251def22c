//! Garbage collection: the floor, tombstones, expired values and the retirement of actors.
//!
//! The floor rises to what all replicas have reported, once this replica has covered those reports. It then has every
//! write that is concurrent with a write below the floor. It removes index entries and tombstones below the floor.
//!
//! Every start of a replica creates an actor. Actor ids begin with an *era*, so one number can replace the entries of
//! all older actors in clocks, contexts and session tokens. Each step below needs the previous one from all replicas:
//!
//! 1. A replica that starts, or finds an unused actor, begins a new era. The others follow, each with a new actor.
//! 2. A replica *seals* the older actors. It accepts unknown writes of them only from replicas that have sealed them.
//! 3. It *retires* them once it has covered a sealed report of each peer. No other write of them can reach the group.
//! 4. It *forgets* them: the floor covers all their writes, including those that were lost before they spread.
//!
//! A replica that has missed these steps may hold such lost writes. It discards its data and copies it again.

use super::codec::{RANDOM_BITS, mix};
use super::contract::{Effect, Fault, Table};
use super::core::{Core, Step};
use super::counter;
use super::marks::{Mark, MarkSweep, Request};
use super::message::{Header, Listed, Objects, Report};
use super::object::{Content, Object, Tombstone, Version};
use super::peers::Peer;
use super::records::{DOT_BYTES, Records, Sender, TIMED, UNLISTED, after_dot, dot_key, dot_of, timed_key};
use bytes::Bytes;
use fulcrum_types::{Conflicts, DataId, Dot, Mono, NodeId, VersionVector};

/// An era is at least the wall clock in seconds, up to this limit. An old copy of a disk then still begins a newer era
/// than the group has retired. The limit leaves as many eras for counting up.
const MAX_WALL_ERA: u64 = 1 << 31;
/// A context or a session token can make the era jump at most this far ahead of the wall clock, in milliseconds.
const MAX_JUMP_MS: u64 = 24 * 3600 * 1000;
/// Maximum size of the records that one step reads for garbage collection.
const CHORE_BYTES: usize = 4 * 1024 * 1024;
/// Size of the name of a timed task without its key.
const TIMED_BYTES: usize = 9;

/// When an object has something to remove, apart from expired values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Garbage {
    None,
    Now,
    /// When the floor covers this dot.
    After(Dot),
}

impl Core {
    /// Maximum number of records that a tick processes for one kind of background work, on a thread with few replicas.
    pub(super) const CHORES_PER_TICK: usize = 2048;
    /// The same for a flush. It lets garbage collection keep up with any rate of writes.
    pub(super) const CHORES_PER_FLUSH: usize = 128;

    /// Tells the core how many replicas share its thread. Above 4, each does less background work per tick.
    pub fn share_thread(&mut self, replicas: usize) {
        self.chores = (4 * Self::CHORES_PER_TICK / replicas.max(4)).max(Self::CHORES_PER_FLUSH);
    }

    pub(super) fn begin_era(&mut self, wall_ms: u64) {
        let last = self.state.era.max(self.state.awaited);
        self.enter_era(DataId(last.0.saturating_add(1 << RANDOM_BITS)).max(wall_era(wall_ms)));
    }

    pub(super) fn enter_era(&mut self, era: DataId) {
        let random = mix(self.incarnation, era.0) >> (u64::BITS - RANDOM_BITS);
        let actor = DataId(era.0 | random);
        self.last_dot = Dot { actor, counter: 0 };
        self.state.era = era;
        self.disk.dirty = true;
    }

    /// Asks for a new era if the replica has no write of an actor, and the current era will not retire that actor. A
    /// context or a session token can name an actor that was lost with all its writes.
    pub(super) fn await_retirement(&mut self, actor: DataId, wall_ms: u64) {
        let (era, latest) = (era_of(actor), wall_era(wall_ms.saturating_add(MAX_JUMP_MS)));
        let is_pending = (self.state.era..=latest.max(self.state.era)).contains(&era);
        if is_pending && era > self.state.awaited && !self.state.clock.actors().any(|known| known == actor) {
            self.state.awaited = era;
            self.disk.dirty = true;
        }
    }

    pub(super) fn follow_eras(&mut self, step: &mut Step<'_>, header: &Header) {
        if self.is_removed() {
            return;
        }
        if header.era > self.state.era {
            self.enter_era(header.era);
        }
        if header.forgotten > self.state.clean() {
            self.discard(step, header.forgotten);
        }
    }

    /// A report must list all writes of the actors that it calls sealed.
    pub(super) fn reported_seal(&self) -> DataId {
        if self.state.has_unlisted || self.has_partial_copy() { self.state.clock.retired } else { self.state.sealed }
    }

    /// Describes the sender of objects. Returns `None` if the replica must ignore them.
    pub(super) fn sender<'a>(&self, header: &Header, objects: &'a Objects) -> Option<Sender<'a>> {
        if self.is_removed() || header.clean < self.state.clock.forgotten.max(self.state.discarded) {
            return None;
        }
        let mut floor_ahead = VersionVector::new();
        if !self.disk.base.covers_all(&objects.floor) {
            let base = self.state.clock.base();
            floor_ahead = objects.floor.iter().filter(|dot| !base.covers(*dot)).collect();
        }
        Some(Sender { sealed: header.sealed, floor: &objects.floor, floor_ahead })
    }

    /// Whether a peer's object may be merged. The replica accepts an unknown write of a sealed actor only from a peer
    /// that has sealed the actor too, and never one of a retired actor.
    pub(super) fn admits(&self, their_seal: DataId, mine: &Object, dots: &[Listed], theirs: &Object) -> bool {
        let (clock, sealed) = (&self.state.clock, self.state.sealed);
        let closed = clock.forgotten..if their_seal < sealed { sealed } else { clock.retired };
        let is_refused = |dot: Dot| closed.contains(&dot.actor) && !clock.lists(dot) && !mine.context.covers(dot);
        let seen = theirs.versions.iter().filter(|version| version.is_seen());
        !seen.map(|version| version.dot).chain(dots.iter().map(|(dot, _)| *dot)).any(is_refused)
    }

    /// Retires the actors that a covered report has retired. A replica with new data thereby inherits the retirement
    /// from its sources, before a third replica forgets those actors.
    pub(super) fn follow_retirement(&mut self) {
        let reports = self.others.iter().filter_map(|node| self.peers.get(node)?.covered.as_ref());
        let usable = reports.filter(|report| !self.state.has_unlisted && !self.has_given_up_writes(report));
        let retired = usable.map(|report| report.clock.retired).max().unwrap_or_default();
        if retired > self.state.clock.retired && !self.is_removed() {
            self.state.clock.retired = retired;
            self.state.sealed = self.state.sealed.max(retired);
            self.disk.dirty = true;
        }
    }

    /// Raises the floor and takes the steps of retirement, as far as the covered reports allow.
    pub(super) fn raise_floor(&mut self, now: Mono) {
        if self.state.membership.in_sync.is_empty() || (self.others.is_empty() && !self.state.ready) {
            // The configuration may be outdated. Replicas that were added since then would discard their data if the
            // others retired actors without them.
            return;
        }
        let covered = |node| self.peers.get(node)?.covered.as_ref();
        let reports: Option<Vec<&Report>> = self.others.iter().map(covered).collect();
        let Some(reports) = reports.filter(|_| !self.is_removed() && !self.state.discarding) else {
            return;
        };
        let lowest = |own: DataId, of: fn(&Report) -> DataId| reports.iter().copied().map(of).fold(own, DataId::min);
        let may_seal = self.state.departed.is_empty();
        let sealed = lowest(if may_seal { self.state.era } else { DataId::ZERO }, |report| era_of(report.actor));
        // The covered reports can all be from times when their senders had lost their data.
        let retired =
            if self.state.ready { lowest(self.reported_seal(), |report| report.sealed) } else { DataId::ZERO };
        let bases: Vec<VersionVector> = reports.iter().map(|report| report.clock.base()).collect();
        let common = |own: Dot| {
            let counter = bases.iter().map(|base| base.get(own.actor)).fold(own.counter, u64::min);
            Dot { counter, ..own }
        };
        if reports.iter().any(|report| self.has_given_up_writes(report)) {
            // The next report makes the replica discard them.
            return;
        }
        // Reads do not wait for a delete whose tombstone is collected, so the floor may cover only durable writes.
        // Reports list only such writes. A replica without peers must use its own durable clock.
        let base = if reports.is_empty() { self.disk.base.clone() } else { self.state.clock.base() };
        let floor: VersionVector = base.iter().map(common).collect();
        let is_used = |actor| actor == self.last_dot.actor || reports.iter().any(|report| report.actor == actor);
        let wants_era = self.state.awaited >= self.state.era || !self.state.clock.actors().all(is_used);
        if wants_era && self.state.clock.forgotten == self.state.era {
            self.begin_era(0);
        }
        if sealed > self.state.sealed || retired > self.state.clock.retired {
            self.state.sealed = self.state.sealed.max(sealed).max(retired);
            self.state.clock.retired = self.state.clock.retired.max(retired);
            self.disk.dirty = true;
        }
        self.take_floor(now, &floor);
    }

    /// Adds to the floor. The store must contain the effects of all these writes.
    pub(super) fn take_floor(&mut self, now: Mono, floor: &VersionVector) {
        if self.state.floor.covers_all(floor) {
            return;
        }
        // The objects of the open batch were read under the old floor.
        self.close_batch(now);
        self.state.floor.merge(floor);
        self.state.clock.absorb(floor);
        self.disk.dirty = true;
    }

    /// Whether this replica has writes that a peer lacked when it retired their actors.
    pub(super) fn has_given_up_writes(&self, report: &Report) -> bool {
        // An old copy of a disk has not taken part in the retirement. Its floor can cover writes that were lost since.
        if !self.has_been_ready() && report.clock.retired > self.state.sealed && !self.state.floor.is_empty() {
            return true;
        }
        let first = self.state.clean().max(report.clock.forgotten);
        let oldest = self.state.clock.without(&report.clock, first).next();
        oldest.is_some_and(|(actor, _)| actor < report.clock.retired)
    }

    /// Whether this replica is not a member, and has forgotten actors that a ready member has not retired. The members
    /// then ignore its messages, so it must discard its data to be admitted.
    pub(super) fn is_ahead_of_members(&self, from: NodeId, report: &Report) -> bool {
        let is_ahead = self.state.clock.forgotten > report.clock.retired;
        is_ahead && self.counts_for_reads(from, report.responder) && !self.is_in_sync(self.options.node)
    }

    /// A replica that has discarded its data accepts objects only from peers that have retired the same actors. This
    /// method ends that rule if all members have lost the retirement, because the replica could otherwise never join.
    pub(super) fn revoke_lost_retirement(&mut self) {
        let discarded = self.state.discarded;
        let lacks_it = |node: &NodeId| {
            let report = self.peers.get(node).and_then(Peer::latest);
            report.is_some_and(|report| report.clock.retired < discarded)
        };
        let mut members = self.others.iter().filter(|node| self.is_in_sync(**node));
        if discarded > self.state.clock.retired && members.all(lacks_it) {
            self.state.discarded = DataId::ZERO;
            self.disk.dirty = true;
        }
    }

    /// Starts to discard all data. `era` is 0, or the group has retired the actors below it without this replica.
    ///
    /// The replica may hold a write that the group has given up. The contexts of its objects would still remove the
    /// values which that write has replaced, and nothing tells those effects from the effects of other writes.
    pub(super) fn discard(&mut self, step: &mut Step<'_>, era: DataId) {
        let now = step.now.mono;
        if self.state.totals.bytes > 0 {
            step.effects.push(Effect::Discarded);
        }
        self.close_batch(now);
        self.abandon_writes(step, Mono(u64::MAX));
        self.start_joining(now);
        if self.last_dot.counter > 0 {
            self.begin_era(0);
        }
        let state = &mut self.state;
        (state.clock, state.floor, state.swept, state.copying) = Default::default();
        (state.discarding, state.discarded, state.sealed) = (true, era, era);
        (state.totals, state.has_unlisted) = Default::default();
        self.disk.forget_bases();
        (self.transfer, self.scrub, self.discard_from) = (None, None, Bytes::new());
        self.mark_sweep = MarkSweep::At(Bytes::new());
        self.peers.values_mut().for_each(Peer::forget_reports);
        self.unindexed.clear();
        // These bodies describe the discarded data, but would leave with a header that describes the new state.
        self.disk.held.clear();
        self.peers.values_mut().for_each(Peer::drop_mail);
    }

    pub(super) fn discard_page(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        let limit = 8 * self.chores;
        let (tasks, more_tasks) = step.records(Table::Tasks, (&[], &[]), limit, CHORE_BYTES)?;
        tasks.iter().for_each(|(task, _)| step.store.set(Table::Tasks, task, None));
        self.sweep_marks(step, limit)?;
        let has_more = more_tasks.is_some() || matches!(self.mark_sweep, MarkSweep::At(_));
        let (objects, next) = step.records(Table::Objects, (&self.discard_from, &[]), limit, 8 * CHORE_BYTES)?;
        objects.iter().for_each(|(key, _)| step.store.set(Table::Objects, key, None));
        self.state.discarding = next.is_some() || has_more;
        self.discard_from = next.unwrap_or_default();
        (self.disk.dirty, self.last_round) = (true, None);
        Ok(())
    }

    pub(super) fn has_chores(&self) -> bool {
        let has_garbage =
            self.state.swept != self.state.floor || self.next_task_ms <= self.peers_wall_ms().unwrap_or(0);
        let sweeps_marks = matches!(self.mark_sweep, MarkSweep::At(_));
        (self.state.ready && has_garbage) || sweeps_marks || self.state.has_unlisted || self.state.discarding
    }

    /// The lowest wall clock that the peers have reported. `None` if there are no peers.
    fn peers_wall_ms(&self) -> Option<u64> {
        let reported = |node| Some(self.peers.get(node)?.latest()?.wall_ms);
        self.others.iter().map(|node| reported(node).unwrap_or(0)).min()
    }

    /// Removes up to `limit` records of each kind of garbage.
    pub(super) fn collect(&mut self, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        self.sweep(step, limit)?;
        // A value must have expired by the clocks of all replicas, so that one wrong clock destroys nothing.
        let until_ms = self.peers_wall_ms().unwrap_or(u64::MAX).min(step.own_wall_ms);
        if !self.state.ready || self.next_task_ms > until_ms {
            return Ok(());
        }
        let start = timed_key(self.next_task_ms, &[]);
        let end = timed_key(until_ms.saturating_add(1), &[]);
        let Some((tasks, _)) = read_chores(step, Table::Tasks, (&start, &end), limit, TIMED_BYTES)? else {
            return Ok(());
        };
        for (task, _) in &tasks {
            step.store.set(Table::Tasks, task, None);
            self.disk.dirty = true;
        }
        let (first, _) = step.records(Table::Tasks, (&start, &[UNLISTED]), 1, CHORE_BYTES)?;
        self.next_task_ms = first.first().map_or(Ok(u64::MAX), |(task, _)| split_timed(task).map(|(at, _)| at))?;
        tasks.iter().try_for_each(|(task, _)| self.tidy(step, &split_timed(task)?.1, until_ms))
    }

    /// Removes records of [`Table::Dots`] that the floor covers, and the garbage that they name.
    pub(super) fn sweep(&mut self, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let (swept, floor) = (&self.state.swept, &self.state.floor);
        if !self.state.ready || swept == floor {
            return Ok(());
        }
        let mut done = swept.clone();
        let (start, end) = match floor.actors().find(|dot| !swept.covers(*dot)) {
            Some(dot) => {
                let counter = swept.get(dot.actor) + 1;
                done.observe(dot);
                (dot_key(Dot { counter, ..dot }), after_dot(dot))
            }
            None => {
                done.merge(floor);
                (Vec::new(), after_dot(last_dot_below(floor.retired_below())))
            }
        };
        let Some((records, next)) = read_chores(step, Table::Dots, (&start, &end), limit, DOT_BYTES + 1)? else {
            return Ok(());
        };
        match next.as_deref().and_then(dot_of) {
            None => self.state.swept = done,
            Some(dot) if start.is_empty() => self.state.swept.retire_below(dot.actor),
            Some(dot) => self.state.swept.observe(Dot { counter: dot.counter.saturating_sub(1), ..dot }),
        }
        self.disk.dirty = true;
        for (name, _) in &records {
            step.store.set(Table::Dots, name, None);
            if name.len() > DOT_BYTES {
                self.tidy(step, &name.slice(DOT_BYTES + 1..), 0)?;
            }
        }
        Ok(())
    }

    pub(super) fn garbage(&self, object: &Object) -> Garbage {
        let floor = &self.state.floor;
        let removable = object.versions.iter().filter_map(|version| self.removable_after(object, version));
        let dots = removable.chain(self.hiding_dot(object));
        match dots.map(|dot| (!floor.covers(dot), dot)).min() {
            Some((false, _)) => Garbage::Now,
            Some((true, dot)) => Garbage::After(dot),
            None if !object.versions.is_empty() || object.context.is_empty() => Garbage::None,
            None => {
                let retired = || last_dot_below(object.context.retired_below());
                Garbage::After(object.context.actors().next().unwrap_or_else(retired))
            }
        }
    }

    /// The version is garbage once the floor covers this dot.
    fn removable_after(&self, object: &Object, version: &Version) -> Option<Dot> {
        match &version.content {
            Content::Deleted(tombstone) if counter::needs(object, tombstone) => None,
            // A crashed or removed replica can have a later total, which includes the deleted one. The tombstone must
            // stay until that total can no longer arrive.
            Content::Deleted(_) if self.options.conflicts == Conflicts::Counter => {
                Some(Dot { actor: DataId(version.dot.actor.0 | ((1 << RANDOM_BITS) - 1)), counter: u64::MAX })
            }
            Content::Unseen | Content::Deleted(_) => Some(version.dot),
            _ => None,
        }
    }

    /// The write that hides stored data from all reads, if there is one.
    fn hiding_dot(&self, object: &Object) -> Option<Dot> {
        let hides = match self.options.conflicts {
            Conflicts::Siblings => false,
            Conflicts::LastWriterWins => object.losers() > 0,
            Conflicts::Counter => !counter::exists(object) && object.dots().next().is_some(),
        };
        Some(object.winner().filter(|_| hides)?.dot)
    }

    /// Removes the garbage of one key, and the values that have expired at `wall_ms`.
    fn tidy(&mut self, step: &mut Step<'_>, key: &Bytes, wall_ms: u64) -> Result<(), Fault> {
        let mut loaded = self.load(step, key)?;
        let object = &mut loaded.object;
        let before = object.digest();
        let is_expired = |version: &Version| version.value().is_some_and(|value| value.is_expired(wall_ms));
        let expired = object.versions.iter().filter(|version| is_expired(version));
        let expired: Vec<Request> = expired.filter_map(|version| version.request).collect();
        for version in &mut object.versions {
            // A later copy of a value expires with the first one.
            if is_expired(version) || version.request.is_some_and(|request| expired.contains(&request)) {
                version.content = Content::Deleted(Tombstone::default());
            }
        }
        let hiding = self.hiding_dot(object).filter(|dot| self.state.floor.covers(*dot));
        let written = hiding.map(|winner| self.delete_hidden(object, winner));
        let is_garbage = |v: &&Version| self.removable_after(object, v).is_some_and(|dot| self.state.floor.covers(dot));
        let garbage: Vec<Dot> = object.versions.iter().filter(is_garbage).map(|version| version.dot).collect();
        object.versions.retain(|version| !garbage.contains(&version.dot));
        let is_done = object.digest() == before && !object.versions.is_empty() && self.garbage(object) == Garbage::None;
        if is_done || loaded.record.is_empty() {
            return Ok(());
        }
        self.save(step, key, &mut loaded);
        written.map_or(Ok(()), |dot| self.replicate(step, key, &[dot], &loaded))
    }

    /// Deletes hidden data by a write. Replicas could diverge if each only dropped it, because another replica may have
    /// removed the tombstone that hides it.
    fn delete_hidden(&mut self, object: &mut Object, winner: Dot) -> Dot {
        if self.options.conflicts == Conflicts::Counter {
            return self.delete_all(object, 0);
        }
        let before: Vec<Request> = object.requests().collect();
        object.versions.retain(|version| version.dot == winner || !version.is_seen());
        let losers = before.into_iter().filter(|one| object.requests().all(|kept| kept != *one));
        let version = Version {
            marks: losers.map(Mark::replaced).collect(),
            ..Version::new(self.next_dot(), 0, Content::Deleted(Tombstone::default()))
        };
        object.add(version);
        self.last_dot
    }
}

/// Reads a page of chores, and the objects that their names have after `prefix` bytes. Returns `None` if that needs the
/// disk.
fn read_chores(
    step: &mut Step<'_>,
    table: Table,
    range: (&[u8], &[u8]),
    limit: usize,
    prefix: usize,
) -> Result<Option<Records>, Fault> {
    step.try_read(|step| {
        let page = step.records(table, range, limit, CHORE_BYTES)?;
        step.prefetch(page.0.iter().filter_map(|(name, _)| name.get(prefix..))).map(|()| page)
    })
}

fn wall_era(wall_ms: u64) -> DataId {
    DataId((wall_ms / 1000).min(MAX_WALL_ERA) << RANDOM_BITS)
}

fn era_of(actor: DataId) -> DataId {
    DataId(actor.0 >> RANDOM_BITS << RANDOM_BITS)
}

/// A dot that a vector covers exactly if it has retired the actors below `era`.
pub(super) fn last_dot_below(era: DataId) -> Dot {
    Dot { actor: era.prev(), counter: u64::MAX }
}

/// The time and the key of a timed task.
fn split_timed(task: &Bytes) -> Result<(u64, Bytes), Fault> {
    let parts = task.strip_prefix(&[TIMED]).and_then(<[u8]>::split_first_chunk);
    let (at_ms, key) = parts.ok_or(Fault::Damaged(Table::Tasks))?;
    Ok((u64::from_be_bytes(*at_ms), task.slice_ref(key)))
}
