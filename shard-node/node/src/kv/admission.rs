//! Validates requests before they reach the replication core. A request that fails a check was not applied.

use super::KeyValueService;
use super::read_table::{Read, ReadKind};
use super::transactions::Arrival;
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::state_machine::encode_writes;
use crate::log::ReplicaFault;
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_cluster::key::{validate_key, validate_keys, validate_writes};
use fulcrum_cluster::limits::{DEFAULT_SCAN_ROWS, MAX_CHANGES_BYTES, MAX_SCAN_BYTES, MAX_SCAN_ROWS};
use fulcrum_types::{
    Feature, GroupRequest, LogPosition, Mono, Now, Operation, Query, ReadRequest, RequestError, Selection, WriteOp,
    WriteRequest,
};
use std::collections::HashSet;

impl KeyValueService {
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
        // Reject the request if it names another keyspace. Also reject it if the group has changed to `async` but this
        // node's cluster map does not show that yet. The router's map may then be outdated too. If the group applied
        // the write, such a router would expect a stronger receipt than `async` gives and would withhold the response.
        // `WrongGroup` makes the router wait and retry instead.
        if self.keyspace.id != request.keyspace || self.map_promises_too_much() {
            let map_version = node.map_version();
            node.reply(id, Err(RequestError::WrongGroup { map_version }));
            return Ok(());
        }
        match request.operation {
            Operation::Read(read) => self.admit_read(node, now, id, deadline, read),
            Operation::Write(requests) => {
                match self.check_write_requests(node, &requests) {
                    Ok(()) => {
                        node.requests.insert(id, self.id, deadline);
                        self.count_writes(now.mono, &requests);
                        self.queue(id, now.mono, encode_writes(&requests), false);
                    }
                    Err(error) => node.reply(id, Err(error)),
                }
                Ok(())
            }
            Operation::Transaction(operation) => {
                let arrival = Arrival { id, now, deadline };
                self.admit_transaction(node, &arrival, operation)
            }
            Operation::Cut(operation) => {
                let arrival = Arrival { id, now, deadline };
                self.admit_cut(node, &arrival, operation)
            }
            Operation::Move(operation) => self.admit_move(node, &Arrival { id, now, deadline }, *operation),
            Operation::Outcome { key, slot } => {
                if let Err(error) = self.check_slot(node, slot) {
                    node.reply(id, Err(error));
                    return Ok(());
                }
                let level = self.mode().level_of_writes();
                let read = Read::new(now.mono, deadline, level, ReadKind::Outcome(key, slot));
                self.admitted_read(node, now, id, read)
            }
        }
    }

    fn admit_read(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        deadline: Mono,
        request: ReadRequest,
    ) -> Result<(), ReplicaFault> {
        let ReadRequest { level, seen, slots, mut query, .. } = request;
        let mapped = slots.as_deref().map_or(Ok(()), |slots| self.check_slots(node, slots));
        if let Err(error) = mapped.and_then(|()| self.check_query(node, &mut query)) {
            node.reply(id, Err(error));
            return Ok(());
        }
        let step = match &query {
            Query::Changes(step) => Some(step.clone()),
            _ => None,
        };
        let mut read = Read::new(now.mono, deadline, level, ReadKind::Query(query));
        (read.seen, read.slots) = (seen, slots);
        if let Some(step) = step {
            return self.admit_poll(node, now, id, read, step);
        }
        self.admitted_read(node, now, id, read)
    }

    /// Starts a read. Registers the deadline only if the read has to wait. Most reads are evaluated immediately.
    pub(super) fn admitted_read(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        read: Read,
    ) -> Result<(), ReplicaFault> {
        let deadline = read.deadline;
        self.start_read(node, now, id, read)?;
        if self.reads.is_waiting(id) {
            node.requests.insert(id, self.id, deadline);
        }
        Ok(())
    }

    /// Checks a query, and reduces limits that are too large.
    fn check_query(&self, node: &NodeContext, query: &mut Query) -> Result<(), RequestError> {
        match query {
            Query::Get { keys, .. } => self.check_keys(node, keys)?,
            Query::Scan(scan) | Query::Current(scan) => {
                (scan.limit, scan.max_bytes) = scan_bounds(scan.limit, scan.max_bytes);
            }
            Query::Changes(step) => {
                if let Selection::Key(key) = &step.selection {
                    validate_key(key)?;
                    // A poll with a cursor reads the log, which still has the changes of slots that have left.
                    if step.after.is_none() {
                        self.check_owner(node, key)?;
                    }
                }
                step.max_bytes = step.max_bytes.clamp(1, MAX_CHANGES_BYTES);
            }
        }
        Ok(())
    }

    fn check_keys(&self, node: &NodeContext, keys: &[Bytes]) -> Result<(), RequestError> {
        validate_keys(keys)?;
        keys.iter().try_for_each(|key| self.check_owner(node, key))
    }

    fn check_write_requests(&self, node: &NodeContext, requests: &[WriteRequest]) -> Result<(), RequestError> {
        let mut ops = requests.iter().flat_map(|request| &request.ops);
        self.check_writes(node, ops.clone())?;
        if let [request] = requests {
            return self.check_seen(node, request.seen);
        }
        let mut keys = HashSet::with_capacity_and_hasher(requests.len(), RandomState::default());
        if !ops.all(|op| keys.insert(&op.key)) {
            return Err(RequestError::Invalid {
                reason: "a coalesced request writes a key twice; nothing was applied; send these writes one by one"
                    .into(),
            });
        }
        requests.iter().try_for_each(|request| self.check_seen_of_coalesced(node, request.seen))
    }

    /// Runs [`KeyValueService::check_seen`] for one write of a coalesced request. If the write's session has seen an
    /// epoch that this primary does not know, returns `HistoryLost` instead of `NotPrimary`. The router then splits the
    /// coalesced request instead of redirecting all of it to another replica.
    fn check_seen_of_coalesced(&self, node: &NodeContext, seen: Option<LogPosition>) -> Result<(), RequestError> {
        match (self.check_seen(node, seen), seen) {
            (Err(RequestError::NotPrimary { .. }), Some(seen)) if self.log.is_primary() => {
                Err(RequestError::HistoryLost { group: self.id, seen })
            }
            (checked, _) => checked,
        }
    }

    fn check_writes<'a>(
        &self,
        node: &NodeContext,
        ops: impl Iterator<Item = &'a WriteOp> + Clone,
    ) -> Result<(), RequestError> {
        validate_writes(ops.clone())?;
        let mode = self.mode();
        for op in ops.clone() {
            self.check_owner(node, &op.key)?;
            // The router's cluster map may not show a change to `async` yet.
            if op.is_renewal() && !mode.is_strict() {
                return Err(RequestError::NotInMode { feature: Feature::Renewals, mode });
            }
        }
        node.check_room(self.id, ops.map(|op| &op.mutation))
    }

    /// Runs [`KeyValueService::check_slot`] for the slot of a key.
    pub(super) fn check_owner(&self, node: &NodeContext, key: &Bytes) -> Result<(), RequestError> {
        self.check_slot(node, self.keyspace.slot_of(key))
    }
}

/// Clamps the row and byte limits of a scan. A limit of 0 selects the default.
pub(crate) fn scan_bounds(limit: u32, max_bytes: u32) -> (u32, u32) {
    let limit = if limit == 0 { DEFAULT_SCAN_ROWS } else { limit.min(MAX_SCAN_ROWS) };
    let max_bytes = if max_bytes == 0 { MAX_SCAN_BYTES } else { max_bytes.min(MAX_SCAN_BYTES) };
    (limit, max_bytes)
}
