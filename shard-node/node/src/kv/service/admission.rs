//! The entrance for requests. The service checks each request, and passes it to the write path or the read path.
//!
//! A request that fails a check was not applied. The checks themselves are in `kv/replica`.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::cuts::PinPlan;
use crate::kv::replica::ServedRequest;
use crate::kv::requests::{Arrival, Read, ReadKind};
use crate::kv::state_machine::{Command, encode_writes};
use crate::kv::transactions::knows_decision;
use crate::log::ReplicaFault;
use fulcrum_types::{
    Answer, Answered, CutAnswer, CutOperation, CutPin, CutRead, CutStep, GroupRequest, Level, Mono, Mutation, Now,
    Operation, Query, ReadRequest, RequestError, TransactionOperation, WriteRequest,
};
use std::time::Duration;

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
        let arrival = &Arrival { id, now, deadline: now.mono + request.deadline };

        // Reject the request if it names another keyspace. Also reject it if the group has changed to `async` but this
        // node's cluster map does not show that yet. The router's map may then be outdated too. If the group applied
        // the write, such a router would expect a stronger receipt than `async` gives and would withhold the response.
        // `WrongGroup` makes the router wait and retry instead.
        if self.replica.keyspace().id != request.keyspace || self.replica.map_lacks_switch_to_async() {
            return arrival.reject(node, node.wrong_group());
        }

        if let Err(error) = self.check_state(node) {
            return arrival.reject(node, error);
        }
        if let Some(error) = self.replica.quota_refusal(node, arrival, &request.operation)? {
            return arrival.reject(node, error);
        }

        match request.operation {
            Operation::Read(read) => self.admit_read(node, arrival, read),
            Operation::Scan(_) => unreachable!("the node divides a node scan into reads"),
            Operation::Write(requests) => self.admit_writes(node, arrival, &requests),
            Operation::Transaction(operation) => self.admit_transaction(node, arrival, operation),
            Operation::Cut(CutOperation::Step(CutStep::Pin(pin))) => self.admit_pin(node, arrival, pin),
            Operation::Cut(CutOperation::Step(step)) => self.admit_cut_step(node, arrival, step),
            Operation::Cut(CutOperation::Read(read)) => {
                let result = self.read_cut(node, now.mono, &read)?;
                node.reply(id, result);
                Ok(())
            }
            Operation::Outcome { key, slot } => {
                if let Err(error) = self.replica.check_slot(node, slot) {
                    return arrival.reject(node, error);
                }
                let read = arrival.read(self.replica.mode().level_of_writes(), ReadKind::Outcome(key, slot));
                self.start_new_read(node, arrival, read)
            }
        }
    }

    /// Reads the records by which the quota judges a request.
    pub(crate) fn prefetch_for_quota(&mut self, node: &NodeContext, operation: &Operation) {
        self.replica.prefetch_effects(&node.io.store, operation);
    }

    /// Checks write requests, and queues them as one command.
    fn admit_writes(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        requests: &[WriteRequest],
    ) -> Result<(), ReplicaFault> {
        // A repeated request only gets its stored outcome, so a full disk accepts it as it accepts a delete.
        let mut checked = self.replica.check_write_requests(node, requests);
        // An unreadable outcome leaves the rejection as it is, because no table would answer this request after a halt.
        if let (Err(RequestError::DiskFull { .. }), [request]) = (&checked, requests)
            && self.replica.machine.is_new(&node.io.store, request) == Ok(false)
        {
            checked = self.replica.check_room(node, [&Mutation::Delete].into_iter());
        }
        if let Err(error) = checked {
            return arrival.reject(node, error);
        }

        node.requests.insert(arrival.id, self.replica.id, arrival.deadline);
        self.hot_slots.meter(&self.replica, arrival.now.mono).count_writes(requests);
        self.writes.queue(arrival.id, arrival.now.mono, encode_writes(requests));
        Ok(())
    }

    /// Checks a read, and starts it.
    fn admit_read(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        mut request: ReadRequest,
    ) -> Result<(), ReplicaFault> {
        if let Err(error) = self.replica.check_read(node, &mut request) {
            return arrival.reject(node, error);
        }

        let mut read = arrival.read(request.level, ReadKind::Query(request.query));
        read.is_local = request.is_local && matches!(read.kind, ReadKind::Query(Query::Get { .. }));
        read.seen = request.seen;
        read.slots = request.slots;

        // The poll of a watch first waits for a change.
        if let ReadKind::Query(Query::Changes(query)) = &read.kind {
            let query = query.clone();
            return self.admit_poll(node, arrival, read, query);
        }
        self.start_new_read(node, arrival, read)
    }

    /// Checks and starts a transaction request.
    fn admit_transaction(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        operation: TransactionOperation,
    ) -> Result<(), ReplicaFault> {
        let mut read = match self.transaction_admission().admit(node, arrival, operation) {
            Ok(Some(read)) => read,
            Ok(None) => return Ok(()),
            Err(error) => return arrival.reject(node, error),
        };

        // A decision never changes, so any replica that knows it may report it.
        if knows_decision(&self.replica, node, &read)? {
            read.level = Level::Eventual;
        }
        self.start_new_read(node, arrival, read)
    }

    /// Pins the state for one reader.
    fn admit_pin(&mut self, node: &mut NodeContext, arrival: &Arrival, pin: Box<CutPin>) -> Result<(), ReplicaFault> {
        match self.cuts.plan_pin(&self.replica, node, arrival.now.mono, &pin) {
            Ok(PinPlan::Replicated) => self.admit_cut_step(node, arrival, CutStep::Pin(pin)),
            // The permit proves that the pin has every acknowledged write.
            Ok(PinPlan::Local) => {
                self.start_new_read(node, arrival, arrival.read(Level::Linearizable, ReadKind::Pin(pin)))
            }
            Ok(PinPlan::Crowded) => self.answer_without_entry(node, arrival, CutAnswer::Resting(Duration::ZERO)),
            Err(error) => arrival.reject(node, error),
        }
    }

    fn answer_without_entry(
        &self,
        node: &mut NodeContext,
        arrival: &Arrival,
        answer: CutAnswer,
    ) -> Result<(), ReplicaFault> {
        let now = arrival.now.mono;
        let receipt = self.replica.receipt(node, ServedRequest::CutRead, self.replica.applied(), now, now);
        node.reply(arrival.id, Ok(Answered { answer: Answer::Cut(answer), receipt }));
        Ok(())
    }

    /// Proposes a step of a consistent cut.
    fn admit_cut_step(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        mut step: CutStep,
    ) -> Result<(), ReplicaFault> {
        let now = arrival.now.mono;
        if let Err(error) = self.cuts.admit_step(&self.replica, node, now, &mut step) {
            return arrival.reject(node, error);
        }

        if self.replica.log.is_primary() && self.cuts.is_redundant(&step, now) {
            return self.answer_without_entry(node, arrival, CutAnswer::Done);
        }

        // Such a proposal is exempt from `min_in_sync`, so a group with too few replicas can still be backed up.
        node.requests.insert(arrival.id, self.replica.id, arrival.deadline);
        self.writes.queue_ending_doubt(arrival.id, now, Command::Cut(step).encode());
        Ok(())
    }

    /// Returns the response to the read of a pin. It needs no permit, because a pin never changes.
    pub(crate) fn read_cut(
        &mut self,
        node: &NodeContext,
        now: Mono,
        read: &CutRead,
    ) -> Result<Result<Answered, RequestError>, ReplicaFault> {
        if let Err(error) = self.check_state(node) {
            return Ok(Err(error));
        }
        Ok(self.cuts.read(&self.replica, now, read)?.map(|answer| {
            let receipt = self.replica.receipt(node, ServedRequest::CutRead, read.cut.position, now, now);
            Answered { answer, receipt }
        }))
    }

    /// Starts a read. Registers the deadline only if the read has to wait. Most reads are evaluated immediately.
    fn start_new_read(&mut self, node: &mut NodeContext, arrival: &Arrival, read: Read) -> Result<(), ReplicaFault> {
        self.start_read(node, arrival.now, arrival.id, read)?;
        if self.reads.is_waiting(arrival.id) {
            node.requests.insert(arrival.id, self.replica.id, arrival.deadline);
        }
        Ok(())
    }

    /// Starts a read and asks the core for a permit. The core often answers at once.
    pub(super) fn start_read(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        read: Read,
    ) -> Result<(), ReplicaFault> {
        if let Err(error) = self.replica.check_level(&read) {
            node.reply(id, Err(error));
            return Ok(());
        }
        self.reads.ask_permit(&mut self.replica.log, id, read);
        self.run_core(node, now)
    }
}
