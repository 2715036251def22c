//! Checks requests before they reach the core, and adds receipts to the core's responses. A request that fails a check
//! was not applied.

use super::LeaderlessService;
use crate::context::NodeContext;
use crate::event::{Observation, RequestId};
use crate::kv::scan_bounds;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::key::{validate_keys, validate_writes};
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_replication::leaderless::{self, Core, Input, Reply, StoredBytes};
use fulcrum_types::budget::{Budget, Share};
use fulcrum_types::{
    Answer, Answered, Epoch, Fsync, GroupRequest, Index, Level, Mode, Mono, MoveAnswer, Now, Operation, Query,
    QuorumReceipt, ReadRequest, Receipt, RequestError, Role, Siblings, Slot, SlotSet, StalenessBasis, WriteRequest,
};
use std::time::Duration;

/// The node fails a request this long after its deadline. The core answers earlier, and its error names the cause.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// Limits for the stored data that the writes of one request handle in one step of the event loop.
const STORED_MAX: StoredBytes = StoredBytes { read: 64 * 1024 * 1024, rewritten: 8 * 1024 * 1024 };
/// Limit for the large objects of the gets that a replica has started and not answered. Writes have the same limit.
const LARGE_OBJECTS_BYTES: usize = 8 * 1024 * 1024;

/// The gets or the writes of large objects that are in flight. Each loads its objects again whenever it asks the peers,
/// and so does each peer. Hundreds of them would stall the event loops of all replicas.
pub(super) struct LargeRequests {
    budget: Budget,
    /// Size of the latest one. A throttled get reports it, so that its router waits for that much memory.
    latest_bytes: usize,
}

impl Default for LargeRequests {
    fn default() -> Self {
        Self { budget: Budget::new(LARGE_OBJECTS_BYTES), latest_bytes: 0 }
    }
}

impl LargeRequests {
    fn count(&mut self, bytes: usize) -> Share {
        self.latest_bytes = bytes;
        self.budget.take(bytes)
    }
}

/// A request that the core has not answered yet.
pub(super) struct PendingRequest {
    arrived: Mono,
    level: Level,
    kind: RequestKind,
    /// See [`LargeRequests`].
    _share: Option<Share>,
}

enum RequestKind {
    Write,
    /// The slot and the length of each key.
    Get(Vec<(Slot, usize)>),
    Scan(Box<SlotSet>),
}

impl PendingRequest {
    pub(super) fn is_write(&self) -> bool {
        matches!(self.kind, RequestKind::Write)
    }
}

impl LeaderlessService {
    /// Validates and starts a request. [`NodeContext::admit`] has already run the checks that do not depend on the
    /// group.
    pub(crate) fn request(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        request: GroupRequest,
    ) -> Result<(), ReplicaFault> {
        let deadline = now.mono + request.deadline;
        if let Err(error) = self.check_request(node, &request) {
            node.reply(id, Err(error));
            return Ok(());
        }
        if let Operation::Write(requests) = &request.operation
            && let Some(error) = self.check_rewrites(node, requests)?
        {
            node.reply(id, Err(error));
            return Ok(());
        }
        let core_id = leaderless::RequestId(id.0);
        let admitted = match request.operation {
            Operation::Write(requests) => self.admit_writes(node, now.mono, &requests).map(|()| {
                let id = core_id;
                (Level::Eventual, RequestKind::Write, Input::Write { id, requests, deadline })
            }),
            Operation::Read(mut request) => self.admit_read(node, &mut request).map(|kind| {
                let id = core_id;
                (request.level, kind, Input::Read { id, request, deadline })
            }),
            Operation::Move(operation) => return self.admit_move(node, now, id, deadline, *operation),
            Operation::Cut(_) | Operation::Transaction(_) | Operation::Outcome { .. } => Err(self.has_no_log()),
        };
        let (level, kind, input) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                node.reply(id, Err(error));
                return Ok(());
            }
        };
        let request = PendingRequest { arrived: now.mono, level, kind, _share: None };
        self.start_request(node, now, id, request, input)?;
        if self.requests.contains_key(&id) {
            node.requests.insert(id, self.id, deadline + DEADLINE_MARGIN);
        }
        Ok(())
    }

    /// Reads the records that a request will need.
    pub(crate) fn prefetch_request(
        &mut self,
        node: &mut NodeContext,
        operation: &Operation,
    ) -> Result<(), ReplicaFault> {
        if let Operation::Move(operation) = operation {
            return self.prefetch_move(node, &operation.request);
        }
        let mut bounded = None;
        if let Operation::Read(request @ ReadRequest { query: Query::Scan(_), .. }) = operation {
            let mut request = request.clone();
            bounded = self.admit_read(node, &mut request).is_ok().then_some(Operation::Read(request));
        }
        self.with_core(node, |_, store| Core::prefetch_request(bounded.as_ref().unwrap_or(operation), store))
    }

    /// Passes a request to the core, unless it is a get and too many large ones are in flight.
    fn start_request(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        request: PendingRequest,
        input: Input,
    ) -> Result<(), ReplicaFault> {
        let (is_get, is_write) = (matches!(request.kind, RequestKind::Get(_)), request.is_write());
        if is_get && self.large_gets.budget.is_spent() {
            node.reply(id, Err(RequestError::throttled(self.large_gets.latest_bytes)));
            return Ok(());
        }
        self.requests.insert(id, request);
        self.records.loaded_bytes = 0;
        self.step(node, now, input)?;
        let bytes = self.records.loaded_bytes;
        let large = if is_get { &mut self.large_gets } else { &mut self.large_writes };
        let share = (bytes > 0 && (is_get || is_write)).then(|| large.count(bytes));
        match self.requests.get_mut(&id) {
            Some(waiting) => waiting._share = share,
            None => node.replied.extend(share),
        }
        Ok(())
    }

    fn check_request(&self, node: &NodeContext, request: &GroupRequest) -> Result<(), RequestError> {
        if self.keyspace.id != request.keyspace || self.has_outdated_map(node) {
            return Err(wrong_group(node));
        }
        self.keyspace.check_operation(&request.operation)?;
        if self.is_stopping { Err(RequestError::NotReady) } else { Ok(()) }
    }

    /// Returns the error for writes that would read too much, or store and send too many siblings again. A delete of a
    /// few bytes can cost 12 MiB.
    fn check_rewrites(
        &mut self,
        node: &mut NodeContext,
        requests: &[WriteRequest],
    ) -> Result<Option<RequestError>, ReplicaFault> {
        let is_busy =
            self.large_writes.budget.is_spent() || node.io.store.pending_bytes() > node.settings.staged_bytes_max / 8;
        if !is_busy && matches!(requests, [request] if request.ops.len() == 1) {
            return Ok(None);
        }
        // A throttled request returns many times, so its check must stop early.
        let rewritten = if is_busy { LARGE_BYTES } else { STORED_MAX.rewritten };
        let limit = StoredBytes { rewritten, ..STORED_MAX };
        let ops = requests.iter().flat_map(|request| &request.ops);
        let bytes = self.with_core(node, |core, store| core.stored_bytes(ops, limit, store))?;
        let reason = if bytes.read > limit.read {
            format!("the keys hold more than {} bytes; no write was applied; split the batch", limit.read)
        } else if bytes.rewritten <= rewritten {
            return Ok(None);
        } else if is_busy {
            return Ok(Some(RequestError::throttled(bytes.rewritten)));
        } else {
            format!(
                "the writes leave more than {rewritten} bytes of siblings in place; none was applied; split the batch, \
                 or send the contexts of the keys"
            )
        };
        Ok(Some(RequestError::Invalid { reason }))
    }

    fn has_no_log(&self) -> RequestError {
        let reason = format!(
            "{} is leaderless and has no log; the request was not applied; use a sync, async, raft or paxos keyspace",
            self.id
        );
        RequestError::Invalid { reason }
    }

    fn admit_writes(&self, node: &NodeContext, now: Mono, requests: &[WriteRequest]) -> Result<(), RequestError> {
        let mut ops = requests.iter().flat_map(|request| &request.ops);
        validate_writes(ops.clone())?;
        // The write would wait for the disk. The router sends it to another replica instead.
        if !self.disk_healthy {
            return Err(RequestError::NotReady);
        }
        node.check_room(self.id, ops.clone().map(|op| &op.mutation))?;
        ops.try_for_each(|op| {
            let slot = self.keyspace.slot_of(&op.key);
            self.check_slot(node, slot)?;
            let bytes = || op.key.len() + op.mutation.value().map_or(0, Bytes::len);
            self.hot_slots.count(now, || (slot, bytes()));
            Ok(())
        })
    }

    /// Checks a read, and fills in its defaults.
    fn admit_read(&self, node: &NodeContext, request: &mut ReadRequest) -> Result<RequestKind, RequestError> {
        let kind = match &mut request.query {
            Query::Get { keys, .. } => {
                validate_keys(keys)?;
                RequestKind::Get(keys.iter().map(|key| (self.keyspace.slot_of(key), key.len())).collect())
            }
            Query::Scan(scan) => {
                (scan.limit, scan.max_bytes) = scan_bounds(scan.limit, scan.max_bytes);
                let slots = request.slots.get_or_insert_with(|| Box::new(self.mapped_slots));
                RequestKind::Scan(slots.clone())
            }
            Query::Current(_) | Query::Changes(_) => return Err(self.has_no_log()),
        };
        self.check_read_slots(node, &kind)?;
        Ok(kind)
    }

    fn check_slot(&self, node: &NodeContext, slot: Slot) -> Result<(), RequestError> {
        match self.served_slots.contains(slot) {
            true => Ok(()),
            false if self.mapped_slots.contains(slot) => Err(RequestError::SlotMoving),
            false => Err(wrong_group(node)),
        }
    }

    fn check_read_slots(&self, node: &NodeContext, kind: &RequestKind) -> Result<(), RequestError> {
        match kind {
            RequestKind::Write => Ok(()),
            RequestKind::Get(keys) => keys.iter().try_for_each(|(slot, _)| self.check_slot(node, *slot)),
            RequestKind::Scan(slots) if slots.is_subset(&self.served_slots) => Ok(()),
            RequestKind::Scan(slots) if slots.is_subset(&self.mapped_slots) => Err(RequestError::SlotMoving),
            RequestKind::Scan(_) => Err(wrong_group(node)),
        }
    }

    /// Sends the core's response, unless the request was cancelled or has expired.
    pub(super) fn reply(
        &mut self,
        node: &mut NodeContext,
        now: Mono,
        id: RequestId,
        result: Result<Reply, RequestError>,
    ) {
        let Some(request) = self.requests.remove(&id) else {
            return;
        };
        // The slots of a read can have left the group while the read waited.
        let result = self.check_read_slots(node, &request.kind).and(result).and_then(|reply| {
            let share = node.hold_result(&reply.answer)?;
            node.replied.extend(share);
            self.count(node, now, &request, &reply.answer);
            Ok(self.answered(node, now, &request, reply))
        });
        match result {
            Ok(answered) if answered.receipt.basis == StalenessBasis::Repair => {
                node.requests.remove(id);
                self.evaluated_reads.push((id, now, answered));
            }
            result => node.reply(id, result),
        }
    }

    /// Sends the responses whose staleness bound depends on this node's clock, with a fresh reading of that clock. The
    /// event loop can stall after it has read the clock, and then handle a request that arrived much later.
    pub(crate) fn release(&mut self, node: &mut NodeContext, now: Mono) {
        for (id, evaluated, mut answered) in self.evaluated_reads.drain(..) {
            let (added, level) = (self.options.with_drift(now.since(evaluated)), answered.receipt.achieved);
            let bound = answered.receipt.staleness.map(|bound| bound + added);
            answered.receipt.staleness = bound;
            let result = match level {
                Level::Bounded(asked) if bound > Some(asked) => {
                    let hint = None;
                    Err(RequestError::CannotServe { level, bound, hint })
                }
                _ => Ok(answered),
            };
            node.reply(id, result);
        }
    }

    fn count(&self, node: &mut NodeContext, now: Mono, request: &PendingRequest, answer: &Answer) {
        let bytes = |found: &Siblings| found.values.iter().map(|sibling| sibling.value.len()).sum::<usize>();
        match (&request.kind, answer) {
            (RequestKind::Get(keys), Answer::Objects(objects)) => {
                for ((slot, key_bytes), found) in keys.iter().zip(objects) {
                    self.hot_slots.count(now, || (*slot, key_bytes + bytes(found)));
                    if let siblings @ 2.. = found.values.len() {
                        let group = self.id;
                        node.observe(Observation::SiblingsRead { group, siblings });
                    }
                }
            }
            (_, Answer::ObjectRows { rows, .. }) => {
                for (key, found) in rows {
                    let describe = || (self.keyspace.slot_of(key), key.len() + bytes(found));
                    self.hot_slots.count(now, describe);
                }
            }
            _ => node.last_write = Some(now),
        }
    }

    /// Adds a receipt to the response to a step of a slot move.
    pub(super) fn move_answered(&self, node: &NodeContext, now: Mono, answer: MoveAnswer) -> Answered {
        let request =
            PendingRequest { arrived: now, level: Level::Eventual, kind: RequestKind::Get(Vec::new()), _share: None };
        let reply = Reply {
            answer: Answer::Move(Box::new(answer)),
            achieved: request.level,
            replicas: vec![node.io.node],
            quorum: QuorumReceipt::default(),
            staleness: None,
            basis: StalenessBasis::None,
            rounds: 0,
        };
        self.answered(node, now, &request, reply)
    }

    fn answered(&self, node: &NodeContext, now: Mono, request: &PendingRequest, mut reply: Reply) -> Answered {
        reply.replicas.sort_unstable();
        let receipt = Receipt {
            mode: Mode::Leaderless,
            asked: request.level,
            achieved: reply.achieved,
            lowered: None,
            group: self.id,
            replica: node.io.node,
            zone: node.zone(),
            role: Role::Peer,
            epoch: Epoch::ZERO,
            index: Index::ZERO,
            acknowledged_by: reply.replicas,
            durable: request.is_write() && self.keyspace.options.fsync == Fsync::Always,
            staleness: reply.staleness,
            basis: reply.basis,
            map_version: node.map_version(),
            rounds: reply.rounds,
            elapsed: now.since(request.arrived),
            quorum: Some(Box::new(reply.quorum)),
        };
        let answer = reply.answer;
        Answered { answer, receipt }
    }
}

fn wrong_group(node: &NodeContext) -> RequestError {
    let map_version = node.map_version();
    RequestError::WrongGroup { map_version }
}
