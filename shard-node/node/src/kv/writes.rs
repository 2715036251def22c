//! The write path. Writes are queued, proposed together, ordered by the core, and applied.
//!
//! A write is answered when it is both applied and acknowledged. If this replica is deposed in between, the outcome is
//! unknown. The client can look it up by its idempotency key.
//!
//! In `async`, the lease prevents two primaries from acknowledging writes at the same time. The lease can expire after
//! the core's acknowledgement. Responses to `async` writes therefore wait for `Node::end_iteration`, which checks the
//! lease with a later clock reading.

use super::KeyValueService;
use super::moves::move_answer;
use super::write_table::{Acknowledged, CompleteWrite, OrderedWrite, PendingWrite};
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::state_machine::{ApplyOutcome, Command};
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_replication::{Proposal, ProposalError, ProposalId};
use fulcrum_types::{Answer, Answered, Entry, Fsync, Index, LogPosition, Mono, Now, Payload, RequestError, Role};

impl KeyValueService {
    /// Queues the command of a request. All commands of one event loop iteration are proposed together. See
    /// [`Proposal`] for the meaning of `ends_doubt`.
    pub(super) fn queue(&mut self, id: RequestId, arrived: Mono, command: Bytes, ends_doubt: bool) {
        self.writes.queue.push(Proposal {
            id: ProposalId(id.0),
            transactional: Command::is_transactional(&command),
            protected: Command::is_move(&command),
            command,
            ends_doubt,
        });
        self.writes.unordered.insert(id, arrived);
    }

    /// Rejects a write if its session has seen a log position that this replica's history lacks (rule
    /// "session history"). Only the primary can conclude that the position was lost.
    pub(super) fn check_seen(&self, node: &NodeContext, seen: Option<LogPosition>) -> Result<(), RequestError> {
        let Some(seen) = seen.filter(|seen| !self.log.history().holds(*seen)) else {
            return Ok(());
        };
        if !self.log.is_primary() || seen.epoch > self.log.last_status().epoch {
            return Err(self.not_primary(node));
        }
        Err(RequestError::HistoryLost { group: self.id, seen })
    }

    /// Proposes the queued commands.
    pub(super) fn propose(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        if !self.transactions.decisions.is_empty() {
            self.propose_decisions(node);
        }
        self.propose_forget(node);
        if !self.writes.is_queued() {
            return Ok(());
        }
        let commands = std::mem::take(&mut self.writes.queue);
        self.log.propose(commands);
        self.drain(node, now)
    }

    pub(super) fn proposed(&mut self, id: RequestId, position: LogPosition) {
        let Some(arrived) = self.writes.unordered.remove(&id) else {
            return;
        };
        let write = PendingWrite { id, arrived, position };
        self.writes.insert(OrderedWrite { write, acknowledged: None, outcome: None });
    }

    pub(super) fn proposal_rejected(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        reason: &ProposalError,
    ) {
        if self.writes.unordered.remove(&id).is_none() {
            return;
        }
        self.will_not_be_ordered(node, now, id);
        let error = match reason {
            ProposalError::NotPrimary => self.not_primary(node),
            ProposalError::NotReady => RequestError::NotReady,
            ProposalError::Fenced => RequestError::Fenced,
            ProposalError::NotEnoughReplicas { have, need } => RequestError::NotEnoughReplicas {
                have: u32::try_from(*have).unwrap_or(u32::MAX),
                need: u32::try_from(*need).unwrap_or(u32::MAX),
            },
            ProposalError::Overloaded => RequestError::Overloaded,
        };
        node.reply(id, Err(error));
    }

    /// Records that the writes through this index are acknowledged.
    pub(super) fn acknowledge(&mut self, node: &mut NodeContext, now: Now, through: Index, how: &Acknowledged) {
        let mut any = false;
        for write in self.writes.ordered.range_mut(..=through).map(|(_, write)| write) {
            any |= write.acknowledged.is_none();
            write.acknowledged.get_or_insert_with(|| how.clone());
        }
        if !any {
            return;
        }
        self.log.first_acknowledgement(&mut node.io, now.mono);
        self.answer_writes(node, now.mono);
    }

    /// Records that the writes at the indexes in `at` are acknowledged. Earlier writes may still be unacknowledged.
    pub(super) fn acknowledge_alone(&mut self, node: &mut NodeContext, now: Mono, at: &[Index], how: &Acknowledged) {
        for index in at {
            if let Some(write) = self.writes.ordered.get_mut(index) {
                write.acknowledged.get_or_insert_with(|| how.clone());
                self.answer_if_complete(node, now, *index);
            }
        }
    }

    /// Records the outcome of an applied entry for the request that waits for it, if there is one.
    pub(super) fn applied_one(&mut self, node: &mut NodeContext, now: Now, entry: &Entry, outcome: ApplyOutcome) {
        if let Payload::Command(command) = &entry.payload
            && !self.transactions.lock_queue.is_empty()
        {
            self.command_applied(node, now, command, &outcome);
        }
        let at = entry.position;
        let Some(ordered) = self.writes.ordered.get_mut(&at.index) else {
            return;
        };
        if let (ApplyOutcome::Blocked { by }, Payload::Command(command)) = (&outcome, &entry.payload)
            && ordered.write.position == at
        {
            if let Some(OrderedWrite { write, .. }) = self.writes.remove(at.index) {
                self.wait_for_lock(node, now, write.id, write.arrived, *by, command);
            }
            return;
        }
        ordered.outcome = Some(match outcome {
            _ if ordered.write.position != at => {
                Err(RequestError::Unknown { reason: "a new primary overwrote the write's log entry".into() })
            }
            ApplyOutcome::Written(outcomes) | ApplyOutcome::Repeated(outcomes) => {
                Ok(Answer::Written(vec![Ok(outcomes)]))
            }
            ApplyOutcome::Several(results) => Ok(Answer::Written(results)),
            ApplyOutcome::Transaction(answer) => Ok(Answer::Transaction(answer)),
            ApplyOutcome::Cut(answer) => Ok(Answer::Cut(answer)),
            ApplyOutcome::Move(state) => Ok(move_answer(&self.log, &self.machine, now.mono, *state)),
            // This arm is not reached in practice. A blocked command has already been queued for its lock above, or has
            // matched the first arm as overwritten. An entry without a command is never blocked.
            ApplyOutcome::Blocked { by } => Err(RequestError::Locked { by }),
            ApplyOutcome::Rejected(error) => Err(error.into()),
            ApplyOutcome::Noop => Err(RequestError::Unknown { reason: "its log entry is empty".into() }),
        });
        self.answer_if_complete(node, now.mono, at.index);
    }

    /// Answers the writes that are acknowledged and applied. Acknowledgements and outcomes arrive in log order, so the
    /// loop can stop at the first incomplete write.
    fn answer_writes(&mut self, node: &mut NodeContext, now: Mono) {
        while let Some(first) = self.writes.first() {
            if !self.answer_if_complete(node, now, first) {
                return;
            }
        }
    }

    /// Answers a write if it is acknowledged and applied. Returns whether both conditions hold.
    fn answer_if_complete(&mut self, node: &mut NodeContext, now: Mono, index: Index) -> bool {
        let Some(complete) = self.writes.take_complete(index) else {
            return false;
        };
        match complete.acknowledged.recheck_before {
            None => self.answer_write(node, now, &complete.write, &complete.acknowledged, complete.outcome),
            Some(_) => self.writes.complete.push(complete),
        }
        true
    }

    /// Answers the writes that waited for the lease to be checked again.
    pub(super) fn release_writes(&mut self, node: &mut NodeContext, now: Now) {
        let mut complete = std::mem::take(&mut self.writes.complete);
        for write in complete.drain(..) {
            let CompleteWrite { write, acknowledged, outcome } = write;
            let lapsed = acknowledged.recheck_before.is_some_and(|before| now.mono >= before);
            if lapsed && !self.log.leads_under_lease(write.position.epoch, now) {
                let reason = "the primary's lease expired before it could respond".into();
                node.reply(write.id, Err(RequestError::Unknown { reason }));
                continue;
            }
            self.answer_write(node, now.mono, &write, &acknowledged, outcome);
        }
        self.writes.complete = complete;
    }

    fn answer_write(
        &self,
        node: &mut NodeContext,
        now: Mono,
        write: &PendingWrite,
        acknowledged: &Acknowledged,
        outcome: Result<Answer, RequestError>,
    ) {
        if matches!(outcome, Ok(Answer::Written(_) | Answer::Transaction(_))) {
            node.last_write = Some(now);
        }
        let result = outcome.map(|answer| {
            let mut receipt = self.receipt(node, write.position, write.arrived, now);
            receipt.asked = self.mode().level_of_writes();
            receipt.achieved = receipt.asked;
            receipt.role = Role::Primary;
            receipt.durable = self.keyspace.options.fsync == Fsync::Always;
            receipt.rounds = u32::from(acknowledged.has_waited);
            receipt.acknowledged_by = acknowledged.by.to_vec();
            Answered { answer, receipt }
        });
        node.reply(write.id, result);
    }

    /// Fails the unacknowledged writes up to and including `through` with an unknown outcome.
    pub(super) fn abandon(&mut self, node: &mut NodeContext, through: Index, reason: &'static str) {
        let ordered = self.writes.ordered.range(..=through);
        let open = ordered.filter(|(_, ordered)| ordered.acknowledged.is_none());
        let open: Vec<Index> = open.map(|(index, _)| *index).collect();
        for ordered in open.iter().filter_map(|index| self.writes.remove(*index)) {
            node.reply(ordered.write.id, Err(RequestError::Unknown { reason: reason.into() }));
        }
    }

    /// Fails the writes at `from` and later with an unknown outcome. Their log entries were removed before this replica
    /// applied them.
    pub(super) fn lose_writes(&mut self, node: &mut NodeContext, from: Index) {
        for id in self.writes.take_ordered_from(from) {
            let reason = "a new primary overwrote the write's log entry".into();
            node.reply(id, Err(RequestError::Unknown { reason }));
        }
    }
}
