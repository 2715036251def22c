//! The step function of a leaderless replica. It passes each input to the part that owns the affected state.
//!
//! The submodules have the procedures that involve several parts, such as a change of the configuration.
//!
//! Steps stage their records and queue their messages. [`Input::Flush`] then requests one disk write, and sends the
//! messages. Ticks drive timeouts and background work: repair, the scrub and garbage collection.
//!
//! [The parent module](super) defines actor, dot, clock and floor.

mod configuration;
mod copy;
mod disk_space;
mod invariants;
mod prefetch;
mod repair;
mod requests;
mod retirement;
mod rewrites;
mod splits;
#[cfg(test)]
mod tests;

use super::attempts::Attempt;
use super::clock::Clock;
use super::collect::{Collector, RECORDS_PER_FLUSH};
use super::contract::{Counts, Effect, Fault, Input, Message, Options, Start, Status, Store, Totals};
use super::forced_start::ForcedStart;
use super::handover::{Handover, has_handed_over};
use super::message::{Body, Header, Page};
use super::reads::{self, Reads};
use super::replica::Replica;
use super::scrub::Scrubber;
use super::step::Step;
use super::takeover::Takeover;
use super::writes::{self, Writes};
use super::{inquiry, pages};
use fulcrum_types::{DataId, Mono, NodeId, Now, WriteId, codec};
use std::collections::BTreeMap;

pub use rewrites::{StoredBytes, WriteTarget};
pub use splits::PeerTimes;

/// Maximum number of records that a tick of one replica processes for one kind of background work.
const RECORDS_PER_TICK: usize = 2048;
/// The same limit for all replicas of a thread together.
const RECORDS_PER_THREAD: usize = 4 * RECORDS_PER_TICK;

/// One replica of a leaderless group.
#[derive(Debug)]
pub struct Core {
    replica: Replica,
    /// Writes that wait for an inquiry, by its id.
    attempts: BTreeMap<u64, Attempt>,
    writes: Writes,
    reads: Reads,
    /// Decides when this replica has enough data to count for quorums.
    takeover: Takeover,
    forced_start: ForcedStart,
    /// Saves the last writes of replicas that leave the group.
    handover: Handover,
    scrubber: Scrubber,
    collector: Collector,
    started: Mono,
    /// Whether this incarnation was ready before a waiver. Its wait after the restart has then ended.
    was_ready_before_waiver: bool,
    /// When the replica last probed all peers.
    last_probe_round: Option<Mono>,
    /// This replica's share of [`RECORDS_PER_THREAD`].
    records_per_tick: usize,
}

impl Core {
    /// Starts a replica on an empty store or on the store of an earlier incarnation.
    ///
    /// # Errors
    /// The stored clock cannot be read.
    pub fn open(options: Options, start: Start, now: Now, store: &mut dyn Store) -> Result<Self, Fault> {
        options.assert_timers();
        let replica = Replica::open(options, &start, now, store)?;
        Ok(Self {
            attempts: BTreeMap::new(),
            writes: Writes::new(replica.last_id()),
            reads: Reads::default(),
            takeover: Takeover::new(now.mono),
            forced_start: ForcedStart::default(),
            handover: Handover::new(now.mono),
            scrubber: Scrubber::default(),
            collector: Collector::new(now.mono, &replica.state),
            started: now.mono,
            was_ready_before_waiver: false,
            last_probe_round: None,
            records_per_tick: RECORDS_PER_TICK,
            replica,
        })
    }

    /// Processes one input and appends the resulting effects to `effects`.
    ///
    /// # Errors
    /// The store cannot be read. The runner must stop the replica.
    ///
    /// # Panics
    /// A bug has broken an invariant of the core.
    pub fn step(
        &mut self,
        now: Now,
        input: Input,
        store: &mut dyn Store,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Fault> {
        let step = &mut self.replica.begin_step(now, store, effects);
        match input {
            Input::Tick => self.tick(step)?,
            Input::Flush => self.flush(step)?,
            Input::Persisted(id) => self.on_persisted(step, id)?,
            Input::Configuration(configuration) => {
                self.forced_start.confirm_configuration();
                self.configure(step, configuration.into());
            }
            Input::SavedConfiguration(configuration) => self.configure(step, configuration.into()),
            Input::Alter(options) => self.replica.options = *options,
            Input::ForceStart { checked } => self.force_start(step, checked),
            Input::Message { from, message } => self.receive(step, from, &message)?,
            Input::Write { id, requests, deadline } => self.write(step, id, requests, deadline)?,
            Input::Read { id, request, deadline } => self.read(step, id, request, deadline)?,
        }

        if let Err(violation) = self.check_cheap_invariants() {
            panic!("broken invariant in the leaderless group {}: {violation}", self.replica.options.group);
        }
        Ok(())
    }

    /// Whether the core has staged changes or messages to send.
    #[must_use]
    pub fn needs_flush(&self) -> bool {
        self.replica.state.is_dirty() || self.writes.has_open_batch(&self.replica) || self.replica.peers.have_outgoing()
    }

    /// The core needs no tick before this time. Every other input can change it.
    #[must_use]
    pub fn next_tick(&self) -> Mono {
        match self.last_probe_round {
            Some(last) if !self.has_work() => last + self.probe_interval(),
            _ => Mono(0),
        }
    }

    /// Tells the core how many replicas share its thread. Above 4, each does less background work per tick.
    pub fn share_thread(&mut self, replicas: usize) {
        self.records_per_tick = (RECORDS_PER_THREAD / replicas.max(1)).clamp(RECORDS_PER_FLUSH, RECORDS_PER_TICK);
    }

    /// Whether too many members have lost their data, so that the group waits for [`Input::ForceStart`].
    #[must_use]
    pub fn needs_forced_start(&self) -> bool {
        self.forced_start.is_needed(&self.replica)
    }

    /// Whether the replica has taken over the data and serves requests.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.replica.state.ready
    }

    /// The writes that the replica has seen, including those that are not durable yet.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.replica.state.clock
    }

    /// The actor of the replica's own writes.
    #[must_use]
    pub fn actor(&self) -> DataId {
        self.replica.actor.id()
    }

    /// The last timeline to which the replica was admitted. The runner must sync the write that changes it, even if the
    /// keyspace does not sync its writes.
    #[must_use]
    pub fn timeline(&self) -> DataId {
        self.replica.state.timelines.admitted
    }

    /// Counts of events since the core started.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.replica.counts
    }

    /// What the replica stores.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.replica.state.totals
    }

    /// The replica's view of itself and its group.
    #[must_use]
    pub fn status(&self, now: Mono) -> Status {
        let Replica { state, peers, counts, .. } = &self.replica;
        let quorums = self.replica.quorums();
        let peer_status = |node: &NodeId| Some(peers.get(*node)?.status(*node, state, self.started, now));
        let needs_forced_start = self.needs_forced_start();
        let may_write = state.ready && !self.replica.is_leaving() && !needs_forced_start;

        Status {
            data: state.data,
            version: state.membership.version,
            ready: state.ready,
            needs_forced_start,
            accepts_writes: may_write && quorums.reachable() >= quorums.write(),
            fenced_by: quorums.fenced_by().into_iter().flatten().collect(),
            handed_over: has_handed_over(&self.replica),
            staleness: quorums.staleness(now),
            actors: state.clock.actors().len(),
            indexed: state.writes_above_floor(),
            waiting: self.waiting(),
            peers: peers.configured().iter().filter_map(peer_status).collect(),
            totals: state.totals,
            counts: *counts,
        }
    }

    /// Whether anything needs a tick before the next round of probes.
    fn has_work(&self) -> bool {
        let replica = &self.replica;
        let is_waiting = self.waiting() > 0 || self.scrubber.is_running() || replica.peers.need_ticks();
        let is_repairing = replica.transfers.is_running() || replica.state.has_unlisted;
        let is_joining = !replica.state.ready && !replica.is_removed();
        is_waiting || is_repairing || is_joining || replica.is_leaving() || self.collector.has_work(replica)
    }

    /// Drives the timeouts of requests first, and then the background work.
    fn tick(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        self.tick_attempts(step)?;
        self.writes.tick(&mut self.replica, step);
        self.reads.tick(&mut self.replica, step)?;
        self.advance_takeover(step);
        self.handover.tick(&mut self.replica, step);

        // Repair waits until the store is empty, and then starts at once.
        if self.replica.state.discarding {
            self.last_probe_round = None;
            return self.collector.discard_page(&mut self.replica, step, self.records_per_tick);
        }

        self.tick_repair(step)?;
        self.scrubber.tick(&mut self.replica, step, self.records_per_tick)?;
        self.collector.tick(&mut self.replica, step, self.records_per_tick)
    }

    /// Requests one disk write for everything that the steps have staged, and sends the queued messages.
    fn flush(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        let replica = &mut self.replica;
        if replica.state.is_dirty() {
            self.collector.on_flush(replica, step)?;
        }
        self.writes.close_batch(replica, step.now.mono);
        replica.index.flush(&mut replica.state, step);
        replica.state.flush(step);
        replica.peers.send_outgoing(&replica.state, step.effects);
        Ok(())
    }

    fn on_persisted(&mut self, step: &mut Step<'_>, id: WriteId) -> Result<(), Fault> {
        self.replica.state.on_persisted(id);
        self.replica.peers.on_persisted(id);
        self.record_stored_configuration(step.now.mono);
        self.writes.on_persisted(&self.replica, step);
        self.advance_takeover(step);
        self.reads.on_persisted(&mut self.replica, step, id)
    }

    /// Handles the bodies of a message in order. A malformed part counts as lost, like everything after it.
    fn receive(&mut self, step: &mut Step<'_>, from: NodeId, message: &Message) -> Result<(), Fault> {
        if from == self.replica.options.node {
            return Ok(());
        }

        // The header can bring a newer configuration or timeline, which applies before the bodies.
        let mut rest = message.0.clone();
        let Ok(mut header) = codec::take::<Header>(&mut rest) else {
            return Ok(());
        };
        let is_usable = self.follow_sender(step, from, &mut header);
        if !is_usable {
            return Ok(());
        }

        // If the sender has forgotten actors without this replica, the replica must discard its data and copy it again.
        // Only a member may cause that, because the replica waits only for the data of members.
        let membership = self.replica.membership();
        let is_current_member = header.version == membership.version && membership.is_in_sync(from);
        let is_trusted = is_current_member || header.forgotten <= self.replica.state.clean_below();
        if is_trusted {
            self.follow_eras(step, &header);
        }

        // An untrusted sender gets only the answer to its probe.
        while !rest.is_empty() && !self.replica.state.discarding {
            let Ok(body) = codec::take(&mut rest) else { break };
            if is_trusted || matches!(body, Body::Probe(_)) {
                self.receive_body(step, from, &header, body)?;
            }
        }
        Ok(())
    }

    fn receive_body(&mut self, step: &mut Step<'_>, from: NodeId, header: &Header, body: Body) -> Result<(), Fault> {
        let replica = &mut self.replica;
        match body {
            // Requests of the peer.
            Body::Store { id, objects } => writes::store_for_peer(replica, step, from, header, id, &objects)?,
            Body::Get { id, wants_base, keys } => reads::answer_get(replica, step, from, id, wants_base, keys)?,
            Body::Fetch(fetch) => pages::answer_fetch(replica, step, from, &fetch)?,
            Body::Inquire { id, marks } => inquiry::answer(replica, step, from, id, marks)?,
            Body::Probe(probe) => repair::answer_probe(replica, step, from, probe),
            Body::Pull { id, clock } => repair::answer_pull(replica, step, from, id, &clock)?,

            // Responses to this replica.
            Body::Stored { id, responder } => self.writes.on_stored(replica, step, from, id, responder),
            Body::Got(page) => self.reads.on_get_response(replica, step, from, header, &page)?,
            Body::Fetched(page) => self.on_page(step, from, header, &page)?,
            Body::Known(known) => self.on_known_marks(step, from, header, &known)?,
            Body::Report(report) => self.on_report(step, from, report),
            Body::Pulled { id, objects } => self.on_pulled(step, from, header, id, &objects)?,
        }
        Ok(())
    }

    /// Passes a page to the full copy, the scrub or the scan that has asked for it.
    fn on_page(&mut self, step: &mut Step<'_>, from: NodeId, header: &Header, page: &Page) -> Result<(), Fault> {
        self.replica.peers.entry(from).on_response();
        if self.replica.transfers.awaits(from, page.id) {
            return self.on_copied_page(step, from, header, page);
        }
        self.scrubber.on_page(&mut self.replica, step, from, header, page)?;
        self.reads.on_page(&mut self.replica, step, from, header, page)
    }
}
