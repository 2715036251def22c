//! The durable state of a replica, and the progress of its disk.
//!
//! Other modules read the [`State`] through a [`DurableState`], and change it only by the methods of that type. These
//! methods request the disk write, so no caller can forget it. The next flush stores the state together with the staged
//! records of all other tables.
//!
//! A *dot* is the id of one write. The *clock* is the set of dots that the replica has seen. An *actor* is the identity
//! under which a replica writes, and changes at least with each start. Actor ids begin with an *era*, so one id
//! separates older actors from newer ones.
//!
//! A replica is in one of these phases:
//!
//! | phase | flag | the replica |
//! | --- | --- | --- |
//! | discarding | `discarding` | empties its store, because the group has continued without its data |
//! | taking over | none | copies the writes of the members |
//! | resuming | `is_resuming` | was ready before its restart, and waits for its peers |
//! | ready | `ready` | serves requests, and counts for quorums |

use super::clock::Clock;
use super::contract::{Effect, Fault, Options, Start, Store, Table, Totals};
use super::membership::{Membership, Responder, Timelines};
use super::message::Header;
use super::removals::Removals;
use super::slot_totals::SlotTotals;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{ConfigVersion, DataId, DataSize, Dot, NodeId, Slot, SlotSet, VersionVector, WriteId, codec};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::Deref;

/// The key of a replica's state in [`Table::Clock`].
const STATE_KEY: &[u8] = b"s";

/// The main record in [`Table::Clock`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// Identifies the data. It changes when the replica may have lost acknowledged writes.
    pub data: DataId,
    /// The replica has taken over the data of its peers.
    pub ready: bool,
    /// The replica was ready before its start, and now waits for its peers.
    pub is_resuming: bool,
    /// The id of the last recovery that dropped an unreadable tail of the journal.
    pub dropped_tail: u64,
    pub clock: Clock,
    /// The writes that every replica has. Every object's context includes them.
    pub floor: VersionVector,
    /// The part of the floor whose records in [`Table::Dots`] are removed.
    pub swept: VersionVector,
    /// The first actor id of the era in which the replica writes.
    #[serde(with = "super::codec::era")]
    pub era: DataId,
    pub timelines: Timelines,
    /// Garbage or a session waits until the actors of this era are retired.
    #[serde(with = "super::codec::era")]
    pub awaited: DataId,
    /// The floors of unfinished full copies. The store can hold writes below them that the clock does not list.
    pub copying: VersionVector,
    /// The replica accepts unknown writes of actors below this id only from replicas that have sealed them too.
    #[serde(with = "super::codec::era")]
    pub sealed: DataId,
    /// The replica has discarded its data, because the group retired the actors below this id without it.
    #[serde(with = "super::codec::era")]
    pub discarded: DataId,
    /// Some of that data is still in the store.
    pub discarding: bool,
    /// Objects may contain dots that the clock does not list yet. [`Table::Tasks`] has those dots.
    pub has_unlisted: bool,
    pub membership: Membership,
    /// Removed replicas that may have writes which this replica lacks.
    pub departed: Vec<NodeId>,
    pub removals: Removals,
    pub scrubbed_at_ms: u64,
    pub totals: Totals,
    /// Set if only a full disk has ended the replica's readiness. The floors of its peers can cover these writes.
    pub owed: Option<VersionVector>,
    /// The writes that the replica has removed from a full disk since it was last ready.
    pub cleared: Clock,
    /// Size of the runs of the dot index.
    pub index_bytes: u64,
    /// Number of marks. A replaced mark counts twice, until the next pass over the marks.
    pub marks: u64,
}

/// What a replica keeps when it removes its data from a full disk.
#[derive(Debug)]
pub struct ClearedState(State);

impl ClearedState {
    /// Stages the state in the emptied store. It must reach the disk in one batch with the removal of the data.
    pub fn stage(&self, store: &mut dyn Store) {
        store.set(Table::Clock, STATE_KEY, Some(codec::encode(&self.0)));
    }
}

impl State {
    /// The replica holds no write of an actor below this id that the group has given up.
    pub fn clean_below(&self) -> DataId {
        self.clock.retired.max(self.discarded)
    }

    /// Whether the replica is ready, or only waits for its peers after a start.
    pub fn is_ready_or_resuming(&self) -> bool {
        self.ready || self.is_resuming
    }

    /// Whether the store can hold a part of a full copy. The clock does not list those writes.
    pub fn has_partial_copy(&self) -> bool {
        !self.copying.is_empty() && !self.clock.base().covers_all(&self.copying)
    }

    /// The value of `owed` once the replica also lacks `writes`.
    pub fn owed_with(&self, writes: &VersionVector) -> Option<VersionVector> {
        let mut owed = if self.is_ready_or_resuming() { VersionVector::new() } else { self.owed.clone()? };
        owed.merge(writes);
        Some(owed)
    }

    pub fn lacks_cleared_writes(&self) -> bool {
        !self.clock.includes(&self.cleared)
    }

    /// The state with which the replica continues on an empty store.
    pub fn to_cleared(&self) -> ClearedState {
        let owed = self.owed_with(&self.clock.base());
        let mut state = Self { ready: false, is_resuming: false, owed, ..self.clone() };
        state.cleared.merge(&self.clock);
        state.forget_writes(self.clean_below());
        ClearedState(state)
    }

    /// Forgets all writes. The group has retired the actors below `era`.
    fn forget_writes(&mut self, era: DataId) {
        self.discarded = era;
        self.sealed = era;

        self.clock = Clock::default();
        self.floor = VersionVector::new();
        self.swept = VersionVector::new();
        self.copying = VersionVector::new();
        self.totals = Totals::default();
        self.index_bytes = 0;
        self.marks = 0;
        self.has_unlisted = false;
    }

    /// The seal that a report may state. A report must list all writes of the actors that it calls sealed.
    pub fn reported_seal(&self) -> DataId {
        if self.has_unlisted || self.has_partial_copy() { self.clock.retired } else { self.sealed }
    }

    /// Whether a member may not know about a removal, or a removed replica may have writes that this one lacks.
    pub fn has_open_removal(&self) -> bool {
        !self.removals.are_confirmed() || !self.departed.is_empty()
    }

    pub fn writes_above_floor(&self) -> u64 {
        self.clock.count_above(&self.floor)
    }

    pub fn responder(&self) -> Responder {
        Responder { version: self.membership.version, data: self.data, ready: self.ready }
    }

    /// The header of a message to a peer that knows the configuration `peer_version`.
    pub fn header(&self, peer_version: ConfigVersion) -> Header {
        let is_peer_outdated = peer_version < self.membership.version;
        Header {
            version: self.membership.version,
            membership: is_peer_outdated.then(|| self.membership.clone()),
            era: self.era,
            sealed: self.sealed,
            clean: self.clean_below(),
            forgotten: self.clock.forgotten,
            timelines: self.timelines,
            removals: self.removals.clone(),
        }
    }
}

/// Owns the [`State`], and tracks which changes have reached the disk.
#[derive(Debug)]
pub(super) struct DurableState {
    state: State,
    slot_totals: SlotTotals,
    /// Changes were staged after the last flush.
    is_dirty: bool,
    /// The write of the last flush.
    last_flushed: WriteId,
    /// The last write that is durable.
    persisted: WriteId,
    /// The write that stores the current configuration, and the start of the current takeover.
    membership_write: WriteId,
    /// The base of the clock at each flush that is not durable yet.
    pending_bases: VecDeque<(WriteId, VersionVector)>,
    durable_base: VersionVector,
}

/// Gives read access only. `DerefMut` would allow a change that never reaches the disk.
impl Deref for DurableState {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// The disk.
impl DurableState {
    /// Reads the state of the previous incarnation, if the store has one.
    pub fn open(options: &Options, start: &Start, wall_ms: u64, store: &mut dyn Store) -> Result<Self, Fault> {
        let mut stored: State = match store.get(Table::Clock, STATE_KEY)? {
            Some(record) => codec::decode(&record).map_err(|_| Fault::Damaged(Table::Clock))?,
            None => State { scrubbed_at_ms: wall_ms, ..State::default() },
        };

        // With W = 1, no peer needs to have the writes of a dropped tail.
        let lacks_tail = stored.dropped_tail != start.dropped_tail && options.write_quorum > 1;
        let is_resuming = stored.is_ready_or_resuming() && stored.data == start.data && !lacks_tail;
        if stored.data != start.data || lacks_tail {
            stored.owed = None;
        }
        if stored.data != start.data {
            stored.cleared = Clock::default();
        }

        Ok(Self {
            state: State { data: start.data, dropped_tail: start.dropped_tail, ready: false, is_resuming, ..stored },
            slot_totals: SlotTotals::open(store)?,
            is_dirty: true,
            last_flushed: WriteId::ZERO,
            persisted: WriteId::ZERO,
            membership_write: WriteId::ZERO.next(),
            pending_bases: VecDeque::new(),
            durable_base: VersionVector::new(),
        })
    }

    /// The state, for a change that the next flush must store.
    fn modify(&mut self) -> &mut State {
        self.is_dirty = true;
        &mut self.state
    }

    /// Stages a record of another table. `None` deletes it.
    pub fn stage(&mut self, step: &mut Step<'_>, table: Table, key: &[u8], value: Option<Bytes>) {
        step.store.set(table, key, value);
        self.is_dirty = true;
    }

    /// Makes the next flush write to the disk, even if nothing changes. Returns that write.
    pub fn request_write(&mut self) -> WriteId {
        self.is_dirty = true;
        self.barrier()
    }

    /// Stages the state and requests the disk write, if anything has changed.
    pub fn flush(&mut self, step: &mut Step<'_>) {
        if !self.is_dirty {
            return;
        }
        step.store.set(Table::Clock, STATE_KEY, Some(codec::encode(&self.state)));
        self.slot_totals.flush(step.store);
        self.is_dirty = false;
        self.last_flushed = self.last_flushed.next();
        self.pending_bases.push_back((self.last_flushed, self.state.clock.base()));
        step.effects.push(Effect::Persist(self.last_flushed));
    }

    /// Records that the writes up to `id` are durable, and advances the durable base of the clock.
    pub fn on_persisted(&mut self, id: WriteId) {
        debug_assert!(id <= self.last_flushed, "only a requested write can become durable");
        self.persisted = self.persisted.max(id);
        while let Some((_, base)) = self.pending_bases.pop_front_if(|(write, _)| *write <= id) {
            self.durable_base = base;
        }
    }

    pub fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// The write that makes everything durable that is staged now.
    pub fn barrier(&self) -> WriteId {
        if self.is_dirty { self.last_flushed.next() } else { self.last_flushed }
    }

    pub fn is_durable(&self, write: WriteId) -> bool {
        write <= self.persisted
    }

    pub fn is_membership_durable(&self) -> bool {
        self.is_durable(self.membership_write)
    }

    /// The base of the clock that is on the disk.
    pub fn durable_base(&self) -> &VersionVector {
        &self.durable_base
    }
}

/// Membership and timelines.
impl DurableState {
    /// Takes a newer configuration, which no longer contains the peers `removed`.
    pub fn set_membership(&mut self, membership: Membership, removed: &[NodeId], replication_factor: usize) {
        debug_assert!(membership.version >= self.membership.version, "the configuration must not go back");
        debug_assert!(!removed.iter().any(|node| membership.contains(*node)), "a removed replica must not be listed");
        let state = self.modify();
        state.departed.retain(|node| !membership.contains(*node));
        state.departed.extend(removed);
        state.removals.add_change(&state.membership, &membership, replication_factor);
        state.membership = membership;
        self.membership_write = self.barrier();
    }

    /// Forgets the configuration, and everything that refers to its versions.
    pub fn forget_membership(&mut self) {
        let state = self.modify();
        state.membership = Membership::default();
        state.removals = Removals::default();
        self.membership_write = self.barrier();
    }

    /// Adds what a peer has `reported` about removals, and what this replica on the node `own` has stored.
    pub fn update_removals(&mut self, own: NodeId, reported: Option<&Removals>) {
        let mut removals = self.removals.clone();
        if let Some(reported) = reported {
            removals.merge(reported);
        }
        if self.is_membership_durable() {
            removals.record_stored(own, self.membership.version);
        }
        removals.settle(&self.membership);

        if removals != self.removals {
            self.modify().removals = removals;
        }
    }

    pub fn forget_departed(&mut self, node: NodeId) {
        self.modify().departed.retain(|other| *other != node);
    }

    /// Stops counting for quorums, until [`Self::become_ready`].
    pub fn start_takeover(&mut self) {
        let state = self.modify();
        state.ready = false;
        state.is_resuming = false;
        state.owed = None;
        self.membership_write = self.barrier();
    }

    pub fn set_owed(&mut self, owed: Option<VersionVector>) {
        self.modify().owed = owed;
    }

    /// Ends the takeover. A ready member makes its timeline active.
    pub fn become_ready(&mut self) {
        debug_assert!(!self.discarding, "a replica that discards its data must not count for quorums");
        let state = self.modify();
        state.ready = true;
        state.is_resuming = false;
        state.timelines.active = state.timelines.admitted;
        state.owed = None;
        state.cleared = Clock::default();
    }

    /// Ends the wait for peers after a restart. This needs no disk write, because [`Self::open`] treats a ready replica
    /// like a resuming one.
    pub fn stop_resuming(&mut self) {
        if self.state.is_resuming {
            self.state.is_resuming = false;
            self.state.ready = true;
        }
    }

    pub fn enter_timeline(&mut self, timeline: DataId) {
        self.modify().timelines.admitted = timeline;
    }

    pub fn activate_timeline(&mut self, timeline: DataId) {
        if timeline > self.timelines.active {
            self.modify().timelines.active = timeline;
        }
    }
}

/// The clock, the floor and the stored objects.
impl DurableState {
    pub fn add_to_clock(&mut self, dot: Dot) {
        self.modify().clock.insert(dot.actor, (dot.counter, dot.counter));
    }

    /// Adds writes to the floor, and to the clock, which must always cover the floor.
    pub fn add_to_floor(&mut self, floor: &VersionVector) {
        let state = self.modify();
        state.floor.merge(floor);
        state.clock.absorb(floor);
    }

    pub fn set_swept(&mut self, swept: VersionVector) {
        self.modify().swept = swept;
    }

    pub fn set_has_unlisted(&mut self, has_unlisted: bool) {
        self.modify().has_unlisted = has_unlisted;
    }

    /// Replaces the share of one object in the totals.
    pub fn update_totals(&mut self, slot: Slot, old: Totals, new: Totals) {
        self.modify().totals.replace(old, new);
        self.slot_totals.replace(slot, old, new);
    }

    pub fn resize_index(&mut self, added_bytes: usize, removed_bytes: usize) {
        let state = self.modify();
        state.index_bytes = (state.index_bytes + added_bytes as u64).saturating_sub(removed_bytes as u64);
    }

    pub fn count_marks(&mut self, added: u64, removed: u64) {
        if added != removed {
            let state = self.modify();
            state.marks = (state.marks + added).saturating_sub(removed);
        }
    }

    /// Removes all other slots from the totals.
    pub fn retain_totals(&mut self, slots: &SlotSet) {
        let removed = self.slot_totals.retain(slots);
        self.modify().totals.replace(removed, Totals::default());
    }

    pub fn largest_slot(&self) -> DataSize {
        self.slot_totals.largest()
    }

    /// Records the floor of a running full copy. It reaches the disk with the first object that the copy changes.
    pub fn record_copy(&mut self, floor: &VersionVector) {
        self.state.copying.merge(floor);
    }

    /// Forgets the floors of full copies. This needs no disk write, because a restarted replica settles them again.
    pub fn forget_copies(&mut self) {
        self.state.copying = VersionVector::new();
    }

    pub fn record_scrub(&mut self, wall_ms: u64) {
        self.modify().scrubbed_at_ms = wall_ms;
    }
}

/// The retirement of actors. `core/retirement.rs` explains the steps.
impl DurableState {
    pub fn set_era(&mut self, era: DataId) {
        self.modify().era = era;
    }

    /// Asks for the retirement of the actors of `era`.
    pub fn await_era(&mut self, era: DataId) {
        if era > self.awaited {
            self.modify().awaited = era;
        }
    }

    pub fn seal_below(&mut self, era: DataId) {
        if era > self.sealed {
            self.modify().sealed = era;
        }
    }

    /// Withdraws the seal from all actors that are not retired yet.
    pub fn unseal(&mut self) {
        self.modify().sealed = self.clean_below();
    }

    /// Seals and retires the actors below `era`.
    pub fn retire_below(&mut self, era: DataId) {
        self.seal_below(era);
        if era > self.clock.retired {
            self.modify().clock.retired = era;
        }
    }

    /// Forgets all writes. Their records stay in the store until [`Self::record_discarded_page`] reports the last one.
    pub fn start_discarding(&mut self, era: DataId) {
        self.slot_totals.retain(&SlotSet::default());
        let state = self.modify();
        state.discarding = true;
        state.forget_writes(era);

        // The clock has shrunk, so the bases of earlier writes claim too much.
        self.pending_bases.clear();
        self.durable_base = VersionVector::new();
    }

    pub fn record_discarded_page(&mut self, has_more: bool) {
        debug_assert!(self.discarding, "only a discarding replica may empty its store");
        self.modify().discarding = has_more;
    }

    /// Forgets the retirement because of which the replica has discarded its data.
    pub fn forget_discarded_era(&mut self) {
        self.modify().discarded = DataId::ZERO;
    }
}
