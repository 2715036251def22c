//! The part of a core that all its activities share: the stored data and the peers.
//!
//! Reads, writes and background work keep their own progress, and borrow the [`Replica`] for a step. This file has the
//! replica's role in its group, and its requests to peers. `objects` reads and stores objects. `merge` adds the objects
//! of peers, and `duplicates` removes the second copies of retried writes from them.
//!
//! The configuration lists a node in `replicas` if it should hold a replica, and in `in_sync` once it was admitted:
//!
//! | in `replicas` | in `in_sync` | the replica |
//! | --- | --- | --- |
//! | yes | no | takes over the data of the members |
//! | yes | yes | is a member, unless it has lost the listed data |
//! | no | yes | is leaving |
//! | no | no | is removed |

mod duplicates;
mod merge;
mod objects;
pub(super) mod transfer;

use super::actor::Actor;
use super::codec::mix;
use super::contract::{Counts, Effect, Fault, Options, Slots, Start, Store};
use super::dot_index::DotIndex;
use super::garbage::Schedule;
use super::membership::Membership;
use super::message::{Body, Entry, Objects, Probe, split_by_size};
use super::object::counter::DuplicateIncrement;
use super::peers::Peers;
use super::quorums::Quorums;
use super::state::DurableState;
use super::step::Step;
use super::time::GroupTime;
use crate::Room;
use bytes::Bytes;
use fulcrum_types::{Member, Mono, NodeId, Now, RequestError};
use std::collections::BTreeMap;
use transfer::Transfers;

pub(super) use objects::StoredObject;

/// The ids of requests to peers start at a random number of this many bits, so that old responses match nothing.
const FIRST_ID_BITS: u32 = 40;

/// The data and the peers of a replica. The types of the public fields keep their own invariants.
#[derive(Debug)]
pub(super) struct Replica {
    pub options: Options,
    pub slots: Slots,
    /// The room on this node's disk.
    pub room: Room,
    pub state: DurableState,
    /// Issues the ids of this replica's writes.
    pub actor: Actor,
    pub peers: Peers,
    /// Maps recent writes to their keys, for repair.
    pub index: DotIndex,
    /// The keys with garbage that is due at a certain time.
    pub schedule: Schedule,
    /// The running repair or full copy.
    pub transfers: Transfers,
    pub counts: Counts,
    /// A random number that names this run of the core.
    incarnation: u64,
    /// The last id of a request to peers.
    last_id: u64,
    /// The replica's own writes since the last batch.
    unsent: Vec<Entry>,
    /// The increments of which the current step has found two copies, by key.
    duplicate_increments: BTreeMap<Bytes, Vec<DuplicateIncrement>>,
}

impl Replica {
    /// Reads the durable state, and starts a new actor.
    pub fn open(options: Options, start: &Start, now: Now, store: &mut dyn Store) -> Result<Self, Fault> {
        let incarnation = mix(mix(start.entropy, options.node.0), start.data.0);
        let mut state = DurableState::open(&options, start, now.wall_ms, store)?;
        let actor = Actor::start(&mut state, incarnation, now.wall_ms);
        let mut peers = Peers::default();
        peers.configure(now.mono, options.node, &state);

        Ok(Self {
            options,
            slots: Slots::default(),
            room: Room::Ample,
            state,
            actor,
            peers,
            index: DotIndex::default(),
            schedule: Schedule::default(),
            transfers: Transfers::default(),
            counts: Counts::default(),
            incarnation,
            last_id: incarnation >> (u64::BITS - FIRST_ID_BITS),
            unsent: Vec::new(),
            duplicate_increments: BTreeMap::new(),
        })
    }

    /// Begins a step at the moment when this replica's clocks show `own`.
    pub fn begin_step<'a>(&self, own: Now, store: &'a mut dyn Store, effects: &'a mut Vec<Effect>) -> Step<'a> {
        let GroupTime { wall_ms, passed_ms } = GroupTime::at(own, &self.peers, &self.options);
        Step { now: Now { wall_ms, ..own }, own_wall_ms: own.wall_ms, passed_ms, store, effects }
    }

    pub fn membership(&self) -> &Membership {
        &self.state.membership
    }

    pub fn quorums(&self) -> Quorums<'_> {
        Quorums::new(&self.options, &self.state, &self.peers)
    }

    /// The entry of `in_sync` that names this replica with its current data.
    pub fn as_member(&self) -> Member {
        Member::new(self.options.node, self.state.data)
    }

    pub fn is_member(&self) -> bool {
        self.membership().in_sync.contains(&self.as_member())
    }

    /// Whether `in_sync` lists this node, possibly with data that it has lost.
    pub fn is_in_sync(&self) -> bool {
        self.membership().is_in_sync(self.options.node)
    }

    /// Whether placement has asked this member to leave. It then acknowledges no more writes.
    pub fn is_leaving(&self) -> bool {
        !self.membership().replicas.contains(&self.options.node) && self.is_in_sync()
    }

    pub fn is_removed(&self) -> bool {
        !self.membership().contains(self.options.node)
    }
}

/// Messages to peers.
impl Replica {
    pub fn last_id(&self) -> u64 {
        self.last_id
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Asks all members, so that a dead one causes no pause.
    pub fn ask_members(&mut self, now: Mono, body: &Body) {
        let body = body.encode();
        for member in self.state.membership.members_except(self.options.node) {
            self.peers.entry(member.node).ask(now, body.clone());
        }
    }

    /// Posts a body for the next flush. Returns its size.
    pub fn post(&mut self, to: NodeId, body: &Body) -> u64 {
        let body = body.encode();
        let size = body.len() as u64;
        self.peers.entry(to).post(body);
        size
    }

    /// Posts a body once everything is durable that is staged now. Returns its size.
    pub fn post_when_durable(&mut self, to: NodeId, body: &Body) -> u64 {
        let barrier = self.state.barrier();
        if self.state.is_durable(barrier) {
            return self.post(to, body);
        }

        let body = body.encode();
        let size = body.len() as u64;
        self.peers.post_after(barrier, to, body, self.options.waiting_max);
        size
    }

    /// Adds the current floor, the writes that every replica has, to entries. Stored objects omit it from their
    /// contexts, so it must not have risen since the entries were read.
    pub fn with_floor(&self, entries: Vec<Entry>) -> Objects {
        Objects { floor: self.state.floor.clone(), entries }
    }

    /// Like [`Self::with_floor`], in parts that fit into messages. There is at least one part.
    pub fn parts_with_floor(&self, entries: Vec<Entry>) -> Vec<Objects> {
        split_by_size(entries, Entry::size).into_iter().map(|part| self.with_floor(part)).collect()
    }

    /// Fails unless `required` members answer. It then probes the peers, so that a retry finds those that are back.
    pub fn require_reachable(&mut self, now: Mono, required: usize) -> Result<(), RequestError> {
        if self.quorums().reachable() < required {
            self.probe_all_if_due(now);
            return Err(self.quorums().no_quorum(required));
        }
        Ok(())
    }

    /// Asks a peer for a report.
    pub fn probe(&mut self, now: Mono, node: NodeId) {
        let body = Body::Probe(Probe { incarnation: self.incarnation, sent: now }).encode();
        self.counts.repair_bytes += body.len() as u64;
        self.peers.entry(node).probe(now, body);
    }

    /// Probes a peer, unless the last probe was sent less than `retry_after` ago.
    pub fn probe_if_due(&mut self, now: Mono, node: NodeId) {
        if !self.peers.entry(node).was_probed_within(now, self.options.retry_after) {
            self.probe(now, node);
        }
    }

    pub fn probe_all_if_due(&mut self, now: Mono) {
        for node in self.peers.repair_partners(&self.state) {
            self.probe_if_due(now, node);
        }
    }

    /// Whether this incarnation has sent a probe. The time in an earlier one's probe is from another monotonic clock.
    pub fn has_sent(&self, probe: Probe) -> bool {
        probe.incarnation == self.incarnation
    }
}
