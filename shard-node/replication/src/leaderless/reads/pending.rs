//! The progress of one read. It passes these stages, and skips those that it does not need:
//!
//! 1. It asks the peers until their responses prove its level.
//! 2. It drafts the response from the local store.
//! 3. It inquires whether a version of the draft is the copy of a replaced request.
//! 4. It waits until the writes of the draft are durable.
//!
//! | level | proof |
//! | --- | --- |
//! | `eventual` | none |
//! | `session` | a read quorum has answered, and together has all writes of the session token |
//! | bounded staleness | repair has recently caught up with enough peers, or a complete quorum has answered |
//!
//! A *complete quorum* is large enough to have every acknowledged write. Every level needs one if the draft has a
//! *missing sibling*: a concurrent write that an object names, but that has not arrived.

use super::ReadError;
use super::draft::{Draft, DraftBuilder, KEPT_DRAFT_BYTES, ScanStep, load_objects};
use crate::leaderless::actor::{await_retirement, last_dot_below};
use crate::leaderless::attempts::invalid;
use crate::leaderless::contract::{Fault, Reply, RequestId};
use crate::leaderless::inquiry::Inquiry;
use crate::leaderless::message::{Body, Page};
use crate::leaderless::replica::Replica;
use crate::leaderless::step::Step;
use bytes::Bytes;
use fulcrum_types::{
    Direction, Dot, Level, Mode, Mono, NodeId, Now, Query, QuorumReceipt, ReadRequest, RequestError, ScanQuery,
    StalenessBasis, VersionVector, WriteId,
};
use std::time::Duration;

/// A read that waits for peers or for the disk.
#[derive(Debug)]
pub(super) struct PendingRead {
    request_id: RequestId,
    /// A scan's range shrinks after a round without rows.
    request: ReadRequest,
    deadline: Mono,
    waiting_since: Mono,
    /// Names the current round in messages. Responses to earlier rounds find no read.
    round_id: u64,
    /// When the replica last asked its peers in this round.
    asked_at: Option<Mono>,
    /// How often it has asked them in total.
    rounds: u32,
    /// The peers whose objects are merged.
    responders: Vec<NodeId>,
    /// The writes that the responders have reported to have, if the session needs them.
    responder_writes: VersionVector,
    /// The siblings that were missing when the replica began to ask its peers.
    sought_siblings: Vec<Dot>,
    inquiry: Inquiry,
    builder: DraftBuilder,
    draft: Option<Draft>,
}

/// How far a read has come.
pub(super) enum Progress {
    AwaitsPeers,
    AwaitsDisk(WriteId),
    Done(Reply),
}

/// What the level of a read requires at one moment.
struct Requirement {
    /// Number of replicas that must answer, including this one.
    replicas: usize,
    /// Whether the other conditions of the level hold.
    is_proved: bool,
}

impl PendingRead {
    pub fn new(request_id: RequestId, round_id: u64, request: ReadRequest, now: Mono, deadline: Mono) -> Self {
        Self {
            request_id,
            request,
            deadline,
            waiting_since: now,
            round_id,
            asked_at: None,
            rounds: 0,
            responders: Vec::new(),
            responder_writes: VersionVector::new(),
            sought_siblings: Vec::new(),
            inquiry: Inquiry::default(),
            builder: DraftBuilder::default(),
            draft: None,
        }
    }

    pub fn request_id(&self) -> RequestId {
        self.request_id
    }

    pub fn round_id(&self) -> u64 {
        self.round_id
    }

    /// The query, if this is a scan that has asked the peers for their pages.
    pub fn requested_scan(&self) -> Option<&ScanQuery> {
        match &self.request.query {
            Query::Scan(scan) if self.asked_at.is_some() => Some(scan),
            _ => None,
        }
    }

    pub fn end_scan_at(&mut self, boundary: Bytes, direction: Direction) {
        self.builder.end_scan_at(boundary, direction);
    }

    /// Drops the draft, because a peer's response may have changed its objects.
    pub fn discard_draft(&mut self) {
        self.draft = None;
        self.builder.forget_missing_siblings();
    }

    pub fn count_response(&mut self, from: NodeId, page: &Page) {
        self.responder_writes.merge(&page.base);
        if !self.responders.contains(&from) {
            self.responders.push(from);
        }
    }

    pub fn count_inquiry_response(&mut self, from: NodeId) {
        self.inquiry.add_responder(from);
    }

    /// Passes as many stages as possible, and sends the requests of the stage at which the read must wait.
    pub fn advance(&mut self, replica: &mut Replica, step: &mut Step<'_>) -> Result<Progress, ReadError> {
        if !replica.state.ready {
            return Err(RequestError::NotReady.into());
        }
        if step.now.mono >= self.deadline {
            return Err(RequestError::DeadlineExceeded.into());
        }

        loop {
            // Stage 1: ask the peers until the level is proved.
            let Some(required) = self.check_level(replica, step.now)? else {
                self.ask_peers(replica, step)?;
                return Ok(Progress::AwaitsPeers);
            };

            // A missing sibling, or the second round of a scan, needs another check of the level.
            if self.draft.is_none() {
                self.draft = self.build_draft(replica, step)?;
                if self.builder.lacks_sibling() {
                    continue;
                }
            }

            // Stages 3 and 4.
            if let Some(draft) = self.draft.take() {
                return Ok(self.reply_or_wait(replica, step, draft, required)?);
            }
        }
    }

    /// Reads the response from the local store. Returns `None` if a scan has found no row, and begins its second round.
    fn build_draft(&mut self, replica: &Replica, step: &mut Step<'_>) -> Result<Option<Draft>, ReadError> {
        let answer = match &mut self.request.query {
            Query::Get { keys, coalesced } => {
                let objects = load_objects(step, keys, *coalesced)?;
                self.builder.answer_get(replica, step, &objects)
            }
            Query::Scan(scan) => match self.builder.answer_scan(replica, step, scan, self.request.slots.as_deref())? {
                ScanStep::Page(answer) => answer,
                ScanStep::SecondRound(rest) => {
                    scan.range = rest;
                    self.restart_round();
                    self.responder_writes = VersionVector::new();
                    self.waiting_since = step.now.mono;
                    return Ok(None);
                }
            },
            Query::Current(_) | Query::Changes(_) | Query::Count(_) => return Err(unsupported_query()),
        };

        let covers_session = self.covers_session(replica);
        Ok(Some(self.builder.finish(replica, step.now.mono, answer, covers_session)))
    }

    /// Turns a draft into the response, unless it must wait for an inquiry or for the disk.
    fn reply_or_wait(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        draft: Draft,
        required: usize,
    ) -> Result<Progress, Fault> {
        // A peer that has answered may know that a version of the draft was replaced under another dot.
        if !draft.marks_to_check.is_empty() && !self.responders.is_empty() {
            if !draft.marks_to_check.is_subset(self.inquiry.marks()) {
                self.inquiry = Inquiry::new(draft.marks_to_check.clone());
            }
            if !self.is_inquiry_answered(replica) {
                self.draft = Some(draft);
                self.inquire(replica, step)?;
                return Ok(Progress::AwaitsPeers);
            }
        }

        // The client must not see a write that a crash of this replica could still lose.
        let write = draft.durable_after;
        if !replica.state.is_durable(write) {
            self.draft = Some(draft);
            return Ok(Progress::AwaitsDisk(write));
        }
        Ok(Progress::Done(self.build_reply(replica, step.now.mono, draft, required)))
    }

    /// Adds the receipt to a draft: the replicas that have answered, and the staleness that they prove.
    fn build_reply(&mut self, replica: &Replica, now: Mono, draft: Draft, required: usize) -> Reply {
        // A complete quorum has every acknowledged write. Otherwise the last repair bounds the staleness.
        let (staleness, basis) = if self.has_complete_quorum(replica) {
            (Some(Duration::ZERO), StalenessBasis::Quorum)
        } else if let Some(at) = draft.fresh_at {
            (Some(replica.options.with_drift(now.since(at))), StalenessBasis::Repair)
        } else {
            (None, StalenessBasis::None)
        };

        // This replica is one of those that have answered.
        let mut replicas = std::mem::take(&mut self.responders);
        replicas.push(replica.options.node);
        replicas.sort_unstable();

        let quorum = QuorumReceipt {
            required: required as u32,
            siblings: draft.siblings() as u32,
            clock: self.builder.take_clock(),
        };
        Reply {
            answer: draft.answer,
            achieved: self.request.level,
            replicas,
            quorum,
            staleness,
            basis,
            rounds: self.rounds,
        }
    }
}

/// The proof of the level.
impl PendingRead {
    /// Returns the number of replicas that the level requires, or `None` while the read must wait for more responses.
    fn check_level(&mut self, replica: &mut Replica, time: Now) -> Result<Option<usize>, RequestError> {
        let now = time.mono;
        self.forget_outdated_responses(replica);

        let requirement = self.apply_level(replica, now)?;
        let required = requirement.replicas.max(self.request.quorum as usize).max(1);
        if requirement.is_proved && self.responders.len() + 1 >= required {
            return Ok(Some(required));
        }

        // The read fails if waiting is unlikely to help, so that the router can try another replica.
        replica.require_reachable(now, required)?;
        let is_late = now.since(self.waiting_since) >= replica.options.catch_up_within;
        if !requirement.is_proved && (is_late || replica.quorums().reachable() == 1) {
            if self.request.level == Level::Session {
                self.retire_lost_actors(replica, time.wall_ms);
            }
            return Err(self.cannot_serve(replica, now));
        }
        Ok(None)
    }

    /// Stops counting the responses that no longer prove anything.
    fn forget_outdated_responses(&mut self, replica: &Replica) {
        // A removal can lower the quorum, so the response of a removed replica must no longer count.
        self.responders.retain(|node| replica.membership().is_in_sync(*node));

        // The peers may have answered before they had a sibling that is now missing.
        let lacks_new_sibling = self.builder.missing_siblings().iter().any(|dot| !self.sought_siblings.contains(dot));
        if lacks_new_sibling && !self.responders.is_empty() && self.has_complete_quorum(replica) {
            self.restart_round();
        }
    }

    /// Applies the rule of the read's level. Drops a draft that does not meet it.
    fn apply_level(&mut self, replica: &mut Replica, now: Mono) -> Result<Requirement, RequestError> {
        let has_all_siblings = !self.builder.lacks_sibling() || self.has_complete_quorum(replica);
        match self.request.level {
            Level::Eventual => Ok(Requirement { replicas: 1, is_proved: has_all_siblings }),
            Level::Session => {
                self.draft.take_if(|draft| !draft.covers_session);
                let covers_session = self.draft.is_some() || self.covers_session(replica);
                Ok(Requirement { replicas: replica.quorums().read(), is_proved: covers_session && has_all_siblings })
            }
            Level::Bounded(bound) => self.apply_staleness_bound(replica, now, bound),
            level @ (Level::Linearizable | Level::Snapshot) => {
                Err(RequestError::IllegalLevel { level, mode: Mode::Leaderless })
            }
        }
    }

    /// Drops a draft that is staler than `bound`, and probes the peers if the replica cannot prove that bound alone.
    fn apply_staleness_bound(
        &mut self,
        replica: &mut Replica,
        now: Mono,
        bound: Duration,
    ) -> Result<Requirement, RequestError> {
        let proved = Requirement { replicas: 1, is_proved: true };
        if self.has_complete_quorum(replica) {
            return Ok(proved);
        }

        // Recent reports can prove the bound without a message.
        let is_fresh = |at: Option<Mono>| at.is_some_and(|at| replica.options.with_drift(now.since(at)) <= bound);
        self.draft.take_if(|draft| !is_fresh(draft.fresh_at));
        if self.draft.is_some() || (!self.builder.lacks_sibling() && is_fresh(replica.quorums().fresh_at(now))) {
            return Ok(proved);
        }

        // This read needs a complete quorum. New reports can spare the next reads from that.
        replica.probe_all_if_due(now);
        match replica.quorums().complete() {
            Some(replicas) if replicas <= replica.quorums().reachable() => {
                Ok(Requirement { replicas, is_proved: false })
            }
            _ => Err(self.cannot_serve(replica, now)),
        }
    }

    /// Whether the replicas that have answered have every write that was acknowledged before the read began.
    fn has_complete_quorum(&self, replica: &Replica) -> bool {
        replica.quorums().complete().is_some_and(|quorum| self.responders.len() + 1 >= quorum)
    }

    /// Whether the replicas that have answered have every write that the session has seen.
    fn covers_session(&self, replica: &Replica) -> bool {
        let seen = &self.request.seen_clock;
        if seen.is_empty() || replica.state.durable_base().covers_all(seen) {
            return true;
        }
        let base = replica.state.clock.base();
        seen.iter().all(|dot| base.covers(dot) || self.responder_writes.covers(dot))
    }

    /// The session may depend on an actor that was lost with all its writes. Only a new era retires that actor.
    fn retire_lost_actors(&self, replica: &mut Replica, wall_ms: u64) {
        let seen = &self.request.seen_clock;
        for dot in seen.actors().chain([last_dot_below(seen.retired_below())]) {
            if !self.responder_writes.covers(dot) {
                await_retirement(&mut replica.state, dot.actor, wall_ms);
            }
        }
    }

    /// The error of a read that cannot prove its level. The probes improve the chances of a retry.
    fn cannot_serve(&self, replica: &mut Replica, now: Mono) -> RequestError {
        replica.probe_all_if_due(now);
        RequestError::CannotServe { level: self.request.level, bound: replica.quorums().staleness(now), hint: None }
    }
}

/// Requests to the peers.
impl PendingRead {
    fn restart_round(&mut self) {
        self.asked_at = None;
        self.responders.clear();
    }

    /// Asks all members for their objects, unless the last request left less than `retry_after` ago.
    fn ask_peers(&mut self, replica: &mut Replica, step: &mut Step<'_>) -> Result<(), ReadError> {
        let now = step.now.mono;
        if self.asked_at.is_some_and(|at| now.since(at) < replica.options.retry_after) {
            return Ok(());
        }
        let begins_round = self.asked_at.is_none();
        if begins_round {
            self.round_id = replica.next_id();
        }
        self.asked_at = Some(now);
        self.rounds += 1;

        // A get sends the digests of its objects, so that the peers return only those that differ.
        let covers_session = self.covers_session(replica);
        let body = match &mut self.request.query {
            Query::Get { keys, coalesced } => {
                // The peers usually have the same objects. An early draft then saves a second read of the store.
                let objects = load_objects(step, keys, *coalesced)?;
                let answer = self.builder.answer_get(replica, step, &objects);
                let draft = self.builder.finish(replica, now, answer, covers_session);
                self.draft = if draft.answer.read_bytes() <= KEPT_DRAFT_BYTES { Some(draft) } else { None };

                let keys = objects.into_iter().map(|(key, object)| (key, object.digest())).collect();
                Body::Get { id: self.round_id, wants_base: !covers_session, keys }
            }
            Query::Scan(scan) => Body::Fetch(self.builder.fetch_for(step, self.round_id, scan)?),
            Query::Current(_) | Query::Changes(_) | Query::Count(_) => return Err(unsupported_query()),
        };

        if begins_round {
            self.sought_siblings.extend(self.builder.missing_siblings());
        }
        replica.ask_members(now, &body);
        Ok(())
    }

    /// Sends or repeats the inquiry. It counts as a round of its own.
    fn inquire(&mut self, replica: &mut Replica, step: &mut Step<'_>) -> Result<(), Fault> {
        if !self.inquiry.is_sent() {
            self.round_id = replica.next_id();
            self.rounds += 1;
        }
        self.inquiry.send(replica, step, self.round_id)
    }

    /// Whether all responders of the read have answered its inquiry. Another peer can stand in for a silent one.
    fn is_inquiry_answered(&self, replica: &Replica) -> bool {
        let answered = self.inquiry.responders();
        let is_awaited = |node: &NodeId| !answered.contains(node) && replica.peers.is_reachable(*node);
        answered.len() >= self.responders.len() && !self.responders.iter().any(is_awaited)
    }
}

fn unsupported_query() -> ReadError {
    invalid("a leaderless group serves only gets and scans").into()
}
