//! Checks requests before they reach the core. A request that fails a check was not applied.
//!
//! Besides slots and sizes, the checks limit the stored data that requests touch. The core loads and stores the whole
//! object of a key, with all its concurrent values (siblings). A small request can therefore be expensive:
//!
//! - A batch of writes is invalid if it would touch more than [`STORED_MAX`].
//! - While the replica is busy with large objects, it *throttles* further requests, and their router retries them.

use super::LeaderlessService;
use crate::context::{Certainty, NodeContext, RequestEffect};
use crate::event::RequestId;
use crate::kv::scan_bounds;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::key::{bytes_of, validate_keys, validate_writes};
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_replication::leaderless::{self, Core, Input, StoredBytes, WriteTarget};
use fulcrum_types::budget::{Budget, Share};
use fulcrum_types::{
    GroupRequest, Level, Mono, NodeId, Now, Operation, Query, ReadRequest, RequestError, Slot, SlotSet, WriteRequest,
};
use std::time::Duration;

/// The node fails a request this long after its deadline. The core answers earlier, and its error names the cause.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// Limits for the stored data that the writes of one request handle in one step of the event loop.
const STORED_MAX: StoredBytes = StoredBytes { read: 64 * 1024 * 1024, rewritten: 8 * 1024 * 1024 };
/// Large writes are throttled once the staged bytes exceed their limit divided by this number.
const BUSY_DIVISOR: usize = 8;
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
    pub(super) arrived: Mono,
    pub(super) level: Level,
    pub(super) kind: RequestKind,
    /// Whether this is a read that may use sealed slots.
    pub(super) may_pass_seal: bool,
    /// Counts the request against its [`LargeRequests`] budget until the request is dropped.
    _share: Option<Share>,
}

pub(super) enum RequestKind {
    Write,
    /// The slot and the length of each key.
    Get(Vec<(Slot, usize)>),
    Scan {
        slots: Box<SlotSet>,
        /// The slot of the whole range, if it lies in one.
        only_slot: Option<Slot>,
    },
}

impl PendingRequest {
    fn new(arrived: Mono, level: Level, kind: RequestKind) -> Self {
        Self { arrived, level, kind, may_pass_seal: false, _share: None }
    }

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
        // Run the checks that come before the request's slots and sizes.
        let deadline = now.mono + request.deadline;
        self.core.set_rooms(|replica| node.room_of(replica));
        if let Err(error) = self.check_request(node, &request) {
            node.reply(id, Err(error));
            return Ok(());
        }
        if let Operation::Write(requests) = &request.operation
            && let Some(error) = self.stored_size_error(node, requests)?
        {
            node.reply(id, Err(error));
            return Ok(());
        }

        if let Some(error) = self.quota_refusal(node, &request.operation, now.mono, deadline)? {
            node.reply(id, Err(error));
            return Ok(());
        }

        // Reads and writes go to the core after their own checks.
        let core_id = leaderless::RequestId(id.0);
        match request.operation {
            Operation::Write(requests) => match self.admit_writes(node, now.mono, &requests) {
                Ok(()) => {
                    let pending = PendingRequest::new(now.mono, Level::Eventual, RequestKind::Write);
                    self.start_request(node, now, id, pending, Input::Write { id: core_id, requests, deadline })?;
                }
                Err(error) => node.reply(id, Err(error)),
            },
            Operation::Read(mut request) => match self.admit_read(node, &mut request) {
                Ok(kind) => {
                    let mut pending = PendingRequest::new(now.mono, request.level, kind);
                    pending.may_pass_seal = may_pass_seal(&request);
                    self.start_request(node, now, id, pending, Input::Read { id: core_id, request, deadline })?;
                }
                Err(error) => node.reply(id, Err(error)),
            },
            Operation::Scan(_) => unreachable!("the node divides a node scan into reads"),
            Operation::Cut(_) | Operation::Transaction(_) | Operation::Outcome { .. } => {
                node.reply(id, Err(self.no_log_error()))
            }
        }

        // A request that is already answered needs no timer.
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
        // A scan gets its default limits only with its admission.
        let mut bounded = None;
        if let Operation::Read(request @ ReadRequest { query: Query::Scan(_), .. }) = operation {
            let mut request = request.clone();
            if self.admit_read(node, &mut request).is_ok() {
                bounded = Some(Operation::Read(request));
            }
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
        let is_get = matches!(request.kind, RequestKind::Get(_));
        let is_write = request.is_write();
        if is_get && self.large_gets.budget.is_spent() {
            node.reply(id, Err(RequestError::throttled(self.large_gets.latest_bytes)));
            return Ok(());
        }

        self.requests.insert(id, request);
        // Reset the counter, so that it measures only this step.
        self.records.take_loaded_bytes();
        self.step(node, now, input)?;

        // The large objects that this step has read count until the response is sent. If the core has already answered,
        // the node holds the share.
        let share = match self.records.take_loaded_bytes() {
            0 => None,
            bytes if is_get => Some(self.large_gets.count(bytes)),
            bytes if is_write => Some(self.large_writes.count(bytes)),
            _ => None,
        };
        match self.requests.get_mut(&id) {
            Some(waiting) => waiting._share = share,
            None => node.reply_shares.extend(share),
        }
        Ok(())
    }

    fn check_request(&self, node: &NodeContext, request: &GroupRequest) -> Result<(), RequestError> {
        if self.keyspace.id != request.keyspace || self.ownership.has_outdated_map() {
            return Err(node.wrong_group());
        }
        self.keyspace.check_operation(&request.operation)?;

        // A read that asks the peers also stores their objects. The router sends such requests to another replica.
        let is_local =
            matches!(&request.operation, Operation::Read(read) if read.level == Level::Eventual && read.quorum <= 1);
        let lacks_room = !is_local && self.core.suspends(node.io.node);
        if self.is_stopping || lacks_room { Err(RequestError::NotReady) } else { Ok(()) }
    }

    /// Returns the error for writes that would read too much, or store and send too many siblings again. A delete of a
    /// few bytes can cost 12 MiB.
    fn stored_size_error(
        &mut self,
        node: &mut NodeContext,
        requests: &[WriteRequest],
    ) -> Result<Option<RequestError>, ReplicaFault> {
        // A single write on a replica that is not busy needs no measurement. The limits of one object bound it.
        let is_busy = self.large_writes.budget.is_spent()
            || node.io.store.pending_bytes() > node.settings.staged_bytes_max / BUSY_DIVISOR;
        let is_single_write = matches!(requests, [request] if request.ops.len() == 1);
        if !is_busy && is_single_write {
            return Ok(None);
        }

        // The measurement stops at the limit. A busy replica uses a low one, because a throttled request is retried
        // many times.
        let rewritten = if is_busy { LARGE_BYTES } else { STORED_MAX.rewritten };
        let limit = StoredBytes { rewritten, ..STORED_MAX };
        let ops = requests.iter().flat_map(|request| &request.ops);
        let bytes = self.with_core(node, |core, store| core.stored_bytes(ops, limit, store))?;

        // A batch above the fixed limits is invalid. One that only exceeds the limit of a busy replica is throttled.
        if bytes.read > limit.read {
            let reason = format!("the keys hold more than {} bytes; no write was applied; split the batch", limit.read);
            return Ok(Some(RequestError::Invalid { reason }));
        }
        if bytes.rewritten <= limit.rewritten {
            return Ok(None);
        }
        if is_busy {
            return Ok(Some(RequestError::throttled(bytes.rewritten)));
        }
        let reason = format!(
            "the writes leave more than {rewritten} bytes of siblings in place; none was applied; split the batch, \
             or send the contexts of the keys"
        );
        Ok(Some(RequestError::Invalid { reason }))
    }

    /// Returns the error for writes that the quota forbids or delays.
    fn quota_refusal(
        &mut self,
        node: &mut NodeContext,
        operation: &Operation,
        now: Mono,
        deadline: Mono,
    ) -> Result<Option<RequestError>, ReplicaFault> {
        let Operation::Write(requests) = operation else { return Ok(None) };
        if node.is_above_quota(&self.keyspace) {
            let effects = requests.iter().map(|request| self.effect_of(node, request));
            let effects = effects.collect::<Result<Vec<_>, _>>()?;
            if let Err(error) = node.check_quota(&self.keyspace, &effects, now, deadline) {
                // Another replica or group can have the values that this one lacks.
                let mut ops = requests.iter().flat_map(|request| &request.ops);
                let wrong_owner = ops.find_map(|op| self.check_slot(node, self.keyspace.slot_of(&op.key)).err());
                let unready = (!self.core.is_ready()).then_some(RequestError::NotReady);
                return Ok(Some(wrong_owner.or(unready).unwrap_or(error)));
            }
        }
        node.expect_tombstones(&self.keyspace, operation);
        Ok(None)
    }

    fn effect_of<'a>(
        &mut self,
        node: &mut NodeContext,
        request: &'a WriteRequest,
    ) -> Result<RequestEffect<'a>, ReplicaFault> {
        let mut effect = RequestEffect::default();
        for op in &request.ops {
            let (found_bytes, certainty) =
                match self.with_core(node, |core, store| core.target_of(request, op, store))? {
                    WriteTarget::Repeated => {
                        effect.add_exempt(bytes_of(op));
                        continue;
                    }
                    WriteTarget::Values(bytes) => (bytes, Certainty::Certain),
                    WriteTarget::Absent => (0, Certainty::Certain),
                    WriteTarget::Unseen => (0, Certainty::Possible),
                };
            effect.add_write(&op.key, &op.mutation, bytes_of(op), found_bytes, certainty);
        }
        Ok(effect)
    }

    fn no_log_error(&self) -> RequestError {
        let reason = format!(
            "{} is leaderless and has no log; the request was not applied; use a sync, async, raft or paxos keyspace",
            self.id
        );
        RequestError::Invalid { reason }
    }

    /// Checks the sizes and slots of writes, and that the disk can take them. Counts them towards the hot slots.
    fn admit_writes(&self, node: &NodeContext, now: Mono, requests: &[WriteRequest]) -> Result<(), RequestError> {
        let ops = requests.iter().flat_map(|request| &request.ops);
        validate_writes(ops.clone())?;

        // The write would wait for the disk. The router sends it to another replica instead.
        if !self.disk_healthy {
            return Err(RequestError::NotReady);
        }
        self.check_room(node, requests)?;

        for op in ops {
            let slot = self.keyspace.slot_of(&op.key);
            self.check_slot(node, slot)?;
            let bytes = op.key.len() + op.mutation.value().map_or(0, Bytes::len);
            self.hot_slots.count(now, || (slot, bytes));
            self.hot_slots.note_key(&op.key, bytes, || slot);
        }
        Ok(())
    }

    /// Checks the disks of the members that the writes need.
    fn check_room(&self, node: &NodeContext, requests: &[WriteRequest]) -> Result<(), RequestError> {
        let members = self.membership.configuration().in_sync.iter().map(|member| member.node);
        let mut needed: Vec<NodeId> = members.filter(|member| node.room_of(*member).is_full()).collect();

        // A suspended replica stores no deletes either, so it cannot complete a raised quorum.
        if let Some(&full) = needed.iter().find(|member| self.core.suspends(**member))
            && requests.iter().any(|request| request.quorum as usize > self.core.members_with_room())
        {
            return Err(RequestError::DiskFull { node: full });
        }
        needed.retain(|member| !self.core.suspends(*member));

        let mutations = requests.iter().flat_map(|request| &request.ops).map(|op| &op.mutation);
        match node.check_room(&needed, mutations) {
            Err(RequestError::DiskFull { .. }) if self.core.awaits_members_with_room() => Err(RequestError::NotReady),
            checked => checked,
        }
    }

    /// Checks a read, and fills in its defaults.
    fn admit_read(&self, node: &NodeContext, request: &mut ReadRequest) -> Result<RequestKind, RequestError> {
        let kind = match &mut request.query {
            Query::Get { keys, .. } => {
                validate_keys(keys)?;
                // The pending request does not keep its keys.
                for key in keys.iter() {
                    self.hot_slots.note_key(key, 0, || self.keyspace.slot_of(key));
                }
                RequestKind::Get(keys.iter().map(|key| (self.keyspace.slot_of(key), key.len())).collect())
            }
            Query::Scan(scan) => {
                (scan.limit, scan.max_bytes) = scan_bounds(scan.limit, scan.max_bytes);
                let slots = request.slots.get_or_insert_with(|| Box::new(*self.ownership.mapped()));
                let only_slot = self.keyspace.slot_of_range(&scan.range);
                RequestKind::Scan { slots: slots.clone(), only_slot }
            }
            Query::Current(_) | Query::Changes(_) => return Err(self.no_log_error()),
            Query::Count(_) => unreachable!("the node turns a count into a scan"),
        };
        self.check_read_slots(node, &kind, may_pass_seal(request))?;
        Ok(kind)
    }

    /// Checks that this replica serves a slot. A sealed slot is still mapped here, and its request can be retried.
    fn check_slot(&self, node: &NodeContext, slot: Slot) -> Result<(), RequestError> {
        if self.ownership.served().contains(slot) {
            Ok(())
        } else if self.ownership.mapped().contains(slot) {
            Err(RequestError::SlotMoving)
        } else {
            Err(node.wrong_group())
        }
    }

    /// Checks that this replica may answer a read, and returns whether that read needs sealed slots.
    pub(super) fn check_read_slots(
        &self,
        node: &NodeContext,
        kind: &RequestKind,
        may_pass_seal: bool,
    ) -> Result<bool, RequestError> {
        let is_within = |allowed: &SlotSet| match kind {
            RequestKind::Write => true,
            RequestKind::Get(keys) => keys.iter().all(|(slot, _)| allowed.contains(*slot)),
            RequestKind::Scan { slots, .. } => slots.is_subset(allowed),
        };

        if is_within(self.ownership.served()) {
            Ok(false)
        } else if may_pass_seal && is_within(&self.ownership.readable()) {
            Ok(true)
        } else if is_within(self.ownership.mapped()) {
            Err(RequestError::SlotMoving)
        } else {
            Err(node.wrong_group())
        }
    }
}

/// Whether a read may use sealed slots. Other levels, and any quorum, promise writes that only the child may have.
fn may_pass_seal(request: &ReadRequest) -> bool {
    request.level == Level::Eventual && request.quorum <= 1
}
