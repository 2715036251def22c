//! Starts transaction requests. Commands take the write path, and the other requests take the read path.
//!
//! The response to a command is the outcome of applying it. The module `checks` has the checks.

use super::TransactionTasks;
use super::checks::reads_only_versions;
use super::lock_waits::LockWaits;
use crate::context::NodeContext;
use crate::kv::hot_slots::HotSlots;
use crate::kv::replica::{LocalReplica, ServedRequest, invalid};
use crate::kv::requests::{Arrival, Read, ReadKind, TransactionRead, Writes};
use crate::kv::state_machine::Command;
use crate::log::ReplicaFault;
use fulcrum_cluster::limits::MAX_TRANSACTION_BYTES;
use fulcrum_types::{
    Answer, Answered, Level, RequestError, Resolution, TransactionAnswer, TransactionId, TransactionOperation,
    TransactionState,
};

/// Turns the requests of transactions into commands and reads.
pub(crate) struct TransactionAdmission<'a> {
    pub(in crate::kv) replica: &'a LocalReplica,
    pub(in crate::kv) transactions: &'a mut TransactionTasks,
    pub(in crate::kv) writes: &'a mut Writes,
    pub(in crate::kv) hot_slots: &'a mut HotSlots,
}

impl TransactionAdmission<'_> {
    fn lock_waits(&mut self) -> LockWaits<'_> {
        self.transactions.lock_waits(self.replica, self.writes)
    }

    /// Checks and starts a request. Returns a read that the caller must start, or an error that it must send.
    pub(crate) fn admit(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: TransactionOperation,
    ) -> Result<Option<Read>, RequestError> {
        self.replica.check_transaction(node, arrival.now, &operation)?;

        let now = arrival.now.mono;
        // Commands that end prepared transactions are exempt from `min_in_sync`, so that locks are always released.
        let ends_doubt = operation.ends_doubt();
        let command = match operation {
            TransactionOperation::Transact(request) => {
                self.hot_slots.meter(self.replica, now).count_part(&request.part);
                self.transactions.reservations.begin_commit(now, request.priority, request.id);
                Command::Transact { at: self.replica.as_participant(), request }
            }
            TransactionOperation::Prepare(request) => {
                if self.transactions.in_doubt.is_out_of_turn(&node.settings, now, &request) {
                    return Err(RequestError::Overloaded);
                }
                self.hot_slots.meter(self.replica, now).count_part(&request.part);
                if !request.purpose.is_read_locks() {
                    self.transactions.reservations.begin_commit(now, request.priority, request.id);
                }
                let give_way = self.lock_waits().gives_way_to(now, &request);
                Command::Prepare { at: self.replica.as_participant(), request, give_way }
            }
            TransactionOperation::Close(close) => Command::Close(close),
            TransactionOperation::Resolve(resolutions) => self.admit_resolve(node, resolutions)?,
            TransactionOperation::Forget(ids) => Command::Forget(ids),

            // These requests need no log entry.
            TransactionOperation::Heartbeat(ids) => {
                self.heartbeat(node, arrival, &ids);
                return Ok(None);
            }
            TransactionOperation::Read { seen, .. } if reads_only_versions(&operation) => {
                // `async` has no linearizable reads. Only the primary serves a `session` read without a position.
                self.replica.check_seen(node, seen)?;
                let mut read = read_of(arrival, operation)?;
                read.level = Level::Session;
                read.seen = None;
                return Ok(Some(read));
            }
            TransactionOperation::Read { .. } => return self.admit_read(node, arrival, operation),
            TransactionOperation::LookUp(_)
            | TransactionOperation::LookUpBySlot { .. }
            | TransactionOperation::Validate { .. }
            | TransactionOperation::List { .. } => return read_of(arrival, operation).map(Some),
        };

        // A command that must queue behind a lock waits without a log entry. The others go into the next proposal.
        node.requests.insert(arrival.id, self.replica.id, arrival.deadline);
        match self.lock_waits().queued_behind(&command) {
            Some(by) => self.lock_waits().wait_for_lock(node, arrival.now, arrival.id, now, by, &command.encode()),
            None if ends_doubt => self.writes.queue_ending_doubt(arrival.id, now, command.encode()),
            None => self.writes.queue(arrival.id, now, command.encode()),
        }
        Ok(None)
    }

    /// Returns a read of values, unless it must wait for a contended key.
    fn admit_read(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        mut operation: TransactionOperation,
    ) -> Result<Option<Read>, RequestError> {
        let reserved = match &mut operation {
            TransactionOperation::Read { begun_at_ms, reservation, .. } => reservation.take().zip(Some(*begun_at_ms)),
            _ => None,
        };
        let read = read_of(arrival, operation)?;
        let Some((mut reservation, begun_at_ms)) = reserved.filter(|_| self.replica.log.is_primary()) else {
            return Ok(Some(read));
        };

        // The response must reach the router before its attempt ends.
        let now = arrival.now.mono;
        reservation.wait = reservation.wait.min(arrival.deadline.since(now) * 3 / 4);
        let read = self.transactions.reservations.admit(now, arrival.id, begun_at_ms, *reservation, read);
        if read.is_none() {
            node.requests.insert(arrival.id, self.replica.id, arrival.deadline);
        }
        Ok(read)
    }

    /// Returns the command for these resolutions, and remembers their decisions for reads. If they exceed one log entry,
    /// queues them as several internal commands instead, and fails.
    fn admit_resolve(&mut self, node: &mut NodeContext, resolutions: Vec<Resolution>) -> Result<Command, RequestError> {
        let transactions = self.replica.transactions();
        let bytes: u64 = resolutions
            .iter()
            .filter_map(|resolution| transactions.find_prepared(resolution.id))
            .map(|prepared| prepared.bytes)
            .sum();

        // The request is too large, but each resolution is valid. Propose them in several entries. The sender's retry
        // finds the transactions already resolved.
        if resolutions.len() > 1 && bytes > MAX_TRANSACTION_BYTES as u64 {
            self.writes.queue_resolutions(node, transactions, resolutions);
            return Err(RequestError::Overloaded);
        }

        for resolution in &resolutions {
            self.transactions.in_doubt.remember_decision(self.replica, resolution);
            self.transactions.reservations.end_commit(resolution.id);
        }
        Ok(Command::Resolve(resolutions))
    }

    /// Records that the coordinator of these transactions is alive.
    fn heartbeat(&mut self, node: &mut NodeContext, arrival: &Arrival, ids: &[TransactionId]) {
        if !self.replica.log.is_primary() {
            let error = self.replica.not_primary(node);
            return node.reply(arrival.id, Err(error));
        }

        let now = arrival.now.mono;
        self.transactions.in_doubt.heartbeat(ids, now);

        let receipt = self.replica.receipt(node, ServedRequest::Heartbeat, self.replica.applied(), now, now);
        let answer = Answer::Transaction(TransactionAnswer::Done);
        node.reply(arrival.id, Ok(Answered { answer, receipt }));
    }
}

/// Converts a request that needs no log entry to a linearizable read.
fn read_of(arrival: &Arrival, operation: TransactionOperation) -> Result<Read, RequestError> {
    let seen = if let TransactionOperation::Read { seen, .. } = operation { seen } else { None };
    let is_local = operation.is_local();
    let wanted = match operation {
        TransactionOperation::Read { begun_at_ms, keys, ranges, .. } => {
            TransactionRead::Observe { begun_at_ms, keys, ranges }
        }
        TransactionOperation::Validate { begun_at_ms, reads, ranges, .. } => {
            TransactionRead::Validate { begun_at_ms, reads, ranges, walks: Default::default() }
        }
        TransactionOperation::LookUp(id) => TransactionRead::LookUp(id, None),
        TransactionOperation::LookUpBySlot { id, home_slot } => TransactionRead::LookUp(id, Some(home_slot)),
        TransactionOperation::List { limit } => TransactionRead::List { limit },
        other => return Err(invalid(format!("internal error: {} is not a read", other.name()))),
    };

    let mut read = arrival.read(Level::Linearizable, ReadKind::Transactional(wanted));
    read.seen = seen;
    read.is_local = is_local;
    Ok(read)
}

/// Whether a read looks up a transaction whose decision this replica has applied.
pub(crate) fn knows_decision(replica: &LocalReplica, node: &NodeContext, read: &Read) -> Result<bool, ReplicaFault> {
    let ReadKind::Transactional(TransactionRead::LookUp(id, _)) = read.kind else { return Ok(false) };
    Ok(matches!(
        replica.machine.state_of(&node.io.store, id)?,
        TransactionState::Decided(_) | TransactionState::Resolved { .. }
    ))
}
