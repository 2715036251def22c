//! Replicates writes and waits for their quorum. The writes of one flush form a *batch*, which shares one message
//! and one acknowledgement per peer.
//!
//! 1. [`Writes::apply`] changes the local objects, and adds the request to the open batch.
//! 2. [`Writes::close_batch`] sends the batch to all peers, in several *parts* if it is large.
//! 3. Each peer acknowledges a part once it is durable there ([`store_for_peer`]).
//! 4. The client gets its response once a quorum of the members has all parts on disk.
//!
//! Nothing undoes a write that misses its deadline. Repair can still spread it, so its outcome is unknown.

use super::apply::apply;
use super::attempts::Attempt;
use super::contract::{Fault, Reply, RequestId};
use super::membership::Responder;
use super::message::{Body, Header, Objects};
use super::replica::Replica;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{
    Answer, Level, Member, Mono, NodeId, QuorumReceipt, RequestError, StalenessBasis, VersionVector, WriteId,
    WriteOutcome,
};
use std::collections::BTreeMap;

/// Write requests that are stored locally and wait for their quorum.
#[derive(Debug)]
struct PendingWrite {
    id: RequestId,
    deadline: Mono,
    /// The quorum that the requests ask for, or 0.
    requested_quorum: usize,
    results: Vec<Result<Vec<WriteOutcome>, RequestError>>,
    /// Rounds of messages before the writes were applied.
    rounds: u32,
    receipt: QuorumReceipt,
}

impl PendingWrite {
    /// The response of the node `own`, once `replicas` have stored the writes.
    fn into_reply(self, own: NodeId, quorum: usize, replicas: Vec<NodeId>) -> Reply {
        debug_assert!(
            replicas.len() >= self.requested_quorum.max(quorum),
            "an acknowledged write must have its quorum"
        );
        Reply {
            answer: Answer::Written(self.results),
            achieved: Level::Eventual,
            quorum: QuorumReceipt { required: self.requested_quorum.max(quorum) as u32, ..self.receipt },
            staleness: None,
            basis: StalenessBasis::None,
            rounds: if replicas == [own] { self.rounds } else { self.rounds + 1 },
            replicas,
        }
    }
}

/// The writes of one flush.
#[derive(Debug)]
struct Batch {
    /// Encoded bodies. Their ids count up from the id of the batch.
    parts: Vec<Bytes>,
    local_write: WriteId,
    /// Pairs of a peer and the id of a part that it has stored.
    acknowledgements: Vec<(Member, u64)>,
    pending: Vec<PendingWrite>,
    first_sent: Mono,
    last_sent: Mono,
}

impl Batch {
    fn is_acknowledged_by(&self, member: Member) -> bool {
        self.acknowledgements.iter().filter(|(peer, _)| *peer == member).count() == self.parts.len()
    }

    /// The current members that have the whole batch on their disks.
    fn durable_replicas(&self, replica: &Replica) -> Vec<NodeId> {
        let is_durable_on = |member: Member| {
            if member == replica.as_member() {
                replica.state.is_durable(self.local_write)
            } else {
                self.is_acknowledged_by(member)
            }
        };
        replica.membership().in_sync.iter().filter(|member| is_durable_on(**member)).map(|member| member.node).collect()
    }

    /// Repeats the batch to the members that have not acknowledged it, at doubling intervals.
    fn resend_if_due(&mut self, replica: &mut Replica, now: Mono) {
        let interval = self.last_sent.since(self.first_sent).max(replica.options.retry_after);
        if now.since(self.last_sent) < interval {
            return;
        }

        self.last_sent = now;
        let members = replica.state.membership.members_except(replica.options.node);
        for member in members.filter(|member| !self.is_acknowledged_by(*member)) {
            for part in &self.parts {
                replica.peers.entry(member.node).ask(now, part.clone());
            }
        }
    }
}

/// The writes that this replica has applied and not answered.
#[derive(Debug)]
pub(super) struct Writes {
    /// The requests of the next batch.
    open: Vec<PendingWrite>,
    /// By the id of their first part. Each has at least one pending write.
    batches: BTreeMap<u64, Batch>,
    next_id: u64,
    /// The last batch whose local write was seen to be durable.
    last_durable: u64,
    /// Number of pending writes in `open` and `batches`.
    waiting: usize,
}

impl Writes {
    /// The ids of the batches start after `last_id`.
    pub fn new(last_id: u64) -> Self {
        Self { open: Vec::new(), batches: BTreeMap::new(), next_id: last_id + 1, last_durable: last_id, waiting: 0 }
    }

    pub fn waiting(&self) -> usize {
        self.waiting
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.batches.is_empty()
    }

    pub fn has_open_batch(&self, replica: &Replica) -> bool {
        replica.has_unsent() || !self.open.is_empty()
    }

    /// Applies the writes of an attempt to the local objects. The response waits for the quorum.
    pub fn apply(&mut self, replica: &mut Replica, step: &mut Step<'_>, attempt: Attempt) -> Result<(), Fault> {
        let mut write = PendingWrite {
            id: attempt.id,
            deadline: attempt.deadline,
            requested_quorum: attempt.requested_quorum,
            results: Vec::with_capacity(attempt.requests.len()),
            // An inquiry was a round of messages.
            rounds: if attempt.has_inquiry() { 1 } else { 0 },
            receipt: QuorumReceipt { required: 0, siblings: 0, clock: VersionVector::new() },
        };

        // Each request has its own result. A request that was rejected earlier keeps its error.
        for request in attempt.requests {
            match request {
                Ok(changes) => {
                    let mut outcomes = Vec::with_capacity(changes.len());
                    for change in &changes {
                        outcomes.push(apply(replica, step, change, &mut write.receipt)?);
                    }
                    write.results.push(Ok(outcomes));
                }
                Err(error) => write.results.push(Err(error)),
            }
        }

        // The next flush sends the open batch.
        self.open.push(write);
        self.waiting += 1;
        Ok(())
    }

    /// Posts the open batch to all peers. They receive it while the local disk is still writing it. That is safe,
    /// because a restarted replica takes a new actor.
    pub fn close_batch(&mut self, replica: &mut Replica, now: Mono) {
        if !self.has_open_batch(replica) {
            return;
        }

        // Each part has an id of its own. The batch takes the id of its first part.
        let batch_id = self.next_id;
        let entries = replica.take_unsent();
        let suspended = replica.suspended_peers();
        let mut parts = Vec::new();
        for objects in replica.parts_with_floor(entries) {
            let part = Body::Store { id: Some(self.next_id), objects }.encode();
            self.next_id += 1;
            replica.peers.ask_all(now, &part, &suspended);
            parts.push(part);
        }

        // No client waits for the writes of garbage collection. Repair spreads them if they get lost.
        if self.open.is_empty() {
            return;
        }
        debug_assert!(!parts.is_empty(), "a batch without parts would count as stored on every peer");
        let batch = Batch {
            parts,
            // A batch that has changed nothing still needs a local write, because that write completes it.
            local_write: replica.state.request_write(),
            acknowledgements: Vec::new(),
            pending: std::mem::take(&mut self.open),
            first_sent: now,
            last_sent: now,
        };
        self.batches.insert(batch_id, batch);
    }

    /// Counts a peer's acknowledgement of the part `id`.
    pub fn on_stored(
        &mut self,
        replica: &mut Replica,
        step: &mut Step<'_>,
        from: NodeId,
        id: u64,
        responder: Responder,
    ) {
        replica.peers.entry(from).on_response();

        // Find the last batch that begins at or before this id.
        let Some((&batch_id, batch)) = self.batches.range_mut(..=id).next_back() else {
            return;
        };

        let acknowledgement = (Member::new(from, responder.data), id);
        let is_part_of_batch = id - batch_id < batch.parts.len() as u64;
        if is_part_of_batch && !batch.acknowledgements.contains(&acknowledgement) {
            batch.acknowledgements.push(acknowledgement);
            self.answer_if_stored(replica, step, batch_id);
        }
    }

    /// Answers the batches that have waited only for the local disk.
    pub fn on_persisted(&mut self, replica: &Replica, step: &mut Step<'_>) {
        while let Some((&id, batch)) = self.batches.range(self.last_durable + 1..).next()
            && replica.state.is_durable(batch.local_write)
        {
            self.last_durable = id;
            self.answer_if_stored(replica, step, id);
        }
    }

    /// Gives up writes at their deadlines, and repeats unanswered batches.
    pub fn tick(&mut self, replica: &mut Replica, step: &mut Step<'_>) {
        // A new configuration can have lowered the quorum. Writes also wait until enough replicas know about a removal.
        let ids: Vec<u64> = self.batches.keys().copied().collect();
        for id in ids {
            self.answer_if_stored(replica, step, id);
        }

        let now = step.now.mono;
        self.abandon_until(step, now);
        for batch in self.batches.values_mut() {
            batch.resend_if_due(replica, now);
        }
    }

    /// Answers all writes with an unknown outcome.
    pub fn abandon_all(&mut self, replica: &mut Replica, step: &mut Step<'_>) {
        self.close_batch(replica, step.now.mono);
        self.abandon_until(step, Mono(u64::MAX));
        debug_assert!(self.is_empty() && self.waiting == 0, "every write must have its response");
    }

    /// Answers the writes whose deadline is at most `until` with an unknown outcome.
    fn abandon_until(&mut self, step: &mut Step<'_>, until: Mono) {
        for batch in self.batches.values_mut() {
            for write in batch.pending.extract_if(.., |write| write.deadline <= until) {
                let reason = "too few replicas have confirmed the write in time; it can still spread".to_owned();
                step.reply(write.id, Err(RequestError::Unknown { reason }));
                self.waiting -= 1;
            }
        }
        self.batches.retain(|_, batch| !batch.pending.is_empty());
    }

    /// Answers the requests of a batch that have their quorum under the current configuration.
    fn answer_if_stored(&mut self, replica: &Replica, step: &mut Step<'_>, id: u64) {
        let Some(batch) = self.batches.get_mut(&id) else { return };
        let quorums = replica.quorums();
        let lacks_own_copy = quorums.needs_own_copy() && !replica.state.is_durable(batch.local_write);
        if quorums.fenced_by().is_some() || lacks_own_copy {
            return;
        }

        let quorum = quorums.write();
        let replicas = batch.durable_replicas(replica);
        for write in batch.pending.extract_if(.., |write| write.requested_quorum.max(quorum) <= replicas.len()) {
            step.reply(write.id, Ok(write.into_reply(replica.options.node, quorum, replicas.clone())));
            self.waiting -= 1;
        }

        if batch.pending.is_empty() {
            self.batches.remove(&id);
        }
    }
}

/// Merges a peer's writes. If they have an `id`, the replica acknowledges them once they are durable.
pub(super) fn store_for_peer(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    header: &Header,
    id: Option<u64>,
    objects: &Objects,
) -> Result<(), Fault> {
    if replica.lacks_room_for(from, id.is_some()) {
        return Ok(());
    }
    let Some(sender) = replica.sender(header, objects) else {
        return Ok(());
    };
    let ranges_before = replica.state.clock.range_count();
    let accepted = replica.merge_all(step, &sender, &objects.entries)?;
    let has_accepted_all = accepted == objects.entries.len();

    // A new gap in the clock shows that an earlier message is missing. A probe starts its repair.
    let clock = &replica.state.clock;
    let has_new_gap = clock.range_count() > ranges_before.max(clock.actors().len());
    if has_new_gap || !has_accepted_all {
        replica.probe_if_due(step.now.mono, from);
    }

    // A leaving replica acknowledges nothing, because its copy would no longer count for the quorum.
    if let Some(id) = id
        && has_accepted_all
        && !replica.is_leaving()
    {
        let stored = Body::Stored { id, responder: replica.state.responder() };
        replica.post_when_durable(from, &stored);
    }
    Ok(())
}
