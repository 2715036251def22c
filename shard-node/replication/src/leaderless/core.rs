//! The state of a leaderless replica, and its step function.

use super::attempts::Attempt;
use super::clock::Clock;
use super::codec::mix;
use super::contract::{Counts, Effect, Fault, Input, Message, Options, Start, Status, Store, Table, Totals};
use super::copy::Transfer;
use super::counter::Increment;
use super::marks::MarkSweep;
use super::membership::Joining;
use super::message::{Body, Header, Listed, Membership};
use super::peers::Peer;
use super::reads::PendingRead;
use super::records::{STATE_KEY, State};
use super::scrub::Scrub;
use super::timeline::timeline_of;
use super::writes::Writes;
use bytes::Bytes;
use fulcrum_types::{DataId, Dot, Mono, NodeId, Now, VersionVector, WriteId, codec};
use std::collections::{BTreeMap, VecDeque};

/// The time, the store and the effects of one step.
pub(super) struct Step<'a> {
    /// Its wall time is the time of the group.
    pub now: Now,
    pub own_wall_ms: u64,
    /// The wall clocks of a majority are known to have passed this time.
    pub passed_ms: u64,
    pub store: &'a mut dyn Store,
    pub effects: &'a mut Vec<Effect>,
}

/// Progress of the replica's disk.
#[derive(Debug, Default)]
pub(super) struct Disk {
    /// Changes were staged after the last flush.
    pub dirty: bool,
    written: WriteId,
    pub persisted: WriteId,
    /// The base of the clock at each flush that is not durable yet.
    bases: VecDeque<(WriteId, VersionVector)>,
    /// The base of the durable clock.
    pub base: VersionVector,
    /// Encoded bodies that wait for a write.
    pub held: VecDeque<(WriteId, NodeId, Bytes)>,
}

impl Disk {
    /// The write that makes everything durable that is staged now.
    pub(super) fn barrier(&self) -> WriteId {
        if self.dirty { self.written.next() } else { self.written }
    }

    /// The clock has shrunk, so the stored bases claim too much.
    pub(super) fn forget_bases(&mut self) {
        self.bases.clear();
        self.base = VersionVector::new();
    }
}

/// One replica of a leaderless group.
#[derive(Debug)]
pub struct Core {
    pub(super) options: Options,
    pub(super) state: State,
    pub(super) disk: Disk,
    /// A random number that names this incarnation.
    pub(super) incarnation: u64,
    pub(super) started: Mono,
    /// The last dot of the current actor.
    pub(super) last_dot: Dot,
    /// The last id of a request to peers. It starts at a random number, so that old responses match nothing.
    last_id: u64,
    /// The other nodes in the configuration.
    pub(super) others: Vec<NodeId>,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) joining: Joining,
    /// New entries of the dot index. The next flush stores them.
    pub(super) unindexed: Vec<(Listed, Bytes)>,
    /// Pairs of copies of increments that the current step has found, by key.
    pub(super) copied_increments: BTreeMap<Bytes, Vec<(Increment, Increment)>>,
    /// Writes that wait for an inquiry.
    pub(super) attempts: BTreeMap<u64, Attempt>,
    pub(super) writes: Writes,
    pub(super) reads: BTreeMap<u64, PendingRead>,
    /// Reads that wait only for a write to the disk.
    pub(super) reads_after: Vec<(WriteId, u64)>,
    /// When the replica last probed all peers.
    pub(super) last_round: Option<Mono>,
    pub(super) transfer: Option<Transfer>,
    /// See [`Core::pause_transfers`].
    pub(super) is_paused: bool,
    pub(super) is_disk_full: bool,
    pub(super) scrub: Option<Scrub>,
    /// The next key to remove while the replica discards its data.
    pub(super) discard_from: Bytes,
    /// Maximum number of records that a tick processes for one kind of background work.
    pub(super) chores: usize,
    /// No timed task is due before this wall clock reading.
    pub(super) next_task_ms: u64,
    pub(super) mark_sweep: MarkSweep,
    pub(super) counts: Counts,
}

impl Core {
    /// Starts a replica on an empty store or on the store of an earlier incarnation.
    ///
    /// # Errors
    /// The stored clock cannot be read.
    pub fn open(options: Options, start: Start, now: Now, store: &mut dyn Store) -> Result<Self, Fault> {
        let mut state = match store.get(Table::Clock, STATE_KEY)? {
            Some(record) => State::resume(&record)?,
            None => State::new(now.wall_ms),
        };
        // With W = 1, no peer needs to have the writes of a dropped tail.
        let lacks_tail = state.dropped_tail != start.dropped_tail && options.write_quorum > 1;
        state.is_resuming &= state.data == start.data && !lacks_tail;
        (state.data, state.dropped_tail) = (start.data, start.dropped_tail);
        let incarnation = mix(mix(start.entropy, options.node.0), start.data.0);
        let mut core = Self {
            options,
            state,
            disk: Disk::default(),
            incarnation,
            started: now.mono,
            last_dot: Dot::default(),
            last_id: incarnation >> 24,
            others: Vec::new(),
            peers: BTreeMap::new(),
            joining: Joining::new(now.mono),
            unindexed: Vec::new(),
            copied_increments: BTreeMap::new(),
            attempts: BTreeMap::new(),
            writes: Writes::new(incarnation >> 24),
            reads: BTreeMap::new(),
            reads_after: Vec::new(),
            last_round: None,
            transfer: None,
            is_paused: false,
            is_disk_full: false,
            scrub: None,
            discard_from: Bytes::new(),
            chores: Self::CHORES_PER_TICK,
            next_task_ms: 0,
            mark_sweep: MarkSweep::Ended(now.mono),
            counts: Counts::default(),
        };
        if core.state.discarding {
            core.mark_sweep = MarkSweep::At(Bytes::new());
        }
        core.begin_era(now.wall_ms);
        core.list_peers(now.mono);
        Ok(core)
    }

    /// Processes one input and appends the resulting effects to `effects`.
    ///
    /// # Errors
    /// The store cannot be read. The runner must stop the replica.
    pub fn step(
        &mut self,
        now: Now,
        input: Input,
        store: &mut dyn Store,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Fault> {
        let step = &mut self.begin_step(now, store, effects);
        match input {
            Input::Tick => self.tick(step),
            Input::Flush => self.flush(step),
            Input::Persisted(id) => self.persisted(step, id),
            Input::Configuration(configuration) => {
                let membership = Membership {
                    version: configuration.version,
                    replicas: configuration.replicas,
                    in_sync: configuration.in_sync,
                    timeline: timeline_of(configuration.epoch),
                };
                self.configure(step, membership);
                Ok(())
            }
            Input::Alter(options) => {
                self.options = *options;
                Ok(())
            }
            Input::Message { from, message } => self.receive(step, from, &message),
            Input::Write { id, requests, deadline } => self.write(step, id, requests, deadline),
            Input::Read { id, request, deadline } => self.read(step, id, request, deadline),
        }
    }

    /// Whether the core has staged changes or messages to send.
    #[must_use]
    pub fn needs_flush(&self) -> bool {
        self.disk.dirty || self.writes.is_open() || self.peers.values().any(Peer::has_mail)
    }

    /// The core needs no tick before this time. Every other input can change it.
    #[must_use]
    pub fn next_tick(&self) -> Mono {
        let is_waiting = self.waiting() > 0 || self.transfer.is_some() || self.scrub.is_some();
        let is_changing = (!self.state.ready && !self.is_removed()) || self.is_leaving();
        let has_work = is_waiting || is_changing || self.has_chores() || self.peers.values().any(Peer::needs_ticks);
        match self.last_round {
            Some(last) if !has_work => last + self.round_interval(),
            _ => Mono(0),
        }
    }

    /// Whether the replica has taken over the data and serves requests.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.state.ready
    }

    /// The writes that the replica has seen, including those that are not durable yet.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.state.clock
    }

    /// The actor of the replica's own writes.
    #[must_use]
    pub fn actor(&self) -> DataId {
        self.last_dot.actor
    }

    /// Counts of events since the core started.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// What the replica stores.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.state.totals
    }

    /// The replica's view of itself and its group.
    #[must_use]
    pub fn status(&self, now: Mono) -> Status {
        Status {
            data: self.state.data,
            version: self.state.membership.version,
            ready: self.state.ready,
            accepts_writes: self.state.ready && !self.is_leaving() && self.reachable() >= self.write_quorum(),
            handed_over: self.has_handed_over(),
            staleness: self.fresh_at(now).map(|at| self.staleness(now, at)),
            actors: self.state.clock.actors().len(),
            indexed: self.unreported(),
            waiting: self.waiting(),
            peers: self.others.iter().filter_map(|node| self.peer_status(now, *node)).collect(),
            totals: self.state.totals,
            counts: self.counts,
        }
    }

    pub(super) fn waiting(&self) -> usize {
        self.attempts.len() + self.writes.waiting + self.reads.len()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn tick(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        self.tick_attempts(step)?;
        self.tick_writes(step);
        self.tick_reads(step)?;
        self.tick_membership(step);
        if self.state.discarding {
            return self.discard_page(step);
        }
        self.tick_repair(step)?;
        self.tick_scrub(step)?;
        self.sweep_marks(step, self.chores)?;
        self.collect(step, self.chores)
    }

    fn flush(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        if self.disk.dirty {
            self.sweep(step, Self::CHORES_PER_FLUSH)?;
            // A pass over the marks must overtake the new ones, however large the batches are.
            let added: usize = self.unindexed.iter().map(|((_, marks), _)| marks.len()).sum();
            self.sweep_marks(step, Self::CHORES_PER_FLUSH + 2 * added)?;
        }
        self.close_batch(step.now.mono);
        if self.disk.dirty {
            self.store_index(step);
            step.store.set(Table::Clock, STATE_KEY, Some(codec::encode(&self.state)));
            self.disk.written = self.disk.written.next();
            self.disk.dirty = false;
            self.disk.bases.push_back((self.disk.written, self.state.clock.base()));
            step.effects.push(Effect::Persist(self.disk.written));
        }
        self.send_mail(step);
        Ok(())
    }

    fn persisted(&mut self, step: &mut Step<'_>, id: WriteId) -> Result<(), Fault> {
        self.disk.persisted = self.disk.persisted.max(id);
        while let Some((_, base)) = self.disk.bases.pop_front_if(|(write, _)| *write <= id) {
            self.disk.base = base;
        }
        while let Some((_, to, body)) = self.disk.held.pop_front_if(|(write, ..)| *write <= id) {
            self.peer(to).post(body);
        }
        self.complete_persisted_writes(step);
        self.join(step);
        let released: Vec<_> = self.reads_after.extract_if(.., |(write, _)| *write <= id).collect();
        released.into_iter().try_for_each(|(_, id)| self.resume_read(step, id))
    }

    fn receive(&mut self, step: &mut Step<'_>, from: NodeId, message: &Message) -> Result<(), Fault> {
        let mut rest = message.0.clone();
        let Some(mut header) = codec::take::<Header>(&mut rest).ok().filter(|_| from != self.options.node) else {
            return Ok(());
        };
        if let Some(membership) = header.membership.take() {
            self.adopt(step, membership);
        }
        let peer = self.peer(from);
        (peer.heard, peer.version) = (Some(step.now.mono), header.version);
        let is_silent = peer.is_silent;
        let is_outdated = header.version > self.state.membership.version;
        if is_silent || is_outdated {
            self.probe_soon(step.now.mono, from);
        }
        if is_outdated {
            // The probe shows the old version to the sender, which then includes its configuration.
            return Ok(());
        }
        if !self.share_timeline(step, from, header.timelines) {
            return Ok(());
        }
        // Only a member may make this replica discard its data. A takeover would not wait to copy from another sender.
        let is_current_member = header.version == self.state.membership.version && self.is_in_sync(from);
        let is_trusted = is_current_member || header.forgotten <= self.state.clean();
        if is_trusted {
            self.follow_eras(step, &header);
        }
        while !rest.is_empty() && !self.state.discarding {
            match codec::take(&mut rest) {
                Ok(body) if is_trusted => self.receive_body(step, from, &header, body)?,
                Ok(Body::Probe(probe)) => self.on_probe(step, from, probe),
                Ok(_) => {}
                Err(_) => break,
            }
        }
        Ok(())
    }

    fn receive_body(&mut self, step: &mut Step<'_>, from: NodeId, header: &Header, body: Body) -> Result<(), Fault> {
        match body {
            Body::Store { id, objects } => return self.on_store(step, from, header, id, &objects),
            Body::Stored { id, responder } => self.on_stored(step, from, id, responder),
            Body::Get { id, wants_base, keys } => return self.on_get(step, from, id, wants_base, keys),
            Body::Got(page) => return self.on_got(step, from, header, &page),
            Body::Fetch(fetch) => return self.on_fetch(step, from, &fetch),
            Body::Fetched(page) => return self.on_fetched(step, from, header, &page),
            Body::Inquire { id, marks } => return self.on_inquire(step, from, id, marks),
            Body::Known(known) => return self.on_known(step, from, header, &known),
            Body::Probe(probe) => self.on_probe(step, from, probe),
            Body::Report(report) => self.on_report(step, from, report),
            Body::Pull { id, clock } => return self.on_pull(step, from, id, &clock),
            Body::Pulled { id, objects } => return self.on_pulled(step, from, header, id, &objects),
        }
        Ok(())
    }
}
