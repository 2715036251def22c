//! Admission checks for transaction requests, made before a command is proposed or a read starts.
//!
//! The service first checks that the keyspace supports transactions, that the group owns every key, and that the
//! request is within the limits. It then proposes the command like a write, and responds with the outcome of applying
//! it.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::state_machine::Command;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_cluster::key::{validate_key, validate_range, validate_range_count, validate_value};
use fulcrum_cluster::limits::{MAX_PARTICIPANTS, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use fulcrum_replication::Proposal;
use fulcrum_types::{
    Answer, Answered, Condition, KeyRange, Mono, Mutation, Now, Part, Participant, PrepareRequest, RequestError,
    Resolution, Role, TransactionAnswer, TransactionId, TransactionOperation,
};
use std::collections::BTreeSet;

/// The id, arrival time and deadline of a request.
pub(super) struct Arrival {
    pub(super) id: RequestId,
    pub(super) now: Now,
    pub(super) deadline: Mono,
}

impl KeyValueService {
    /// Checks and starts a transaction request.
    pub(super) fn admit_transaction(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: TransactionOperation,
    ) -> Result<(), ReplicaFault> {
        // After a change to `async`, transactions in progress can finish, because the core does not lose transaction
        // commands. Transactional reads are rejected: they are not log entries, so they could return values that a
        // failover loses.
        let reads_values =
            matches!(operation, TransactionOperation::Read { .. } | TransactionOperation::Validate { .. });
        let has_changed = self.keyspace.may_hold_transactions() || self.log.last_status().mode_change > 0;
        if self.mode().may_lose_writes() && (reads_values || !has_changed) {
            let error = RequestError::NoTransactions { keyspace: self.keyspace.name.clone(), mode: self.mode() };
            node.reply(arrival.id, Err(error));
            return Ok(());
        }
        let ends_doubt = operation.ends_doubt();
        let command = match operation {
            TransactionOperation::Heartbeat(ids) => {
                self.heartbeat(node, arrival, &ids);
                return Ok(());
            }
            TransactionOperation::LookUp(_)
            | TransactionOperation::LookUpBySlot { .. }
            | TransactionOperation::Read { .. }
            | TransactionOperation::Validate { .. }
            | TransactionOperation::List { .. } => return self.admit_transaction_read(node, arrival, operation),
            TransactionOperation::Transact(request) => self
                .check_part(node, &request.part)
                .and_then(|()| self.check_seen(node, request.seen))
                .map(|()| Command::Transact { at: self.as_participant(), request }),
            TransactionOperation::Prepare(request) => self
                .check_prepare(node, &request)
                .map(|()| Command::Prepare { give_way: self.gives_way_to(&request), request }),
            TransactionOperation::Decide(decide) => {
                let served = decide.home_slot.map_or(Ok(()), |slot| self.check_slot(node, slot));
                served.map(|()| Command::Decide(decide))
            }
            TransactionOperation::Resolve(all) => self.check_resolve(node, &all).map(|()| {
                for resolution in &all {
                    self.remember_verdict(resolution.id, resolution.verdict);
                }
                Command::Resolve(all)
            }),
            TransactionOperation::Forget(ids) => check_ids(ids.iter()).map(|()| Command::Forget(ids)),
        };
        match command {
            Ok(command) => {
                match &command {
                    Command::Transact { request, .. } => self.count_part(arrival.now.mono, &request.part),
                    Command::Prepare { request, .. } => self.count_part(arrival.now.mono, &request.part),
                    _ => {}
                }
                node.requests.insert(arrival.id, self.id, arrival.deadline);
                match self.queued_behind(&command) {
                    Some(by) => {
                        self.wait_for_lock(node, arrival.now, arrival.id, arrival.now.mono, by, &command.encode())
                    }
                    None => self.queue(arrival.id, arrival.now.mono, command.encode(), ends_doubt),
                }
            }
            Err(error) => node.reply(arrival.id, Err(error)),
        }
        Ok(())
    }

    /// This group as a participant of transactions.
    pub(super) fn as_participant(&self) -> Participant {
        Participant::new(self.keyspace.id, self.id)
    }

    fn check_part(&self, node: &NodeContext, part: &Part) -> Result<(), RequestError> {
        let keys = part.reads.len() + part.conditions.len() + part.writes.len();
        if keys > MAX_TRANSACTION_KEYS || keys + part.ranges.len() == 0 {
            return Err(invalid(format!(
                "the transaction has {keys} operations (reads, conditions and writes) in this group; the allowed \
                 range is 1 to {MAX_TRANSACTION_KEYS}"
            )));
        }
        self.check_ranges(node, part.ranges.iter().map(|check| &check.range))?;
        let mut bytes = 0;
        let mut check_key = |key: &Bytes| {
            validate_key(key)?;
            bytes += key.len();
            self.check_owner(node, key)
        };
        part.reads.iter().try_for_each(|read| check_key(&read.key))?;
        part.conditions.iter().try_for_each(|test| check_key(&test.key))?;
        part.writes.iter().try_for_each(|write| check_key(&write.key))?;
        for test in &part.conditions {
            if let Condition::ValueIs(value) = &test.condition {
                validate_value(value)?;
                bytes += value.len();
            }
        }
        for write in &part.writes {
            if matches!(write.mutation, Mutation::Renew { .. }) {
                return Err(invalid("a transaction cannot renew a value; send the renewal in a batch".into()));
            }
            if let Some(value) = write.mutation.value() {
                validate_value(value)?;
                bytes += value.len();
            }
        }
        if bytes > MAX_TRANSACTION_BYTES {
            return Err(invalid(format!(
                "the keys and values exceed the limit of {MAX_TRANSACTION_BYTES} bytes; split the transaction"
            )));
        }
        let written: BTreeSet<&Bytes> = part.writes.iter().map(|write| &write.key).collect();
        if written.len() < part.writes.len() {
            return Err(invalid("the transaction writes a key twice; keep only the last write".into()));
        }
        node.check_room(self.id, part.writes.iter().map(|write| &write.mutation))
    }

    /// Checks that the ranges are within the limits, and that each lies in one slot of this group.
    pub(super) fn check_ranges<'a>(
        &self,
        node: &NodeContext,
        mut ranges: impl ExactSizeIterator<Item = &'a KeyRange>,
    ) -> Result<(), RequestError> {
        validate_range_count(ranges.len())?;
        ranges.try_for_each(|range| self.check_slot(node, validate_range(range, self.keyspace.options.partitioning())?))
    }

    fn check_prepare(&self, node: &NodeContext, request: &PrepareRequest) -> Result<(), RequestError> {
        let participants = &request.participants;
        if participants.len() > MAX_PARTICIPANTS {
            return Err(invalid(format!(
                "the transaction has {} participants, at most {MAX_PARTICIPANTS} are allowed; split the transaction",
                participants.len()
            )));
        }
        for needed in [self.as_participant(), request.home] {
            if !participants.contains(&needed) {
                return Err(invalid(format!("the list of participants lacks group {}", needed.group)));
            }
        }
        self.check_votes(request)?;
        self.check_part(node, &request.part)?;
        self.check_seen(node, request.seen)
    }

    /// Checks that the home group's prepare carries the votes of all other participants, and that any other prepare
    /// carries no votes.
    fn check_votes(&self, request: &PrepareRequest) -> Result<(), RequestError> {
        let here = self.as_participant();
        let voters = request.votes.iter().map(|vote| vote.participant);
        let others = request.participants.iter().copied().filter(|other| *other != here);
        let fits = if request.home == here {
            request.only_locks() || (request.decides() && voters.eq(others))
        } else {
            request.votes.is_empty()
        };
        if fits {
            return Ok(());
        }
        Err(invalid(format!(
            "a prepare at the home group ({}) must contain the votes of all other participants; any other prepare must \
             contain none",
            request.home.group
        )))
    }

    fn check_resolve(&mut self, node: &mut NodeContext, all: &[Resolution]) -> Result<(), RequestError> {
        check_ids(all.iter().map(|resolution| &resolution.id))?;
        let promises = all.iter().filter_map(|resolution| self.machine.promise_to(resolution.id));
        let bytes: u64 = promises.map(|promise| promise.bytes).sum();
        if all.len() > 1 && bytes > MAX_TRANSACTION_BYTES as u64 {
            // The request is too large for one log entry, but each resolution is valid. Propose the resolutions in
            // several entries and reject the request as `Overloaded`. The sender's retry finds the transactions already
            // resolved.
            self.propose_resolutions(node, all.to_vec());
            return Err(RequestError::Overloaded);
        }
        Ok(())
    }

    /// Proposes a command for a background task, not for a client request. If the core rejects the command, the task
    /// retries later.
    pub(super) fn propose_own(&mut self, node: &mut NodeContext, command: &Command) {
        let id = node.own_proposal();
        self.writes.queue.push(Proposal {
            id,
            command: command.encode(),
            ends_doubt: true,
            transactional: true,
            protected: false,
        });
    }

    /// Proposes `Resolve` commands, split over as many entries as needed. One entry resolves at most
    /// [`MAX_TRANSACTION_BYTES`] bytes of writes and [`MAX_TRANSACTION_KEYS`] transactions.
    pub(super) fn propose_resolutions(&mut self, node: &mut NodeContext, all: Vec<Resolution>) {
        let (mut entry, mut bytes) = (Vec::new(), 0);
        for resolution in all {
            let promise = self.machine.promise_to(resolution.id);
            let more = promise.map_or(0, |promise| promise.bytes);
            let is_full = bytes + more > MAX_TRANSACTION_BYTES as u64 || entry.len() == MAX_TRANSACTION_KEYS;
            if !entry.is_empty() && is_full {
                self.propose_own(node, &Command::Resolve(std::mem::take(&mut entry)));
                bytes = 0;
            }
            bytes += more;
            entry.push(resolution);
        }
        if !entry.is_empty() {
            self.propose_own(node, &Command::Resolve(entry));
        }
    }

    fn heartbeat(&mut self, node: &mut NodeContext, arrival: &Arrival, ids: &[TransactionId]) {
        if !self.log.is_primary() {
            let error = self.not_primary(node);
            return node.reply(arrival.id, Err(error));
        }
        let now = arrival.now.mono;
        self.transactions.in_doubt.heartbeat(ids, now);
        let mut receipt = self.receipt(node, self.applied(), now, now);
        receipt.role = Role::Primary;
        let answer = Answer::Transaction(TransactionAnswer::Done);
        node.reply(arrival.id, Ok(Answered { answer, receipt }));
    }
}

/// Checks that a request names 1 to [`MAX_TRANSACTION_KEYS`] transactions, each once.
pub(super) fn check_ids<'a>(ids: impl ExactSizeIterator<Item = &'a TransactionId>) -> Result<(), RequestError> {
    let count = ids.len();
    if !(1..=MAX_TRANSACTION_KEYS).contains(&count) {
        return Err(invalid(format!(
            "the request names {count} transactions; the allowed range is 1 to {MAX_TRANSACTION_KEYS}"
        )));
    }
    let distinct: BTreeSet<&TransactionId> = ids.collect();
    if distinct.len() < count {
        return Err(invalid("the request names a transaction twice".into()));
    }
    Ok(())
}

pub(super) fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}
