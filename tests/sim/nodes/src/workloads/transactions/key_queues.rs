//! Runs the production [`KeyQueues`] in the coordinators, with [`Feature::KeyQueues`].
//!
//! Clients send each call to a random coordinator, so many reservations expire. Runs without the feature have more
//! conflicts in the groups.

use super::TransactionEvent;
use super::coordinators::OpenCall;
use super::workload::CoordinatorRequest;
use crate::environment::time::Time;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_two_phase::{HashedKey, Input, KeyQueues, Plan, QueuedCommit, Reply, RequestId, Ticket};
use fulcrum_types::{Mono, RequestError};
use std::time::Duration;

/// The state of a call in the queues.
pub(super) enum QueuedCall {
    WaitingRead(Ticket),
    Read(Ticket),
    Commit(Ticket),
}

impl World {
    /// Starts a read, or lets it wait for its contended keys.
    pub(super) fn queue_read(&mut self, number: usize, ticket: Ticket, keys: &[HashedKey]) {
        let Some(open) = self.transactions.coordinators[number].requests.get_mut(&ticket.request) else { return };
        open.queued = Some(QueuedCall::WaitingRead(ticket));
        let limit = KeyQueues::wait_limit(Duration::from_nanos(open.until - self.now));

        if self.update_key_queues(number, |queues, now| queues.begin_read(now, ticket, keys, false)) {
            return self.start_read(number, ticket.request);
        }
        let timeout = TransactionEvent::StartRead(number, ticket.request);
        self.schedule_transaction_event(self.now + limit.as_nanos() as Time, timeout);
    }

    /// Passes a read to the core, unless it has started or ended.
    pub(super) fn start_read(&mut self, number: usize, request: RequestId) {
        let coordinator = &mut self.transactions.coordinators[number];
        let Some(open) = coordinator.requests.get_mut(&request) else { return };
        let Some(QueuedCall::WaitingRead(ticket)) = open.queued else { return };
        let CoordinatorRequest::Read { id, mut parts, consistent, .. } = open.call.request.clone() else { return };
        open.queued = Some(QueuedCall::Read(ticket));
        let until = open.until;
        let wait = KeyQueues::wait_limit(Duration::from_nanos(until.saturating_sub(self.now)));
        let deadline = coordinator.deadline(self.now, until);

        self.update_key_queues(number, |queues, now| {
            queues.stop_waiting(now, ticket);
            queues.add_reservations(now, number as u64, ticket.priority, wait, &mut parts);
        });
        self.lock_some_reads(id, &parts);
        self.step_coordinator(number, Input::Read { request, id, parts, consistent, deadline });
    }

    /// Reports a commit to the queues. Without the feature they see none, so no key becomes contended.
    pub(super) fn begin_queued_commit(&mut self, number: usize, request: RequestId, plan: &Plan) {
        let coordinator = &mut self.transactions.coordinators[number];
        if self.plan.has(Feature::KeyQueues)
            && let Some(open) = coordinator.requests.get_mut(&request)
        {
            let ticket = Ticket { priority: plan.priority, request };
            open.queued = Some(QueuedCall::Commit(ticket));
            self.update_key_queues(number, |queues, now| {
                // Increments do not wait here, so that they meet in the groups.
                queues.begin_commit(now, ticket, QueuedCommit::of(plan, plan.id.begun_at_ms));
                queues.stop_waiting(now, ticket);
            });
        }
    }

    /// Ends a call in the queues. A cancelled call has no result.
    pub(super) fn end_queued_call(
        &mut self,
        number: usize,
        open: &OpenCall,
        result: Option<&Result<Reply, RequestError>>,
    ) {
        let Some(queued) = &open.queued else { return };
        let (QueuedCall::WaitingRead(ticket) | QueuedCall::Read(ticket) | QueuedCall::Commit(ticket)) = queued;
        self.update_key_queues(number, |queues, now| {
            if let Some(result) = result {
                queues.on_commit_result(now, *ticket, result);
            }
            queues.end_request(now, *ticket);
        });
    }

    /// Changes the queues of a coordinator, checks them, and schedules the reads that they admit.
    pub(super) fn update_key_queues<T>(&mut self, number: usize, change: impl FnOnce(&mut KeyQueues, Mono) -> T) -> T {
        let coordinator = &mut self.transactions.coordinators[number];
        let now = coordinator.clock.read(self.now).mono;
        let result = change(&mut coordinator.key_queues, now);
        let verdict = coordinator.key_queues.check_invariants(now);

        for request in coordinator.key_queues.take_admitted() {
            self.record.count(Situation::QueuedReadAdmitted);
            self.schedule_transaction_event(self.now, TransactionEvent::StartRead(number, request));
        }
        self.require("coordinator", verdict);
        result
    }
}
